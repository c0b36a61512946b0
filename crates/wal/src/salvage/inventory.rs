//! Finds the intact records in the segments of a log, one segment at a time.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

use super::partial_log::PartialLog;
use crate::correction::{correct_header, correct_record};
use crate::disk::{Disk, DiskFile};
use crate::error::OpenError;
use crate::format::{
    FORMAT_VERSION, HEADER_BLOCK_BYTES, HeaderError, PAGE_BYTES, RECORD_HEADER_BYTES,
    SegmentHeader, encoded_record_bytes, segment_checksum_seed,
};
use crate::names::file_name;
use crate::options::MAX_SEGMENT_BYTES;
use crate::scan::ScannedRecord;
use crate::watermark::{LOST_END_MESSAGE, Watermark};

/// The offset at which damage that concerns a whole segment is reported.
pub(super) const SEGMENT_START: u32 = 0;

/// What follows the last intact record of a segment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TailState {
    /// Nothing.
    Clean,
    /// Bytes that `recovery` treats as a torn write.
    Torn,
    /// The end of the segment is missing or unreadable.
    #[default]
    Lost,
}

/// The right value of a byte in which a checksum has located a single flipped bit.
pub(super) struct ByteCorrection {
    pub(super) segment: u32,
    pub(super) offset: usize,
    pub(super) byte: u8,
}

/// The records and the damage found in the segments read so far.
#[derive(Default)]
pub(super) struct Inventory {
    pub(super) log_id: u64,
    pub(super) log: PartialLog,
    pub(super) files: BTreeMap<u32, Arc<dyn DiskFile>>,
    pub(super) corrections: Vec<ByteCorrection>,
    /// The damage that cannot be corrected.
    pub(super) damage: Vec<String>,
    pub(super) tail: TailState,
    /// The segment and the offset at which the last intact header or record ends.
    intact_end: Option<(u32, u32)>,
}

impl Inventory {
    pub(super) fn new(log_id: u64) -> Inventory {
        Inventory {
            log_id,
            ..Inventory::default()
        }
    }

    pub(super) fn report_damage(&mut self, segment: u32, offset: u32, reason: impl Display) {
        let name = file_name(segment);
        self.damage
            .push(format!("segment {name}, byte {offset}: {reason}"));
    }

    /// Reads the next segment.
    pub(super) fn scan_segment(
        &mut self,
        disk: &dyn Disk,
        number: u32,
        is_newest: bool,
    ) -> Result<(), OpenError> {
        self.tail = TailState::Lost;
        let (mut bytes, unreadable_end) = match self.load_segment(disk, number) {
            Ok(loaded) => loaded,
            Err(error) => {
                self.report_damage(number, SEGMENT_START, error);
                return Ok(());
            }
        };

        let expected_size = self.replay_header(number, &mut bytes)?;
        let has_full_size = expected_size.is_some_and(|size| bytes.len() >= size as usize);
        if expected_size.is_some() && !has_full_size {
            self.report_damage(number, bytes.len() as u32, "the file ends too early");
        }
        let has_torn_records = self.replay_records(number, &mut bytes, is_newest);

        // Classify what follows the last intact record. The tail stays `Lost` if the segment has no
        // intact header or record, or if an unreadable page follows the last one.
        let Some(end) = self
            .intact_end_in(number)
            .filter(|end| *end >= unreadable_end)
        else {
            return Ok(());
        };
        let next_header_end = bytes.len().min((end + RECORD_HEADER_BYTES) as usize);
        let next_header = &bytes[end as usize..next_header_end];
        let is_blank = !has_torn_records && next_header.iter().all(|byte| *byte == 0);
        // Even in a shortened file, zeros in place of a whole header show that the records end.
        if is_blank && (has_full_size || next_header.len() == RECORD_HEADER_BYTES as usize) {
            self.tail = TailState::Clean;
        } else if has_full_size {
            self.tail = TailState::Torn;
        }
        Ok(())
    }

    /// Reports damage if the intact records end before the watermark, a separate file that records
    /// how far the log was durable. Call this after the last segment has been scanned.
    pub(super) fn check_watermark(&mut self, watermark: Watermark) {
        if let Some((segment, end)) = self.intact_end
            && watermark.is_after(segment, end)
        {
            self.report_damage(segment, end, LOST_END_MESSAGE);
            self.tail = TailState::Lost;
        }
    }

