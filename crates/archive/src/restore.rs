//! Point-in-time restore: reads a full backup, and replays the archived changes up to the target.

mod interval;

use std::{fs::File, io::Write, path::Path};

use kv_backup::etcd::{self, Database};
use kv_core::{Authorship, Position, Record, Revision, SharedMetadata, internals::Lineage};

use self::interval::Interval;
use crate::{
    Archive, ArchiveError, BackupInfo, Reached, Timeline,
    log::{UNLINKED, name_of},
    parent::Parent,
    spool::{Spool, blocking},
    times::Times,
};

/// What to restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Point {
    /// The newest state in the archive.
    Newest,
    /// The state just before the next revision.
    Revision(i64),
    /// Like [`Point::Revision`], or the last point before a gap or the end of the archive.
    UpTo(i64),
    /// The state at a time, in milliseconds since 1970. After the last change, that is the newest
    /// one.
    Time(u64),
}

impl Point {
    /// The last revision and the last time that belong to it.
    fn bounds(self) -> (i64, u64) {
        match self {
            Point::Newest => (i64::MAX, u64::MAX),
            Point::Revision(revision) | Point::UpTo(revision) => (revision, u64::MAX),
            Point::Time(unix_ms) => (i64::MAX, unix_ms),
        }
    }

    fn follows(self, timeline: &Timeline, backup: &BackupInfo) -> bool {
        let unix_ms = Times::of(timeline).settle((backup.position.revision, backup.unix_ms));
        backup.position.revision <= self.bounds().0 && unix_ms <= self.bounds().1
    }
}

