//! Keeps an archive small: merges segments, and deletes what no point within the retention needs.

use std::time::Duration;

use crate::{
    Archive, ArchiveError, Head,
    backup::INFO,
    log::{LogObject, SEGMENTS_MAX, cover, name_of},
};

/// So many objects of one level become one of the next. With two levels, an hour of segments leaves about 70 objects at most.
const FAN_IN: usize = 32;
/// Objects of this size are left alone, and merging makes none larger than four times that. They are read into memory.
const FULL_BYTES: u64 = 8 << 20;
/// An upload without a description is given up after this time.
const UNFINISHED_FOR: Duration = Duration::from_secs(24 * 3600);

fn level(object: &LogObject) -> usize {
    match (object.last - object.first + 1) as usize {
        _ if object.bytes >= FULL_BYTES => 2,
        ..FAN_IN => 0,
        segments if segments < FAN_IN * FAN_IN => 1,
        _ => 2,
    }
}

/// The next objects to merge. The newest one is never among them: a late writer must find its name taken.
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
        let cannot_grow = count < run.len() || rest.first().is_some_and(|next| level(next) > level(&run[0]));
        if level(&run[0]) < 2 && count > 1 && (count == FAN_IN || cannot_grow) {
            return Some(&run[..count]);
        }
    }
    None
}

impl Archive {
    /// Merges small objects of a timeline.
    ///
    /// # Errors
    /// [`ArchiveError::Store`], [`ArchiveError::Damaged`].
    pub async fn merge(&self, timeline: u32) -> Result<(), ArchiveError> {
        let (mut objects, mut spare) = cover(self.log_objects(timeline, 0).await?);
        loop {
            self.delete(spare.iter().map(|object| object.name(timeline)).collect())
                .await?;
            let Some(&[LogObject { first, .. }, .., LogObject { last, .. }]) = to_merge(&objects) else {
                return Ok(());
            };
            let (mut log, mut merged) = (self.log(timeline, first), Vec::new());
            log.objects.clone_from(&objects);
            for sequence in first..=last {
                let missing = || self.damaged(&name_of(timeline, sequence, sequence), "is missing");
                merged.extend_from_slice(&log.next().await?.ok_or_else(missing)?.bytes);
            }
            let bytes = merged.len() as u64;
            // If it exists, an earlier leader has merged the same.
            self.create(&name_of(timeline, first, last), merged.into())
                .await?;
            objects.push(LogObject { first, last, bytes });
            (objects, spare) = cover(objects);
        }
    }

    /// Deletes what no point since `retention` ago needs: in the timeline of `head`, everything before the last full backup that is
    /// older, and then also earlier timelines that have ended before that time.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn expire(&self, head: &Head, now_ms: u64, retention: Duration) -> Result<(), ArchiveError> {
        let ago = |time: Duration| now_ms.saturating_sub(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        let (backups, problems) = self.backups(head.timeline).await?;
        // An older backup must not go if the one that is to replace it is gone.
        let kept = backups
            .iter()
            .rposition(|backup| backup.unix_ms <= ago(retention));
        let Some(kept) = kept.filter(|_| problems.is_empty()) else {
            return Ok(());
        };
        if self.size_of(&backups[kept].name).await? != Some(backups[kept].bytes) {
            return Err(self.damaged(&backups[kept].name, "is missing or truncated"));
        }
        // Descriptions first, so that none names what is gone.
        self.delete(backups[..kept].iter().map(|old| old.info_name()).collect())
            .await?;
        self.delete(backups[..kept].iter().map(|old| old.name.clone()).collect())
            .await?;
        let needed = backups[kept..]
            .iter()
            .map(|backup| backup.after)
            .min()
            .unwrap_or(0);
        let objects = self.log_objects(head.timeline, 0).await?;
        let old = objects.iter().filter(|object| object.last < needed);
        self.delete(old.map(|object| object.name(head.timeline)).collect())
            .await?;
        self.delete_unfinished(head.timeline, ago(UNFINISHED_FOR)).await?;
        for number in self.timeline_numbers().await? {
            if number < head.timeline
                && self
                    .timeline(number)
                    .await?
                    .head
                    .is_some_and(|end| end.unix_ms < ago(retention))
            {
                // Its successor stays, in case its cluster returns.
                for folder in ["backup", "log"].map(|folder| format!("{number:04}/{folder}")) {
                    let objects = self.list(&folder, "0").await?;
                    let names = objects.iter().filter_map(|object| object.location.filename());
                    self.delete(names.map(|name| format!("{folder}/{name}")).collect())
                        .await?;
                }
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
            let is_old =
                u64::try_from(object.last_modified.timestamp_millis()).is_ok_and(|at| at < before_ms);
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

    /// The objects after these segments, and the most that there were, if merging runs after every twentieth.
    fn merged(sizes: impl Iterator<Item = u64>) -> (Vec<LogObject>, usize) {
        let (mut objects, mut most) = (Vec::new(), 0);
        for (bytes, first) in sizes.zip(0..) {
            objects.push(LogObject {
                first,
                last: first,
                bytes,
            });
            most = most.max(objects.len());
            while let Some(run) = to_merge(&objects).filter(|_| first % 20 == 0) {
                let bytes = run.iter().map(|object| object.bytes).sum();
                let (first, last) = (run[0].first, run[run.len() - 1].last);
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
