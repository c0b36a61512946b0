//! Point-in-time restore: reads a full backup, and replays the archived changes up to the target.
//!
//! A gap consists of revisions that were compacted before they were archived. A `Spool` is a list
//! in a temporary file.

mod timeline_gap;

use std::{fs::File, io::Write, path::Path};

use kv_backup::etcd::{self, Database};
use kv_core::{Authorship, Lineage, Position, Record, Revision, SharedMetadata};

use self::timeline_gap::TimelineGap;
use crate::{
    Archive, ArchiveError, BackupInfo, Reached, Timeline,
    bucket::WHOLE_ARCHIVE,
    log::{BROKEN_CHAIN, log_object_name},
    parent::ParentHistory,
    spool::{Spool, run_blocking},
    timeline_clock::TimelineClock,
};

/// What to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Point {
    /// The newest state in the archive.
    Newest,
    /// The state at this revision, with all changes to leases and users before the next one.
    Revision(i64),
    /// Like [`Point::Revision`], or the last point before a gap or the end of the archive.
    UpTo(i64),
    /// The state at a time, in milliseconds since 1970. After the last change, that is the newest
    /// one.
    Time(u64),
}

impl Point {
    /// The highest revision, and the latest time in milliseconds, that a restore may include.
    fn upper_bounds(self) -> (i64, u64) {
        match self {
            Point::Newest => (i64::MAX, u64::MAX),
            Point::Revision(revision) | Point::UpTo(revision) => (revision, u64::MAX),
            Point::Time(unix_ms) => (i64::MAX, unix_ms),
        }
    }

    /// Whether the backup contains nothing from after this point, so a restore can start from it.
    fn is_at_or_after(self, timeline: &Timeline, backup: &BackupInfo) -> bool {
        let unix_ms = TimelineClock::new(timeline)
            .corrected_time_ms((backup.position.revision, backup.unix_ms));
        let (revision_max, time_max_ms) = self.upper_bounds();
        backup.position.revision <= revision_max && unix_ms <= time_max_ms
    }
}

