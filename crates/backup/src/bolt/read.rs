//! Reads a database. Every number in it is checked before it is used.

use std::{fs::File, io, os::unix::fs::FileExt};

use bytes::{Buf, Bytes};

use super::{
    BRANCH, BUCKET_BYTES, ELEMENT_BYTES, HEAD_BYTES, IS_BUCKET, LEAF, MAGIC, META, META_BYTES,
    VERSION, fnv,
};
use crate::error::BackupError;

/// The page sizes of the machines that etcd runs on.
const PAGE_SIZES: [u64; 5] = [4096, 8192, 16_384, 32_768, 65_536];

const fn damaged(what: &'static str) -> BackupError {
    BackupError::Damaged(what)
}

/// A file, or bytes in memory.
pub trait ReadAt {
    /// The length in bytes.
    ///
    /// # Errors
    /// If it cannot be determined.
    fn length(&self) -> io::Result<u64>;
    /// Fills the buffer with what begins at this position.
    ///
    /// # Errors
    /// If there is less.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()>;
}

impl ReadAt for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        self.read_exact_at(buffer, at)
    }
}

impl ReadAt for &[u8] {
    fn length(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        let from = usize::try_from(at).ok().and_then(|at| self.get(at..));
        let found = from.and_then(|from| from.get(..buffer.len()));
        buffer.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// An opened database.
#[derive(Debug)]
pub(crate) struct Reader<F> {
    file: F,
    page_bytes: u64,
    pages: u64,
    root: u64,
}

/// An entry of a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BucketEntry {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    is_bucket: bool,
}

/// The contents of a valid meta page.
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    /// The later one of the valid meta pages.
    fn find(file: &impl ReadAt) -> Result<Meta, BackupError> {
        let mut page = [0; HEAD_BYTES + META_BYTES + 8];
        let mut metas = Vec::new();
        // The second page is at an unknown place if the first one is damaged.
        for at in std::iter::once(0).chain(PAGE_SIZES) {
            if file.read_at(&mut page, at).is_ok()
                && let Some(meta) = Meta::parse(&page)
                && PAGE_SIZES.contains(&meta.page_bytes)
                && (at == 0 || at == meta.page_bytes)
            {
                metas.push(meta);
            }
        }
        let meta = metas.into_iter().max_by_key(|meta| meta.transaction);
        meta.ok_or(BackupError::Foreign)
    }

    fn parse(page: &[u8]) -> Option<Meta> {
        let (mut head, mut meta) = page.split_at_checked(HEAD_BYTES)?;
        head.advance(8);
        let checked = meta.get(..META_BYTES)?;
        let hash = meta.get(META_BYTES..META_BYTES + 8)?;
        let is_valid = head.get_u16_le() & META != 0
            && meta.get_u32_le() == MAGIC
            && meta.get_u32_le() == VERSION
            && hash == fnv(checked).to_le_bytes();
        let page_bytes = u64::from(meta.get_u32_le());
        meta.advance(4);
        let root = meta.get_u64_le();
        // The sequence of the root, and the list of free pages.
        meta.advance(16);
        is_valid.then(|| Meta {
            page_bytes,
            root,
            pages: meta.get_u64_le(),
            transaction: meta.get_u64_le(),
        })
    }
}

/// The length of the pages in use, according to the beginning of a database.
pub(crate) fn announced_bytes(beginning: &[u8]) -> Result<u64, BackupError> {
    Meta::find(&beginning).map(|meta| meta.pages.saturating_mul(meta.page_bytes))
}

impl<F: ReadAt> Reader<F> {
    /// Opens a database.
    ///
    /// # Errors
    /// [`BackupError::Foreign`] if it is not one.
    pub(crate) fn open(file: F) -> Result<Reader<F>, BackupError> {
        let meta = Meta::find(&file)?;
        if file.length()? / meta.page_bytes < meta.pages {
            return Err(damaged("it is truncated"));
        }
        Ok(Reader {
            file,
            page_bytes: meta.page_bytes,
            pages: meta.pages,
            root: meta.root,
        })
    }

    /// Length of the pages in use.
    pub(crate) fn bytes(&self) -> u64 {
        self.pages * self.page_bytes
    }

    /// The file.
    pub(crate) fn file(&self) -> &F {
        &self.file
    }

