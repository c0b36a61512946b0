//! Audits the archive, uploads full backups, merges segments, and deletes what has expired.

use std::time::Duration;

use futures::{StreamExt, stream};
use kv_archive::{
    ArchiveError, Head, Point, Reached,
    internals::{AuditResult, Auditor, alternative_timelines},
};
use kv_core::{Position, internals::Epoch};
use kv_proto::copies;
use tokio::time::{Instant, sleep};

use super::{Archiver, note, span_of};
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
/// Longest pause in reading a backup. It can be generous, because each part of an upload has its
/// own timeout.
const UPLOAD_PAUSE_MAX: Duration = Duration::from_secs(3600);

impl Archiver<'_> {
    pub(super) fn upkeep_interval(&self) -> Duration {
        UPKEEP_INTERVAL.min(self.options.retention / 8)
    }

    pub(super) async fn back_up(&self) {
        let mut auditor = Auditor::default();
        let mut audited: Option<(Head, Instant)> = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let Some(head) = self.head() else { continue };
            let is_unsettled = self.backing_up.get().is_some() || self.state.lock().loss.is_some();
            let is_due = |(last, at): &(Head, Instant)| {
                let interval = if *last != head || is_unsettled {
                    self.upkeep_interval()
                } else {
                    IDLE_INTERVAL
                };
                span_of(last) != span_of(&head) || at.elapsed() >= interval
            };
            if audited.as_ref().is_none_or(is_due) {
                let done = self.back_up_if_due(&mut auditor, &head).await;
                note(
                    &self.backing_up,
                    "upload a full backup to the archive",
                    done,
                );
                audited = Some((head, Instant::now()));
            }
        }
    }

    async fn back_up_if_due(&self, auditor: &mut Auditor, head: &Head) -> Result<(), ArchiveError> {
        let (timeline, intact_from) = self.state.lock().intact_from;
        auditor.intact_from = if timeline == head.timeline {
            intact_from
        } else {
            0
        };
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
                self.note_restorable(head, backup.unix_ms);
                if !is_due {
                    return Ok(());
                }
            }
            AuditResult::NoBackup => self.state.lock().backup = None,
            AuditResult::Broken(damage) => self.note_loss(&damage),
            AuditResult::NoHead(damage) => {
                self.note_loss(&damage);
                self.state.lock().is_head_lost = true;
                return Ok(());
            }
        }
        let unix_ms = self.upload_backup(head).await?;
        self.note_restorable(head, unix_ms);
        self.refresh_timelines().await
    }

    fn note_restorable(&self, head: &Head, backup_ms: u64) {
        let mut state = self.state.lock();
        state.backup = Some((span_of(head), backup_ms));
        state.loss = None;
    }

    fn note_loss(&self, damage: &ArchiveError) {
        let mut state = self.state.lock();
        state.backup = None;
        if state.loss.replace(damage.to_string()).is_none() {
            self.announce(format!("The archive has lost an object: {damage}"));
        }
    }

    /// Uploads a full backup, and returns its Unix time in milliseconds.
    async fn upload_backup(&self, head: &Head) -> Result<u64, ArchiveError> {
        let node = self.node;
        let was_seeding = node.is_seeding();
        let (position, pieces) = backup::stream_at(node.store().clone(), UPLOAD_PAUSE_MAX).await;
        let unix_ms = node.unix_ms();
        let is_of_timeline = |at: &Position| {
            Epoch::from_revision(at.revision) == Epoch::from_revision(head.header.to.revision)
        };
        let position =
            position.filter(|at| is_of_timeline(at) && !was_seeding && !node.is_seeding());
        let position = position.ok_or_else(|| {
            ArchiveError::Cluster("the store has no complete state now".to_owned())
        })?;
        let start = Some((Box::pin(pieces), RateLimiter::new(self.writes.clone())));
        let pieces = stream::try_unfold(start, |left| async move {
            let Some((mut pieces, mut pace)) = left else {
                return Ok(None);
            };
            // The thread that reads the store gives up if the upload stalls.
            let piece = pieces
                .next()
                .await
                .ok_or_else(|| ArchiveError::Cluster("the upload has stalled".to_owned()))?;
            let piece = piece.map_err(|fault| ArchiveError::Cluster(fault.to_string()))?;
            pace.acquire(piece.bytes.len()).await;
            Ok(Some((
                piece.bytes,
                (piece.remaining_bytes > 0).then_some((pieces, pace)),
            )))
        });
        let peer_urls: Vec<String> = node
            .members()
            .into_iter()
            .flat_map(|member| member.peer_urls)
            .collect();
        let info = self
            .archive
            .put_backup_with_peers(&peer_urls, head, position, unix_ms, pieces)
            .await?;
        tracing::info!(
            revision = position.revision,
            bytes = info.bytes,
            "a full backup is in the archive"
        );
        Ok(info.unix_ms)
    }

    pub(super) async fn tidy(&self) {
        let mut merged = None;
        let mut expired_at: Option<Instant> = None;
        let mut refreshed_at: Option<Instant> = None;
        let mut newest = (0, Instant::now());
        loop {
            sleep(if refreshed_at.is_some() || self.tidying.get().is_some() {
                self.upkeep_interval()
            } else {
                POLL_INTERVAL
            })
            .await;
            let Some(head) = self.head() else { continue };
            let tidied = async {
                let number = self.archive.timeline_numbers().await?.pop().unwrap_or(0);
                self.state.lock().newest_timeline = number;
                if number != newest.0 {
                    newest = (number, Instant::now());
                }
                // After a new timeline appears, list them more often, to see whether the cluster of
                // an older one is still writing.
                let is_contested = number > 1 && newest.1.elapsed() < IDLE_INTERVAL;
                if is_contested || refreshed_at.is_none_or(|at| at.elapsed() >= IDLE_INTERVAL) {
                    self.refresh_timelines().await?;
                    refreshed_at = Some(Instant::now());
                }
                if merged.as_ref() != Some(&head) {
                    self.merge(head.timeline).await?;
                    merged = Some(head.clone());
                }
                if expired_at.is_none_or(|at| {
                    at.elapsed() >= EXPIRY_INTERVAL.min(self.options.retention / 8)
                }) {
                    self.archive
                        .expire(&head, self.node.unix_ms(), self.options.retention)
                        .await?;
                    expired_at = Some(Instant::now());
                }
                Ok::<(), ArchiveError>(())
            };
            note(&self.tidying, "clean up the archive", tidied.await);
        }
    }

    async fn merge(&self, timeline: u32) -> Result<(), ArchiveError> {
        let (of, known) = self.state.lock().intact_from;
        let mut from = if of == timeline { known } else { 0 };
        let merged = self.archive.merge_from(timeline, &mut from).await;
        self.state.lock().intact_from = (timeline, from);
        merged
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
                range.first = point(span.first);
                range.last = point(span.last);
                range.backups = span.backups;
                report.ranges.push(range);
            }
            reports.push(report);
        }
        if let Some((report, latest)) = reports.last_mut().zip(timelines.last()) {
            report.is_default = report.rivals.is_empty()
                && alternative_timelines(&timelines, latest, Point::Newest).is_empty();
        }
        reports.sort_by_key(|report| report.number);
        self.state.lock().timelines = reports;
        Ok(())
    }
}

fn point(reached: Reached) -> copies::Point {
    let mut point = copies::Point::default();
    point.revision = reached.revision;
    point.unix_ms = reached.unix_ms;
    point
}

/// Extends the last reported range of a timeline to `head`, which must be restorable.
pub(super) fn extend(timelines: &mut [copies::Timeline], head: &Head) {
    let own = timelines
        .iter_mut()
        .find(|timeline| timeline.number == head.timeline);
    if let Some(range) = own.and_then(|own| own.ranges.last_mut())
        && range.last.revision < head.header.to.revision
    {
        range.last.revision = head.header.to.revision;
        range.last.unix_ms = head.header.unix_ms;
    }
}
