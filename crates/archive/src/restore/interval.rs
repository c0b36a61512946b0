//! Handles a restore to a time between the end of one timeline and the first full backup of the
//! next.
//!
//! The end of the earlier timeline is the correct state only if the next cluster had written
//! nothing by that time. This is not a given: its first backups may have expired, been taken late,
//! or been stamped by a fast clock.

use std::path::Path;

use super::{Point, Progress, Restored};
use crate::{Archive, ArchiveError, Reached, Timeline, choice::upcoming, spool::blocking};

/// A time between two timelines.
pub(super) struct Interval<'a> {
    unix_ms: u64,
    end: Reached,
    next: &'a Timeline,
    /// The revision with which the next cluster has begun.
    taken_over: i64,
}

impl<'a> Interval<'a> {
    /// `None` unless `restored` has reached the end of its timeline before its time, and another
    /// cluster has taken over.
    pub(super) fn after(
        timeline: &Timeline,
        restored: &Restored,
        unix_ms: u64,
        timelines: &'a [Timeline],
    ) -> Option<Interval<'a>> {
        let last = timeline.head.as_ref().map_or(0, |head| head.to.revision);
        let end =
            Some(restored.reached).filter(|end| end.revision >= last && end.unix_ms < unix_ms)?;
        let later = timelines
            .iter()
            .skip_while(|other| other.number != timeline.number);
        let mut later = later.skip(1).chain(upcoming(timelines));
        let next = later.find(|other| !timeline.rivals.contains(&other.number))?;
        let id = timeline.lineage().map(|history| history.id);
        let new_history = next.lineage().filter(|history| Some(history.id) != id);
        Some(Interval {
            unix_ms,
            end,
            next,
            taken_over: new_history.map_or(end.revision, |history| history.since),
        })
    }

    /// The state in the next timeline, or `None` if its cluster had changed nothing by then.
    pub(super) async fn restore(
        &self,
        archive: &Archive,
        dir: &Path,
        progress: Progress<'_>,
    ) -> Result<Option<Restored>, ArchiveError> {
        let first = self.next.backups.iter().find(|backup| backup.is_present());
        let first = first.ok_or_else(|| self.ambiguous("has no full backup"))?;
        let revision = first.position.revision;
        let too_early = || self.ambiguous(&format!("can be restored from revision {revision} on"));
        let restoring =
            archive.restore_from(self.next, first, Point::Time(self.unix_ms), dir, progress);
        let mut restored = match restoring.await {
            Err(ArchiveError::Damaged { .. }) => return Err(too_early()),
            restored => restored?,
        };
        if restored.reached.revision > revision {
            restored.reached.unix_ms = self.unix_ms;
            return Ok(Some(restored));
        }
        let may_have_changed = match blocking(|| self.last_change(&restored))? {
            Some(changed_ms) => changed_ms > self.end.unix_ms,
            None => restored.compacted > self.taken_over,
        };
        if may_have_changed {
            Err(too_early())
        } else {
            Ok(None)
        }
    }

    /// The time of the last revision up to the wanted time, among those that the full backup has
    /// not compacted.
    fn last_change(&self, restored: &Restored) -> Result<Option<u64>, ArchiveError> {
        let mut last = None;
        for group in restored.database.authors() {
            let stamps = group?.into_iter().map(|one| (one.revision, one.unix_ms));
            let times = stamps.map(|stamp| restored.times.settle(stamp));
            last = last.max(times.filter(|time| *time <= self.unix_ms).max());
        }
        Ok(last)
    }

    fn ambiguous(&self, beginning: &str) -> ArchiveError {
        ArchiveError::NoPoint(format!(
            "that time is ambiguous: one timeline ends with {}, and timeline {} {beginning}. The state in between is not in the \
             archive: give a revision instead",
            self.end, self.next.number
        ))
    }
}
