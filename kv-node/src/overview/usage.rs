//! Finds the busiest clients and the largest key prefixes.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use kv_core::{KeySize, WRITE_OVERHEAD_BYTES};
use kv_proto::usage::{Holder, Rate, Size, Usage};
use kv_store::Store;
use tokio::{sync::Mutex, time::Instant};

/// Number of entries that are shown in each list.
pub(super) const LIST_LENGTH_MAX: usize = 10;
/// Sizes are added up for prefixes with up to this many parts, as in `/registry/pods/`.
const PREFIX_DEPTH: usize = 2;
/// A prefix is at most this long.
const PREFIX_BYTES_MAX: usize = 80;
/// Keys visited at a time, while the state is locked (about 0.1 ms).
const KEYS_PER_SLICE: usize = 2048;
/// Minimum time for which prefix sizes are cached.
const CACHE_TTL_MIN: Duration = Duration::from_secs(2);
/// Prefix sizes are cached for this many times as long as it took to compute them, so that an open
/// console puts little load on a large store.
const CACHE_TTL_FACTOR: u32 = 50;

/// Adds up what the members have counted.
pub(super) fn combine<'a>(members: impl Iterator<Item = &'a Usage> + Clone) -> Usage {
    let mut combined = Usage::default();
    combined.users = top_rates(members.clone().flat_map(|usage| &usage.users));
    combined.addresses = top_rates(members.clone().flat_map(|usage| &usage.addresses));
    combined.prefixes = top_rates(members.clone().flat_map(|usage| &usage.prefixes));
    combined.watch_holders = sum_holders(members.flat_map(|usage| &usage.watch_holders));
    combined
}

fn sum_holders<'a>(holders: impl Iterator<Item = &'a Holder>) -> Vec<Holder> {
    let mut sums: BTreeMap<_, Holder> = BTreeMap::new();
    for holder in holders {
        sums.entry((&holder.kind, &holder.name))
            .and_modify(|sum| sum.count += holder.count)
            .or_insert_with(|| holder.clone());
    }

    let mut sums: Vec<Holder> = sums.into_values().collect();
    sums.sort_by_key(|holder| Reverse(holder.count));
    sums.truncate(LIST_LENGTH_MAX);
    sums
}

fn top_rates<'a>(rates: impl Iterator<Item = &'a Rate>) -> Vec<Rate> {
    let mut sums: BTreeMap<&str, Rate> = BTreeMap::new();
    for rate in rates {
        let sum = sums.entry(&rate.name).or_default();
        sum.name.clone_from(&rate.name);
        sum.reads_per_s += rate.reads_per_s;
        sum.writes_per_s += rate.writes_per_s;
    }

    let mut sums: Vec<Rate> = sums.into_values().collect();
    let total = |rate: &Rate| rate.reads_per_s + rate.writes_per_s;
    sums.sort_by(|a, b| total(b).total_cmp(&total(a)));
    sums.truncate(LIST_LENGTH_MAX);
    sums
}

/// The result of a scan of all keys.
#[derive(Debug)]
pub(super) struct KeySizes {
    /// The largest prefixes, in descending order of size.
    pub(super) largest: Vec<Size>,
    /// The totals of the whole store.
    pub(super) all: Totals,
    /// The totals of each prefix that has a quota.
    pub(super) by_quota: BTreeMap<Bytes, Totals>,
}

/// The figures of a [`Size`], for any set of keys.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    /// The number of keys that are not deleted.
    keys: u64,
    /// The length of those keys and their current values.
    bytes: u64,
    /// What a quota counts: all retained writes, each with `WRITE_OVERHEAD_BYTES`.
    pub(super) total_bytes: u64,
    /// The part of `total_bytes` that a compaction would free.
    pub(super) history_bytes: u64,
}

impl Totals {
    fn include(&mut self, size: KeySize) {
        let bytes_after_compaction = size
            .current_bytes
            .map_or(0, |bytes| bytes + WRITE_OVERHEAD_BYTES);
        self.keys += u64::from(size.current_bytes.is_some());
        self.bytes += size.current_bytes.unwrap_or(0);
        self.total_bytes += size.total_bytes;
        self.history_bytes += size.total_bytes.saturating_sub(bytes_after_compaction);
    }

    /// What would remain after a compaction.
    pub(super) fn current_bytes(&self) -> u64 {
        self.total_bytes - self.history_bytes
    }

    pub(super) fn is_mostly_history(&self) -> bool {
        self.history_bytes > 0 && self.history_bytes >= self.current_bytes()
    }
}

/// A cache of the latest scan.
#[derive(Default)]
pub(super) struct KeySizeCache(Mutex<Option<CachedSizes>>);

struct CachedSizes {
    sizes: Arc<KeySizes>,
    revision: i64,
    compacted_revision: i64,
    fresh_until: Instant,
}

impl KeySizeCache {
    /// Scans all keys unless the cached result is recent.
    pub(super) async fn get_or_scan(&self, store: &Store) -> Arc<KeySizes> {
        let mut cached = self.0.lock().await;
        let revision = store.revision();
        let compacted_revision = store.compacted();
        let quotas = store.with_state(kv_core::State::quota_statuses).into_iter();
        let quota_prefixes: Vec<Bytes> = quotas.map(|status| status.quota.prefix).collect();

        let started_at = Instant::now();
        // After a write, the cache stays valid until it expires. A compaction or a new quota
        // invalidates it at once. Neither changes the revision, so they are checked separately.
        if let Some(cached) = cached.as_ref()
            && cached.compacted_revision == compacted_revision
            && cached.sizes.by_quota.keys().eq(&quota_prefixes)
            && (cached.revision == revision || started_at < cached.fresh_until)
        {
            return cached.sizes.clone();
        }

        let sizes = Arc::new(scan(store, quota_prefixes).await);
        *cached = Some(CachedSizes {
            sizes: sizes.clone(),
            revision,
            compacted_revision,
            fresh_until: Instant::now()
                + CACHE_TTL_MIN.max(started_at.elapsed() * CACHE_TTL_FACTOR),
        });
        sizes
    }
}

