//! Corrects single wrong bits in a copy of sled's file, to recover data from a damaged store that
//! has no second copy of its index.
//!
//! sled stops reading at the first wrong checksum. A false correction does no harm, because the
//! store verifies every value that an index refers to.
//!
//! ```text
//! segment = checksum u32, 16 bytes, message*
//! message = checksum u32, kind u8, length varint, segment varint, page varint, body
//! ```
//!
//! The checksum of a message covers its body first, and then the rest of its header.

use std::{fs::File, io, os::unix::fs::FileExt, path::Path};

use bytes::Buf;
use kv_wal::bit_flip::{self, CRC32, flip};

const SEGMENT_BYTES: usize = 512 << 10;
const SEGMENT_HEADER_BYTES: usize = 20;
/// Maximum size of the header of a message. The header of a segment is smaller.
const HEADER_BYTES_MAX: usize = 32;
const CHECKSUM_BYTES: usize = 4;

pub(super) fn correct_file(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let bytes = file.metadata()?.len();
    for offset in (0..bytes).step_by(SEGMENT_BYTES) {
        let mut segment = vec![0; (bytes - offset).min(SEGMENT_BYTES as u64) as usize];
        file.read_exact_at(&mut segment, offset)?;
        correct_segment(&mut segment);
        file.write_all_at(&segment, offset)?;
    }
    Ok(())
}

fn correct_segment(segment: &mut [u8]) {
    let Some((header, mut rest)) = segment.split_at_mut_checked(SEGMENT_HEADER_BYTES) else {
        return;
    };

    correct_header(header, |mut header| {
        // sled stores the bitwise complement of the CRC of the remaining bytes.
        let stored_checksum = header.get_u32_le();
        (stored_checksum == !crc32fast::hash(header)).then_some(())
    });

    while let Some(end) = correct_message(rest) {
        rest = &mut rest[end..];
    }
}

/// Corrects the first message. Returns its end offset, or `None` if it stays invalid.
fn correct_message(bytes: &mut [u8]) -> Option<usize> {
    if let Some(end) = correct_header(bytes, valid_message_end) {
        return Some(end);
    }

    // No flip in the header made the message valid, so the wrong bit can only be in the body. The
    // checksum difference identifies it. The checksum covers the body first, so the position is
    // relative to the body.
    let SledMessage {
        body_start,
        end,
        checksum_difference,
    } = SledMessage::parse(bytes)?;
    let bit = bit_flip::find(CRC32, checksum_difference, end - CHECKSUM_BYTES)
        .filter(|bit| body_start + bit / 8 < end)?;
    flip(&mut bytes[body_start..], bit);
    Some(end)
}

/// The end offset of the first message, if its checksum matches.
fn valid_message_end(bytes: &[u8]) -> Option<usize> {
    let message = SledMessage::parse(bytes)?;
    (message.checksum_difference == 0).then_some(message.end)
}

/// Tries flipping each bit of the header until `verify` accepts the bytes, and returns its result.
/// The checksum cannot locate a wrong bit there, because the header determines what it covers.
fn correct_header<T>(bytes: &mut [u8], verify: impl Fn(&[u8]) -> Option<T>) -> Option<T> {
    if let Some(verified) = verify(bytes) {
        return Some(verified);
    }

    for bit in 0..8 * bytes.len().min(HEADER_BYTES_MAX) {
        flip(bytes, bit);
        if let Some(verified) = verify(bytes) {
            return Some(verified);
        }
        flip(bytes, bit);
    }
    None
}

struct SledMessage {
    body_start: usize,
    end: usize,
    /// The XOR of the stored and the computed checksum; 0 if the message is valid.
    checksum_difference: u32,
}

impl SledMessage {
    fn parse(bytes: &[u8]) -> Option<SledMessage> {
        let mut rest = bytes;
        let stored_checksum = rest.try_get_u32_le().ok()?;
        let _kind = rest.try_get_u8().ok()?;
        let length = usize::try_from(take_varint(&mut rest)?).ok()?;
        let _segment_number = take_varint(&mut rest)?;
        let _page_id = take_varint(&mut rest)?;
        let body_start = bytes.len() - rest.len();

        let mut checksum = crc32fast::Hasher::new();
        checksum.update(rest.get(..length)?);
        checksum.update(&bytes[CHECKSUM_BYTES..body_start]);
        Some(SledMessage {
            body_start,
            end: body_start + length,
            checksum_difference: stored_checksum ^ !checksum.finalize(),
        })
    }
}

/// Decodes a varint of sled. The constants are those of SQLite 4's encoding, except that the long
/// forms are little-endian: the first byte is either the number, or says how many bytes follow.
fn take_varint(input: &mut &[u8]) -> Option<u64> {
    let first = u64::from(input.try_get_u8().ok()?);
    Some(match first {
        ..241 => first,
        // One more byte, for 241 to 2287.
        241..249 => 240 + ((first - 241) << 8) + input.try_get_uint(1).ok()?,
        // Two more bytes, for 2288 to 67823.
        249 => 2288 + input.try_get_uint(2).ok()?,
        // Three to eight more bytes.
        250.. => input.try_get_uint_le(first as usize - 247).ok()?,
    })
}
