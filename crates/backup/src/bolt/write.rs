//! Writes a database from front to back.
//!
//! The first pages say where everything else is. So all entries are counted first ([`Outline`]),
//! which decides the place of every page, and written afterwards ([`Bucket`]). Memory only holds
//! one key per leaf.
//!
//! The leaves of a large bucket span several pages, as bbolt's own do if their entries are large.
//! That keeps the list of leaves short, and the file small: a single page has room for one pod of
//! 2.8 kB, and the rest of it would be empty.

use super::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, FREELIST, HEAD_BYTES, IS_BUCKET, LEAF, MAGIC, META,
    VERSION, fnv,
};

/// Size of a page.
pub(super) const PAGE_BYTES: usize = 4096;
/// The room in a leaf doubles after this many leaves, up to [`DOUBLINGS_MAX`] times.
pub(super) const DOUBLED_AFTER: usize = 1024;
/// The largest leaves have 256 KiB. When etcd changes one, it writes all of it again, divided into
/// single pages.
const DOUBLINGS_MAX: usize = 6;
/// Maximum number of elements in a page. More would not fit its count.
const ELEMENTS_MAX: usize = u16::MAX as usize - 1;
/// The pages before the first bucket: two meta pages, the empty list of free pages, and the list of
/// buckets.
const DIRECTORY: u64 = 3;

/// Decides which entries share a page. The same entries always result in the same pages.
#[derive(Debug, Clone, Copy, Default)]
struct Packer {
    elements: usize,
    bytes: usize,
    /// Number of pages begun, each with its overflow.
    begun: usize,
}

impl Packer {
    /// Adds an entry with this many bytes of key and value. Returns whether it is the first one of
    /// a page.
    fn add(&mut self, data_bytes: usize) -> bool {
        let bytes = ELEMENT_BYTES + data_bytes;
        let room = PAGE_BYTES << (self.begun / DOUBLED_AFTER).min(DOUBLINGS_MAX);
        let is_first =
            self.elements == 0 || self.elements == ELEMENTS_MAX || self.bytes + bytes > room;
        if is_first {
            *self = Packer {
                elements: 0,
                bytes: HEAD_BYTES,
                begun: self.begun + 1,
            };
        }
        self.elements += 1;
        self.bytes += bytes;
        is_first
    }
}

fn pages(bytes: usize) -> u64 {
    bytes.div_ceil(PAGE_BYTES).max(1) as u64
}

/// The leaves of a bucket, without their contents.
#[derive(Debug, Default)]
pub(crate) struct Outline {
    packer: Packer,
    /// The first key and the length of each leaf.
    leaves: Vec<(Box<[u8]>, usize)>,
}

impl Outline {
    /// Counts the next entry.
    pub(crate) fn add(&mut self, key: &[u8], value_bytes: usize) {
        if self.packer.add(key.len() + value_bytes) {
            self.leaves.push((key.into(), 0));
        }
        if let Some((_, bytes)) = self.leaves.last_mut() {
            *bytes = self.packer.bytes;
        }
    }
}

/// Where everything is in a database.
#[derive(Debug)]
pub(crate) struct Layout {
    /// The name and the root page of each bucket.
    roots: Vec<(String, u64)>,
    pages: u64,
}

impl Layout {
    /// Places the buckets, which must be in the order of their names. They must be written in the
    /// same order.
    pub(crate) fn new(outlines: Vec<(&str, Outline)>) -> (Layout, Vec<Bucket>) {
        let mut layout = Layout {
            roots: Vec::new(),
            pages: DIRECTORY + 1,
        };
        let mut buckets = Vec::new();
        for (name, outline) in outlines {
            let bucket = Bucket::new(outline, layout.pages);
            layout.pages = bucket.end;
            layout.roots.push((name.to_owned(), bucket.root));
            buckets.push(bucket);
        }
        (layout, buckets)
    }

    /// Length of the file.
    pub(crate) fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// The pages before the first bucket.
    pub(crate) fn head(&self) -> Vec<u8> {
        let mut directory = Page::new(LEAF);
        for (name, root) in &self.roots {
            let mut bucket = [0; BUCKET_BYTES];
            bucket[..8].copy_from_slice(&root.to_le_bytes());
            directory.add_entry(IS_BUCKET, name.as_bytes(), &bucket);
        }
        let directory = directory.finish(DIRECTORY);
        assert_eq!(directory.len(), PAGE_BYTES, "too many buckets");
        let free = Page::new(FREELIST).finish(2);
        [self.meta(0), self.meta(1), free, directory].concat()
    }

    fn meta(&self, id: u64) -> Vec<u8> {
        let mut meta = Vec::new();
        for number in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
            meta.extend_from_slice(&number.to_le_bytes());
        }
        for number in [DIRECTORY, 0, 2, self.pages, id] {
            meta.extend_from_slice(&u64::to_le_bytes(number));
        }
        meta.extend_from_slice(&fnv(&meta).to_le_bytes());
        let mut page = Page::new(META);
        page.data = meta;
        page.finish(id)
    }
}

/// Writes the pages of a bucket.
#[derive(Debug)]
pub(crate) struct Bucket {
    /// The lengths of the leaves that are still to be written, the last one first.
    leaves: Vec<usize>,
    branches: Vec<u8>,
    packer: Packer,
    page: Page,
    next: u64,
    root: u64,
    end: u64,
}

