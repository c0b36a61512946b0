//! The format on disk: records and segment headers.
//!
//! A segment is a file whose size never changes: one header block of 4096 bytes, then records at
//! multiples of eight, then zeros. A recycled segment reuses the file of a purged one. There the
//! zeros may end at [`zeros_end`], and old records follow. All numbers are little-endian. A record:
//!
//! ```text
//! 0   crc      u32  CRC32C over log id, segment number, own offset, and everything from `length`
//!                   to the padding
//! 4   length   u32  payload bytes
//! 8   kind     u8
//! 9   magic    3 constant bytes, which are cheap to search for after damage
//! 12  durable  u32  everything in this segment before this offset was durable when the record was
//!                   written
//! 16  sequence u64  number of the record in the log, without gaps
//! 24  payload, zero-padded to a multiple of eight
//! ```
//!
//! A record is valid only where it was written: leftovers of another log, segment or offset in a
//! reused block fail the checksum. `durable` distinguishes a torn write from damage: an invalid
//! record before that offset had been synced, so it is damaged. See [`crate::recovery`].

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};

use crate::types::Position;

/// Newest format version that this program reads, and the one that it writes.
pub(crate) const FORMAT_VERSION: u32 = 1;
/// Size of the block at the start of a segment.
pub(crate) const HEADER_BLOCK_BYTES: u32 = 4096;
/// Size of a block of the file system, and of a page of its cache.
pub(crate) const PAGE_BYTES: u32 = 4096;
/// Size of a record without its payload.
pub(crate) const RECORD_HEADER_BYTES: u32 = 24;
/// Size of the position at the start of an entry's payload.
pub(crate) const ENTRY_PREFIX_BYTES: u32 = 16;

/// Largest vote or committed mark in bytes: both must fit into the header block of a segment. The
/// committed mark is the caller's record of how far the log is committed.
pub const MAX_STATE_BYTES: usize = 1024;
/// The largest index of an entry, and the largest sequence number of the first record of a segment.
/// It is low enough that no record of a segment can overflow 64 bits. At a million records per
/// second, a log gets there after 146,000 years.
pub(crate) const INDEX_OR_SEQUENCE_MAX: u64 = 1 << 62;
/// The largest number of a segment. `u32::MAX` is excluded because it has no successor.
pub(crate) const SEGMENT_NUMBER_MAX: u32 = u32::MAX - 1;

/// The first bytes of a segment.
pub(crate) const MAGIC: [u8; 8] = *b"QrtWal\r\n";
const RECORD_MAGIC: [u8; 3] = *b"qWr";

/// The kind of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RecordKind {
    Entry = 1,
    Vote = 2,
    Committed = 3,
    Truncate = 4,
    Purge = 5,
    /// A durability mark: it has no payload, only its `durable` field matters.
    Durable = 6,
}

impl RecordKind {
    fn from_byte(byte: u8) -> Option<RecordKind> {
        Some(match byte {
            1 => RecordKind::Entry,
            2 => RecordKind::Vote,
            3 => RecordKind::Committed,
            4 => RecordKind::Truncate,
            5 => RecordKind::Purge,
            6 => RecordKind::Durable,
            _ => return None,
        })
    }
}

/// Size on disk of a record with this payload.
pub(crate) fn encoded_record_bytes(payload_bytes: u32) -> u32 {
    RECORD_HEADER_BYTES + payload_bytes.next_multiple_of(8)
}

/// Payload size of a record that contains an entry.
pub(crate) fn entry_payload_bytes(entry_bytes: usize) -> u32 {
    ENTRY_PREFIX_BYTES + entry_bytes as u32
}

/// The first page boundary after `end`. If the records end at `end`, the writer guarantees zeros
/// from there to this boundary, unless the segment ends first.
pub(crate) fn zeros_end(end: u32) -> u32 {
    (end + 1).next_multiple_of(PAGE_BYTES)
}

/// Initial value of the checksums in a segment. It differs for every segment of every log.
pub(crate) fn segment_checksum_seed(log_id: u64, segment: u32) -> u32 {
    crc32c_append(crc32c(&log_id.to_le_bytes()), &segment.to_le_bytes())
}

/// The fixed part of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) crc: u32,
    pub(crate) payload_bytes: u32,
    pub(crate) kind: RecordKind,
    /// The offset up to which the segment was synced when the record was written.
    pub(crate) durable: u32,
    pub(crate) sequence: u64,
}

