//! openraft's state machine on top of [`kv_store::Store`].
//!
//! Committed entries are applied in batches, together with the applied index. If the disk is full,
//! or an entry needs a damaged value, applying waits: nothing is lost, because the log has all
//! entries.
//!
//! An amendment is an entry that changes the replicated cluster configuration. The configuration
//! includes the lineage.

use std::{io, ops::Deref, pin::pin, sync::Arc, time::Duration};

use futures::{FutureExt, Stream, StreamExt};
use kv_core::{LogCommand, Outcome, Record, Revision, Role, Source, State, WriteCounts};
use kv_store::{LogEntry, PreparedSnapshot, SnapshotView, Store, StoreFault};
use kv_wal::Wal;
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{snapshot_transfer::transfers::SnapshotTransfers, term_history::TermHistory};
use crate::{
    consensus::clock::ClusterClock,
    format::{
        self,
        entry::{from_wal, position},
        point::PointEncoder,
        types::{
            AppliedClusterConfig, CommandDisposition, EntryOutcome, LogId, Proposal, RaftPoint,
            SnapshotMeta, StoredMembership, TypeConfig,
        },
    },
    runtime::blocking::{block_in_place, poll_in_place, spawn_blocking},
    telemetry::{
        instruments::{Instruments, Stage},
        leases::LeaseMetrics,
        metrics,
        operations::OperationCounters,
    },
    watch::Hub,
};

/// Maximum number of entries applied to the store in one batch.
const BATCH_ENTRIES_MAX: usize = 512;
/// Maximum size of a batch with several entries, in bytes. The store needs several times as much
/// memory to write it.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Pause before an operation that failed because of a full disk is retried.
const NO_SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Pause before entries that need a damaged value are tried again.
const REPAIR_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Applying a batch for longer than this is slow, as in etcd.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// Stands for the term if there is none, or if it is unknown.
const NO_TERM: u64 = 0;

/// A snapshot in openraft's representation.
pub(crate) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The data of a snapshot while openraft handles it.
pub enum SnapshotData {
    /// On the sender: a view of the store that does not block writers.
    View(Arc<SnapshotView>),
    /// On the receiver: received, verified and durable, ready to be installed.
    Received(Box<PreparedSnapshot>),
}

/// A batch of entries, decoded for the store.
struct DecodedBatch<'a> {
    entries: Vec<LogEntry<'a>>,
    /// The term of the last command with a timestamp.
    timestamp_term: Option<u64>,
    /// The log index and result of each command that was decided while decoding and is not passed
    /// to the store, such as a rejected amendment.
    early_results: Vec<(u64, Result<kv_core::Response, kv_core::Error>)>,
    has_amendment: bool,
}

/// The persistent state on which a [`StateMachine`] works.
pub(crate) struct RaftStorage {
    pub(crate) wal: Wal,
    pub(crate) store: Store,
    /// The terms of the log.
    pub(crate) history: TermHistory,
}

/// Applies entries to the store.
pub(crate) struct StateMachine {
    wal: Wal,
    store: Store,
    /// Delivers events to watches.
    hub: Hub,
    /// The last applied entry, with the membership and the cluster configuration at that entry.
    point: RaftPoint,
    point_encoder: PointEncoder,
    applied_index: Arc<watch::Sender<Option<u64>>>,
    replication_source: watch::Sender<Option<Source>>,
    cluster_config: watch::Sender<AppliedClusterConfig>,
    clock: ClusterClock,
    lease_metrics: LeaseMetrics,
    operation_metrics: &'static OperationCounters,
    transfers: SnapshotTransfers,
    term_history: TermHistory,
    instruments: Instruments,
    /// Cancelled at shutdown. It ends any wait for a repair, which would keep the store open.
    stop: CancellationToken,
}

