//! Repairs a damaged store with records from other members, while the node keeps serving.
//!
//! A *piece* is one checksummed value on disk, usually a block of records.
//! `crates/store/src/repair` describes how it is rewritten.
//!
//! The store registers each damaged piece that it finds. [`Repairer`] polls for such pieces, and
//! runs a [`RepairRound`]: the store lists the records that it needs, one peer after another is
//! asked for them, and the store repairs the pieces with the copies. Meanwhile, the rest of the
//! store is searched for more damage.
//!
//! If no peer supplies the records, the node restarts to replace its store
//! (`startup::running::store`), but only if its own log or a peer's snapshot can rebuild all of it.
//! Otherwise it keeps serving and retrying, because it may have the last copy of the remaining
//! data. Only missing records that are not compacted lead to this restart, after `repair_timeout`
//! without progress. The repair of any other damage is retried indefinitely.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::StreamExt;
use kv_core::{Command, Revision};
use kv_store::{
    EngineError, Scrub, Store, StoreFault,
    repair::{self, RepairProgress, RepairRecords},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{
        control::{ControlClient, LocalNode},
        peer_repair::RepairPeers,
    },
    data_dir::storage::{SALVAGE_HINT, can_rebuild_from_log},
    format::types::Member,
    node::Node,
    runtime::blocking::{block_in_place, spawn_blocking},
    telemetry::damage as metrics,
};

/// Interval at which the store is polled for new damage.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest pause between two attempts at the same damage.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Bytes verified in one step of a search for damage. Each step is followed by a pause as long as
/// the step took.
const SEARCH_SLICE_BYTES: u64 = 4 << 20;

/// How to handle a store that cannot be repaired piece by piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecoveryAction {
    /// Set the store aside, and replay the whole log.
    ReplayLog,
    /// Replace the store with another member's snapshot, once the snapshot is durable.
    InstallSnapshot,
    /// Keep the store unchanged.
    KeepStore,
}

impl RecoveryAction {
    /// A snapshot source is another member that may be able to send a snapshot.
    pub(crate) fn choose(has_whole_log: bool, has_snapshot_source: bool) -> RecoveryAction {
        match (has_whole_log, has_snapshot_source) {
            (true, _) => RecoveryAction::ReplayLog,
            (false, true) => RecoveryAction::InstallSnapshot,
            (false, false) => RecoveryAction::KeepStore,
        }
    }
}

/// The result of one attempt to repair every damaged piece with records from the peers.
#[derive(Debug, Default)]
pub(crate) struct RepairRound {
    pub(crate) repaired_pieces: usize,
    /// A sample of the keys whose records no peer has supplied.
    pub(crate) missing_keys: Vec<Bytes>,
    /// The members that may be able to send a snapshot instead.
    pub(crate) snapshot_sources: Vec<(u64, Member)>,
}

impl RepairRound {
    pub(crate) async fn run(store: &Store, peers: &RepairPeers) -> Result<RepairRound, StoreFault> {
        let applied_index = store.applied().map_or(0, |point| point.index);
        let mut round = RepairRound::default();
        let mut next_batch_start = Some(Revision::default());

        while let Some(from) = next_batch_start {
            let mut fetched_records = RepairRecords::default();
            let mut snapshot_sources = Vec::new();
            // The first attempt has no records, and finds out which ones are missing.
            let mut progress = round.repair_batch(store, from, &fetched_records).await?;

            // An offer says whether a peer can supply records or a snapshot.
            let mut offers = peers.request_offers();
            while !progress.missing_spans.is_empty()
                && let Some((id, member, offer)) = offers.next().await
            {
                let with_values = true;
                if offer.has_records()
                    && peers
                        .fetch(
                            &member,
                            &progress.missing_spans,
                            with_values,
                            &mut fetched_records,
                        )
                        .await
                {
                    progress = round.repair_batch(store, from, &fetched_records).await?;
                }
                if offer.has_snapshot(applied_index) {
                    snapshot_sources.push((id, member));
                }
            }

            // Keep the keys and snapshot sources of the first batch that remains incomplete.
            if round.missing_keys.is_empty() {
                round.missing_keys = progress.missing_keys;
                round.snapshot_sources = snapshot_sources;
            }
            next_batch_start = progress.resume_from;
        }

        if round.repaired_pieces > 0 {
            tracing::warn!(
                pieces = round.repaired_pieces,
                "repaired damage in the store: check the disk"
            );
        }
        Ok(round)
    }

