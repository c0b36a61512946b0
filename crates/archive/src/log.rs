//! The objects that hold the segments of a timeline, and how they are read in order.
//!
//! Small objects are later merged into larger ones.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::{Archive, ArchiveError, Segment};

/// The error for an intact segment that breaks the hash chain.
pub(crate) const BROKEN_CHAIN: &str = "does not continue the segment before it";

/// Maximum number of segments per object. Bounds how far before a wanted segment a reader must
/// start listing.
pub(crate) const SEGMENTS_PER_OBJECT_MAX: u64 = 2048;
/// Listings made before an object counts as missing. During a merge, a listing can miss both the
/// merged object and its parts.
const LISTING_ATTEMPTS_MAX: usize = 3;

/// An object with consecutive segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogObject {
    /// The number of its first segment.
    pub(crate) first: u64,
    /// The number of its last segment.
    pub(crate) last: u64,
    pub(crate) bytes: u64,
}

impl LogObject {
    pub(crate) fn name(&self, timeline: u32) -> String {
        log_object_name(timeline, self.first, self.last)
    }
}

pub(crate) fn log_object_name(timeline: u32, first: u64, last: u64) -> String {
    format!("{timeline:04}/log/{first:012}-{last:012}")
}

/// Returns the objects that readers use, in order, and the redundant ones, whose segments are also
/// in a merged object.
pub(crate) fn split_redundant(mut objects: Vec<LogObject>) -> (Vec<LogObject>, Vec<LogObject>) {
    objects.sort_by_key(|object| (object.first, Reverse(object.last)));
    let mut last_covered = None;
    objects.into_iter().partition(|object| {
        // `None` is less than any `Some`, so the first object is always used.
        let adds_segments = last_covered < Some(object.last);
        last_covered = last_covered.max(Some(object.last));
        adds_segments
    })
}

/// The objects that readers use, in order.
pub(crate) fn without_redundant(objects: Vec<LogObject>) -> Vec<LogObject> {
    let (used, _redundant) = split_redundant(objects);
    used
}

/// The first inclusive range of segments after `sequence` that is missing between these objects.
pub(crate) fn first_missing_range(objects: &[LogObject], sequence: u64) -> Option<(u64, u64)> {
    let mut expected = sequence + 1;
    for object in objects {
        if object.first > expected {
            return Some((expected, object.first - 1));
        }
        expected = expected.max(object.last + 1);
    }
    None
}

impl Archive {
    /// Lists the objects that contain segment `sequence` or later ones. The result may also include
    /// earlier objects.
    pub(crate) async fn list_log_objects(
        &self,
        timeline: u32,
        sequence: u64,
    ) -> Result<Vec<LogObject>, ArchiveError> {
        let start_after = format!("{:012}", sequence.saturating_sub(SEGMENTS_PER_OBJECT_MAX));
        let listing = self
            .list(&format!("{timeline:04}/log"), &start_after)
            .await?;

        let objects = listing.iter().filter_map(|meta| {
            let (first, last) = meta.location.filename()?.split_once('-')?;
            let first = first.parse().ok()?;
            let last = last.parse().ok()?;
            let bytes = meta.size;
            (first <= last).then_some(LogObject { first, last, bytes })
        });
        Ok(objects.collect())
    }

    /// Returns a reader for the segments of a timeline, starting at the number `sequence`.
    pub fn log(&self, timeline: u32, sequence: u64) -> LogReader {
        LogReader {
            archive: self.clone(),
            timeline,
            next_sequence: sequence,
            previous_hash: None,
            objects: Vec::new(),
            current_object: None,
        }
    }

    /// Reads a timeline, starting at a segment that ends before `revision`, or at the first segment
    /// if there is none. The start is found by bisection.
    ///
    /// # Errors
    /// [`ArchiveError::Store`], [`ArchiveError::Damaged`].
    pub async fn log_before(
        &self,
        timeline: u32,
        revision: i64,
    ) -> Result<LogReader, ArchiveError> {
        let first_sequence = 0;
        let objects = without_redundant(self.list_log_objects(timeline, first_sequence).await?);

        let mut low = 0;
        let mut high = objects.len();
        while high - low > 1 {
            let middle = low.midpoint(high);
            match self.log(timeline, objects[middle].first).next().await? {
                Some(segment) if segment.header.to.revision < revision => low = middle,
                _ => high = middle,
            }
        }

        let start = objects
            .get(low)
            .map_or(first_sequence, |object| object.first);
        Ok(self.log(timeline, start))
    }
}

