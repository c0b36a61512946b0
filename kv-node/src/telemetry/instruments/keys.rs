//! Counts writes by key prefix, from a sample.

use std::collections::HashMap;

use parking_lot::Mutex;

/// Maximum number of prefixes that are counted. Further ones are ignored.
const PREFIXES_MAX: usize = 1000;
/// Only one of this many writes that are applied together is counted, for all of them.
const SAMPLED: usize = 16;
/// A prefix has at most this many parts, as in `/registry/pods/`.
const PARTS: usize = 2;
/// Longer prefixes are cut off.
const PREFIX_BYTES_MAX: usize = 80;

/// Writes by prefix since the counts were last taken.
#[derive(Default)]
pub(crate) struct BusyKeys(Mutex<HashMap<Vec<u8>, u64>>);

impl BusyKeys {
    /// Counts keys that were written together.
    pub(crate) fn written<'a>(&self, keys: impl ExactSizeIterator<Item = &'a [u8]>) {
        let written = keys.len();
        let mut counts = self.0.lock();
        for (at, key) in keys.enumerate().step_by(SAMPLED) {
            let stands_for = SAMPLED.min(written - at) as u64;
            let prefix = prefix(key);
            if let Some(count) = counts.get_mut(prefix) {
                *count += stands_for;
            } else if counts.len() < PREFIXES_MAX {
                counts.insert(prefix.to_vec(), stands_for);
            }
        }
    }

    /// Returns the prefixes with the most writes since the last call, and how many there were.
    pub(crate) fn take(&self, most: usize) -> Vec<(String, u64)> {
        let mut counts: Vec<_> = std::mem::take(&mut *self.0.lock()).into_iter().collect();
        counts.sort_by(|(a, more), (b, fewer)| fewer.cmp(more).then_with(|| a.cmp(b)));
        counts.truncate(most);
        let text = |(prefix, count): (Vec<u8>, u64)| {
            (String::from_utf8_lossy(&prefix).into_owned(), count)
        };
        counts.into_iter().map(text).collect()
    }
}

/// The first parts of a key with their slashes, or all of it if it has none.
pub(super) fn prefix(key: &[u8]) -> &[u8] {
    let slashes = key
        .iter()
        .enumerate()
        .skip(1)
        .filter(|(_, byte)| **byte == b'/');
    let end = slashes
        .map(|(at, _)| at + 1)
        .take(PARTS)
        .last()
        .unwrap_or(key.len());
    &key[..end.min(PREFIX_BYTES_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes() {
        for (key, expected) in [
            ("/registry/pods/default/web", "/registry/pods/"),
            ("shop/orders/7", "shop/orders/"),
            ("users/7", "users/"),
            ("greeting", "greeting"),
            ("", ""),
        ] {
            assert_eq!(prefix(key.as_bytes()), expected.as_bytes());
        }
    }

    #[test]
    fn a_sample_stands_for_all_writes() {
        let keys = BusyKeys::default();
        let written = |key: &'static [u8], times: usize| keys.written(vec![key; times].into_iter());
        written(b"a/b/1", 100);
        written(b"c", 3);
        written(b"d", 3);
        assert_eq!(
            keys.take(2),
            [("a/b/".to_owned(), 100), ("c".to_owned(), 3)]
        );
        assert!(keys.take(2).is_empty());
    }
}
