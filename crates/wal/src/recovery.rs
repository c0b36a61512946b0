//! Opens a log: reads it, finds its end, repairs the end, and rejects a damaged log.
//!
//! The writer syncs a batch before it begins the next one, and every record says up to which offset
//! its segment was durable when the record was written. This tells what a broken record at offset D
//! means:
//!
//! - In a segment that has a successor: damage. The successor was created after a sync of the whole
//!   segment, and its header says where the records end.
//! - In the last segment, if a whole record after it says that D was durable: damage. Every later
//!   batch contains such a record. The writer also writes one (a durability mark of 24 bytes) when
//!   the log is opened and whenever it runs out of work. It syncs this mark separately only when
//!   the log is closed.
//! - In the last segment without such a record: a torn write. It belongs to the last batch, and
//!   nothing proves that the sync of this batch returned. It is overwritten with zeros before
//!   anything is appended, so that it cannot reappear.
//!
//! Damage to the last batches can also destroy these proofs. So a separate file, the watermark,
//! records how far the log is durable, and a log that ends before it is damaged too. One kind of
//! damage remains undetected: the loss of batches that neither a durability mark nor the watermark
//! covers. They are removed like a torn write, and reported as [`Torn`] unless they have become
//! zeros. A deleted segment is detected, even the newest, whose number is recorded in the name of a
//! marker file. Damaged entries are never served: every record is verified again when it is read.
//!
//! These rules also hold for a recycled segment, which reuses the file of a purged one and whose
//! old records fail their checksums. Parts of a torn write may lie anywhere among them, so all of
//! them are overwritten with zeros too. That is reported as [`Torn`] only if the zeros that the
//! writer puts after its records are missing, or a whole record of this segment follows.
//!
//! After a crash of the process alone, the page cache may contain data that is not on disk yet.
//! After a failed sync, it may even treat pages as clean that never reached the disk. So the last
//! batch is written and synced again before it counts as durable.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use crate::disk::{Disk, DiskFile};
use crate::error::{OpenError, WriteError};
use crate::format::{
    FORMAT_VERSION, HEADER_BLOCK_BYTES, HeaderError, INDEX_OR_SEQUENCE_MAX, LogState,
    SEGMENT_NUMBER_MAX, SegmentHeader, contains_fake_record, encoded_record_bytes,
    segment_checksum_seed,
};
use crate::index::LogIndex;
use crate::names::{SPARE_NAMES, file_name, parse_segment_number};
use crate::newest_segment::find_newest_marker;
use crate::options::{MAX_SEGMENT_BYTES, Options, Recovery, Torn};
use crate::replay::LogReplay;
use crate::scan::SegmentScanner;
use crate::segment::{Segment, SparePool, remove_segment, remove_spare};
use crate::watermark::{self, Watermark};

/// How much is rewritten or overwritten with zeros at once.
const REPAIR_BLOCK_BYTES: u32 = 1 << 20;

/// The offset at which an error that concerns a whole segment is reported.
const SEGMENT_START: u64 = 0;

/// The end of the last segment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogEnd {
    /// Where the next record goes.
    pub(crate) write_offset: u32,
    /// Everything before this is durable.
    pub(crate) durable_offset: u32,
    /// Whether the last record is a durability mark, so that no other is needed.
    pub(crate) has_durability_mark: bool,
}

/// The recovered log.
pub(crate) struct RecoveredLog {
    pub(crate) index: LogIndex,
    pub(crate) state: LogState,
    /// Oldest first; the last one is active. Never empty.
    pub(crate) segments: VecDeque<Segment>,
    pub(crate) end: LogEnd,
    pub(crate) report: Recovery,
}

