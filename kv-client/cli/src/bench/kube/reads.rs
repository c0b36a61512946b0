//! The parts of a Kubernetes API server's load besides writes and watches: reading pods, listing
//! them, and compacting the store.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use kv_client::{Client, Error, prefix_end};
use kv_proto::etcdserverpb::{
    CompactionRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};
use kv_proto::internals::ErrorCode;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::{args::KubeArgs, pods::PodGenerator, writes::CachedPod};
use crate::Failure;
use crate::bench::load::{Latencies, LoadResults};
use crate::bench::progress::Progress;
use crate::bench::watch::error_kind;
use crate::exit::rejection_code;

/// The most operations that etcd accepts in a transaction by default.
const READS_PER_TXN: u64 = 128;

pub(super) struct PodReader<'a> {
    client: &'a Client,
    args: &'a KubeArgs,
    /// The revision of the list that is running, which must not be compacted. `None` between lists,
    /// and until the first page has arrived.
    list_revision: Cell<Option<i64>>,
}

impl<'a> PodReader<'a> {
    pub(super) fn new(client: &'a Client, args: &'a KubeArgs) -> PodReader<'a> {
        PodReader {
            client,
            args,
            list_revision: Cell::new(None),
        }
    }

    /// Chooses the pods to update, and reads their revisions, which an API server has in its cache.
    pub(super) async fn read_working_set(
        &self,
        pods: &PodGenerator,
        latencies: &mut Latencies,
    ) -> Result<Vec<CachedPod>, Failure> {
        let pod_count = self.args.pods;
        let working_set_size = self.args.working_set.min(self.args.pods);
        let progress = Progress::start("get", Some(working_set_size));

        let mut working_set = Vec::new();
        // Divide the pod numbers into equal slices, and choose one random pod from each slice.
        let slice_start = |slice: u64| slice * pod_count / working_set_size;
        for batch_start in (0..working_set_size).step_by(READS_PER_TXN as usize) {
            let batch_end = working_set_size.min(batch_start + READS_PER_TXN);
            let numbers: Vec<u64> = (batch_start..batch_end)
                .map(|slice| rand::random_range(slice_start(slice)..slice_start(slice + 1)))
                .collect();
            let request = TxnRequest {
                success: numbers
                    .iter()
                    .map(|number| {
                        let any_version = 1;
                        let (key, _) = pods.generate(*number, any_version);
                        read_key_op(key)
                    })
                    .collect(),
                ..Default::default()
            };

            let started = Instant::now();
            let response = self.client.txn(request).await?;
            latencies.record(started.elapsed());

            for (index, number) in numbers.into_iter().enumerate() {
                let pod = response
                    .responses
                    .get(index)
                    .and_then(|read| CachedPod::from_response(number, read));
                working_set.push(pod.ok_or_else(|| pod_not_found(number))?);
            }
            progress.set_position(working_set.len() as u64);
        }

        progress.finish();
        Ok(working_set)
    }

    /// Reads all pods at the revision of the first page, and returns their number. Calls `progress`
    /// after each page.
    pub(super) async fn list(
        &self,
        page_latencies: &mut Latencies,
        progress: impl Fn(u64),
    ) -> Result<u64, Error> {
        let count = self.read_pages(page_latencies, progress).await;
        self.list_revision.set(None);
        count
    }

    async fn read_pages(
        &self,
        page_latencies: &mut Latencies,
        progress: impl Fn(u64),
    ) -> Result<u64, Error> {
        let mut request = RangeRequest {
            key: self.args.prefix.clone().into(),
            range_end: prefix_end(self.args.prefix.as_bytes()),
            limit: self.args.page_size,
            ..Default::default()
        };

        let mut count = 0;
        loop {
            let started = Instant::now();
            let page = self.client.range(request.clone()).await?;
            page_latencies.record(started.elapsed());
            count += page.kvs.len() as u64;
            progress(count);

            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                return Ok(count);
            };
            // Continue after the last key, at the revision of the first page.
            request.key = [&last.key[..], b"\0"].concat().into();
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
                self.list_revision.set(Some(request.revision));
            }
        }
    }

    /// Lists until the future is dropped, and records the pages as reads.
    pub(super) async fn list_periodically(&self, period: Duration, results: &mut LoadResults) {
        let mut tick = interval(period);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tick.tick().await;
            if let Err(error) = self.list(&mut results.reads, |_| ()).await {
                results.count_errors(error_kind(&error), 1);
            }
        }
    }

    /// Compacts until the future is dropped, each time to the revision of the previous tick, and
    /// records the compactions as writes. Unlike an API server's interval, `period` may be shorter
    /// than a list, so a compaction never goes beyond the revision of a running list.
    pub(super) async fn compact_periodically(&self, period: Duration, results: &mut LoadResults) {
        let mut compacted_revision = 0;
        loop {
            let previous_revision = self.current_revision().await;
            sleep(period).await;

            let compact = async {
                let revision = previous_revision?.min(self.list_revision.get().unwrap_or(i64::MAX));
                if revision > compacted_revision {
                    let physical = false;
                    self.compact(revision, physical, &mut results.writes)
                        .await?;
                    compacted_revision = revision;
                }
                Ok::<_, Error>(())
            };
            if let Err(error) = compact.await {
                results.count_errors(error_kind(&error), 1);
            }
        }
    }

    /// Compacts, unless the revision is already compacted. If `physical` is set, waits until the
    /// old versions are removed.
    pub(super) async fn compact(
        &self,
        revision: i64,
        physical: bool,
        latencies: &mut Latencies,
    ) -> Result<(), Error> {
        let started = Instant::now();
        match self
            .client
            .compact(CompactionRequest { revision, physical })
            .await
        {
            Ok(_) => latencies.record(started.elapsed()),
            Err(error) if rejection_code(&error) == Some(ErrorCode::Compacted) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    pub(super) async fn current_revision(&self) -> Result<i64, Error> {
        let request = RangeRequest {
            key: self.args.prefix.clone().into(),
            ..Default::default()
        };
        let response = self.client.range(request).await?;
        Ok(response.header.map_or(0, |header| header.revision))
    }
}

fn read_key_op(key: Bytes) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestRange(RangeRequest {
            key,
            keys_only: true,
            ..Default::default()
        })),
    }
}

fn pod_not_found(number: u64) -> Failure {
    Failure::new(
        crate::Exit::Other,
        format!("pod number {number} does not exist"),
        "run the create phase first, with the same --pods and --prefix",
    )
}
