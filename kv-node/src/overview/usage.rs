//! Finds the busiest clients and the largest key prefixes.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use bytes::Bytes;
use kv_proto::usage::{Rate, Size, Usage};
use kv_store::Store;
use tokio::{sync::Mutex, time::Instant};

/// Number of entries that are shown in each list.
const SHOWN: usize = 10;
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
    combined.prefixes = top_rates(members.flat_map(|usage| &usage.prefixes));
    combined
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
    sums.truncate(SHOWN);
    sums
}

/// A cache of the largest prefixes.
#[derive(Default)]
pub(super) struct PrefixSizeCache(Mutex<Option<CachedSizes>>);

struct CachedSizes {
    sizes: Vec<Size>,
    revision: i64,
    fresh_until: Instant,
}

impl PrefixSizeCache {
    /// Returns the largest prefixes. Scans all keys unless the cached result is recent.
    pub(super) async fn get_or_scan(&self, store: &Store) -> Vec<Size> {
        let mut cached = self.0.lock().await;
        let revision = store.revision();
        let started_at = Instant::now();
        if let Some(cached) = cached
            .as_ref()
            .filter(|cached| cached.revision == revision || started_at < cached.fresh_until)
        {
            return cached.sizes.clone();
        }

        let mut sums = PrefixAccumulator::default();
        let mut next_key = Some(Bytes::new());
        while let Some(from) = next_key {
            next_key = store.with_state(|state| {
                state.visit_sizes(&from, KEYS_PER_SLICE, |key, bytes| sums.add(key, bytes))
            });
            tokio::task::yield_now().await;
        }

        let sizes = sums.finish();
        *cached = Some(CachedSizes {
            sizes: sizes.clone(),
            revision,
            fresh_until: Instant::now()
                + CACHE_TTL_MIN.max(started_at.elapsed() * CACHE_TTL_FACTOR),
        });
        sizes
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
    keys: u64,
    bytes: u64,
}

impl PrefixAccumulator {
    fn add(&mut self, key: &[u8], bytes: u64) {
        let key = &key[..key.len().min(PREFIX_BYTES_MAX)];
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
                    keys: 0,
                    bytes: 0,
                });
            }
            self.open[depth].keys += 1;
            self.open[depth].bytes += bytes;
        }
    }

    /// Closes the open prefixes from `depth` on, and keeps those that are among the largest.
    fn close_prefixes(&mut self, depth: usize) {
        for OpenPrefix {
            prefix,
            keys,
            bytes,
        } in self.open.drain(depth..)
        {
            if self
                .largest
                .get(SHOWN - 1)
                .is_some_and(|last| last.bytes >= bytes)
            {
                continue;
            }

            let mut size = Size::default();
            size.prefix = String::from_utf8_lossy(&prefix).into_owned();
            size.keys = keys;
            size.bytes = bytes;
            self.largest.push(size);
            self.largest
                .sort_by_key(|size| (Reverse(size.bytes), size.prefix.len()));
            self.largest.truncate(SHOWN);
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
        fn the_largest_prefixes_are_found_and_exact(keys in prop::collection::btree_map("[ab/]{1,6}", 1..1000_u64, 0..60)) {
            let mut sums = PrefixAccumulator::default();
            let mut all = BTreeMap::<&str, (u64, u64)>::new();
            for (key, bytes) in &keys {
                sums.add(key.as_bytes(), *bytes);
                let ends = key.match_indices('/').filter(|(at, _)| *at > 0).take(PREFIX_DEPTH);
                let prefixes: Vec<&str> = ends.map(|(at, _)| &key[..=at]).collect();
                for prefix in if prefixes.is_empty() { vec![key.as_str()] } else { prefixes } {
                    let sum = all.entry(prefix).or_default();
                    *sum = (sum.0 + 1, sum.1 + bytes);
                }
            }

            let found = sums.finish();
            for size in &found {
                prop_assert_eq!(all[size.prefix.as_str()], (size.keys, size.bytes));
            }

            let mut expected: Vec<u64> = all.values().map(|sum| sum.1).collect();
            expected.sort_by_key(|bytes| Reverse(*bytes));
            expected.truncate(SHOWN);
            prop_assert_eq!(found.iter().map(|size| size.bytes).collect::<Vec<_>>(), expected);
        }
    }
}
