//! Plans a read: which revisions of which keys it returns, decided from the index alone.
//!
//! A plan is made under the lock of the state and needs no I/O. The values are fetched afterwards
//! without a lock, because a revision never changes. Limits, filters and sorting use the index, so
//! only the values that are returned are read, except when sorting by value.
//!
//! A read of keys without values is answered from the index alone. The plan does not copy the keys,
//! but looks them up again later, a few at a time. Copying them all would hold the lock for longer,
//! and would allocate their memory before the caller could check the size of the response.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::history::HistoryEntry;
use crate::index::KeyIndex;
use crate::keys_only::{KeyCursor, KeyLookup};
use crate::{KeyRange, KeyValue, Range, RangeResult, Revision, SortOrder, SortTarget, Values};

/// A planned read, which still needs the values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The revision of the response's header: the current one when the plan was made.
    pub header_revision: i64,
    /// The revision that the read sees.
    revision: i64,
    /// The writes to fetch, one for each key.
    revisions: Vec<Revision>,
    memory_bytes: usize,
    /// How many of `revisions` [`Plan::next_piece`] has fetched.
    fetched_count: usize,
    /// The number of keys in the range, regardless of the limit and the filters.
    count: i64,
    /// Whether the limit has cut off any keys.
    more: bool,
    keys_only: bool,
    /// Provides the keys from the index, for a read without values. `None` if every pair must be
    /// fetched.
    cursor: Option<Box<KeyCursor>>,
    /// `None` unless the read sorts by value.
    value_sort: Option<ValueSort>,
}

/// Sorting by value, which is only possible once the values are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ValueSort {
    descending: bool,
    limit: usize,
}

impl Plan {
    /// Plans a read at `revision`.
    pub(crate) fn new(
        index: &KeyIndex,
        range: &Range,
        revision: i64,
        header_revision: i64,
    ) -> Plan {
        let keys = KeyRange::new(&range.key, &range.range_end);
        let limit = match usize::try_from(range.limit) {
            Ok(limit) if limit > 0 => limit,
            _ => usize::MAX,
        };
        let entries_max = if range.count_only {
            0
        } else {
            scan_limit(range, limit)
        };

        let mut entries: Vec<HistoryEntry> = Vec::new();
        let mut count = 0;
        let mut key_bytes = 0;
        if entries_max > 0 {
            index.visit(keys, revision, |key, entry, _is_latest| {
                count += 1;
                if passes_filters(range, entry) {
                    // Entries beyond the limit are not returned, so their keys take no memory.
                    if entries.len() < limit {
                        key_bytes += key.len();
                    }
                    entries.push(*entry);
                }
                entries.len() < entries_max
            });
        }
        if entries.len() == entries_max {
            // The scan has stopped early or was skipped, so it has not counted the whole range.
            count = index.count(keys, revision);
        }

        let value_sort = sort_or_defer(range, limit, &mut entries);
        let more = entries.len() > limit;
        // A sort by value needs all entries, and applies the limit afterwards.
        if value_sort.is_none() {
            entries.truncate(limit);
        }

        let cursor =
            (range.keys_only && is_in_key_order(range)).then(|| Box::new(KeyCursor::new(range)));
        // With a cursor only the keys are loaded. Otherwise whole records are.
        let data_bytes = match cursor {
            Some(_) => key_bytes as u64,
            None => entries.iter().map(HistoryEntry::bytes).sum(),
        };
        let memory_bytes = data_bytes + (entries.len() * size_of::<KeyValue>()) as u64;

        Plan {
            header_revision,
            memory_bytes: usize::try_from(memory_bytes).unwrap_or(usize::MAX),
            revision,
            fetched_count: 0,
            revisions: entries.iter().map(HistoryEntry::revision).collect(),
            count: i64::try_from(count).expect("a length fits into an i64"),
            more,
            keys_only: range.keys_only,
            cursor,
            value_sort,
        }
    }

