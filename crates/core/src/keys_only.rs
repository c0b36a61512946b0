//! Answers a read of keys without values from the index.
//!
//! The index has everything but the lease of a write. That is known for the latest write of a key,
//! so only the records of superseded writes have to be fetched.

use std::{collections::VecDeque, ops::RangeInclusive};

use bytes::Bytes;

use crate::index::Index;
use crate::lease_table::Leases;
use crate::{KeyRange, KeyValue, Range, Revision};

/// Limits of the keys that are looked up at a time, while the state is locked.
const SLICE_KEYS: usize = 512;
const SLICE_BYTES: usize = 64 << 10;

/// How far a read has got in the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyCursor {
    /// The rest of the range; `None` once the index is of no more use.
    rest: Option<(Bytes, Bytes)>,
    /// The next pairs; `None` for those that must be fetched.
    slice: VecDeque<Option<KeyValue>>,
}

/// A request for the next keys of a read, for [`crate::State::look_up`].
#[derive(Debug)]
pub struct KeyLookup<'a> {
    cursor: &'a mut KeyCursor,
    /// The revision that the read sees.
    at: i64,
    /// The writes that it has yet to return, in the order of their keys.
    wanted: &'a [Revision],
}

impl KeyCursor {
    pub(crate) fn new(range: &Range) -> KeyCursor {
        KeyCursor {
            rest: Some((range.key.clone(), range.range_end.clone())),
            slice: VecDeque::new(),
        }
    }

    /// The pair of the first write of `wanted`; `None` if it must be fetched.
    pub(crate) fn next(
        &mut self,
        look_up: impl Fn(&mut KeyLookup<'_>),
        at: i64,
        wanted: &[Revision],
    ) -> Option<KeyValue> {
        if self.slice.is_empty() && self.rest.is_some() {
            look_up(&mut KeyLookup {
                cursor: self,
                at,
                wanted,
            });
        }
        let kv = self.slice.pop_front();
        if kv.is_none() {
            self.rest = None;
        }
        kv?
    }
}

impl KeyLookup<'_> {
    /// Fills the slice of the cursor. `committed` goes from the compacted revision to the current
    /// one.
    pub(crate) fn run(&mut self, index: &Index, leases: &Leases, committed: RangeInclusive<i64>) {
        let Some((first, end)) = self
            .cursor
            .rest
            .take()
            .filter(|_| self.at >= *committed.start())
        else {
            return;
        };
        let wanted = &self.wanted[..self.wanted.len().min(SLICE_KEYS)];
        let mut keys = Vec::new();
        let mut found = Vec::with_capacity(wanted.len());
        index.visit(
            KeyRange::new(&first, &end),
            self.at,
            |key, point, is_latest| {
                // The others did not pass the filters.
                if point.revision() == wanted[found.len()] {
                    let start = keys.len();
                    key.append_to(&mut keys);
                    // Leases follow the writes of a transaction only when it ends.
                    let is_lease_known = is_latest && point.main() <= *committed.end();
                    found.push((
                        start..keys.len(),
                        *point,
                        is_lease_known.then(|| leases.of(&keys[start..])),
                    ));
                }
                found.len() < wanted.len() && keys.len() < SLICE_BYTES
            },
        );
        if found.len() < self.wanted.len() {
            let next = |(last, ..): &(std::ops::Range<usize>, _, _)| {
                [&keys[last.clone()], &[0]].concat().into()
            };
            self.cursor.rest = found.last().map(next).map(|next| (next, end));
        }
        let keys = Bytes::from(keys);
        self.cursor
            .slice
            .extend(found.into_iter().map(|(key, point, lease)| {
                Some(KeyValue {
                    lease: lease?,
                    key: keys.slice(key),
                    value: Bytes::new(),
                    create_revision: point.create,
                    mod_revision: point.main(),
                    version: point.version,
                })
            }));
    }
}