    /// All buckets; their keys are their names.
    pub(crate) fn buckets(&self) -> Entries<'_, F> {
        Entries::new(self, Next::Page(self.root))
    }

    /// The entries of one of the [`Reader::buckets`], in the order of their keys.
    ///
    /// # Errors
    /// [`BackupError::Damaged`].
    pub(crate) fn entries(&self, bucket: &BucketEntry) -> Result<Entries<'_, F>, BackupError> {
        let head = bucket.value.get(..8).filter(|_| bucket.is_bucket);
        let root = head
            .and_then(|head| head.first_chunk())
            .map(|root| u64::from_le_bytes(*root));
        let first = match root.ok_or(damaged("one of its buckets has no root"))? {
            0 => Next::Inline(
                bucket
                    .value
                    .get(BUCKET_BYTES..)
                    .map(|page| bucket.value.slice_ref(page)),
            ),
            root => Next::Page(root),
        };
        Ok(Entries::new(self, first))
    }

    /// The page with this number, including its overflow.
    fn page(&self, id: u64) -> Result<Bytes, BackupError> {
        let mut head = [0; HEAD_BYTES];
        if id >= self.pages {
            return Err(damaged("a page is outside the file"));
        }
        self.file.read_at(&mut head, id * self.page_bytes)?;
        let mut fields = &head[..];
        let own = fields.get_u64_le();
        fields.advance(4);
        let length = u64::from(fields.get_u32_le()) + 1;
        if own != id || length > self.pages - id {
            return Err(damaged("a page is in the wrong place"));
        }
        let mut page = vec![0; (length * self.page_bytes) as usize];
        self.file.read_at(&mut page, id * self.page_bytes)?;
        Ok(page.into())
    }
}

/// A page to visit.
enum Next {
    Page(u64),
    /// The only page of a small bucket, which is a part of its entry.
    Inline(Option<Bytes>),
}

/// A page that is being read.
struct Visited {
    page: Bytes,
    kind: u16,
    count: usize,
    at: usize,
}

/// The entries of a bucket. Ends at the first error.
pub(crate) struct Entries<'a, F> {
    reader: &'a Reader<F>,
    first: Option<Next>,
    /// The pages from the root to the current leaf.
    path: Vec<Visited>,
    /// Length of the pages read. Exceeding the database's size means that the pages form a cycle.
    visited_bytes: u64,
    last: Option<Bytes>,
}

impl<'a, F: ReadAt> Entries<'a, F> {
    fn new(reader: &'a Reader<F>, first: Next) -> Entries<'a, F> {
        Entries {
            reader,
            first: Some(first),
            path: Vec::new(),
            visited_bytes: 0,
            last: None,
        }
    }

    /// Length of the pages read so far.
    pub(crate) fn visited_bytes(&self) -> u64 {
        self.visited_bytes
    }

    fn visit(&mut self, next: Next) -> Result<(), BackupError> {
        let page = match next {
            Next::Page(id) => self.reader.page(id)?,
            Next::Inline(page) => page.unwrap_or_default(),
        };
        self.visited_bytes += page.len() as u64;
        if self.visited_bytes > self.reader.bytes() {
            return Err(damaged("its pages overlap"));
        }
        let mut head = page.get(8..12).ok_or(damaged("a page is too short"))?;
        let kind = head.get_u16_le();
        let count = usize::from(head.get_u16_le());
        if kind != LEAF && kind != BRANCH {
            return Err(damaged("a page has the wrong kind"));
        }
        self.path.push(Visited {
            page,
            kind,
            count,
            at: 0,
        });
        Ok(())
    }

    fn step(&mut self) -> Result<Option<BucketEntry>, BackupError> {
        if let Some(first) = self.first.take() {
            self.visit(first)?;
        }
        while let Some(visited) = self.path.last_mut() {
            if visited.at == visited.count {
                self.path.pop();
                continue;
            }
            let at = visited.at;
            visited.at += 1;
            if visited.kind == BRANCH {
                let mut element = element(&visited.page, at)?;
                element.advance(8);
                let child = element.get_u64_le();
                self.visit(Next::Page(child))?;
                continue;
            }
            let entry = entry(&visited.page, at)?;
            if self.last.as_ref().is_some_and(|last| *last >= entry.key) {
                return Err(damaged("its keys are out of order"));
            }
            self.last = Some(entry.key.clone());
            return Ok(Some(entry));
        }
        Ok(None)
    }
}

impl<F: ReadAt> Iterator for Entries<'_, F> {
    type Item = Result<BucketEntry, BackupError>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if step.is_err() {
            self.path.clear();
        }
        step.transpose()
    }
}

fn element(page: &Bytes, at: usize) -> Result<&[u8], BackupError> {
    let from = HEAD_BYTES + at * ELEMENT_BYTES;
    let element = page.get(from..from + ELEMENT_BYTES);
    element.ok_or(damaged("a page has more elements than fit"))
}

fn entry(page: &Bytes, at: usize) -> Result<BucketEntry, BackupError> {
    let mut element = element(page, at)?;
    let flags = element.get_u32_le();
    let mut number = || element.get_u32_le() as usize;
    let position = number();
    let key = number();
    let value = number();
    let from = HEAD_BYTES + at * ELEMENT_BYTES + position;
    if from + key + value > page.len() {
        return Err(damaged("an entry is longer than its page"));
    }
    Ok(BucketEntry {
        key: page.slice(from..from + key),
        value: page.slice(from + key..from + key + value),
        is_bucket: flags & IS_BUCKET != 0,
    })
}