/// A callback that receives the name of a step, the bytes done, and the estimated total.
pub type Progress<'a> = &'a (dyn Fn(&'static str, u64, u64) + Sync);

/// The state at a point. Its keys are in files without names; only leases, users and roles are in
/// memory.
pub struct Restored {
    /// The timeline.
    pub timeline: u32,
    /// The point.
    pub reached: Reached,
    /// The full backup that it begins with.
    pub backup: BackupInfo,
    /// Newer full backups that are damaged.
    pub skipped: Vec<ArchiveError>,
    database: Database<File>,
    records: Spool<(Revision, Record)>,
    authors: Spool<Authorship>,
    metadata: SharedMetadata,
    compacted: i64,
    times: Times,
    lineage: Option<Lineage>,
}

/// The last of these timelines that had begun by a point.
pub fn timeline_for(timelines: &[Timeline], point: Point) -> Option<&Timeline> {
    timelines
        .iter()
        .rfind(|timeline| has_begun(timeline, point))
}

fn has_begun(timeline: &Timeline, point: Point) -> bool {
    let is_unknown =
        !timeline.problems.is_empty() && timeline.whole_from() == timeline.backups.len();
    is_unknown
        || timeline
            .backups
            .iter()
            .any(|backup| point.follows(timeline, backup))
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
        let timeline = timeline_for(timelines, point).ok_or_else(|| self.too_early(timelines))?;
        let mut others = timelines.iter().filter(|other| has_begun(other, point));
        if let Some(rival) = others.find(|other| timeline.rivals.contains(&other.number)) {
            let one = rival.number.min(timeline.number);
            let other = rival.number.max(timeline.number);
            return Err(ArchiveError::NoPoint(format!(
                "timelines {one} and {other} belong to different lineages that both continued, such as production and a test \
                 restore: choose one with --timeline"
            )));
        }
        let restored = self.restore_in(timeline, point, dir, progress).await?;
        let restored = restored.ok_or_else(|| self.too_early(timelines))?;
        let Point::Time(unix_ms) = point else {
            return Ok(restored);
        };
        match Interval::after(timeline, &restored, unix_ms, timelines) {
            Some(interval) => Ok(interval
                .restore(self, dir, progress)
                .await?
                .unwrap_or(restored)),
            None => Ok(restored),
        }
    }

    /// From the latest full backup of a timeline that is intact. `None` if it has none that early.
    async fn restore_in(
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
            .filter(|backup| point.follows(timeline, backup))
        {
            match self
                .restore_from(timeline, backup, point, dir, progress)
                .await
            {
                Err(damage @ ArchiveError::Damaged { .. }) => skipped.push(damage),
                restored => {
                    return restored.map(|restored| {
                        Some(Restored {
                            skipped,
                            ..restored
                        })
                    });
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

    fn too_early(&self, timelines: &[Timeline]) -> ArchiveError {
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
    /// [`ArchiveError::Damaged`] if that backup is; otherwise as [`Archive::restore`].
    pub async fn restore_from(
        &self,
        timeline: &Timeline,
        backup: &BackupInfo,
        point: Point,
        dir: &Path,
        progress: Progress<'_>,
    ) -> Result<Restored, ArchiveError> {
        let downloaded = |bytes| progress("reading the full backup", bytes, backup.bytes);
        let database = self.get_backup(backup, dir, &downloaded).await?;
        let mut times = Times::of(timeline);
        times.neighbours[0] = Some((backup.position.revision, backup.unix_ms));
        let mut restored = Restored {
            times,
            lineage: timeline.lineage().cloned(),
            timeline: timeline.number,
            reached: backup.reached(),
            backup: backup.clone(),
            skipped: Vec::new(),
            metadata: SharedMetadata::of(blocking(|| database.metadata())?),
            compacted: database.compacted()?,
            database,
            records: Spool::new(dir)?,
            authors: Spool::new(dir)?,
        };
        let obstacle = match self.replay(timeline, &mut restored, point, progress).await {
            // The segments that this backup refers to were lost, and written again. An earlier
            // backup leads to them.
            Err(ArchiveError::Damaged { why, .. })
                if why == UNLINKED && restored.reached == backup.reached() =>
            {
                return Err(self.damaged(&backup.name, "follows a segment that is gone"));
            }
            Err(damage @ ArchiveError::Damaged { .. }) => Some(damage.to_string()),
            gap => gap?.filter(|_| !matches!(point, Point::UpTo(_))),
        };
        let obstacle = match point {
            // Only changes of leases and users can be behind it.
            Point::Revision(revision) | Point::UpTo(revision)
                if revision == restored.reached.revision =>
            {
                None
            }
            Point::Revision(_) => {
                obstacle.or(Some("the archive ends before that revision".to_owned()))
            }
            Point::Newest | Point::Time(_) | Point::UpTo(_) => obstacle,
        };
        if let Some(why) = obstacle {
            return Err(ArchiveError::NoPoint(format!(
                "{why}: the last point that can be reached is {}",
                restored.reached
            )));
        }
        if let Point::Time(unix_ms) = point {
            restored.times.check(unix_ms, restored.reached.revision)?;
        }
        Ok(restored)
    }

    /// Adds segments up to the point. Returns the gap that is in the way, if there is one.
    async fn replay(
        &self,
        timeline: &Timeline,
        restored: &mut Restored,
        point: Point,
        progress: Progress<'_>,
    ) -> Result<Option<String>, ArchiveError> {
        let BackupInfo {
            after,
            position,
            mut span,
            ..
        } = restored.backup;
        let mut log = self.log_after(timeline.number, &restored.backup);
        log.objects.clone_from(&timeline.objects);
        let later = timeline.objects.iter().filter(|object| object.last > after);
        let mut bytes = 0;
        let total = later.map(|object| object.bytes).sum();
        // An archive that is being written has no end.
        let end = timeline.objects.last().map_or(0, |object| object.last);
        for sequence in after + 1..=end {
            // The segment was in the listing, so a missing one has been deleted since.
            let missing = || self.damaged(&name_of(timeline.number, sequence, end), "is missing");
            let segment = log.next().await?.ok_or_else(missing)?;
            let next = segment.header.reached();
            // A backup that was taken just after a gap bridges it.
            if std::mem::replace(&mut span, segment.header.span) != span
                && next.revision > restored.reached.revision
            {
                let is_needed = !(restored.backup.unix_ms..=restored.reached.unix_ms)
                    .contains(&point.bounds().1);
                return Ok(is_needed.then(|| {
                    format!(
                        "the changes before {next} were compacted before they could be uploaded"
                    )
                }));
            }
            if blocking(|| restored.add(self, &segment, position, point))? {
                break;
            }
            bytes += segment.bytes.len() as u64;
            progress("reading changes", bytes, total);
        }
        Ok(None)
    }
}

impl Restored {
    /// Adds what a segment has between the backup and the point. Returns whether it goes beyond the
    /// point.
    fn add(
        &mut self,
        archive: &Archive,
        segment: &crate::Segment,
        known: Position,
        point: Point,
    ) -> Result<bool, ArchiveError> {
        let mut changes = archive.unpack(segment)?;
        changes.skip_through(known);
        let (revision, unix_ms) = point.bounds();
        let is_beyond = self.times.end_at(&mut changes, revision, unix_ms);
        self.metadata
            .apply(&changes)
            .map_err(|error| archive.damaged("", format!("has an invalid segment: {error}")))?;
        self.records.extend(&changes.records)?;
        self.authors.extend(&changes.authors)?;
        let last_ms = changes
            .authors
            .last()
            .map(|last| self.times.settle((last.revision, last.unix_ms)));
        // A standby uploads a revision when it gets it, and the primary may have had later ones by
        // then.
        let is_complete = !is_beyond && segment.header.source.is_none();
        let complete_ms = is_complete.then(|| {
            self.times
                .settle((changes.to.revision, segment.header.unix_ms))
                .min(unix_ms)
        });
        self.reached = Reached {
            revision: self.reached.revision.max(changes.to.revision),
            unix_ms: self
                .reached
                .unix_ms
                .max(complete_ms.or(last_ms).unwrap_or(0)),
        };
        if !is_beyond && changes.compacted <= self.reached.revision {
            self.compacted = self.compacted.max(changes.compacted);
        }
        Ok(is_beyond)
    }

    /// The records of the full backup, in order. Some may be compacted.
    pub fn backup_records(&self) -> impl Iterator<Item = Result<(Revision, Record), ArchiveError>> {
        self.database.records().map(|record| Ok(record?))
    }

    /// All records, in order. The last one of each key says what it is at the point.
    pub fn records(&self) -> impl Iterator<Item = Result<(Revision, Record), ArchiveError>> {
        self.backup_records()
            .chain(self.records.items().map(|record| Ok(record?)))
    }

    /// The history that a cluster continues if it is restored from this state.
    #[doc(hidden)]
    pub fn parent(&self) -> Parent {
        Parent {
            lineage: self.lineage.clone(),
            revision: self.reached.revision,
        }
    }

    /// Leases, users and roles.
    pub fn metadata(&self) -> &SharedMetadata {
        &self.metadata
    }

    /// The authors, in the groups that a backup has.
    fn authors(&self) -> impl Iterator<Item = Result<Vec<Authorship>, ArchiveError>> {
        let earlier = self.database.authors().map(|group| Ok(group?));
        let later = self.authors.items().map(|one| Ok(vec![one?]));
        let mut all = earlier.chain(later).peekable();
        std::iter::from_fn(move || {
            let mut group: Vec<Authorship> = match all.next()? {
                Ok(group) => group,
                error => return Some(error),
            };
            let number = group.first().map(Authorship::group);
            while let Some(Ok(mut more)) = all.next_if(
                |next| matches!(next, Ok(more) if more.first().map(Authorship::group) == number),
            ) {
                group.append(&mut more);
            }
            Some(Ok(group))
        })
    }

    /// Writes the state as a backup in etcd's format. The same point gives the same bytes, so each
    /// member can restore it by itself.
    ///
    /// # Errors
    /// [`ArchiveError::Io`], [`ArchiveError::Backup`].
    pub fn write(&self, mut out: impl Write, progress: Progress<'_>) -> Result<(), ArchiveError> {
        self.write_to(&mut out, progress)
    }

    /// Not generic, so that it is compiled here: the command line is optimized for size.
    fn write_to(&self, out: &mut dyn Write, progress: Progress<'_>) -> Result<(), ArchiveError> {
        let state = etcd::State {
            compacted: self.compacted,
            applied: (self.backup.position.index, 0),
            metadata: self.metadata.entries(),
        };
        let mut bytes = 0;
        let mut written = Ok(());
        etcd::write_with_authors(
            &state,
            || self.records(),
            || self.authors(),
            &mut |piece, left| {
                bytes += piece.len() as u64;
                progress("writing", bytes, bytes + left);
                written = out.write_all(&piece);
                written.is_ok()
            },
        )?;
        Ok(written.and_then(|()| out.flush())?)
    }
}
