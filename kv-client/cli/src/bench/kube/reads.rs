//! What an API server does besides writing and watching: it reads pods, lists them, and compacts
//! the store.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use kv_client::{Client, Error, prefix_end};
use kv_proto::etcdserverpb::{
    CompactionRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};
use kv_proto::internals::ErrorCode;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::{args::KubeArgs, pods::Pods, writes::Known};
use crate::Failure;
use crate::bench::load::{Latencies, Results};
use crate::bench::run::bar;
use crate::bench::watch::kind_of;
use crate::exit::rejection_code;

/// The most operations that etcd accepts in a transaction by default.
const READS_PER_TXN: u64 = 128;

pub(super) struct Reader<'a> {
    client: &'a Client,
    args: &'a KubeArgs,
    /// The revision of the list that is running.
    listing: Cell<Option<i64>>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(client: &'a Client, args: &'a KubeArgs) -> Reader<'a> {
        Reader {
            client,
            args,
            listing: Cell::new(None),
        }
    }

    /// Chooses the pods to update, and reads their revisions, which an API server has in its cache.
    pub(super) async fn working_set(
        &self,
        pods: &Pods,
        latencies: &mut Latencies,
    ) -> Result<Vec<Known>, Failure> {
        let all = self.args.pods;
        let count = self.args.working_set.min(self.args.pods);
        let bar = bar("get", Some(count));
        let mut known = Vec::new();
        for first in (0..count).step_by(READS_PER_TXN as usize) {
            let numbers: Vec<u64> = (first..count.min(first + READS_PER_TXN))
                .map(|index| rand::random_range(index * all / count..(index + 1) * all / count))
                .collect();
            let request = TxnRequest {
                success: numbers
                    .iter()
                    .map(|number| read_key(pods.pod(*number, 1).0))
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
                    .and_then(|read| Known::of(number, read));
                known.push(pod.ok_or_else(|| missing(number))?);
            }
            bar.set_position(known.len() as u64);
        }
        bar.finish_and_clear();
        Ok(known)
    }

    /// Reads all pods at the revision of the first page, and returns their number. Calls `progress`
    /// after each page.
    pub(super) async fn list(
        &self,
        pages: &mut Latencies,
        progress: impl Fn(u64),
    ) -> Result<u64, Error> {
        let count = self.read_pages(pages, progress).await;
        self.listing.set(None);
        count
    }

    async fn read_pages(
        &self,
        pages: &mut Latencies,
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
            pages.record(started.elapsed());
            count += page.kvs.len() as u64;
            progress(count);
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                return Ok(count);
            };
            request.key = [&last.key[..], b"\0"].concat().into();
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
                self.listing.set(Some(request.revision));
            }
        }
    }

    /// Lists until the future is dropped, and records the pages as reads.
    pub(super) async fn keep_listing(&self, every: Duration, results: &mut Results) {
        let mut tick = interval(every);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            if let Err(error) = self.list(&mut results.reads, |_| ()).await {
                results.count_errors(kind_of(&error), 1);
            }
        }
    }

    /// Compacts until the future is dropped, each time to the revision of the previous tick, and
    /// records the compactions as writes. Unlike an API server's interval, `every` may be shorter
    /// than a list, so the revision of a running list is kept.
    pub(super) async fn keep_compacting(&self, every: Duration, results: &mut Results) {
        let mut compacted = 0;
        loop {
            let seen = self.revision().await;
            sleep(every).await;
            let compact = async {
                let revision = seen?.min(self.listing.get().unwrap_or(i64::MAX));
                if revision > compacted {
                    self.compact(revision, false, &mut results.writes).await?;
                    compacted = revision;
                }
                Ok::<_, Error>(())
            };
            if let Err(error) = compact.await {
                results.count_errors(kind_of(&error), 1);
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

    pub(super) async fn revision(&self) -> Result<i64, Error> {
        let request = RangeRequest {
            key: self.args.prefix.clone().into(),
            ..Default::default()
        };
        let response = self.client.range(request).await?;
        Ok(response.header.map_or(0, |header| header.revision))
    }
}

fn read_key(key: Bytes) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestRange(RangeRequest {
            key,
            keys_only: true,
            ..Default::default()
        })),
    }
}

fn missing(number: u64) -> Failure {
    Failure::new(
        crate::Exit::Other,
        format!("pod number {number} does not exist"),
        "run the create phase first, with the same --pods and --prefix",
    )
}