    /// The revisions whose values [`Plan::finish`] will read, in this order.
    pub fn revisions(&self) -> &[Revision] {
        &self.revisions
    }

    /// How much memory the pairs of [`Plan::revisions`] take once they are read. Unless
    /// [`Plan::is_in_index`], the values count even if only keys are returned.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Whether this is a read of keys without values, in the order of the keys.
    /// [`Plan::finish_with`] and [`Plan::next_piece_with`] then only fetch the keys that have been
    /// written again since [`Plan::revision`].
    pub fn is_in_index(&self) -> bool {
        self.cursor.is_some()
    }

    /// Whether there are more keys than the limit allows.
    pub fn more(&self) -> bool {
        self.more
    }

    /// Whether [`Plan::next_piece`] has fetched all values.
    pub fn is_fetched(&self) -> bool {
        self.fetched_count == self.revisions.len()
    }

    /// The revision that the read sees.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Fetches the next key-value pairs, for a response that is sent in pieces: about `bytes_max`
    /// bytes, but at least one pair. Returns an empty list at the end.
    ///
    /// # Errors
    /// The error of `values` if a value cannot be read.
    ///
    /// # Panics
    /// If the read sorts by value, which needs all values at once.
    pub fn next_piece<V: Values>(
        &mut self,
        values: &V,
        bytes_max: usize,
    ) -> Result<Vec<KeyValue>, V::Error> {
        // Pairs that are fetched without the cursor would leave it at the wrong key.
        self.cursor = None;
        self.next_piece_with(no_look_up, values, bytes_max)
    }

