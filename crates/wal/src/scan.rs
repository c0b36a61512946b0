//! Reads the records of a segment one after another, and searches for records after damage.

use std::io;

use crate::disk::DiskFile;
use crate::format::{
    HEADER_BLOCK_BYTES, RECORD_HEADER_BYTES, RecordHeader, RecordKind, encoded_record_bytes,
    is_checksum_valid, zeros_end,
};

/// How much is read at once.
const WINDOW_BYTES: u32 = 1 << 20;

/// A record and its payload.
#[derive(Debug)]
pub(crate) struct ScannedRecord<'a> {
    pub(crate) kind: RecordKind,
    /// The offset up to which the segment was durable when this record was written.
    pub(crate) durable: u32,
    pub(crate) sequence: u64,
    pub(crate) payload: &'a [u8],
}

impl ScannedRecord<'_> {
    /// The intact record at the start of `bytes`, which are at `offset` in their segment.
    pub(crate) fn parse(bytes: &[u8], seed: u32, offset: u32) -> Option<ScannedRecord<'_>> {
        let (header_bytes, rest) = bytes.split_first_chunk()?;
        let header = RecordHeader::parse(header_bytes).ok()?;
        let payload = rest.get(..header.payload_bytes as usize)?;
        let record = bytes.get(..encoded_record_bytes(header.payload_bytes) as usize)?;

        is_checksum_valid(seed, offset, record).then_some(ScannedRecord {
            kind: header.kind,
            durable: header.durable,
            sequence: header.sequence,
            payload,
        })
    }
}

/// What follows the last whole record of the last segment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TrailingData {
    /// Offset of an intact record which proves that the start of the search was durable.
    pub(crate) durability_proof_offset: Option<u32>,
    /// Whether there is any whole record.
    pub(crate) has_records: bool,
    /// Whether there are only zeros up to the next page boundary ([`zeros_end`]). The writer leaves
    /// such zeros after its last record.
    pub(crate) begins_with_zeros: bool,
    /// End of the last byte that is not zero, or the start of the search if there is none.
    pub(crate) nonzero_end: u32,
}

/// Reads a segment through a moving window.
pub(crate) struct SegmentScanner<'a> {
    file: &'a dyn DiskFile,
    seed: u32,
    size: u32,
    window: Vec<u8>,
    window_start: u32,
}

impl<'a> SegmentScanner<'a> {
    /// Scans a segment of `size` bytes, whose checksums start with `seed`.
    pub(crate) fn new(file: &'a dyn DiskFile, seed: u32, size: u32) -> SegmentScanner<'a> {
        SegmentScanner {
            file,
            seed,
            size,
            window: Vec::new(),
            window_start: 0,
        }
    }

    /// Bytes `offset..offset + count`, which must be within the segment.
    fn read_bytes(&mut self, offset: u32, count: u32) -> io::Result<&[u8]> {
        let window_end = self.window_start + self.window.len() as u32;
        if offset < self.window_start || offset + count > window_end {
            let window_bytes = count.max(WINDOW_BYTES).min(self.size - offset);
            self.window.resize(window_bytes as usize, 0);
            self.window_start = offset;
            if let Err(error) = self.file.read_exact_at(&mut self.window, u64::from(offset)) {
                self.window.clear();
                return Err(error);
            }
        }

        let relative_offset = (offset - self.window_start) as usize;
        Ok(&self.window[relative_offset..relative_offset + count as usize])
    }

    /// The record at `offset`; the inner error says why there is none.
    pub(crate) fn read_record(
        &mut self,
        offset: u32,
    ) -> io::Result<Result<ScannedRecord<'_>, &'static str>> {
        if offset + RECORD_HEADER_BYTES > self.size {
            return Ok(Err("the segment ends here"));
        }

        let mut header_bytes = [0; RECORD_HEADER_BYTES as usize];
        header_bytes.copy_from_slice(self.read_bytes(offset, RECORD_HEADER_BYTES)?);
        let header = match RecordHeader::parse(&header_bytes) {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if header.payload_bytes > self.size - offset - RECORD_HEADER_BYTES {
            return Ok(Err("a record is longer than its segment"));
        }

        let seed = self.seed;
        let count = encoded_record_bytes(header.payload_bytes);
        let record = ScannedRecord::parse(self.read_bytes(offset, count)?, seed, offset);
        Ok(record.ok_or("the checksum of a record is wrong"))
    }

    /// Searches everything from `start`, where the record with the number `sequence` belongs, to
    /// the end of the segment.
    pub(crate) fn scan_trailing(&mut self, start: u32, sequence: u64) -> io::Result<TrailingData> {
        let rest_of_page = self.read_bytes(start, zeros_end(start).min(self.size) - start)?;
        let mut trailing = TrailingData {
            durability_proof_offset: None,
            has_records: false,
            begins_with_zeros: nonzero_end(rest_of_page).is_none(),
            nonzero_end: start,
        };

        let mut block_start = start;
        while block_start < self.size && trailing.durability_proof_offset.is_none() {
            let count = WINDOW_BYTES.min(self.size - block_start);
            let block = self.read_bytes(block_start, count)?;
            if let Some(end) = nonzero_end(block) {
                trailing.nonzero_end = block_start + end;
                for offset in candidate_offsets(block, block_start, start, sequence) {
                    let Ok(record) = self.read_record(offset)? else {
                        continue;
                    };
                    trailing.has_records = true;
                    if record.durable > start {
                        trailing.durability_proof_offset = Some(offset);
                        break;
                    }
                }
            }
            block_start += count;
        }
        Ok(trailing)
    }
}

/// End of the last byte in `block` that is not zero. Compares pages first, because most of a
/// segment is zeros.
fn nonzero_end(block: &[u8]) -> Option<u32> {
    const PAGE_BYTES: usize = 4096;
    let page_index = block
        .chunks(PAGE_BYTES)
        .rposition(|page| *page != [0; PAGE_BYTES][..page.len()])?;
    let offset_in_page = block[page_index * PAGE_BYTES..]
        .iter()
        .take(PAGE_BYTES)
        .rposition(|byte| *byte != 0)?;
    Some((page_index * PAGE_BYTES + offset_in_page) as u32 + 1)
}

/// Offsets in `block` at which a record may start, if the one at `start` has the number `sequence`.
/// This excludes the old records in a reused segment file, because they have lower numbers.
fn candidate_offsets(block: &[u8], block_start: u32, start: u32, sequence: u64) -> Vec<u32> {
    assert!(
        block_start.is_multiple_of(8) && start >= HEADER_BLOCK_BYTES,
        "records start at multiples of 8"
    );

    let header_len = RECORD_HEADER_BYTES as usize;
    let mut offsets = Vec::new();
    for relative_offset in (0..block.len()).step_by(8) {
        let offset = block_start + relative_offset as u32;
        match block.get(relative_offset..relative_offset + header_len) {
            Some(bytes) => {
                let mut header_bytes = [0; RECORD_HEADER_BYTES as usize];
                header_bytes.copy_from_slice(bytes);
                // Every record between `start` and here takes at least the size of a header.
                let possible_sequences =
                    sequence..=sequence + u64::from((offset - start) / RECORD_HEADER_BYTES);
                if let Ok(header) = RecordHeader::parse(&header_bytes)
                    && possible_sequences.contains(&header.sequence)
                    && header.durable <= offset
                {
                    offsets.push(offset);
                }
            }
            // The header continues in the next block, so this offset cannot be ruled out here.
            None => offsets.push(offset),
        }
    }
    offsets
}
