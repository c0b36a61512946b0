//! An ordered map with compressed keys.
//!
//! It is a B+ tree. Neighbouring keys usually begin alike, as in `/registry/pods/default/web-1`, so a page stores their
//! common prefix once, and behind it the rest of each key:
//!
//! ```text
//! /registry/pods/default/web- │ 1 │ 2 │ 3
//! ```
//!
//! A lookup searches a few hundred neighbouring bytes in each of two to four pages. A B-tree of whole keys, such as the
//! standard library's, reads some twenty keys instead, each from another place in memory, and needs three times as much
//! of it.
//!
//! The index is the largest part of a node's memory, and no maintained library offers compressed keys with ordered ranges.

use std::{cmp::Ordering, ops::Range};

use crate::KeyRange;

/// Maximum number of entries in a page. Inserting an entry moves half of the others on average.
const ENTRIES_MAX: usize = 64;
/// A page with fewer entries is merged with its neighbour, if that leaves room for more.
const ENTRIES_MIN: usize = ENTRIES_MAX / 4;
/// A page with more bytes of keys than this is split before it gets another entry, unless it has few entries: otherwise the tree
/// would become as high as there are large keys.
const BYTES_MAX: usize = 64 << 10;

/// The map.
#[derive(Clone, Debug)]
pub(crate) struct KeyMap<V> {
    root: Node<V>,
}

#[derive(Clone, Debug)]
enum Node<V> {
    Leaf(Page<V>),
    /// The keys are lower bounds: a node has the keys from its own bound up to the next one.
    Inner(Page<Node<V>>),
}

impl<V> Default for KeyMap<V> {
    fn default() -> KeyMap<V> {
        KeyMap {
            root: Node::Leaf(Page::default()),
        }
    }
}

impl<V: PartialEq> PartialEq for KeyMap<V> {
    /// Equal maps can distribute their entries differently.
    fn eq(&self, other: &KeyMap<V>) -> bool {
        self.entries() == other.entries()
    }
}

impl<V: Eq> Eq for KeyMap<V> {}

impl<V> KeyMap<V> {
    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Inner(page) => node = &page.values[page.child(key)],
                Node::Leaf(page) => return Some(&page.values[page.find(key).ok()?]),
            }
        }
    }

    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut V> {
        let mut node = &mut self.root;
        loop {
            match node {
                Node::Inner(page) => {
                    let child = page.child(key);
                    node = &mut page.values[child];
                }
                Node::Leaf(page) => {
                    let place = page.find(key).ok()?;
                    return Some(&mut page.values[place]);
                }
            }
        }
    }

    /// Adds a key, which must be new.
    pub(crate) fn insert(&mut self, key: &[u8], value: V) {
        if let Some((bound, upper)) = self.root.insert(key, value) {
            let lower = std::mem::replace(&mut self.root, Node::Leaf(Page::default()));
            let mut page = Page::default();
            page.insert(0, &[], lower);
            page.insert(1, &bound, upper);
            self.root = Node::Inner(page);
        }
    }

    /// Removes a key, which must exist.
    pub(crate) fn remove(&mut self, key: &[u8]) {
        self.root.remove(key);
        if let Node::Inner(page) = &mut self.root
            && page.values.len() == 1
            && let Some(only) = page.values.pop()
        {
            self.root = only;
        }
    }

    /// Calls `visit` for each entry of a range, in order, until it returns false.
    pub(crate) fn visit<'a>(
        &'a self,
        range: KeyRange<'_>,
        mut visit: impl FnMut(KeyParts<'a>, &'a V) -> bool,
    ) {
        self.root.visit(range, &mut visit);
    }

    /// Like [`KeyMap::visit`], for changing the values.
    pub(crate) fn visit_mut(
        &mut self,
        range: KeyRange<'_>,
        mut visit: impl FnMut(KeyParts<'_>, &mut V) -> bool,
    ) {
        self.root.visit_mut(range, &mut visit);
    }

    fn entries(&self) -> Vec<(Vec<u8>, &V)> {
        let mut entries = Vec::new();
        self.visit(KeyRange::From(&[]), |key, value| {
            entries.push((key.to_vec(), value));
            true
        });
        entries
    }
}

