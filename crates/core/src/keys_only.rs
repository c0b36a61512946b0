//! Answers a read of keys without values from the index.
//!
//! The index has everything but the lease of a write. That is known for the latest write of a key,
//! so only the records of superseded writes have to be fetched.

use std::{collections::VecDeque, ops::RangeInclusive};

use bytes::Bytes;

use crate::history::HistoryEntry;
use crate::index::KeyIndex;
use crate::lease_table::LeaseTable;
use crate::{KeyRange, KeyValue, Range, Revision};

/// Limits on the number and total size of the keys of one lookup, during which the state is locked.
const LOOKUP_KEYS_MAX: usize = 512;
const LOOKUP_BYTES_MAX: usize = 64 << 10;

/// How far a read has got in the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyCursor {
    /// `key` and `range_end` of the rest of the range. `None` if there will be no more lookups,
    /// because all keys were found or the index can no longer provide them.
    remaining_range: Option<(Bytes, Bytes)>,
    /// The next key-value pairs; `None` for those that must be fetched from the store.
    buffered: VecDeque<Option<KeyValue>>,
}

/// A request for the next keys of a read, for [`crate::State::look_up`].
#[derive(Debug)]
pub struct KeyLookup<'a> {
    cursor: &'a mut KeyCursor,
    /// The revision that the read sees.
    revision: i64,
    /// The writes that the read has yet to return, in the order of their keys.
    pending: &'a [Revision],
}

/// A key that a lookup has found in the index.
struct FoundKey {
    /// Where the key is in the buffer that all keys of the lookup share.
    key_span: std::ops::Range<usize>,
    entry: HistoryEntry,
    /// `None` if the lease is unknown, so that the record must be fetched.
    lease: Option<i64>,
}

impl KeyCursor {
    pub(crate) fn new(range: &Range) -> KeyCursor {
        KeyCursor {
            remaining_range: Some((range.key.clone(), range.range_end.clone())),
            buffered: VecDeque::new(),
        }
    }

    /// The key-value pair, with an empty value, of the first write in `pending`; `None` if it must
    /// be fetched from the store. Calls `look_up` to refill the buffer from the index.
    pub(crate) fn next_pair(
        &mut self,
        look_up: impl Fn(&mut KeyLookup<'_>),
        revision: i64,
        pending: &[Revision],
    ) -> Option<KeyValue> {
        if self.buffered.is_empty() && self.remaining_range.is_some() {
            look_up(&mut KeyLookup {
                cursor: self,
                revision,
                pending,
            });
        }

        let Some(kv) = self.buffered.pop_front() else {
            // The index has provided nothing, so all remaining records are fetched.
            self.remaining_range = None;
            return None;
        };
        kv
    }
}

impl KeyLookup<'_> {
    /// Fills the buffer of the cursor. `readable_revisions` goes from the compacted revision to the
    /// current one.
    pub(crate) fn fill_cursor(
        &mut self,
        index: &KeyIndex,
        leases: &LeaseTable,
        readable_revisions: RangeInclusive<i64>,
    ) {
        let Some((first, end)) = self.cursor.remaining_range.take() else {
            return;
        };
        // After a compaction past the read's revision, the index may lack its writes. The cursor
        // stays empty, so all remaining records are fetched.
        if self.revision < *readable_revisions.start() {
            return;
        }

        let pending = &self.pending[..self.pending.len().min(LOOKUP_KEYS_MAX)];
        let mut key_buffer = Vec::new();
        let mut found: Vec<FoundKey> = Vec::with_capacity(pending.len());
        index.visit(
            KeyRange::new(&first, &end),
            self.revision,
            |key, entry, is_latest| {
                // Skip keys that are not pending: the read's revision filters have excluded them.
                let next_pending = pending[found.len()];
                if entry.revision() == next_pending {
                    let start = key_buffer.len();
                    key.append_to(&mut key_buffer);
                    // The lease table has only the lease of a key's latest write. It is updated
                    // when a transaction ends, so it lacks the writes of one that is still running.
                    let is_lease_known =
                        is_latest && entry.main_revision() <= *readable_revisions.end();
                    found.push(FoundKey {
                        key_span: start..key_buffer.len(),
                        entry: *entry,
                        lease: is_lease_known.then(|| leases.lease_of_key(&key_buffer[start..])),
                    });
                }
                found.len() < pending.len() && key_buffer.len() < LOOKUP_BYTES_MAX
            },
        );

        // The next lookup continues at the last key plus a zero byte, which is its successor.
        if found.len() < self.pending.len()
            && let Some(last) = found.last()
        {
            let next_key = [&key_buffer[last.key_span.clone()], &[0]].concat();
            self.cursor.remaining_range = Some((next_key.into(), end));
        }

        let key_buffer = Bytes::from(key_buffer);
        let pairs = found.into_iter().map(|found_key| {
            Some(KeyValue {
                lease: found_key.lease?,
                key: key_buffer.slice(found_key.key_span),
                value: Bytes::new(),
                create_revision: found_key.entry.create_revision,
                mod_revision: found_key.entry.main_revision(),
                version: found_key.entry.version,
            })
        });
        self.cursor.buffered.extend(pairs);
    }
}
