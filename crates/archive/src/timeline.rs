//! Which timelines an archive has, and what can be restored from each.
//!
//! The field `after` of a backup is the segment after which a restore begins to replay. The field
//! `span` of a backup or a segment is the first segment from which no change is missing. `Reached`
//! is a revision with its time.

use kv_core::Lineage;

use crate::{
    Archive, ArchiveError, BackupInfo, Header, Reached, Segment, Successor,
    log::{LogObject, first_missing_range, log_object_name, without_redundant},
};

/// The history of one cluster.
#[derive(Debug)]
#[non_exhaustive]
pub struct Timeline {
    /// The timeline's number, starting at 1.
    pub number: u32,
    /// The full backups, oldest first.
    pub backups: Vec<BackupInfo>,
    /// The header of its newest segment, unless that is damaged.
    pub head: Option<Header>,
    /// The ID of the cluster that has replaced this timeline's cluster by force, if any.
    pub replaced_by: Option<u64>,
    /// Damage that was noticed without reading everything.
    pub problems: Vec<ArchiveError>,
    /// The objects with its segments, in order.
    pub(crate) objects: Vec<LogObject>,
    /// The timelines of other histories that were written at the same time, see
    /// `timeline_selection`.
    pub(crate) conflicts: Vec<u32>,
    /// Whether it would be the default for a restore if it had a full backup.
    pub(crate) is_upcoming: bool,
}

/// A stretch of a timeline in which every revision can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Span {
    /// The first restorable point, which is a full backup.
    pub first: Reached,
    /// The last restorable point.
    pub last: Reached,
    /// The number of its full backups.
    pub backups: usize,
}

impl Span {
    /// The span from the first of these backups to the last one, or to `end` if that is later.
    fn from_backups(backups: &[BackupInfo], end: Option<Reached>) -> Option<Span> {
        let newest = backups.last()?.reached();
        let last = match end {
            Some(end) if (end.revision, end.unix_ms) > (newest.revision, newest.unix_ms) => end,
            _ => newest,
        };

        Some(Span {
            first: backups[0].reached(),
            last,
            backups: backups.len(),
        })
    }
}

impl Timeline {
    /// The cluster that has written it.
    pub fn cluster_id(&self) -> Option<u64> {
        let from_backup = self.backups.last().map(|backup| backup.cluster_id);
        self.head
            .as_ref()
            .map(|head| head.cluster_id)
            .or(from_backup)
    }

    /// Bytes of all its objects.
    pub fn bytes(&self) -> u64 {
        let backup_sizes = self.backups.iter().map(|backup| backup.bytes);
        self.objects
            .iter()
            .map(|object| object.bytes)
            .chain(backup_sizes)
            .sum()
    }

    /// The timeline's history, unless release 0.1.2 wrote to it last.
    pub fn lineage(&self) -> Option<&Lineage> {
        match &self.head {
            Some(head) => head.lineage(),
            None => self.backups.last()?.lineage.as_ref(),
        }
    }

    /// The competing timelines: only an operator can choose between them and this one.
    pub fn conflicts(&self) -> &[u32] {
        &self.conflicts
    }

    /// The index of the first backup from which no object is known to be missing, or the number of
    /// backups if there is none.
    pub fn first_intact_backup_index(&self) -> usize {
        self.backups
            .iter()
            .rposition(|backup| {
                !backup.is_present() || self.missing_range_after(backup.after).is_some()
            })
            .map_or(0, |index| index + 1)
    }

    /// Whether all of its problems are missing objects, and a later full backup makes the newest
    /// point restorable despite them.
    pub fn has_backup_after_damage(&self) -> bool {
        let missing_range = self
            .backups
            .first()
            .and_then(|first| self.missing_range_after(first.after));
        let mut missing_count = self
            .backups
            .iter()
            .filter(|backup| !backup.is_present())
            .count();
        // `problems` has one entry for each missing backup, and at most one for missing segments.
        if missing_range.is_some() {
            missing_count += 1;
        }

        let has_intact_backup = self.first_intact_backup_index() < self.backups.len();
        has_intact_backup && missing_count == self.problems.len()
    }

    /// Whether its newest segments are known to be missing, because its last full backup names one
    /// that it no longer has.
    pub fn has_lost_newest_segments(&self) -> bool {
        let last_sequence = self.objects.last().map(|object| object.last);
        last_sequence < self.backups.last().map(|backup| backup.after)
    }

    fn missing_range_after(&self, sequence: u64) -> Option<(u64, u64)> {
        first_missing_range(&self.objects, sequence)
    }

    /// Whether no change is missing between two backups.
    fn are_contiguous(&self, earlier: &BackupInfo, later: &BackupInfo) -> bool {
        earlier.span == later.span
            && self
                .missing_range_after(earlier.after)
                .is_none_or(|(first, _)| first > later.after)
    }
}

