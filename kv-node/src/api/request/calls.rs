//! Operations shared by all protocols of the API: linearizable reads, proposals, limits and
//! response headers.
//!
//! These operations are separate from `session`, because probes and metrics use them without a
//! caller.
//!
//! A read of a single key runs on the tokio worker thread. That thread moves its other tasks to
//! another thread only if the value is not in the page cache. Scans and transactions always go
//! through [`block_in_place`].
//!
//! A standby rejects linearizable reads until it is promoted to primary. A former primary is
//! *superseded* once another cluster has taken over, and also *retired* if it does not follow that
//! cluster.

use std::time::Duration;

use futures::future::BoxFuture;
use kv_core::{Caller, Command, Range, RangeResult, Response, Txn};
use kv_proto::etcdserverpb::ResponseHeader;
use kv_store::{RangePieces, SweepStep};
use tokio::{
    sync::{Semaphore, SemaphorePermit, watch},
    time::Instant,
};

use super::{fair_queue::FairQueue, no_space, write_queue::WriteQueue};
use crate::{
    api::{
        admin::version::{EtcdProfile, EtcdVersion},
        errors::{ApiError, MaintenanceError},
        large_responses::{
            FairSemaphore,
            admission::{MemoryAdmission, MemoryClaim},
            returned_keys,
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
    security::auth::Source,
    telemetry::{
        client_id::ClientId, durations, instruments::Limit, operations::OperationCounters,
    },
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
    write_queue: WriteQueue,
    scan_permits: FairQueue,
    rewrite_permits: Semaphore,
    upload_permits: Semaphore,
    encoding_permits: FairSemaphore,
    version: EtcdVersion,
    memory_admission: MemoryAdmission,
}

/// Decides whether a read may proceed, once it knows how many bytes it will take.
type AdmitFn<'a> = &'a mut dyn FnMut(usize) -> Result<(), ApiError>;

/// How many ranges of keys can be read at the same time. Each can block a thread, and the number of
/// threads is limited.
const SCANS_MAX: u32 = 16;

/// Undos, reverts and imports that run at the same time. Each can take a few hundred MB of memory.
const REWRITES_MAX: usize = 2;

/// How long a sweep waits for open snapshots: less than the 5 s after which clients usually time
/// out.
const SNAPSHOT_WAIT_MAX: Duration = Duration::from_secs(3);
/// How often a sweep checks for open snapshots.
const SNAPSHOT_POLL_INTERVAL: Duration = Duration::from_millis(50);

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
    pub(in crate::api) fn from_serializable(serializable: bool) -> Consistency {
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
            memory_admission: MemoryAdmission::new(
                memory::read_limit_bytes(),
                metrics.waiting_for_memory.clone(),
            ),
            metrics,
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            core_limits: kv_core::Limits {
                max_txn_ops: node.limits().max_txn_ops,
            },
            write_queue: WriteQueue::new(),
            scan_permits: FairQueue::new(SCANS_MAX),
            rewrite_permits: Semaphore::new(REWRITES_MAX),
            upload_permits: Semaphore::new(REWRITES_MAX),
            encoding_permits: FairSemaphore::new(),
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
    pub(in crate::api) async fn read_barrier(&self) -> Result<(), ApiError> {
        Ok(self.0.node.read_barrier(self.deadline()).await?)
    }

    /// Waits until this node can serve a read with this consistency.
    pub(in crate::api) async fn wait_until_readable(
        &self,
        consistency: Consistency,
    ) -> Result<(), ApiError> {
        match consistency {
            Consistency::Linearizable => {
                self.read_barrier().await?;
                self.require_primary()
            }
            // Waits only for the entries that this node acknowledged before it was started.
            Consistency::Serializable => Ok(self.0.node.startup_barrier(self.deadline()).await?),
        }
    }

    /// Fails on a standby, whose source may have newer data. The node must have caught up with its
    /// leader.
    pub(in crate::api) fn require_primary(&self) -> Result<(), ApiError> {
        if self.0.node.is_standby() || self.0.node.is_becoming_standby() {
            Err(not_primary(&self.0.node))
        } else {
            Ok(())
        }
    }

    /// Waits for an election in progress, and fails if there is no leader or if the cluster is
    /// superseded. A stream that must not miss writes calls this first, because
    /// [`Api::wait_until_leaderless_or_superseded`] would end it under the same conditions.
    pub(in crate::api) async fn require_leader(&self) -> Result<(), ApiError> {
        if !self.0.node.wait_for_leader().await {
            return Err(ReadBarrierError::NoLeader.into());
        }
        if self.0.node.is_superseded() {
            Err(not_primary(&self.0.node))
        } else {
            Ok(())
        }
    }

    /// Resolves, with the reason, once writes may proceed without this node: another cluster has
    /// taken over, or the node has lost its leader, and has not found one within `grace`.
    pub(in crate::api) fn wait_until_leaderless_or_superseded(
        &self,
        grace: Duration,
    ) -> BoxFuture<'static, ApiError> {
        let node = self.0.node.clone();
        Box::pin(async move {
            tokio::select! {
                biased;
                () = node.wait_until_superseded() => not_primary(&node),
                () = wait_until_flag_stays_set(node.subscribe_leaderless(), grace) => ReadBarrierError::NoLeader.into(),
            }
        })
    }

    /// Like [`Api::wait_until_leaderless_or_superseded`], and also once this node no longer stores
    /// what its leader commits. Such a node can still renew leases, but its watches would miss
    /// changes.
    pub(in crate::api) fn wait_until_missing_changes(
        &self,
        grace: Duration,
    ) -> BoxFuture<'static, ApiError> {
        let cut_off = self.wait_until_leaderless_or_superseded(grace);
        let lagging = self.wait_until_lagging(Duration::ZERO);
        Box::pin(async move {
            tokio::select! {
                biased;
                error = cut_off => error,
                _ = lagging => ReadBarrierError::NoLeader.into(),
            }
        })
    }

    /// Resolves once this node has lagged for `grace`, which means that it does not store or apply
    /// the entries that the cluster commits. After the error, etcd's Go client resumes its watches
    /// on another member.
    pub(in crate::api) fn wait_until_lagging(
        &self,
        grace: Duration,
    ) -> BoxFuture<'static, ApiError> {
        let lagging = self
            .0
            .node
            .inner
            .leadership
            .serving()
            .left_behind
            .subscribe();

        // The future holds the node, because that keeps the sender of the flag alive.
        let node = self.0.node.clone();
        Box::pin(async move {
            wait_until_flag_stays_set(lagging, grace).await;
            drop(node);
            ApiError::CatchingUp
        })
    }

    /// Fails if the cluster is retired, because a new watch would never receive an event.
    pub(in crate::api) fn require_cluster_not_retired(&self) -> Result<(), ApiError> {
        if self.0.node.is_retired() {
            Err(not_primary(&self.0.node))
        } else {
            Ok(())
        }
    }

    /// Resolves once [`Api::require_cluster_not_retired`] fails. That ends even the watches that
    /// accept stale data.
    pub(in crate::api) fn wait_until_retired(&self) -> BoxFuture<'static, ApiError> {
        let node = self.0.node.clone();
        Box::pin(async move {
            node.wait_until_retired().await;
            not_primary(&node)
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

    /// The permits that limit how many large responses are encoded at the same time.
    pub(in crate::api) fn encoding_permits(&self) -> &FairSemaphore {
        &self.0.encoding_permits
    }

    /// Runs a read that may return many keys, without blocking other tasks of this thread. `source`
    /// is the address that the request comes from, by which waiting clients take turns.
    pub(super) async fn run_scan_for_source<T>(
        &self,
        source: Source,
        read: impl FnOnce() -> T,
    ) -> T {
        let _permit = match self.0.scan_permits.try_acquire(1) {
            Some(permit) => permit,
            None => Box::pin(self.0.scan_permits.acquire(source, 1)).await,
        };
        block_in_place(read)
    }

    /// Waits until another undo, revert or import may run.
    pub(super) async fn acquire_rewrite_permit(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        self.acquire_permit(&self.0.rewrite_permits).await
    }

    /// Waits until another import may be read. A slow client must not hold a rewrite permit
    /// meanwhile.
    pub(super) async fn acquire_upload_permit(&self) -> Result<SemaphorePermit<'_>, ApiError> {
        self.acquire_permit(&self.0.upload_permits).await
    }

    async fn acquire_permit<'a>(
        &self,
        semaphore: &'a Semaphore,
    ) -> Result<SemaphorePermit<'a>, ApiError> {
        match tokio::time::timeout_at(self.deadline(), semaphore.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(ProposeError::TooManyRequests.into()),
        }
    }

    /// Runs a read once there is memory for it. `read` must pass the size of its result to the
    /// [`AdmitFn`] before it loads the values. If memory is short, the read is abandoned and later
    /// starts again, so a compaction during the wait cannot invalidate it. `is_scan` says that the
    /// read may visit many keys, and therefore needs a scan permit.
    async fn read_when_admitted<T>(
        &self,
        claim: &mut MemoryClaim,
        is_scan: bool,
        read: impl Fn(AdmitFn<'_>) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let admission = &self.0.memory_admission;
        let source = claim.source();
        loop {
            let mut attempt = || read(&mut |bytes| admission.admit(claim, bytes));
            let result = if is_scan {
                self.run_scan_for_source(source, attempt).await
            } else {
                attempt()
            };
            if !matches!(result, Err(ApiError::NoMemory)) {
                return result;
            }

            // Boxed, so that reads that do not wait have small futures.
            let waited = Box::pin(admission.wait_for_memory(claim)).await;
            waited.inspect_err(|_| self.record_memory_rejection(source))?;
        }
    }

    fn record_memory_rejection(&self, source: Source) {
        let (address, _proxy) = source.normalized().client_and_proxy();
        let client = address.map_or(ClientId::Unknown, ClientId::Address);
        let rejections = self.0.node.instruments().rejections();
        rejections.record(Limit::ReadMemory, client);
    }

    /// Like [`Api::range_as_caller`], for a result that no client receives.
    pub(in crate::api) async fn range_for_internal_use(
        &self,
        caller: &Caller,
        range: &Range,
    ) -> Result<(i64, RangeResult), ApiError> {
        self.range_as_caller(&mut MemoryClaim::exempt(), caller, range)
            .await
    }

    /// Reads a validated range, with the caller's permissions. Returns the current revision and the
    /// result.
    pub(in crate::api) async fn range_as_caller(
        &self,
        claim: &mut MemoryClaim,
        caller: &Caller,
        range: &Range,
    ) -> Result<(i64, RangeResult), ApiError> {
        let store = self.0.node.store();
        OperationCounters::global().record_range();

        // Even with a limit, a filter or sort order can require scanning all keys.
        let is_scan = !range.range_end.is_empty();
        let read = self
            .read_when_admitted(claim, is_scan, |admit: AdmitFn<'_>| {
                let started_at = std::time::Instant::now();
                // `range_if` reads the values only if `admit` accepts their size.
                let read = store.range_if(caller, range, admit);
                // A read that lacks memory is retried, and only the retry is measured.
                if !matches!(read, Err(ApiError::NoMemory)) {
                    durations::record_range(started_at, read.is_ok());
                }
                read
            })
            .await?;
        self.reject_skipped_revision(range)?;
        Ok((read.header_revision, read.result))
    }

    /// Fails if `range` reads a revision that a restore has skipped. The client knows it from
    /// another cluster, where it had other contents.
    fn reject_skipped_revision(&self, range: &Range) -> Result<(), ApiError> {
        let store = self.0.node.store();
        if range.revision > 0
            && store.may_have_skipped()
            && block_in_place(|| store.end_of_skip(range.revision))?.is_some()
        {
            return Err(kv_core::Error::Compacted.into());
        }
        Ok(())
    }

    /// Prepares a validated range whose result is read and streamed in several pieces, with the
    /// caller's permissions.
    pub(in crate::api) async fn range_pieces_as_caller(
        &self,
        claim: &mut MemoryClaim,
        caller: &Caller,
        range: &Range,
    ) -> Result<RangePieces, ApiError> {
        let is_scan = true;
        self.read_when_admitted(claim, is_scan, |admit: AdmitFn<'_>| {
            let pieces = self.0.node.store().range_pieces_by(caller, range)?;
            self.reject_skipped_revision(range)?;
            admit(pieces.memory_bytes())?;
            Ok(pieces)
        })
        .await
    }

    /// Runs a validated read-only transaction, with the caller's permissions.
    pub(in crate::api) async fn read_txn_as_caller(
        &self,
        claim: &mut MemoryClaim,
        caller: &Caller,
        txn: &Txn,
    ) -> Result<(i64, Response), ApiError> {
        let store = self.0.node.store();
        let is_scan = true;
        let outcome = self
            .read_when_admitted(claim, is_scan, |admit| {
                store.read_txn_if(caller, txn, admit)
            })
            .await?;
        Ok((outcome.revision, outcome.result?))
    }

    /// Waits until there is memory for the keys that a validated command would return now.
    pub(in crate::api) async fn reserve_memory_as_caller(
        &self,
        claim: &mut MemoryClaim,
        caller: &Caller,
        command: &Command,
    ) -> Result<(), ApiError> {
        let store = self.0.node.store();
        let is_scan = true;
        self.read_when_admitted(claim, is_scan, |admit| {
            admit(returned_keys::memory_bytes(store, caller, command))
        })
        .await
    }

    /// Proposes a validated command with its caller, see [`Node::attach_origin`]. Returns the
    /// revision after it, and the response.
    pub(in crate::api) async fn propose_with_origin(
        &self,
        source: Source,
        command: &Command,
    ) -> Result<(i64, Response), ApiError> {
        let slots = match self.0.write_queue.try_admit(command) {
            Some(slots) => slots,
            // Boxed, so that writes that do not wait have small futures.
            None => Box::pin(self.wait_for_write_slots(source, command)).await?,
        };

        // Let lagging watches send their events first, or they would fall further behind.
        self.0.node.hub().priority().yield_to_watches().await;
        // In the log, a command that needs a damaged value would block all later entries.
        self.0.node.reject_if_value_damaged(command)?;

        let outcome = self
            .0
            .node
            .propose_with_origin(command, self.deadline())
            .await?;
        drop(slots);

        // The state machine returns this error both for a full store and for a prefix quota.
        if matches!(outcome.result, Err(kv_core::Error::NoSpace)) {
            let cause = no_space::identify_cause(&self.0.node, command, outcome.revision);
            return Err(Box::pin(cause).await);
        }
        Ok((outcome.revision, outcome.result?))
    }

    async fn wait_for_write_slots(
        &self,
        source: Source,
        command: &Command,
    ) -> Result<SemaphorePermit<'_>, ProposeError> {
        if let Some(slots) = self
            .0
            .write_queue
            .admit(source, command, self.deadline())
            .await
        {
            return Ok(slots);
        }

        // Writes also pile up during an outage. `NoLeader` makes the session wait for a leader and
        // retry, as etcd's clients expect.
        if self.0.node.leader().is_none() {
            Err(ProposeError::NoLeader)
        } else {
            Err(ProposeError::TooManyRequests)
        }
    }

    /// Waits until this node has removed everything that was compacted before the call.
    pub(in crate::api) async fn wait_for_physical_compaction(&self) -> Result<(), ApiError> {
        // The compaction may not have been applied on this node yet.
        self.read_barrier().await?;
        // Compacted revisions may still be on their way to the archive.
        crate::node::archiver::unarchived::wait_for_upload(self.0.node.store()).await;
        self.sweep_compacted().await
    }

    /// Removes compacted revisions from disk. Waits a few seconds for open snapshots.
    pub(in crate::api) async fn sweep_compacted(&self) -> Result<(), ApiError> {
        // On a full disk, release the space that the node has set aside.
        self.0.node.inner.space.release_reserve_if_disk_full().await;

        let snapshot_deadline = Instant::now() + SNAPSHOT_WAIT_MAX;
        loop {
            let store = self.0.node.store().clone();
            let step = spawn_blocking(move || store.sweep_step()).await;
            match step.map_err(|error| ApiError::Store(error.to_string()))?? {
                SweepStep::Removed => tokio::task::yield_now().await,
                SweepStep::Clean => return Ok(()),
                // An open snapshot may still contain the compacted revisions.
                SweepStep::Pinned if Instant::now() < snapshot_deadline => {
                    tokio::time::sleep(SNAPSHOT_POLL_INTERVAL).await
                }
                SweepStep::Pinned => return Err(MaintenanceError::SnapshotInProgress.into()),
            }
        }
    }
}

