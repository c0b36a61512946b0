//! The keys that a transaction deletes, to find puts of the same keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::DeleteRange;

/// A set of keys and ranges of keys.
///
/// Deletions of all keys from a given one on are ignored, because etcd's check ignores them, and
/// rejecting what etcd accepts would break its clients. Empty ranges are ignored as well.
#[derive(Debug, Default)]
pub(crate) struct DeletedKeys<'a> {
    keys: BTreeSet<&'a [u8]>,
    /// From start (inclusive) to end (exclusive). Spans neither overlap nor touch.
    spans: BTreeMap<&'a [u8], &'a [u8]>,
}

impl<'a> DeletedKeys<'a> {
    pub(crate) fn insert(&mut self, delete: &'a DeleteRange) {
        if delete.range_end.is_empty() {
            self.keys.insert(&delete.key);
        } else if delete.key < delete.range_end {
            self.insert_span(&delete.key, &delete.range_end);
        }
    }

    /// Adds another set.
    pub(crate) fn extend(&mut self, other: DeletedKeys<'a>) {
        self.keys.extend(other.keys);
        for (start, end) in other.spans {
            self.insert_span(start, end);
        }
    }

    fn insert_span(&mut self, mut start: &'a [u8], mut end: &'a [u8]) {
        // Spans are disjoint, so those that touch the new one are the last few that start at or
        // before its end.
        while let Some((&span_start, &span_end)) = self.spans.range(..=end).next_back() {
            if span_end < start {
                break;
            }
            self.spans.remove(span_start);
            start = start.min(span_start);
            end = end.max(span_end);
        }
        self.spans.insert(start, end);
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        self.keys.contains(key)
            || self
                .spans
                .range::<[u8], _>(up_to_key)
                .next_back()
                .is_some_and(|(_, &end)| key < end)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Keys are drawn from this many consecutive bytes.
    const LETTERS: u8 = 30;

    proptest! {
        #[test]
        fn contains_agrees_with_a_linear_search(
            deletes in prop::collection::vec((0..LETTERS, 0..LETTERS + 1), 0..12),
            others in prop::collection::vec((0..LETTERS, 0..LETTERS + 1), 0..4),
        ) {
            // An end of `LETTERS` stands for an empty `range_end`, which deletes a single key.
            let delete = |&(start, end): &(u8, u8)| DeleteRange {
                key: vec![b'a' + start].into(),
                range_end: if end == LETTERS {
                    bytes::Bytes::new()
                } else {
                    vec![b'a' + end].into()
                },
                prev_kv: false,
            };
            let deletes: Vec<_> = deletes.iter().map(delete).collect();
            let others: Vec<_> = others.iter().map(delete).collect();

            let mut set = DeletedKeys::default();
            let mut other_set = DeletedKeys::default();
            deletes.iter().for_each(|delete| set.insert(delete));
            others.iter().for_each(|delete| other_set.insert(delete));
            set.extend(other_set);

            let key_and_successor = |letter: u8| [vec![b'a' + letter], vec![b'a' + letter, 0]];
            for key in (0..LETTERS).flat_map(key_and_successor) {
                let expected = deletes.iter().chain(&others).any(|delete| {
                    let is_single_key = key == delete.key && delete.range_end.is_empty();
                    let is_in_span = key >= delete.key && key < delete.range_end;
                    is_single_key || is_in_span
                });
                prop_assert_eq!(set.contains(&key), expected, "{:?}", key);
            }
        }
    }
}
