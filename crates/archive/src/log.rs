//! The objects that hold the segments of a timeline, and how they are read in order.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::{Archive, ArchiveError, Segment};

/// The error for an intact segment that breaks the hash chain.
pub(crate) const UNLINKED: &str = "does not continue the segment before it";

/// Maximum number of segments per object. Bounds how far before a wanted segment a reader must
/// start listing.
pub(crate) const SEGMENTS_MAX: u64 = 2048;
/// Listings made before an object counts as missing. During a merge, a listing can miss both the
/// merged object and its parts.
const LISTINGS_MAX: usize = 3;

/// An object with consecutive segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogObject {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) bytes: u64,
}

impl LogObject {
    pub(crate) fn name(&self, timeline: u32) -> String {
        name_of(timeline, self.first, self.last)
    }
}

pub(crate) fn name_of(timeline: u32, first: u64, last: u64) -> String {
    format!("{timeline:04}/log/{first:012}-{last:012}")
}

/// Splits objects into those that readers use, in order, and those whose segments another one has
/// as well.
pub(crate) fn cover(mut objects: Vec<LogObject>) -> (Vec<LogObject>, Vec<LogObject>) {
    objects.sort_by_key(|object| (object.first, Reverse(object.last)));
    let mut covered = None;
    objects.into_iter().partition(|object| {
        let is_new = covered < Some(object.last);
        covered = covered.max(Some(object.last));
        is_new
    })
}

/// The first segments that these objects lack after a segment: the first and the last of them.
pub(crate) fn hole_after(objects: &[LogObject], sequence: u64) -> Option<(u64, u64)> {
    let mut next = sequence + 1;
    objects.iter().find_map(|object| {
        let hole = (object.first > next).then(|| (next, object.first - 1));
        next = next.max(object.last + 1);
        hole
    })
}

impl Archive {
    /// The objects that have a segment, or later ones. There may be earlier ones among them.
    pub(crate) async fn log_objects(
        &self,
        timeline: u32,
        sequence: u64,
    ) -> Result<Vec<LogObject>, ArchiveError> {
        let after = format!("{:012}", sequence.saturating_sub(SEGMENTS_MAX));
        let listed = self.list(&format!("{timeline:04}/log"), &after).await?;
        let objects = listed.iter().filter_map(|meta| {
            let (first, last) = meta.location.filename()?.split_once('-')?;
            let first = first.parse().ok()?;
            let last = last.parse().ok()?;
            let bytes = meta.size;
            (first <= last).then_some(LogObject { first, last, bytes })
        });
        Ok(objects.collect())
    }

    /// Reads a timeline from a segment on.
    pub fn log(&self, timeline: u32, sequence: u64) -> LogReader {
        LogReader {
            archive: self.clone(),
            timeline,
            next: sequence,
            previous: None,
            objects: Vec::new(),
            open: None,
        }
    }

    /// Reads a timeline from a segment on that ends before a revision, or else from its beginning.
    /// Finds it by bisection.
    ///
    /// # Errors
    /// [`ArchiveError::Store`], [`ArchiveError::Damaged`].
    pub async fn log_before(
        &self,
        timeline: u32,
        revision: i64,
    ) -> Result<LogReader, ArchiveError> {
        let (objects, _) = cover(self.log_objects(timeline, 0).await?);
        let mut low = 0;
        let mut high = objects.len();
        while high - low > 1 {
            let middle = low.midpoint(high);
            match self.log(timeline, objects[middle].first).next().await? {
                Some(first) if first.header.to.revision < revision => low = middle,
                _ => high = middle,
            }
        }
        Ok(self.log(timeline, objects.get(low).map_or(0, |object| object.first)))
    }
}

/// Reads segments in order, and checks that each continues the one before it. Merging does not
/// disturb it.
pub struct LogReader {
    archive: Archive,
    timeline: u32,
    next: u64,
    /// The hash of the last segment.
    pub(crate) previous: Option<String>,
    pub(crate) objects: Vec<LogObject>,
    /// The object that is being read, and what is left of it.
    open: Option<(LogObject, Bytes)>,
}

impl LogReader {
    /// Whether a later segment is known to exist.
    pub fn has_more(&self) -> bool {
        self.objects
            .last()
            .is_some_and(|last| last.last >= self.next)
    }

    /// The next segment; `None` if there is none yet.
    ///
    /// # Errors
    /// [`ArchiveError::Damaged`] with the object that is missing, truncated or altered;
    /// [`ArchiveError::Store`].
    pub async fn next(&mut self) -> Result<Option<Segment>, ArchiveError> {
        if self
            .open
            .as_ref()
            .is_none_or(|(object, _)| object.last < self.next)
        {
            self.open = self.fetch().await?;
        }
        self.next_in_object()
    }

    /// Continues reading from exactly this object, even if another one has the same segments.
    pub(crate) async fn open(&mut self, object: LogObject) -> Result<(), ArchiveError> {
        let name = object.name(self.timeline);
        let bytes = self.archive.get(&name).await?;
        self.open = Some((
            object,
            bytes.ok_or_else(|| self.archive.damaged(&name, "is missing"))?,
        ));
        Ok(())
    }

    /// The next segment of the object that is open.
    pub(crate) fn next_in_object(&mut self) -> Result<Option<Segment>, ArchiveError> {
        let Some((object, mut rest)) = self
            .open
            .take()
            .filter(|(object, _)| object.last >= self.next)
        else {
            return Ok(None);
        };
        let damaged = |why| self.archive.damaged(&object.name(self.timeline), why);
        let mut segment = Segment::take(&mut rest).map_err(damaged)?;
        while segment.header.sequence < self.next {
            segment = Segment::take(&mut rest).map_err(damaged)?;
        }
        let is_linked = self
            .previous
            .as_ref()
            .is_none_or(|hash| *hash == segment.header.previous);
        if segment.header.sequence != self.next || !is_linked {
            return Err(damaged(UNLINKED));
        }
        self.next += 1;
        self.previous = Some(segment.hash.clone());
        self.open = Some((object, rest));
        Ok(Some(segment))
    }

    async fn fetch(&mut self) -> Result<Option<(LogObject, Bytes)>, ArchiveError> {
        let next = self.next;
        for attempt in 0..=LISTINGS_MAX {
            if attempt > 0 {
                self.objects = cover(self.archive.log_objects(self.timeline, next).await?).0;
            }
            let reaches = self.objects.partition_point(|object| object.last < next);
            match self.objects.get(reaches) {
                None if attempt > 0 => return Ok(None),
                Some(&object) if object.first <= next => {
                    if let Some(bytes) = self.archive.get(&object.name(self.timeline)).await? {
                        return Ok(Some((object, bytes)));
                    }
                }
                _ => {}
            }
        }
        let later = self.objects.iter().find(|object| object.first > next);
        let last = later.map_or(next, |later| later.first - 1);
        Err(self
            .archive
            .damaged(&name_of(self.timeline, next, last), "is missing"))
    }
}
