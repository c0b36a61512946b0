//! Code shared by the archiver and standby replication: their options, the change stream, and
//! support for tasks that run only on the leader.
//!
//! The archive and a standby cluster are together called copies.

use std::{panic::AssertUnwindSafe, sync::atomic::AtomicBool, time::Duration};

use futures::FutureExt;
use kv_archive::{Archive, Recipients};
use kv_backup::LogTerms;
use kv_client::Client;
use kv_core::{Changes, Position, Role, StandbyChange};
use kv_process::panics::contain_panics;
use kv_proto::copies::Copies;
use kv_store::{HistoryError, Store, retained};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::sleep;

use crate::{
    cluster::status::Check,
    format::types::log_summary::SHORT_SUMMARY_TERMS_MAX,
    node::{Node, maintenance::backup::log_terms},
    runtime::blocking::spawn_blocking,
};

/// Bytes of keys and values in one batch of changes.
const CHANGE_BATCH_BYTES: usize = 4 << 20;
/// How often a node checks whether it has become the leader, or has ceased to be.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Delay before a task that has panicked is restarted.
const PANIC_RESTART_DELAY: Duration = Duration::from_secs(10);

/// The validated flags for the archive, encryption and standby replication.
#[derive(Clone)]
pub struct ArchiveAndStandbyOptions {
    /// Where the leader uploads changes.
    pub archive: Option<Archive>,
    /// `--archive none`.
    pub stops_archiving: bool,
    /// How far back the archive can restore.
    pub retention: Duration,
    /// The public keys with which the archive and scheduled backups are encrypted.
    pub recipients: Recipients,
    /// `--encrypt-to none`.
    pub stops_encrypting: bool,
    /// What the cluster follows as a standby.
    pub upstream: Option<Upstream>,
    /// The approximate maximum size of the log entries into which a standby splits copied data.
    pub entry_bytes_max: usize,
}

impl Default for ArchiveAndStandbyOptions {
    fn default() -> ArchiveAndStandbyOptions {
        ArchiveAndStandbyOptions {
            archive: None,
            stops_archiving: false,
            retention: Duration::ZERO,
            recipients: Recipients::default(),
            stops_encrypting: false,
            upstream: None,
            entry_bytes_max: StandbyChange::BYTES_MAX as usize / 2,
        }
    }
}

/// `--standby-of`.
#[derive(Clone)]
pub enum Upstream {
    /// A cluster, and its endpoints.
    Cluster(Client, Vec<String>),
    /// The archive of a cluster.
    Archive(Archive),
}

/// The latest status of the archiver and of replication.
#[derive(Default)]
pub(crate) struct ArchiveAndStandbyStatus {
    leader_report: Mutex<Copies>,
    /// The readiness check that fails while the cluster is empty, but its archive has data or
    /// cannot be read. This node then refuses clients, see `archiver::empty_cluster`.
    pub(super) failed_check: Mutex<Option<Check>>,
    /// Whether the archive in the leader's report belongs to another cluster.
    pub(super) is_archive_foreign: AtomicBool,
}

impl ArchiveAndStandbyStatus {
    /// The leader's report. Empty unless this node leads.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Copies> {
        self.leader_report.lock()
    }
}

impl Node {
    /// The changes after a position; `None` if some of them are compacted.
    ///
    /// # Errors
    /// If the store cannot be read, or is being filled from a backup.
    pub(crate) async fn changes(&self, from: Position) -> Result<Option<Changes>, String> {
        self.read_changes(from, Store::changes).await
    }

    /// Like [`Node::changes`], with the compacted revisions that are kept for the archive.
    pub(super) async fn retained_changes(&self, from: Position) -> Result<Option<Changes>, String> {
        self.read_changes(from, retained::changes).await
    }

