//! Operations shared by all protocols of the API: linearizable reads, proposals, limits and
//! response headers.
//!
//! These operations are separate from `session`, because probes and metrics use them without a
//! caller.
//!
//! A read of a single key runs on the worker thread, which hands its other tasks over only if the
//! kernel has not cached the value. Scans and transactions go through [`block_in_place`].

use std::time::Duration;

use futures::future::BoxFuture;
use kv_core::{Caller, Command, Range, RangeResult, Response, Txn};
use kv_proto::etcdserverpb::ResponseHeader;
use kv_store::{RangePieces, SweepStep};
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::Instant,
};

use crate::{
    api::{
        admin::version::{EtcdProfile, EtcdVersion},
        errors::{ApiError, UpkeepError},
        large_responses::{
            Turns,
            admission::{Admission, Claim},
            returned,
        },
        metrics::Metrics,
        server::memory,
    },
    consensus::read_index::ReadBarrierError,
    format::types::ProposeError,
    node::Node,
    runtime::{
        blocking::{block_in_place, spawn_blocking},
        shared::Shared,
    },
    telemetry::{durations, operations::Operations},
};

/// The node as seen by the services. Clones share it.
#[derive(Clone)]
pub(in crate::api) struct Api(Shared<ApiInner>);

struct ApiInner {
    node: Node,
    metrics: Metrics,
    cluster_id: u64,
    member_id: u64,
    core_limits: kv_core::Limits,
    scans: Semaphore,
    rewrites: Semaphore,
    uploads: Semaphore,
    turns: Turns,
    version: EtcdVersion,
    admission: Admission,
}

/// Decides whether a read may proceed, once it knows how many bytes it will take.
type Admit<'a> = &'a mut dyn FnMut(usize) -> Result<(), ApiError>;

/// Ranges of keys that are read at the same time. Each can block a thread, and the number of
/// threads is limited.
const SCANS_MAX: usize = 16;

/// Undos, reverts and imports that run at the same time. Each can take a few hundred MB of memory.
const REWRITES_MAX: usize = 2;

/// How long a sweep waits for open snapshots: less than the 5 s after which clients usually time
/// out.
const READER_WAIT_MAX: Duration = Duration::from_secs(3);
/// How often a sweep checks for open snapshots.
const READER_PAUSE: Duration = Duration::from_millis(50);

/// How much larger than the limit for requests a message can be and still be read, so that a
/// request slightly over the limit gets etcd's own error and not the transport's. Same value as in
/// etcd.
const OVERHEAD_BYTES: usize = 512 << 10;

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::api) enum Consistency {
    /// The read sees everything that any node acknowledged before it began. This needs a quorum.
    #[default]
    Linearizable,
    /// The read sees what this node has applied, which can be outdated.
    Serializable,
}

impl Consistency {
    /// Converts etcd's flag `serializable`.
    pub(in crate::api) fn of(serializable: bool) -> Consistency {
        if serializable {
            Consistency::Serializable
        } else {
            Consistency::Linearizable
        }
    }
}

impl Api {
    pub(in crate::api) fn new(node: Node, profile: EtcdProfile) -> Api {
        let identity = node.identity();
        let metrics = Metrics::new(&node, profile);
        Api(Shared::new(ApiInner {
            admission: Admission::new(memory::for_reads(), metrics.waiting_for_memory.clone()),
            metrics,
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            core_limits: kv_core::Limits {
                max_txn_ops: node.limits().max_txn_ops,
            },
            scans: Semaphore::new(SCANS_MAX),
            rewrites: Semaphore::new(REWRITES_MAX),
            uploads: Semaphore::new(REWRITES_MAX),
            turns: Turns::new(),
            version: profile.version,
            node,
        }))
    }

    pub(in crate::api) fn node(&self) -> &Node {
        &self.0.node
    }

    pub(in crate::api) fn metrics(&self) -> &Metrics {
        &self.0.metrics
    }

