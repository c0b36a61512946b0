//! Scans the key index in bounded slices, to list the writes or sizes of many keys.

use bytes::Bytes;

use crate::history::History;
use crate::{KeyRange, Revision, State};

/// A put or a deletion of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyWrite {
    /// The revision of the write's record.
    pub at: Revision,
    /// The version of the key after it: 1 if it created the key, 0 if it deleted it.
    pub version: i64,
    /// The put that it replaced, unless there was none or that has been compacted.
    pub previous: Option<Revision>,
}

impl State {
    /// Calls `visit` with the uncompacted writes of up to `max_keys` keys of a range, including
    /// deleted keys. A key's writes come newest first, starting at revision `through`, until
    /// `visit` returns false. Returns the key to continue with.
    pub fn visit_writes(
        &self,
        keys: KeyRange<'_>,
        max_keys: usize,
        through: i64,
        mut visit: impl FnMut(&[u8], KeyWrite) -> bool,
    ) -> Option<Bytes> {
        self.visit_slice(keys, max_keys, |key, history| {
            for (point, before) in history.kept_through(through, self.compacted) {
                let write = KeyWrite {
                    at: point.revision(),
                    version: point.version,
                    previous: before.map(|before| before.revision()),
                };
                if !visit(key, write) {
                    break;
                }
            }
        })
    }

    /// Examines up to `max_keys` keys, and calls `visit` with each existing key and the size in
    /// bytes of key and value. Returns the key to continue with.
    pub fn visit_sizes(
        &self,
        from: &[u8],
        max_keys: usize,
        mut visit: impl FnMut(&[u8], u64),
    ) -> Option<Bytes> {
        self.visit_slice(KeyRange::From(from), max_keys, |key, history| {
            if let Some(point) = history.live() {
                visit(key, point.bytes());
            }
        })
    }

    fn visit_slice(
        &self,
        keys: KeyRange<'_>,
        mut max_keys: usize,
        mut visit: impl FnMut(&[u8], &History),
    ) -> Option<Bytes> {
        let (KeyRange::One(first) | KeyRange::From(first) | KeyRange::Span(first, _)) = keys else {
            return None;
        };
        let mut key = Vec::new();
        let mut next = None;
        self.index.visit_all(first, |parts, history| {
            key.clear();
            parts.append_to(&mut key);
            if !keys.contains(&key) {
                return false;
            }
            if max_keys == 0 {
                next = Some(Bytes::copy_from_slice(&key));
                return false;
            }
            max_keys -= 1;
            visit(&key, history);
            true
        });
        next
    }
}

/// Where a value is, and the size of key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The revision of the put.
    pub at: Revision,
    /// The bytes of key and value.
    pub bytes: usize,
}

/// The writes of one key, as far as they are not swept.
#[derive(Clone, Copy, Debug)]
pub struct Trail<'a>(Option<&'a History>);

impl<'a> Trail<'a> {
    /// The writes of `key`; empty if the key is unknown.
    pub fn of(state: &'a State, key: &[u8]) -> Trail<'a> {
        Trail(state.index.get(key))
    }

    /// Calls `visit` with up to `max_keys` keys of a range, including deleted ones. Returns the key
    /// to continue with.
    pub fn visit(
        state: &State,
        keys: KeyRange<'_>,
        max_keys: usize,
        mut visit: impl FnMut(&[u8], Trail<'_>),
    ) -> Option<Bytes> {
        state.visit_slice(keys, max_keys, |key, history| {
            visit(key, Trail(Some(history)))
        })
    }

    /// What a read at this revision sees.
    pub fn at(self, revision: i64) -> Option<Stored> {
        self.0?.at(revision).map(|point| Stored {
            at: point.revision(),
            bytes: point.bytes() as usize,
        })
    }

    /// The number of writes up to this revision.
    pub fn writes_through(self, revision: i64) -> usize {
        self.0.map_or(0, |history| history.len_through(revision))
    }

    /// The revision of the last write up to this one; 0 if there is none.
    pub fn last_write_through(self, revision: i64) -> i64 {
        let last = self
            .0
            .and_then(|history| history.point(history.len_through(revision).checked_sub(1)?));
        last.map_or(0, |point| point.main())
    }
}
