//! Finds the intact records in the segments of a log, one segment at a time.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

use super::trace::Trace;
use crate::correction::{correct_header, correct_record};
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::format::{
    FORMAT_VERSION, HEADER_BLOCK_BYTES, HeaderError, PAGE_BYTES, RECORD_HEADER_BYTES,
    SegmentHeader, encoded_bytes, segment_seed,
};
use crate::names::file_name;
use crate::options::MAX_SEGMENT_BYTES;
use crate::scan::ScannedRecord;
use crate::watermark::{LOST_END, Watermark};

/// What follows the last intact record of a segment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Tail {
    /// Nothing.
    Clean,
    /// Bytes that `recovery` treats as a torn write.
    Torn,
    /// The end of the segment is missing or unreadable.
    #[default]
    Lost,
}

/// The right value of a byte.
pub(super) struct Correction {
    pub(super) segment: u32,
    pub(super) offset: usize,
    pub(super) byte: u8,
}

/// The records and the damage found in the segments read so far.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) log_id: u64,
    pub(super) trace: Trace,
    pub(super) files: BTreeMap<u32, Arc<dyn DiskFile>>,
    pub(super) corrections: Vec<Correction>,
    /// The damage that cannot be corrected.
    pub(super) damage: Vec<String>,
    pub(super) tail: Tail,
    /// The segment and the offset at which the last intact header or record ends.
    reached: Option<(u32, u32)>,
}

impl Inventory {
    pub(super) fn new(log_id: u64) -> Inventory {
        Inventory {
            log_id,
            ..Inventory::default()
        }
    }

    pub(super) fn note(&mut self, segment: u32, offset: u32, what: impl Display) {
        let name = file_name(segment);
        self.damage
            .push(format!("segment {name}, byte {offset}: {what}"));
    }

    /// Reads the next segment.
    pub(super) fn segment(
        &mut self,
        disk: &dyn Disk,
        number: u32,
        is_newest: bool,
    ) -> Result<(), OpenError> {
        self.tail = Tail::Lost;
        let (mut bytes, unreadable_end) = match self.load(disk, number) {
            Ok(loaded) => loaded,
            Err(error) => {
                self.note(number, 0, error);
                return Ok(());
            }
        };
        let size = self.header(number, &mut bytes)?;
        let is_complete = size.is_some_and(|size| bytes.len() >= size as usize);
        if size.is_some() && !is_complete {
            self.note(number, bytes.len() as u32, "the file ends too early");
        }
        let has_more = self.records(number, &mut bytes, is_newest);
        let Some(end) = self.reached_in(number).filter(|end| *end >= unreadable_end) else {
            return Ok(());
        };
        let next = &bytes[end as usize..bytes.len().min((end + RECORD_HEADER_BYTES) as usize)];
        let is_blank = !has_more && next.iter().all(|byte| *byte == 0);
        if is_blank && (is_complete || next.len() == RECORD_HEADER_BYTES as usize) {
            self.tail = Tail::Clean;
        } else if is_complete {
            self.tail = Tail::Torn;
        }
        Ok(())
    }

    /// After the last segment: notices an end that looks clean or torn, but was durable.
    pub(super) fn check_end(&mut self, watermark: Watermark) {
        if let Some((segment, end)) = self.reached
            && watermark.is_after(segment, end)
        {
            self.note(segment, end, LOST_END);
            self.tail = Tail::Lost;
        }
    }

    /// The contents of a segment, with zeros for the pages that cannot be read, and the end of the
    /// last of those.
    fn load(&mut self, disk: &dyn Disk, number: u32) -> io::Result<(Vec<u8>, u32)> {
        let file = disk.open(&file_name(number))?;
        let mut bytes = vec![0; file.size()?.min(MAX_SEGMENT_BYTES) as usize];
        let mut unreadable_end = 0;
        if file.read_exact_at(&mut bytes, 0).is_err() {
            let offsets = (0u32..).step_by(PAGE_BYTES as usize);
            for (page, offset) in bytes.chunks_mut(PAGE_BYTES as usize).zip(offsets) {
                if let Err(error) = file.read_exact_at(page, u64::from(offset)) {
                    if unreadable_end == 0 {
                        self.note(number, offset, error);
                    }
                    page.fill(0);
                    unreadable_end = offset + PAGE_BYTES;
                }
            }
        }
        self.files.insert(number, file);
        Ok((bytes, unreadable_end))
    }

