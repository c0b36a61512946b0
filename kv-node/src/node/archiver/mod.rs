//! Keeps the archive up to date while this node leads.
//!
//! The archiver reads committed changes from the store on its own thread, so that no write waits
//! for it. Each job has its own loop, so that a slow one does not delay the others.
//!
//! The `Shipper` uploads the changes as segments. An audit checks that the timeline can still be
//! restored.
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
pub(crate) mod rollback;
mod source;
pub(crate) mod unarchived;
mod upkeep;

use std::{sync::atomic::Ordering, time::Duration};

use kv_archive::{Archive, ArchiveError, Head, Shipped, Shipper};
use kv_proto::copies;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use self::source::ChangeSource;
pub(crate) use self::source::upload_last_changes;
use super::change_stream::{ArchiveAndStandbyOptions, LastFailure};
use crate::{
    consensus::raft::snapshot_transfer::write_stats::WriteStats,
    node::Node,
    telemetry::{archive_status as metrics, instruments::TimelineEventKind},
};

/// Interval between segment uploads. Providers charge for each request.
const UPLOAD_INTERVAL: Duration = Duration::from_millis(800);

/// Runs the archiver whenever this node leads. Full backups are throttled when `write_stats` shows
/// that writes slow down.
pub(crate) async fn run(
    node: Node,
    archive: Archive,
    options: ArchiveAndStandbyOptions,
    write_stats: WriteStats,
) {
    loop {
        let term = node.wait_for_leadership().await;
        let archiver = Archiver {
            node: &node,
            archive: &archive,
            options: &options,
            write_stats: &write_stats,
            term,
            started_at: Instant::now(),
            state: Mutex::default(),
            upload_failure: LastFailure::default(),
            backup_failure: LastFailure::default(),
            cleanup_failure: LastFailure::default(),
            fence_failure: LastFailure::default(),
        };

        tokio::select! {
            () = node.report_while_leading(term, || archiver.update_report()) => {}
            () = archiver.upload_failure.restart_on_panic("upload changes to the archive", || archiver.run_jobs()) => {}
        }

        publish_report(&node, None);
        node.inner
            .archive_and_standby_status
            .is_archive_foreign
            .store(false, Ordering::Relaxed);
    }
}

/// Publishes the archive's status in the metrics and in the node's status.
fn publish_report(node: &Node, report: Option<copies::Archive>) {
    metrics::record_archive(report.as_ref().unwrap_or(&copies::Archive::default()));
    node.inner.archive_and_standby_status.lock().archive = report;
}

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The archiver during one term as the leader.
struct Archiver<'a> {
    node: &'a Node,
    archive: &'a Archive,
    options: &'a ArchiveAndStandbyOptions,
    write_stats: &'a WriteStats,
    term: u64,
    started_at: Instant,
    state: Mutex<ArchiverState>,
    upload_failure: LastFailure,
    backup_failure: LastFailure,
    cleanup_failure: LastFailure,
    fence_failure: LastFailure,
}

/// State shared by the archiver's loops.
#[derive(Clone, Default)]
struct ArchiverState {
    /// The newest segment of this cluster's timeline. `None` until the shipper has found one.
    head: Option<Head>,
    /// The timeline in which a successor would place its fence.
    timeline: Option<u32>,
    /// The newest timeline that the archive is known to have.
    newest_timeline: u32,
    /// When the archive last contained all applied changes.
    caught_up_at: Option<Instant>,
    /// The full backup from which the last audit found the newest point restorable.
    backup: Option<RestorableBackup>,
    /// The damage that the last audit found. Cleared once the archive is restorable again.
    loss: Option<String>,
    /// Set when an audit finds the newest segment missing.
    must_find_head_again: bool,
    merge_start: MergeStart,
    /// The first and last revision that were compacted before they could be uploaded.
    gap: Option<(i64, i64)>,
    /// Whether the cluster is a standby, for which there is nothing to upload.
    is_idle_standby: bool,
    /// Whether uploads fail until an operator changes the flags.
    is_refused: bool,
    /// The archive's timelines as they were last listed, for the status report.
    timelines: Vec<copies::Timeline>,
}

/// Where merging of segments begins, so that it skips damaged ones.
#[derive(Clone, Copy, Default)]
struct MergeStart {
    timeline: u32,
    first_intact_segment: u64,
}

impl MergeStart {
    /// The first segment after the last damage that merging has found in `timeline`, or 0 if it
    /// has found none.
    fn first_intact_segment_in(self, timeline: u32) -> u64 {
        if self.timeline == timeline {
            self.first_intact_segment
        } else {
            0
        }
    }
}

#[derive(Clone, Copy)]
struct RestorableBackup {
    span: SpanId,
    unix_ms: u64,
}

/// Identifies a span: a part of a timeline that has no gap.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SpanId {
    timeline: u32,
    span: u64,
}