/// Reads segments in order, and checks that each continues the one before it. Merging does not
/// disturb it.
pub struct LogReader {
    archive: Archive,
    timeline: u32,
    next_sequence: u64,
    /// The hash that the next segment must name as its predecessor. With `None`, any is accepted.
    pub(crate) previous_hash: Option<String>,
    /// The cached listing of the timeline's objects, in order.
    pub(crate) objects: Vec<LogObject>,
    /// The object that is being read, and its unread bytes.
    current_object: Option<(LogObject, Bytes)>,
}

impl LogReader {
    /// Whether a later segment is known to exist.
    pub fn has_more(&self) -> bool {
        self.objects
            .last()
            .is_some_and(|object| object.last >= self.next_sequence)
    }

    /// The next segment; `None` if there is none yet.
    ///
    /// # Errors
    /// [`ArchiveError::Damaged`] with the object that is missing, truncated or altered;
    /// [`ArchiveError::Store`].
    pub async fn next(&mut self) -> Result<Option<Segment>, ArchiveError> {
        let is_exhausted = self
            .current_object
            .as_ref()
            .is_none_or(|(object, _)| object.last < self.next_sequence);
        if is_exhausted {
            self.current_object = self.fetch_next_object().await?;
        }
        self.next_segment_in_object()
    }

    /// Continues reading from exactly this object, even if another one has the same segments.
    pub(crate) async fn open_object(&mut self, object: LogObject) -> Result<(), ArchiveError> {
        let name = object.name(self.timeline);
        let bytes = self.archive.get(&name).await?;
        let bytes = bytes.ok_or_else(|| self.archive.damage_error(&name, "is missing"))?;
        self.current_object = Some((object, bytes));
        Ok(())
    }

    /// The next segment of the object that is open.
    pub(crate) fn next_segment_in_object(&mut self) -> Result<Option<Segment>, ArchiveError> {
        let Some((object, mut rest)) = self.current_object.take() else {
            return Ok(None);
        };
        if object.last < self.next_sequence {
            return Ok(None);
        }

        let damage_error = |reason| {
            self.archive
                .damage_error(&object.name(self.timeline), reason)
        };
        let mut segment = Segment::decode_next(&mut rest).map_err(damage_error)?;
        while segment.header.sequence < self.next_sequence {
            segment = Segment::decode_next(&mut rest).map_err(damage_error)?;
        }

        let is_linked = self
            .previous_hash
            .as_ref()
            .is_none_or(|hash| *hash == segment.header.previous);
        if segment.header.sequence != self.next_sequence || !is_linked {
            return Err(damage_error(BROKEN_CHAIN));
        }

        self.next_sequence += 1;
        self.previous_hash = Some(segment.hash.clone());
        self.current_object = Some((object, rest));
        Ok(Some(segment))
    }

    /// Downloads the object with the next segment. The first attempt uses the cached listing.
    async fn fetch_next_object(&mut self) -> Result<Option<(LogObject, Bytes)>, ArchiveError> {
        let sequence = self.next_sequence;
        for attempt in 0..=LISTING_ATTEMPTS_MAX {
            let is_listing_fresh = attempt > 0;
            if is_listing_fresh {
                let listing = self
                    .archive
                    .list_log_objects(self.timeline, sequence)
                    .await?;
                self.objects = without_redundant(listing);
            }

            let index = self
                .objects
                .partition_point(|object| object.last < sequence);
            match self.objects.get(index) {
                // No object has this segment or a later one, so the log ends here.
                None if is_listing_fresh => return Ok(None),
                Some(&object) if object.first <= sequence => {
                    if let Some(bytes) = self.archive.get(&object.name(self.timeline)).await? {
                        return Ok(Some((object, bytes)));
                    }
                }
                // The listing is stale, or has missed an object that is being merged.
                _ => {}
            }
        }

        let next_object = self.objects.iter().find(|object| object.first > sequence);
        let last_missing = next_object.map_or(sequence, |next_object| next_object.first - 1);
        Err(self.archive.damage_error(
            &log_object_name(self.timeline, sequence, last_missing),
            "is missing",
        ))
    }
}
