//! Counts writes by key prefix, from a sample.

use std::collections::HashMap;

use parking_lot::Mutex;

/// Maximum number of prefixes that are counted. Further ones are ignored.
const PREFIXES_MAX: usize = 1000;
/// Of the writes that are applied together, only one in this many is examined. It is counted once
/// for itself and once for each write that is skipped after it.
const SAMPLE_STRIDE: usize = 16;
/// A prefix has at most this many path segments, as in `/registry/pods/`.
const PREFIX_DEPTH: usize = 2;
/// Longer prefixes are cut off.
const PREFIX_BYTES_MAX: usize = 80;

/// Writes by prefix since the counts were last taken.
#[derive(Default)]
pub(crate) struct BusyKeys(Mutex<HashMap<Vec<u8>, u64>>);

impl BusyKeys {
    /// Counts keys that were written together.
    pub(crate) fn record_writes<'a>(&self, keys: impl ExactSizeIterator<Item = &'a [u8]>) {
        let key_count = keys.len();
        let mut counts = self.0.lock();
        for (index, key) in keys.enumerate().step_by(SAMPLE_STRIDE) {
            let weight = SAMPLE_STRIDE.min(key_count - index) as u64;
            let prefix = key_prefix(key);
            if let Some(count) = counts.get_mut(prefix) {
                *count += weight;
            } else if counts.len() < PREFIXES_MAX {
                counts.insert(prefix.to_vec(), weight);
            }
        }
    }

    /// Returns the prefixes with the most writes since the last call, with their write counts.
    pub(crate) fn take_busiest(&self, limit: usize) -> Vec<(String, u64)> {
        let mut counts: Vec<_> = std::mem::take(&mut *self.0.lock()).into_iter().collect();
        counts.sort_by(|(a, a_count), (b, b_count)| b_count.cmp(a_count).then_with(|| a.cmp(b)));
        counts.truncate(limit);
        counts
            .into_iter()
            .map(|(prefix, count)| (String::from_utf8_lossy(&prefix).into_owned(), count))
            .collect()
    }
}

/// The first `PREFIX_DEPTH` segments of a key, including their slashes, or the whole key if it has
/// no slash. A leading slash does not end a segment.
pub(super) fn key_prefix(key: &[u8]) -> &[u8] {
    let slashes = key
        .iter()
        .enumerate()
        .skip(1)
        .filter(|(_, byte)| **byte == b'/');
    let end = slashes
        .map(|(index, _)| index + 1)
        .take(PREFIX_DEPTH)
        .last()
        .unwrap_or(key.len());
    &key[..end.min(PREFIX_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_prefix_keeps_at_most_two_segments() {
        for (key, expected) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("shop/orders/7", "shop/orders/"),
            ("users/7", "users/"),
            ("greeting", "greeting"),
            ("", ""),
        ] {
            assert_eq!(key_prefix(key.as_bytes()), expected.as_bytes());
        }
    }

    #[test]
    fn sampled_counts_add_up_to_all_writes() {
        let keys = BusyKeys::default();
        let write =
            |key: &'static [u8], times: usize| keys.record_writes(vec![key; times].into_iter());
        write(b"a/b/1", 100);
        write(b"c", 3);
        write(b"d", 3);

        assert_eq!(
            keys.take_busiest(2),
            [("a/b/".to_owned(), 100), ("c".to_owned(), 3)]
        );
        assert!(keys.take_busiest(2).is_empty());
    }
}
