//! Keeps the archive up to date while this node leads.
//!
//! The archiver reads committed changes from the store on its own thread, so that no write waits
//! for it. Each job has its own loop, so that a slow one does not delay the others.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | the loop that ships segments; the report |
//! | `policy` | reconciles the leader's flags with the cluster's configuration |
//! | `source` | supplies changes to the shipper; the final upload at shutdown |
//! | `upkeep` | audits and full backups; merging and retention |
//! | `fence` | stops the writes of the cluster when another one takes over |
//! | `rollback` | begins a new lineage, or fences the cluster again, after its disks were rolled back |
//! | `empty_cluster` | keeps an empty cluster from serving if its archive may have data |
//! | `unarchived` | keeps compacted revisions until they are archived |

pub(crate) mod empty_cluster;
mod fence;
pub(crate) mod policy;
mod rollback;
mod source;
pub(crate) mod unarchived;
mod upkeep;

use std::{sync::atomic::Ordering, time::Duration};

use kv_archive::{Archive, ArchiveError, Head, Shipped, Shipper};
use kv_proto::copies;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use self::source::Source;
pub(crate) use self::source::upload_last_changes;
use super::change_stream::{CopyOptions, LastFailure};
use crate::{
    consensus::raft::snapshot_transfer::write_stats::WriteStats,
    node::Node,
    telemetry::{archive_status as metrics, instruments::Kind},
};

/// Interval between segment uploads. Providers charge for each request.
const SHIP_INTERVAL: Duration = Duration::from_millis(800);

/// Runs the archiver whenever this node leads. Full backups are throttled in favour of `writes`.
pub(crate) async fn run(node: Node, archive: Archive, options: CopyOptions, writes: WriteStats) {
    loop {
        let term = node.next_own_term().await;
        let archiver = Archiver {
            node: &node,
            archive: &archive,
            options: &options,
            writes: &writes,
            term,
            began: Instant::now(),
            state: Mutex::default(),
            shipping: LastFailure::default(),
            backing_up: LastFailure::default(),
            tidying: LastFailure::default(),
            fencing: LastFailure::default(),
        };
        let work = || async {
            policy::await_history(&node).await;
            tokio::join!(
                archiver.ship(),
                archiver.back_up(),
                archiver.tidy(),
                archiver.watch_for_fence()
            );
        };
        tokio::select! {
            () = node.while_leading(term, || archiver.report()) => {}
            () = archiver.shipping.restart_on_panic("upload changes to the archive", work) => {}
        }
        publish(&node, None);
        node.inner
            .copies
            .is_archive_foreign
            .store(false, Ordering::Relaxed);
    }
}

fn publish(node: &Node, report: Option<copies::Archive>) {
    metrics::archive(report.as_ref().unwrap_or(&copies::Archive::default()));
    node.inner.copies.lock().archive = report;
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The archiver during one term as the leader.
struct Archiver<'a> {
    node: &'a Node,
    archive: &'a Archive,
    options: &'a CopyOptions,
    writes: &'a WriteStats,
    term: u64,
    began: Instant,
    state: Mutex<Shared>,
    shipping: LastFailure,
    backing_up: LastFailure,
    tidying: LastFailure,
    fencing: LastFailure,
}

/// State shared by the archiver's loops.
#[derive(Clone, Default)]
struct Shared {
    head: Option<Head>,
    /// The timeline in which a successor would place its fence.
    timeline: Option<u32>,
    /// The newest timeline that the archive is known to have.
    newest_timeline: u32,
    /// When the archive last contained all applied changes.
    complete_at: Option<Instant>,
    /// The span whose newest point the last audit found restorable, and the time of its full
    /// backup.
    backup: Option<((u32, u64), u64)>,
    /// The damage that the last audit found. Cleared once the archive is restorable again.
    loss: Option<String>,
    /// Whether the shipper has to look for the newest segment again.
    is_head_lost: bool,
    /// See [`kv_archive::internals::Auditor::intact_from`], with its timeline.
    intact_from: (u32, u64),
    gap: Option<(i64, i64)>,
    /// Whether the cluster is a standby, for which there is nothing to upload.
    is_idle: bool,
    /// Whether uploads fail until an operator changes the flags.
    is_refused: bool,
    timelines: Vec<copies::Timeline>,
}