    async fn read_changes(
        &self,
        from: Position,
        read_from_store: fn(&Store, Position, usize) -> Result<Changes, HistoryError>,
    ) -> Result<Option<Changes>, String> {
        let store = self.store().clone();
        let read_ms = self.unix_ms();
        let read = spawn_blocking(move || {
            let is_seeding =
                || matches!(store.with_state(kv_core::State::role), Role::Seeding { .. });
            // Check before and after the read, because seeding can begin or end during it.
            let was_seeding = is_seeding();
            let changes = read_from_store(&store, from, CHANGE_BATCH_BYTES);
            (changes, was_seeding || is_seeding())
        });

        let (result, was_seeding) = read.await.map_err(|error| error.to_string())?;
        if was_seeding {
            return Err("this standby is still copying a full backup".to_owned());
        }

        match result {
            Ok(mut changes) => {
                changes.read_ms = read_ms;
                Ok(Some(changes))
            }
            Err(HistoryError::Compacted(_)) => Ok(None),
            Err(HistoryError::StoreFault(fault)) => Err(fault.to_string()),
        }
    }

    /// The terms of the log up to the last applied entry, by which an archive or a standby detects
    /// a rollback.
    pub(super) fn applied_terms(&self) -> Option<LogTerms> {
        let applied = self.store().applied()?.index;
        let mut log = log_terms(self.inner.peer_logs.history())?.truncate_to(applied)?;

        // Release 0.1.4 could drop `SHORT_SUMMARY_TERMS_MAX` terms from the middle of the list. The
        // term before such a gap would seem to include the entries of the dropped terms, so keep
        // only the terms after the last gap.
        let last_before_gap = log
            .terms
            .windows(2)
            .rposition(|pair| pair[1].number >= pair[0].number + SHORT_SUMMARY_TERMS_MAX as u64);
        if let Some(last_before_gap) = last_before_gap {
            log.terms.drain(..=last_before_gap);
        }
        Some(log)
    }

    /// The status of the archive and of standby replication on this node.
    pub fn archive_and_standby_report(&self) -> Copies {
        let mut copies = self.inner.archive_and_standby_status.lock().clone();
        copies.history = self
            .cluster_config()
            .history
            .as_ref()
            .map(|lineage| format!("{:x}", lineage.id));
        copies
    }

    /// Waits until this node leads, and returns its term.
    pub(super) async fn wait_for_leadership(&self) -> u64 {
        loop {
            if let Some(term) = self.inner.leadership.leading_term() {
                return term;
            }
            self.timer().sleep(POLL_INTERVAL).await;
        }
    }

    /// Calls `report` at intervals, and returns once this node no longer leads in `term`.
    pub(super) async fn report_while_leading(&self, term: u64, report: impl Fn()) {
        while self.inner.leadership.leading_term() == Some(term) {
            report();
            self.timer().sleep(POLL_INTERVAL).await;
        }
    }
}

/// The latest error of a task that retries.
#[derive(Default)]
pub(super) struct LastFailure(Mutex<Option<String>>);

impl LastFailure {
    /// Records the result of an attempt, and returns its value if it succeeded. Logs only the first
    /// failure and the recovery.
    pub(super) fn record<T>(&self, operation: &str, result: Result<T, impl ToString>) -> Option<T> {
        let error = result.as_ref().err().map(ToString::to_string);
        match (std::mem::replace(&mut *self.0.lock(), error.clone()), error) {
            (None, Some(error)) => tracing::warn!(error, "cannot {operation}, retrying"),
            (Some(_), None) => tracing::info!("can {operation} again"),
            _ => {}
        }
        result.ok()
    }

    /// Runs a task, and restarts it after each panic. Data from another cluster or an object store
    /// must not crash one leader after another.
    pub(super) async fn restart_on_panic<F: Future<Output = ()>>(
        &self,
        operation: &str,
        task: impl Fn() -> F,
    ) {
        // Outside `contain_panics`, a panic ends the process.
        while contain_panics(AssertUnwindSafe(Box::pin(task())).catch_unwind())
            .await
            .is_err()
        {
            self.record(
                operation,
                Err::<(), _>("an internal error: see the leader's log"),
            );
            sleep(PANIC_RESTART_DELAY).await;
        }
    }

    pub(super) fn get(&self) -> Option<String> {
        self.0.lock().clone()
    }
}
