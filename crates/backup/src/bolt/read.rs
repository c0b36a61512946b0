//! Reads a bbolt database. Every number in it is checked before it is used.

use std::{fs::File, io, os::unix::fs::FileExt};

use bytes::{Buf, Bytes};

use super::{
    BRANCH, BUCKET_FLAG, BUCKET_HEADER_BYTES, ELEMENT_BYTES, LEAF, MAGIC, META, META_BYTES,
    PAGE_HEADER_BYTES, PAGE_ID_BYTES, VERSION, fnv1a,
};
use crate::error::BackupError;

/// The page sizes of the machines that etcd runs on.
const PAGE_SIZES: [u64; 5] = [4096, 8192, 16_384, 32_768, 65_536];
const CHECKSUM_BYTES: usize = 8;
/// The root page ID of a bucket whose only page is stored in its entry.
const INLINE_ROOT: u64 = 0;

const fn damage_error(reason: &'static str) -> BackupError {
    BackupError::Damaged(reason)
}

/// A file, or bytes in memory.
pub trait ReadAt {
    /// The length in bytes.
    ///
    /// # Errors
    /// If it cannot be determined.
    fn length(&self) -> io::Result<u64>;
    /// Fills the buffer with the bytes at `offset`.
    ///
    /// # Errors
    /// If the data ends before the buffer is full.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl ReadAt for File {
    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

impl ReadAt for &[u8] {
    fn length(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let tail = usize::try_from(offset)
            .ok()
            .and_then(|offset| self.get(offset..));
        let bytes = tail.and_then(|tail| tail.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// An opened database.
#[derive(Debug)]
pub(crate) struct Reader<F> {
    file: F,
    page_bytes: u64,
    page_count: u64,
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
struct MetaPage {
    page_bytes: u64,
    root: u64,
    page_count: u64,
    transaction: u64,
}

impl MetaPage {
    /// The valid meta page with the higher transaction ID.
    fn find_latest(file: &impl ReadAt) -> Result<MetaPage, BackupError> {
        let mut page = [0; PAGE_HEADER_BYTES + META_BYTES + CHECKSUM_BYTES];
        let mut metas = Vec::new();
        // The offset of the second meta page is the page size, which is unknown if the first meta
        // page is damaged. So every possible page size is tried.
        for offset in std::iter::once(0).chain(PAGE_SIZES) {
            if file.read_at(&mut page, offset).is_ok()
                && let Some(meta) = MetaPage::parse(&page)
                && PAGE_SIZES.contains(&meta.page_bytes)
                && (offset == 0 || offset == meta.page_bytes)
            {
                metas.push(meta);
            }
        }

        let meta = metas.into_iter().max_by_key(|meta| meta.transaction);
        meta.ok_or(BackupError::Foreign)
    }

    fn parse(page: &[u8]) -> Option<MetaPage> {
        let (mut header, mut meta) = page.split_at_checked(PAGE_HEADER_BYTES)?;
        header.advance(PAGE_ID_BYTES);
        let checksummed = meta.get(..META_BYTES)?;
        let checksum = meta.get(META_BYTES..META_BYTES + CHECKSUM_BYTES)?;
        let is_valid = header.get_u16_le() & META != 0
            && meta.get_u32_le() == MAGIC
            && meta.get_u32_le() == VERSION
            && checksum == fnv1a(checksummed).to_le_bytes();

        let page_bytes = u64::from(meta.get_u32_le());
        // Skip the flags.
        meta.advance(4);
        let root = meta.get_u64_le();
        // Skip the sequence number of the root bucket, and the page ID of the freelist.
        meta.advance(16);
        is_valid.then(|| MetaPage {
            page_bytes,
            root,
            page_count: meta.get_u64_le(),
            transaction: meta.get_u64_le(),
        })
    }
}

/// The length of the pages in use, according to the beginning of a database.
pub(crate) fn declared_size_bytes(prefix: &[u8]) -> Result<u64, BackupError> {
    MetaPage::find_latest(&prefix).map(|meta| meta.page_count.saturating_mul(meta.page_bytes))
}

impl<F: ReadAt> Reader<F> {
    /// Opens a database.
    ///
    /// # Errors
    /// [`BackupError::Foreign`] if the file is not a bbolt database.
    pub(crate) fn open(file: F) -> Result<Reader<F>, BackupError> {
        let meta = MetaPage::find_latest(&file)?;
        if file.length()? / meta.page_bytes < meta.page_count {
            return Err(damage_error("it is truncated"));
        }

        Ok(Reader {
            file,
            page_bytes: meta.page_bytes,
            page_count: meta.page_count,
            root: meta.root,
        })
    }

    /// Length of the pages in use.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.page_count * self.page_bytes
    }

    /// The file.
    pub(crate) fn file(&self) -> &F {
        &self.file
    }

    /// All buckets; their keys are their names.
    pub(crate) fn buckets(&self) -> BucketEntries<'_, F> {
        BucketEntries::new(self, PageLocation::Page(self.root))
    }

    /// The entries of one of the [`Reader::buckets`], in the order of their keys.
    ///
    /// # Errors
    /// [`BackupError::Damaged`].
    pub(crate) fn entries(
        &self,
        bucket: &BucketEntry,
    ) -> Result<BucketEntries<'_, F>, BackupError> {
        let root = match bucket.value.first_chunk::<PAGE_ID_BYTES>() {
            Some(root) if bucket.is_bucket => u64::from_le_bytes(*root),
            _ => return Err(damage_error("one of its buckets has no root")),
        };

        let root_location = match root {
            INLINE_ROOT => PageLocation::Inline(
                bucket
                    .value
                    .get(BUCKET_HEADER_BYTES..)
                    .map(|page| bucket.value.slice_ref(page)),
            ),
            root => PageLocation::Page(root),
        };
        Ok(BucketEntries::new(self, root_location))
    }

    /// The page with this number, including its overflow.
    fn read_page(&self, id: u64) -> Result<Bytes, BackupError> {
        let mut header = [0; PAGE_HEADER_BYTES];
        if id >= self.page_count {
            return Err(damage_error("a page is outside the file"));
        }

        self.file.read_at(&mut header, id * self.page_bytes)?;
        let mut fields = &header[..];
        let stored_id = fields.get_u64_le();
        // Skip the kind and the count.
        fields.advance(4);
        let overflow_pages = u64::from(fields.get_u32_le());
        let length_pages = 1 + overflow_pages;
        if stored_id != id || length_pages > self.page_count - id {
            return Err(damage_error("a page is in the wrong place"));
        }

        let mut page = vec![0; (length_pages * self.page_bytes) as usize];
        self.file.read_at(&mut page, id * self.page_bytes)?;
        Ok(page.into())
    }
}

/// A page to visit.
enum PageLocation {
    Page(u64),
    /// The only page of a small bucket, which is a part of its entry. `None` if the entry is too
    /// short, which is reported when the page is read.
    Inline(Option<Bytes>),
}

/// A page that is being read.
struct PageCursor {
    page: Bytes,
    kind: u16,
    element_count: usize,
    next_index: usize,
}

/// The entries of a bucket. Ends at the first error.
pub(crate) struct BucketEntries<'a, F> {
    reader: &'a Reader<F>,
    unvisited_root: Option<PageLocation>,
    /// The pages from the root to the current leaf.
    path: Vec<PageCursor>,
    /// Length of the pages read. Exceeding the database's size means that the pages form a cycle.
    visited_bytes: u64,
    last_key: Option<Bytes>,
}

impl<'a, F: ReadAt> BucketEntries<'a, F> {
    fn new(reader: &'a Reader<F>, root: PageLocation) -> BucketEntries<'a, F> {
        BucketEntries {
            reader,
            unvisited_root: Some(root),
            path: Vec::new(),
            visited_bytes: 0,
            last_key: None,
        }
    }

    /// Length of the pages read so far.
    pub(crate) fn visited_bytes(&self) -> u64 {
        self.visited_bytes
    }

    fn descend(&mut self, location: PageLocation) -> Result<(), BackupError> {
        let page = match location {
            PageLocation::Page(id) => self.reader.read_page(id)?,
            PageLocation::Inline(page) => page.unwrap_or_default(),
        };
        self.visited_bytes += page.len() as u64;
        if self.visited_bytes > self.reader.size_bytes() {
            return Err(damage_error("its pages overlap"));
        }

        let kind_and_count = page.get(PAGE_ID_BYTES..PAGE_ID_BYTES + 2 * size_of::<u16>());
        let mut header = kind_and_count.ok_or(damage_error("a page is too short"))?;
        let kind = header.get_u16_le();
        let element_count = usize::from(header.get_u16_le());
        if kind != LEAF && kind != BRANCH {
            return Err(damage_error("a page has the wrong kind"));
        }

        self.path.push(PageCursor {
            page,
            kind,
            element_count,
            next_index: 0,
        });
        Ok(())
    }

    fn next_entry(&mut self) -> Result<Option<BucketEntry>, BackupError> {
        if let Some(root) = self.unvisited_root.take() {
            self.descend(root)?;
        }

        while let Some(cursor) = self.path.last_mut() {
            if cursor.next_index == cursor.element_count {
                self.path.pop();
                continue;
            }

            let index = cursor.next_index;
            cursor.next_index += 1;
            if cursor.kind == BRANCH {
                let mut element = element_bytes(&cursor.page, index)?;
                // Skip the position and the length of the key.
                element.advance(8);
                let child = element.get_u64_le();
                self.descend(PageLocation::Page(child))?;
                continue;
            }

            let entry = parse_leaf_entry(&cursor.page, index)?;
            if self
                .last_key
                .as_ref()
                .is_some_and(|last| *last >= entry.key)
            {
                return Err(damage_error("its keys are out of order"));
            }
            self.last_key = Some(entry.key.clone());
            return Ok(Some(entry));
        }
        Ok(None)
    }
}

impl<F: ReadAt> Iterator for BucketEntries<'_, F> {
    type Item = Result<BucketEntry, BackupError>;