    /// Repairs a limited number of blocks, starting at revision `from`, as far as `fetched_records`
    /// allows.
    async fn repair_batch(
        &mut self,
        store: &Store,
        from: Revision,
        fetched_records: &RepairRecords,
    ) -> Result<RepairProgress, StoreFault> {
        let fetched_records = fetched_records.clone();
        let progress = run_blocking(store, move |store| {
            repair::step(store, from, &fetched_records)
        })
        .await?;
        self.repaired_pieces += progress.repaired_count;
        metrics::record_repaired_pieces(progress.repaired_count);
        Ok(progress)
    }
}

async fn run_blocking<T: Send + 'static>(
    store: &Store,
    work: impl FnOnce(&Store) -> Result<T, StoreFault> + Send + 'static,
) -> Result<T, StoreFault> {
    let store = store.clone();
    let result = spawn_blocking(move || work(&store)).await;
    result.map_err(|error| EngineError::Stopped(error.to_string()))?
}

/// How a repair of the running node has ended.
#[derive(PartialEq, Eq)]
enum RepairOutcome {
    Repaired,
    MustReplaceStore,
}

/// The background task that repairs the store.
pub(crate) struct Repairer {
    pub(crate) node: Node,
    pub(crate) client: ControlClient,
    pub(crate) local: Arc<Mutex<LocalNode>>,
    /// How long a repair may make no progress before the store is replaced. In the meantime, a peer
    /// may return, or a compaction may discard the damaged records.
    pub(crate) repair_timeout: Duration,
}

impl Repairer {
    pub(crate) async fn run(self) {
        tokio::select! {
            biased;
            () = self.run_repairs() => {}
            _ = self.run_damage_searches() => {}
        }
    }

    /// Repairs damage as it is found. Returns only after requesting a restart to replace the store.
    async fn run_repairs(&self) {
        let store = self.node.store();
        loop {
            metrics::set_damaged_pieces(repair::damaged_piece_count(store));
            // Also report disk errors that need no repair, because they can indicate a failing
            // disk.
            let file_error = self.node.inner.last_error.take_file_error();
            if let Some(error) = repair::take_recovered_error(store).or(file_error) {
                self.node.record_disk_error(error);
            }
            metrics::set_last_error_time(self.node.inner.last_error.unix_s());

            if repair::damaged_piece_count(store) > 0
                && let Some(reason) = store.damage()
                && self.repair(&reason).await == RepairOutcome::MustReplaceStore
            {
                // Makes the next start verify the whole store.
                block_in_place(|| store.distrust());
                let reason = format!("the store is damaged ({reason}), and has to be replaced");
                self.node.inner.restart_reason.get_or_init(|| reason);
                return;
            }
            self.node.timer().sleep(POLL_INTERVAL).await;
        }
    }

