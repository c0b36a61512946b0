//! The sets of keys that permissions cover.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::KeyRange;

/// The keys from `start` (inclusive) to `end` (exclusive); without an end, all keys from `start`
/// on.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Interval {
    start: Bytes,
    end: Option<Bytes>,
}

impl Interval {
    /// The interval of a permission's or request's range; `None` if the range is empty.
    fn from_range(range: KeyRange<'_>) -> Option<Interval> {
        let copy = Bytes::copy_from_slice;
        match range {
            // The next key after a key is that key followed by a zero byte.
            KeyRange::One(key) => Some(Interval {
                start: copy(key),
                end: Some([key, &[0]].concat().into()),
            }),
            KeyRange::From(key) => Some(Interval {
                start: copy(key),
                end: None,
            }),
            KeyRange::Span(key, end) => Some(Interval {
                start: copy(key),
                end: Some(copy(end)),
            }),
            KeyRange::Nothing => None,
        }
    }
}

/// Compares the ends of intervals. `None`, an unbounded end, is greater than any key.
fn compare_ends(a: Option<&Bytes>, b: Option<&Bytes>) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => a.cmp(b),
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
        (None, None) => Ordering::Equal,
    }
}

/// A set of keys: sorted intervals that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeSet(Vec<Interval>);

impl RangeSet {
    /// The union of ranges. Ranges that overlap or touch are merged, so that several permissions
    /// together can cover a request, as in etcd.
    pub(crate) fn union<'a>(ranges: impl IntoIterator<Item = KeyRange<'a>>) -> RangeSet {
        let mut intervals: Vec<Interval> = ranges
            .into_iter()
            .filter_map(Interval::from_range)
            .collect();
        intervals.sort_by(|a, b| a.start.cmp(&b.start));

        let mut merged: Vec<Interval> = Vec::new();
        for next in intervals {
            match merged.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| next.start <= *end) => {
                    if compare_ends(next.end.as_ref(), last.end.as_ref()).is_gt() {
                        last.end = next.end;
                    }
                }
                _ => merged.push(next),
            }
        }
        RangeSet(merged)
    }

    /// Whether every key of the range is in the set. An empty range is in no set, as in etcd.
    pub(crate) fn covers(&self, range: KeyRange<'_>) -> bool {
        let (start, end): (&[u8], Option<&[u8]>) = match range {
            KeyRange::One(key) => return self.find_interval(key).is_some(),
            KeyRange::From(start) => (start, None),
            KeyRange::Span(start, end) => (start, Some(end)),
            KeyRange::Nothing => return false,
        };

        self.find_interval(start)
            .is_some_and(|interval| match (&interval.end, end) {
                (None, _) => true,
                (Some(_), None) => false,
                (Some(interval_end), Some(range_end)) => range_end <= &interval_end[..],
            })
    }

    /// Whether all keys of a sorted collection are in the set. `first_key_from` returns the
    /// collection's first key that is not less than its argument. It is called once per interval
    /// that contains such keys, rather than once per key.
    pub(crate) fn covers_keys<'a>(
        &self,
        first_key_from: impl Fn(&[u8]) -> Option<&'a [u8]>,
    ) -> bool {
        let mut from: &[u8] = &[];
        while let Some(key) = first_key_from(from) {
            match self.find_interval(key) {
                None => return false,
                Some(Interval { end: None, .. }) => break,
                Some(Interval { end: Some(end), .. }) => from = end,
            }
        }
        true
    }

    /// The interval that contains the key.
    fn find_interval(&self, key: &[u8]) -> Option<&Interval> {
        let next_index = self
            .0
            .partition_point(|interval| &interval.start[..] <= key);
        let interval = &self.0[next_index.checked_sub(1)?];

        match &interval.end {
            Some(end) if key >= &end[..] => None,
            _ => Some(interval),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Short keys over a small alphabet, including the zero byte, which has a special meaning in
    /// range ends.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, b'a', b'b']), 0..3)
    }

    fn key_and_range_end() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
        (key(), prop_oneof![Just(Vec::new()), Just(vec![0]), key()])
    }

    /// All keys at which one of the ranges can begin or end. Testing these is enough, because any
    /// other key is in the same ranges as the closest boundary key before it.
    fn boundary_keys<'a>(
        ranges: impl IntoIterator<Item = &'a (Vec<u8>, Vec<u8>)>,
    ) -> BTreeSet<Vec<u8>> {
        let mut keys = BTreeSet::new();
        for (key, end) in ranges {
            keys.insert([&key[..], &[0]].concat());
            keys.insert(key.clone());
            keys.insert(end.clone());
        }
        keys
    }

    fn key_range(bounds: &(Vec<u8>, Vec<u8>)) -> KeyRange<'_> {
        let (key, end) = bounds;
        KeyRange::new(key, end)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn a_range_is_covered_when_each_of_its_keys_is(
            granted in prop::collection::vec(key_and_range_end(), 0..6),
            requested in key_and_range_end(),
        ) {
            let set = RangeSet::union(granted.iter().map(key_range));
            let requested_range = key_range(&requested);
            let expected = requested_range != KeyRange::Nothing
                && boundary_keys(granted.iter().chain([&requested]))
                    .iter()
                    .filter(|key| requested_range.contains(key))
                    .all(|key| granted.iter().any(|granted| key_range(granted).contains(key)));
            prop_assert_eq!(set.covers(requested_range), expected, "{:?} in {:?}", requested_range, set);
        }
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let set = RangeSet::union([
            KeyRange::new(b"c", b"d"),
            KeyRange::new(b"a", b"b"),
            KeyRange::new(b"b", b"c"),
        ]);

        assert_eq!(set.0.len(), 1);
        assert!(set.covers(KeyRange::new(b"a", b"d")));
        assert!(!set.covers(KeyRange::new(b"a", b"d\0")));
        assert!(!set.covers(KeyRange::new(b"a", b"\0")));
        assert!(!set.covers(KeyRange::new(b"b", b"a")));
    }
}