    fn next(&mut self) -> Option<Self::Item> {
        let result = self.next_entry();
        if result.is_err() {
            self.path.clear();
        }
        result.transpose()
    }
}

fn element_bytes(page: &Bytes, index: usize) -> Result<&[u8], BackupError> {
    let start = PAGE_HEADER_BYTES + index * ELEMENT_BYTES;
    let element = page.get(start..start + ELEMENT_BYTES);
    element.ok_or(damage_error("a page has more elements than fit"))
}

fn parse_leaf_entry(page: &Bytes, index: usize) -> Result<BucketEntry, BackupError> {
    let mut element = element_bytes(page, index)?;
    let flags = element.get_u32_le();
    let mut read_u32 = || element.get_u32_le() as usize;
    let offset_from_element = read_u32();
    let key_bytes = read_u32();
    let value_bytes = read_u32();

    let start = PAGE_HEADER_BYTES + index * ELEMENT_BYTES + offset_from_element;
    if start + key_bytes + value_bytes > page.len() {
        return Err(damage_error("an entry is longer than its page"));
    }

    Ok(BucketEntry {
        key: page.slice(start..start + key_bytes),
        value: page.slice(start + key_bytes..start + key_bytes + value_bytes),
        is_bucket: flags & BUCKET_FLAG != 0,
    })
}
