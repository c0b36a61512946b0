//! Where the value of every key is: an ordered map in memory, so that a read need not ask the
//! index.
//!
//! A large store has a million keys of 17 bytes. In a `BTreeMap`, each would have its own
//! allocation, in nodes that stay half empty if keys arrive in order. Here the keys of a page share
//! one buffer, and a page has hardly any spare capacity, however few entries it has. An entry takes
//! 16 bytes besides its key.

use std::ops::Bound;

use super::slot::{Extent, Location};
use crate::engine::KeyRange;

/// A page with more entries is split. Neighbours are merged if they have half as many together.
const PAGE_ENTRIES_MAX: usize = if cfg!(test) { 8 } else { 256 };

/// The locations of values, by key.
#[derive(Debug, Default)]
pub(super) struct LocationMap {
    /// In the order of their keys. No page is empty.
    pages: Vec<Page>,
}

#[derive(Debug, Default)]
struct Page {
    /// The [`key_prefix`] of the first key. A search can usually skip this page without reading
    /// `keys`.
    first_prefix: u128,
    /// The keys, one after the other.
    keys: Vec<u8>,
    entries: Vec<PageEntry>,
}

#[derive(Debug, Clone, Copy)]
struct PageEntry {
    /// Where its key ends in [`Page::keys`], and the next one begins.
    key_end: u32,
    /// The location, encoded by [`Location::to_packed`] so that an inline one takes no extra space.
    packed_location: Extent,
}

/// The index of a page, and that of an entry in it, which may be one past its last.
type Position = (usize, usize);

/// The position before all keys.
const START: Position = (0, 0);

impl LocationMap {
    pub(super) fn get(&self, key: &[u8]) -> Option<Location> {
        let ((page, index), is_found) = self.search(key);
        is_found.then(|| self.pages[page].location(index))
    }

    /// The entries from a bound on, in order.
    pub(super) fn iter_from(
        &self,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&[u8], Location)> + use<'_> {
        let (first_page, mut start_index) = match from {
            Bound::Included(key) => self.position_at_or_after(key),
            Bound::Excluded(key) => self.position_after(key),
            Bound::Unbounded => START,
        };

        // Only the first page starts at `start_index`: taking it leaves 0 for the others.
        self.pages[first_page..].iter().flat_map(move |page| {
            (std::mem::take(&mut start_index)..page.entries.len())
                .map(move |index| (page.key(index), page.location(index)))
        })
    }

    /// The entries of a range, in order.
    pub(super) fn range<'a, 'b>(
        &'a self,
        range: KeyRange<'b>,
    ) -> impl Iterator<Item = (&'a [u8], Location)> + use<'a, 'b> {
        let (from, to) = range;
        self.iter_from(from).take_while(move |(key, _)| match to {
            Bound::Included(to) => *key <= to,
            Bound::Excluded(to) => *key < to,
            Bound::Unbounded => true,
        })
    }

    /// The last entry of a range.
    pub(super) fn last(&self, range: KeyRange<'_>) -> Option<(&[u8], Location)> {
        let (from, to) = range;
        let (page, end) = match to {
            Bound::Included(key) => self.position_after(key),
            Bound::Excluded(key) => self.position_at_or_after(key),
            Bound::Unbounded => (self.pages.len(), 0),
        };

        // The entry before that position, which may be the last of the previous page.
        let (page, index) = match end.checked_sub(1) {
            Some(index) => (&self.pages[page], index),
            None => {
                let page = self.pages[..page].last()?;
                (page, page.entries.len() - 1)
            }
        };

        let key = page.key(index);
        let is_in_range = match from {
            Bound::Included(from) => key >= from,
            Bound::Excluded(from) => key > from,
            Bound::Unbounded => true,
        };
        is_in_range.then(|| (key, page.location(index)))
    }

    /// Sets the location of a key, and returns the previous one.
    pub(super) fn insert(&mut self, key: &[u8], location: Location) -> Option<Location> {
        let packed_location = location.to_packed();
        let ((page_index, index), is_found) = self.search(key);
        if self.pages.is_empty() {
            self.pages.push(Page::default());
        }

        let page = &mut self.pages[page_index];
        if is_found {
            let previous = page.location(index);
            page.entries[index].packed_location = packed_location;
            return Some(previous);
        }

        page.insert(index, key, packed_location);
        if page.entries.len() > PAGE_ENTRIES_MAX {
            let upper = page.split();
            self.pages.insert(page_index + 1, upper);
        }
        None
    }

    /// Removes a key, and returns its location.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Location> {
        let ((page_index, index), true) = self.search(key) else {
            return None;
        };

        let location = self.pages[page_index].location(index);
        self.pages[page_index].remove(index);

        if self.pages[page_index].entries.is_empty() {
            self.pages.remove(page_index);
        } else {
            self.merge_with_next_if_small(page_index);
        }
        if let Some(previous) = page_index.checked_sub(1) {
            self.merge_with_next_if_small(previous);
        }
        Some(location)
    }

    fn merge_with_next_if_small(&mut self, page_index: usize) {
        if let [page, next, ..] = &mut self.pages[page_index..]
            && page.entries.len() + next.entries.len() <= PAGE_ENTRIES_MAX / 2
        {
            page.append(next);
            self.pages.remove(page_index + 1);
        }
    }

    /// The position of a key and `true`, or the position at which to insert it and `false`.
    fn search(&self, key: &[u8]) -> (Position, bool) {
        // Fast path for a key above all others. While the engine opens, that applies to every key.
        if let Some(last) = self.pages.last()
            && last.key(last.entries.len() - 1) < key
        {
            return ((self.pages.len() - 1, last.entries.len()), false);
        }

        // Find the last page whose first key is not above `key`.
        let prefix = key_prefix(key);
        let Some(page_index) = self
            .pages
            .partition_point(|page| {
                page.first_prefix < prefix || (page.first_prefix == prefix && page.key(0) <= key)
            })
            .checked_sub(1)
        else {
            return (START, false);
        };

        // Binary search within that page.
        let page = &self.pages[page_index];
        let mut low = 0;
        let mut high = page.entries.len();
        while low < high {
            let middle = low.midpoint(high);
            match page.key(middle).cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return ((page_index, middle), true),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        ((page_index, low), false)
    }

    /// Where the keys from this one on begin.
    fn position_at_or_after(&self, key: &[u8]) -> Position {
        let (position, _is_found) = self.search(key);
        position
    }

    /// Where the keys above this one begin.
    fn position_after(&self, key: &[u8]) -> Position {
        let ((page, index), is_found) = self.search(key);
        if is_found {
            (page, index + 1)
        } else {
            (page, index)
        }
    }
}

