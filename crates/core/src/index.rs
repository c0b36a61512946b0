//! The ordered index from keys to their histories, with running totals.

use bytes::Bytes;

use crate::census::{Census, Change};
use crate::footprint::{self, track};
use crate::history::{History, Point};
use crate::key_map::{Builder, KeyMap, KeyParts};
use crate::{KeyRange, Revision};

/// All keys, each with its unswept writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    keys: KeyMap<History, Census>,
    bytes: u64,
    memory_bytes: u64,
}

/// Builds an index from keys in ascending order.
#[derive(Debug, Default)]
pub(crate) struct IndexBuilder {
    keys: Builder<History>,
    bytes: u64,
    memory_bytes: u64,
}

impl IndexBuilder {
    pub(crate) fn push(&mut self, key: &[u8], history: History) {
        self.bytes += history.points().map(Point::bytes).sum::<u64>();
        self.memory_bytes += footprint::of_key(key.len(), &history);
        self.keys.push(key, history);
    }

    pub(crate) fn finish(self) -> Index {
        Index {
            keys: self.keys.into(),
            bytes: self.bytes,
            memory_bytes: self.memory_bytes,
        }
    }
}

impl Index {
    /// The number of keys at the current revision.
    pub(crate) fn live(&self) -> usize {
        self.keys.summary().live()
    }

    /// The size of the keys and values of all unswept writes, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// See [`footprint`].
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&History> {
        self.keys.get(key)
    }

    /// Calls `visit` for every key from `first` on, whether it exists or not, in key order, until
    /// it returns false.
    pub(crate) fn visit_all(
        &self,
        first: &[u8],
        visit: impl FnMut(KeyParts<'_>, &History) -> bool,
    ) {
        self.keys.visit(KeyRange::From(first), |_| true, visit);
    }

    /// Calls `visit` for every key of the range that exists at the revision `at`, in key order,
    /// until it returns false. `visit` receives the write that a read at that revision sees, and
    /// whether that is the latest one.
    pub(crate) fn visit(
        &self,
        range: KeyRange<'_>,
        at: i64,
        mut visit: impl FnMut(KeyParts<'_>, &Point, bool) -> bool,
    ) {
        let mut visit = |key: KeyParts<'_>, history: &History| {
            let point = history.at(at);
            point.is_none_or(|point| visit(key, point, history.latest().main() <= at))
        };
        if let KeyRange::One(key) = range {
            // A lookup is about twice as fast as a range of one key.
            if let Some(history) = self.keys.get(key) {
                visit(KeyParts::whole(key), history);
            }
            return;
        }
        self.keys
            .visit(range, |census| census.live_at(at) != Some(0), visit);
    }

    /// The number of keys of the range that exist at the revision `at`, which is not compacted.
    pub(crate) fn count(&self, range: KeyRange<'_>, at: i64) -> usize {
        self.keys.count(
            range,
            |census| census.live_at(at),
            |history| history.at(at).is_some(),
        )
    }

    /// Writes a key at `at` and returns its creation revision and version.
    pub(crate) fn put(&mut self, key: &[u8], at: Revision, value_bytes: usize) -> (i64, i64) {
        let bytes = key.len().saturating_add(value_bytes);
        let put = self.write(key, |live| match live {
            Some(live) => Point::put(at, live.create, live.version + 1, bytes),
            None => Point::put(at, at.main, 1, bytes),
        });
        (put.create, put.version)
    }

    /// Adds the write that `next` derives from the current content of the key, and returns it.
    fn write(&mut self, key: &[u8], next: impl Fn(Option<&Point>) -> Point) -> Point {
        let mut written = None;
        self.keys.update(KeyRange::One(key), |_, history| {
            let point = *written.insert(next(history.live()));
            let change = Change::write(Some(history.latest()), &point);
            track(&mut self.memory_bytes, key.len(), history, |history| {
                history.push(point)
            });
            Some(change)
        });
        let point = written.unwrap_or_else(|| {
            let point = next(None);
            let history = History::new(point);
            self.memory_bytes += footprint::of_key(key.len(), &history);
            self.keys.insert(key, history, Change::write(None, &point));
            point
        });
        self.bytes += point.bytes();
        point
    }

    /// Deletes the existing keys of the range, at consecutive sub-revisions from `at` on. Calls
    /// `deleted` for each, in key order.
    pub(crate) fn delete(
        &mut self,
        range: KeyRange<'_>,
        mut at: Revision,
        mut deleted: impl FnMut(&[u8], Revision),
    ) {
        self.keys.update(range, |key, history| {
            let deletion = Point::deletion(at, key.len());
            let change = Change::write(Some(history.live()?), &deletion);
            track(&mut self.memory_bytes, key.len(), history, |history| {
                history.push(deletion)
            });
            self.bytes += deletion.bytes();
            deleted(&key.to_vec(), at);
            at.sub += 1;
            Some(change)
        });
    }

    /// Undoes the latest write of a key.
    pub(crate) fn undo(&mut self, key: &[u8]) {
        let mut is_left = None;
        self.keys.update(KeyRange::One(key), |_, history| {
            let undone = *history.latest();
            self.bytes -= undone.bytes();
            let has_more = track(&mut self.memory_bytes, key.len(), history, History::pop);
            let previous = is_left.insert(has_more).then(|| history.latest());
            Some(Change::write(previous, &undone).undone())
        });
        if !is_left.expect("only writes of the current command are undone") {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        let history = self.keys.get(key).expect("only existing keys are removed");
        self.memory_bytes -= footprint::of_key(key.len(), history);
        self.keys.remove(key);
    }

    /// Adds a write from the store, see [`crate::Restorer`]. Writes must be added in the order of
    /// their revisions.
    pub(crate) fn restore(&mut self, key: &[u8], point: Point) {
        self.write(key, |_| point);
    }

    /// Removes unreachable writes from up to `max_keys` keys, starting at `from`. Passes them to
    /// `dropped`, ordered by key, then by revision. Returns the key to continue with. Subtrees
    /// without such writes do not count.
    pub(crate) fn sweep(
        &mut self,
        from: &[u8],
        max_keys: usize,
        compacted: i64,
        mut dropped: impl FnMut(Revision),
    ) -> Option<Bytes> {
        let mut gone = Vec::new();
        let mut next = None;
        let mut keys = 0;
        let mut bytes = 0;
        let has_garbage = |census: &Census| census.may_have_garbage(compacted);
        self.keys
            .tidy(KeyRange::From(from), has_garbage, |key, history| {
                if keys == max_keys {
                    next = Some(key.to_vec().into());
                    return false;
                }
                keys += 1;
                let left = track(&mut self.memory_bytes, key.len(), history, |history| {
                    history.sweep(compacted, |point| {
                        bytes += point.bytes();
                        dropped(point.revision());
                    })
                });
                if !left {
                    gone.push(key.to_vec());
                }
                true
            });
        for key in gone {
            self.remove(&key);
        }
        self.bytes -= bytes;
        next
    }
}