impl Archiver<'_> {
    fn report(&self) {
        *self.node.inner.led_at.lock() = Some(Instant::now());
        let state = self.state.lock().clone();
        let mut report = copies::Archive::default();
        report.url = self.archive.to_string();
        let failures = [
            &self.shipping,
            &self.backing_up,
            &self.tidying,
            &self.fencing,
        ];
        report.error = failures.into_iter().find_map(LastFailure::get);
        report.is_refused = state.is_refused && report.error.is_some();
        report.timeline = state.head.as_ref().map(|head| head.timeline);
        report.revision = state.head.as_ref().map(|head| head.header.to.revision);
        report.gap = state.gap;
        report.loss = state.loss;
        report.timelines = state.timelines;
        if let Some((head, (span, unix_ms))) = state.head.zip(state.backup)
            && span_of(&head) == span
        {
            report.backup_unix_ms = Some(unix_ms);
            upkeep::extend(&mut report.timelines, &head);
        }
        // A delay of up to one upload interval is normal, and does not count as lag.
        report.lag_ms = ms(state
            .complete_at
            .unwrap_or(self.began)
            .elapsed()
            .saturating_sub(SHIP_INTERVAL));
        publish(self.node, (!state.is_idle).then_some(report));
    }

    fn head(&self) -> Option<Head> {
        self.state.lock().head.clone()
    }

    async fn ship(&self) {
        let mut shipper = Shipper::new(self.archive.clone());
        loop {
            let began = Instant::now();
            let shipped = self.step(&mut shipper).await;
            self.note_refusal(shipped.as_ref().err());
            let shipped = note(&self.shipping, "upload changes to the archive", shipped);
            self.learn(&shipper, shipped, began);
            if !matches!(shipped, Some(Shipped::Some | Shipped::Gap(_))) {
                sleep_until(began + SHIP_INTERVAL).await;
            }
        }
    }

    async fn step(&self, shipper: &mut Shipper) -> Result<Shipped, ArchiveError> {
        let node = self.node;
        let is_idle = {
            let mut state = self.state.lock();
            shipper.observe_timeline(state.newest_timeline);
            if std::mem::take(&mut state.is_head_lost) {
                shipper.forget_head();
                state.head = None;
            }
            // A standby without a timeline never creates one, so it need not query the archive
            // again.
            state.is_idle && node.is_standby()
        };
        if is_idle || node.awaits_source() || node.is_seeding() {
            return Ok(Shipped::Nothing);
        }
        let not_applied =
            |error: super::cluster_config::NotApplied| ArchiveError::Cluster(error.to_string());
        node.found_history().await.map_err(not_applied)?;
        let shipped = shipper.step(&Source::leading(node, self.options)).await?;
        if let Shipped::RolledBack(shared) = shipped {
            self.handle_rollback(shared).await?;
        }
        Ok(shipped)
    }

    fn note_refusal(&self, error: Option<&ArchiveError>) {
        let is_foreign = matches!(error, Some(ArchiveError::Foreign));
        let reports = &self.node.inner.copies;
        reports
            .is_archive_foreign
            .store(is_foreign, Ordering::Relaxed);
        self.state.lock().is_refused = is_foreign || matches!(error, Some(ArchiveError::Key(_)));
    }

    fn learn(&self, shipper: &Shipper, shipped: Option<Shipped>, began: Instant) {
        let mut state = self.state.lock();
        // After a failed upload, the previous head stays valid unless the cluster has moved to
        // another lineage.
        let history = self
            .node
            .cluster_config()
            .history
            .as_ref()
            .map(|history| history.id);
        let is_own = |head: &Head| {
            head.header
                .lineage()
                .is_none_or(|lineage| Some(lineage.id) == history)
        };
        state.head = shipper.head().cloned().or(state.head.take().filter(is_own));
        state.timeline = shipper.timeline().or(state.timeline);
        state.is_idle = shipped == Some(Shipped::Nothing) && state.head.is_none();
        match (shipped, shipper.head()) {
            (Some(Shipped::All | Shipped::Nothing), _) => state.complete_at = Some(began),
            (Some(Shipped::Gap(after)), Some(head)) => {
                let (first, last) = *state.gap.insert((after + 1, head.header.to.revision));
                let text = format!(
                    "The archive lacks revisions {first} to {last}, which were compacted before they were uploaded"
                );
                self.announce(text);
                metrics::archive_gaps().increment(1);
            }
            _ => {}
        }
    }

    /// Reports a loss in the log and in the console's timeline.
    fn announce(&self, text: String) {
        tracing::warn!("{text}");
        self.node.instruments().timeline().note(Kind::Backup, text);
    }
}

fn note<T>(failure: &LastFailure, what: &str, result: Result<T, impl ToString>) -> Option<T> {
    metrics::archive_failures().increment(u64::from(result.is_err()));
    failure.note(what, result)
}

fn span_of(head: &Head) -> (u32, u64) {
    (head.timeline, head.header.span)
}