impl RecordHeader {
    /// Parses the fixed part. An error says why no record can start with these bytes.
    pub(crate) fn parse(
        bytes: &[u8; RECORD_HEADER_BYTES as usize],
    ) -> Result<RecordHeader, &'static str> {
        if bytes[9..12] != RECORD_MAGIC {
            return Err("no record starts here");
        }

        let kind = RecordKind::from_byte(bytes[8]).ok_or("unknown record kind")?;
        Ok(RecordHeader {
            crc: u32_at(bytes, 0),
            payload_bytes: u32_at(bytes, 4),
            kind,
            durable: u32_at(bytes, 12),
            sequence: u64_at(bytes, 16),
        })
    }
}

/// Whether a part of a payload looks like the start of a record. Clients choose these bytes, and
/// could forge a record that becomes valid when the file is recycled as a later segment.
pub(crate) fn contains_fake_record(payload: &[u8]) -> bool {
    let (words, _) = payload.as_chunks::<8>();
    // Records are aligned, so the kind and the magic bytes always start a word of eight bytes.
    words
        .iter()
        .any(|word| word[1..4] == RECORD_MAGIC && RecordKind::from_byte(word[0]).is_some())
}

/// Verifies the checksum of a whole record (fixed part, payload, padding) at `offset`.
pub(crate) fn is_checksum_valid(seed: u32, offset: u32, record: &[u8]) -> bool {
    record.len() >= RECORD_HEADER_BYTES as usize
        && u32_at(record, 0) == record_checksum(seed, offset, &record[4..])
}

/// The checksum of a record at `offset`, from all its other bytes.
pub(crate) fn record_checksum(seed: u32, offset: u32, rest: &[u8]) -> u32 {
    crc32c_append(crc32c_append(seed, &offset.to_le_bytes()), rest)
}

/// Where a record is written, and its position in the log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RecordPlacement {
    /// The result of `segment_checksum_seed` for the segment.
    pub(crate) seed: u32,
    pub(crate) offset: u32,
    /// The offset up to which the segment is synced.
    pub(crate) durable: u32,
    pub(crate) sequence: u64,
}

/// Appends a record to `buffer`. Its payload is the concatenation of `parts`.
pub(crate) fn encode_record(
    buffer: &mut Vec<u8>,
    placement: RecordPlacement,
    kind: RecordKind,
    parts: &[&[u8]],
) {
    let start = buffer.len();
    let payload_bytes: usize = parts.iter().map(|part| part.len()).sum();

    // A placeholder for the checksum, which is computed last.
    buffer.extend_from_slice(&[0; 4]);
    buffer.extend_from_slice(&(payload_bytes as u32).to_le_bytes());
    buffer.push(kind as u8);
    buffer.extend_from_slice(&RECORD_MAGIC);
    buffer.extend_from_slice(&placement.durable.to_le_bytes());
    buffer.extend_from_slice(&placement.sequence.to_le_bytes());

    for part in parts {
        buffer.extend_from_slice(part);
    }
    buffer.resize(
        start + encoded_record_bytes(payload_bytes as u32) as usize,
        0,
    );

    let crc = record_checksum(placement.seed, placement.offset, &buffer[start + 4..]);
    buffer[start..start + 4].copy_from_slice(&crc.to_le_bytes());
}

/// Encodes a position for a payload.
pub(crate) fn encode_position(position: Position) -> [u8; 16] {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&position.term.to_le_bytes());
    bytes[8..].copy_from_slice(&position.index.to_le_bytes());
    bytes
}

/// Reads the position at the start of a payload. `None` if the payload is too short or the index
/// exceeds [`INDEX_OR_SEQUENCE_MAX`].
pub(crate) fn decode_position(payload: &[u8]) -> Option<Position> {
    let bytes = payload.get(..16)?;
    let position = Position {
        term: u64_at(bytes, 0),
        index: u64_at(bytes, 8),
    };
    (position.index <= INDEX_OR_SEQUENCE_MAX).then_some(position)
}

/// The header of a segment, which describes the segment and the log before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    pub(crate) log_id: u64,
    pub(crate) segment: u32,
    pub(crate) segment_bytes: u32,
    /// The offset at which the records of the previous segment end; 0 for the first segment, and
    /// for one that a repair has written.
    pub(crate) previous_end: u32,
    pub(crate) state: LogState,
    /// Whether the file was another segment before. Earlier releases ignore this, and treat the old
    /// records in the file as a torn write, which they overwrite with zeros.
    pub(crate) is_recycled: bool,
}