    /// Retries until all damage is repaired, or until the store has to be replaced.
    async fn repair(&self, reason: &str) -> RepairOutcome {
        let store = self.node.store();
        tracing::error!("the store is damaged, trying to repair it: {reason}");

        let mut last_progress_at = Instant::now();
        let mut reported_keys = Vec::new();
        let mut repaired = 0;
        while repair::damaged_piece_count(store) > 0 {
            let identity = block_in_place(|| self.local.lock().identity().clone());
            let peers =
                RepairPeers::new(&identity, &self.client, self.node.inner.peer_logs.history());
            let round = RepairRound::run(store, &peers).await;
            let round = round.unwrap_or_else(|fault| {
                tracing::warn!(%fault, "cannot repair the store yet");
                RepairRound::default()
            });

            repaired += round.repaired_pieces;
            self.node
                .record_disk_error(format!("{reason}; pieces repaired: {repaired}"));

            if round.repaired_pieces > 0 {
                last_progress_at = Instant::now();
            } else if !round.missing_keys.is_empty()
                && last_progress_at.elapsed() >= self.repair_timeout
            {
                let is_log_complete =
                    block_in_place(|| can_rebuild_from_log(self.node.wal(), store, &identity));
                if RecoveryAction::choose(is_log_complete, !round.snapshot_sources.is_empty())
                    != RecoveryAction::KeepStore
                {
                    return RepairOutcome::MustReplaceStore;
                }
            }

            if round.missing_keys != reported_keys && !round.missing_keys.is_empty() {
                reported_keys = round.missing_keys;
                tracing::error!(keys = ?reported_keys, "no other member has supplied damaged values of these keys. {SALVAGE_HINT}");
            }
            // Back off in proportion to the time without progress.
            self.wait_before_retry((last_progress_at.elapsed() / 4).min(RETRY_INTERVAL_MAX))
                .await;
        }
        RepairOutcome::Repaired
    }

    /// Sleeps for `duration`, or until the number of damaged pieces changes.
    async fn wait_before_retry(&self, duration: Duration) {
        let damaged_count = || repair::damaged_piece_count(self.node.store());
        let initial_count = damaged_count();
        metrics::set_damaged_pieces(initial_count);

        let deadline = Instant::now() + duration;
        sleep(POLL_INTERVAL).await;
        while Instant::now() < deadline && initial_count > 0 && damaged_count() == initial_count {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Verifies the whole store whenever there is new damage, much faster than the periodic
    /// checksum scan (the scrub).
    async fn run_damage_searches(&self) -> Infallible {
        let store = self.node.store();
        loop {
            self.node.timer().sleep(POLL_INTERVAL).await;
            if !repair::needs_damage_scan(store) {
                continue;
            }

            if let Some(reason) = store.damage() {
                self.node.record_disk_error(reason);
            }
            if let Err(fault) = search_for_damage(store).await {
                tracing::warn!(%fault, "cannot search the store for damage");
                sleep(RETRY_INTERVAL_MAX).await;
            }
        }
    }
}

async fn search_for_damage(store: &Store) -> Result<(), StoreFault> {
    // A `Scrub` holds the position of the scan.
    let mut next = Some(Scrub::default());
    while let Some(mut scrub) = next {
        let started_at = Instant::now();
        next = run_blocking(store, move |store| {
            let has_more = repair::scan_for_damage(store, &mut scrub, SEARCH_SLICE_BYTES)?;
            Ok(has_more.then_some(scrub))
        })
        .await?;
        sleep(started_at.elapsed()).await;
    }
    Ok(())
}

impl Node {
    /// Rejects a command that needs a damaged value. Once such a command is in the log, no later
    /// entry can be applied until the value is repaired, which may never happen. If there are other
    /// voters, the check is skipped unless damage is known, to save time.
    pub(crate) fn reject_if_value_damaged(&self, command: &Command) -> Result<(), StoreFault> {
        let store = self.store();
        let voter_count = self.voters();
        if voter_count > 1 && repair::damaged_piece_count(store) == 0 {
            return Ok(());
        }

        match &repair::revisions_read_by(store, command)[..] {
            [] => Ok(()),
            // One or two values are read on the worker thread, like a single-key read.
            few @ ([_] | [_, _]) => repair::verify_values(store, few),
            many => block_in_place(|| repair::verify_values(store, many)),
        }
    }

    fn record_disk_error(&self, error: String) {
        let now = Duration::from_millis(self.unix_ms());
        self.inner.last_error.record(error, now);
        metrics::set_last_error_time(now.as_secs());
    }
}
