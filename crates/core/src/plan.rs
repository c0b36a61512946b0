//! Plans a read: which revisions of which keys it returns, decided from the index alone.
//!
//! A plan is made under the lock of the state and needs no I/O. The values are fetched afterwards without a lock,
//! because a revision never changes. Limits, filters and sorting use the index, so only the values that are returned
//! are read, except when sorting by value.

use std::cmp::Reverse;

use crate::history::Point;
use crate::index::Index;
use crate::{KeyRange, KeyValue, Range, RangeResult, Revision, SortOrder, SortTarget, Values};

/// A planned read, which still needs the values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The revision of the response's header: the current one when the plan was made.
    pub header_revision: i64,
    revision: i64,
    revisions: Vec<Revision>,
    memory_bytes: usize,
    /// How many of `revisions` [`Plan::next_piece`] has fetched.
    fetched: usize,
    count: i64,
    more: bool,
    keys_only: bool,
    by_value: Option<ByValue>,
}

/// Sorting by value, which is only possible once the values are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ByValue {
    descending: bool,
    limit: usize,
}

impl Plan {
    /// Plans a read at the revision `at`.
    pub(crate) fn new(index: &Index, range: &Range, at: i64, header_revision: i64) -> Plan {
        let keys = KeyRange::new(&range.key, &range.range_end);
        let limit = usize::try_from(range.limit)
            .ok()
            .filter(|&limit| limit > 0)
            .unwrap_or(usize::MAX);
        let fetch = if range.count_only {
            0
        } else {
            fetch_bound(range, limit)
        };
        let mut found: Vec<Point> = Vec::new();
        let mut count = 0;
        if fetch > 0 {
            index.visit(keys, at, |_, point, _| {
                count += 1;
                if passes(range, point) {
                    found.push(*point);
                }
                found.len() < fetch
            });
        }
        if found.len() == fetch {
            count = index.count(keys, at);
        }
        let by_value = sort(range, limit, &mut found);
        let more = found.len() > limit;
        if by_value.is_none() {
            found.truncate(limit);
        }
        let bytes = |point: &Point| point.bytes() + size_of::<KeyValue>() as u64;
        Plan {
            header_revision,
            memory_bytes: usize::try_from(found.iter().map(bytes).sum::<u64>()).unwrap_or(usize::MAX),
            revision: at,
            fetched: 0,
            revisions: found.iter().map(Point::revision).collect(),
            count: i64::try_from(count).expect("a length fits into an i64"),
            more,
            keys_only: range.keys_only,
            by_value,
        }
    }

    /// The revisions whose values [`Plan::finish`] will read, in this order.
    pub fn revisions(&self) -> &[Revision] {
        &self.revisions
    }

    /// How much memory the pairs of [`Plan::revisions`] take once they are read. The values count even if only keys
    /// are returned, because both are read together.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Whether there are more keys than the limit allows.
    pub fn more(&self) -> bool {
        self.more
    }

    /// Whether [`Plan::next_piece`] has fetched all values.
    pub fn is_fetched(&self) -> bool {
        self.fetched == self.revisions.len()
    }

    /// The revision that the read sees.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Fetches the next key-value pairs, for a response that is sent in pieces: about `bytes_max` bytes, but
    /// at least one pair. Returns an empty list at the end.
    ///
    /// # Errors
    /// The error of `values` if a value cannot be read.
    ///
    /// # Panics
    /// If the read sorts by value, which needs all values at once.
    pub fn next_piece<V: Values>(&mut self, values: &V, bytes_max: usize) -> Result<Vec<KeyValue>, V::Error> {
        assert!(
            self.by_value.is_none(),
            "sorting by value needs all values at once"
        );
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        while bytes < bytes_max
            && let Some(&at) = self.revisions.get(self.fetched)
        {
            let mut kv = values.get(at)?;
            if self.keys_only {
                kv.value.clear();
            }
            self.fetched += 1;
            bytes += kv.key.len() + kv.value.len();
            kvs.push(kv);
        }
        Ok(kvs)
    }

    /// The number of keys in the range. It is known before any value is read.
    pub fn count(&self) -> i64 {
        self.count
    }

    /// Fetches the values.
    ///
    /// # Errors
    /// The error of `values` if one of [`Plan::revisions`] cannot be read.
    pub fn finish<V: Values>(self, values: &V) -> Result<RangeResult, V::Error> {
        let mut kvs = self
            .revisions
            .iter()
            .map(|&at| values.get(at))
            .collect::<Result<Vec<_>, _>>()?;
        if let Some(ByValue { descending, limit }) = self.by_value {
            if descending {
                kvs.sort_by(|a, b| b.value.cmp(&a.value));
            } else {
                kvs.sort_by(|a, b| a.value.cmp(&b.value));
            }
            kvs.truncate(limit);
        }
        if self.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        Ok(RangeResult {
            kvs,
            more: self.more,
            count: self.count,
        })
    }
}

/// How many keys to collect. If the result is in key order, one more than the limit is enough to know whether
/// there are more.
///
/// Like etcd, this also applies the limit before sorting if there is a sort target without an order, and no filter.
fn fetch_bound(range: &Range, limit: usize) -> usize {
    let key_order = range.sort_target == SortTarget::Key && range.sort_order != SortOrder::Descend;
    let cut_first = range.sort_order == SortOrder::None && !has_filter(range);
    if key_order || cut_first {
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

fn passes(range: &Range, point: &Point) -> bool {
    let within =
        |revision: i64, min: i64, max: i64| (min == 0 || revision >= min) && (max == 0 || revision <= max);
    within(point.main(), range.min_mod_revision, range.max_mod_revision)
        && within(point.create, range.min_create_revision, range.max_create_revision)
}

/// Sorts keys as requested. They must be in key order. Keys with the same attribute stay in key order, in
/// both directions; etcd leaves their order undefined.
fn sort(range: &Range, limit: usize, found: &mut [Point]) -> Option<ByValue> {
    let descending = range.sort_order == SortOrder::Descend;
    let by = |found: &mut [Point], attribute: fn(&Point) -> i64| {
        if descending {
            found.sort_by_key(|point| Reverse(attribute(point)));
        } else {
            found.sort_by_key(attribute);
        }
    };
    match range.sort_target {
        SortTarget::Key if descending => found.reverse(),
        SortTarget::Key => {}
        SortTarget::Version => by(found, |point| point.version),
        SortTarget::Create => by(found, |point| point.create),
        SortTarget::Mod => by(found, Point::main),
        SortTarget::Value => return Some(ByValue { descending, limit }),
    }
    None
}
