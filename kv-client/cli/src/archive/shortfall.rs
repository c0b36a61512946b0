//! Detects from the archive alone that there may be writes after the newest restorable point of a
//! timeline.

use std::fmt;

use kv_archive::{Timeline, internals::upcoming_timeline};

/// Why the newest point of a timeline may not be the last state of its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shortfall {
    /// The timeline's newest segments are missing.
    LostEnd { timeline: u32 },
    /// Another timeline has later writes, but cannot be restored.
    NoBackup { timeline: u32, later: u32 },
    /// Another cluster has taken over by force.
    Replaced { timeline: u32, by: u64 },
}

impl Shortfall {
    /// The shortfalls of the timeline `own`, given all readable timelines.
    pub(super) fn all_of(own: &Timeline, timelines: &[Timeline]) -> Vec<Shortfall> {
        let timeline = own.number;
        let history = |timeline: &Timeline| timeline.lineage().map(|lineage| lineage.id);
        let has_more =
            |later: &&Timeline| history(later) != history(own) || end_of(later) > end_of(own);
        let no_backup =
            upcoming_timeline(timelines)
                .filter(has_more)
                .map(|later| Shortfall::NoBackup {
                    timeline,
                    later: later.number,
                });
        let lost_end = own
            .has_lost_newest_segments()
            .then_some(Shortfall::LostEnd { timeline });
        let replaced = own
            .replaced_by
            .map(|by| Shortfall::Replaced { timeline, by });
        [lost_end, no_backup, replaced]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Whether the archive is at fault. A replaced timeline is intact, and its successor may have
    /// another archive.
    pub(super) fn is_fault(self) -> bool {
        !matches!(self, Shortfall::Replaced { .. })
    }
}

impl fmt::Display for Shortfall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Shortfall::LostEnd { timeline } => write!(
                f,
                "the newest segments of timeline {timeline} are missing, so it may lack writes after its last full backup"
            ),
            Shortfall::NoBackup { timeline, later } => write!(
                f,
                "timeline {later} follows timeline {timeline}, but has no full backup yet, so its writes cannot be restored"
            ),
            Shortfall::Replaced { timeline, by } => write!(
                f,
                "cluster {by:x} was promoted by force, and timeline {timeline} lacks its writes"
            ),
        }
    }
}

/// The last revision that a timeline has.
pub(super) fn end_of(timeline: &Timeline) -> i64 {
    let of_segment = timeline.head.as_ref().map(|head| head.to.revision);
    let of_backup = timeline
        .backups
        .last()
        .map(|backup| backup.position.revision);
    of_segment.max(of_backup).unwrap_or(0)
}
