//! Which timelines an archive has, and what can be restored from each.

use kv_core::internals::Lineage;

use crate::{
    Archive, ArchiveError, BackupInfo, Header, Reached, Segment, Successor,
    log::{LogObject, cover, hole_after, name_of},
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
    /// The cluster that has replaced its own by force.
    pub replaced_by: Option<u64>,
    /// Damage that was noticed without reading everything.
    pub problems: Vec<ArchiveError>,
    /// The objects with its segments, in order.
    pub(crate) objects: Vec<LogObject>,
    /// The timelines of other histories that were written at the same time, see `choice`.
    pub(crate) rivals: Vec<u32>,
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
    /// From the first of these backups to the last one, or to a later point.
    fn of(backups: &[BackupInfo], end: Option<Reached>) -> Option<Span> {
        let newest = backups.last()?.reached();
        let is_later =
            |end: &Reached| (end.revision, end.unix_ms) > (newest.revision, newest.unix_ms);
        Some(Span {
            first: backups[0].reached(),
            last: end.filter(is_later).unwrap_or(newest),
            backups: backups.len(),
        })
    }
}

impl Timeline {
    /// The cluster that has written it.
    pub fn cluster_id(&self) -> Option<u64> {
        let of_backup = self.backups.last().map(|backup| backup.cluster_id);
        self.head.as_ref().map(|head| head.cluster_id).or(of_backup)
    }

    /// Bytes of all its objects.
    pub fn bytes(&self) -> u64 {
        let of_backups = self.backups.iter().map(|backup| backup.bytes);
        self.objects
            .iter()
            .map(|object| object.bytes)
            .chain(of_backups)
            .sum()
    }

    /// The timeline's history, unless release 0.1.2 wrote to it last.
    #[doc(hidden)]
    pub fn lineage(&self) -> Option<&Lineage> {
        match &self.head {
            Some(head) => head.lineage(),
            None => self.backups.last()?.lineage.as_ref(),
        }
    }

    /// The competing timelines: only an operator can choose between them and this one.
    #[doc(hidden)]
    pub fn rivals(&self) -> &[u32] {
        &self.rivals
    }

    /// The position of the first backup from which no object is known to be missing.
    #[doc(hidden)]
    pub fn whole_from(&self) -> usize {
        let is_cut_off =
            |backup: &BackupInfo| !backup.is_present() || self.hole_after(backup.after).is_some();
        self.backups
            .iter()
            .rposition(is_cut_off)
            .map_or(0, |at| at + 1)
    }

    /// Whether all of its problems are objects that are missing before a later full backup.
    #[doc(hidden)]
    pub fn is_healed(&self) -> bool {
        let hole = self
            .backups
            .first()
            .and_then(|first| self.hole_after(first.after));
        let missing = self
            .backups
            .iter()
            .filter(|backup| !backup.is_present())
            .count()
            + usize::from(hole.is_some());
        self.whole_from() < self.backups.len() && missing == self.problems.len()
    }

    /// Whether its newest segments are known to be missing, because its last full backup names one
    /// that it no longer has.
    #[doc(hidden)]
    pub fn has_lost_end(&self) -> bool {
        let end = self.objects.last().map(|object| object.last);
        end < self.backups.last().map(|backup| backup.after)
    }

    fn hole_after(&self, sequence: u64) -> Option<(u64, u64)> {
        hole_after(&self.objects, sequence)
    }
}

impl Archive {
    /// The numbers of the timelines, in order.
    #[doc(hidden)]
    pub async fn timeline_numbers(&self) -> Result<Vec<u32>, ArchiveError> {
        let folders = self.folders().await?;
        let ours = folders.iter().filter(|name| name.len() == 4);
        let mut numbers: Vec<u32> = ours.filter_map(|name| name.parse().ok()).collect();
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// The newest segment among these objects.
    pub(crate) async fn newest(
        &self,
        timeline: u32,
        objects: &[LogObject],
    ) -> Result<Option<Segment>, ArchiveError> {
        let Some(last) = objects.last() else {
            return Ok(None);
        };
        let mut log = self.log(timeline, last.last);
        log.objects = vec![*last];
        log.next().await
    }

    /// One timeline.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn timeline(&self, number: u32) -> Result<Timeline, ArchiveError> {
        let (backups, mut problems) = self.backups(number).await?;
        let objects = cover(self.log_objects(number, 0).await?).0;
        let head = match self.newest(number, &objects).await {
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
            other => other.map(|_| None)?,
        };
        problems.extend(backups.iter().filter_map(|backup| self.absence_of(backup)));
        let mut timeline = Timeline {
            number,
            backups,
            head,
            replaced_by,
            problems,
            objects,
            rivals: Vec::new(),
            is_upcoming: false,
        };
        let hole = timeline
            .backups
            .first()
            .and_then(|first| timeline.hole_after(first.after));
        let missing =
            hole.map(|(first, last)| self.damaged(&name_of(number, first, last), "is missing"));
        timeline.problems.extend(missing);
        Ok(timeline)
    }

    /// What can be restored from a timeline, as far as the names of its objects and a few headers
    /// tell.
    ///
    /// # Errors
    /// [`ArchiveError::Store`], [`ArchiveError::Damaged`].
    pub async fn spans(&self, timeline: &Timeline) -> Result<Vec<Span>, ArchiveError> {
        let mut spans = Vec::new();
        let is_joined = |a: &BackupInfo, b: &BackupInfo| {
            a.span == b.span
                && timeline
                    .hole_after(a.after)
                    .is_none_or(|(first, _)| first > b.after)
        };
        let present: Vec<BackupInfo> = timeline
            .backups
            .iter()
            .filter(|backup| backup.is_present())
            .cloned()
            .collect();
        for backups in present.chunk_by(is_joined) {
            let newest = &backups[backups.len() - 1];
            let end = timeline.objects.last().map_or(0, |object| object.last);
            let end = timeline
                .hole_after(newest.after)
                .map_or(end, |(first, _)| first - 1);
            let last = self.end_of_span(timeline, newest, end).await?;
            // A backup can be taken after a compaction has passed the archive, and before the
            // leader notices. No segment leads to it.
            let has_ended = timeline
                .head
                .as_ref()
                .is_some_and(|head| head.span > newest.span);
            let is_reached = |backup: &BackupInfo| {
                !has_ended || last.is_none_or(|last| backup.position.revision <= last.revision)
            };
            let (reached, beyond) = backups.split_at(backups.partition_point(is_reached));
            spans.extend(Span::of(reached, last));
            spans.extend(beyond.chunks(1).filter_map(|alone| Span::of(alone, None)));
        }
        Ok(spans)
    }

    /// The end of the last segment up to `end` in the span of a backup. Each that does not names
    /// where its own span begins.
    async fn end_of_span(
        &self,
        timeline: &Timeline,
        backup: &BackupInfo,
        mut end: u64,
    ) -> Result<Option<Reached>, ArchiveError> {
        while end >= backup.after {
            let mut log = self.log(timeline.number, end);
            log.objects.clone_from(&timeline.objects);
            let later = match log.next().await {
                Ok(Some(Segment { header, .. })) if header.span == backup.span => {
                    return Ok(Some(header.reached()));
                }
                Ok(Some(Segment { header, .. })) => header.span,
                Ok(None) | Err(ArchiveError::Damaged { .. }) => end,
                Err(error) => return Err(error),
            };
            let Some(earlier) = later.checked_sub(1) else {
                break;
            };
            end = earlier;
        }
        Ok(None)
    }
}
