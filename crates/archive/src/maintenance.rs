//! Keeps an archive small: merges segments, and deletes what no point within the retention needs.
//!
//! Each full backup has a description in a separate object.

use std::time::Duration;

use crate::{
    Archive, ArchiveError, BackupInfo, Head, Timeline,
    backup::{HASH_MISMATCH, INFO_SUFFIX},
    log::{
        LogObject, SEGMENTS_PER_OBJECT_MAX, log_object_name, split_redundant, without_redundant,
    },
};

/// The number of objects merged into one of the next level. With two levels, an hour of segments
/// leaves at most about 70 objects.
const FAN_IN: usize = 32;
/// Objects of this level are not merged further.
const TOP_LEVEL: usize = 2;
/// Objects of at least this size are not merged further.
const FULL_OBJECT_BYTES: u64 = 8 << 20;
/// Limits the result of a merge, because objects are read into memory.
const MERGED_OBJECT_BYTES_MAX: u64 = 4 * FULL_OBJECT_BYTES;
/// A backup that still has no description after this time is deleted as a failed upload.
const UNFINISHED_UPLOAD_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// If a node's clock is further ahead of the object store's than this, expiry uses the store's time
/// plus this margin.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(600);

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// How far an object has been merged: 0 for fewer than `FAN_IN` segments, 1 for fewer than its
/// square, and `TOP_LEVEL` for more, or if the object is already large.
fn merge_level(object: &LogObject) -> usize {
    match (object.last - object.first + 1) as usize {
        _ if object.bytes >= FULL_OBJECT_BYTES => TOP_LEVEL,
        ..FAN_IN => 0,
        segments if segments < FAN_IN * FAN_IN => 1,
        _ => TOP_LEVEL,
    }
}

/// The next objects to merge. The newest one is never merged, so that a deposed leader that uploads
/// a segment with the same name gets a conflict.
fn next_merge_run(objects: &[LogObject]) -> Option<&[LogObject]> {
    let mut rest = &objects[..objects.len().saturating_sub(1)];
    // A run is a sequence of adjacent objects of one level.
    while let Some(run) = rest
        .chunk_by(|a, b| merge_level(a) == merge_level(b) && b.first <= a.last + 1)
        .next()
    {
        rest = &rest[run.len()..];

        let mut bytes = 0;
        let mergeable_count = run
            .iter()
            .take(FAN_IN)
            .take_while(|object| {
                bytes += object.bytes;
                bytes <= MERGED_OBJECT_BYTES_MAX
                    && object.last - run[0].first < SEGMENTS_PER_OBJECT_MAX
            })
            .count();

        // Fewer than `FAN_IN` objects are merged only if waiting cannot add any: the run has
        // reached a limit, or an object of a higher level follows it.
        let level = merge_level(&run[0]);
        let has_reached_limit = mergeable_count < run.len();
        let precedes_higher_level = rest.first().is_some_and(|next| merge_level(next) > level);
        let is_ready = mergeable_count == FAN_IN || has_reached_limit || precedes_higher_level;
        if level < TOP_LEVEL && mergeable_count > 1 && is_ready {
            return Some(&run[..mergeable_count]);
        }
    }
    None
}

/// The timeline of `head`. If the archive was emptied, another cluster may have begun one with the
/// same number.
fn find_timeline<'a>(timelines: &'a [Timeline], head: &Head) -> Option<&'a Timeline> {
    let timeline = timelines
        .iter()
        .find(|timeline| timeline.number == head.timeline)?;

    match (timeline.lineage(), head.header.lineage()) {
        (Some(stored), Some(expected)) if stored.id != expected.id => None,
        _ => Some(timeline),
    }
}

/// Whether `current` continues the history of `other`. If `current` counts fewer promotions, its
/// cluster runs on disks from before a promotion, and lacks the writes of the promoted cluster.
fn is_continuation(current: &Timeline, other: &Timeline) -> bool {
    test_only_bug!("practice-restore-takes-over" => return true);
    let (Some(current), Some(other)) = (current.lineage(), other.lineage()) else {
        return false;
    };
    other.id == current.id && other.promotions <= current.promotions
}