impl<V> Node<V> {
    /// Adds a key. If the node was full, returns its upper half, with the lower bound.
    fn insert(&mut self, key: &[u8], value: V) -> Option<(Vec<u8>, Node<V>)> {
        match self {
            Node::Leaf(page) => {
                let (bound, upper) = page.add(key, value)?;
                Some((bound, Node::Leaf(upper)))
            }
            Node::Inner(page) => {
                let child = page.child(key);
                let (bound, upper) = page.values[child].insert(key, value)?;
                let (bound, upper) = page.add(&bound, upper)?;
                Some((bound, Node::Inner(upper)))
            }
        }
    }

    fn remove(&mut self, key: &[u8]) {
        match self {
            Node::Leaf(page) => {
                page.remove(page.find(key).expect("an existing key"));
            }
            Node::Inner(page) => {
                let child = page.child(key);
                page.values[child].remove(key);
                let upper = child.max(1);
                if let Some([lower, next]) = page.values.get_mut(upper - 1..=upper)
                    && lower.can_absorb(next)
                {
                    let next = page.remove(upper);
                    page.values[upper - 1].append(next);
                }
            }
        }
    }

    fn len(&self) -> usize {
        match self {
            Node::Leaf(page) => page.values.len(),
            Node::Inner(page) => page.values.len(),
        }
    }

    fn can_absorb(&self, next: &Node<V>) -> bool {
        let (own, more) = (self.len(), next.len());
        own.min(more) == 0 || own.min(more) < ENTRIES_MIN && own + more <= ENTRIES_MAX - ENTRIES_MIN
    }

    /// Adds the entries of the next node, which is on the same level.
    fn append(&mut self, next: Node<V>) {
        match (self, next) {
            (Node::Leaf(page), Node::Leaf(next)) => page.append(next),
            (Node::Inner(page), Node::Inner(next)) => page.append(next),
            _ => unreachable!("all leaves are on the same level"),
        }
    }

    /// Returns false if `visit` did.
    fn visit<'a>(&'a self, range: KeyRange<'_>, visit: &mut impl FnMut(KeyParts<'a>, &'a V) -> bool) -> bool {
        match self {
            Node::Leaf(page) => page
                .places(range)
                .all(|place| visit(page.key(place), &page.values[place])),
            Node::Inner(page) => page.values[page.children(range)]
                .iter()
                .all(|node| node.visit(range, visit)),
        }
    }

    fn visit_mut(
        &mut self,
        range: KeyRange<'_>,
        visit: &mut impl FnMut(KeyParts<'_>, &mut V) -> bool,
    ) -> bool {
        match self {
            Node::Leaf(page) => page.places(range).all(|place| {
                let key = parts(&page.bytes, page.prefix, &page.ends, place);
                visit(key, &mut page.values[place])
            }),
            Node::Inner(page) => {
                let children = page.children(range);
                page.values[children]
                    .iter_mut()
                    .all(|node| node.visit_mut(range, visit))
            }
        }
    }
}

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
}

/// Neighbouring entries.
#[derive(Clone, Debug)]
struct Page<V> {
    /// The common prefix of the keys, then the rest of each key.
    bytes: Vec<u8>,
    /// Length of the prefix.
    prefix: u32,
    /// Where the rest of each key ends.
    ends: Vec<u32>,
    values: Vec<V>,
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