impl StateMachine {
    /// Creates a state machine that applies a log to a store. `hub` receives the written records,
    /// `applied_index` the index of the last applied entry as soon as its data can be read, and
    /// `clock` the timestamps in commands. `transfers` tracks the snapshots that are being sent.
    ///
    /// # Errors
    /// See [`RaftPoint::from_store`].
    pub(crate) fn new(
        storage: RaftStorage,
        hub: Hub,
        applied_index: Arc<watch::Sender<Option<u64>>>,
        clock: ClusterClock,
        transfers: SnapshotTransfers,
        instruments: Instruments,
        stop: CancellationToken,
    ) -> Result<StateMachine, format::FormatError> {
        let RaftStorage {
            wal,
            store,
            history,
        } = storage;
        let point = RaftPoint::from_store(&store)?;
        applied_index.send_replace(point.last_applied.map(|id| id.index));

        let machine = StateMachine {
            wal,
            store,
            hub,
            cluster_config: watch::Sender::new(AppliedClusterConfig::from_bytes(
                point.cluster_config.clone(),
            )?),
            point,
            point_encoder: PointEncoder::default(),
            applied_index,
            replication_source: watch::Sender::new(None),
            clock,
            lease_metrics: LeaseMetrics::new(),
            operation_metrics: OperationCounters::global(),
            transfers,
            term_history: history,
            instruments,
            stop,
        };

        machine.publish_lineage();
        machine.restore_clock();
        machine.publish_source();
        Ok(machine)
    }

    /// Subscribes to the cluster's replication source.
    pub(crate) fn source(&self) -> watch::Receiver<Option<Source>> {
        self.replication_source.subscribe()
    }

    /// Subscribes to the cluster configuration.
    pub(crate) fn cluster_config(&self) -> watch::Receiver<AppliedClusterConfig> {
        self.cluster_config.subscribe()
    }

    /// Publishes the cluster configuration. It is called before the store changes, so that a reader
    /// of new revisions also sees the configuration under which they were written.
    fn set_cluster_config(&self, bytes: &bytes::Bytes) -> Result<(), format::FormatError> {
        if self.cluster_config.borrow().bytes != *bytes {
            self.cluster_config
                .send_replace(AppliedClusterConfig::from_bytes(bytes.clone())?);
            self.publish_lineage();
        }
        Ok(())
    }

    /// Passes the ID of the lineage, which the configuration calls `history`, to the term history.
    fn publish_lineage(&self) {
        let lineage = self
            .cluster_config
            .borrow()
            .history
            .as_ref()
            .map(|lineage| lineage.id);
        self.publish_standby_status();
        self.term_history.set_configured_lineage(lineage);
    }

    /// Tells the term history whether the cluster is or ever was a standby, because the lineage ID
    /// of such a cluster can change.
    fn publish_standby_status(&self) {
        let is_standby = self.store.with_state(|state| state.source().is_some());
        let config = self.cluster_config.borrow();
        let was_promoted = config.history.as_ref().is_some_and(|lineage| {
            lineage.promotions > 0 || lineage.ancestors.iter().any(|fork| fork.is_forced)
        });
        let has_followed_source = config.has_followed;
        self.term_history
            .set_was_standby(is_standby || has_followed_source || was_promoted);
    }

    /// Tells subscribers if the replication source in the store has changed.
    fn publish_source(&self) {
        let source = self.store.with_state(|state| state.source().copied());
        self.publish_standby_status();
        self.replication_source
            .send_if_modified(|current| std::mem::replace(current, source) != source);
    }

    /// Tells watches about the records of a batch that has changed a standby. Replication can bring
    /// revisions that are already compacted, of which it has only some records or none. Watches
    /// then continue from the store, which reports the compaction to them.
    fn publish_standby_records(&self, records: &[(Revision, Record)]) {
        self.publish_source();
        // Replication can replace all users, so watches must check their permissions again.
        self.hub.accounts().record_users_replaced();

        let next_revision = self.hub.published() + 1;
        let has_skipped_revisions = match records.first() {
            Some((first, _)) => first.main > next_revision,
            None => self.store.revision() >= next_revision,
        };

        if has_skipped_revisions
            || self.store.compacted() > next_revision
            || matches!(self.store.with_state(State::role), Role::Seeding { .. })
        {
            self.resync_watches_from_store()
        } else {
            self.hub.publish(records)
        }
    }

    /// Makes watches read their next events from the store, which has reached its revision without
    /// publishing all events.
    fn resync_watches_from_store(&self) {
        self.hub.replaced(self.store.revision());
    }

    /// Continues the clock from the one in the store. It does not matter which leader set that
    /// timestamp: either there is no leader yet, or a snapshot replaced entries, so this node does
    /// not lead.
    fn restore_clock(&self) {
        self.clock
            .apply_timestamp(NO_TERM, self.store.with_state(State::clock_ms));
        self.clock.set_applied_term(self.applied_term());
    }

