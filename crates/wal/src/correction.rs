//! Corrects one wrong bit, which a checksum can locate.
//!
//! Other damage can look like one wrong bit, with a probability that grows with the length: 2 in a
//! million for 1 KiB of random bytes. So only headers, and records that are short enough to be a
//! vote, are corrected. A longer record is an entry, which the store or other members have as well.

use crc32c::crc32c;

use crate::bit_flip::{self, CRC32C, flip};
use crate::format::{
    HEADER_BLOCK_BYTES, MAGIC, MAX_STATE_BYTES, RECORD_HEADER_BYTES, SegmentHeader, checksum,
    encoded_bytes, u32_at,
};
use crate::scan::ScannedRecord;

/// Records above this size are entries.
pub(crate) const SHORT_RECORD_BYTES: u32 = RECORD_HEADER_BYTES + MAX_STATE_BYTES as u32;

/// The bits of a record that contain its length.
const LENGTH_BITS: std::ops::Range<usize> = 32..64;

/// Corrects the record at the start of `bytes`, which are at `offset` in their segment. Returns
/// which byte has changed, or `None` if no single bit could be corrected. `seed` is the initial
/// value of that segment's checksums.
pub(crate) fn correct_record(bytes: &mut [u8], seed: u32, offset: u32) -> Option<usize> {
    let end = bytes.len().min(SHORT_RECORD_BYTES as usize);
    let bytes = &mut bytes[..end];
    // A record begins with its checksum and its length, four bytes each.
    let length = u32_at(bytes.get(..8)?, 4).min(SHORT_RECORD_BYTES);
    let flipped_bit = bytes
        .get(..encoded_bytes(length) as usize)
        .and_then(|record| locate_flipped_bit(record, checksum(seed, offset, &record[4..])));

    // A flipped bit in the length cannot be located, because the checksum was then computed from
    // the wrong number of bytes. So each bit of the length is tried.
    flip_until_valid(bytes, LENGTH_BITS.chain(flipped_bit), |bytes| {
        ScannedRecord::parse(bytes, seed, offset).is_some()
    })
}

/// Corrects the header at the start of a segment. Returns which byte has changed.
pub(crate) fn correct_header(segment: &mut [u8]) -> Option<usize> {
    let block = segment.get_mut(..HEADER_BLOCK_BYTES as usize)?;
    let magic_bits = 8 * MAGIC.len();
    let checksummed = &block[MAGIC.len()..];
    let flipped_bit =
        locate_flipped_bit(checksummed, crc32c(&checksummed[4..])).map(|bit| magic_bits + bit);

    // The checksum does not cover the magic bytes, so each of their bits is tried.
    flip_until_valid(block, (0..magic_bits).chain(flipped_bit), |block| {
        SegmentHeader::decode(block).is_ok_and(|header| header.encode() == block)
    })
}

/// The flipped bit that explains why the checksum in the first four `bytes` differs from
/// `computed`, the checksum of the rest. `None` if they match, or no single bit explains it.
fn locate_flipped_bit(bytes: &[u8], computed: u32) -> Option<usize> {
    let syndrome = u32_at(bytes, 0) ^ computed;
    if syndrome == 0 {
        return None;
    }
    if syndrome.is_power_of_two() {
        // The flipped bit is in the checksum itself.
        return Some(syndrome.trailing_zeros() as usize);
    }

    bit_flip::find(CRC32C, syndrome, bytes.len() - 4).map(|bit| 32 + bit)
}

/// Flips each of `bits` in turn, and keeps the first flip that makes `bytes` valid. Returns which
/// byte has changed.
fn flip_until_valid(
    bytes: &mut [u8],
    bits: impl Iterator<Item = usize>,
    is_valid: impl Fn(&[u8]) -> bool,
) -> Option<usize> {
    for bit in bits {
        flip(bytes, bit);
        if is_valid(bytes) {
            return Some(bit / 8);
        }
        flip(bytes, bit);
    }
    None
}
