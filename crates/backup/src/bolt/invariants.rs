//! Checks everything that bbolt relies on in a database.
//!
//! bbolt's own check covers the use of pages and the order of keys. It passes files on which a
//! later write panics, so this adds what rebalancing, spilling and the freelist assume. It shares
//! no code and no constant with the writer or the reader, and `tests/system/etcdctl/backups.rs`
//! also runs it on files of etcd. The offsets below follow the layout in `bolt/mod.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

/// The entries of a bucket.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

type CheckResult<T> = Result<T, String>;

/// The freelist of a database that does not store one: all unused pages are free.
const NO_FREELIST: usize = usize::MAX;

const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_HEADER_BYTES: usize = 16;
const KEY_BYTES_MAX: usize = 32_768;
const PAGE_ID_BYTES: usize = 8;
const MAGIC: usize = 0xED0C_DAED;
const VERSION: usize = 2;
/// The count in a page header that means that the real count does not fit there.
const COUNT_OVERFLOW: usize = 0xFFFF;
const BUCKET_FLAG: usize = 1;

// The fields of a page header.
const PAGE_ID: Range<usize> = 0..8;
const PAGE_KIND: Range<usize> = 8..10;
const PAGE_ELEMENT_COUNT: Range<usize> = 10..12;
const PAGE_OVERFLOW: Range<usize> = 12..16;

// The fields of a meta page.
const META_MAGIC: Range<usize> = 16..20;
const META_VERSION: Range<usize> = 20..24;
const META_PAGE_SIZE: Range<usize> = 24..28;
const META_ROOT: Range<usize> = 32..40;
const META_FREELIST: Range<usize> = 48..56;
const META_PAGE_COUNT: Range<usize> = 56..64;
const META_TRANSACTION: Range<usize> = 64..72;
const META_CHECKSUM: Range<usize> = 72..80;

// The kinds of pages.
const BRANCH: usize = 1;
const LEAF: usize = 2;
const META: usize = 4;
const FREELIST: usize = 0x10;

const FNV_OFFSET_BASIS: u64 = 14_695_981_039_346_656_037;
const FNV_PRIME: u64 = 1_099_511_628_211;

macro_rules! require {
    ($condition:expr, $($message:tt)+) => {
        let is_met: bool = $condition;
        if !is_met {
            return Err(format!($($message)+));
        }
    };
}

/// The contents of a database whose buckets are not nested, or the first invariant that it breaks.
pub(crate) fn check(file: &[u8]) -> CheckResult<BTreeMap<String, Pairs>> {
    let meta = MetaPage::current(file)?;
    require!(
        meta.page_count * meta.page_bytes <= file.len(),
        "the file is too short"
    );

    let mut walker = PageWalker {
        file,
        page_bytes: meta.page_bytes,
        page_count: meta.page_count,
        // The two meta pages.
        used: [0, 1].into(),
    };
    if meta.freelist != NO_FREELIST {
        walker.visit_freelist(meta.freelist)?;
    }

    let mut buckets = BTreeMap::new();
    let is_root = true;
    for bucket in walker.visit_tree(meta.root, is_root)?.entries {
        require!(bucket.is_bucket, "the root contains a value");
        let entries = walker.visit_bucket(bucket.value)?;
        require!(
            entries.iter().all(|entry| !entry.is_bucket),
            "a nested bucket"
        );
        let pairs = entries
            .iter()
            .map(|entry| (entry.key.to_vec(), entry.value.to_vec()));
        buckets.insert(
            String::from_utf8_lossy(bucket.key).into_owned(),
            pairs.collect(),
        );
    }

    let has_no_leak = meta.freelist == NO_FREELIST || walker.used.len() == meta.page_count;
    require!(has_no_leak, "a page is neither used nor free");
    Ok(buckets)
}

fn read_bytes(bytes: &[u8], offset: usize, length: usize) -> CheckResult<&[u8]> {
    let slice = bytes.get(offset..).and_then(|rest| rest.get(..length));
    slice.ok_or_else(|| "something reaches beyond its page".to_owned())
}

/// Reads a little-endian number of `length` bytes.
fn read_le(bytes: &[u8], offset: usize, length: usize) -> CheckResult<usize> {
    let digits = read_bytes(bytes, offset, length)?.iter().rev();
    Ok(digits.fold(0, |number, digit| number << 8 | usize::from(*digit)))
}

fn read_field(page: &[u8], field: Range<usize>) -> CheckResult<usize> {
    read_le(page, field.start, field.len())
}