    fn snapshot_builder(&self) -> SnapshotBuilder {
        SnapshotBuilder {
            store: self.store.clone(),
            transfers: self.transfers.clone(),
        }
    }

    fn leases_by_writes(&self) -> WriteCounts {
        self.store
            .with_state(|state| state.lease_grants().by_writes())
    }

    fn applied_term(&self) -> u64 {
        self.point
            .last_applied
            .map_or(NO_TERM, |id| *id.committed_leader_id().deref())
    }

    /// Decodes the commands of a batch, and advances `self.point` past its entries.
    fn decode_batch<'a>(
        &mut self,
        batch: &'a [EntryResponder<TypeConfig>],
    ) -> io::Result<DecodedBatch<'a>> {
        let mut entries = Vec::with_capacity(batch.len());
        let mut timestamp_term = None;
        let mut early_results = Vec::new();
        let mut has_amendment = false;

        for (entry, _) in batch {
            let next_index = self.point.last_applied.map_or(0, |id| id.index + 1);
            assert_eq!(
                entry.log_id.index, next_index,
                "entries are applied in order, and none is skipped"
            );

            let command = match &entry.payload {
                EntryPayload::Blank => {
                    // A blank entry begins a term. The term history keeps the revision at that
                    // point.
                    let term = position(&entry.log_id).term;
                    self.term_history
                        .record_term_revision(term, self.store.revision());
                    None
                }
                EntryPayload::Normal(proposal) => {
                    let command = format::decode_command(&proposal.encoded)?;
                    has_amendment |= matches!(command, LogCommand::Amend(_));
                    match self.point.apply_amendment(command) {
                        CommandDisposition::Apply(command) => Some(command),
                        CommandDisposition::Done(result) => {
                            early_results.push((entry.log_id.index, result));
                            None
                        }
                    }
                }
                EntryPayload::Membership(membership) => {
                    self.point.membership =
                        StoredMembership::new(Some(entry.log_id), membership.clone());
                    None
                }
            };

            self.point.last_applied = Some(entry.log_id);
            if command.as_ref().is_some_and(LogCommand::is_stamped) {
                timestamp_term = Some(self.applied_term());
            }
            entries.push((entry.log_id.index, command));
        }

        Ok(DecodedBatch {
            entries,
            timestamp_term,
            early_results,
            has_amendment,
        })
    }

    async fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let has_large_entry = batch.iter().any(|(entry, _)| match &entry.payload {
            EntryPayload::Normal(proposal) => proposal.encoded.len() > Proposal::LARGE_BYTES,
            EntryPayload::Blank | EntryPayload::Membership(_) => false,
        });
        poll_in_place(has_large_entry, pin!(self.apply_and_respond(batch))).await
    }

    async fn apply_and_respond(
        &mut self,
        batch: Vec<EntryResponder<TypeConfig>>,
    ) -> io::Result<()> {
        let DecodedBatch {
            entries,
            timestamp_term,
            early_results,
            has_amendment,
        } = self.decode_batch(&batch)?;
        let last_index = self.point.last_applied.map_or(0, |id| id.index);
        self.instruments.record_stage(Stage::Committed, last_index);
        if has_amendment {
            self.set_cluster_config(&self.point.cluster_config)?;
        }

        let leases_before = self.leases_by_writes();
        let kv_store::Applied { outcomes, records } = self.store_batch(&entries).await?;
        assert_eq!(
            outcomes.len(),
            entries
                .iter()
                .filter(|(_, command)| command.is_some())
                .count()
        );

        if let Some(term) = timestamp_term {
            self.clock
                .apply_timestamp(term, self.store.with_state(State::clock_ms));
        }
        self.clock.set_applied_term(self.applied_term());
        let mut commands = entries.iter().flat_map(|(_, command)| command);
        self.lease_metrics
            .record_outcomes(commands.clone(), &outcomes);
        self.lease_metrics
            .record_writes(leases_before, self.leases_by_writes());
        self.operation_metrics.record_outcomes(&outcomes);

        // A watch must learn that it has lost a permission before it gets any later event.
        self.hub
            .accounts()
            .record_applied(commands.clone(), &outcomes);

        // Publish the events before the writers get their responses, so that a client that knows
        // about a write can rely on its event.
        if commands.any(LogCommand::is_standby_change) {
            self.publish_standby_records(&records)
        } else {
            self.hub.publish(&records)
        }
        self.applied_index
            .send_replace(self.point.last_applied.map(|id| id.index));

        if self.instruments.is_enabled() {
            self.instruments.record_stage(Stage::Applied, last_index);
            self.instruments
                .stages()
                .record_revision(self.store.revision(), last_index);
            let keys = records.iter().map(|(_, record)| record.key().as_ref());
            self.instruments.busy_keys().record_writes(keys);
        }

        let early_results = early_results.into_iter().map(|(index, result)| {
            let revision = self.store.revision();
            (index, Outcome { revision, result })
        });
        respond(batch, outcomes, early_results);
        Ok(())
    }

    async fn store_batch(&mut self, entries: &[LogEntry<'_>]) -> io::Result<kv_store::Applied> {
        let encoded_point = self.point_encoder.encode(&self.point)?;
        let started_at = Instant::now();

        loop {
            let apply = || self.store.apply_entries(entries, encoded_point.clone());
            // `block_in_place` wakes another thread, so it is only used if the store may block on
            // the disk.
            let applied = if self.store.apply_may_block(entries) {
                block_in_place(apply)
            } else {
                apply()
            };

            match applied {
                Ok(applied) => {
                    if started_at.elapsed() > SLOW_APPLY {
                        metrics::slow_applies().increment(1);
                    }
                    return Ok(applied);
                }
                Err(StoreFault::NoSpace { .. }) => {
                    tracing::warn!("disk full: waiting for space to apply entries");
                    tokio::time::sleep(NO_SPACE_RETRY_INTERVAL).await;
                }
                Err(StoreFault::Damaged(_)) if self.can_wait_for_repair() => {
                    tokio::time::sleep(REPAIR_RETRY_INTERVAL).await
                }
                Err(fault) => return Err(io::Error::other(fault)),
            }
        }
    }

    /// Whether entries that failed on a damaged value can be retried. They cannot if the node
    /// stops, or if the store must be reopened, which any write fault except a full disk requires.
    fn can_wait_for_repair(&self) -> bool {
        let write_fault = self.store.trouble();
        matches!(write_fault, None | Some(StoreFault::NoSpace { .. })) && !self.stop.is_cancelled()
    }
}