impl Page {
    fn key_start(&self, index: usize) -> usize {
        match index {
            0 => 0,
            _ => self.entries[index - 1].key_end as usize,
        }
    }

    fn key(&self, index: usize) -> &[u8] {
        &self.keys[self.key_start(index)..self.entries[index].key_end as usize]
    }

    fn location(&self, index: usize) -> Location {
        Location::from_packed(self.entries[index].packed_location)
    }

    fn insert(&mut self, index: usize, key: &[u8], packed_location: Extent) {
        let start = self.key_start(index);
        reserve_tightly(&mut self.keys, key.len());
        // Append the key, and rotate it into its place.
        self.keys.extend_from_slice(key);
        self.keys[start..].rotate_right(key.len());

        reserve_tightly(&mut self.entries, 1);
        // The new entry starts out empty. The loop adds the key's length to it and all later ones.
        let key_end = offset_to_u32(start);
        self.entries.insert(
            index,
            PageEntry {
                key_end,
                packed_location,
            },
        );
        for entry in &mut self.entries[index..] {
            entry.key_end = offset_to_u32(entry.key_end as usize + key.len());
        }
        self.first_prefix = key_prefix(self.key(0));
    }

    fn remove(&mut self, index: usize) {
        let key_range = self.key_start(index)..self.entries[index].key_end as usize;
        self.entries.remove(index);
        for entry in &mut self.entries[index..] {
            entry.key_end -= offset_to_u32(key_range.len());
        }
        self.keys.drain(key_range);

        if !self.entries.is_empty() {
            self.first_prefix = key_prefix(self.key(0));
        }
        // Shrink once the spare capacity exceeds a sixth. A page grows by only an eighth, so
        // alternating inserts and removals do not copy it each time.
        if self.entries.capacity() > self.entries.len() + self.entries.len() / 6 {
            self.shrink_to_fit();
        }
    }

    /// Moves the upper half to a new page.
    fn split(&mut self) -> Page {
        let half = self.entries.len() / 2;
        let start = self.key_start(half);
        let mut upper = Page {
            first_prefix: key_prefix(self.key(half)),
            keys: self.keys.split_off(start),
            entries: self.entries.split_off(half),
        };
        for entry in &mut upper.entries {
            entry.key_end -= offset_to_u32(start);
        }

        self.shrink_to_fit();
        upper
    }