impl Archiver<'_> {
    async fn run_jobs(&self) {
        // Waits briefly until the cluster can record its lineage, so that the first upload has it.
        policy::wait_for_config_support(self.node).await;
        tokio::join!(
            self.run_uploads(),
            self.record_first_upload(),
            self.run_backups(),
            self.run_cleanup(),
            self.watch_for_fence()
        );
    }

    fn update_report(&self) {
        *self.node.inner.last_led_at.lock() = Some(Instant::now());

        let state = self.state.lock().clone();
        let mut report = copies::Archive::default();
        report.url = self.archive.to_string();

        let failures = [
            &self.upload_failure,
            &self.backup_failure,
            &self.cleanup_failure,
            &self.fence_failure,
        ];
        report.error = failures.into_iter().find_map(LastFailure::get);
        report.is_refused = state.is_refused && report.error.is_some();

        report.timeline = state.head.as_ref().map(|head| head.timeline);
        report.revision = state.head.as_ref().map(|head| head.header.to.revision);
        report.gap = state.gap;
        report.loss = state.loss;
        report.timelines = state.timelines;

        // The head is restorable from the backup only if no gap lies between them.
        if let Some(head) = state.head
            && let Some(backup) = state.backup
            && span_id(&head) == backup.span
        {
            report.backup_unix_ms = Some(backup.unix_ms);
            // The timeline's last restorable range now reaches up to the head.
            upkeep::extend_last_range(&mut report.timelines, &head);
        }

        // A delay of up to one upload interval is normal, and does not count as lag.
        let caught_up_at = state.caught_up_at.unwrap_or(self.started_at);
        report.lag_ms = saturating_millis(caught_up_at.elapsed().saturating_sub(UPLOAD_INTERVAL));
        publish_report(self.node, (!state.is_idle_standby).then_some(report));
    }

    fn head(&self) -> Option<Head> {
        self.state.lock().head.clone()
    }

    async fn run_uploads(&self) {
        let mut shipper = Shipper::new(self.archive.clone());
        loop {
            let started_at = Instant::now();
            let shipped = self.upload_next_segment(&mut shipper).await;
            self.record_refusal(shipped.as_ref().err());
            let shipped = record_result(
                &self.upload_failure,
                "upload changes to the archive",
                shipped,
            );
            self.record_upload(&shipper, shipped, started_at);

            let has_more_to_upload = matches!(shipped, Some(Shipped::Some | Shipped::Gap(_)));
            if !has_more_to_upload {
                sleep_until(started_at + UPLOAD_INTERVAL).await;
            }
        }
    }

    async fn upload_next_segment(&self, shipper: &mut Shipper) -> Result<Shipped, ArchiveError> {
        let node = self.node;
        let is_idle_standby = {
            let mut state = self.state.lock();
            shipper.observe_timeline(state.newest_timeline);
            if std::mem::take(&mut state.must_find_head_again) {
                shipper.forget_head();
                state.head = None;
            }
            // A standby without a timeline never creates one, so it need not query the archive
            // again.
            state.is_idle_standby && node.is_standby()
        };
        if is_idle_standby || node.is_becoming_standby() || node.is_seeding() {
            return Ok(Shipped::Nothing);
        }

        node.ensure_lineage()
            .await
            .map_err(|error| ArchiveError::Cluster(error.to_string()))?;

        let shipped = shipper
            .step(&ChangeSource::for_running_node(node, self.options))
            .await?;
        if let Shipped::RolledBack(common_revision) = shipped {
            self.handle_rollback(common_revision).await?;
        }
        Ok(shipped)
    }

    /// Records whether the upload failed for a reason that an operator must fix: the archive is
    /// foreign (it belongs to another cluster), or an encryption key is missing or unusable.
    fn record_refusal(&self, error: Option<&ArchiveError>) {
        let is_foreign = matches!(error, Some(ArchiveError::Foreign));
        let reports = &self.node.inner.archive_and_standby_status;
        reports
            .is_archive_foreign
            .store(is_foreign, Ordering::Relaxed);
        self.state.lock().is_refused = is_foreign || matches!(error, Some(ArchiveError::Key(_)));
    }

    /// Updates the shared state after an upload that began at `started_at`. `shipped` is `None` if
    /// the upload failed.
    fn record_upload(&self, shipper: &Shipper, shipped: Option<Shipped>, started_at: Instant) {
        let mut state = self.state.lock();

        // After a failed upload, the previous head stays valid unless the cluster has moved to
        // another lineage.
        let lineage_id = self.node.recorded_lineage_id();
        let previous_head = state.head.take().filter(|head| {
            head.header
                .lineage()
                .is_none_or(|lineage| Some(lineage.id) == lineage_id)
        });
        state.head = shipper.head().cloned().or(previous_head);
        state.timeline = shipper.timeline().or(state.timeline);
        // `Shipped::Nothing` means that the cluster is a standby, and `Shipped::All` that the
        // upload has caught up.
        state.is_idle_standby = shipped == Some(Shipped::Nothing) && state.head.is_none();

        match (shipped, shipper.head()) {
            (Some(Shipped::All | Shipped::Nothing), _) => state.caught_up_at = Some(started_at),
            (Some(Shipped::Gap(revision_before_gap)), Some(head)) => {
                let (first, last) = (revision_before_gap + 1, head.header.to.revision);
                state.gap = Some((first, last));
                let text = format!(
                    "The archive lacks revisions {first} to {last}, which were compacted before they were uploaded"
                );
                self.report_loss(text);
                metrics::archive_gaps().increment(1);
            }
            _ => {}
        }
    }

    /// Logs a loss, and adds it to the console's event timeline, which is unrelated to the
    /// timelines of the archive.
    fn report_loss(&self, text: String) {
        tracing::warn!("{text}");
        self.node
            .instruments()
            .timeline()
            .record(TimelineEventKind::Backup, text);
    }
}

/// Counts a failure in the metrics, and records the result for the status report. Returns `None`
/// for a failure.
fn record_result<T>(
    failure: &LastFailure,
    operation: &str,
    result: Result<T, impl ToString>,
) -> Option<T> {
    metrics::archive_failures().increment(u64::from(result.is_err()));
    failure.record(operation, result)
}

fn span_id(head: &Head) -> SpanId {
    SpanId {
        timeline: head.timeline,
        span: head.header.span,
    }
}
