//! A page of the tree: neighbouring keys, of which the common prefix is stored once, and their
//! values.

use std::{cmp::Ordering, ops::Range};

use crate::KeyRange;

/// Maximum number of entries in a page. Inserting an entry moves half of the others on average.
pub(super) const ENTRIES_MAX: usize = 64;
/// A page with fewer entries is merged with its neighbour, if that leaves room for more.
pub(super) const ENTRIES_MIN: usize = ENTRIES_MAX / 4;
/// A page with more bytes of keys than this is split before it gets another entry, unless it has
/// few entries: otherwise the tree would become as high as there are large keys.
const BYTES_MAX: usize = 64 << 10;

/// A key in two parts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyParts<'a> {
    prefix: &'a [u8],
    rest: &'a [u8],
}

impl<'a> KeyParts<'a> {
    /// A key that is not from a map.
    pub(crate) fn whole(key: &'a [u8]) -> KeyParts<'a> {
        KeyParts {
            prefix: &[],
            rest: key,
        }
    }

    pub(crate) fn to_vec(self) -> Vec<u8> {
        [self.prefix, self.rest].concat()
    }

    pub(crate) fn len(self) -> usize {
        self.prefix.len() + self.rest.len()
    }

    /// Appends the key to `out`.
    pub(crate) fn append_to(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.prefix);
        out.extend_from_slice(self.rest);
    }

    /// The first `length` bytes, and the others.
    fn split_at(self, length: usize) -> (KeyParts<'a>, KeyParts<'a>) {
        let prefix = self.prefix.split_at(length.min(self.prefix.len()));
        let rest = self.rest.split_at(length - prefix.0.len());
        let parts = |prefix, rest| KeyParts { prefix, rest };
        (parts(prefix.0, rest.0), parts(prefix.1, rest.1))
    }
}

/// Neighbouring entries.
#[derive(Clone, Debug)]
pub(super) struct Page<V> {
    /// The common prefix of the keys, then the rest of each key.
    bytes: Vec<u8>,
    /// Length of the prefix.
    prefix: u32,
    /// Where the rest of each key ends.
    ends: Vec<u32>,
    pub(super) values: Vec<V>,
}

impl<V> Default for Page<V> {
    fn default() -> Page<V> {
        Page {
            bytes: Vec::new(),
            prefix: 0,
            ends: Vec::new(),
            values: Vec::new(),
        }
    }
}

