//! Detects from the archive alone that there may be writes after the newest restorable point of a
//! timeline.
//!
//! Revisions are comparable only within one lineage.

use std::fmt;

use kv_archive::{Timeline, upcoming_timeline};

/// Why the newest point of a timeline may not be the last state of its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MissingWrites {
    /// The timeline's newest segments are missing.
    LostSegments { timeline: u32 },
    /// Another timeline has later writes, but cannot be restored.
    NoBackup { timeline: u32, later_timeline: u32 },
    /// A standby was promoted by force, and has replaced the cluster that wrote the timeline.
    Replaced { timeline: u32, successor_id: u64 },
}

impl MissingWrites {
    /// Finds all reasons why `selected` may lack writes, given all readable timelines.
    pub(super) fn detect(selected: &Timeline, timelines: &[Timeline]) -> Vec<MissingWrites> {
        let timeline = selected.number;
        let lineage_id = |timeline: &Timeline| timeline.lineage().map(|lineage| lineage.id);
        let mut reasons = Vec::new();

        if selected.has_lost_newest_segments() {
            reasons.push(MissingWrites::LostSegments { timeline });
        }

        // An upcoming timeline becomes the default for restores once it has a full backup. If its
        // lineage differs, the revisions cannot be compared, so it may always have later writes.
        if let Some(next) = upcoming_timeline(timelines)
            && (lineage_id(next) != lineage_id(selected)
                || last_revision(next) > last_revision(selected))
        {
            reasons.push(MissingWrites::NoBackup {
                timeline,
                later_timeline: next.number,
            });
        }

        if let Some(successor_id) = selected.replaced_by {
            reasons.push(MissingWrites::Replaced {
                timeline,
                successor_id,
            });
        }
        reasons
    }

    /// Whether the archive is at fault. A replaced timeline is intact, and its successor may have
    /// another archive.
    pub(super) fn is_archive_fault(self) -> bool {
        !matches!(self, MissingWrites::Replaced { .. })
    }
}

impl fmt::Display for MissingWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MissingWrites::LostSegments { timeline } => write!(
                f,
                "the newest segments of timeline {timeline} are missing, so it may lack writes after its last full backup"
            ),
            MissingWrites::NoBackup {
                timeline,
                later_timeline,
            } => write!(
                f,
                "timeline {later_timeline} follows timeline {timeline}, but has no full backup yet, so its writes cannot be restored"
            ),
            MissingWrites::Replaced {
                timeline,
                successor_id,
            } => write!(
                f,
                "cluster {successor_id:x} was promoted by force, and timeline {timeline} lacks its writes"
            ),
        }
    }
}

/// The highest revision in a timeline's segments and backups, or 0 if it has none.
pub(super) fn last_revision(timeline: &Timeline) -> i64 {
    let newest_segment_end = timeline.head.as_ref().map(|header| &header.to);
    let segment_revision = newest_segment_end.map(|end| end.revision);
    let backup_revision = timeline
        .backups
        .last()
        .map(|backup| backup.position.revision);
    segment_revision.max(backup_revision).unwrap_or(0)
}
