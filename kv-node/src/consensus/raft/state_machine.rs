//! openraft's state machine on top of [`kv_store::Store`].
//!
//! Committed entries are applied in batches, together with the applied index. If the disk is full,
//! or an entry needs a damaged value, applying waits: nothing is lost, because the log has all
//! entries.

use std::{io, ops::Deref, sync::Arc, time::Duration};

use futures::{FutureExt, Stream, StreamExt};
use kv_core::{
    Command, Outcome, Record, Revision, Source, State,
    internals::{LogCommand, Role, role},
};
use kv_store::{PreparedSnapshot, SnapshotView, Store, StoreFault, internals::LogEntry};
use kv_wal::Wal;
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{snapshot_transfer::transfers::Transfers, term_history::TermHistory};
use crate::{
    consensus::clock::ClusterClock,
    format::{
        self,
        entry::{from_wal, position},
        point::PointEncoder,
        types::{
            Admission, AppliedClusterConfig, EntryOutcome, LogId, RaftPoint, SnapshotMeta,
            StoredMembership, TypeConfig,
        },
    },
    runtime::blocking::{block_in_place, spawn_blocking},
    telemetry::{
        instruments::{Instruments, Stage},
        leases::Counts,
        metrics,
        operations::Operations,
    },
    watch::Hub,
};

/// Maximum number of entries applied to the store in one batch.
const BATCH_ENTRIES_MAX: usize = 512;
/// Maximum size of a batch with several entries, in bytes. The store needs several times as much
/// memory to write it.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Pause before an operation that failed because of a full disk is retried.
const NO_SPACE_RETRY: Duration = Duration::from_millis(500);
/// Pause before entries that need a damaged value are tried again.
const REPAIR_RETRY: Duration = Duration::from_millis(100);

/// Applying a batch for longer than this is slow, as in etcd.
const SLOW_APPLY: Duration = Duration::from_millis(100);

/// A term without a leader.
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

/// Applies entries to the store.
pub(crate) struct StateMachine {
    wal: Wal,
    store: Store,
    hub: Hub,
    point: RaftPoint,
    encoder: PointEncoder,
    applied: Arc<watch::Sender<Option<u64>>>,
    source: watch::Sender<Option<Source>>,
    cluster_config: watch::Sender<AppliedClusterConfig>,
    clock: ClusterClock,
    leases: Counts,
    operations: &'static Operations,
    transfers: Transfers,
    history: TermHistory,
    instruments: Instruments,
    /// Ends the wait for a repair, which would keep the store open.
    stop: CancellationToken,
}

impl StateMachine {
    /// Creates a state machine that applies a log to a store. `hub` receives the written records,
    /// `applied` the index of the last applied entry as soon as its data can be read, and `clock`
    /// the timestamps in commands. `transfers` tracks the snapshots that are being sent, and
    /// `history` the terms of the log.
    ///
    /// # Errors
    /// See [`RaftPoint::of`].
    pub(crate) fn new(
        (wal, store): (Wal, Store),
        hub: Hub,
        applied: Arc<watch::Sender<Option<u64>>>,
        clock: ClusterClock,
        (transfers, history): (Transfers, TermHistory),
        instruments: Instruments,
        stop: CancellationToken,
    ) -> Result<StateMachine, format::FormatError> {
        let point = RaftPoint::of(&store)?;
        applied.send_replace(point.last_applied.map(|id| id.index));
        let machine = StateMachine {
            wal,
            store,
            hub,
            cluster_config: watch::Sender::new(AppliedClusterConfig::of(
                point.cluster_config.clone(),
            )?),
            point,
            encoder: PointEncoder::default(),
            applied,
            source: watch::Sender::new(None),
            clock,
            leases: Counts::new(),
            operations: Operations::get(),
            transfers,
            history,
            instruments,
            stop,
        };
        machine.set_lineage();
        machine.set_clock();
        machine.set_source();
        Ok(machine)
    }