/// The objects that are past the retention period.
struct ExpiredObjects<'a> {
    /// The full backup that supersedes the expired objects.
    oldest_retained_backup: &'a BackupInfo,
    backups: &'a [BackupInfo],
    objects: Vec<LogObject>,
    timelines: Vec<u32>,
}

impl<'a> ExpiredObjects<'a> {
    /// Returns `None` if nothing has expired.
    fn find(
        timelines: &'a [Timeline],
        head: &Head,
        now_ms: u64,
        retention: Duration,
    ) -> Option<ExpiredObjects<'a>> {
        let current = find_timeline(timelines, head)?;
        let cutoff_ms = now_ms.saturating_sub(saturating_millis(retention));
        // The newest backup from before the cutoff stays, because the oldest retained point is
        // restored from it.
        let oldest_retained_index = current.backups.iter().rposition(|backup| {
            let revision_time = (backup.position.revision, backup.unix_ms);
            // A backup is present if its object exists and has the right size.
            backup.is_present()
                && head.header.clock.monotonic_time_ms(revision_time, now_ms) <= cutoff_ms
        })?;
        let (backups, retained) = current.backups.split_at(oldest_retained_index);
        let oldest_retained_backup = &retained[0];

        // `after` is the number of a segment that the backup contains completely.
        let first_needed = retained.iter().map(|backup| backup.after).min()?;
        let objects: Vec<LogObject> = current
            .objects
            .iter()
            .filter(|object| object.last < first_needed)
            .copied()
            .collect();

        // Other timelines expire only if a primary writes this one, and none of its retained
        // objects is missing. Otherwise they may have data that this one lacks.
        let is_primary = head.header.source.is_none();
        let is_intact = current.first_intact_backup_index() <= oldest_retained_index;
        let mut expired_timelines = Vec::new();
        for other in timelines {
            let ended_before_retention = other.head.as_ref().is_some_and(|end| {
                end.unix_ms < cutoff_ms
                    && end.to.revision <= oldest_retained_backup.position.revision
            });
            if is_primary
                && is_intact
                && other.number != current.number
                && is_continuation(current, other)
                && ended_before_retention
            {
                expired_timelines.push(other.number);
            }
        }

        if backups.is_empty() && objects.is_empty() && expired_timelines.is_empty() {
            return None;
        }
        Some(ExpiredObjects {
            oldest_retained_backup,
            backups,
            objects,
            timelines: expired_timelines,
        })
    }
}

impl Archive {
    /// Merges small objects of a timeline.
    ///
    /// # Errors
    /// [`ArchiveError::Store`], [`ArchiveError::Damaged`].
    pub async fn merge(&self, timeline: u32) -> Result<(), ArchiveError> {
        let mut intact_from = 0;
        self.merge_from(timeline, &mut intact_from).await
    }

    /// Like [`Archive::merge`], but skips the segments before the number `intact_from`. If it finds
    /// damage, it advances `intact_from` past it, so that the next call can merge the rest.
    pub async fn merge_from(
        &self,
        timeline: u32,
        intact_from: &mut u64,
    ) -> Result<(), ArchiveError> {
        let first_segment = 0;
        // An object is redundant if a merged object also contains its segments.
        let (mut objects, mut redundant) =
            split_redundant(self.list_log_objects(timeline, first_segment).await?);
        objects.retain(|object| object.first >= *intact_from);

        loop {
            // Delete the parts of each merged object, after verifying that it can be read.
            for object in &objects {
                let parts = redundant.extract_if(.., |part| {
                    object.first <= part.first && part.last <= object.last
                });
                let names: Vec<String> = parts.map(|part| part.name(timeline)).collect();
                if !names.is_empty() {
                    test_only_bug!("conflict-counts-as-stored" => self.delete(names.clone()).await?);
                    self.read_and_concatenate(timeline, &[*object], intact_from)
                        .await?;
                    self.delete(names).await?;
                }
            }

            let Some(run) = next_merge_run(&objects) else {
                return Ok(());
            };
            let first = run[0].first;
            let last = run[run.len() - 1].last;
            let merged = self
                .read_and_concatenate(timeline, run, intact_from)
                .await?;
            let bytes = merged.len() as u64;

            // If the object exists, an earlier leader has merged the same segments.
            self.create_if_absent(&log_object_name(timeline, first, last), merged.into())
                .await?;
            objects.push(LogObject { first, last, bytes });
            (objects, redundant) = split_redundant(objects);
        }
    }