impl Bucket {
    fn new(outline: Outline, first: u64) -> Bucket {
        let mut next = first;
        let mut place = |bytes: usize| {
            let id = next;
            next += pages(bytes);
            id
        };
        let mut leaves = outline.leaves;
        if leaves.is_empty() {
            leaves.push((Box::default(), HEAD_BYTES));
        }
        let mut lengths: Vec<usize> = leaves.iter().map(|(_, bytes)| *bytes).collect();
        lengths.reverse();
        let mut children: Vec<Child> = leaves
            .into_iter()
            .map(|(key, bytes)| (key, place(bytes)))
            .collect();
        let mut branches = Vec::new();
        while children.len() > 1 {
            let mut parents = Vec::new();
            for group in groups(&children) {
                let mut page = Page::new(BRANCH);
                group.iter().for_each(|(key, id)| page.add_child(key, *id));
                let id = place(page.bytes());
                branches.extend(page.finish(id));
                parents.push((group[0].0.clone(), id));
            }
            children = parents;
        }
        Bucket {
            leaves: lengths,
            branches,
            packer: Packer::default(),
            page: Page::new(LEAF),
            next: first,
            root: children[0].1,
            end: next,
        }
    }

    /// Adds the next entry, which must be the next one that was counted. Returns the previous page
    /// if that is complete.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let is_first = self.packer.add(key.len() + value.len());
        let full = (is_first && !self.page.elements.is_empty()).then(|| self.leaf());
        self.page.add_entry(0, key, value);
        full
    }

    /// The remaining pages.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        let mut rest = self.leaf();
        assert!(
            self.leaves.is_empty(),
            "there are fewer entries than were counted"
        );
        rest.append(&mut self.branches);
        rest
    }

    fn leaf(&mut self) -> Vec<u8> {
        let page = std::mem::replace(&mut self.page, Page::new(LEAF));
        let counted = self.leaves.pop();
        self.page
            .data
            .reserve(self.leaves.last().copied().unwrap_or(0));
        assert_eq!(
            counted,
            Some(page.bytes()),
            "these entries were not counted"
        );
        let page = page.finish(self.next);
        self.next += pages(page.len());
        page
    }
}

/// The first key of a page, and its number.
type Child = (Box<[u8]>, u64);

/// Divides two or more children among branches.
///
/// Each branch gets at least two, even if it then needs more than one page: when bbolt deletes
/// entries, it merges a small page with another child of its branch, and panics if there is none.
fn groups(children: &[Child]) -> Vec<&[Child]> {
    let mut packer = Packer::default();
    let mut starts: Vec<usize> = Vec::new();
    for (at, (key, _)) in children.iter().enumerate() {
        let is_first = packer.add(key.len());
        let has_two_before = starts.last().is_none_or(|start| at - start >= 2);
        if is_first && has_two_before && children.len() - at >= 2 {
            starts.push(at);
        }
    }
    let ends = starts.iter().copied().skip(1).chain([children.len()]);
    starts
        .iter()
        .zip(ends)
        .map(|(start, end)| &children[*start..end])
        .collect()
}

/// A page that is being filled.
#[derive(Debug)]
struct Page {
    kind: u16,
    /// The elements, with positions that count from the beginning of the data.
    elements: Vec<[u8; ELEMENT_BYTES]>,
    data: Vec<u8>,
}

impl Page {
    fn new(kind: u16) -> Page {
        Page {
            kind,
            elements: Vec::new(),
            data: Vec::new(),
        }
    }

    fn bytes(&self) -> usize {
        HEAD_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len()
    }

    fn add_entry(&mut self, flags: u32, key: &[u8], value: &[u8]) {
        let numbers = [
            flags,
            self.data.len() as u32,
            key.len() as u32,
            value.len() as u32,
        ];
        let mut element = [0; ELEMENT_BYTES];
        for (place, number) in element.chunks_exact_mut(4).zip(numbers) {
            place.copy_from_slice(&number.to_le_bytes());
        }
        self.elements.push(element);
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn add_child(&mut self, key: &[u8], page: u64) {
        let mut element = [0; ELEMENT_BYTES];
        element[..4].copy_from_slice(&(self.data.len() as u32).to_le_bytes());
        element[4..8].copy_from_slice(&(key.len() as u32).to_le_bytes());
        element[8..].copy_from_slice(&page.to_le_bytes());
        self.elements.push(element);
        self.data.extend_from_slice(key);
    }

    fn finish(self, id: u64) -> Vec<u8> {
        let pages = pages(self.bytes());
        let mut page = Vec::with_capacity(pages as usize * PAGE_BYTES);
        page.extend_from_slice(&id.to_le_bytes());
        page.extend_from_slice(&self.kind.to_le_bytes());
        page.extend_from_slice(&(self.elements.len() as u16).to_le_bytes());
        page.extend_from_slice(&(pages as u32 - 1).to_le_bytes());
        // In a leaf, the flags come first.
        let position = if self.kind == LEAF { 4..8 } else { 0..4 };
        let count = self.elements.len();
        for (at, mut element) in self.elements.into_iter().enumerate() {
            let place = &mut element[position.clone()];
            let in_data = place
                .first_chunk()
                .map_or(0, |bytes| u32::from_le_bytes(*bytes));
            let from_here = in_data + ((count - at) * ELEMENT_BYTES) as u32;
            place.copy_from_slice(&from_here.to_le_bytes());
            page.extend_from_slice(&element);
        }
        page.extend_from_slice(&self.data);
        page.resize(pages as usize * PAGE_BYTES, 0);
        page
    }
}
