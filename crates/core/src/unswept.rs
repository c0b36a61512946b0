//! What the index knows about the records of a store, by revision. A store checks against it what it gets for a damaged block.

use bytes::Bytes;

use crate::history::Point;
use crate::restore::point;
use crate::{RecordHead, Revision, State};

/// A write that has not been swept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unswept {
    /// Its key.
    pub key: Bytes,
    /// False if a compaction has made it garbage.
    pub is_kept: bool,
    point: Point,
}

impl Unswept {
    /// Adds to `found` the writes at `wanted` revisions of up to `max_keys` keys. Returns the key to continue with.
    pub fn collect(
        state: &State,
        from: &[u8],
        mut max_keys: usize,
        wanted: impl Fn(Revision) -> bool,
        found: &mut Vec<Unswept>,
    ) -> Option<Bytes> {
        let mut next = None;
        state.index.visit_all(from, |key, history| {
            if max_keys == 0 {
                next = Some(key.to_vec().into());
                return false;
            }
            max_keys -= 1;
            let points = history.points().filter(|point| wanted(point.revision()));
            found.extend(points.map(|point| Unswept {
                key: key.to_vec().into(),
                is_kept: history.keeps(point.revision(), state.compacted),
                point: *point,
            }));
            true
        });
        next
    }

    /// Where its record is.
    pub fn at(&self) -> Revision {
        self.point.revision()
    }

    /// Whether it deleted the key.
    pub fn is_deletion(&self) -> bool {
        self.point.is_deletion()
    }

    /// Whether a record has its key, version, revision of creation and length.
    pub fn matches(&self, head: RecordHead<'_>) -> bool {
        point(self.at(), head).is_ok_and(|(key, point)| key == self.key && point == self.point)
    }
}
