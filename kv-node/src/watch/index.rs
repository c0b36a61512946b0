//! Finds the watches that are interested in a key, without looking at the others.
//!
//! Watches on single keys are in a map. Watches on ranges are in an array sorted by the start of
//! the range, with an interval tree on top: every node stores the greatest end below it, so a
//! search can skip subtrees that end before the key. New ranges are collected in a short list until
//! it pays off to merge them into the array.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, HashMap, hash_map::Entry},
    ops::Range,
};

use bytes::Bytes;
use kv_core::KeyRange;

/// The interval tree is never rebuilt for this many new or removed ranges, or fewer.
const REBUILD_THRESHOLD_MIN: usize = 32;

/// The keys of a watch. `key` and `range_end` have the same meaning as in etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interest {
    /// The key, or the first of the range.
    pub key: Bytes,
    /// Empty for a single key, a zero byte for all keys from `key` on, otherwise the end of the
    /// range (exclusive).
    pub range_end: Bytes,
}

impl Interest {
    /// The range of keys.
    pub fn range(&self) -> KeyRange<'_> {
        KeyRange::new(&self.key, &self.range_end)
    }
}

/// Watches by key. Each has a unique ID.
#[derive(Debug)]
pub(super) struct Index<T> {
    keys: HashMap<Bytes, KeyWatches<T>>,
    ranges: IntervalTree<T>,
    len: usize,
}

/// The watches of one key, by ID. Usually there is only one, which then needs no allocation of
/// its own.
#[derive(Debug)]
enum KeyWatches<T> {
    One(u64, T),
    Many(BTreeMap<u64, T>),
}

impl<T> KeyWatches<T> {
    fn with_watch(self, id: u64, item: T) -> KeyWatches<T> {
        let mut watches = match self {
            KeyWatches::One(first_id, first_item) => BTreeMap::from([(first_id, first_item)]),
            KeyWatches::Many(watches) => watches,
        };
        assert!(watches.insert(id, item).is_none(), "{id} is not unique");
        KeyWatches::Many(watches)
    }

    fn for_each(&self, mut visit: impl FnMut(&T)) {
        match self {
            KeyWatches::One(_, item) => visit(item),
            KeyWatches::Many(watches) => watches.values().for_each(visit),
        }
    }
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        Index {
            keys: HashMap::new(),
            ranges: IntervalTree::default(),
            len: 0,
        }
    }
}

impl<T> Index<T> {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds a watch. Its ID must be unique.
    pub(super) fn insert(&mut self, interest: &Interest, id: u64, item: T) {
        self.len += 1;
        match interest.range() {
            KeyRange::One(_) => {
                let watches = match self.keys.remove(&interest.key) {
                    None => KeyWatches::One(id, item),
                    Some(watches) => watches.with_watch(id, item),
                };
                self.keys.insert(interest.key.clone(), watches);
            }
            KeyRange::From(_) | KeyRange::Span(..) | KeyRange::Nothing => {
                self.ranges.insert(Span::new(interest, id, item));
            }
        }
    }

    /// Removes a watch. `interest` must be the one it was added with.
    pub(super) fn remove(&mut self, interest: &Interest, id: u64) -> Option<T> {
        let removed = match interest.range() {
            KeyRange::One(_) => {
                let Entry::Occupied(mut watches) = self.keys.entry(interest.key.clone()) else {
                    return None;
                };
                match watches.get_mut() {
                    // The inner match only takes ownership of the item; it cannot be `Many`.
                    KeyWatches::One(only_id, _) if *only_id == id => match watches.remove() {
                        KeyWatches::One(_, item) => Some(item),
                        KeyWatches::Many(_) => None,
                    },
                    KeyWatches::One(..) => None,
                    KeyWatches::Many(many) => {
                        let item = many.remove(&id);
                        if many.is_empty() {
                            watches.remove();
                        }
                        item
                    }
                }
            }
            KeyRange::From(_) | KeyRange::Span(..) | KeyRange::Nothing => {
                self.ranges.remove(&interest.key, id)
            }
        };

        if removed.is_some() {
            self.len -= 1;
        }
        removed
    }

