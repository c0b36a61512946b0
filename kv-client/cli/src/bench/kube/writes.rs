//! The transactions with which an API server creates and updates pods.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use kv_client::internals::{Auth, Connection, Failure};
use kv_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_proto::etcdserverpb::kv_client::KvClient;
use kv_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest, TxnResponse,
    request_op::Request, response_op::Response,
};
use tokio::time::{Instant, sleep};

use super::pods::PodGenerator;
use crate::bench::load::{ERROR_BACKOFF, LoadResults, Pacer, with_timeout};

/// A failed creation is retried, so that one election does not end a run of an hour.
const CREATE_ATTEMPTS: u32 = 10;
const CREATE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The version of a new pod.
const FIRST_VERSION: u64 = 1;
/// In a comparison, the revision of a key that does not exist.
const ABSENT_REVISION: i64 = 0;

/// The state of a pod when its client last read or wrote it.
#[derive(Clone, Copy)]
pub(super) struct CachedPod {
    pub(super) number: u64,
    mod_revision: i64,
    version: u64,
}

impl CachedPod {
    /// Parses the response to a read of the pod. Returns `None` if the pod does not exist.
    pub(super) fn from_response(number: u64, response: &ResponseOp) -> Option<CachedPod> {
        let Some(Response::ResponseRange(range)) = &response.response else {
            return None;
        };
        range.kvs.first().map(|kv| CachedPod {
            number,
            mod_revision: kv.mod_revision,
            version: kv.version.unsigned_abs(),
        })
    }
}

/// Writes pods, and holds the counters that all clients share during one phase of the benchmark.
pub(super) struct PodWriter {
    pub(super) pods: Arc<PodGenerator>,
    pub(super) auth: Auth,
    pub(super) request_timeout: Duration,
    pub(super) pacer: Pacer,
    /// The number of writes whose outcome is known.
    pub(super) completed: AtomicU64,
    /// The size of all values that were written.
    pub(super) written_bytes: AtomicU64,
    /// The revision of the latest write.
    pub(super) latest_revision: AtomicI64,
}

impl PodWriter {
    /// Creates pods with numbers from `first_number` on. All clients stop if one pod cannot be
    /// created.
    pub(super) async fn create(
        self: Arc<Self>,
        connection: Arc<Connection>,
        first_number: u64,
    ) -> LoadResults {
        let mut results = LoadResults::new();
        'pods: while let Some((number, scheduled_at)) = self.pacer.next().await {
            for _ in 0..CREATE_ATTEMPTS {
                let (key, value) = self.pods.generate(first_number + number, FIRST_VERSION);
                // Any response is enough: if the comparison has failed, the pod already exists.
                if self
                    .write(
                        &connection,
                        key,
                        value,
                        ABSENT_REVISION,
                        scheduled_at,
                        &mut results,
                    )
                    .await
                    .is_some()
                {
                    continue 'pods;
                }
                sleep(CREATE_RETRY_DELAY).await;
            }

            self.pacer.stop();
        }
        results
    }

    /// Updates random pods of `assigned_pods`. No other client writes them, so a conflict occurs
    /// only after a write with an unknown outcome.
    pub(super) async fn update(
        self: Arc<Self>,
        connection: Arc<Connection>,
        mut assigned_pods: Vec<CachedPod>,
    ) -> LoadResults {
        let mut results = LoadResults::new();
        while let Some((_, scheduled_at)) = self.pacer.next().await {
            let index = rand::random_range(0..assigned_pods.len());
            let pod = &mut assigned_pods[index];
            let (key, value) = self.pods.generate(pod.number, pod.version + 1);

            match self
                .write(
                    &connection,
                    key,
                    value,
                    pod.mod_revision,
                    scheduled_at,
                    &mut results,
                )
                .await
            {
                Some(response) if response.succeeded => {
                    pod.mod_revision = response_revision(&response);
                    pod.version += 1;
                }
                Some(response) => {
                    results.count_errors("conflict", 1);
                    let current = response.responses.first();
                    *pod = current
                        .and_then(|read| CachedPod::from_response(pod.number, read))
                        .unwrap_or(*pod);
                }
                None => sleep(ERROR_BACKOFF).await,
            }
        }
        results
    }

    /// Sends one conditional put, and records its latency since `scheduled_at`. Returns `None`
    /// after an error or a timeout. A failed comparison is not an error.
    async fn write(
        &self,
        connection: &Connection,
        key: Bytes,
        value: Bytes,
        mod_revision: i64,
        scheduled_at: Instant,
        results: &mut LoadResults,
    ) -> Option<TxnResponse> {
        let bytes = value.len() as u64;
        let response = self.send(connection, conditional_put(key, value, mod_revision));
        let response = match with_timeout(self.request_timeout, response).await {
            Ok(response) => response,
            Err(error) => {
                results.count_errors(error.kind(), 1);
                return None;
            }
        };

        self.completed.fetch_add(1, Relaxed);
        if response.succeeded {
            results.writes.record(scheduled_at.elapsed());
            self.written_bytes.fetch_add(bytes, Relaxed);
            self.latest_revision
                .fetch_max(response_revision(&response), Relaxed);
        }
        Some(response)
    }

    async fn send(
        &self,
        connection: &Connection,
        request: TxnRequest,
    ) -> Result<TxnResponse, Failure> {
        let channel = connection.channel().await?;
        let channel = self
            .auth
            .attach_token(channel, Instant::now() + self.request_timeout)
            .await?;
        let origin = channel.origin.clone();

        let response = KvClient::with_origin(channel, origin).txn(request).await;
        response.map(tonic::Response::into_inner).map_err(|status| {
            let failure = Failure::from(status);
            // Discards an invalid token, so that the next request gets a new one.
            self.auth.discard_rejected_token(&failure);
            failure
        })
    }
}

fn response_revision(response: &TxnResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// A transaction that writes the key if it was last modified at `mod_revision`. If the comparison
/// fails, it reads the key, unless `mod_revision` is [`ABSENT_REVISION`].
fn conditional_put(key: Bytes, value: Bytes, mod_revision: i64) -> TxnRequest {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    let read = (mod_revision > ABSENT_REVISION).then(|| RangeRequest {
        key: key.clone(),
        ..Default::default()
    });

    TxnRequest {
        compare: vec![Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(mod_revision)),
            ..Default::default()
        }],
        success: vec![operation(Request::RequestPut(PutRequest {
            key,
            value,
            ..Default::default()
        }))],
        failure: Vec::from_iter(read.map(Request::RequestRange).map(operation)),
    }
}
