//! A sum over all entries of an index. It tells whether sled and the manifest describe the same
//! state.
//!
//! The index maps keys to the locations of their values. It is kept in sled, and a second time in
//! the *manifest*, a log of its changes.

use super::slot::{Extent, Location};

/// The wrapping sum of the hashes of all entries, and thus independent of the order of the writes.
/// Digests are stored on disk, so the hash function must never change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct IndexDigest(pub(super) u64);

impl IndexDigest {
    /// Updates the digest for a key whose location changes; `None` stands for no entry.
    pub(super) fn replace(&mut self, key: &[u8], old: Option<Location>, new: Option<Location>) {
        let key_crc = crc32c::crc32c(key);
        let entry_hash = |location: Option<Location>| {
            location.map_or(0, |location| hash_entry(key_crc, location.to_packed()))
        };
        self.0 = self
            .0
            .wrapping_sub(entry_hash(old))
            .wrapping_add(entry_hash(new));
    }
}

/// `extent` is the entry's location, packed into three numbers by `Location::to_packed`.
fn hash_entry(key_crc: u32, extent: Extent) -> u64 {
    let concat_u32 = |high: u32, low: u32| u64::from(high) << 32 | u64::from(low);
    splitmix64(
        splitmix64(concat_u32(key_crc, extent.bytes)) ^ concat_u32(extent.file, extent.offset),
    )
}

/// One step of the SplitMix64 generator, used as a hash function.
fn splitmix64(number: u64) -> u64 {
    let mut x = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