struct MetaPage {
    page_bytes: usize,
    root: usize,
    freelist: usize,
    page_count: usize,
    transaction: usize,
}

impl MetaPage {
    /// The meta page of the later transaction. Both meta pages must be valid, because the next
    /// transaction overwrites one of them.
    fn current(file: &[u8]) -> CheckResult<MetaPage> {
        let first = MetaPage::parse(file, 0)?;
        let second = MetaPage::parse(read_bytes(file, first.page_bytes, first.page_bytes)?, 1)?;
        require!(first.page_bytes == second.page_bytes, "two sizes of pages");
        Ok(std::cmp::max_by_key(second, first, |meta| meta.transaction))
    }

    fn parse(page: &[u8], id: usize) -> CheckResult<MetaPage> {
        require!(
            read_field(page, PAGE_ID)? == id && read_field(page, PAGE_KIND)? == META,
            "page {id} is no meta page"
        );
        let is_supported =
            read_field(page, META_MAGIC)? == MAGIC && read_field(page, META_VERSION)? == VERSION;
        require!(is_supported, "page {id} has another magic or version");

        let mut checksum = FNV_OFFSET_BASIS;
        let checksummed_length = META_CHECKSUM.start - PAGE_HEADER_BYTES;
        for byte in read_bytes(page, PAGE_HEADER_BYTES, checksummed_length)? {
            checksum = (checksum ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
        }
        require!(
            read_bytes(page, META_CHECKSUM.start, META_CHECKSUM.len())? == checksum.to_le_bytes(),
            "page {id} has a wrong checksum"
        );

        Ok(MetaPage {
            page_bytes: read_field(page, META_PAGE_SIZE)?,
            root: read_field(page, META_ROOT)?,
            freelist: read_field(page, META_FREELIST)?,
            page_count: read_field(page, META_PAGE_COUNT)?,
            transaction: read_field(page, META_TRANSACTION)?,
        })
    }
}

struct PageWalker<'a> {
    file: &'a [u8],
    page_bytes: usize,
    page_count: usize,
    /// The pages that were found in a tree, or to be free.
    used: BTreeSet<usize>,
}

/// The leaf entries below a page, and the number of branch levels above them.
struct Subtree<'a> {
    entries: Vec<Element<'a>>,
    depth: usize,
}

impl<'a> PageWalker<'a> {
    /// bbolt panics if it frees a page twice.
    fn mark_used(&mut self, id: usize) -> CheckResult<()> {
        require!(id < self.page_count, "page {id} is beyond the last one");
        require!(self.used.insert(id), "page {id} has two uses");
        Ok(())
    }

    /// Marks a page and its overflow pages as used, and returns their bytes.
    fn visit_page(&mut self, id: usize) -> CheckResult<&'a [u8]> {
        self.mark_used(id)?;
        let offset = id * self.page_bytes;
        require!(
            read_le(self.file, offset, PAGE_ID_BYTES)? == id,
            "page {id} has another number"
        );

