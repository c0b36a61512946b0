//! Keeps an archive small: merges segments, and deletes what no point within the retention needs.

use std::time::Duration;

use crate::{
    Archive, ArchiveError, BackupInfo, Head, Timeline,
    backup::{ALTERED, INFO},
    log::{LogObject, SEGMENTS_MAX, cover, name_of},
};

/// The number of objects merged into one of the next level. With two levels, an hour of segments
/// leaves at most about 70 objects.
const FAN_IN: usize = 32;
/// Objects of this size are left alone, and merging makes none larger than four times that. They
/// are read into memory.
const FULL_BYTES: u64 = 8 << 20;
/// An upload without a description is given up after this time.
const UNFINISHED_FOR: Duration = Duration::from_secs(24 * 3600);
/// The clock of a node may be this far ahead of the object store's before the retention goes by the
/// latter.
const AHEAD_MAX: Duration = Duration::from_secs(600);

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn level(object: &LogObject) -> usize {
    match (object.last - object.first + 1) as usize {
        _ if object.bytes >= FULL_BYTES => 2,
        ..FAN_IN => 0,
        segments if segments < FAN_IN * FAN_IN => 1,
        _ => 2,
    }
}

/// The next objects to merge. The newest one is never among them: a late writer must find its name
/// taken.
fn to_merge(objects: &[LogObject]) -> Option<&[LogObject]> {
    let mut rest = &objects[..objects.len().saturating_sub(1)];
    while let Some(run) = rest
        .chunk_by(|a, b| level(a) == level(b) && b.first <= a.last + 1)
        .next()
    {
        rest = &rest[run.len()..];
        let mut bytes = 0;
        let fits = |object: &&LogObject| {
            bytes += object.bytes;
            bytes <= 4 * FULL_BYTES && object.last - run[0].first < SEGMENTS_MAX
        };
        let count = run.iter().take(FAN_IN).take_while(fits).count();
        let cannot_grow = count < run.len()
            || rest
                .first()
                .is_some_and(|next| level(next) > level(&run[0]));
        if level(&run[0]) < 2 && count > 1 && (count == FAN_IN || cannot_grow) {
            return Some(&run[..count]);
        }
    }
    None
}

/// The timeline of `head`. If the archive was emptied, another cluster may have begun one with the
/// same number.
fn own_timeline<'a>(timelines: &'a [Timeline], head: &Head) -> Option<&'a Timeline> {
    let timeline = timelines
        .iter()
        .find(|timeline| timeline.number == head.timeline)?;
    let lineages = timeline.lineage().zip(head.header.lineage());
    lineages
        .is_none_or(|(stored, written)| stored.id == written.id)
        .then_some(timeline)
}

/// The objects that are past the retention period.
struct Expiry<'a> {
    /// The full backup that supersedes the expired objects.
    kept: &'a BackupInfo,
    backups: &'a [BackupInfo],
    objects: Vec<LogObject>,
    timelines: Vec<u32>,
}

impl<'a> Expiry<'a> {
    /// Returns `None` if nothing has expired.
    fn of(
        timelines: &'a [Timeline],
        head: &Head,
        now_ms: u64,
        retention: Duration,
    ) -> Option<Expiry<'a>> {
        let own = own_timeline(timelines, head)?;
        let before_ms = now_ms.saturating_sub(ms(retention));
        let is_old = |backup: &BackupInfo| {
            head.header
                .clock
                .monotonic_time_ms((backup.position.revision, backup.unix_ms), now_ms)
                <= before_ms
        };
        let at = own
            .backups
            .iter()
            .rposition(|backup| backup.is_present() && is_old(backup))?;
        let needed = own.backups[at..].iter().map(|backup| backup.after).min()?;
        // Another timeline may have what this one has lost.
        let is_primary = head.header.source.is_none() && own.whole_from() <= at;
        // A cluster that has missed a promotion runs on older disks, and lacks what the promoted
        // cluster wrote.
        let is_continued = |other: &Timeline| {
            planted!("practice-restore-takes-over" => return true);
            other
                .lineage()
                .zip(own.lineage())
                .is_some_and(|(other, own)| {
                    other.id == own.id && other.promotions <= own.promotions
                })
        };
        let has_ended = |other: &&Timeline| {
            let is_over = other.head.as_ref().is_some_and(|end| {
                end.unix_ms < before_ms && end.to.revision <= own.backups[at].position.revision
            });
            is_primary && other.number != own.number && is_continued(other) && is_over
        };
        let expiry = Expiry {
            kept: &own.backups[at],
            backups: &own.backups[..at],
            objects: own
                .objects
                .iter()
                .filter(|object| object.last < needed)
                .copied()
                .collect(),
            timelines: timelines
                .iter()
                .filter(has_ended)
                .map(|other| other.number)
                .collect(),
        };
        (at > 0 || !expiry.objects.is_empty() || !expiry.timelines.is_empty()).then_some(expiry)
    }
}