/// A callback that receives the name of a step, the bytes done, and the estimated total.
pub type Progress<'a> = &'a (dyn Fn(&'static str, u64, u64) + Sync);

/// The state at a point. Its keys are in temporary files; only leases, users and roles are in
/// memory.
pub struct Restored {
    /// The timeline.
    pub timeline: u32,
    /// The revision and time of the state.
    pub reached: Reached,
    /// The full backup that it begins with.
    pub backup: BackupInfo,
    /// Newer full backups that are damaged.
    pub skipped: Vec<ArchiveError>,
    database: Database<File>,
    records: Spool<(Revision, Record)>,
    /// Who wrote each replayed revision, and when.
    authors: Spool<Authorship>,
    metadata: SharedMetadata,
    compacted_revision: i64,
    /// Corrects recorded times for backward steps of the clock.
    clock: TimelineClock,
    lineage: Option<Lineage>,
}

/// The last of these timelines that had begun by a point.
pub fn timeline_for(timelines: &[Timeline], point: Point) -> Option<&Timeline> {
    timelines
        .iter()
        .rfind(|timeline| has_begun_by(timeline, point))
}

/// Whether a timeline has a full backup at or before the point. A damaged timeline without an
/// intact backup also counts, so that a restore reports the damage instead of taking an earlier
/// timeline.
fn has_begun_by(timeline: &Timeline, point: Point) -> bool {
    let has_intact_backup = timeline.first_intact_backup_index() != timeline.backups.len();
    let is_start_unknown = !timeline.problems.is_empty() && !has_intact_backup;
    is_start_unknown
        || timeline
            .backups
            .iter()
            .any(|backup| point.is_at_or_after(timeline, backup))
}

impl Archive {
    /// Reads the state at a point, from the last of these timelines that had begun by then. Needs
    /// space in `dir` for a full backup and the changes since, without compression.
    ///
    /// # Errors
    /// [`ArchiveError::NoPoint`] if the point cannot be reached, with the object that is in the way
    /// and the last point before it.
    pub async fn restore(
        &self,
        timelines: &[Timeline],
        point: Point,
        dir: &Path,
        progress: Progress<'_>,
    ) -> Result<Restored, ArchiveError> {
        let timeline =
            timeline_for(timelines, point).ok_or_else(|| self.too_early_error(timelines))?;
        let mut candidates = timelines.iter().filter(|other| has_begun_by(other, point));
        if let Some(conflicting) =
            candidates.find(|other| timeline.conflicts.contains(&other.number))
        {
            let lower = conflicting.number.min(timeline.number);
            let higher = conflicting.number.max(timeline.number);
            return Err(ArchiveError::NoPoint(format!(
                "timelines {lower} and {higher} belong to different lineages that both continued, such as production and a test \
                 restore: choose one with --timeline"
            )));
        }

        let restored = self
            .restore_in_timeline(timeline, point, dir, progress)
            .await?;
        let restored = restored.ok_or_else(|| self.too_early_error(timelines))?;

        // A time after the end of this timeline may belong to the next one, even if it precedes the
        // first backup there.
        let Point::Time(unix_ms) = point else {
            return Ok(restored);
        };
        let Some(gap) = TimelineGap::detect(timeline, &restored, unix_ms, timelines) else {
            return Ok(restored);
        };
        let from_next_timeline = gap.restore(self, dir, progress).await?;
        Ok(from_next_timeline.unwrap_or(restored))
    }

    /// Restores from a timeline's latest intact full backup. `None` if it has none that early.
    async fn restore_in_timeline(
        &self,
        timeline: &Timeline,
        point: Point,
        dir: &Path,
        progress: Progress<'_>,
    ) -> Result<Option<Restored>, ArchiveError> {
        let mut skipped = Vec::new();
        for backup in timeline
            .backups
            .iter()
            .rev()
            .filter(|backup| point.is_at_or_after(timeline, backup))
        {
            match self
                .restore_from(timeline, backup, point, dir, progress)
                .await
            {
                Err(damage @ ArchiveError::Damaged { .. }) => skipped.push(damage),
                Err(error) => return Err(error),
                Ok(restored) => {
                    return Ok(Some(Restored {
                        skipped,
                        ..restored
                    }));
                }
            }
        }

        match skipped.first().or(timeline.problems.first()) {
            Some(damage) => Err(ArchiveError::NoPoint(format!(
                "{damage}, and there is no earlier full backup: no point up to this one can be reached"
            ))),
            None => Ok(None),
        }
    }

    fn too_early_error(&self, timelines: &[Timeline]) -> ArchiveError {
        let backups = timelines.iter().flat_map(|timeline| &timeline.backups);
        ArchiveError::NoPoint(match backups.min_by_key(|backup| backup.unix_ms) {
            Some(first) => format!(
                "that is too early: the first point that can be reached is {}",
                first.reached()
            ),
            None if timelines.is_empty() => format!("there is no archive at {self}"),
            None => format!("the first full backup has not arrived at {self} yet"),
        })
    }

    /// Like [`Archive::restore`], from a certain full backup.
    ///
    /// # Errors
    /// [`ArchiveError::Damaged`] if that backup is damaged; otherwise as [`Archive::restore`].
    pub async fn restore_from(
        &self,
        timeline: &Timeline,
        backup: &BackupInfo,
        point: Point,
        dir: &Path,
        progress: Progress<'_>,
    ) -> Result<Restored, ArchiveError> {
        let database = self
            .get_backup(backup, dir, &|bytes| {
                progress("reading the full backup", bytes, backup.bytes)
            })
            .await?;

        let mut clock = TimelineClock::new(timeline);
        clock.last_included = Some((backup.position.revision, backup.unix_ms));
        let mut restored = Restored {
            clock,
            lineage: timeline.lineage().cloned(),
            timeline: timeline.number,
            reached: backup.reached(),
            backup: backup.clone(),
            skipped: Vec::new(),
            metadata: SharedMetadata::of(run_blocking(|| database.metadata())?),
            compacted_revision: database.compacted()?,
            database,
            records: Spool::new(dir)?,
            authors: Spool::new(dir)?,
        };

        let failure = match self.replay(timeline, &mut restored, point, progress).await {
            // The first segment after the backup does not continue it: the segment that the backup
            // follows was lost, and written again with another hash. Report the backup as damaged,
            // because the log can still be replayed from an earlier backup.
            Err(ArchiveError::Damaged { why: reason, .. })
                if reason == BROKEN_CHAIN && restored.reached == backup.reached() =>
            {
                return Err(self.damage_error(&backup.name, "follows a segment that is gone"));
            }
            Err(damage @ ArchiveError::Damaged { .. }) => Some(damage.to_string()),
            Err(error) => return Err(error),
            // `UpTo` accepts the last point before a gap.
            Ok(_) if matches!(point, Point::UpTo(_)) => None,
            Ok(gap_description) => gap_description,
        };

        let failure = match point {
            // The target revision was reached. Any damage or gap after it can hide only changes of
            // leases and users, so the restore succeeds.
            Point::Revision(revision) | Point::UpTo(revision)
                if revision == restored.reached.revision =>
            {
                None
            }
            Point::Revision(_) => {
                failure.or(Some("the archive ends before that revision".to_owned()))
            }
            Point::Newest | Point::Time(_) | Point::UpTo(_) => failure,
        };
        if let Some(reason) = failure {
            return Err(ArchiveError::NoPoint(format!(
                "{reason}: the last point that can be reached is {}",
                restored.reached
            )));
        }

        if let Point::Time(unix_ms) = point {
            restored
                .clock
                .ensure_unambiguous(unix_ms, restored.reached.revision)?;
        }
        Ok(restored)
    }

    /// Adds segments up to the point. If a gap prevents that, returns its description.
    async fn replay(
        &self,
        timeline: &Timeline,
        restored: &mut Restored,
        point: Point,
        progress: Progress<'_>,
    ) -> Result<Option<String>, ArchiveError> {
        let BackupInfo {
            after: backup_sequence,
            position: backup_position,
            mut span,
            ..
        } = restored.backup;
        let mut log = self.log_after_backup(timeline.number, &restored.backup);
        log.objects.clone_from(&timeline.objects);

        let later_objects = timeline
            .objects
            .iter()
            .filter(|object| object.last > backup_sequence);
        let mut done_bytes = 0;
        let total_bytes = later_objects.map(|object| object.bytes).sum();
        // Stop at the last listed segment, because a running cluster keeps adding more.
        let last_sequence = timeline.objects.last().map_or(0, |object| object.last);

        for sequence in backup_sequence + 1..=last_sequence {
            // The segment was in the listing, so a missing one has been deleted since.
            let Some(segment) = log.next().await? else {
                let name = log_object_name(timeline.number, sequence, last_sequence);
                return Err(self.damage_error(&name, "is missing"));
            };

            let segment_end = segment.header.restore_point();
            let begins_span = segment.header.span != span;
            span = segment.header.span;
            // A new span follows a gap. That is harmless if the backup was taken after the gap, and
            // so already has the revisions up to this segment.
            if begins_span && segment_end.revision > restored.reached.revision {
                let (_, target_ms) = point.upper_bounds();
                // The state at the target time is already known, so the gap does not matter.
                if (restored.backup.unix_ms..=restored.reached.unix_ms).contains(&target_ms) {
                    return Ok(None);
                }
                return Ok(Some(format!(
                    "the changes before {segment_end} were compacted before they could be uploaded"
                )));
            }

            let is_past_point =
                run_blocking(|| restored.apply_segment(self, &segment, backup_position, point))?;
            if is_past_point {
                break;
            }
            done_bytes += segment.bytes.len() as u64;
            progress("reading changes", done_bytes, total_bytes);
        }
        Ok(None)
    }
}

impl Restored {
    /// Applies the changes of a segment that lie between the backup and the point. Returns whether
    /// the segment also has changes after the point.
    fn apply_segment(
        &mut self,
        archive: &Archive,
        segment: &crate::Segment,
        backup_position: Position,
        point: Point,
    ) -> Result<bool, ArchiveError> {
        let mut changes = archive.unpack(segment)?;
        changes.skip_through(backup_position);
        let (revision, unix_ms) = point.upper_bounds();
        let is_past_point = self.clock.truncate_changes(&mut changes, revision, unix_ms);

        self.metadata.apply(&changes).map_err(|error| {
            archive.damage_error(WHOLE_ARCHIVE, format!("has an invalid segment: {error}"))
        })?;
        self.records.extend(&changes.records)?;
        self.authors.extend(&changes.authors)?;

        let last_write_ms = changes
            .authors
            .last()
            .map(|last| self.clock.corrected_time_ms((last.revision, last.unix_ms)));
        // The state is known up to the time in the header only if the whole segment was applied,
        // and a primary wrote it. A standby uploads a revision when it gets it, and its primary may
        // have had later ones by then.
        let is_from_primary = segment.header.source.is_none();
        let is_header_time_reached = !is_past_point && is_from_primary;
        let header_ms = is_header_time_reached.then(|| {
            self.clock
                .corrected_time_ms((changes.to.revision, segment.header.unix_ms))
                .min(unix_ms)
        });

        self.reached = Reached {
            revision: self.reached.revision.max(changes.to.revision),
            unix_ms: self
                .reached
                .unix_ms
                .max(header_ms.or(last_write_ms).unwrap_or(0)),
        };
        // `compacted` dates from when the segment was read from the cluster, so it can describe a
        // compaction that happened after the point.
        if !is_past_point && changes.compacted <= self.reached.revision {
            self.compacted_revision = self.compacted_revision.max(changes.compacted);
        }
        Ok(is_past_point)
    }

    /// The records of the full backup, in order. Some may be compacted.
    pub fn backup_records(&self) -> impl Iterator<Item = Result<(Revision, Record), ArchiveError>> {
        self.database.records().map(|record| Ok(record?))
    }

    /// All records, in order. The last record of each key is that key's state at the point.
    pub fn records(&self) -> impl Iterator<Item = Result<(Revision, Record), ArchiveError>> {
        self.backup_records()
            .chain(self.records.items().map(|record| Ok(record?)))
    }

    /// The history that a cluster continues if it is restored from this state. `issued_revision` is
    /// the highest revision in the archive.
    pub fn parent(&self, issued_revision: i64) -> ParentHistory {
        ParentHistory {
            lineage: self.lineage.clone(),
            revision: self.reached.revision,
            issued_revision,
        }
    }

    /// Leases, users and roles.
    pub fn metadata(&self) -> &SharedMetadata {
        &self.metadata
    }

    /// Who wrote each revision, in the groups of consecutive revisions that a backup stores.
    fn authors(&self) -> impl Iterator<Item = Result<Vec<Authorship>, ArchiveError>> {
        let from_backup = self.database.authors().map(|group| Ok(group?));
        let from_log = self.authors.items().map(|author| Ok(vec![author?]));
        let mut groups = from_backup.chain(from_log).peekable();

        // Join consecutive entries of the same group.
        std::iter::from_fn(move || {
            let mut group: Vec<Authorship> = match groups.next()? {
                Ok(group) => group,
                error => return Some(error),
            };
            let group_id = group.first().map(Authorship::group);
            while let Some(Ok(mut more)) = groups.next_if(
                |next| matches!(next, Ok(more) if more.first().map(Authorship::group) == group_id),
            ) {
                group.append(&mut more);
            }
            Some(Ok(group))
        })
    }

    /// Writes the state as a backup in etcd's format. The same point gives the same bytes, so each
    /// member can run the restore independently.
    ///
    /// # Errors
    /// [`ArchiveError::Io`], [`ArchiveError::Backup`].
    pub fn write(&self, mut out: impl Write, progress: Progress<'_>) -> Result<(), ArchiveError> {
        self.write_to(&mut out, progress)
    }

    /// Not generic, so that it is compiled in this crate, and not in the command-line crate, which
    /// is optimized for size instead of speed.
    fn write_to(&self, out: &mut dyn Write, progress: Progress<'_>) -> Result<(), ArchiveError> {
        let unknown_term = 0;
        let state = etcd::State {
            compacted: self.compacted_revision,
            applied: (self.backup.position.index, unknown_term),
            metadata: self.metadata.entries(),
        };

        let mut done_bytes = 0;
        let mut write_result = Ok(());
        etcd::write_with_authors(
            &state,
            || kv_backup::records_ending_at(self.reached.revision, state.compacted, self.records()),
            || self.authors(),
            &mut |chunk, remaining_bytes| {
                done_bytes += chunk.len() as u64;
                progress("writing", done_bytes, done_bytes + remaining_bytes);
                write_result = out.write_all(&chunk);
                write_result.is_ok()
            },
        )?;
        Ok(write_result.and_then(|()| out.flush())?)
    }
}
