//! Writes a database from front to back.
//!
//! The first pages say where everything else is. So all entries are measured first
//! ([`BucketOutline`]), which decides the place of every page, and written afterwards
//! ([`BucketWriter`]). Memory only holds one key per leaf.
//!
//! The leaves of a large bucket span several pages, as bbolt's own do if their entries are large.
//! That keeps the list of leaves short, and the file small: a single page has room for one
//! Kubernetes pod of 2.8 kB, and the rest of it would be empty.

use super::{
    BRANCH, BUCKET_FLAG, BUCKET_HEADER_BYTES, ELEMENT_BYTES, FREELIST, LEAF, MAGIC, META,
    PAGE_HEADER_BYTES, PAGE_ID_BYTES, VERSION, fnv1a,
};

/// Size of a page.
pub(super) const PAGE_BYTES: usize = 4096;
/// The room in a leaf doubles after this many leaves, up to [`DOUBLINGS_MAX`] times.
pub(super) const LEAVES_PER_DOUBLING: usize = 1024;
/// The largest leaves have 256 KiB. When etcd changes one, it writes all of it again, divided into
/// single pages.
const DOUBLINGS_MAX: usize = 6;
/// Maximum number of elements in a page. More would not fit its count.
const ELEMENTS_MAX: usize = u16::MAX as usize - 1;
/// The empty list of free pages, which follows the two meta pages.
const FREELIST_PAGE: u64 = 2;
/// The list of buckets, which is the last page before the first bucket.
const ROOT_PAGE: u64 = 3;

/// Decides which entries share a page. The same entries always result in the same pages.
#[derive(Debug, Clone, Copy, Default)]
struct PagePacker {
    /// The number of elements in the current page.
    elements: usize,
    /// The size of the current page so far.
    bytes: usize,
    /// The number of pages begun. A page and its overflow pages count as one.
    started_pages: usize,
}

impl PagePacker {
    /// Adds an entry with this many bytes of key and value. Returns whether it is the first one of
    /// a page.
    fn add(&mut self, data_bytes: usize) -> bool {
        let bytes = ELEMENT_BYTES + data_bytes;
        let doublings = (self.started_pages / LEAVES_PER_DOUBLING).min(DOUBLINGS_MAX);
        let capacity_bytes = PAGE_BYTES << doublings;
        let starts_page = self.elements == 0
            || self.elements == ELEMENTS_MAX
            || self.bytes + bytes > capacity_bytes;
        if starts_page {
            *self = PagePacker {
                elements: 0,
                bytes: PAGE_HEADER_BYTES,
                started_pages: self.started_pages + 1,
            };
        }

        self.elements += 1;
        self.bytes += bytes;
        starts_page
    }
}

fn pages_needed(bytes: usize) -> u64 {
    bytes.div_ceil(PAGE_BYTES).max(1) as u64
}

/// The leaves of a bucket, without their contents.
#[derive(Debug, Default)]
pub(crate) struct BucketOutline {
    packer: PagePacker,
    /// The first key and the length of each leaf.
    leaves: Vec<(Box<[u8]>, usize)>,
}

impl BucketOutline {
    /// Measures the next entry.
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
pub(crate) struct FileLayout {
    /// The name and the root page of each bucket.
    roots: Vec<(String, u64)>,
    page_count: u64,
}

impl FileLayout {
    /// Places the buckets, which must be in the order of their names. They must be written in the
    /// same order.
    pub(crate) fn new(outlines: Vec<(&str, BucketOutline)>) -> (FileLayout, Vec<BucketWriter>) {
        let mut layout = FileLayout {
            roots: Vec::new(),
            page_count: ROOT_PAGE + 1,
        };
        let mut buckets = Vec::new();
        for (name, outline) in outlines {
            let bucket = BucketWriter::new(outline, layout.page_count);
            layout.page_count = bucket.end_page_id;
            layout.roots.push((name.to_owned(), bucket.root_page_id));
            buckets.push(bucket);
        }
        (layout, buckets)
    }

    /// Length of the file.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.page_count * PAGE_BYTES as u64
    }

