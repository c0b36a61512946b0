//! Checks of recovery and salvage, shared by fuzz targets and property tests.

use std::io;
use std::sync::mpsc;

use bytes::Bytes;

use crate::format::{
    self, HEADER_BLOCK_BYTES, INDEX_OR_SEQUENCE_MAX, RECORD_HEADER_BYTES, encoded_record_bytes,
    segment_checksum_seed,
};
use crate::names::file_name;
use crate::salvage::SalvagedLog;
use crate::sim::SimDisk;
use crate::writer::NUMBERS_EXHAUSTED_MESSAGE;
use crate::{Disk, Drive, Driven, Entry, Options, Position, Wal};

const LOG_ID: u64 = 7;
const SEGMENT_BYTES: usize = 12 << 10;
/// Largest size of a file, whatever its header says.
const FILE_BYTES_MAX: usize = 64 << 10;
/// How much of a header block an input contains; the rest is zeros.
const HEADER_PREFIX_BYTES: usize = 128;

/// Offsets of the segment's number and size in a header block.
const SEGMENT_NUMBER_OFFSET: usize = 24;
const SEGMENT_SIZE_OFFSET: usize = 28;

fn options() -> Options {
    Options {
        log_id: LOG_ID,
        segment_bytes: SEGMENT_BYTES as u64,
        cache_bytes: 2000,
        max_record_bytes: 2000,
        batch_bytes: 3000,
        drive: Drive::Caller,
        ..Options::default()
    }
}

/// With `Drive::Caller`, the log has no writer thread, and each call of `drive` writes one batch.
fn write_queued_batches(wal: &Wal) {
    while wal.drive() == Driven::Worked {}
}

/// The fuzz target. It opens a log with the segments in the input, first unchanged and then with
/// corrected checksums.
///
/// The input consists of the used parts of the segments, one after another. Each begins with the
/// magic bytes of its header.
///
/// # Panics
/// If a log can be opened, but not read, opened again, or appended to.
pub fn segments(input: &[u8]) {
    for should_fix_checksums in [false, true] {
        check_recovery(&disk_from_input(input, should_fix_checksums));
    }
}

/// The fuzz target for salvage. It takes the same inputs as [`segments`].
///
/// # Panics
/// If a salvaged entry cannot be read, is out of order or is reported as lost, or if a log without
/// damage has other entries when it is opened.
pub fn salvage(input: &[u8]) {
    for should_fix_checksums in [false, true] {
        check_salvage(&disk_from_input(input, should_fix_checksums));
    }
}

/// A disk with the segments of an input. With `should_fix_checksums`, their checksums are
/// corrected.
fn disk_from_input(input: &[u8], should_fix_checksums: bool) -> SimDisk {
    let disk = SimDisk::new();
    let mut next_number = None;
    for piece in split_segments(input) {
        let mut file = expand_to_segment(piece);
        // The first file is named after its header, and the others are numbered consecutively.
        let number = next_number.unwrap_or_else(|| read_u32_or_one(&file, SEGMENT_NUMBER_OFFSET));
        if should_fix_checksums {
            fix_checksums(&mut file);
        }
        write_file(&disk, &file_name(number), &file);
        next_number = Some(number.wrapping_add(1));
    }
    disk
}

/// Converts the log on a disk to an input.
fn input_from_disk(disk: &SimDisk) -> Vec<u8> {
    let mut names = disk.list().expect("a simulated disk lists its files");
    names.retain(|name| name.ends_with(".wal"));
    names.sort();

    let mut input = Vec::new();
    for name in names {
        let file = disk.contents(&name).expect("the file was listed");
        let end = file
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |last| last + 1);
        let records_start = (HEADER_BLOCK_BYTES as usize).min(end);
        input.extend_from_slice(&file[..HEADER_PREFIX_BYTES]);
        input.extend_from_slice(&file[records_start..end]);
    }
    input
}