    /// Replays the header if it is intact, and returns the size that the segment should have.
    fn header(&mut self, number: u32, bytes: &mut [u8]) -> Result<Option<u32>, OpenError> {
        if let Some(at) = correct_header(bytes) {
            self.corrected(number, bytes, at);
        }
        let header =
            match SegmentHeader::decode(&bytes[..bytes.len().min(HEADER_BLOCK_BYTES as usize)]) {
                Ok(header) if header.log_id == self.log_id && header.segment == number => header,
                Err(HeaderError::NewerVersion(found)) => {
                    return Err(OpenError::NewerVersion {
                        segment: file_name(number),
                        found,
                        supported: FORMAT_VERSION,
                    });
                }
                _ => {
                    self.note(
                        number,
                        0,
                        "the header is damaged, or belongs to another segment",
                    );
                    return Ok(None);
                }
            };
        if header.previous_end == 0 && self.reached.take().is_some() {
            self.note(
                number,
                0,
                "the segments before it are left from an interrupted repair",
            );
            self.trace = Trace::default();
        }
        let end = self.reached_in(number.wrapping_sub(1));
        let skipped = end.and_then(|end| header.previous_end.checked_sub(end));
        self.skip_to(header.state.next_sequence, skipped);
        self.trace.header(&header.state);
        self.reached = Some((number, HEADER_BLOCK_BYTES));
        Ok(Some(header.segment_bytes))
    }

    /// Replays the records. Returns whether some were left out, because they belong to a torn
    /// write.
    fn records(&mut self, number: u32, bytes: &mut [u8], is_newest: bool) -> bool {
        let seed = segment_seed(self.log_id, number);
        let mut offset = HEADER_BLOCK_BYTES;
        while let Some(rest) = bytes.get_mut(offset as usize..) {
            if let Some(record) = ScannedRecord::parse(rest, seed, offset) {
                self.skip_to(
                    record.sequence,
                    self.reached_in(number).map(|end| offset - end),
                );
                self.trace.record(number, offset, &record);
                offset += encoded_bytes(record.payload.len() as u32);
                self.reached = Some((number, offset));
            } else if let Some(at) = correct_record(rest, seed, offset) {
                self.corrected(number, bytes, offset as usize + at);
            } else {
                let mut later = records_from(bytes, seed, offset).peekable();
                let Some(&(next, _)) = later.peek() else {
                    break;
                };
                if is_newest && !later.any(|(_, record)| record.durable > offset) {
                    return true;
                }
                offset = next;
            }
        }
        false
    }

    fn reached_in(&self, number: u32) -> Option<u32> {
        self.reached
            .and_then(|(segment, end)| (segment == number).then_some(end))
    }

    fn skip_to(&mut self, sequence: u64, bytes: Option<u32>) {
        if self.trace.skip_to(sequence, bytes)
            && let Some((segment, end)) = self.reached
        {
            self.note(segment, end, "the next records are damaged or missing");
        }
    }

    fn corrected(&mut self, segment: u32, bytes: &[u8], offset: usize) {
        self.corrections.push(Correction {
            segment,
            offset,
            byte: bytes[offset],
        });
    }
}

/// All intact records of a segment from `start` on, with their offsets.
fn records_from(
    bytes: &[u8],
    seed: u32,
    start: u32,
) -> impl Iterator<Item = (u32, ScannedRecord<'_>)> {
    let offsets = (start..bytes.len() as u32).step_by(8);
    offsets.filter_map(move |at| Some((at, ScannedRecord::parse(&bytes[at as usize..], seed, at)?)))
}