/// Resolves once a flag has been set without interruption for `grace`. Its sender must outlive the
/// wait.
async fn wait_until_flag_stays_set(mut flag: watch::Receiver<bool>, grace: Duration) {
    loop {
        let _ = flag.wait_for(|is_set| *is_set).await;
        let cleared = flag.wait_for(|is_set| !is_set);
        if grace.is_zero() || tokio::time::timeout(grace, cleared).await.is_err() {
            return;
        }
    }
}

/// The error for a request that has found the cluster not to be the primary. One that only skips
/// revisions is the primary again in a moment, if it is not already, so its clients must try again.
pub(in crate::api) fn not_primary(node: &Node) -> ApiError {
    if node.is_becoming_standby() || (!node.has_pending_skip() && node.is_standby()) {
        ApiError::not_promoted()
    } else {
        ApiError::SkippingRevisions
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::internals::hold::DEFAULT_HOLD;
    use tokio::time::timeout;

    use super::*;

    /// `DEFAULT_HOLD`, one minute, is how long a lagging node keeps a watch open.
    #[tokio::test(start_paused = true)]
    async fn the_hold_of_a_watch_ends_after_a_minute_of_uninterrupted_lag() {
        let is_lagging = watch::Sender::new(true);
        let mut end = Box::pin(wait_until_flag_stays_set(
            is_lagging.subscribe(),
            DEFAULT_HOLD,
        ));
        assert!(timeout(Duration::from_secs(59), &mut end).await.is_err());

        is_lagging.send_replace(false);
        assert!(timeout(Duration::from_secs(120), &mut end).await.is_err());

        is_lagging.send_replace(true);
        assert!(timeout(Duration::from_secs(59), &mut end).await.is_err());
        assert!(timeout(Duration::from_secs(2), &mut end).await.is_ok());
    }
}