/// Removes the first entries from `unread`, which must not be empty, and returns them with their
/// commands read from the log. To save memory, the log store omits the commands from the entries
/// that it gives openraft to apply.
fn read_batch(
    wal: &Wal,
    unread: &mut Vec<EntryResponder<TypeConfig>>,
) -> io::Result<Vec<EntryResponder<TypeConfig>>> {
    let (first_entry, _) = &unread[0];
    let first = first_entry.log_id.index;
    let stored = wal.read(first..first + unread.len() as u64, BATCH_BYTES_MAX)?;
    if stored
        .first()
        .is_none_or(|entry| entry.position.index != first)
    {
        return Err(io::Error::other(format!(
            "entry {first} is missing from the log"
        )));
    }

    let rest = unread.split_off(stored.len());
    let mut batch = std::mem::replace(unread, rest);
    for ((entry, _), stored) in batch.iter_mut().zip(stored) {
        assert_eq!(
            stored.position,
            position(&entry.log_id),
            "a committed entry is never replaced"
        );
        *entry = from_wal(stored)?;
    }
    Ok(batch)
}

fn is_blank((entry, _): &EntryResponder<TypeConfig>) -> bool {
    matches!(entry.payload, EntryPayload::Blank)
}

/// Sends each entry's outcome to its proposer. `outcomes` come from the store, and `early_results`
/// are for the commands that did not reach it.
fn respond(
    batch: Vec<EntryResponder<TypeConfig>>,
    outcomes: Vec<Outcome>,
    early_results: impl Iterator<Item = (u64, Outcome)>,
) {
    let mut outcomes = outcomes.into_iter();
    let mut early_results = early_results.peekable();
    for (entry, responder) in batch {
        let is_command = matches!(entry.payload, EntryPayload::Normal(_));
        let outcome = match early_results.next_if(|(index, _)| *index == entry.log_id.index) {
            Some((_, outcome)) => Some(outcome),
            None if is_command => outcomes.next(),
            None => None,
        };
        if let Some(responder) = responder {
            responder.send(EntryOutcome(outcome));
        }
    }

    assert!(
        outcomes.next().is_none() && early_results.next().is_none(),
        "each outcome belongs to an entry"
    );
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.point.last_applied, self.point.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut entries = entries.fuse();
        while let Some(first) = entries.next().await {
            let mut unread = vec![first?];
            while unread.len() < BATCH_ENTRIES_MAX
                && let Some(Some(next)) = entries.next().now_or_never()
            {
                unread.push(next?);
            }

            while !unread.is_empty() {
                let mut batch = read_batch(&self.wal, &mut unread)?;
                // Split the batch before each blank entry, which begins a term. `decode_batch`
                // records the store's revision for that term, so earlier entries must be applied.
                while let Some(last_of_term) = batch.iter().skip(1).position(is_blank) {
                    let next_term = batch.split_off(last_of_term + 1);
                    self.apply_batch(std::mem::replace(&mut batch, next_term))
                        .await?;
                }
                self.apply_batch(batch).await?;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.snapshot_builder()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let SnapshotData::Received(prepared) = snapshot else {
            return Err(io::Error::other(
                "a snapshot must be received before it is installed",
            ));
        };

        if let Some(last) = &meta.last_log_id {
            let applied = self.point.last_applied.as_ref().map(position);
            self.term_history.record_snapshot(applied, position(last))?;
        }

        self.set_cluster_config(&RaftPoint::decode(&prepared.header().raft)?.cluster_config)?;
        block_in_place(|| self.store.install(*prepared)).map_err(io::Error::other)?;
        self.resync_watches_from_store();

        let point = RaftPoint::from_store(&self.store)?;
        test_only_bug!("membership-before-snapshot" => let point = with_stale_membership(&self.point, point));
        self.point = point;
        assert_eq!(
            self.point.last_applied, meta.last_log_id,
            "installed snapshot is not the one announced"
        );

        self.restore_clock();
        self.publish_source();
        self.applied_index
            .send_replace(self.point.last_applied.map(|id| id.index));
        Ok(())
    }

    /// Returns a new view each time, so that followers get the latest state and no file is kept.
    /// Only an interrupted transfer resumes with its previous view.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if let Some(view) = self.transfers.resumable_view() {
            return snapshot_from_view(view).map(Some);
        }
        if self.point.last_applied.is_none() {
            return Ok(None);
        }
        self.snapshot_builder().take_snapshot().await.map(Some)
    }
}