impl<V> Page<V> {
    fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix as usize]
    }

    pub(super) fn key(&self, place: usize) -> KeyParts<'_> {
        parts(&self.bytes, self.prefix, &self.ends, place)
    }

    pub(super) fn entry_mut(&mut self, place: usize) -> (KeyParts<'_>, &mut V) {
        let key = parts(&self.bytes, self.prefix, &self.ends, place);
        (key, &mut self.values[place])
    }

    fn start(&self, place: usize) -> usize {
        start(self.prefix, &self.ends, place)
    }

    /// The place of a key; if it does not exist, the place where it belongs.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(rest) = key.strip_prefix(self.prefix()) else {
            // All keys of the page are on the same side of it as their prefix.
            return Err(if key < self.prefix() {
                0
            } else {
                self.values.len()
            });
        };
        let mut from = 0;
        let mut to = self.values.len();
        while from < to {
            let middle = (from + to) / 2;
            match self.key(middle).rest.cmp(rest) {
                Ordering::Less => from = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => to = middle,
            }
        }
        Err(from)
    }

    /// The places of the keys in a range.
    pub(super) fn places(&self, range: KeyRange<'_>) -> Range<usize> {
        let place = |key| self.find(key).unwrap_or_else(|place| place);
        match range {
            KeyRange::One(key) => self.find(key).map_or(0..0, |place| place..place + 1),
            KeyRange::From(first) => place(first)..self.values.len(),
            KeyRange::Span(first, end) => place(first)..place(end),
            KeyRange::Nothing => 0..0,
        }
    }

    /// In an inner page, the place of the node for a key; the first one if the key belongs in an
    /// earlier page.
    pub(super) fn child(&self, key: &[u8]) -> usize {
        self.find(key)
            .unwrap_or_else(|place| place.saturating_sub(1))
    }

    /// In an inner page, the places of the nodes that can have keys of a range.
    pub(super) fn children(&self, range: KeyRange<'_>) -> Range<usize> {
        match range {
            KeyRange::One(key) => {
                let child = self.child(key);
                child..child + 1
            }
            KeyRange::From(first) => self.child(first)..self.values.len(),
            KeyRange::Span(first, end) => self.child(first)..self.child(end) + 1,
            KeyRange::Nothing => 0..0,
        }
    }

    /// Adds an entry. If the page was full, returns its upper half and the first key there.
    pub(super) fn add(&mut self, key: &[u8], value: V) -> Option<(Vec<u8>, Page<V>)> {
        let place = self.find(key).expect_err("a new key");
        let entries = self.values.len();
        if !self.is_full(ENTRIES_MAX) {
            self.insert(place, key, value);
            return None;
        }
        // Keys that arrive in order leave full pages behind.
        let middle = if place == entries {
            entries - 1
        } else {
            entries / 2
        };
        let mut upper = self.split(middle);
        match place.checked_sub(middle) {
            Some(place) if place > 0 => upper.insert(place, key, value),
            _ => self.insert(place, key, value),
        }
        Some((upper.key(0).to_vec(), upper))
    }

    pub(super) fn insert(&mut self, place: usize, key: &[u8], value: V) {
        if self.values.is_empty() {
            self.bytes = key.to_vec();
            self.prefix = offset(key.len());
        }
        self.set_prefix(shared(self.prefix(), key));
        let start = self.start(place);
        let rest = &key[self.prefix as usize..];
        make_room(&mut self.bytes, rest.len());
        self.bytes.splice(start..start, rest.iter().copied());
        make_room(&mut self.ends, 1);
        self.ends.insert(place, offset(start));
        self.ends[place..]
            .iter_mut()
            .for_each(|end| *end += offset(rest.len()));
        make_room(&mut self.values, 1);
        self.values.insert(place, value);
    }

    pub(super) fn remove(&mut self, place: usize) -> V {
        let rest = self.start(place)..self.start(place + 1);
        self.ends.remove(place);
        self.ends[place..]
            .iter_mut()
            .for_each(|end| *end -= offset(rest.len()));
        self.bytes.drain(rest);
        let value = self.values.remove(place);
        trim(&mut self.bytes);
        trim(&mut self.ends);
        trim(&mut self.values);
        value
    }

    /// Moves the entries from `place` on to another page. Both are left with at least one, and
    /// without spare capacity.
    fn split(&mut self, place: usize) -> Page<V> {
        let upper = self.take_from(place);
        let mut values = std::mem::take(&mut self.values);
        values.shrink_to_fit();
        *self = self.packed(0..place, self.longest_prefix(0..place), values);
        upper
    }

    /// Moves the entries from `place` on, at least one, to a page without spare capacity.
    pub(super) fn take_from(&mut self, place: usize) -> Page<V> {
        let places = place..self.values.len();
        let values = self.values.drain(place..).collect();
        let taken = self.packed(places.clone(), self.longest_prefix(places), values);
        self.bytes.truncate(self.start(place));
        self.ends.truncate(place);
        taken
    }

    /// Adds an entry behind the others, in a page without a prefix.
    pub(super) fn push(&mut self, key: &[u8], value: V) {
        assert_eq!(self.prefix, 0);
        self.bytes.extend_from_slice(key);
        self.ends.push(offset(self.bytes.len()));
        self.values.push(value);
    }

    /// Whether the page has this many entries, or enough large ones.
    pub(super) fn is_full(&self, entries_max: usize) -> bool {
        let entries = self.values.len();
        entries >= entries_max || entries >= ENTRIES_MIN && self.bytes.len() > BYTES_MAX
    }

    /// Adds the entries of the next page.
    pub(super) fn append(&mut self, mut next: Page<V>) {
        let values = std::mem::take(&mut next.values);
        for (place, value) in values.into_iter().enumerate() {
            self.insert(self.values.len(), &next.key(place).to_vec(), value);
        }
    }

    /// Changes the length of the prefix, which all keys must share.
    fn set_prefix(&mut self, length: usize) {
        if self.prefix as usize == length {
            return;
        }
        let values = std::mem::take(&mut self.values);
        *self = self.packed(0..values.len(), length, values);
    }

    /// How many bytes the keys at these places have in common.
    fn longest_prefix(&self, places: Range<usize>) -> usize {
        self.prefix as usize + shared(self.key(places.start).rest, self.key(places.end - 1).rest)
    }

    /// A page of the keys at these places, which must share their first `prefix` bytes.
    fn packed(&self, places: Range<usize>, prefix: usize, values: Vec<V>) -> Page<V> {
        let rests = self.start(places.end) - self.start(places.start);
        let whole = rests + places.len() * self.prefix as usize;
        let mut bytes = Vec::with_capacity(whole - (places.len() - 1) * prefix);
        self.key(places.start)
            .split_at(prefix)
            .0
            .append_to(&mut bytes);
        let ends = places.map(|place| {
            self.key(place).split_at(prefix).1.append_to(&mut bytes);
            offset(bytes.len())
        });
        Page {
            ends: ends.collect(),
            bytes,
            prefix: offset(prefix),
            values,
        }
    }
}

fn start(prefix: u32, ends: &[u32], place: usize) -> usize {
    place.checked_sub(1).map_or(prefix, |before| ends[before]) as usize
}

fn parts<'a>(bytes: &'a [u8], prefix: u32, ends: &[u32], place: usize) -> KeyParts<'a> {
    KeyParts {
        prefix: &bytes[..prefix as usize],
        rest: &bytes[start(prefix, ends, place)..ends[place] as usize],
    }
}

fn offset(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("requests, and so the keys of a page, are limited to 32 MiB each")
}

/// The length of the common beginning.
pub(crate) fn shared(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    let same = 8 * words.take_while(|(a, b)| a == b).count();
    same + a[same..]
        .iter()
        .zip(&b[same..])
        .take_while(|(a, b)| a == b)
        .count()
}

/// Frees spare capacity, which the quota does not count: a page can lose most of its keys without
/// being merged.
fn trim<T>(items: &mut Vec<T>) {
    if items.capacity() > items.len() + items.len() / 4 + 1 {
        items.shrink_to_fit();
    }
}

/// Grows in small steps. If the capacity doubled, a quarter of the memory of a large map would be
/// empty.
fn make_room<T>(items: &mut Vec<T>, more: usize) {
    if items.capacity() - items.len() < more {
        items.reserve_exact(more + items.len() / 8);
    }
}
