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

/// A key as the common prefix of its page, followed by its own suffix.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyParts<'a> {
    prefix: &'a [u8],
    suffix: &'a [u8],
}

impl<'a> KeyParts<'a> {
    /// A key that is not from a map.
    pub(crate) fn from_key(key: &'a [u8]) -> KeyParts<'a> {
        KeyParts {
            prefix: &[],
            suffix: key,
        }
    }

    pub(crate) fn to_vec(self) -> Vec<u8> {
        [self.prefix, self.suffix].concat()
    }

    pub(crate) fn len(self) -> usize {
        self.prefix.len() + self.suffix.len()
    }

    /// Appends the key to `out`.
    pub(crate) fn append_to(self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.prefix);
        out.extend_from_slice(self.suffix);
    }

    /// The first `length` bytes, and the others.
    fn split_at(self, length: usize) -> (KeyParts<'a>, KeyParts<'a>) {
        let (prefix_head, prefix_tail) = self.prefix.split_at(length.min(self.prefix.len()));
        let (suffix_head, suffix_tail) = self.suffix.split_at(length - prefix_head.len());

        let head = KeyParts {
            prefix: prefix_head,
            suffix: suffix_head,
        };
        let tail = KeyParts {
            prefix: prefix_tail,
            suffix: suffix_tail,
        };
        (head, tail)
    }
}

/// The entries of one node of the tree, sorted by key.
#[derive(Clone, Debug)]
pub(super) struct Page<V> {
    /// The common prefix of the keys, then the suffix of each key.
    bytes: Vec<u8>,
    /// Length of the prefix.
    prefix_len: u32,
    /// Where the suffix of each key ends.
    suffix_ends: Vec<u32>,
    pub(super) values: Vec<V>,
}

impl<V> Default for Page<V> {
    fn default() -> Page<V> {
        Page {
            bytes: Vec::new(),
            prefix_len: 0,
            suffix_ends: Vec::new(),
            values: Vec::new(),
        }
    }
}

impl<V> Page<V> {
    fn prefix(&self) -> &[u8] {
        &self.bytes[..self.prefix_len as usize]
    }