/// Runs disk work on a thread that may block, and retries while the disk is full.
async fn retry_while_disk_full<T: Send + 'static>(
    work: impl Fn() -> Result<T, StoreFault> + Clone + Send + 'static,
) -> io::Result<T> {
    loop {
        let result = spawn_blocking(work.clone())
            .await
            .map_err(io::Error::other)?;
        match result {
            Ok(value) => return Ok(value),
            Err(StoreFault::NoSpace { .. }) => {
                tracing::warn!("disk full: waiting for space to create a snapshot");
                tokio::time::sleep(NO_SPACE_RETRY_INTERVAL).await;
            }
            Err(fault) => return Err(io::Error::other(fault)),
        }
    }
}

/// "Building" a snapshot makes the applied state durable, so that the log can be purged up to that
/// point.
pub(crate) struct SnapshotBuilder {
    store: Store,
    transfers: SnapshotTransfers,
}

fn snapshot_from_view(view: Arc<SnapshotView>) -> io::Result<Snapshot> {
    let point: RaftPoint = format::decode(&view.header().raft)?;
    Ok(Snapshot {
        meta: point.snapshot_meta(),
        snapshot: SnapshotData::View(view),
    })
}

impl SnapshotBuilder {
    async fn take_snapshot(&self) -> io::Result<Snapshot> {
        let store = self.store.clone();
        snapshot_from_view(Arc::new(
            retry_while_disk_full(move || store.snapshot()).await?,
        ))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        // A member that is receiving a snapshot needs the log after it, so delay the purge.
        self.transfers.wait_until_purge_allowed().await;
        let snapshot = self.take_snapshot().await?;

        let store = self.store.clone();
        let durable = retry_while_disk_full(move || store.sync()).await?;
        assert!(
            Some(durable) >= snapshot.meta.last_log_id.map(|id| id.index),
            "log would be purged too far"
        );
        Ok(snapshot)
    }
}

/// A deliberate bug for tests: the point of a new snapshot, but with the membership before it.
#[cfg(feature = "planted")]
fn with_stale_membership(before: &RaftPoint, point: RaftPoint) -> RaftPoint {
    RaftPoint {
        membership: before.membership.clone(),
        ..point
    }
}