/// Inputs that contain every kind of record.
pub fn seeds() -> Vec<Vec<u8>> {
    let entry = |term, index, bytes: usize| Entry {
        position: Position::new(term, index),
        payload: vec![b'e'; bytes].into(),
    };

    type Workload = fn(&Wal, &dyn Fn(u64, u64, usize) -> Entry);
    let workloads: [Workload; 5] = [
        // An empty log.
        |_, _| {},
        // A vote, entries, a committed mark and a truncation.
        |wal, entry| {
            wal.save_vote(Bytes::from_static(b"vote"), |_| {});
            wal.append(
                (1..5)
                    .map(|index| entry(1, index, index as usize * 3))
                    .collect(),
                |_| {},
            );
            wal.save_committed(Bytes::from_static(b"mark"))
                .expect("the queue is empty");
            wal.truncate_after(Some(3), |_| {});
            wal.append(vec![entry(2, 4, 0)], |_| {});
        },
        // Several segments, and a purge.
        |wal, entry| {
            wal.append((0..12).map(|index| entry(1, index, 1500)).collect(), |_| {});
            wal.purge(Position::new(1, 8), |_| {});
        },
        // A purge beyond the last entry, and a truncation of all entries.
        |wal, entry| {
            wal.append((7..9).map(|index| entry(1, index, 9)).collect(), |_| {});
            wal.purge(Position::new(3, 40), |_| {});
            wal.save_vote(Bytes::from_static(b"later"), |_| {});
            wal.append(vec![entry(3, 41, 1)], |_| {});
            wal.truncate_after(None, |_| {});
        },
        // Ends in a recycled segment, with old records after the new ones.
        |wal, entry| {
            for index in 0..16 {
                wal.append(vec![entry(1, index, 1500)], |_| {});
                wal.purge(Position::new(1, index.saturating_sub(1)), |_| {});
                write_queued_batches(wal);
            }
        },
    ];

    let mut inputs = Vec::new();
    for workload in workloads {
        let disk = SimDisk::new();
        let (wal, _) = Wal::open(disk.mount(), options()).expect("an empty disk");
        workload(&wal, &entry);
        write_queued_batches(&wal);
        wal.close();
        inputs.push(input_from_disk(&disk));
    }
    inputs
}

/// Splits an input wherever a header block begins.
fn split_segments(input: &[u8]) -> Vec<&[u8]> {
    let magic = &format::MAGIC;
    let starts = (1..input.len()).filter(|offset| input[*offset..].starts_with(magic));
    let ends: Vec<usize> = starts.chain([input.len()]).collect();

    let mut start = 0;
    ends.into_iter()
        .map(|end| {
            let piece = &input[start..end];
            start = end;
            piece
        })
        .collect()
}

/// Converts a piece of an input to a segment file.
fn expand_to_segment(piece: &[u8]) -> Vec<u8> {
    let Some((head, records)) = piece.split_at_checked(HEADER_PREFIX_BYTES) else {
        return piece.to_vec();
    };

    let mut file = head.to_vec();
    file.resize(HEADER_BLOCK_BYTES as usize, 0);
    file.extend_from_slice(records);

    let size = read_u32_or_one(&file, SEGMENT_SIZE_OFFSET) as usize;
    if file.len() < size {
        file.resize(size.min(FILE_BYTES_MAX), 0);
    }
    file
}

/// Reads a field of a header block. Falls back to 1 if the input is too short to have the field.
fn read_u32_or_one(file: &[u8], offset: usize) -> u32 {
    let bytes = file.get(offset..).and_then(<[u8]>::first_chunk);
    bytes.map_or(1, |bytes| u32::from_le_bytes(*bytes))
}

/// Corrects the checksums of the header and all records, so that they do not reveal changes.
fn fix_checksums(file: &mut [u8]) {
    let start = HEADER_BLOCK_BYTES as usize;
    if file.len() < start {
        return;
    }
    format::set_header_checksum(&mut file[..start]);

    let seed = segment_checksum_seed(LOG_ID, read_u32_or_one(file, SEGMENT_NUMBER_OFFSET));
    let mut offset = start;
    while let Some(payload_bytes) = format::payload_bytes(&file[offset..]) {
        let Some(payload_end) = offset
            .checked_add(RECORD_HEADER_BYTES as usize + payload_bytes as usize)
            .filter(|end| *end <= file.len())
        else {
            break;
        };
        // The checksum also covers the padding after the payload, as far as the file contains it.
        let padded_end = offset + encoded_record_bytes(payload_bytes) as usize;
        let end = padded_end.clamp(payload_end, file.len());
        format::set_record_checksum(seed, offset as u32, &mut file[offset..end]);
        offset = end;
    }
}

