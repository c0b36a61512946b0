//! Checks everything that bbolt relies on in a database.
//!
//! bbolt's own check covers the use of pages and the order of keys. It passes files on which a
//! later write panics, so this adds what rebalancing, spilling and the freelist assume. It shares
//! no code and no constant with the writer or the reader, and `tests/system/etcdctl/backups.rs`
//! also runs it on files of etcd.

use std::collections::{BTreeMap, BTreeSet};

/// The entries of a bucket.
pub(crate) type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

type Checked<T> = Result<T, String>;

/// The freelist of a database that does not store one: all unused pages are free.
const NO_FREELIST: usize = usize::MAX;

macro_rules! require {
    ($holds:expr, $($finding:tt)+) => {
        let holds: bool = $holds;
        if !holds {
            return Err(format!($($finding)+));
        }
    };
}

/// The contents of a database whose buckets are not nested, or the first invariant that it breaks.
pub(crate) fn check(file: &[u8]) -> Checked<BTreeMap<String, Pairs>> {
    let meta = Meta::current(file)?;
    require!(
        meta.pages * meta.page_bytes <= file.len(),
        "the file is too short"
    );
    let mut pages = Pages {
        file,
        page_bytes: meta.page_bytes,
        count: meta.pages,
        used: [0, 1].into(),
    };
    if meta.freelist != NO_FREELIST {
        pages.freelist(meta.freelist)?;
    }
    let mut buckets = BTreeMap::new();
    for bucket in pages.tree(meta.root, true)?.entries {
        require!(bucket.is_bucket, "the root contains a value");
        let entries = pages.bucket(bucket.value)?;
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
    let is_complete = meta.freelist == NO_FREELIST || pages.used.len() == meta.pages;
    require!(is_complete, "a page is neither used nor free");
    Ok(buckets)
}

fn part(bytes: &[u8], at: usize, length: usize) -> Checked<&[u8]> {
    let found = bytes.get(at..).and_then(|rest| rest.get(..length));
    found.ok_or_else(|| "something reaches beyond its page".to_owned())
}

fn number(bytes: &[u8], at: usize, length: usize) -> Checked<usize> {
    let digits = part(bytes, at, length)?.iter().rev();
    Ok(digits.fold(0, |number, digit| number << 8 | usize::from(*digit)))
}

struct Meta {
    page_bytes: usize,
    root: usize,
    freelist: usize,
    pages: usize,
    transaction: usize,
}

impl Meta {
    /// The later of the two. Both must be valid, because the next transaction overwrites one of
    /// them.
    fn current(file: &[u8]) -> Checked<Meta> {
        let first = Meta::parse(file, 0)?;
        let second = Meta::parse(part(file, first.page_bytes, first.page_bytes)?, 1)?;
        require!(first.page_bytes == second.page_bytes, "two sizes of pages");
        Ok(std::cmp::max_by_key(second, first, |meta| meta.transaction))
    }

    fn parse(page: &[u8], id: usize) -> Checked<Meta> {
        require!(
            number(page, 0, 8)? == id && number(page, 8, 2)? == 4,
            "page {id} is no meta page"
        );
        let is_known = number(page, 16, 4)? == 0xED0C_DAED && number(page, 20, 4)? == 2;
        require!(is_known, "page {id} has another magic or version");
        let mut checksum = 14_695_981_039_346_656_037_u64;
        for byte in part(page, 16, 56)? {
            checksum = (checksum ^ u64::from(*byte)).wrapping_mul(1_099_511_628_211);
        }
        require!(
            part(page, 72, 8)? == checksum.to_le_bytes(),
            "page {id} has a wrong checksum"
        );
        Ok(Meta {
            page_bytes: number(page, 24, 4)?,
            root: number(page, 32, 8)?,
            freelist: number(page, 48, 8)?,
            pages: number(page, 56, 8)?,
            transaction: number(page, 64, 8)?,
        })
    }
}

struct Pages<'a> {
    file: &'a [u8],
    page_bytes: usize,
    count: usize,
    /// The pages that were found in a tree, or to be free.
    used: BTreeSet<usize>,
}