    /// Calls `visit` for each watch that includes the key.
    pub(super) fn for_each_match(&self, key: &[u8], mut visit: impl FnMut(&T)) {
        if let Some(watches) = self.keys.get(key) {
            watches.for_each(&mut visit);
        }
        self.ranges.for_each_match(key, &mut visit);
    }

    /// Whether any watch includes the key.
    pub(super) fn has_match(&self, key: &[u8]) -> bool {
        let mut has_match = self.keys.contains_key(key);
        if !has_match {
            self.ranges.for_each_match(key, &mut |_| has_match = true);
        }
        has_match
    }
}

/// A watch of a range.
#[derive(Debug)]
struct Span<T> {
    start: Bytes,
    /// `None` if the range has no end.
    end: Option<Bytes>,
    id: u64,
    /// `None` once the watch has been removed.
    item: Option<T>,
}

impl<T> Span<T> {
    fn new(interest: &Interest, id: u64, item: T) -> Span<T> {
        let is_unbounded = matches!(interest.range(), KeyRange::From(_));
        Span {
            start: interest.key.clone(),
            end: (!is_unbounded).then(|| interest.range_end.clone()),
            id,
            item: Some(item),
        }
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        #[cfg(test)]
        tests::END_COMPARISONS.set(tests::END_COMPARISONS.get() + 1);
        self.end.as_ref().is_none_or(|end| key < end)
    }

    /// A span without an end is the greatest.
    fn compare_ends(&self, other: &Span<T>) -> Ordering {
        match (&self.end, &other.end) {
            (None, _) => Ordering::Greater,
            (_, None) => Ordering::Less,
            (Some(a), Some(b)) => a.cmp(b),
        }
    }

    fn sort_key(&self) -> (&[u8], u64) {
        (&self.start, self.id)
    }
}

#[derive(Debug)]
struct IntervalTree<T> {
    /// By start, then ID.
    sorted: Vec<Span<T>>,
    /// For the root of each subtree, the index of the span in it that ends last. A subtree is a
    /// slice of `sorted`, whose middle is its root.
    max_end_index: Vec<usize>,
    /// Number of removed spans in `sorted`.
    removed_count: usize,
    unsorted: Vec<Span<T>>,
}

impl<T> Default for IntervalTree<T> {
    fn default() -> Self {
        IntervalTree {
            sorted: Vec::new(),
            max_end_index: Vec::new(),
            removed_count: 0,
            unsorted: Vec::new(),
        }
    }
}

impl<T> IntervalTree<T> {
    fn insert(&mut self, span: Span<T>) {
        self.unsorted.push(span);
        // At four times the square root of the number of sorted ranges, merging a range costs about
        // as much as scanning the list.
        let unsorted_max = REBUILD_THRESHOLD_MIN.max(4 * self.sorted.len().isqrt());
        if self.unsorted.len() > unsorted_max {
            self.rebuild();
        }
    }

    fn remove(&mut self, start: &[u8], id: u64) -> Option<T> {
        if let Some(position) = self.unsorted.iter().position(|span| span.id == id) {
            return self.unsorted.swap_remove(position).item;
        }

        let position = self
            .sorted
            .binary_search_by(|span| span.sort_key().cmp(&(start, id)))
            .ok()?;
        let item = self.sorted[position].item.take()?;

        self.removed_count += 1;
        // Removed spans stay in the array until they are more than half of it.
        if self.removed_count > REBUILD_THRESHOLD_MIN.max(self.sorted.len() / 2) {
            self.rebuild();
        }
        Some(item)
    }

    fn rebuild(&mut self) {
        self.sorted.append(&mut self.unsorted);
        self.sorted.retain(|span| span.item.is_some());
        // A stable sort, which is fast because most spans are already in order.
        self.sorted.sort_by(|a, b| a.sort_key().cmp(&b.sort_key()));
        self.removed_count = 0;

        self.max_end_index.clear();
        self.max_end_index.resize(self.sorted.len(), 0);
        self.build_tree(0..self.sorted.len());
    }