    fn key(&self, place: usize) -> KeyParts<'_> {
        parts(&self.bytes, self.prefix, &self.ends, place)
    }

    fn start(&self, place: usize) -> usize {
        start(self.prefix, &self.ends, place)
    }

    /// The place of a key; if it does not exist, the place where it belongs.
    fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(rest) = key.strip_prefix(self.prefix()) else {
            // All keys of the page are on the same side of it as their prefix.
            return Err(if key < self.prefix() { 0 } else { self.values.len() });
        };
        let (mut from, mut to) = (0, self.values.len());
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
    fn places(&self, range: KeyRange<'_>) -> Range<usize> {
        let place = |key| self.find(key).unwrap_or_else(|place| place);
        match range {
            KeyRange::One(key) => self.find(key).map_or(0..0, |place| place..place + 1),
            KeyRange::From(first) => place(first)..self.values.len(),
            KeyRange::Span(first, end) => place(first)..place(end),
            KeyRange::Nothing => 0..0,
        }
    }

    /// In an inner page, the place of the node for a key; the first one if the key belongs in an earlier page.
    fn child(&self, key: &[u8]) -> usize {
        self.find(key).unwrap_or_else(|place| place.saturating_sub(1))
    }

    /// In an inner page, the places of the nodes that can have keys of a range.
    fn children(&self, range: KeyRange<'_>) -> Range<usize> {
        match range {
            KeyRange::One(key) => self.child(key)..self.child(key) + 1,
            KeyRange::From(first) => self.child(first)..self.values.len(),
            KeyRange::Span(first, end) => self.child(first)..self.child(end) + 1,
            KeyRange::Nothing => 0..0,
        }
    }

    /// Adds an entry. If the page was full, returns its upper half and the first key there.
    fn add(&mut self, key: &[u8], value: V) -> Option<(Vec<u8>, Page<V>)> {
        let place = self.find(key).expect_err("a new key");
        let entries = self.values.len();
        if entries < ENTRIES_MIN || entries < ENTRIES_MAX && self.bytes.len() <= BYTES_MAX {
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

    fn insert(&mut self, place: usize, key: &[u8], value: V) {
        if self.values.is_empty() {
            self.bytes = key.to_vec();
            self.prefix = offset(key.len());
        }
        self.set_prefix(shared(self.prefix(), key));
        let (start, rest) = (self.start(place), &key[self.prefix as usize..]);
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

    fn remove(&mut self, place: usize) -> V {
        let rest = self.start(place)..self.start(place + 1);
        self.ends.remove(place);
        self.ends[place..]
            .iter_mut()
            .for_each(|end| *end -= offset(rest.len()));
        self.bytes.drain(rest);
        self.values.remove(place)
    }

    /// Moves the entries from `place` on to another page. Both are left with at least one.
    fn split(&mut self, place: usize) -> Page<V> {
        let mut upper = Page::default();
        let values = self.values.split_off(place);
        for (at, value) in (place..).zip(values) {
            upper.insert(at - place, &self.key(at).to_vec(), value);
        }
        self.bytes.truncate(self.start(place));
        self.ends.truncate(place);
        let last = self.key(place - 1).rest;
        self.set_prefix(self.prefix as usize + shared(self.key(0).rest, last));
        upper
    }

    /// Adds the entries of the next page.
    fn append(&mut self, mut next: Page<V>) {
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
        let mut bytes = Vec::with_capacity(self.bytes.len());
        let mut ends = Vec::with_capacity(self.ends.len());
        for place in 0..self.ends.len() {
            let key = self.key(place).to_vec();
            let (prefix, rest) = key.split_at(length);
            if place == 0 {
                bytes.extend_from_slice(prefix);
            }
            bytes.extend_from_slice(rest);
            ends.push(offset(bytes.len()));
        }
        (self.bytes, self.prefix, self.ends) = (bytes, offset(length), ends);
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
fn shared(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Grows in small steps. If the capacity doubled, a quarter of the memory of a large map would be empty.
fn make_room<T>(items: &mut Vec<T>, more: usize) {
    if items.capacity() - items.len() < more {
        items.reserve_exact(more + items.len() / 8);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// Keys with common beginnings of all lengths, some of which begin other keys.
    fn key() -> impl Strategy<Value = Vec<u8>> {
        let part = prop::sample::select(vec!["", "a", "b", "aaaaaaaaaaaaaaaaaaaaaaaa", "/", "\u{ff}"]);
        prop::collection::vec(part, 0..5).prop_map(|parts| parts.concat().into_bytes())
    }

    fn range() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
        (key(), prop_oneof![key(), Just(vec![0]), Just(Vec::new())])
    }

    fn filled(keys: impl IntoIterator<Item = Vec<u8>>) -> (KeyMap<usize>, BTreeMap<Vec<u8>, usize>) {
        let (mut map, mut model) = (KeyMap::default(), BTreeMap::new());
        for (value, key) in keys.into_iter().enumerate() {
            match map.get_mut(&key) {
                Some(old) => *old = value,
                None => map.insert(&key, value),
            }
            model.insert(key, value);
        }
        (map, model)
    }

    /// Checks the order and the sizes of all pages. Returns the number of leaves.
    fn check(node: &Node<usize>, from: &[u8]) -> usize {
        let count = node.len();
        assert!(count <= ENTRIES_MAX);
        match node {
            Node::Leaf(page) => {
                assert!((0..count).all(|place| page.key(place).to_vec()[..] >= *from));
                1
            }
            Node::Inner(page) => {
                assert!(count > 0 && page.key(0).to_vec() == from);
                let children = page.values.iter().enumerate();
                children
                    .map(|(place, node)| check(node, &page.key(place).to_vec()))
                    .sum()
            }
        }
    }

    proptest! {
        #[test]
        fn behaves_like_a_map_of_whole_keys(
            keys in prop::collection::vec(key(), 0..600),
            removed in prop::collection::vec(any::<prop::sample::Index>(), 0..600),
            ranges in prop::collection::vec(range(), 1..20),
        ) {
            let (mut map, mut model) = filled(keys);
            for index in removed.iter().take(model.len()) {
                let key = model.keys().nth(index.index(model.len())).unwrap().clone();
                map.remove(&key);
                prop_assert_eq!(map.get(&key), None);
                model.remove(&key);
            }
            check(&map.root, &[]);
            prop_assert_eq!(&map, &filled(model.keys().cloned()).0.with(&model));
            for (key, value) in &model {
                prop_assert_eq!(map.get(key), Some(value));
            }
            for (from, to) in &ranges {
                let range = KeyRange::new(from, to);
                let entries = model.iter().map(|(key, value)| (key.clone(), *value));
                let expected: Vec<_> = entries.filter(|(key, _)| range.contains(key)).collect();
                let mut found = Vec::new();
                map.visit_mut(range, |key, value| {
                    found.push((key.to_vec(), *value));
                    true
                });
                prop_assert_eq!(&found, &expected);
                found.clear();
                map.visit(range, |key, value| {
                    found.push((key.to_vec(), *value));
                    found.len() < 100
                });
                prop_assert_eq!(&found[..], &expected[..expected.len().min(100)]);
            }
        }
    }

    impl KeyMap<usize> {
        /// The map with other values.
        fn with(mut self, entries: &BTreeMap<Vec<u8>, usize>) -> KeyMap<usize> {
            for (key, value) in entries {
                *self.get_mut(key).unwrap() = *value;
            }
            self
        }
    }

    #[test]
    fn keys_in_order_fill_the_leaves() {
        let keys = (0..10_000).map(|number| format!("/registry/pods/default/web-{number:05}").into_bytes());
        let (map, _) = filled(keys);
        assert_eq!(check(&map.root, &[]), 10_000_usize.div_ceil(ENTRIES_MAX - 1));
    }

    #[test]
    fn few_leaves_are_left_after_most_keys_are_removed() {
        let (mut map, model) = filled((0..10_000).map(|number| format!("{number}").into_bytes()));
        for (_, key) in model.keys().enumerate().filter(|(place, _)| place % 50 != 0) {
            map.remove(key);
        }
        let left = model.iter().step_by(50);
        assert!(map.entries().iter().map(|(key, value)| (key, *value)).eq(left));
        let leaves = check(&map.root, &[]);
        assert!(leaves <= 200 / (ENTRIES_MIN / 2), "{leaves}");
    }

    #[test]
    fn large_keys_do_not_make_the_tree_high() {
        fn height(node: &Node<usize>) -> usize {
            match node {
                Node::Leaf(_) => 1,
                Node::Inner(page) => 1 + height(&page.values[0]),
            }
        }
        let numbers = (0..200_u8).chain((0..200).rev().map(|number| number + 1));
        let (map, model) = filled(numbers.map(|number| [&vec![b'a'; 70_000][..], &[number]].concat()));
        check(&map.root, &[]);
        assert!(
            map.entries()
                .into_iter()
                .map(|(key, _)| key)
                .eq(model.into_keys())
        );
        assert!(height(&map.root) <= 3, "{}", height(&map.root));
    }
}