    /// The pages before the first bucket.
    pub(crate) fn header_pages(&self) -> Vec<u8> {
        let mut root_page = PageBuilder::new(LEAF);
        for (name, root) in &self.roots {
            let mut bucket = [0; BUCKET_HEADER_BYTES];
            bucket[..PAGE_ID_BYTES].copy_from_slice(&root.to_le_bytes());
            root_page.add_entry(BUCKET_FLAG, name.as_bytes(), &bucket);
        }
        let root_page = root_page.finish(ROOT_PAGE);
        assert_eq!(root_page.len(), PAGE_BYTES, "too many buckets");

        let freelist = PageBuilder::new(FREELIST).finish(FREELIST_PAGE);
        [self.meta_page(0), self.meta_page(1), freelist, root_page].concat()
    }

    fn meta_page(&self, id: u64) -> Vec<u8> {
        let mut meta = Vec::new();
        let flags = 0;
        for number in [MAGIC, VERSION, PAGE_BYTES as u32, flags] {
            meta.extend_from_slice(&number.to_le_bytes());
        }
        let root_sequence = 0;
        let transaction_id = id;
        for number in [
            ROOT_PAGE,
            root_sequence,
            FREELIST_PAGE,
            self.page_count,
            transaction_id,
        ] {
            meta.extend_from_slice(&u64::to_le_bytes(number));
        }
        meta.extend_from_slice(&fnv1a(&meta).to_le_bytes());

        let mut page = PageBuilder::new(META);
        page.data = meta;
        page.finish(id)
    }
}

/// Writes the pages of a bucket.
#[derive(Debug)]
pub(crate) struct BucketWriter {
    /// The lengths of the leaves that are still to be written, the last one first.
    pending_leaf_lengths: Vec<usize>,
    /// The encoded branch pages, which are written after the leaves.
    branches: Vec<u8>,
    packer: PagePacker,
    page: PageBuilder,
    next_page_id: u64,
    root_page_id: u64,
    /// The first page after this bucket.
    end_page_id: u64,
}

impl BucketWriter {
    fn new(outline: BucketOutline, first_page_id: u64) -> BucketWriter {
        let mut next_page_id = first_page_id;
        let mut allocate_page = |bytes: usize| {
            let id = next_page_id;
            next_page_id += pages_needed(bytes);
            id
        };

        let mut leaves = outline.leaves;
        // An empty bucket still needs a root page.
        if leaves.is_empty() {
            leaves.push((Box::default(), PAGE_HEADER_BYTES));
        }
        let mut lengths: Vec<usize> = leaves.iter().map(|(_, bytes)| *bytes).collect();
        lengths.reverse();
        let mut children: Vec<ChildRef> = leaves
            .into_iter()
            .map(|(key, bytes)| (key, allocate_page(bytes)))
            .collect();

        // Build the branches level by level, until only the root is left.
        let mut branches = Vec::new();
        while children.len() > 1 {
            let mut parents = Vec::new();
            for group in group_children(&children) {
                let mut page = PageBuilder::new(BRANCH);
                for (key, id) in group {
                    page.add_child(key, *id);
                }
                let id = allocate_page(page.size_bytes());
                branches.extend(page.finish(id));
                let (first_key, _) = &group[0];
                parents.push((first_key.clone(), id));
            }
            children = parents;
        }

        let (_, root_page_id) = children[0];
        BucketWriter {
            pending_leaf_lengths: lengths,
            branches,
            packer: PagePacker::default(),
            page: PageBuilder::new(LEAF),
            next_page_id: first_page_id,
            root_page_id,
            end_page_id: next_page_id,
        }
    }

    /// Adds the next entry, which must be the next one of the outline. Returns the previous page
    /// if that is complete.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let starts_page = self.packer.add(key.len() + value.len());
        let completed_page = if starts_page && !self.page.elements.is_empty() {
            Some(self.finish_leaf())
        } else {
            None
        };
        let flags = 0;
        self.page.add_entry(flags, key, value);
        completed_page
    }

    /// The remaining pages.
    pub(crate) fn finish(mut self) -> Vec<u8> {
        let mut rest = self.finish_leaf();
        assert!(
            self.pending_leaf_lengths.is_empty(),
            "there are fewer entries than were counted"
        );
        rest.append(&mut self.branches);
        rest
    }

    fn finish_leaf(&mut self) -> Vec<u8> {
        let page = std::mem::replace(&mut self.page, PageBuilder::new(LEAF));
        let expected_bytes = self.pending_leaf_lengths.pop();
        let next_leaf_bytes = self.pending_leaf_lengths.last().copied().unwrap_or(0);
        self.page.data.reserve(next_leaf_bytes);
        assert_eq!(
            expected_bytes,
            Some(page.size_bytes()),
            "these entries were not counted"
        );

        let page = page.finish(self.next_page_id);
        self.next_page_id += pages_needed(page.len());
        page
    }
}

