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
pub(super) struct Locations {
    /// In the order of their keys. None is empty.
    pages: Vec<Page>,
}

#[derive(Debug, Default)]
struct Page {
    /// The [`head`] of the first key, so that a search touches only the page that it ends in.
    head: u128,
    /// The keys, one after the other.
    keys: Vec<u8>,
    entries: Vec<Entry>,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    /// Where its key ends in [`Page::keys`], and the next one begins.
    key_end: u32,
    /// See [`Location::packed`].
    extent: Extent,
}

/// A page, and a place in it, which may be its end.
type Position = (usize, usize);

impl Locations {
    pub(super) fn get(&self, key: &[u8]) -> Option<Location> {
        let ((page, at), is_there) = self.search(key);
        is_there.then(|| self.pages[page].location(at))
    }

    /// The entries from a bound on, in order.
    pub(super) fn from(
        &self,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&[u8], Location)> + use<'_> {
        let (first, mut skipped) = match from {
            Bound::Included(key) => self.search(key).0,
            Bound::Excluded(key) => self.after(key),
            Bound::Unbounded => (0, 0),
        };
        self.pages[first..].iter().flat_map(move |page| {
            (std::mem::take(&mut skipped)..page.entries.len())
                .map(move |at| (page.key(at), page.location(at)))
        })
    }

    /// The entries of a range, in order.
    pub(super) fn range<'a, 'b>(
        &'a self,
        (from, to): KeyRange<'b>,
    ) -> impl Iterator<Item = (&'a [u8], Location)> + use<'a, 'b> {
        self.from(from).take_while(move |(key, _)| match to {
            Bound::Included(to) => *key <= to,
            Bound::Excluded(to) => *key < to,
            Bound::Unbounded => true,
        })
    }

    /// The last entry of a range.
    pub(super) fn last(&self, (from, to): KeyRange<'_>) -> Option<(&[u8], Location)> {
        let (page, end) = match to {
            Bound::Included(key) => self.after(key),
            Bound::Excluded(key) => self.search(key).0,
            Bound::Unbounded => (self.pages.len(), 0),
        };
        let (page, at) = match end.checked_sub(1) {
            Some(at) => (&self.pages[page], at),
            None => {
                let page = self.pages[..page].last()?;
                (page, page.entries.len() - 1)
            }
        };
        let key = page.key(at);
        let is_within = match from {
            Bound::Included(from) => key >= from,
            Bound::Excluded(from) => key > from,
            Bound::Unbounded => true,
        };
        is_within.then(|| (key, page.location(at)))
    }

    /// Sets the location of a key, and returns the previous one.
    pub(super) fn insert(&mut self, key: &[u8], location: Location) -> Option<Location> {
        let extent = location.packed();
        let ((number, at), is_there) = self.search(key);
        if self.pages.is_empty() {
            self.pages.push(Page::default());
        }
        let page = &mut self.pages[number];
        if is_there {
            let previous = page.location(at);
            page.entries[at].extent = extent;
            return Some(previous);
        }
        page.insert(at, key, extent);
        if page.entries.len() > PAGE_ENTRIES_MAX {
            let upper = page.split();
            self.pages.insert(number + 1, upper);
        }
        None
    }

    /// Removes a key, and returns its location.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Location> {
        let ((number, at), true) = self.search(key) else {
            return None;
        };
        let location = self.pages[number].location(at);
        self.pages[number].remove(at);
        if self.pages[number].entries.is_empty() {
            self.pages.remove(number);
        } else {
            self.merge_with_next(number);
        }
        if let Some(previous) = number.checked_sub(1) {
            self.merge_with_next(previous);
        }
        Some(location)
    }

    /// Merges two pages if they are small.
    fn merge_with_next(&mut self, number: usize) {
        if let [page, next, ..] = &mut self.pages[number..]
            && page.entries.len() + next.entries.len() <= PAGE_ENTRIES_MAX / 2
        {
            page.append(next);
            self.pages.remove(number + 1);
        }
    }

    /// Where a key is or belongs, and whether it is there.
    fn search(&self, key: &[u8]) -> (Position, bool) {
        // While the engine opens, each key is the highest so far.
        if let Some(last) = self.pages.last()
            && last.key(last.entries.len() - 1) < key
        {
            return ((self.pages.len() - 1, last.entries.len()), false);
        }
        let head = head(key);
        let Some(number) = self
            .pages
            .partition_point(|page| page.head < head || (page.head == head && page.key(0) <= key))
            .checked_sub(1)
        else {
            return ((0, 0), false);
        };
        let page = &self.pages[number];
        let mut low = 0;
        let mut high = page.entries.len();
        while low < high {
            let middle = low.midpoint(high);
            match page.key(middle).cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Equal => return ((number, middle), true),
                std::cmp::Ordering::Greater => high = middle,
            }
        }
        ((number, low), false)
    }

    /// Where the keys above this one begin.
    fn after(&self, key: &[u8]) -> Position {
        let ((page, at), is_there) = self.search(key);
        (page, at + usize::from(is_there))
    }
}

