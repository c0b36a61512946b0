//! Audits the archive, uploads full backups, merges segments, and deletes what has expired.
//!
//! An audit checks that a timeline's head can be restored. Rivals are conflicting timelines.

use std::time::Duration;

use futures::{StreamExt, stream};
use kv_archive::{ArchiveError, AuditResult, Auditor, Head, Point, Reached, alternative_timelines};
use kv_core::Epoch;
use kv_proto::copies;
use tokio::time::{Instant, sleep};

use super::{Archiver, MergeStart, RestorableBackup, record_result, span_id};
use crate::{
    consensus::raft::snapshot_transfer::rate_limiter::RateLimiter,
    node::{change_stream::POLL_INTERVAL, maintenance::backup},
};

/// Interval between audits, and between merges, while the cluster is being written to.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between audits of an idle cluster, and between listings of all timelines.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which expired objects are deleted.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);
/// A short retention shortens the intervals of the jobs, so that they run this often within it.
const RUNS_PER_RETENTION: u32 = 8;
/// Longest pause in reading a backup. It can be generous, because each part of an upload has its
/// own timeout.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(3600);

impl Archiver<'_> {
    pub(super) fn upkeep_interval(&self) -> Duration {
        UPKEEP_INTERVAL.min(self.options.retention / RUNS_PER_RETENTION)
    }

    pub(super) async fn run_backups(&self) {
        let mut auditor = Auditor::default();
        let mut last_audit: Option<(Head, Instant)> = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(head) = self.head() else { continue };

            let has_problem =
                self.backup_failure.get().is_some() || self.state.lock().loss.is_some();
            let is_due = last_audit
                .as_ref()
                .is_none_or(|(audited_head, audited_at)| {
                    let interval = if *audited_head != head || has_problem {
                        self.upkeep_interval()
                    } else {
                        IDLE_INTERVAL
                    };
                    // A new span needs a backup of its own, so it is audited at once.
                    span_id(audited_head) != span_id(&head) || audited_at.elapsed() >= interval
                });

            if is_due {
                let result = self.audit_and_back_up_if_due(&mut auditor, &head).await;
                record_result(
                    &self.backup_failure,
                    "upload a full backup to the archive",
                    result,
                );
                last_audit = Some((head, Instant::now()));
            }
        }
    }

    /// Audits the timeline, and uploads a full backup if there is none, if the next one is due, or
    /// if damage keeps the head from being restored.
    async fn audit_and_back_up_if_due(
        &self,
        auditor: &mut Auditor,
        head: &Head,
    ) -> Result<(), ArchiveError> {
        // The auditor reads few segments, so it relies on merging to find damaged ones.
        let merge_start = self.state.lock().merge_start;
        auditor.intact_from = merge_start.first_intact_segment_in(head.timeline);

        let audit = auditor
            .audit(
                self.archive,
                head,
                self.node.unix_ms(),
                self.options.retention,
            )
            .await?;
        match audit {
            AuditResult::Restorable { backup, is_due } => {
                self.record_restorable(head, backup.unix_ms);
                if !is_due {
                    return Ok(());
                }
            }
            AuditResult::NoBackup => self.state.lock().backup = None,
            AuditResult::Broken(damage) => self.record_loss(&damage),
            AuditResult::NoHead(damage) => {
                self.record_loss(&damage);
                // The shipper, which uploads the segments, must find the newest one again before a
                // backup can follow it.
                self.state.lock().must_find_head_again = true;
                return Ok(());
            }
        }

        let unix_ms = self.upload_backup(head).await?;
        self.record_restorable(head, unix_ms);
        self.refresh_timelines().await
    }

    fn record_restorable(&self, head: &Head, backup_ms: u64) {
        let mut state = self.state.lock();
        state.backup = Some(RestorableBackup {
            span: span_id(head),
            unix_ms: backup_ms,
        });
        state.loss = None;
    }

    fn record_loss(&self, damage: &ArchiveError) {
        let mut state = self.state.lock();
        state.backup = None;
        if state.loss.replace(damage.to_string()).is_none() {
            self.report_loss(format!("The archive has lost an object: {damage}"));
        }
    }

    /// Uploads a full backup, and returns its Unix time in milliseconds.
    async fn upload_backup(&self, head: &Head) -> Result<u64, ArchiveError> {
        let node = self.node;
        let was_seeding = node.is_seeding();
        let (position, chunks) =
            backup::stream_from_store(node.store().clone(), UPLOAD_PAUSE_MAX).await;
        let unix_ms = node.unix_ms();

        // The backup must be complete, and belong to the head's timeline. A seeding cluster is
        // still copying another one's backup, and a skip begins a new lineage.
        let lineage_id = node.cluster_config().history.as_ref().map(|own| own.id);
        let is_same_lineage =
            (head.header.lineage()).is_none_or(|lineage| Some(lineage.id) == lineage_id);
        let position = position.filter(|position| {
            let is_same_epoch = Epoch::from_revision(position.revision)
                == Epoch::from_revision(head.header.to.revision);
            is_same_lineage && is_same_epoch && !was_seeding && !node.is_seeding()
        });
        let position = position.ok_or_else(|| {
            ArchiveError::Cluster("the store has no complete state now".to_owned())
        })?;

        // Throttle the stream. The state becomes `None` after the last chunk, which ends it.
        let initial_state = Some((Box::pin(chunks), RateLimiter::new(self.write_stats.clone())));
        let chunks = stream::try_unfold(initial_state, |state| async move {
            let Some((mut chunks, mut limiter)) = state else {
                return Ok(None);
            };

            // The thread that reads the store gives up if the upload stalls.
            let chunk = chunks
                .next()
                .await
                .ok_or_else(|| ArchiveError::Cluster("the upload has stalled".to_owned()))?;
            let chunk = chunk.map_err(|fault| ArchiveError::Cluster(fault.to_string()))?;
            limiter.acquire(chunk.bytes.len()).await;
            Ok(Some((
                chunk.bytes,
                (chunk.remaining_bytes > 0).then_some((chunks, limiter)),
            )))
        });

        let peer_urls: Vec<String> = node
            .members()
            .into_iter()
            .flat_map(|member| member.peer_urls)
            .collect();
        let info = self
            .archive
            .put_backup_with_peers(&peer_urls, head, position, unix_ms, chunks)
            .await?;
        tracing::info!(
            revision = position.revision,
            bytes = info.bytes,
            "a full backup is in the archive"
        );
        Ok(info.unix_ms)
    }

    pub(super) async fn run_cleanup(&self) {
        let mut head_at_last_merge = None;
        let mut last_expiry_at: Option<Instant> = None;
        let mut refreshed_at: Option<Instant> = None;
        let mut newest_timeline = 0;
        let mut newest_timeline_seen_at = Instant::now();

        loop {
            // The first run starts as soon as there is a head, so that the report lists the
            // timelines.
            let interval = if refreshed_at.is_some() || self.cleanup_failure.get().is_some() {
                self.upkeep_interval()
            } else {
                POLL_INTERVAL
            };
            sleep(interval).await;
            let Some(head) = self.head() else { continue };

            let cleanup = async {
                // Timelines are numbered from 1, so 0 means that there is none.
                let last_listed = self.archive.timeline_numbers().await?.pop().unwrap_or(0);
                self.state.lock().newest_timeline = last_listed;
                if last_listed != newest_timeline {
                    newest_timeline = last_listed;
                    newest_timeline_seen_at = Instant::now();
                }

                // After a new timeline appears, list them more often, to see whether the cluster of
                // an older one is still writing. Timeline 1 has no older one.
                let has_new_timeline =
                    newest_timeline > 1 && newest_timeline_seen_at.elapsed() < IDLE_INTERVAL;
                if has_new_timeline || refreshed_at.is_none_or(|at| at.elapsed() >= IDLE_INTERVAL) {
                    self.refresh_timelines().await?;
                    refreshed_at = Some(Instant::now());
                }

                if head_at_last_merge.as_ref() != Some(&head) {
                    self.merge_segments(head.timeline).await?;
                    head_at_last_merge = Some(head.clone());
                }

                let expiry_interval =
                    EXPIRY_INTERVAL.min(self.options.retention / RUNS_PER_RETENTION);
                if last_expiry_at.is_none_or(|at| at.elapsed() >= expiry_interval) {
                    self.archive
                        .expire(&head, self.node.unix_ms(), self.options.retention)
                        .await?;
                    last_expiry_at = Some(Instant::now());
                }
                Ok::<(), ArchiveError>(())
            };
            record_result(&self.cleanup_failure, "clean up the archive", cleanup.await);
        }
    }

    /// Merges the segments of a timeline, from the first one after the last known damage.
    async fn merge_segments(&self, timeline: u32) -> Result<(), ArchiveError> {
        let merge_start = self.state.lock().merge_start;
        let mut first_intact_segment = merge_start.first_intact_segment_in(timeline);
        let result = self
            .archive
            .merge_from(timeline, &mut first_intact_segment)
            .await;
        self.state.lock().merge_start = MergeStart {
            timeline,
            first_intact_segment,
        };
        result
    }

    /// Refreshes the list of timelines in the status report.
    async fn refresh_timelines(&self) -> Result<(), ArchiveError> {
        let mut reports = Vec::new();
        let timelines = self.archive.timelines().await?;
        for timeline in &timelines {
            let mut report = copies::Timeline::default();
            report.number = timeline.number;
            report.history = timeline
                .lineage()
                .map(|lineage| format!("{:x}", lineage.id));
            report.bytes = timeline.bytes();
            report.is_replaced = timeline.replaced_by.is_some();
            report.rivals = timeline.conflicts().to_vec();

            for span in self.archive.spans(timeline).await? {
                let mut range = copies::Range::default();
                range.first = to_report_point(span.first);
                range.last = to_report_point(span.last);
                range.backups = span.backups;
                report.ranges.push(range);
            }
            reports.push(report);
        }

        // `timelines` ends with the one of the highest priority. A restore that names no timeline
        // uses it, unless an operator has to choose.
        if let Some(report) = reports.last_mut()
            && let Some(latest) = timelines.last()
        {
            report.is_default = report.rivals.is_empty()
                && alternative_timelines(&timelines, latest, Point::Newest).is_empty();
        }

        reports.sort_by_key(|report| report.number);
        self.state.lock().timelines = reports;
        Ok(())
    }
}

/// Converts a restorable revision and its time for the status report.
fn to_report_point(reached: Reached) -> copies::Point {
    let mut point = copies::Point::default();
    point.revision = reached.revision;
    point.unix_ms = reached.unix_ms;
    point
}

/// Extends the last reported range of a timeline to `head`, which must be restorable.
pub(super) fn extend_last_range(timelines: &mut [copies::Timeline], head: &Head) {
    let head_timeline = timelines
        .iter_mut()
        .find(|timeline| timeline.number == head.timeline);
    if let Some(range) = head_timeline.and_then(|head_timeline| head_timeline.ranges.last_mut())
        && range.last.revision < head.header.to.revision
    {
        range.last.revision = head.header.to.revision;
        range.last.unix_ms = head.header.unix_ms;
    }
}
