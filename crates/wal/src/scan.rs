//! Reads the records of a segment one after another, and searches for records after damage.

use std::io;

use crate::disk::DiskFile;
use crate::format::{
    HEADER_BLOCK_BYTES, Kind, RECORD_HEADER_BYTES, RecordHeader, checksum_ok, encoded_bytes,
    zeros_end,
};

/// How much is read at once.
const WINDOW_BYTES: u32 = 1 << 20;

/// A record and its payload.
#[derive(Debug)]
pub(crate) struct ScannedRecord<'a> {
    pub(crate) kind: Kind,
    pub(crate) durable: u32,
    pub(crate) sequence: u64,
    pub(crate) payload: &'a [u8],
}

impl ScannedRecord<'_> {
    /// The intact record at the start of `bytes`, which are at `offset` in their segment.
    pub(crate) fn parse(bytes: &[u8], seed: u32, offset: u32) -> Option<ScannedRecord<'_>> {
        let (fixed, rest) = bytes.split_first_chunk()?;
        let header = RecordHeader::parse(fixed).ok()?;
        let payload = rest.get(..header.payload_bytes as usize)?;
        let record = bytes.get(..encoded_bytes(header.payload_bytes) as usize)?;
        checksum_ok(seed, offset, record).then_some(ScannedRecord {
            kind: header.kind,
            durable: header.durable,
            sequence: header.sequence,
            payload,
        })
    }
}

/// What follows the last whole record of the last segment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Behind {
    /// Offset of an intact record which proves that the start of the search was durable.
    pub(crate) proof_offset: Option<u32>,
    /// Whether there is any whole record.
    pub(crate) has_records: bool,
    /// Whether there are only zeros up to [`zeros_end`].
    pub(crate) begins_with_zeros: bool,
    /// End of the last byte that is not zero, or the start of the search if there is none.
    pub(crate) nonzero_end: u32,
}

/// Reads a segment through a moving window.
pub(crate) struct Scanner<'a> {
    file: &'a dyn DiskFile,
    seed: u32,
    size: u32,
    window: Vec<u8>,
    window_start: u32,
}

impl<'a> Scanner<'a> {
    /// Scans a segment of `size` bytes, whose checksums start with `seed`.
    pub(crate) fn new(file: &'a dyn DiskFile, seed: u32, size: u32) -> Scanner<'a> {
        Scanner {
            file,
            seed,
            size,
            window: Vec::new(),
            window_start: 0,
        }
    }

    /// Bytes `offset..offset + count`, which must be within the segment.
    fn bytes(&mut self, offset: u32, count: u32) -> io::Result<&[u8]> {
        let window_end = self.window_start + self.window.len() as u32;
        if offset < self.window_start || offset + count > window_end {
            let fill = count.max(WINDOW_BYTES).min(self.size - offset);
            self.window.resize(fill as usize, 0);
            self.window_start = offset;
            if let Err(error) = self.file.read_exact_at(&mut self.window, u64::from(offset)) {
                self.window.clear();
                return Err(error);
            }
        }
        let at = (offset - self.window_start) as usize;
        Ok(&self.window[at..at + count as usize])
    }

    /// The record at `offset`; the inner error says why there is none.
    pub(crate) fn record(
        &mut self,
        offset: u32,
    ) -> io::Result<Result<ScannedRecord<'_>, &'static str>> {
        if offset + RECORD_HEADER_BYTES > self.size {
            return Ok(Err("the segment ends here"));
        }
        let mut fixed = [0; RECORD_HEADER_BYTES as usize];
        fixed.copy_from_slice(self.bytes(offset, RECORD_HEADER_BYTES)?);
        let header = match RecordHeader::parse(&fixed) {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        if header.payload_bytes > self.size - offset - RECORD_HEADER_BYTES {
            return Ok(Err("a record is longer than its segment"));
        }
        let seed = self.seed;
        let count = encoded_bytes(header.payload_bytes);
        let record = ScannedRecord::parse(self.bytes(offset, count)?, seed, offset);
        Ok(record.ok_or("the checksum of a record is wrong"))
    }

    /// Searches everything from `start`, where the record with the number `sequence` belongs, to
    /// the end of the segment.
    pub(crate) fn behind(&mut self, start: u32, sequence: u64) -> io::Result<Behind> {
        let first = self.bytes(start, zeros_end(start).min(self.size) - start)?;
        let mut behind = Behind {
            proof_offset: None,
            has_records: false,
            begins_with_zeros: nonzero_end(first).is_none(),
            nonzero_end: start,
        };
        let mut block_start = start;
        while block_start < self.size && behind.proof_offset.is_none() {
            let count = WINDOW_BYTES.min(self.size - block_start);
            let block = self.bytes(block_start, count)?;
            if let Some(end) = nonzero_end(block) {
                behind.nonzero_end = block_start + end;
                for offset in candidates(block, block_start, start, sequence) {
                    let Ok(found) = self.record(offset)? else {
                        continue;
                    };
                    behind.has_records = true;
                    if found.durable > start {
                        behind.proof_offset = Some(offset);
                        break;
                    }
                }
            }
            block_start += count;
        }
        Ok(behind)
    }
}

/// End of the last byte in `block` that is not zero. Compares pages first, because most of a
/// segment is zeros.
fn nonzero_end(block: &[u8]) -> Option<u32> {
    const PAGE: usize = 4096;
    let page = block
        .chunks(PAGE)
        .rposition(|page| *page != [0; PAGE][..page.len()])?;
    let last = block[page * PAGE..]
        .iter()
        .take(PAGE)
        .rposition(|byte| *byte != 0)?;
    Some((page * PAGE + last) as u32 + 1)
}

/// Offsets in `block` at which a record may start, if the one at `start` has the number `sequence`.
/// The old records of a recycled segment have lower numbers.
fn candidates(block: &[u8], block_start: u32, start: u32, sequence: u64) -> Vec<u32> {
    assert!(
        block_start.is_multiple_of(8) && start >= HEADER_BLOCK_BYTES,
        "records start at multiples of 8"
    );
    let fixed = RECORD_HEADER_BYTES as usize;
    let mut offsets = Vec::new();
    for at in (0..block.len()).step_by(8) {
        let offset = block_start + at as u32;
        match block.get(at..at + fixed) {
            Some(bytes) => {
                let mut array = [0; RECORD_HEADER_BYTES as usize];
                array.copy_from_slice(bytes);
                let possible =
                    sequence..=sequence + u64::from((offset - start) / RECORD_HEADER_BYTES);
                let fits = |header: RecordHeader| {
                    possible.contains(&header.sequence) && header.durable <= offset
                };
                if RecordHeader::parse(&array).is_ok_and(fits) {
                    offsets.push(offset);
                }
            }
            // The fixed part continues in the next block, so the whole record must be checked.
            None => offsets.push(offset),
        }
    }
    offsets
}