fn write_file(disk: &SimDisk, name: &str, contents: &[u8]) {
    let result = disk.create(name).and_then(|file| {
        file.write_all_at(contents, 0)?;
        file.sync_data()
    });
    result
        .and_then(|()| disk.sync_dir())
        .expect("a simulated disk takes any file");
}

/// Everything that can be read from a log.
#[derive(Debug, PartialEq)]
struct LogContents {
    entries: Vec<Entry>,
    last: Option<Position>,
    purged: Option<Position>,
    vote: Option<Bytes>,
    committed: Option<Bytes>,
}

fn read_contents(wal: &Wal) -> LogContents {
    let mut entries: Vec<Entry> = Vec::new();
    loop {
        let next = entries.last().map_or(0, |last| last.position.index + 1);
        let max_bytes = 3000;
        let batch = wal
            .read(next..u64::MAX, max_bytes)
            .expect("what was recovered is whole");
        if batch.is_empty() {
            break;
        }
        entries.extend(batch);
    }

    LogContents {
        entries,
        last: wal.last(),
        purged: wal.purged(),
        vote: wal.vote(),
        committed: wal.committed(),
    }
}

/// Checks that a log either fails to open with an error, or has the same contents when it is opened
/// again and keeps a new entry and vote.
fn check_recovery(disk: &SimDisk) {
    let open = || Wal::open(disk.mount(), options());
    let (wal, _) = match open() {
        Ok(opened) => opened,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return;
        }
    };
    let contents = read_contents(&wal);
    wal.close();

    let (wal, recovery) = open().expect("a log that opened opens again");
    assert_eq!(recovery.torn, None, "what was torn is repaired");
    assert_eq!(read_contents(&wal), contents);

    // The last entry has the largest index, so nothing can be appended.
    if contents
        .last
        .is_some_and(|last| last.index == INDEX_OR_SEQUENCE_MAX)
    {
        return;
    }

    let position = Position::new(
        contents.last.map_or(1, |last| last.term),
        contents.last.map_or(0, |last| last.index + 1),
    );
    let entry = Entry {
        position,
        payload: Bytes::from_static(b"more"),
    };

    let (sender, results) = mpsc::channel();
    let new_callback = || {
        let sender = sender.clone();
        move |result: io::Result<()>| sender.send(result).expect("the results are read below")
    };
    wal.append(vec![entry.clone()], new_callback());
    wal.save_vote(Bytes::from_static(b"mine"), new_callback());
    write_queued_batches(&wal);
    wal.close();

    let (wal, _) = open().expect("a log that was written to opens");
    let reopened = read_contents(&wal);
    let results: Vec<io::Result<()>> = results.try_iter().collect();
    assert_eq!(results.len(), 2, "every request is answered");
    // A write may fail only if the input has used up all segment or record numbers.
    if let Some(error) = results.into_iter().find_map(Result::err) {
        assert!(
            error.to_string().contains(NUMBERS_EXHAUSTED_MESSAGE),
            "{error}"
        );
        return;
    }

    assert_eq!(reopened.entries.last(), Some(&entry));
    assert_eq!(reopened.entries.len(), contents.entries.len() + 1);
    assert_eq!(reopened.vote, Some(Bytes::from_static(b"mine")));
}

