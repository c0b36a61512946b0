//! The file format of bbolt, in which etcd stores its data: a B+ tree of buckets, each of them a B+
//! tree of entries.
//!
//! ```text
//! file   = meta page, meta page, then free pages, leaves and branches
//! page   = id u64, kind u16, count u16, overflow u32 (additional pages), elements, their data
//! meta   = magic u32, version u32, page size u32, flags u32, root bucket, freelist u64,
//!          pages u64, transaction u64, FNV-1a of all this u64
//! leaf   element = flags u32 (1: a bucket), position u32, key length u32, value length u32
//! branch element = position u32, key length u32, page u64
//! bucket = root page u64, sequence u64; if the root is 0, the only page follows
//! ```
//!
//! All numbers are little-endian, and positions count from their element.
//!
//! The meta page with the higher transaction ID is the current one. [`Reader`] trusts nothing in
//! the file: damage results in an error.

#[cfg(test)]
mod invariants;
mod read;
#[cfg(test)]
mod tests;
mod write;

pub use read::ReadAt;
pub(crate) use read::{BucketEntry, Reader, declared_size_bytes};
// A `BucketOutline` describes the leaves of a bucket, without their contents.
pub(crate) use write::{BucketOutline, FileLayout};

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
const PAGE_ID_BYTES: usize = 8;
/// Length of the header of a page.
const PAGE_HEADER_BYTES: usize = 16;
/// Length of an element of a leaf or branch.
const ELEMENT_BYTES: usize = 16;
/// Length of a meta page's contents before the checksum.
const META_BYTES: usize = 56;
/// Length of a bucket's root and sequence.
const BUCKET_HEADER_BYTES: usize = 16;
/// The flag of a leaf element whose value is a bucket.
const BUCKET_FLAG: u32 = 1;

// The kinds of pages.
const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x100_0000_01b3;

/// The 64-bit FNV-1a hash.
fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(FNV_OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME)
    })
}