    /// Subscribes to the cluster's replication source.
    pub(crate) fn source(&self) -> watch::Receiver<Option<Source>> {
        self.source.subscribe()
    }

    /// Subscribes to the cluster configuration.
    pub(crate) fn cluster_config(&self) -> watch::Receiver<AppliedClusterConfig> {
        self.cluster_config.subscribe()
    }

    /// Called before the store changes, so that whoever has read changes finds the cluster
    /// configuration under which they were made.
    fn set_cluster_config(&self, bytes: &bytes::Bytes) -> Result<(), format::FormatError> {
        if self.cluster_config.borrow().bytes != *bytes {
            self.cluster_config
                .send_replace(AppliedClusterConfig::of(bytes.clone())?);
            self.set_lineage();
        }
        Ok(())
    }

    fn set_lineage(&self) {
        let lineage = self
            .cluster_config
            .borrow()
            .history
            .as_ref()
            .map(|lineage| lineage.id);
        self.note_standby();
        self.history.note_cluster_config(lineage);
    }

    fn note_standby(&self) {
        let is_standby = self.store.with_state(|state| state.source().is_some());
        let config = self.cluster_config.borrow();
        let was_promoted = config.history.as_ref().is_some_and(|lineage| {
            lineage.promotions > 0 || lineage.ancestors.iter().any(|fork| fork.is_forced)
        });
        self.history
            .note_standby(is_standby || config.has_followed || was_promoted);
    }

    fn set_source(&self) {
        let source = self.store.with_state(|state| state.source().copied());
        self.note_standby();
        self.source
            .send_if_modified(|known| std::mem::replace(known, source) != source);
    }

    /// Tells watches about the records of a batch that has changed a standby. A copy can bring
    /// revisions that are already compacted, of which it has only some records or none. Watches
    /// then continue from the store, which tells them so.
    fn publish_copied(&self, records: &[(Revision, Record)]) {
        self.set_source();
        let next = self.hub.published() + 1;
        let has_skipped = records
            .first()
            .map_or(self.store.revision() >= next, |(first, _)| {
                first.main > next
            });
        if has_skipped
            || self.store.compacted() > next
            || matches!(self.store.with_state(role), Role::Seeding { .. })
        {
            self.hub.replaced(self.store.revision())
        } else {
            self.hub.publish(records)
        }
    }

    /// Continues the clock from the one in the store. It does not matter which leader set that
    /// timestamp: either there is no leader yet, or a snapshot replaced entries, so this node does
    /// not lead.
    fn set_clock(&self) {
        self.clock
            .stamped(NO_TERM, self.store.with_state(State::clock_ms));
        self.clock.applied(self.term());
    }

    fn builder(&self) -> Builder {
        Builder {
            store: self.store.clone(),
            transfers: self.transfers.clone(),
        }
    }

    fn term(&self) -> u64 {
        self.point
            .last_applied
            .map_or(NO_TERM, |id| *id.committed_leader_id().deref())
    }