/// The first key of a page, and its number.
type ChildRef = (Box<[u8]>, u64);

/// Divides two or more children among branches.
///
/// Each branch gets at least two, even if it then needs more than one page: when bbolt deletes
/// entries, it merges a small page with another child of its branch, and panics if there is none.
fn group_children(children: &[ChildRef]) -> Vec<&[ChildRef]> {
    let mut packer = PagePacker::default();
    let mut group_starts: Vec<usize> = Vec::new();
    for (index, (key, _)) in children.iter().enumerate() {
        let starts_page = packer.add(key.len());
        let previous_group_has_two = group_starts.last().is_none_or(|start| index - start >= 2);
        let has_two_remaining = children.len() - index >= 2;
        if starts_page && previous_group_has_two && has_two_remaining {
            group_starts.push(index);
        }
    }

    let group_ends = group_starts.iter().copied().skip(1).chain([children.len()]);
    group_starts
        .iter()
        .zip(group_ends)
        .map(|(start, end)| &children[*start..end])
        .collect()
}

/// A page that is being filled.
#[derive(Debug)]
struct PageBuilder {
    kind: u16,
    /// The elements, with positions that count from the beginning of the data.
    elements: Vec<[u8; ELEMENT_BYTES]>,
    data: Vec<u8>,
}

impl PageBuilder {
    fn new(kind: u16) -> PageBuilder {
        PageBuilder {
            kind,
            elements: Vec::new(),
            data: Vec::new(),
        }
    }

    fn size_bytes(&self) -> usize {
        PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.data.len()
    }

    fn add_entry(&mut self, flags: u32, key: &[u8], value: &[u8]) {
        let numbers = [
            flags,
            self.data.len() as u32,
            key.len() as u32,
            value.len() as u32,
        ];
        let mut element = [0; ELEMENT_BYTES];
        for (field, number) in element.as_chunks_mut().0.iter_mut().zip(numbers) {
            *field = number.to_le_bytes();
        }

        self.elements.push(element);
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    /// Adds a branch element, which has the key's position, its length, and the child's page ID.
    fn add_child(&mut self, key: &[u8], page_id: u64) {
        let mut element = [0; ELEMENT_BYTES];
        element[..4].copy_from_slice(&(self.data.len() as u32).to_le_bytes());
        element[4..8].copy_from_slice(&(key.len() as u32).to_le_bytes());
        element[8..].copy_from_slice(&page_id.to_le_bytes());
        self.elements.push(element);
        self.data.extend_from_slice(key);
    }

    fn finish(self, id: u64) -> Vec<u8> {
        let pages = pages_needed(self.size_bytes());
        let mut page = Vec::with_capacity(pages as usize * PAGE_BYTES);
        page.extend_from_slice(&id.to_le_bytes());
        page.extend_from_slice(&self.kind.to_le_bytes());
        page.extend_from_slice(&(self.elements.len() as u16).to_le_bytes());
        let overflow_pages = pages as u32 - 1;
        page.extend_from_slice(&overflow_pages.to_le_bytes());

        // In a leaf, the flags come first.
        let position_field = if self.kind == LEAF { 4..8 } else { 0..4 };
        let count = self.elements.len();
        for (index, mut element) in self.elements.into_iter().enumerate() {
            let field = &mut element[position_field.clone()];
            let data_offset = field
                .first_chunk()
                .map_or(0, |bytes| u32::from_le_bytes(*bytes));
            // In the file, a position counts from its own element, so it also covers the elements
            // from this one on.
            let relative_offset = data_offset + ((count - index) * ELEMENT_BYTES) as u32;
            field.copy_from_slice(&relative_offset.to_le_bytes());
            page.extend_from_slice(&element);
        }

        page.extend_from_slice(&self.data);
        page.resize(pages as usize * PAGE_BYTES, 0);
        page
    }
}