fn check_salvage(disk: &SimDisk) {
    let Ok(log) = SalvagedLog::read(&*disk.mount(), LOG_ID) else {
        return;
    };
    let first_index = log
        .purged
        .map_or(0, |purged| purged.index.saturating_add(1));
    let entries: io::Result<Vec<Entry>> = log.entries(first_index).collect();
    let entries = entries.expect("what was salvaged can be read");

    assert!(entries.is_sorted_by(|a, b| a.position.index < b.position.index));
    for entry in &entries {
        let index = entry.position.index;
        assert!(!log.gaps.iter().any(|gap| gap.contains(&index)));
    }

    let is_intact = log.damage.is_empty() && log.is_end_certain;
    drop(log);
    if is_intact && let Ok((wal, recovery)) = Wal::open(disk.mount(), options()) {
        if recovery.torn.is_none() {
            assert_eq!(read_contents(&wal).entries, entries);
        }
        wal.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{RecordKind, SegmentHeader};

    /// Runs the fuzz target as a property test (its "twin"), so that it is exercised without a
    /// fuzzer.
    #[test]
    fn twin() {
        quorate_fuzzing::run_as_property_test("wal", seeds(), segments);
    }

    #[test]
    fn salvage_twin() {
        quorate_fuzzing::run_as_property_test("salvage", seeds(), salvage);
    }

    #[test]
    fn a_seed_ends_in_a_recycled_segment() {
        let is_recycled = |input: &Vec<u8>| {
            let file = expand_to_segment(split_segments(input).pop().unwrap());
            let header = SegmentHeader::decode(&file[..HEADER_BLOCK_BYTES as usize]);
            // The seeds fill their payloads with `e`, so this finds old records in the last page.
            header.unwrap().is_recycled && file[SEGMENT_BYTES - 4096..].contains(&b'e')
        };
        assert!(seeds().iter().any(is_recycled));
    }

    /// A log of one segment with these records. `disk_from_input` must correct their checksums.
    fn single_segment_input(header: &SegmentHeader, records: &[(RecordKind, &[u8])]) -> Vec<u8> {
        let mut input = header.encode()[..HEADER_PREFIX_BYTES].to_vec();
        for (sequence, (kind, payload)) in (header.state.next_sequence..=u64::MAX).zip(records) {
            let placement = format::RecordPlacement {
                seed: 0,
                offset: 0,
                durable: HEADER_BLOCK_BYTES,
                sequence,
            };
            format::encode_record(&mut input, placement, *kind, &[payload]);
        }
        input
    }

    #[test]
    fn out_of_range_values_are_rejected() {
        let header = SegmentHeader {
            log_id: LOG_ID,
            segment: 1,
            segment_bytes: SEGMENT_BYTES as u32,
            previous_end: 0,
            state: format::LogState::default(),
            is_recycled: false,
        };
        let rejection_reason = |header: &SegmentHeader, records: &[(RecordKind, &[u8])]| {
            let input = single_segment_input(header, records);
            let should_fix_checksums = true;
            let disk = disk_from_input(&input, should_fix_checksums);
            let text = Wal::open(disk.mount(), options())
                .map(|_| ())
                .unwrap_err()
                .to_string();
            // The message has the form "the log is damaged: LOCATION: REASON; ADVICE".
            let reason = text.split([':', ';']).nth(2).unwrap_or_default();
            reason.trim().to_owned()
        };

        let out_of_range = format::encode_position(Position::new(1, INDEX_OR_SEQUENCE_MAX + 1));
        let first = format::encode_position(Position::new(1, 1));
        assert_eq!(
            rejection_reason(&header, &[(RecordKind::Entry, &out_of_range)]),
            "an entry without a position"
        );
        assert_eq!(
            rejection_reason(&header, &[(RecordKind::Purge, &out_of_range)]),
            "a purge without a position"
        );
        let incomplete_position = &first[..9];
        for invalid_position in [&out_of_range[..], incomplete_position] {
            assert_eq!(
                rejection_reason(
                    &header,
                    &[
                        (RecordKind::Entry, &first),
                        (RecordKind::Truncate, invalid_position)
                    ]
                ),
                "a truncation without a position"
            );
        }

        for kind in [RecordKind::Vote, RecordKind::Committed] {
            assert_eq!(
                rejection_reason(&header, &[(kind, &[1; crate::MAX_STATE_BYTES + 1])]),
                "a vote or a committed mark that is too long"
            );
        }

        let mut invalid_sequence = header.clone();
        invalid_sequence.state.next_sequence = INDEX_OR_SEQUENCE_MAX + 1;
        assert_eq!(
            rejection_reason(&invalid_sequence, &[]),
            "the segment's header has an impossible number"
        );

        for segment_bytes in [0, crate::MAX_SEGMENT_BYTES as u32 + HEADER_BLOCK_BYTES] {
            let invalid_size = SegmentHeader {
                segment_bytes,
                ..header.clone()
            };
            assert_eq!(
                rejection_reason(&invalid_size, &[]),
                "the segment's header has an impossible size"
            );
        }

        let invalid_number = SegmentHeader {
            segment: u32::MAX,
            ..header
        };
        assert_eq!(
            rejection_reason(&invalid_number, &[]),
            "the segment's header has an impossible number"
        );
    }
}