    pub(super) fn key(&self, index: usize) -> KeyParts<'_> {
        key_parts(&self.bytes, self.prefix_len, &self.suffix_ends, index)
    }

    pub(super) fn entry_mut(&mut self, index: usize) -> (KeyParts<'_>, &mut V) {
        let key = key_parts(&self.bytes, self.prefix_len, &self.suffix_ends, index);
        (key, &mut self.values[index])
    }

    fn suffix_start(&self, index: usize) -> usize {
        suffix_start(self.prefix_len, &self.suffix_ends, index)
    }

    /// The index of a key; if it does not exist, the index where it belongs.
    pub(super) fn find(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(suffix) = key.strip_prefix(self.prefix()) else {
            // `key` lacks the prefix that all keys of the page share, so it sorts either before or
            // after all of them.
            return Err(if key < self.prefix() {
                0
            } else {
                self.values.len()
            });
        };

        let mut low = 0;
        let mut high = self.values.len();
        while low < high {
            let middle = (low + high) / 2;
            match self.key(middle).suffix.cmp(suffix) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// The index of the first key that is not less than `key`.
    pub(super) fn lower_bound(&self, key: &[u8]) -> usize {
        self.find(key).unwrap_or_else(|index| index)
    }

    /// The indexes of the keys in a range.
    pub(super) fn key_indexes(&self, range: KeyRange<'_>) -> Range<usize> {
        match range {
            KeyRange::One(key) => self.find(key).map_or(0..0, |index| index..index + 1),
            KeyRange::From(first) => self.lower_bound(first)..self.values.len(),
            KeyRange::Span(first, end) => self.lower_bound(first)..self.lower_bound(end),
            KeyRange::Nothing => 0..0,
        }
    }

    /// In an inner page, whose keys are the lower bounds of its children: the index of the child
    /// that covers `key`, or 0 if `key` is less than all of them.
    pub(super) fn child_index(&self, key: &[u8]) -> usize {
        self.find(key)
            .unwrap_or_else(|index| index.saturating_sub(1))
    }

    /// In an inner page, the indexes of the nodes that can have keys of a range.
    pub(super) fn child_indexes(&self, range: KeyRange<'_>) -> Range<usize> {
        match range {
            KeyRange::One(key) => {
                let child = self.child_index(key);
                child..child + 1
            }
            KeyRange::From(first) => self.child_index(first)..self.values.len(),
            KeyRange::Span(first, end) => self.child_index(first)..self.child_index(end) + 1,
            KeyRange::Nothing => 0..0,
        }
    }

    /// Adds an entry. If the page was full, splits it, and returns the first key of the upper part
    /// and a new page with that part.
    pub(super) fn insert_or_split(&mut self, key: &[u8], value: V) -> Option<(Vec<u8>, Page<V>)> {
        let index = self.find(key).expect_err("a new key");
        let entries = self.values.len();
        if !self.is_full(ENTRIES_MAX) {
            self.insert(index, key, value);
            return None;
        }

        // If the new key is the greatest, split at the end. Keys that arrive in ascending order
        // then leave nearly full pages behind, instead of half-empty ones.
        let split_index = if index == entries {
            entries - 1
        } else {
            entries / 2
        };
        let mut upper = self.split_and_shrink(split_index);
        if index > split_index {
            upper.insert(index - split_index, key, value);
        } else {
            self.insert(index, key, value);
        }
        Some((upper.key(0).to_vec(), upper))
    }

    pub(super) fn insert(&mut self, index: usize, key: &[u8], value: V) {
        // The first key becomes the prefix, which later keys shorten to what they have in common.
        if self.values.is_empty() {
            self.bytes = key.to_vec();
            self.prefix_len = to_offset(key.len());
        }
        self.set_prefix_len(common_prefix_len(self.prefix(), key));

        let start = self.suffix_start(index);
        let suffix = &key[self.prefix_len as usize..];
        reserve_sparingly(&mut self.bytes, suffix.len());
        self.bytes.splice(start..start, suffix.iter().copied());

        reserve_sparingly(&mut self.suffix_ends, 1);
        self.suffix_ends.insert(index, to_offset(start));
        for end in &mut self.suffix_ends[index..] {
            *end += to_offset(suffix.len());
        }

        reserve_sparingly(&mut self.values, 1);
        self.values.insert(index, value);
    }

    pub(super) fn remove(&mut self, index: usize) -> V {
        let suffix = self.suffix_start(index)..self.suffix_start(index + 1);
        self.suffix_ends.remove(index);
        for end in &mut self.suffix_ends[index..] {
            *end -= to_offset(suffix.len());
        }
        self.bytes.drain(suffix);
        let value = self.values.remove(index);

        release_spare_capacity(&mut self.bytes);
        release_spare_capacity(&mut self.suffix_ends);
        release_spare_capacity(&mut self.values);
        value
    }

    /// Like `split_off`, but also repacks the remaining entries, of which there must be at least
    /// one, with their longest common prefix and without spare capacity.
    fn split_and_shrink(&mut self, index: usize) -> Page<V> {
        let upper = self.split_off(index);
        let mut values = std::mem::take(&mut self.values);
        values.shrink_to_fit();
        *self = self.repack(0..index, self.longest_prefix_len(0..index), values);
        upper
    }

    /// Moves the entries from `index` on, at least one, to a page without spare capacity.
    pub(super) fn split_off(&mut self, index: usize) -> Page<V> {
        let indexes = index..self.values.len();
        let values = self.values.drain(index..).collect();
        let upper = self.repack(indexes.clone(), self.longest_prefix_len(indexes), values);
        self.bytes.truncate(self.suffix_start(index));
        self.suffix_ends.truncate(index);
        upper
    }

    /// Adds an entry behind the others, in a page without a prefix.
    pub(super) fn push(&mut self, key: &[u8], value: V) {
        assert_eq!(self.prefix_len, 0);
        self.bytes.extend_from_slice(key);
        self.suffix_ends.push(to_offset(self.bytes.len()));
        self.values.push(value);
    }

    /// Whether the page has `entries_max` entries, or exceeds `BYTES_MAX` and has enough entries to
    /// be split.
    pub(super) fn is_full(&self, entries_max: usize) -> bool {
        let entries = self.values.len();
        entries >= entries_max || (entries >= ENTRIES_MIN && self.bytes.len() > BYTES_MAX)
    }

    /// Adds the entries of the next page.
    pub(super) fn append(&mut self, mut next: Page<V>) {
        let values = std::mem::take(&mut next.values);
        for (index, value) in values.into_iter().enumerate() {
            self.insert(self.values.len(), &next.key(index).to_vec(), value);
        }
    }

    /// Changes the length of the prefix, which all keys must share.
    fn set_prefix_len(&mut self, length: usize) {
        if self.prefix_len as usize == length {
            return;
        }
        let values = std::mem::take(&mut self.values);
        *self = self.repack(0..values.len(), length, values);
    }

    /// How many bytes the keys at these indexes have in common. The keys are sorted, so comparing
    /// the first with the last is enough.
    fn longest_prefix_len(&self, indexes: Range<usize>) -> usize {
        self.prefix_len as usize
            + common_prefix_len(
                self.key(indexes.start).suffix,
                self.key(indexes.end - 1).suffix,
            )
    }

    /// A page of the keys at these indexes, which must share their first `prefix_len` bytes.
    fn repack(&self, indexes: Range<usize>, prefix_len: usize, values: Vec<V>) -> Page<V> {
        let suffix_bytes = self.suffix_start(indexes.end) - self.suffix_start(indexes.start);
        let uncompressed_bytes = suffix_bytes + indexes.len() * self.prefix_len as usize;
        // The new prefix is stored once, instead of once for each key.
        let saved_bytes = (indexes.len() - 1) * prefix_len;
        let mut bytes = Vec::with_capacity(uncompressed_bytes - saved_bytes);

        let (common_prefix, _) = self.key(indexes.start).split_at(prefix_len);
        common_prefix.append_to(&mut bytes);
        let suffix_ends = indexes.map(|index| {
            let (_, suffix) = self.key(index).split_at(prefix_len);
            suffix.append_to(&mut bytes);
            to_offset(bytes.len())
        });

        Page {
            suffix_ends: suffix_ends.collect(),
            bytes,
            prefix_len: to_offset(prefix_len),
            values,
        }
    }
}

/// This and `key_parts` take single fields of a page, so that its values can be borrowed mutably at
/// the same time.
fn suffix_start(prefix_len: u32, suffix_ends: &[u32], index: usize) -> usize {
    if index == 0 {
        prefix_len as usize
    } else {
        suffix_ends[index - 1] as usize
    }
}

fn key_parts<'a>(
    bytes: &'a [u8],
    prefix_len: u32,
    suffix_ends: &[u32],
    index: usize,
) -> KeyParts<'a> {
    KeyParts {
        prefix: &bytes[..prefix_len as usize],
        suffix: &bytes[suffix_start(prefix_len, suffix_ends, index)..suffix_ends[index] as usize],
    }
}

fn to_offset(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("requests, and so the keys of a page, are limited to 32 MiB each")
}

/// The length of the common prefix. Compares eight bytes at a time, and then the remainder.
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_chunks::<8>().0.iter().zip(b.as_chunks::<8>().0);
    let matched = 8 * words.take_while(|(a, b)| a == b).count();
    matched
        + a[matched..]
            .iter()
            .zip(&b[matched..])
            .take_while(|(a, b)| a == b)
            .count()
}

/// Frees spare capacity once it exceeds a quarter of the length. A page can lose most of its keys
/// without being merged, and the memory quota does not count the space that they occupied.
fn release_spare_capacity<T>(items: &mut Vec<T>) {
    if items.capacity() > items.len() + items.len() / 4 + 1 {
        items.shrink_to_fit();
    }
}

/// Grows by an eighth at a time. If the capacity doubled, a quarter of the memory of a large map
/// would be empty.
fn reserve_sparingly<T>(items: &mut Vec<T>, additional: usize) {
    if items.capacity() - items.len() < additional {
        items.reserve_exact(additional + items.len() / 8);
    }
}