    /// Reads and verifies the segments of exactly these objects, even if others cover them. If an
    /// object is damaged, it sets `intact_from` to the first segment after that object.
    async fn read_and_concatenate(
        &self,
        timeline: u32,
        objects: &[LogObject],
        intact_from: &mut u64,
    ) -> Result<Vec<u8>, ArchiveError> {
        let mut log = self.log(timeline, objects[0].first);
        let mut contents = Vec::new();

        for object in objects {
            let read = async {
                log.open_object(*object).await?;
                while let Some(segment) = log.next_segment_in_object()? {
                    contents.extend_from_slice(&segment.bytes);
                }
                Ok(())
            };
            if let Err(error) = read.await {
                // The object is lost only if readers still use it. If another leader has merged it
                // meanwhile, the archive is intact, and only this attempt has failed.
                let is_lost = matches!(error, ArchiveError::Damaged { .. })
                    && without_redundant(self.list_log_objects(timeline, object.first).await?)
                        .contains(object);
                if is_lost {
                    *intact_from = object.last + 1;
                    return Err(error);
                }
                return Err(ArchiveError::Store(error.to_string()));
            }
        }
        Ok(contents)
    }

    /// Deletes the objects that are not needed to restore any point in the retention period. In the
    /// timeline of `head`, that is everything before the last full backup that precedes the period.
    /// Other timelines of the same history are deleted if they ended before the period.
    ///
    /// # Errors
    /// [`ArchiveError::Store`]; [`ArchiveError::Damaged`] if the oldest retained backup is damaged.
    pub async fn expire(
        &self,
        head: &Head,
        now_ms: u64,
        retention: Duration,
    ) -> Result<(), ArchiveError> {
        let timelines = self.timelines().await?;

        // A backup without a description may be complete, and have lost its description. So such
        // backups are deleted only if the timeline has a usable one.
        if find_timeline(&timelines, head)
            .is_some_and(|timeline| timeline.backups.iter().any(BackupInfo::is_present))
        {
            let cutoff_ms = now_ms.saturating_sub(saturating_millis(UNFINISHED_UPLOAD_TIMEOUT));
            self.delete_unfinished_backups(head.timeline, cutoff_ms)
                .await?;
        }

        // Reading the object store's clock costs a write, so first check by the local clock.
        if ExpiredObjects::find(&timelines, head, now_ms, retention).is_none() {
            return Ok(());
        }

        // If the local clock were far ahead, all backups but the newest would seem to have expired.
        // So the object store's clock limits the time that is used.
        let store_ms = self
            .fetch_store_time_ms(&format!("{:04}/clock", head.timeline))
            .await?;
        let now_ms = now_ms.min(store_ms.saturating_add(saturating_millis(CLOCK_SKEW_MAX)));
        let Some(expired) = ExpiredObjects::find(&timelines, head, now_ms, retention) else {
            return Ok(());
        };

        // Verify the backup that stays before deleting those that it replaces.
        let backup = expired.oldest_retained_backup;
        let hash = self
            .read_parts(&backup.name, backup.bytes, |_part| Ok(()))
            .await?;
        if hash != backup.hash {
            return Err(self.damage_error(&backup.name, HASH_MISMATCH));
        }

        // Delete the descriptions first, so that none refers to a deleted backup.
        self.delete(
            expired
                .backups
                .iter()
                .map(BackupInfo::info_object_name)
                .collect(),
        )
        .await?;
        self.delete(expired.backups.iter().map(|old| old.name.clone()).collect())
            .await?;
        self.delete(
            expired
                .objects
                .iter()
                .map(|old| old.name(head.timeline))
                .collect(),
        )
        .await?;

        for number in expired.timelines {
            // Keep the `successor` object, which fences the timeline's cluster if it returns.
            for prefix in ["backup", "log"].map(|prefix| format!("{number:04}/{prefix}")) {
                // Every name begins with a padded number, so all of them sort after this.
                let start_after = "0";
                let objects = self.list(&prefix, start_after).await?;
                let names = objects
                    .iter()
                    .filter_map(|object| object.location.filename());
                self.delete(names.map(|name| format!("{prefix}/{name}")).collect())
                    .await?;
            }
        }
        Ok(())
    }

