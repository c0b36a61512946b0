//! Scans the key index a limited number of keys at a time, to list the writes or sizes of many
//! keys.

use bytes::Bytes;

use crate::history::KeyHistory;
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
            for (entry, replaced) in history.retained_writes_through(through, self.compacted) {
                let write = KeyWrite {
                    at: entry.revision(),
                    version: entry.version,
                    previous: replaced.map(|replaced| replaced.revision()),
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
            if let Some(entry) = history.current_put() {
                visit(key, entry.bytes());
            }
        })
    }

    /// Calls `visit` with the histories of up to `max_keys` keys of a range, including deleted
    /// keys. Returns the key to continue with, or `None` at the end of the range.
    pub(crate) fn visit_slice(
        &self,
        keys: KeyRange<'_>,
        mut max_keys: usize,
        mut visit: impl FnMut(&[u8], &KeyHistory),
    ) -> Option<Bytes> {
        let (KeyRange::One(first) | KeyRange::From(first) | KeyRange::Span(first, _)) = keys else {
            // The range is empty.
            return None;
        };

        let mut key = Vec::new();
        let mut next_key = None;
        self.index.visit_all(first, |parts, history| {
            key.clear();
            // The index stores a key in two parts: a shared prefix and its own suffix.
            parts.append_to(&mut key);
            if !keys.contains(&key) {
                return false;
            }
            if max_keys == 0 {
                next_key = Some(Bytes::copy_from_slice(&key));
                return false;
            }

            max_keys -= 1;
            visit(&key, history);
            true
        });
        next_key
    }
}

/// Where a value is, and the size of key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueLocation {
    /// The revision of the put.
    pub at: Revision,
    /// The bytes of key and value.
    pub bytes: usize,
}

/// The writes of one key, including compacted ones that have not been removed yet. Holds `None` if
/// the key is not in the index.
#[derive(Clone, Copy, Debug)]
pub struct KeyWrites<'a>(Option<&'a KeyHistory>);

impl<'a> KeyWrites<'a> {
    /// The writes of `key`; empty if the key is unknown.
    pub fn new(state: &'a State, key: &[u8]) -> KeyWrites<'a> {
        KeyWrites(state.index.get(key))
    }

    /// Calls `visit` with up to `max_keys` keys of a range, including deleted ones. Returns the key
    /// to continue with.
    pub fn visit(
        state: &State,
        keys: KeyRange<'_>,
        max_keys: usize,
        mut visit: impl FnMut(&[u8], KeyWrites<'_>),
    ) -> Option<Bytes> {
        state.visit_slice(keys, max_keys, |key, history| {
            visit(key, KeyWrites(Some(history)))
        })
    }

    /// The value that a read at this revision sees; `None` if the key did not exist then.
    pub fn value_at(self, revision: i64) -> Option<ValueLocation> {
        self.0?.visible_put_at(revision).map(|entry| ValueLocation {
            at: entry.revision(),
            bytes: entry.bytes() as usize,
        })
    }

    /// The number of writes up to this revision.
    pub fn count_through(self, revision: i64) -> usize {
        self.0
            .map_or(0, |history| history.count_writes_through(revision))
    }

    /// The write with this number, counted from 0 as by [`KeyWrites::count_through`], and whether
    /// it is a deletion.
    pub fn get(self, number: usize) -> Option<(Revision, bool)> {
        let entry = self.0?.get(number)?;
        Some((entry.revision(), entry.is_deletion()))
    }

    /// The revision of the last write up to this one; 0 if there is none.
    pub fn last_write_through(self, revision: i64) -> i64 {
        let Some(history) = self.0 else {
            return 0;
        };
        let Some(index) = history.count_writes_through(revision).checked_sub(1) else {
            return 0;
        };
        history.get(index).map_or(0, |entry| entry.main_revision())
    }
}