/// Opens the log on `disk`, or creates one if the options allow it.
pub(crate) fn recover(disk: &dyn Disk, options: &Options) -> Result<RecoveredLog, OpenError> {
    let started = Instant::now();
    let names = disk
        .list()
        .map_err(OpenError::io("listing the directory"))?;
    let numbers = segment_numbers(&names)?;

    let mut recovered = match numbers.first() {
        None if !options.create => return Err(OpenError::Missing),
        None => {
            remove_stale_markers(disk, &names)?;
            create_log(disk, options)?
        }
        Some(_) => {
            let watermark = Watermark::read(disk, &names, options.log_id);
            let recovered = read_log(disk, options, &numbers, watermark)?;
            // The process may have ended before the name of the last segment was durable.
            disk.sync_dir()
                .map_err(OpenError::io("syncing the directory"))?;
            recovered
        }
    };

    // Spares are files prepared to become segments. They are not reused after a restart.
    for name in names
        .iter()
        .filter(|name| SPARE_NAMES.contains(&name.as_str()))
    {
        remove_spare(disk, name).map_err(OpenError::io("removing a spare segment"))?;
    }

    let purged = recovered.state.purged.map(|position| position.index);
    while is_oldest_segment_purged(&recovered.segments, purged) {
        remove_segment(disk, recovered.segments[0].number)
            .map_err(OpenError::io("removing purged segments"))?;
        recovered.segments.pop_front();
        recovered.report.removed_segments += 1;
    }

    recovered.report.entries = recovered.index.len() as u64;
    recovered.report.duration = started.elapsed();
    Ok(recovered)
}

/// Removes the marker of the newest segment and the watermark that an earlier log has left.
fn remove_stale_markers(disk: &dyn Disk, names: &[String]) -> Result<(), OpenError> {
    let newest_marker = find_newest_marker(names).map(|(_, name)| name);
    let watermark = names.iter().find(|name| *name == watermark::FILE_NAME);
    for name in newest_marker.into_iter().chain(watermark) {
        disk.remove(name)
            .map_err(OpenError::io("removing what is left of an earlier log"))?;
    }
    Ok(())
}

/// The numbers of the segments in ascending order. Fails if a segment is missing.
fn segment_numbers(names: &[String]) -> Result<Vec<u32>, OpenError> {
    let mut numbers: Vec<u32> = names
        .iter()
        .filter_map(|name| parse_segment_number(name))
        .collect();
    numbers.sort_unstable();

    for pair in numbers.windows(2) {
        if pair[0] + 1 != pair[1] {
            return Err(OpenError::damaged(
                pair[0] + 1,
                SEGMENT_START,
                "the segment is missing",
            ));
        }
    }

    match (numbers.last(), find_newest_marker(names)) {
        (Some(last), Some((newest, _))) if *last < newest => Err(OpenError::damaged(
            newest,
            SEGMENT_START,
            "the segment is missing",
        )),
        _ => Ok(numbers),
    }
}

/// Creates the first segment.
fn create_log(disk: &dyn Disk, options: &Options) -> Result<RecoveredLog, OpenError> {
    let header = SegmentHeader {
        log_id: options.log_id,
        segment: 1,
        segment_bytes: options.segment_bytes_u32(),
        previous_end: 0,
        state: LogState::default(),
        is_recycled: false,
    };

    let mut spares = SparePool::new(header.segment_bytes);
    let first = spares
        .create_segment(disk, header)
        .map_err(|error| match error {
            WriteError::Full(source) | WriteError::Fatal(source) => OpenError::Io {
                what: "creating the first segment".to_string(),
                source,
            },
        })?;

    Ok(RecoveredLog {
        index: LogIndex::default(),
        state: LogState::default(),
        segments: VecDeque::from([first]),
        end: LogEnd {
            write_offset: HEADER_BLOCK_BYTES,
            durable_offset: HEADER_BLOCK_BYTES,
            has_durability_mark: false,
        },
        report: Recovery {
            created: true,
            segments: 1,
            ..Recovery::default()
        },
    })
}

