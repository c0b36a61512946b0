//! Corrects a single flipped bit, which a checksum can locate.
//!
//! Other damage can look like one flipped bit, with a probability that grows with the length: 2 in
//! a million for 1 KiB of random bytes. So only segment headers, and records that are short enough
//! to be a vote, are corrected. A longer record is an entry, of which the store or other members
//! have a copy.

use crc32c::crc32c;

use crate::bit_flip::{self, CRC32C, flip};
use crate::format::{
    HEADER_BLOCK_BYTES, MAGIC, MAX_STATE_BYTES, RECORD_HEADER_BYTES, SegmentHeader,
    encoded_record_bytes, record_checksum, u32_at,
};
use crate::scan::ScannedRecord;

/// The size of the largest record that holds a vote or other Raft state. Longer ones are entries.
pub(crate) const SHORT_RECORD_BYTES: u32 = RECORD_HEADER_BYTES + MAX_STATE_BYTES as u32;

/// A record begins with its checksum and its payload length.
const CHECKSUM_BYTES: usize = 4;
const LENGTH_BYTES: usize = 4;
/// The bits of a record that contain its length.
const LENGTH_BITS: std::ops::Range<usize> = 8 * CHECKSUM_BYTES..8 * (CHECKSUM_BYTES + LENGTH_BYTES);

/// Corrects the record at the start of `bytes`, which are at `offset` in their segment. Returns
/// which byte has changed, or `None` if no single bit could be corrected. `seed` is the initial
/// value of that segment's checksums.
pub(crate) fn correct_record(bytes: &mut [u8], seed: u32, offset: u32) -> Option<usize> {
    let end = bytes.len().min(SHORT_RECORD_BYTES as usize);
    let bytes = &mut bytes[..end];
    let checksum_and_length = bytes.get(..CHECKSUM_BYTES + LENGTH_BYTES)?;
    let payload_bytes = u32_at(checksum_and_length, CHECKSUM_BYTES).min(SHORT_RECORD_BYTES);
    let flipped_bit = bytes
        .get(..encoded_record_bytes(payload_bytes) as usize)
        .and_then(|record| {
            let computed = record_checksum(seed, offset, &record[CHECKSUM_BYTES..]);
            locate_flipped_bit(record, computed)
        });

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
    // The magic bytes are followed by the checksum, which covers the rest of the block.
    let after_magic = &block[MAGIC.len()..];
    let computed = crc32c(&after_magic[CHECKSUM_BYTES..]);
    let flipped_bit = locate_flipped_bit(after_magic, computed).map(|bit| magic_bits + bit);

    // The checksum does not cover the magic bytes, so each of their bits is tried.
    flip_until_valid(block, (0..magic_bits).chain(flipped_bit), |block| {
        SegmentHeader::decode(block).is_ok_and(|header| header.encode() == block)
    })
}

/// The flipped bit that explains why the checksum in the first four `bytes` differs from
/// `computed`, the checksum of the rest. `None` if they match, or no single bit explains it.
fn locate_flipped_bit(bytes: &[u8], computed: u32) -> Option<usize> {
    // The syndrome has a 1 in each position in which the two checksums differ.
    let syndrome = u32_at(bytes, 0) ^ computed;
    if syndrome == 0 {
        return None;
    }
    if syndrome.is_power_of_two() {
        // The flipped bit is in the checksum itself.
        return Some(syndrome.trailing_zeros() as usize);
    }

    let bit_after_checksum = bit_flip::find(CRC32C, syndrome, bytes.len() - CHECKSUM_BYTES)?;
    Some(8 * CHECKSUM_BYTES + bit_after_checksum)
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