impl Page {
    fn key_start(&self, at: usize) -> usize {
        at.checked_sub(1)
            .map_or(0, |previous| self.entries[previous].key_end as usize)
    }

    fn key(&self, at: usize) -> &[u8] {
        &self.keys[self.key_start(at)..self.entries[at].key_end as usize]
    }

    fn location(&self, at: usize) -> Location {
        Location::unpacked(self.entries[at].extent)
    }

    fn insert(&mut self, at: usize, key: &[u8], extent: Extent) {
        let start = self.key_start(at);
        reserve(&mut self.keys, key.len());
        self.keys.extend_from_slice(key);
        self.keys[start..].rotate_right(key.len());
        reserve(&mut self.entries, 1);
        let key_end = narrow(start);
        self.entries.insert(at, Entry { key_end, extent });
        for entry in &mut self.entries[at..] {
            entry.key_end = narrow(entry.key_end as usize + key.len());
        }
        self.head = head(self.key(0));
    }

    fn remove(&mut self, at: usize) {
        let key = self.key_start(at)..self.entries[at].key_end as usize;
        self.entries.remove(at);
        for entry in &mut self.entries[at..] {
            entry.key_end -= narrow(key.len());
        }
        self.keys.drain(key);
        if !self.entries.is_empty() {
            self.head = head(self.key(0));
        }
        if self.entries.capacity() > self.entries.len() + self.entries.len() / 6 {
            self.shrink();
        }
    }

    /// Moves the upper half to a new page.
    fn split(&mut self) -> Page {
        let half = self.entries.len() / 2;
        let start = self.key_start(half);
        let mut upper = Page {
            head: head(self.key(half)),
            keys: self.keys.split_off(start),
            entries: self.entries.split_off(half),
        };
        for entry in &mut upper.entries {
            entry.key_end -= narrow(start);
        }
        self.shrink();
        upper
    }

    fn append(&mut self, next: &Page) {
        let start = self.keys.len();
        self.keys.extend_from_slice(&next.keys);
        self.entries.extend(next.entries.iter().map(|entry| Entry {
            key_end: narrow(start + entry.key_end as usize),
            ..*entry
        }));
        self.shrink();
    }

    /// Copies, because an allocator may keep the whole allocation when asked to shrink it.
    fn shrink(&mut self) {
        self.keys = self.keys.clone();
        self.entries = self.entries.clone();
    }
}

/// The first bytes of a key as a number. A higher key never has a lower one.
fn head(key: &[u8]) -> u128 {
    let mut bytes = [0; 16];
    let length = key.len().min(bytes.len());
    bytes[..length].copy_from_slice(&key[..length]);
    u128::from_be_bytes(bytes)
}

/// Grows by an eighth, where a `Vec` would double.
fn reserve<T>(items: &mut Vec<T>, more: usize) {
    if items.capacity() - items.len() < more {
        items.reserve_exact(more.max(items.len() / 8));
    }
}

fn narrow(offset: usize) -> u32 {
    u32::try_from(offset).expect("the keys of a page have less than 4 GiB")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::engine::is_empty;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0..4_u8, 0..4)
    }

    fn bound() -> impl Strategy<Value = Bound<Vec<u8>>> {
        prop_oneof![
            3 => key().prop_map(Bound::Included),
            3 => key().prop_map(Bound::Excluded),
            1 => Just(Bound::Unbounded),
        ]
    }

    fn location() -> impl Strategy<Value = Location> {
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

    proptest! {
        #[test]
        fn it_is_an_ordered_map(
            growing in prop::collection::vec((key(), prop::option::weighted(0.9, location()), bound(), bound()), 0..100),
            shrinking in prop::collection::vec((key(), prop::option::weighted(0.1, location()), bound(), bound()), 0..150),
        ) {
            let mut locations = Locations::default();
            let mut model = BTreeMap::new();
            for (key, location, from, to) in growing.into_iter().chain(shrinking) {
                match location {
                    Some(location) => {
                        prop_assert_eq!(locations.insert(&key, location), model.insert(key.clone(), location));
                    }
                    None => prop_assert_eq!(locations.remove(&key), model.remove(&key)),
                }
                prop_assert_eq!(locations.get(&key), location);
                let range = (from.as_ref().map(Vec::as_slice), to.as_ref().map(Vec::as_slice));
                let within = |range: KeyRange<'_>| -> Vec<(&[u8], Location)> {
                    let entries = (!is_empty(&range)).then(|| model.range::<[u8], _>(range));
                    entries.into_iter().flatten().map(|(key, location)| (&key[..], *location)).collect()
                };
                prop_assert_eq!(locations.range(range).collect::<Vec<_>>(), within(range));
                prop_assert_eq!(locations.last(range), within(range).last().copied());
                prop_assert_eq!(locations.from(range.0).collect::<Vec<_>>(), within((range.0, Bound::Unbounded)));
            }
        }
    }

    #[test]
    fn pages_are_merged_when_their_keys_are_removed() {
        let mut locations = Locations::default();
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
        assert_eq!(locations.from(Bound::Unbounded).count(), 32);
        assert!(locations.pages.len() <= 16, "{locations:?}");
    }
}