    /// Like [`Plan::next_piece`], but takes the keys from the index if [`Plan::is_in_index`].
    /// `look_up` passes its argument to [`crate::State::look_up`] of the state that made the plan,
    /// which may have advanced since.
    ///
    /// # Errors
    /// As [`Plan::next_piece`].
    ///
    /// # Panics
    /// As [`Plan::next_piece`].
    pub fn next_piece_with<V: Values>(
        &mut self,
        look_up: impl Fn(&mut KeyLookup<'_>),
        values: &V,
        bytes_max: usize,
    ) -> Result<Vec<KeyValue>, V::Error> {
        assert!(
            self.value_sort.is_none(),
            "sorting by value needs all values at once"
        );

        let mut kvs = Vec::new();
        let mut bytes = 0;
        while bytes < bytes_max && !self.is_fetched() {
            let kv = self.fetch_next(&look_up, values)?;
            bytes += kv.key.len() + kv.value.len();
            kvs.push(kv);
        }
        Ok(kvs)
    }

    fn fetch_next<V: Values>(
        &mut self,
        look_up: &impl Fn(&mut KeyLookup<'_>),
        values: &V,
    ) -> Result<KeyValue, V::Error> {
        let pending = &self.revisions[self.fetched_count..];
        let cursor = self.cursor.as_mut();
        let kv = match cursor.and_then(|cursor| cursor.next_pair(look_up, self.revision, pending)) {
            Some(kv) => kv,
            None => {
                // The cursor has already moved past this pair. After an error it is dropped,
                // because it would be one pair ahead when the fetch is retried.
                let kv = values.get(pending[0]).inspect_err(|_| self.cursor = None)?;
                let needs_value = !self.keys_only || self.value_sort.is_some();
                if needs_value { kv } else { without_value(kv) }
            }
        };

        self.fetched_count += 1;
        Ok(kv)
    }

    /// The number of keys in the range. It is known before any value is read.
    pub fn count(&self) -> i64 {
        self.count
    }

    /// Fetches the values.
    ///
    /// # Errors
    /// The error of `values` if one of [`Plan::revisions`] cannot be read.
    pub fn finish<V: Values>(mut self, values: &V) -> Result<RangeResult, V::Error> {
        self.cursor = None;
        self.finish_with(no_look_up, values)
    }

    /// Like [`Plan::finish`], but can take the keys from the index, see [`Plan::next_piece_with`].
    ///
    /// # Errors
    /// As [`Plan::finish`].
    pub fn finish_with<V: Values>(
        mut self,
        look_up: impl Fn(&mut KeyLookup<'_>),
        values: &V,
    ) -> Result<RangeResult, V::Error> {
        // Start over if pieces were fetched already. The cursor cannot be rewound.
        if self.fetched_count > 0 {
            self.fetched_count = 0;
            self.cursor = None;
        }

        let mut kvs = Vec::with_capacity(self.revisions.len());
        while !self.is_fetched() {
            kvs.push(self.fetch_next(&look_up, values)?);
        }

        if let Some(ValueSort { descending, limit }) = self.value_sort {
            if descending {
                kvs.sort_by(|a, b| b.value.cmp(&a.value));
            } else {
                kvs.sort_by(|a, b| a.value.cmp(&b.value));
            }
            kvs.truncate(limit);
            if self.keys_only {
                kvs = kvs.into_iter().map(without_value).collect();
            }
        }

        Ok(RangeResult {
            kvs,
            more: self.more,
            count: self.count,
        })
    }
}

/// The `look_up` argument for a plan without a cursor, which never calls it.
fn no_look_up(_: &mut KeyLookup<'_>) {}

/// Removes the value. The key is copied, because it can share a buffer with the value and would
/// keep that alive.
fn without_value(kv: KeyValue) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(&kv.key),
        value: Bytes::new(),
        ..kv
    }
}

fn is_in_key_order(range: &Range) -> bool {
    range.sort_target == SortTarget::Key && range.sort_order != SortOrder::Descend
}

/// How many keys to collect. If the result is in key order, one more than the limit is enough to
/// know whether there are more.
///
/// Like etcd, this also applies the limit before sorting if there is a sort target without an
/// order, and no filter.
fn scan_limit(range: &Range, limit: usize) -> usize {
    let limits_before_sorting = range.sort_order == SortOrder::None && !has_filter(range);
    if is_in_key_order(range) || limits_before_sorting {
        limit.saturating_add(1)
    } else {
        usize::MAX
    }
}

fn has_filter(range: &Range) -> bool {
    range.min_mod_revision != 0
        || range.max_mod_revision != 0
        || range.min_create_revision != 0
        || range.max_create_revision != 0
}

/// Whether a write is within the revision bounds of a request, in which 0 means no bound.
fn passes_filters(range: &Range, entry: &HistoryEntry) -> bool {
    let is_within = |revision: i64, min: i64, max: i64| {
        (min == 0 || revision >= min) && (max == 0 || revision <= max)
    };
    is_within(
        entry.main_revision(),
        range.min_mod_revision,
        range.max_mod_revision,
    ) && is_within(
        entry.create_revision,
        range.min_create_revision,
        range.max_create_revision,
    )
}

/// Sorts keys as requested. They must be in key order. Keys with the same attribute stay in key
/// order, in both directions; etcd leaves their order undefined.
///
/// The index has no values, so a sort by value is returned instead, to be done later.
fn sort_or_defer(range: &Range, limit: usize, entries: &mut [HistoryEntry]) -> Option<ValueSort> {
    let descending = range.sort_order == SortOrder::Descend;
    let sort_by = |entries: &mut [HistoryEntry], attribute: fn(&HistoryEntry) -> i64| {
        if descending {
            entries.sort_by_key(|entry| Reverse(attribute(entry)));
        } else {
            entries.sort_by_key(attribute);
        }
    };

    match range.sort_target {
        SortTarget::Key if descending => entries.reverse(),
        SortTarget::Key => {}
        SortTarget::Version => sort_by(entries, |entry| entry.version),
        SortTarget::Create => sort_by(entries, |entry| entry.create_revision),
        SortTarget::Mod => sort_by(entries, HistoryEntry::main_revision),
        SortTarget::Value => return Some(ValueSort { descending, limit }),
    }
    None
}