        let overflow = read_le(self.file, offset + PAGE_OVERFLOW.start, PAGE_OVERFLOW.len())?;
        for overflow_id in id + 1..=id + overflow {
            self.mark_used(overflow_id)?;
        }
        read_bytes(self.file, offset, (1 + overflow) * self.page_bytes)
    }

    fn visit_freelist(&mut self, id: usize) -> CheckResult<()> {
        let page = self.visit_page(id)?;
        require!(
            read_field(page, PAGE_KIND)? == FREELIST,
            "page {id} is no freelist"
        );

        // A count that does not fit into the header takes the place of the first page ID.
        let (count, ids_offset) = match read_field(page, PAGE_ELEMENT_COUNT)? {
            COUNT_OVERFLOW => (
                read_le(page, PAGE_HEADER_BYTES, PAGE_ID_BYTES)?,
                PAGE_HEADER_BYTES + PAGE_ID_BYTES,
            ),
            count => (count, PAGE_HEADER_BYTES),
        };
        for index in 0..count {
            self.mark_used(read_le(
                page,
                ids_offset + PAGE_ID_BYTES * index,
                PAGE_ID_BYTES,
            )?)?;
        }
        Ok(())
    }

    fn visit_bucket(&mut self, value: &'a [u8]) -> CheckResult<Vec<Element<'a>>> {
        require!(
            value.len() >= BUCKET_HEADER_BYTES,
            "a bucket without a header"
        );
        match read_le(value, 0, PAGE_ID_BYTES)? {
            // The root page 0 marks an inline bucket, whose only page follows the header.
            0 => {
                let (is_leaf, entries) = parse_elements(&value[BUCKET_HEADER_BYTES..])?;
                require!(is_leaf, "an inline bucket is a branch");
                Ok(entries)
            }
            root => {
                let is_root = true;
                Ok(self.visit_tree(root, is_root)?.entries)
            }
        }
    }

    fn visit_tree(&mut self, id: usize, is_root: bool) -> CheckResult<Subtree<'a>> {
        let (is_leaf, page_elements) =
            parse_elements(self.visit_page(id)?).map_err(|error| format!("page {id}: {error}"))?;
        if is_leaf {
            // bbolt uses the first key of a page to find the page's element in its parent branch,
            // so only the root may be empty.
            require!(
                is_root || !page_elements.is_empty(),
                "page {id} is an empty leaf"
            );
            return Ok(Subtree {
                entries: page_elements,
                depth: 0,
            });
        }

        // bbolt merges a page that becomes small with a sibling, so each child needs one.
        require!(
            page_elements.len() >= 2,
            "branch {id} has fewer than two children"
        );
        let mut entries = Vec::new();
        let mut depths = BTreeSet::new();
        for element in page_elements {
            let is_child_root = false;
            let child = self.visit_tree(element.child, is_child_root)?;
            // If the branch had a smaller key than the child's first one, lookups would work, but
            // bbolt would add the child to the branch a second time when it rewrites the child.
            let is_first_key_of_child = child.entries[0].key == element.key;
            require!(
                is_first_key_of_child,
                "a key of branch {id} is not the first key of its child"
            );
            depths.insert(child.depth);
            entries.extend(child.entries);
        }

        require!(
            is_ascending(&entries),
            "the children of branch {id} are out of order"
        );
        // Siblings that are merged must both be leaves, or both branches.
        require!(
            depths.len() == 1,
            "the children of branch {id} differ in depth"
        );

        let depth = depths.first().map_or(0, |depth| depth + 1);
        Ok(Subtree { entries, depth })
    }
}

/// An entry of a leaf, or a child of a branch.
struct Element<'a> {
    key: &'a [u8],
    value: &'a [u8],
    is_bucket: bool,
    child: usize,
}

fn is_ascending(elements: &[Element<'_>]) -> bool {
    elements.windows(2).all(|pair| pair[0].key < pair[1].key)
}

/// Whether a page is a leaf, and its elements.
fn parse_elements(page: &[u8]) -> CheckResult<(bool, Vec<Element<'_>>)> {
    let kind = read_field(page, PAGE_KIND)?;
    let count = read_field(page, PAGE_ELEMENT_COUNT)?;
    require!(
        kind == BRANCH || kind == LEAF,
        "neither a leaf nor a branch"
    );
    // bbolt panics if it has to write a page with this many elements.
    require!(count < COUNT_OVERFLOW, "too many elements");
    let is_leaf = kind == LEAF;

    let mut elements = Vec::new();
    let mut data_end = PAGE_HEADER_BYTES + ELEMENT_BYTES * count;
    for offset in (PAGE_HEADER_BYTES..data_end).step_by(ELEMENT_BYTES) {
        // A leaf element has four `u32` fields. A branch element has two, and then a page ID.
        let field = |index: usize| read_le(page, offset + 4 * index, 4);
        let (flags, key_offset, key_bytes, value_bytes, child) = if is_leaf {
            (field(0)?, field(1)?, field(2)?, field(3)?, 0)
        } else {
            (
                0,
                field(0)?,
                field(1)?,
                0,
                read_le(page, offset + 8, PAGE_ID_BYTES)?,
            )
        };

        require!(flags <= BUCKET_FLAG, "unknown flags");
        require!(
            (1..=KEY_BYTES_MAX).contains(&key_bytes),
            "a key of {key_bytes} bytes"
        );
        require!(offset + key_offset >= data_end, "elements overlap");

        data_end = offset + key_offset + key_bytes + value_bytes;
        elements.push(Element {
            key: read_bytes(page, offset + key_offset, key_bytes)?,
            value: read_bytes(page, offset + key_offset + key_bytes, value_bytes)?,
            is_bucket: flags == BUCKET_FLAG,
            child,
        });
    }

    require!(is_ascending(&elements), "keys are out of order");
    Ok((is_leaf, elements))
}
