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

use super::pods::Pods;
use crate::bench::load::{PAUSE_AFTER_ERROR, Pace, Results, within};

/// A failed creation is retried, so that one election does not end a run of an hour.
const CREATE_ATTEMPTS: u32 = 10;
const CREATE_PAUSE: Duration = Duration::from_millis(500);

/// What a client knows of a pod.
#[derive(Clone, Copy)]
pub(super) struct Known {
    pub(super) number: u64,
    mod_revision: i64,
    version: u64,
}

impl Known {
    /// Parses the response to a read of the pod. Returns `None` if the pod does not exist.
    pub(super) fn of(number: u64, response: &ResponseOp) -> Option<Known> {
        let Some(Response::ResponseRange(range)) = &response.response else {
            return None;
        };
        range.kvs.first().map(|kv| Known {
            number,
            mod_revision: kv.mod_revision,
            version: kv.version.unsigned_abs(),
        })
    }
}

/// The state shared by the clients of one phase.
pub(super) struct Writes {
    pub(super) pods: Arc<Pods>,
    pub(super) auth: Auth,
    pub(super) request_timeout: Duration,
    pub(super) pace: Pace,
    /// The number of writes whose outcome is known.
    pub(super) answered: AtomicU64,
    /// The size of all values that were written.
    pub(super) bytes: AtomicU64,
    /// The revision of the latest write.
    pub(super) revision: AtomicI64,
}

impl Writes {
    /// Creates pods, starting with this number. All clients stop if one pod cannot be created.
    pub(super) async fn create(
        self: Arc<Self>,
        connection: Arc<Connection>,
        first: u64,
    ) -> Results {
        let mut results = Results::new();
        'pods: while let Some((number, due)) = self.pace.next().await {
            for _ in 0..CREATE_ATTEMPTS {
                let (key, value) = self.pods.pod(first + number, 1);
                if self
                    .write(&connection, key, value, 0, due, &mut results)
                    .await
                    .is_some()
                {
                    continue 'pods;
                }
                sleep(CREATE_PAUSE).await;
            }
            self.pace.stop();
        }
        results
    }

    /// Updates these pods, which no other client does. So a conflict follows only from a write with
    /// an unknown outcome.
    pub(super) async fn update(
        self: Arc<Self>,
        connection: Arc<Connection>,
        mut own: Vec<Known>,
    ) -> Results {
        let mut results = Results::new();
        while let Some((_, due)) = self.pace.next().await {
            let index = rand::random_range(0..own.len());
            let pod = &mut own[index];
            let (key, value) = self.pods.pod(pod.number, pod.version + 1);
            match self
                .write(&connection, key, value, pod.mod_revision, due, &mut results)
                .await
            {
                Some(response) if response.succeeded => {
                    pod.mod_revision = revision_of(&response);
                    pod.version += 1;
                }
                Some(response) => {
                    results.count_errors("conflict", 1);
                    let current = response.responses.first();
                    *pod = current
                        .and_then(|read| Known::of(pod.number, read))
                        .unwrap_or(*pod);
                }
                None => sleep(PAUSE_AFTER_ERROR).await,
            }
        }
        results
    }

    /// Sends one transaction, and counts it.
    async fn write(
        &self,
        connection: &Connection,
        key: Bytes,
        value: Bytes,
        mod_revision: i64,
        due: Instant,
        results: &mut Results,
    ) -> Option<TxnResponse> {
        let bytes = value.len() as u64;
        let response = self.send(connection, transaction(key, value, mod_revision));
        let response = within(self.request_timeout, response).await;
        let response = response
            .map_err(|error| results.count_errors(error.kind(), 1))
            .ok()?;
        self.answered.fetch_add(1, Relaxed);
        if response.succeeded {
            results.writes.record(due.elapsed());
            self.bytes.fetch_add(bytes, Relaxed);
            self.revision.fetch_max(revision_of(&response), Relaxed);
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

fn revision_of(response: &TxnResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

/// A write if the key has this revision. Otherwise an update reads the key, and a creation does
/// nothing.
fn transaction(key: Bytes, value: Bytes, mod_revision: i64) -> TxnRequest {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    let read = (mod_revision > 0).then(|| RangeRequest {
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
