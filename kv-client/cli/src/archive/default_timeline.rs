//! Prevents a restore from silently choosing the timeline that a restore drill has left behind.
//!
//! A restore starts a new timeline and a new lineage, so a cluster that was restored only for
//! practice can own the latest timeline. A `Point` is the revision or time to restore.

use kv_archive::{Point, Timeline, alternative_timelines, superseded_timelines, timeline_for};
use kv_process::errln;

use super::missing_writes::last_revision;
use crate::exit::{Exit, Failure};

/// Checks the timeline that a restore of `point` would choose. Fails if the choice is ambiguous,
/// and warns if a superseded timeline may have writes that the chosen one lacks.
pub(super) fn check_unambiguous(timelines: &[Timeline], point: Point) -> Result<(), Failure> {
    // If no timeline has the point, the restore itself reports that.
    let Some(chosen) = timeline_for(timelines, point) else {
        return Ok(());
    };
    let number = chosen.number;

    // These are earlier timelines of other lineages, written by servers that `chosen` did not use.
    if let Some(other) = alternative_timelines(timelines, chosen, point).last() {
        return Err(Failure::new(
            Exit::Other,
            format!(
                "timelines {other} and {number} belong to different lineages on different servers, so one may be a practice restore"
            ),
            "choose one with --timeline; `archive list URL` shows both",
        ));
    }

    // These are earlier timelines that `chosen` replaced in a restore, recovery or rollback.
    if let Some(other) = superseded_timelines(timelines, chosen, point).last() {
        errln!(
            "warning: timeline {number} is the latest, but timeline {0} may have other writes, up to revision {1}; to restore those, pass --timeline {0}",
            other.number,
            last_revision(other)
        );
    }
    Ok(())
}

/// The timeline from which the newest point is restored without `--timeline`. That is the last one
/// in the archive's order, or `None` if the operator must choose between it and another.
pub(super) fn default_timeline_number(timelines: &[Timeline]) -> Option<u32> {
    let last = timelines.last()?;
    // `conflicts` are timelines of other lineages that were written at the same time.
    let is_unambiguous = last.conflicts().is_empty()
        && alternative_timelines(timelines, last, Point::Newest).is_empty();
    is_unambiguous.then_some(last.number)
}
