//! Lists the records that a store must contain according to the key index. The repair of a damaged
//! block checks replacement records against this list.

use bytes::Bytes;

use crate::history::Point;
use crate::restore::point;
use crate::{RecordHead, Revision, State};

/// A write that has not been swept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unswept {
    /// The key that was written.
    pub key: Bytes,
    /// False if the write is compacted, and only waits for the sweep.
    pub is_kept: bool,
    point: Point,
}

impl Unswept {
    /// Adds to `found` the writes at `wanted` revisions of up to `max_keys` keys. Returns the key
    /// to continue with.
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

    /// The revision of the write's record.
    pub fn at(&self) -> Revision {
        self.point.revision()
    }

    /// Whether the write deleted the key.
    pub fn is_deletion(&self) -> bool {
        self.point.is_deletion()
    }

    /// Whether a record has this write's key, version, creation revision and length.
    pub fn matches(&self, head: RecordHead<'_>) -> bool {
        point(self.at(), head).is_ok_and(|(key, point)| key == self.key && point == self.point)
    }
}