impl Archive {
    /// Merges small objects of a timeline.
    ///
    /// # Errors
    /// [`ArchiveError::Store`], [`ArchiveError::Damaged`].
    pub async fn merge(&self, timeline: u32) -> Result<(), ArchiveError> {
        self.merge_from(timeline, &mut 0).await
    }

    /// Like [`Archive::merge`], from a segment on. After damage, that is the first segment behind
    /// it.
    #[doc(hidden)]
    pub async fn merge_from(&self, timeline: u32, from: &mut u64) -> Result<(), ArchiveError> {
        let (mut objects, mut spare) = cover(self.log_objects(timeline, 0).await?);
        objects.retain(|object| object.first >= *from);
        loop {
            for whole in &objects {
                let parts = spare.extract_if(.., |part| {
                    whole.first <= part.first && part.last <= whole.last
                });
                let names: Vec<String> = parts.map(|part| part.name(timeline)).collect();
                if !names.is_empty() {
                    planted!("conflict-counts-as-stored" => self.delete(names.clone()).await?);
                    self.join(timeline, &[*whole], from).await?;
                    self.delete(names).await?;
                }
            }
            let Some(run) = to_merge(&objects) else {
                return Ok(());
            };
            let first = run[0].first;
            let last = run[run.len() - 1].last;
            let merged = self.join(timeline, run, from).await?;
            let bytes = merged.len() as u64;
            // If the object exists, an earlier leader has merged the same segments.
            self.create(&name_of(timeline, first, last), merged.into())
                .await?;
            objects.push(LogObject { first, last, bytes });
            (objects, spare) = cover(objects);
        }
    }

    /// Reads and checks the segments of these very objects. After damage, `intact_from` is the
    /// first segment behind it.
    async fn join(
        &self,
        timeline: u32,
        objects: &[LogObject],
        intact_from: &mut u64,
    ) -> Result<Vec<u8>, ArchiveError> {
        let mut log = self.log(timeline, objects[0].first);
        let mut joined = Vec::new();
        for object in objects {
            let read = async {
                log.open(*object).await?;
                while let Some(segment) = log.next_in_object()? {
                    joined.extend_from_slice(&segment.bytes);
                }
                Ok(())
            };
            if let Err(error) = read.await {
                // Another leader may have merged it meanwhile.
                let is_lost = matches!(error, ArchiveError::Damaged { .. })
                    && cover(self.log_objects(timeline, object.first).await?)
                        .0
                        .contains(object);
                if is_lost {
                    *intact_from = object.last + 1;
                    return Err(error);
                }
                return Err(ArchiveError::Store(error.to_string()));
            }
        }
        Ok(joined)
    }