/// State of the log at the start of a segment. With it, older segments can be deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LogState {
    /// Sequence number of the next record.
    pub(crate) next_sequence: u64,
    /// The last entry, or `purged` if there is no entry.
    pub(crate) last: Option<Position>,
    /// The last entry that was purged.
    pub(crate) purged: Option<Position>,
    pub(crate) vote: Option<Bytes>,
    pub(crate) committed: Option<Bytes>,
}

/// Why a header block is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    Damaged(&'static str),
    NewerVersion(u32),
}

impl SegmentHeader {
    /// Encodes the header block. It has `MAGIC` in bytes 0..8, the checksum in 8..12, the format
    /// version in 12..16, and then the fields. In every format version, the checksum covers the
    /// whole rest of the block.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut block = Vec::with_capacity(HEADER_BLOCK_BYTES as usize);
        block.extend_from_slice(&MAGIC);
        // A placeholder for the checksum, which is computed last.
        block.extend_from_slice(&[0; 4]);
        block.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        block.extend_from_slice(&self.log_id.to_le_bytes());
        for number in [self.segment, self.segment_bytes, self.previous_end] {
            block.extend_from_slice(&number.to_le_bytes());
        }

        block.extend_from_slice(&self.state.next_sequence.to_le_bytes());
        // Each optional field has a byte that says whether it is present, followed by its value.
        for position in [self.state.last, self.state.purged] {
            block.push(u8::from(position.is_some()));
            block.extend_from_slice(&encode_position(position.unwrap_or(Position::new(0, 0))));
        }
        for bytes in [&self.state.vote, &self.state.committed] {
            block.push(u8::from(bytes.is_some()));
            let bytes = bytes.as_deref().unwrap_or_default();
            block.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
            block.extend_from_slice(bytes);
        }
        block.push(u8::from(self.is_recycled));

        assert!(
            block.len() <= HEADER_BLOCK_BYTES as usize,
            "vote and committed mark are bounded"
        );
        block.resize(HEADER_BLOCK_BYTES as usize, 0);

        let crc = crc32c(&block[12..]);
        block[8..12].copy_from_slice(&crc.to_le_bytes());
        block
    }

    /// Reads a header block.
    pub(crate) fn decode(block: &[u8]) -> Result<SegmentHeader, HeaderError> {
        if block.len() != HEADER_BLOCK_BYTES as usize || block[..8] != MAGIC {
            return Err(HeaderError::Damaged(
                "this is not the header of a log segment",
            ));
        }
        if u32_at(block, 8) != crc32c(&block[12..]) {
            return Err(HeaderError::Damaged(
                "the checksum of the segment's header is wrong",
            ));
        }

        match u32_at(block, 12) {
            FORMAT_VERSION => {}
            version if version > FORMAT_VERSION => return Err(HeaderError::NewerVersion(version)),
            _ => return Err(HeaderError::Damaged("unknown segment format")),
        }

        HeaderReader(&block[16..])
            .read_header()
            .ok_or(HeaderError::Damaged(
                "the segment's header cannot be decoded",
            ))
    }
}

/// Reads the fields of a header block one after another. Each method returns `None` if the bytes
/// are invalid. An optional field that is absent is `Some(None)`.
struct HeaderReader<'a>(&'a [u8]);

impl HeaderReader<'_> {
    fn read_header(&mut self) -> Option<SegmentHeader> {
        Some(SegmentHeader {
            log_id: self.read_u64()?,
            segment: self.read_u32()?,
            segment_bytes: self.read_u32()?,
            previous_end: self.read_u32()?,
            state: LogState {
                next_sequence: self.read_u64()?,
                last: self.read_optional_position()?,
                purged: self.read_optional_position()?,
                vote: self.read_optional_bytes()?,
                committed: self.read_optional_bytes()?,
            },
            is_recycled: self.read_bool()?,
        })
    }

    fn take(&mut self, count: usize) -> Option<&[u8]> {
        let (head, tail) = self.0.split_at_checked(count)?;
        self.0 = tail;
        Some(head)
    }

    fn read_bool(&mut self) -> Option<bool> {
        Some(self.take(1)?[0] == 1)
    }

    fn read_u32(&mut self) -> Option<u32> {
        Some(u32_at(self.take(4)?, 0))
    }

    fn read_u64(&mut self) -> Option<u64> {
        Some(u64_at(self.take(8)?, 0))
    }

    fn read_optional_position(&mut self) -> Option<Option<Position>> {
        let is_present = self.read_bool()?;
        let position = decode_position(self.take(16)?)?;
        Some(is_present.then_some(position))
    }

    fn read_optional_bytes(&mut self) -> Option<Option<Bytes>> {
        let is_present = self.read_bool()?;
        let count = self.read_u32()? as usize;
        if count > MAX_STATE_BYTES {
            return None;
        }
        let bytes = Bytes::copy_from_slice(self.take(count)?);
        Some(is_present.then_some(bytes))
    }
}