    /// Deletes the backups that were uploaded before `before_ms` and have no description.
    async fn delete_unfinished_backups(
        &self,
        timeline: u32,
        before_ms: u64,
    ) -> Result<(), ArchiveError> {
        let prefix = format!("{timeline:04}/backup");
        let start_after = "0";
        let objects = self.list(&prefix, start_after).await?;
        let names: Vec<&str> = objects
            .iter()
            .filter_map(|object| object.location.filename())
            .collect();

        let mut unfinished = Vec::new();
        for object in &objects {
            let is_old = u64::try_from(object.last_modified.timestamp_millis())
                .is_ok_and(|modified_ms| modified_ms < before_ms);
            if is_old
                && let Some(name) = object.location.filename()
                && let Some((stem, _)) = name.split_once('.')
                && !names.contains(&format!("{stem}{INFO_SUFFIX}").as_str())
            {
                unfinished.push(format!("{prefix}/{name}"));
            }
        }
        self.delete(unfinished).await
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Uploads segments of these sizes, and merges after every twentieth. Returns the final
    /// objects, and the peak number of objects.
    fn simulate_merging(sizes: impl Iterator<Item = u64>) -> (Vec<LogObject>, usize) {
        let mut objects = Vec::new();
        let mut peak_count = 0;
        for (bytes, first) in sizes.zip(0..) {
            objects.push(LogObject {
                first,
                last: first,
                bytes,
            });
            peak_count = peak_count.max(objects.len());

            let is_merge_due = first % 20 == 0;
            while is_merge_due && let Some(run) = next_merge_run(&objects) {
                let bytes = run.iter().map(|object| object.bytes).sum();
                let first = run[0].first;
                let last = run[run.len() - 1].last;
                objects.push(LogObject { first, last, bytes });
                objects = without_redundant(objects);
            }
        }
        (objects, peak_count)
    }

    #[test]
    fn an_hour_of_a_hundred_writes_a_second_leaves_few_objects() {
        for bytes in [500, 5_000, 25_000, 100_000] {
            let (_, peak_count) = simulate_merging(std::iter::repeat_n(bytes, 4_500));
            assert!(
                peak_count < 95,
                "{peak_count} objects with segments of {bytes} bytes"
            );
        }
    }

    proptest! {
        #[test]
        fn merging_keeps_every_segment_and_the_name_of_the_newest(
            sizes in prop::collection::vec(
                prop_oneof![20 => 1..1000_u64, 1 => 1..20_u64 << 20],
                1..400,
            )
        ) {
            let (objects, _) = simulate_merging(sizes.iter().copied());

            let segments = objects.iter().flat_map(|object| object.first..=object.last);
            prop_assert!(segments.eq(0..sizes.len() as u64));
            prop_assert_eq!(objects[objects.len() - 1].first, sizes.len() as u64 - 1);
            prop_assert!(objects.iter().all(|object| object.bytes <= MERGED_OBJECT_BYTES_MAX));
        }
    }
}