/// `quota_prefixes` are sorted, and none starts with another.
async fn scan(store: &Store, quota_prefixes: Vec<Bytes>) -> KeySizes {
    let mut sums = PrefixAccumulator::default();
    let mut all = Totals::default();
    let mut quota_totals = vec![Totals::default(); quota_prefixes.len()];
    let mut count_key = |key: &[u8], size: KeySize| {
        sums.add(key, size);
        all.include(size);

        // Quotas are not nested, so only the last prefix that does not sort after the key can
        // match.
        let next_quota = quota_prefixes.partition_point(|prefix| prefix[..] <= *key);
        if let Some(index) = next_quota.checked_sub(1)
            && key.starts_with(&quota_prefixes[index])
        {
            quota_totals[index].include(size);
        }
    };

    let mut next_key = Some(Bytes::new());
    while let Some(from) = next_key {
        next_key =
            store.with_state(|state| state.visit_key_sizes(&from, KEYS_PER_SLICE, &mut count_key));
        tokio::task::yield_now().await;
    }

    KeySizes {
        largest: sums.finish(),
        all,
        by_quota: quota_prefixes.into_iter().zip(quota_totals).collect(),
    }
}

/// Adds up sizes by prefix. Keys come in order, so only the prefixes of the latest one can still
/// grow.
#[derive(Default)]
struct PrefixAccumulator {
    /// The prefixes of the latest key, the shortest first.
    open: Vec<OpenPrefix>,
    largest: Vec<Size>,
}

/// The running totals of a prefix that later keys may still have.
struct OpenPrefix {
    prefix: Vec<u8>,
    totals: Totals,
}

impl PrefixAccumulator {
    fn add(&mut self, key: &[u8], size: KeySize) {
        let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
        // A leading slash does not end a prefix.
        let slashes = key
            .iter()
            .enumerate()
            .skip(1)
            .filter(|(_, byte)| **byte == b'/');
        let mut ends = slashes
            .map(|(index, _)| index + 1)
            .take(PREFIX_DEPTH)
            .peekable();
        // A key without a slash is its own prefix.
        let key_end = ends.peek().is_none().then_some(key.len());

        for (depth, end) in ends.chain(key_end).enumerate() {
            if self
                .open
                .get(depth)
                .is_none_or(|open| open.prefix != key[..end])
            {
                self.close_prefixes(depth);
                self.open.push(OpenPrefix {
                    prefix: key[..end].to_vec(),
                    totals: Totals::default(),
                });
            }
            self.open[depth].totals.include(size);
        }
    }

    /// Closes the open prefixes from `depth` on, and keeps those that are among the largest.
    fn close_prefixes(&mut self, depth: usize) {
        for OpenPrefix { prefix, totals } in self.open.drain(depth..) {
            // Skip a prefix if the list is full and its last entry is at least as large.
            if self
                .largest
                .get(LIST_LENGTH_MAX - 1)
                .is_some_and(|last| last.total_bytes >= totals.total_bytes)
            {
                continue;
            }

            let mut size = Size::default();
            size.prefix = String::from_utf8_lossy(&prefix).into_owned();
            size.keys = totals.keys;
            size.bytes = totals.bytes;
            size.total_bytes = totals.total_bytes;
            size.history_bytes = totals.history_bytes;
            self.largest.push(size);
            self.largest
                .sort_by_key(|size| (Reverse(size.total_bytes), size.prefix.len()));
            self.largest.truncate(LIST_LENGTH_MAX);
        }
    }

    fn finish(mut self) -> Vec<Size> {
        self.close_prefixes(0);
        self.largest
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_largest_prefixes_are_found_and_exact(keys in prop::collection::btree_map("[ab/]{1,6}", (prop::option::of(1..1000_u64), 1..1000_u64), 0..60)) {
            let mut sums = PrefixAccumulator::default();
            // The reference model: the live keys, bytes, history bytes and total bytes by prefix.
            let mut all = BTreeMap::<&str, [u64; 4]>::new();
            for (key, &(current_bytes, history_bytes)) in &keys {
                let live_keys = u64::from(current_bytes.is_some());
                let bytes = current_bytes.unwrap_or(0);
                let total_bytes = bytes + live_keys * WRITE_OVERHEAD_BYTES + history_bytes;
                sums.add(key.as_bytes(), KeySize { current_bytes, total_bytes });

                let ends = key.match_indices('/').filter(|(at, _)| *at > 0).take(PREFIX_DEPTH);
                let prefixes: Vec<&str> = ends.map(|(at, _)| &key[..=at]).collect();
                for prefix in if prefixes.is_empty() { vec![key.as_str()] } else { prefixes } {
                    let sum = all.entry(prefix).or_default();
                    for (figure, increment) in sum.iter_mut().zip([live_keys, bytes, history_bytes, total_bytes]) {
                        *figure += increment;
                    }
                }
            }

            let found = sums.finish();
            for size in &found {
                prop_assert_eq!(all[size.prefix.as_str()], [size.keys, size.bytes, size.history_bytes, size.total_bytes]);
            }

            let mut expected: Vec<u64> = all.values().map(|&[.., total_bytes]| total_bytes).collect();
            expected.sort_by_key(|bytes| Reverse(*bytes));
            expected.truncate(LIST_LENGTH_MAX);
            prop_assert_eq!(found.iter().map(|size| size.total_bytes).collect::<Vec<_>>(), expected);
        }
    }
}