    /// A response header at a revision.
    pub(in crate::api) fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.0.cluster_id,
            member_id: self.0.member_id,
            revision,
            raft_term: self.0.node.term(),
        }
    }

    /// Deadline for a request that starts now.
    pub(in crate::api) fn deadline(&self) -> Instant {
        Instant::now() + self.0.node.limits().request_timeout
    }

    /// Size limit for incoming messages and for fragments of watch responses, in bytes.
    pub(in crate::api) fn message_bytes_max(&self) -> usize {
        self.node().limits().max_request_bytes + OVERHEAD_BYTES
    }

    /// Waits until this node has applied everything acknowledged before the call.
    pub(in crate::api) async fn barrier(&self) -> Result<(), ApiError> {
        Ok(self.0.node.read_barrier(self.deadline()).await?)
    }

    /// Waits until this node can serve a read with this consistency.
    pub(in crate::api) async fn wait_until_readable(
        &self,
        consistency: Consistency,
    ) -> Result<(), ApiError> {
        match consistency {
            Consistency::Linearizable => {
                self.barrier().await?;
                self.require_primary()
            }
            Consistency::Serializable => Ok(self.0.node.since_start(self.deadline()).await?),
        }
    }

    /// Fails on a standby, whose source may have newer data. The node must have caught up with its
    /// leader.
    pub(in crate::api) fn require_primary(&self) -> Result<(), ApiError> {
        if self.0.node.is_standby() || self.0.node.awaits_source() {
            Err(ApiError::not_promoted())
        } else {
            Ok(())
        }
    }

    /// For a stream that must not miss writes: waits for an election in progress, and fails if the
    /// stream would end at once, see [`Api::cut_off`].
    pub(in crate::api) async fn require_leader(&self) -> Result<(), ApiError> {
        if !self.0.node.is_led().await {
            return Err(ReadBarrierError::NoLeader.into());
        }
        if self.0.node.is_superseded() {
            Err(ApiError::not_promoted())
        } else {
            Ok(())
        }
    }

    /// Resolves, with the reason, once writes may proceed without this node: another cluster has
    /// taken over, or the node has lost its leader, and has not found one within `grace`.
    pub(in crate::api) fn cut_off(&self, grace: Duration) -> BoxFuture<'static, ApiError> {
        let node = self.0.node.clone();
        Box::pin(async move {
            tokio::select! {
                biased;
                () = node.superseded() => ApiError::not_promoted(),
                () = stays_set(node.leaderless(), grace) => ReadBarrierError::NoLeader.into(),
            }
        })
    }

    /// Like [`Api::cut_off`], and also once this node no longer stores what its leader commits. It
    /// can still renew leases then.
    pub(in crate::api) fn misses_changes(&self, grace: Duration) -> BoxFuture<'static, ApiError> {
        let cut_off = self.cut_off(grace);
        let left_behind = self.left_behind(Duration::ZERO);
        Box::pin(async move {
            tokio::select! {
                biased;
                why = cut_off => why,
                _ = left_behind => ReadBarrierError::NoLeader.into(),
            }
        })
    }

    /// Resolves once the cluster has committed entries for `grace` that this node does not store or
    /// apply. After the error, etcd's Go client resumes its watches on another member.
    pub(in crate::api) fn left_behind(&self, grace: Duration) -> BoxFuture<'static, ApiError> {
        let left_behind = self
            .0
            .node
            .inner
            .leadership
            .serving()
            .left_behind
            .subscribe();
        // The sender lives as long as the node.
        let node = self.0.node.clone();
        Box::pin(async move {
            stays_set(left_behind, grace).await;
            drop(node);
            ApiError::CatchingUp
        })
    }

    /// Fails if a new watch would stay silent, because another cluster has taken over and this one
    /// does not follow it.
    pub(in crate::api) fn require_not_retired(&self) -> Result<(), ApiError> {
        if self.0.node.is_retired() {
            Err(ApiError::not_promoted())
        } else {
            Ok(())
        }
    }

    /// Resolves once [`Api::require_not_retired`] fails. That ends even the watches that accept
    /// stale data.
    pub(in crate::api) fn retired(&self) -> BoxFuture<'static, ApiError> {
        let node = self.0.node.clone();
        Box::pin(async move {
            node.retired().await;
            ApiError::not_promoted()
        })
    }

    /// Limits for commands and transactions.
    pub(in crate::api) fn core_limits(&self) -> &kv_core::Limits {
        &self.0.core_limits
    }

    /// The release of etcd that the node reports.
    pub(in crate::api) fn version(&self) -> EtcdVersion {
        self.0.version
    }

    /// The turns of clients that request large responses.
    pub(in crate::api) fn turns(&self) -> &Turns {
        &self.0.turns
    }

    /// Runs a read that may return many keys, without blocking other tasks of this thread.
    pub(in crate::api) async fn scan<T>(&self, read: impl FnOnce() -> T) -> T {
        // The semaphore is never closed.
        let _permit = self.0.scans.acquire().await;
        block_in_place(read)
    }

    /// Waits until another undo, revert or import may run.
    pub(in crate::api) async fn turn_to_rewrite(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        self.turn(&self.0.rewrites).await
    }

    /// Waits until another import may be read. A slow client must not hold a rewrite permit
    /// meanwhile.
    pub(in crate::api) async fn turn_to_upload(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        self.turn(&self.0.uploads).await
    }

    async fn turn<'a>(&self, turns: &'a Semaphore) -> Result<SemaphorePermit<'a>, ApiError> {
        match tokio::time::timeout_at(self.deadline(), turns.acquire()).await {
            Ok(Ok(turn)) => Ok(turn),
            _ => Err(ProposeError::TooManyRequests.into()),
        }
    }

    /// Runs a read once there is memory for it. A read that has to wait keeps nothing meanwhile,
    /// and is planned again, so compactions cannot overtake it.
    async fn admitted<T>(
        &self,
        claim: &mut Claim,
        is_scan: bool,
        read: impl Fn(Admit<'_>) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let admission = &self.0.admission;
        loop {
            let mut attempt = || read(&mut |bytes| admission.admit(claim, bytes));
            let result = if is_scan {
                self.scan(attempt).await
            } else {
                attempt()
            };
            if !matches!(result, Err(ApiError::NoMemory)) {
                return result;
            }
            // Boxed, so that reads that do not wait have small futures.
            Box::pin(admission.wait(claim)).await?;
        }
    }

    /// Like [`Api::range_for`], for a result that no client receives.
    pub(in crate::api) async fn range_by(
        &self,
        caller: &Caller,
        range: &Range,
    ) -> Result<(i64, RangeResult), ApiError> {
        self.range_for(&mut Claim::exempt(), caller, range).await
    }

    /// Reads a validated range, with the caller's permissions. Returns the current revision and the
    /// result.
    pub(in crate::api) async fn range_for(
        &self,
        claim: &mut Claim,
        caller: &Caller,
        range: &Range,
    ) -> Result<(i64, RangeResult), ApiError> {
        let store = self.0.node.store();
        Operations::get().ranged();
        // Even with a limit, a filter or sort order can require scanning all keys.
        let is_scan = !range.range_end.is_empty();
        let timed = |admit: Admit<'_>| {
            let began = std::time::Instant::now();
            let read = store.range_if(caller, range, admit);
            // A read that lacks memory is retried, and only the retry is measured.
            if !matches!(read, Err(ApiError::NoMemory)) {
                durations::range(began, read.is_ok());
            }
            read
        };
        let read = self.admitted(claim, is_scan, timed).await?;
        Ok((read.header_revision, read.result))
    }

    /// Plans a validated range that is fetched in pieces, with the caller's permissions.
    pub(in crate::api) async fn range_pieces_for(
        &self,
        claim: &mut Claim,
        caller: &Caller,
        range: &Range,
    ) -> Result<RangePieces, ApiError> {
        let plan = |admit: Admit<'_>| {
            let pieces = self.0.node.store().range_pieces_by(caller, range)?;
            admit(pieces.memory_bytes())?;
            Ok(pieces)
        };
        self.admitted(claim, true, plan).await
    }

    /// Runs a validated read-only transaction, with the caller's permissions.
    pub(in crate::api) async fn read_txn_for(
        &self,
        claim: &mut Claim,
        caller: &Caller,
        txn: &Txn,
    ) -> Result<(i64, Response), ApiError> {
        let store = self.0.node.store();
        let outcome = self
            .admitted(claim, true, |admit| store.read_txn_if(caller, txn, admit))
            .await?;
        Ok((outcome.revision, outcome.result?))
    }

    /// Waits until there is memory for the keys that a validated command would return now.
    pub(in crate::api) async fn reserve_for(
        &self,
        claim: &mut Claim,
        caller: &Caller,
        command: &Command,
    ) -> Result<(), ApiError> {
        let store = self.0.node.store();
        self.admitted(claim, true, |admit| {
            admit(returned::memory_bytes(store, caller, command))
        })
        .await
    }

    /// Proposes a validated command with its caller, see [`Node::sent`]. Returns the revision after
    /// it, and the response.
    pub(in crate::api) async fn propose_sent(
        &self,
        command: &Command,
    ) -> Result<(i64, Response), ApiError> {
        self.0.node.hub().priority().yield_to_watches().await;
        self.0.node.check_values(command)?;
        let proposed = self.0.node.propose_sent(command, self.deadline()).await;
        let outcome = proposed.inspect_err(|_| self.0.metrics.proposals_failed.increment(1))?;
        Ok((outcome.revision, outcome.result?))
    }

    /// Waits until this node has removed everything that was compacted before the call.
    pub(in crate::api) async fn swept(&self) -> Result<(), ApiError> {
        // The compaction may not have been applied on this node yet.
        self.barrier().await?;
        crate::node::archiver::unarchived::wait_for_upload(self.0.node.store()).await;
        self.sweep().await
    }

    /// Removes compacted revisions from disk. Waits a few seconds for open snapshots.
    pub(in crate::api) async fn sweep(&self) -> Result<(), ApiError> {
        self.0.node.inner.space.make_room().await;
        let reader_deadline = Instant::now() + READER_WAIT_MAX;
        loop {
            let store = self.0.node.store().clone();
            let step = spawn_blocking(move || store.sweep_step()).await;
            match step.map_err(|error| ApiError::Store(error.to_string()))?? {
                SweepStep::Removed => tokio::task::yield_now().await,
                SweepStep::Clean => return Ok(()),
                SweepStep::Pinned if Instant::now() < reader_deadline => {
                    tokio::time::sleep(READER_PAUSE).await
                }
                SweepStep::Pinned => return Err(UpkeepError::SnapshotRead.into()),
            }
        }
    }
}

/// Resolves once a flag has been set for `grace`. Its sender must outlive the wait.
async fn stays_set(mut flag: watch::Receiver<bool>, grace: Duration) {
    loop {
        let _ = flag.wait_for(|is_set| *is_set).await;
        let cleared = flag.wait_for(|is_set| !is_set);
        if grace.is_zero() || tokio::time::timeout(grace, cleared).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::internals::hold::DEFAULT_HOLD;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_hold_of_a_watch_ends_after_a_minute_of_uninterrupted_lag() {
        let is_lagging = watch::Sender::new(true);
        let mut end = Box::pin(stays_set(is_lagging.subscribe(), DEFAULT_HOLD));
        assert!(timeout(Duration::from_secs(59), &mut end).await.is_err());

        is_lagging.send_replace(false);
        assert!(timeout(Duration::from_secs(120), &mut end).await.is_err());

        is_lagging.send_replace(true);
        assert!(timeout(Duration::from_secs(59), &mut end).await.is_err());
        assert!(timeout(Duration::from_secs(2), &mut end).await.is_ok());
    }
}