/// Reads a number. The caller has checked the length.
pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[offset..offset + 4]);
    u32::from_le_bytes(number)
}

/// Reads a number. The caller has checked the length.
fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[offset..offset + 8]);
    u64::from_le_bytes(number)
}

/// Sets the correct checksum in a header block.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn set_header_checksum(block: &mut [u8]) {
    let crc = crc32c(&block[12..]);
    block[8..12].copy_from_slice(&crc.to_le_bytes());
}

/// The payload size in the header of the record at the start of `bytes`; `None` if there is no
/// record.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn payload_bytes(bytes: &[u8]) -> Option<u32> {
    let header = RecordHeader::parse(bytes.first_chunk()?);
    header.ok().map(|header| header.payload_bytes)
}

/// Sets the correct checksum in a whole record.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn set_record_checksum(seed: u32, offset: u32, record: &mut [u8]) {
    let crc = record_checksum(seed, offset, &record[4..]);
    record[..4].copy_from_slice(&crc.to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_header() -> SegmentHeader {
        SegmentHeader {
            log_id: 7,
            segment: 3,
            segment_bytes: 1 << 16,
            previous_end: 5000,
            state: LogState {
                next_sequence: 99,
                last: Some(Position::new(4, 50)),
                purged: None,
                vote: Some(Bytes::from_static(b"vote")),
                committed: Some(Bytes::new()),
            },
            is_recycled: true,
        }
    }

    #[test]
    fn header_round_trips_and_bit_flips_are_detected() {
        let block = sample_header().encode();
        assert_eq!(SegmentHeader::decode(&block), Ok(sample_header()));

        for byte in 0..block.len() {
            let mut flipped = block.clone();
            flipped[byte] ^= 1 << (byte % 8);
            assert!(
                matches!(
                    SegmentHeader::decode(&flipped),
                    Err(HeaderError::Damaged(_))
                ),
                "byte {byte}"
            );
        }
    }

    #[test]
    fn newer_format_version_is_reported() {
        let mut block = sample_header().encode();
        block[12..16].copy_from_slice(&2u32.to_le_bytes());
        let crc = crc32c(&block[12..]);
        block[8..12].copy_from_slice(&crc.to_le_bytes());

        assert_eq!(
            SegmentHeader::decode(&block),
            Err(HeaderError::NewerVersion(2))
        );
    }

    #[test]
    fn the_largest_vote_and_committed_mark_fit() {
        let mut header = sample_header();
        header.state.vote = Some(vec![1; crate::MAX_STATE_BYTES].into());
        header.state.committed = Some(vec![2; crate::MAX_STATE_BYTES].into());
        assert_eq!(SegmentHeader::decode(&header.encode()), Ok(header));
    }

    #[test]
    fn record_checksum_covers_location_and_every_bit() {
        let placement = RecordPlacement {
            seed: segment_checksum_seed(7, 3),
            offset: 4096,
            durable: 4096,
            sequence: 1,
        };
        let mut record = Vec::new();
        encode_record(&mut record, placement, RecordKind::Vote, &[b"ab", b"c"]);

        assert_eq!(record.len() as u32, encoded_record_bytes(3));
        assert!(is_checksum_valid(placement.seed, 4096, &record));
        assert!(
            !is_checksum_valid(placement.seed, 4104, &record),
            "another offset"
        );
        assert!(
            !is_checksum_valid(segment_checksum_seed(7, 4), 4096, &record),
            "another segment"
        );
        assert!(
            !is_checksum_valid(segment_checksum_seed(8, 3), 4096, &record),
            "another log"
        );

        for bit in 0..record.len() * 8 {
            let mut flipped = record.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(
                !is_checksum_valid(placement.seed, 4096, &flipped),
                "bit {bit}"
            );
        }
    }
}