    async fn apply_batch(&mut self, batch: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let mut entries = Vec::with_capacity(batch.len());
        let mut stamped = None;
        // The results of amendments that the store does not see, by their index.
        let mut decided = Vec::new();
        let mut is_amended = false;
        for (entry, _) in &batch {
            let next = self.point.last_applied.map_or(0, |id| id.index + 1);
            assert_eq!(
                entry.log_id.index, next,
                "entries are applied in order, and none is skipped"
            );
            let logged = match &entry.payload {
                EntryPayload::Blank => {
                    let term = position(&entry.log_id).term;
                    self.history.note_term_applied(term, self.store.revision());
                    None
                }
                EntryPayload::Normal(proposal) => {
                    let logged = format::decode_command(&proposal.encoded)?;
                    is_amended |= matches!(logged, LogCommand::Amend(_));
                    match self.point.admit(logged) {
                        Admission::Apply(logged) => Some(logged),
                        Admission::Done(result) => {
                            decided.push((entry.log_id.index, result));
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
            if logged
                .as_ref()
                .and_then(LogCommand::command)
                .is_some_and(Command::is_stamped)
            {
                stamped = Some(self.term());
            }
            entries.push((entry.log_id.index, logged));
        }
        let last = self.point.last_applied.map_or(0, |id| id.index);
        self.instruments.reached(Stage::Committed, last);
        if is_amended {
            self.set_cluster_config(&self.point.cluster_config)?;
        }
        let kv_store::Applied { outcomes, records } = self.store_batch(&entries).await?;
        assert_eq!(
            outcomes.len(),
            entries
                .iter()
                .filter(|(_, command)| command.is_some())
                .count()
        );
        if let Some(term) = stamped {
            self.clock
                .stamped(term, self.store.with_state(State::clock_ms));
        }
        self.clock.applied(self.term());
        self.leases.see(&outcomes);
        self.operations.see(&outcomes);
        // Publish the events before the writers get their responses, so that a client that knows
        // about a write can rely on its event.
        if entries
            .iter()
            .flat_map(|(_, logged)| logged)
            .any(LogCommand::is_standby_change)
        {
            self.publish_copied(&records)
        } else {
            self.hub.publish(&records)
        }
        self.applied
            .send_replace(self.point.last_applied.map(|id| id.index));
        if self.instruments.are_on() {
            self.instruments.reached(Stage::Applied, last);
            self.instruments.stages().is_at(self.store.revision(), last);
            let keys = records.iter().map(|(_, record)| record.key().as_ref());
            self.instruments.keys().written(keys);
        }
        let decided = decided.into_iter().map(|(index, result)| {
            (
                index,
                Outcome {
                    revision: self.store.revision(),
                    result,
                },
            )
        });
        respond(batch, outcomes, decided);
        Ok(())
    }

    async fn store_batch(&mut self, entries: &[LogEntry<'_>]) -> io::Result<kv_store::Applied> {
        let raft = self.encoder.encode(&self.point)?;
        let began = Instant::now();
        loop {
            let apply = || kv_store::internals::apply(&self.store, entries, raft.clone());
            // `block_in_place` wakes another thread, so it is only used if the store may block on
            // the disk.
            let applied = if kv_store::internals::apply_may_block(&self.store, entries) {
                block_in_place(apply)
            } else {
                apply()
            };
            match applied {
                Ok(applied) => {
                    if began.elapsed() > SLOW_APPLY {
                        metrics::slow_applies().increment(1);
                    }
                    return Ok(applied);
                }
                Err(StoreFault::NoSpace { .. }) => {
                    tracing::warn!("disk full: waiting for space to apply entries");
                    tokio::time::sleep(NO_SPACE_RETRY).await;
                }
                Err(StoreFault::Damaged(_)) if self.awaits_repair() => {
                    tokio::time::sleep(REPAIR_RETRY).await
                }
                Err(fault) => return Err(io::Error::other(fault)),
            }
        }
    }

    /// Whether entries that failed on a damaged value can be retried.
    fn awaits_repair(&self) -> bool {
        matches!(
            self.store.trouble(),
            None | Some(StoreFault::NoSpace { .. })
        ) && !self.stop.is_cancelled()
    }
}

/// Removes the first entries from `unread`, which must not be empty, and returns them with their
/// payloads. `LogStore::entries_stream` leaves those out.
fn read_batch(
    wal: &Wal,
    unread: &mut Vec<EntryResponder<TypeConfig>>,
) -> io::Result<Vec<EntryResponder<TypeConfig>>> {
    let first = unread[0].0.log_id.index;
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

fn respond(
    batch: Vec<EntryResponder<TypeConfig>>,
    outcomes: Vec<Outcome>,
    decided: impl Iterator<Item = (u64, Outcome)>,
) {
    let mut outcomes = outcomes.into_iter();
    let mut decided = decided.peekable();
    for (entry, responder) in batch {
        let is_command = matches!(entry.payload, EntryPayload::Normal(_));
        let outcome = match decided.next_if(|(index, _)| *index == entry.log_id.index) {
            Some((_, outcome)) => Some(outcome),
            None if is_command => outcomes.next(),
            None => None,
        };
        if let Some(responder) = responder {
            responder.send(EntryOutcome(outcome));
        }
    }
    assert!(
        outcomes.next().is_none() && decided.next().is_none(),
        "each outcome belongs to an entry"
    );
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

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
                // The entry that begins a term comes first in its batch, so that the revision
                // before it is that of the store.
                while let Some(before) = batch.iter().skip(1).position(is_blank) {
                    let next_term = batch.split_off(before + 1);
                    self.apply_batch(std::mem::replace(&mut batch, next_term))
                        .await?;
                }
                self.apply_batch(batch).await?;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.builder()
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
            self.history.note_snapshot(applied, position(last))?;
        }
        self.set_cluster_config(&RaftPoint::decode(&prepared.header().raft)?.cluster_config)?;
        block_in_place(|| self.store.install(*prepared)).map_err(io::Error::other)?;
        self.hub.replaced(self.store.revision());
        let point = RaftPoint::of(&self.store)?;
        planted!("membership-before-snapshot" => let point = half_new(&self.point, point));
        self.point = point;
        assert_eq!(
            self.point.last_applied, meta.last_log_id,
            "installed snapshot is not the one announced"
        );
        self.set_clock();
        self.set_source();
        self.applied
            .send_replace(self.point.last_applied.map(|id| id.index));
        Ok(())
    }

    /// Returns a new view each time, so that followers get the latest state and no file is kept.
    /// Only an interrupted transfer resumes with its previous view.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if let Some(view) = self.transfers.unfinished() {
            return snapshot_of(view).map(Some);
        }
        if self.point.last_applied.is_none() {
            return Ok(None);
        }
        self.builder().view().await.map(Some)
    }
}

/// Runs disk work on a thread that may block, and retries while the disk is full.
async fn until_there_is_room<T: Send + 'static>(
    work: impl Fn() -> Result<T, StoreFault> + Clone + Send + 'static,
) -> io::Result<T> {
    loop {
        let done = spawn_blocking(work.clone())
            .await
            .map_err(io::Error::other)?;
        match done {
            Ok(value) => return Ok(value),
            Err(StoreFault::NoSpace { .. }) => {
                tracing::warn!("disk full: waiting for space to create a snapshot");
                tokio::time::sleep(NO_SPACE_RETRY).await;
            }
            Err(fault) => return Err(io::Error::other(fault)),
        }
    }
}

/// "Building" a snapshot makes the applied state durable, so that the log can be purged up to that
/// point.
pub(crate) struct Builder {
    store: Store,
    transfers: Transfers,
}

fn snapshot_of(view: Arc<SnapshotView>) -> io::Result<Snapshot> {
    let point: RaftPoint = format::decode(&view.header().raft)?;
    Ok(Snapshot {
        meta: point.snapshot_meta(),
        snapshot: SnapshotData::View(view),
    })
}

impl Builder {
    async fn view(&self) -> io::Result<Snapshot> {
        let store = self.store.clone();
        snapshot_of(Arc::new(
            until_there_is_room(move || store.snapshot()).await?,
        ))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.transfers.all_over().await;
        let snapshot = self.view().await?;
        let store = self.store.clone();
        let durable = until_there_is_room(move || store.sync()).await?;
        assert!(
            Some(durable) >= snapshot.meta.last_log_id.map(|id| id.index),
            "log would be purged too far"
        );
        Ok(snapshot)
    }
}

/// A planted mistake: the point of a new snapshot, but with the membership before it.
#[cfg(feature = "planted")]
fn half_new(before: &RaftPoint, point: RaftPoint) -> RaftPoint {
    RaftPoint {
        membership: before.membership.clone(),
        ..point
    }
}
