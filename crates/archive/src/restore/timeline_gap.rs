//! Handles a restore to a time between the end of one timeline and the first full backup of the
//! next.
//!
//! The end of the earlier timeline is the correct state only if the next cluster had written
//! nothing by that time. This is not a given: its first backups may have expired, been taken late,
//! or been stamped by a fast clock.
//!
//! An author records who wrote a revision, and when.

use std::path::Path;

use super::{Point, Progress, Restored};
use crate::{
    Archive, ArchiveError, Reached, Timeline, spool::run_blocking,
    timeline_selection::upcoming_timeline,
};

/// A restore whose target time lies between two timelines.
pub(super) struct TimelineGap<'a> {
    target_ms: u64,
    /// The last revision of the earlier timeline, and its time.
    previous_end: Reached,
    next_timeline: &'a Timeline,
    /// The revision with which the next cluster has begun.
    takeover_revision: i64,
}

impl<'a> TimelineGap<'a> {
    /// `None` unless `restored` has reached the end of its timeline before the target time
    /// `unix_ms`, and another cluster has taken over.
    pub(super) fn detect(
        timeline: &Timeline,
        restored: &Restored,
        unix_ms: u64,
        timelines: &'a [Timeline],
    ) -> Option<TimelineGap<'a>> {
        let last_revision = timeline.head.as_ref().map_or(0, |head| head.to.revision);
        let previous_end = restored.reached;
        if previous_end.revision < last_revision || previous_end.unix_ms >= unix_ms {
            return None;
        }

        // A timeline that has no full backup yet can also be the next one.
        let next_timeline = timelines
            .iter()
            .skip_while(|other| other.number != timeline.number)
            .skip(1)
            .chain(upcoming_timeline(timelines))
            .find(|other| !timeline.conflicts.contains(&other.number))?;
        // A new lineage records in `since` the revision at which it began. Otherwise the next
        // cluster has continued from the end of this timeline.
        let lineage_id = timeline.lineage().map(|lineage| lineage.id);
        let takeover_revision = match next_timeline.lineage() {
            Some(lineage) if Some(lineage.id) != lineage_id => lineage.since,
            _ => previous_end.revision,
        };

        Some(TimelineGap {
            target_ms: unix_ms,
            previous_end,
            next_timeline,
            takeover_revision,
        })
    }

    /// The state in the next timeline, or `None` if its cluster had changed nothing by then.
    pub(super) async fn restore(
        &self,
        archive: &Archive,
        dir: &Path,
        progress: Progress<'_>,
    ) -> Result<Option<Restored>, ArchiveError> {
        // A backup is present if its object exists and has the right size.
        let first_backup = self
            .next_timeline
            .backups
            .iter()
            .find(|backup| backup.is_present());
        let first_backup =
            first_backup.ok_or_else(|| self.ambiguous_time_error("has no full backup"))?;
        let backup_revision = first_backup.position.revision;
        let too_early_error = || {
            self.ambiguous_time_error(&format!(
                "can be restored from revision {backup_revision} on"
            ))
        };

        let restore = archive.restore_from(
            self.next_timeline,
            first_backup,
            Point::Time(self.target_ms),
            dir,
            progress,
        );
        let mut restored = match restore.await {
            Err(ArchiveError::Damaged { .. }) => return Err(too_early_error()),
            restored => restored?,
        };
        // If the restore has replayed revisions after the backup, they precede the target time, and
        // so does the backup. Its later timestamp came from a fast clock, and the restored state is
        // the right one.
        if restored.reached.revision > backup_revision {
            restored.reached.unix_ms = self.target_ms;
            return Ok(Some(restored));
        }

        let may_have_changed = match run_blocking(|| self.last_change_ms(&restored))? {
            // The backup also has the writes of the earlier cluster. Only later ones count.
            Some(changed_ms) => changed_ms > self.previous_end.unix_ms,
            // No write is recorded up to that time, but a compaction may have removed some.
            None => restored.compacted_revision > self.takeover_revision,
        };
        if may_have_changed {
            Err(too_early_error())
        } else {
            Ok(None)
        }
    }

    /// The time of the last revision up to the target time, among those that the full backup has
    /// not compacted.
    fn last_change_ms(&self, restored: &Restored) -> Result<Option<u64>, ArchiveError> {
        let mut latest_ms = None;
        for group in restored.database.authors() {
            let recorded_times = group?
                .into_iter()
                .map(|author| (author.revision, author.unix_ms));
            // The correction keeps times from decreasing where a clock has jumped.
            let times = recorded_times.map(|recorded| restored.clock.corrected_time_ms(recorded));
            latest_ms = latest_ms.max(times.filter(|time| *time <= self.target_ms).max());
        }
        Ok(latest_ms)
    }

    fn ambiguous_time_error(&self, detail: &str) -> ArchiveError {
        ArchiveError::NoPoint(format!(
            "that time is ambiguous: one timeline ends with {}, and timeline {} {detail}. The state in between is not in the \
             archive: give a revision instead",
            self.previous_end, self.next_timeline.number
        ))
    }
}