/// What is below a page.
struct Tree<'a> {
    entries: Vec<Element<'a>>,
    depth: usize,
}

impl<'a> Pages<'a> {
    /// bbolt panics if it frees a page twice.
    fn claim(&mut self, id: usize) -> Checked<()> {
        require!(id < self.count, "page {id} is beyond the last one");
        require!(self.used.insert(id), "page {id} has two uses");
        Ok(())
    }

    /// A page with its overflow.
    fn page(&mut self, id: usize) -> Checked<&'a [u8]> {
        self.claim(id)?;
        let at = id * self.page_bytes;
        require!(
            number(self.file, at, 8)? == id,
            "page {id} has another number"
        );
        let overflow = number(self.file, at + 12, 4)?;
        (1..=overflow).try_for_each(|more| self.claim(id + more))?;
        part(self.file, at, (1 + overflow) * self.page_bytes)
    }

    fn freelist(&mut self, id: usize) -> Checked<()> {
        let page = self.page(id)?;
        require!(number(page, 8, 2)? == 0x10, "page {id} is no freelist");
        let (count, first) = match number(page, 10, 2)? {
            0xFFFF => (number(page, 16, 8)?, 24),
            count => (count, 16),
        };
        (0..count).try_for_each(|at| self.claim(number(page, first + 8 * at, 8)?))
    }

    fn bucket(&mut self, value: &'a [u8]) -> Checked<Vec<Element<'a>>> {
        require!(value.len() >= 16, "a bucket without a header");
        match number(value, 0, 8)? {
            0 => {
                let (is_leaf, entries) = elements(&value[16..])?;
                require!(is_leaf, "an inline bucket is a branch");
                Ok(entries)
            }
            root => Ok(self.tree(root, true)?.entries),
        }
    }

    fn tree(&mut self, id: usize, is_root: bool) -> Checked<Tree<'a>> {
        let (is_leaf, own) =
            elements(self.page(id)?).map_err(|finding| format!("page {id}: {finding}"))?;
        if is_leaf {
            // A page finds itself in its branch by its first key.
            require!(is_root || !own.is_empty(), "page {id} is an empty leaf");
            return Ok(Tree {
                entries: own,
                depth: 0,
            });
        }
        // A page that becomes small is merged with a sibling.
        require!(own.len() >= 2, "branch {id} has fewer than two children");
        let mut entries = Vec::new();
        let mut depths = BTreeSet::new();
        for element in own {
            let child = self.tree(element.child, false)?;
            // With a smaller key, lookups would work, but a rewritten child would be added to its
            // branch a second time.
            let is_first = child.entries[0].key == element.key;
            require!(
                is_first,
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
        Ok(Tree { entries, depth })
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
fn elements(page: &[u8]) -> Checked<(bool, Vec<Element<'_>>)> {
    let kind = number(page, 8, 2)?;
    let count = number(page, 10, 2)?;
    require!(kind == 1 || kind == 2, "neither a leaf nor a branch");
    require!(count < 0xFFFF, "too many elements");
    let is_leaf = kind == 2;
    let mut elements = Vec::new();
    let mut taken = 16 + 16 * count;
    for at in (16..taken).step_by(16) {
        let field = |index: usize| number(page, at + 4 * index, 4);
        let (flags, position, key_bytes, value_bytes, child) = if is_leaf {
            (field(0)?, field(1)?, field(2)?, field(3)?, 0)
        } else {
            (0, field(0)?, field(1)?, 0, number(page, at + 8, 8)?)
        };
        require!(flags <= 1, "unknown flags");
        require!(
            (1..=32_768).contains(&key_bytes),
            "a key of {key_bytes} bytes"
        );
        require!(at + position >= taken, "elements overlap");
        taken = at + position + key_bytes + value_bytes;
        elements.push(Element {
            key: part(page, at + position, key_bytes)?,
            value: part(page, at + position + key_bytes, value_bytes)?,
            is_bucket: flags == 1,
            child,
        });
    }
    require!(is_ascending(&elements), "keys are out of order");
    Ok((is_leaf, elements))
}