    fn append(&mut self, next: &Page) {
        let start = self.keys.len();
        self.keys.extend_from_slice(&next.keys);
        self.entries
            .extend(next.entries.iter().map(|entry| PageEntry {
                key_end: offset_to_u32(start + entry.key_end as usize),
                ..*entry
            }));
        self.shrink_to_fit();
    }

    /// Frees spare capacity by cloning, because an allocator may keep the whole allocation when it
    /// is asked to shrink it.
    fn shrink_to_fit(&mut self) {
        self.keys = self.keys.clone();
        self.entries = self.entries.clone();
    }
}

/// The first 16 bytes of a key as a number. A higher key never has a lower prefix.
fn key_prefix(key: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    let length = key.len().min(bytes.len());
    bytes[..length].copy_from_slice(&key[..length]);
    u128::from_be_bytes(bytes)
}

/// Grows by an eighth, where a `Vec` would double.
fn reserve_tightly<T>(items: &mut Vec<T>, additional: usize) {
    if items.capacity() - items.len() < additional {
        items.reserve_exact(additional.max(items.len() / 8));
    }
}

fn offset_to_u32(offset: usize) -> u32 {
    u32::try_from(offset).expect("the keys of a page have less than 4 GiB")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::engine::is_empty_range;

    fn arbitrary_key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0..4_u8, 0..4)
    }

    fn arbitrary_bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
        prop_oneof![
            3 => arbitrary_key().prop_map(Bound::Included),
            3 => arbitrary_key().prop_map(Bound::Excluded),
            1 => Just(Bound::Unbounded),
        ]
    }

    fn arbitrary_location() -> impl Strategy<Value = Location> {
        any::<(u32, u32)>().prop_map(|(offset, bytes)| match offset % 3 {
            0 => Location::Inline {
                bytes,
                checksum: !bytes,
            },
            file => Location::Extent(Extent {
                file,
                offset,
                bytes,
            }),
        })
    }

    /// A key, its new location (`None` removes it), and the bounds of a range to read afterwards.
    type Step = (Vec<u8>, Option<Location>, Bound<Vec<u8>>, Bound<Vec<u8>>);

    fn arbitrary_step(insert_probability: f64) -> impl Strategy<Value = Step> {
        (
            arbitrary_key(),
            prop::option::weighted(insert_probability, arbitrary_location()),
            arbitrary_bound(),
            arbitrary_bound(),
        )
    }

    proptest! {
        #[test]
        fn location_map_behaves_like_a_btree_map(
            growing in prop::collection::vec(arbitrary_step(0.9), 0..100),
            shrinking in prop::collection::vec(arbitrary_step(0.1), 0..150),
        ) {
            let mut locations = LocationMap::default();
            let mut model = BTreeMap::new();
            for (key, location, from, to) in growing.into_iter().chain(shrinking) {
                match location {
                    Some(location) => {
                        let previous = locations.insert(&key, location);
                        prop_assert_eq!(previous, model.insert(key.clone(), location));
                    }
                    None => prop_assert_eq!(locations.remove(&key), model.remove(&key)),
                }
                prop_assert_eq!(locations.get(&key), location);

                let range = (from.as_ref().map(Vec::as_slice), to.as_ref().map(Vec::as_slice));
                let expected_in = |range: KeyRange<'_>| -> Vec<(&[u8], Location)> {
                    if is_empty_range(&range) {
                        return Vec::new();
                    }
                    let entries = model.range::<[u8], _>(range);
                    entries.map(|(key, location)| (&key[..], *location)).collect()
                };
                prop_assert_eq!(locations.range(range).collect::<Vec<_>>(), expected_in(range));
                prop_assert_eq!(locations.last(range), expected_in(range).last().copied());
                prop_assert_eq!(
                    locations.iter_from(range.0).collect::<Vec<_>>(),
                    expected_in((range.0, Bound::Unbounded))
                );
            }
        }
    }

    #[test]
    fn pages_are_merged_when_their_keys_are_removed() {
        let mut locations = LocationMap::default();
        for key in 0..=255 {
            locations.insert(
                &[key],
                Location::Inline {
                    bytes: 0,
                    checksum: 0,
                },
            );
        }

        for key in (0..=255).filter(|key| key % 8 != 0) {
            locations.remove(&[key]);
        }

        assert_eq!(locations.iter_from(Bound::Unbounded).count(), 32);
        assert!(locations.pages.len() <= 16, "{locations:?}");
    }
}