    /// Deletes what no point since `retention` ago needs: in the timeline of `head`, everything
    /// before the last full backup that is older, and then also other timelines of the same history
    /// that have ended before that time.
    ///
    /// # Errors
    /// [`ArchiveError::Store`]; [`ArchiveError::Damaged`] if what is to stay cannot be read.
    pub async fn expire(
        &self,
        head: &Head,
        now_ms: u64,
        retention: Duration,
    ) -> Result<(), ArchiveError> {
        let timelines = self.timelines().await?;
        // A backup without a description may also have lost it, and be the only one.
        if own_timeline(&timelines, head)
            .is_some_and(|own| own.backups.iter().any(BackupInfo::is_present))
        {
            self.delete_unfinished(head.timeline, now_ms.saturating_sub(ms(UNFINISHED_FOR)))
                .await?;
        }
        if Expiry::of(&timelines, head, now_ms, retention).is_none() {
            return Ok(());
        }
        // A clock that is far ahead would take all but the newest backup for old.
        let store_ms = self
            .store_time(&format!("{:04}/clock", head.timeline))
            .await?;
        let now_ms = now_ms.min(store_ms.saturating_add(ms(AHEAD_MAX)));
        let Some(expiry) = Expiry::of(&timelines, head, now_ms, retention) else {
            return Ok(());
        };
        if self
            .read_parts(&expiry.kept.name, expiry.kept.bytes, |_| Ok(()))
            .await?
            != expiry.kept.hash
        {
            return Err(self.damaged(&expiry.kept.name, ALTERED));
        }
        // Delete the descriptions first, so that none refers to a deleted backup.
        self.delete(expiry.backups.iter().map(BackupInfo::info_name).collect())
            .await?;
        self.delete(expiry.backups.iter().map(|old| old.name.clone()).collect())
            .await?;
        self.delete(
            expiry
                .objects
                .iter()
                .map(|old| old.name(head.timeline))
                .collect(),
        )
        .await?;
        for number in expiry.timelines {
            // Keep the `successor` object, which fences the timeline's cluster if it returns.
            for folder in ["backup", "log"].map(|folder| format!("{number:04}/{folder}")) {
                let objects = self.list(&folder, "0").await?;
                let names = objects
                    .iter()
                    .filter_map(|object| object.location.filename());
                self.delete(names.map(|name| format!("{folder}/{name}")).collect())
                    .await?;
            }
        }
        Ok(())
    }

    /// Deletes backups from before a time whose description was never written.
    async fn delete_unfinished(&self, timeline: u32, before_ms: u64) -> Result<(), ArchiveError> {
        let folder = format!("{timeline:04}/backup");
        let objects = self.list(&folder, "0").await?;
        let names: Vec<&str> = objects
            .iter()
            .filter_map(|object| object.location.filename())
            .collect();
        let is_described = |name: &str| {
            name.split_once('.')
                .is_none_or(|(stem, _)| names.contains(&&*format!("{stem}{INFO}")))
        };
        let unfinished = objects.iter().filter_map(|object| {
            let is_old = u64::try_from(object.last_modified.timestamp_millis())
                .is_ok_and(|at| at < before_ms);
            let name = object
                .location
                .filename()
                .filter(|name| is_old && !is_described(name))?;
            Some(format!("{folder}/{name}"))
        });
        self.delete(unfinished.collect()).await
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The objects after these segments, and the most that there were, if merging runs after every
    /// twentieth.
    fn merged(sizes: impl Iterator<Item = u64>) -> (Vec<LogObject>, usize) {
        let mut objects = Vec::new();
        let mut most = 0;
        for (bytes, first) in sizes.zip(0..) {
            objects.push(LogObject {
                first,
                last: first,
                bytes,
            });
            most = most.max(objects.len());
            while let Some(run) = to_merge(&objects).filter(|_| first % 20 == 0) {
                let bytes = run.iter().map(|object| object.bytes).sum();
                let first = run[0].first;
                let last = run[run.len() - 1].last;
                objects.push(LogObject { first, last, bytes });
                objects = cover(objects).0;
            }
        }
        (objects, most)
    }

    #[test]
    fn an_hour_of_a_hundred_writes_a_second_leaves_few_objects() {
        for bytes in [500, 5_000, 25_000, 100_000] {
            let (_, most) = merged(std::iter::repeat_n(bytes, 4_500));
            assert!(most < 95, "{most} objects with segments of {bytes} bytes");
        }
    }

    proptest! {
        #[test]
        fn merging_keeps_every_segment_and_the_name_of_the_newest(sizes in prop::collection::vec(prop_oneof![20 => 1..1000_u64, 1 => 1..20_u64 << 20], 1..400)) {
            let (objects, _) = merged(sizes.iter().copied());
            prop_assert!(objects.iter().flat_map(|object| object.first..=object.last).eq(0..sizes.len() as u64));
            prop_assert_eq!(objects[objects.len() - 1].first, sizes.len() as u64 - 1);
            prop_assert!(objects.iter().all(|object| object.bytes <= 4 * FULL_BYTES));
        }
    }
}