/// Reads the segments with these numbers, which are consecutive.
fn read_log(
    disk: &dyn Disk,
    options: &Options,
    numbers: &[u32],
    watermark: Option<Watermark>,
) -> Result<RecoveredLog, OpenError> {
    let mut opened = Vec::with_capacity(numbers.len());
    for number in numbers {
        opened.push(open_segment(disk, options, *number)?);
    }

    let (_, oldest_header) = &opened[0];
    let mut replay = LogReplay::starting_at(&oldest_header.state);
    let mut segments = VecDeque::with_capacity(opened.len());
    let mut tail = None;
    for (i, (file, header)) in opened.iter().enumerate() {
        if i > 0 && !replay.matches_header(&header.state) {
            let reason = "the segment does not continue the one before it";
            return Err(OpenError::damaged(header.segment, SEGMENT_START, reason));
        }

        let known_end = opened.get(i + 1).map(|(_, next)| next.previous_end);
        let summary = replay_segment(file.as_ref(), header, known_end, &mut replay)?;
        tail = Some(summary.tail);
        segments.push_back(Segment {
            number: header.segment,
            file: Arc::clone(file),
            bytes: header.segment_bytes,
            max_index: summary.max_index,
            has_fake_record: summary.has_fake_record,
            is_sealed: false,
            is_recycled: header.is_recycled,
        });
    }

    let (last_file, header) = &opened[opened.len() - 1];
    let tail = tail.unwrap_or_default();
    if watermark.is_some_and(|watermark| watermark.is_after(header.segment, tail.end)) {
        return Err(OpenError::damaged(
            header.segment,
            tail.end.into(),
            watermark::LOST_END_MESSAGE,
        ));
    }

    let mut report = Recovery {
        segments: segments.len(),
        records: replay.record_count(),
        ..Recovery::default()
    };
    if tail.is_torn {
        report.torn = Some(Torn {
            segment: file_name(header.segment),
            offset: u64::from(tail.end),
            bytes: u64::from(tail.nonzero_end - tail.end),
        });
    }

    let (index, state) = replay
        .finish()
        .map_err(|error| OpenError::damaged(numbers[0], SEGMENT_START, error.to_string()))?;
    repair_tail(last_file.as_ref(), tail).map_err(OpenError::io("repairing the end of the log"))?;

    let end = LogEnd {
        write_offset: tail.end,
        durable_offset: tail.end,
        has_durability_mark: tail.has_durability_mark,
    };
    Ok(RecoveredLog {
        index,
        state,
        segments,
        end,
        report,
    })
}

/// Opens a segment, and validates its header.
fn open_segment(
    disk: &dyn Disk,
    options: &Options,
    number: u32,
) -> Result<(Arc<dyn DiskFile>, SegmentHeader), OpenError> {
    let name = file_name(number);
    let damaged = |reason: &str| OpenError::damaged(number, SEGMENT_START, reason);

    let file = disk
        .open(&name)
        .map_err(OpenError::io(format!("opening {name}")))?;
    let size = file
        .size()
        .map_err(OpenError::io(format!("reading the size of {name}")))?;
    if size < u64::from(HEADER_BLOCK_BYTES) {
        return Err(OpenError::damaged(
            number,
            size,
            "the file is shorter than a segment's header",
        ));
    }

    let mut block = vec![0; HEADER_BLOCK_BYTES as usize];
    file.read_exact_at(&mut block, 0)
        .map_err(OpenError::io(format!("reading {name}")))?;
    let header = SegmentHeader::decode(&block).map_err(|error| match error {
        HeaderError::Damaged(reason) => damaged(reason),
        HeaderError::NewerVersion(found) => OpenError::NewerVersion {
            segment: name.clone(),
            found,
            supported: FORMAT_VERSION,
        },
    })?;

    if header.log_id != options.log_id {
        return Err(OpenError::OtherLog {
            segment: name,
            found: header.log_id,
            expected: options.log_id,
        });
    }
    if header.segment != number {
        return Err(damaged(&format!(
            "the file is segment {} under another name",
            header.segment
        )));
    }

    if number > SEGMENT_NUMBER_MAX || header.state.next_sequence > INDEX_OR_SEQUENCE_MAX {
        return Err(damaged("the segment's header has an impossible number"));
    }
    let valid_sizes = HEADER_BLOCK_BYTES..=MAX_SEGMENT_BYTES as u32;
    if !valid_sizes.contains(&header.segment_bytes)
        || !header.segment_bytes.is_multiple_of(HEADER_BLOCK_BYTES)
    {
        return Err(damaged("the segment's header has an impossible size"));
    }

    if size < u64::from(header.segment_bytes) {
        let reason = format!(
            "the file ends here, but must have {} bytes",
            header.segment_bytes
        );
        return Err(OpenError::damaged(number, size, reason));
    }
    Ok((file, header))
}

/// The end of a segment, as found on disk.
#[derive(Debug, Clone, Copy, Default)]
struct SegmentTail {
    /// End of the last whole record.
    end: u32,
    /// Offset up to which the segment was durable, according to the last record.
    durable_offset: u32,
    /// End of the last byte after `end` that is not zero.
    nonzero_end: u32,
    /// Whether something was written after `end`, since the file became this segment.
    is_torn: bool,
    /// Whether the last record is a durability mark.
    has_durability_mark: bool,
}