    /// The contents of a segment, with zeros for the pages that cannot be read, and the end of the
    /// last of those (0 if there is none).
    fn load_segment(&mut self, disk: &dyn Disk, number: u32) -> io::Result<(Vec<u8>, u32)> {
        let file = disk.open(&file_name(number))?;
        let mut bytes = vec![0; file.size()?.min(MAX_SEGMENT_BYTES) as usize];

        let mut unreadable_end = 0;
        if file.read_exact_at(&mut bytes, 0).is_err() {
            let offsets = (0u32..).step_by(PAGE_BYTES as usize);
            for (page, offset) in bytes.chunks_mut(PAGE_BYTES as usize).zip(offsets) {
                if let Err(error) = file.read_exact_at(page, u64::from(offset)) {
                    if unreadable_end == 0 {
                        self.report_damage(number, offset, error);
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
    /// Returns `None` if the header is damaged.
    fn replay_header(&mut self, number: u32, bytes: &mut [u8]) -> Result<Option<u32>, OpenError> {
        if let Some(offset) = correct_header(bytes) {
            self.record_correction(number, bytes, offset);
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
                    self.report_damage(
                        number,
                        SEGMENT_START,
                        "the header is damaged, or belongs to another segment",
                    );
                    return Ok(None);
                }
            };

        // A segment that follows others but does not link to them was written by a repair. It
        // replaces them, so everything read so far is discarded.
        let links_to_previous_segment = header.previous_end != 0;
        if !links_to_previous_segment && self.intact_end.take().is_some() {
            self.report_damage(
                number,
                SEGMENT_START,
                "the segments before it are left from an interrupted repair",
            );
            self.log = PartialLog::default();
        }

        // The header says where the records of the previous segment end. Any bytes between the
        // last intact record and that offset held records that are lost.
        let previous_intact_end = self.intact_end_in(number.wrapping_sub(1));
        let skipped_bytes =
            previous_intact_end.and_then(|end| header.previous_end.checked_sub(end));
        self.skip_to(header.state.next_sequence, skipped_bytes);
        self.log.apply_header(&header.state);
        self.intact_end = Some((number, HEADER_BLOCK_BYTES));
        Ok(Some(header.segment_bytes))
    }

    /// Replays the records. Returns whether some were left out, because they belong to a torn
    /// write.
    fn replay_records(&mut self, number: u32, bytes: &mut [u8], is_newest: bool) -> bool {
        let seed = segment_checksum_seed(self.log_id, number);
        let mut offset = HEADER_BLOCK_BYTES;
        while let Some(rest) = bytes.get_mut(offset as usize..) {
            if let Some(record) = ScannedRecord::parse(rest, seed, offset) {
                let skipped_bytes = self.intact_end_in(number).map(|end| offset - end);
                self.skip_to(record.sequence, skipped_bytes);
                self.log.apply_record(number, offset, &record);
                offset += encoded_record_bytes(record.payload.len() as u32);
                self.intact_end = Some((number, offset));
            } else if let Some(corrected_byte) = correct_record(rest, seed, offset) {
                self.record_correction(number, bytes, offset as usize + corrected_byte);
            } else {
                // Skip the damage, and continue at the next intact record.
                let mut later_records = records_from(bytes, seed, offset).peekable();
                let Some(&(next, _)) = later_records.peek() else {
                    break;
                };
                // In the newest segment, this is a torn write unless a later record proves that the
                // damaged bytes were durable. `record.durable` is the offset up to which the
                // segment was durable when that record was written.
                if is_newest && !later_records.any(|(_, record)| record.durable > offset) {
                    return true;
                }
                offset = next;
            }
        }
        false
    }

    /// The offset at which the last intact header or record ends, if it is in this segment.
    fn intact_end_in(&self, number: u32) -> Option<u32> {
        self.intact_end
            .and_then(|(segment, end)| (segment == number).then_some(end))
    }

    /// Continues at the record with this sequence number, and reports any lost records.
    fn skip_to(&mut self, sequence: u64, skipped_bytes: Option<u32>) {
        let has_lost_records = self.log.skip_to(sequence, skipped_bytes);
        if has_lost_records && let Some((segment, end)) = self.intact_end {
            self.report_damage(segment, end, "the next records are damaged or missing");
        }
    }

    fn record_correction(&mut self, segment: u32, bytes: &[u8], offset: usize) {
        self.corrections.push(ByteCorrection {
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
    // Records start at multiples of eight.
    let offsets = (start..bytes.len() as u32).step_by(8);
    offsets.filter_map(move |offset| {
        Some((
            offset,
            ScannedRecord::parse(&bytes[offset as usize..], seed, offset)?,
        ))
    })
}