impl Archive {
    /// The numbers of the timelines, in order.
    pub async fn timeline_numbers(&self) -> Result<Vec<u32>, ArchiveError> {
        let prefixes = self.list_prefixes().await?;
        // The directory of a timeline is named by its number, padded to four digits.
        let timeline_names = prefixes.iter().filter(|name| name.len() == 4);
        let mut numbers: Vec<u32> = timeline_names
            .filter_map(|name| name.parse().ok())
            .collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// The newest segment among these objects.
    pub(crate) async fn read_newest_segment(
        &self,
        timeline: u32,
        objects: &[LogObject],
    ) -> Result<Option<Segment>, ArchiveError> {
        let Some(last_object) = objects.last() else {
            return Ok(None);
        };
        let mut log = self.log(timeline, last_object.last);
        log.objects = vec![*last_object];
        log.next().await
    }

    /// Lists the objects of one timeline, and reads its newest header and its fence.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn timeline(&self, number: u32) -> Result<Timeline, ArchiveError> {
        let (backups, mut problems) = self.list_backups(number).await?;
        let first_sequence = 0;
        // An object is redundant if other objects contain all its segments.
        let objects = without_redundant(self.list_log_objects(number, first_sequence).await?);

        let head = match self.read_newest_segment(number, &objects).await {
            Err(damage @ ArchiveError::Damaged { .. }) => {
                problems.push(damage);
                None
            }
            newest => newest?.map(|segment| segment.header),
        };

        let replaced_by = match self.successor(number).await {
            Ok(Some(Successor::Forced { cluster_id, .. })) => Some(cluster_id),
            Err(damage @ ArchiveError::Damaged { .. }) => {
                problems.push(damage);
                None
            }
            Ok(_) => None,
            Err(error) => return Err(error),
        };
        problems.extend(
            backups
                .iter()
                .filter_map(|backup| self.missing_backup_error(backup)),
        );

        let mut timeline = Timeline {
            number,
            backups,
            head,
            replaced_by,
            problems,
            objects,
            conflicts: Vec::new(),
            is_upcoming: false,
        };

        let missing_range = timeline
            .backups
            .first()
            .and_then(|first| timeline.missing_range_after(first.after));
        if let Some((first, last)) = missing_range {
            let name = log_object_name(number, first, last);
            timeline
                .problems
                .push(self.damage_error(&name, "is missing"));
        }
        Ok(timeline)
    }

    /// What can be restored from a timeline, as far as the names of its objects and a few headers
    /// tell.
    ///
    /// # Errors
    /// [`ArchiveError::Store`], [`ArchiveError::Damaged`].
    pub async fn spans(&self, timeline: &Timeline) -> Result<Vec<Span>, ArchiveError> {
        // A backup is present if its object exists and has the recorded size.
        let present: Vec<BackupInfo> = timeline
            .backups
            .iter()
            .filter(|backup| backup.is_present())
            .cloned()
            .collect();

        let mut spans = Vec::new();
        for backups in present.chunk_by(|a, b| timeline.are_contiguous(a, b)) {
            let newest = &backups[backups.len() - 1];
            let last_sequence = match timeline.missing_range_after(newest.after) {
                Some((first_missing, _)) => first_missing - 1,
                None => timeline.objects.last().map_or(0, |object| object.last),
            };
            let span_end = self.find_span_end(timeline, newest, last_sequence).await?;

            // A compaction can remove revisions before they are archived, which ends the span. A
            // backup that is taken before the leader notices this lies beyond the last segment of
            // its span, so it is listed as a span of its own.
            let has_later_span = timeline
                .head
                .as_ref()
                .is_some_and(|head| head.span > newest.span);
            let connected_count = backups.partition_point(|backup| {
                !has_later_span
                    || span_end.is_none_or(|end| backup.position.revision <= end.revision)
            });
            let (connected, isolated) = backups.split_at(connected_count);
            spans.extend(Span::from_backups(connected, span_end));
            for backup in isolated.chunks(1) {
                spans.extend(Span::from_backups(backup, None));
            }
        }
        Ok(spans)
    }

    /// The last restorable point in the span of a backup. The search runs backwards from the
    /// segment `sequence`. It can skip later spans, because each segment records where its span
    /// begins.
    async fn find_span_end(
        &self,
        timeline: &Timeline,
        backup: &BackupInfo,
        mut sequence: u64,
    ) -> Result<Option<Reached>, ArchiveError> {
        while sequence >= backup.after {
            let mut log = self.log(timeline.number, sequence);
            log.objects.clone_from(&timeline.objects);
            let first_excluded = match log.next().await {
                Ok(Some(Segment { header, .. })) if header.span == backup.span => {
                    return Ok(Some(header.restore_point()));
                }
                Ok(Some(Segment { header, .. })) => header.span,
                Ok(None) | Err(ArchiveError::Damaged { .. }) => sequence,
                Err(error) => return Err(error),
            };

            let Some(previous) = first_excluded.checked_sub(1) else {
                break;
            };
            sequence = previous;
        }
        Ok(None)
    }
}