    /// Fills `max_end_index` for a subtree. Returns the index of the span that ends last in it.
    fn build_tree(&mut self, subtree: Range<usize>) -> Option<usize> {
        let root = root_index(&subtree)?;
        let left = self.build_tree(subtree.start..root);
        let right = self.build_tree(root + 1..subtree.end);

        let candidates = [Some(root), left, right].into_iter().flatten();
        let last = candidates.max_by(|&a, &b| self.sorted[a].compare_ends(&self.sorted[b]))?;
        self.max_end_index[root] = last;
        Some(last)
    }

    fn for_each_match(&self, key: &[u8], visit: &mut impl FnMut(&T)) {
        for span in &self.unsorted {
            if &span.start[..] <= key && span.ends_after(key) {
                span.item.iter().for_each(&mut *visit);
            }
        }
        self.search(0..self.sorted.len(), key, visit);
    }

    fn search(&self, subtree: Range<usize>, key: &[u8], visit: &mut impl FnMut(&T)) {
        let Some(root) = root_index(&subtree) else {
            return;
        };
        if !self.sorted[self.max_end_index[root]].ends_after(key) {
            return;
        }

        self.search(subtree.start..root, key, visit);
        let span = &self.sorted[root];
        if &span.start[..] <= key {
            if span.ends_after(key) {
                span.item.iter().for_each(&mut *visit);
            }
            self.search(root + 1..subtree.end, key, visit);
        }
    }
}

/// The index of a subtree's root, which is its middle. `None` for an empty subtree.
fn root_index(subtree: &Range<usize>) -> Option<usize> {
    (!subtree.is_empty()).then(|| subtree.start + (subtree.end - subtree.start) / 2)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;

    thread_local! {
        /// How many ends of ranges were compared with a key.
        pub(super) static END_COMPARISONS: Cell<usize> = const { Cell::new(0) };
    }

    fn bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(0..3_u8, 0..4).prop_map(Bytes::from)
    }

    fn interest() -> impl Strategy<Value = Interest> {
        let end = prop_oneof![Just(Bytes::new()), Just(Bytes::from_static(&[0])), bytes()];
        (bytes(), end).prop_map(|(key, range_end)| Interest { key, range_end })
    }

    proptest! {
        #[test]
        fn index_agrees_with_a_linear_scan(
            interests in prop::collection::vec(interest(), 1..200),
            removed in prop::collection::vec(any::<prop::sample::Index>(), 0..150),
            keys in prop::collection::vec(bytes(), 1..20),
        ) {
            let mut index = Index::default();
            let mut list: Vec<_> = interests.into_iter().enumerate().collect();
            for (number, interest) in &list {
                index.insert(interest, *number as u64, *number);
            }

            for choice in removed {
                if list.is_empty() { break }
                let (number, interest) = list.swap_remove(choice.index(list.len()));
                prop_assert_eq!(index.remove(&interest, number as u64), Some(number));
                prop_assert_eq!(index.remove(&interest, number as u64), None);
            }
            prop_assert_eq!(index.is_empty(), list.is_empty());

            for key in keys {
                let mut found = Vec::new();
                index.for_each_match(&key, |number| found.push(*number));
                found.sort_unstable();
                let matching = list.iter().filter(|(_, interest)| interest.range().contains(&key));
                let mut expected: Vec<_> = matching.map(|(number, _)| *number).collect();
                expected.sort_unstable();
                prop_assert_eq!(index.has_match(&key), !expected.is_empty());
                prop_assert_eq!(found, expected);
            }
        }
    }

    #[test]
    fn a_key_among_many_ranges_is_found_in_few_steps() {
        let mut index = Index::default();
        // Each range has the keys with one prefix: `0` is the character after `/`.
        for number in 0..20_000_u64 {
            let interest = Interest {
                key: Bytes::from(format!("{number:06}/")),
                range_end: Bytes::from(format!("{number:06}0")),
            };
            index.insert(&interest, number, number);
        }

        END_COMPARISONS.set(0);
        for number in (0..20_000).step_by(20) {
            let mut found = Vec::new();
            index.for_each_match(format!("{number:06}/x").as_bytes(), |number| {
                found.push(*number)
            });
            assert_eq!(found, [number]);
        }

        // Scanning the ranges would take ten million steps.
        assert!(
            END_COMPARISONS.get() < 100_000,
            "{} steps",
            END_COMPARISONS.get()
        );
    }
}