/// The result of replaying one segment.
struct SegmentSummary {
    tail: SegmentTail,
    /// The largest index of an entry in the segment. `None` if it has no entries.
    max_index: Option<u64>,
    /// Whether a payload contains bytes that look like a record header. The file must then not be
    /// recycled, because they could be mistaken for a record of the new segment.
    has_fake_record: bool,
}

/// Replays one segment. `known_end` is the end of its records, if there is a segment after it.
fn replay_segment(
    file: &dyn DiskFile,
    header: &SegmentHeader,
    known_end: Option<u32>,
    replay: &mut LogReplay,
) -> Result<SegmentSummary, OpenError> {
    let seed = segment_checksum_seed(header.log_id, header.segment);
    let read_error = || OpenError::io(format!("reading {}", file_name(header.segment)));
    let damaged =
        |offset: u32, reason: &str| OpenError::damaged(header.segment, u64::from(offset), reason);

    let mut scanner = SegmentScanner::new(file, seed, header.segment_bytes);
    let start = HEADER_BLOCK_BYTES;
    let mut tail = SegmentTail {
        end: start,
        durable_offset: start,
        nonzero_end: start,
        is_torn: false,
        has_durability_mark: false,
    };
    let mut max_index = None;
    let mut has_fake_record = false;

    while known_end != Some(tail.end) {
        let record = match scanner.read_record(tail.end).map_err(read_error())? {
            Ok(record) => record,
            Err(reason) if known_end.is_some() => return Err(damaged(tail.end, reason)),
            Err(reason) => {
                // The end of the last segment: distinguish damage from a torn write.
                let trailing = scanner
                    .scan_trailing(tail.end, replay.next_sequence())
                    .map_err(read_error())?;
                if let Some(proof_offset) = trailing.durability_proof_offset {
                    let reason = format!(
                        "{reason}, but according to the record at byte {proof_offset} it was durable"
                    );
                    return Err(damaged(tail.end, &reason));
                }

                tail.nonzero_end = trailing.nonzero_end;
                // A recycled segment still holds old records, so nonzero bytes alone prove nothing.
                tail.is_torn = if header.is_recycled {
                    trailing.has_records || !trailing.begins_with_zeros
                } else {
                    trailing.nonzero_end > tail.end
                };
                break;
            }
        };
        // The durable offset never decreases, and never lies beyond the record that states it.
        if record.durable < tail.durable_offset || record.durable > tail.end {
            return Err(damaged(tail.end, "a record contradicts the ones before it"));
        }

        tail.durable_offset = record.durable;
        tail.has_durability_mark = record.kind == crate::format::RecordKind::Durable;
        let payload_bytes = record.payload.len() as u32;
        let entry_index = replay
            .apply(header.segment, tail.end, &record)
            .map_err(|error| damaged(tail.end, &error.to_string()))?;
        max_index = max_index.max(entry_index);
        has_fake_record |= contains_fake_record(record.payload);
        tail.end += encoded_record_bytes(payload_bytes);
    }

    Ok(SegmentSummary {
        tail,
        max_index,
        has_fake_record,
    })
}

/// Rewrites and syncs the records that may not be durable yet, and overwrites what follows them
/// with zeros.
fn repair_tail(file: &dyn DiskFile, tail: SegmentTail) -> std::io::Result<()> {
    let mut block = Vec::new();
    let mut offset = tail.durable_offset;
    while offset < tail.end {
        let count = REPAIR_BLOCK_BYTES.min(tail.end - offset);
        block.resize(count as usize, 0);
        file.read_exact_at(&mut block, u64::from(offset))?;
        file.write_all_at(&block, u64::from(offset))?;
        offset += count;
    }

    let zeros = vec![0; REPAIR_BLOCK_BYTES.min(tail.nonzero_end - tail.end) as usize];
    let mut offset = tail.end;
    while offset < tail.nonzero_end {
        let count = (zeros.len() as u32).min(tail.nonzero_end - offset);
        file.write_all_at(&zeros[..count as usize], u64::from(offset))?;
        offset += count;
    }

    file.sync_data()?;
    // Drop the unused part of the segment from the page cache.
    file.evict_from(u64::from(tail.end));
    Ok(())
}

/// Whether all entries of the oldest segment are purged. Never true for the only segment.
pub(crate) fn is_oldest_segment_purged(
    segments: &VecDeque<Segment>,
    purged_index: Option<u64>,
) -> bool {
    segments.len() > 1
        && segments[0]
            .max_index
            .is_none_or(|max| purged_index.is_some_and(|upto| max <= upto))
}
