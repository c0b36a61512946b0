//! Reads entries: the newest from memory, older ones from their segments, which are verified again.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::disk::DiskFile;
use crate::format::{
    ENTRY_PREFIX_BYTES, RECORD_HEADER_BYTES, RecordHeader, RecordKind, decode_position,
    encoded_record_bytes, entry_payload_bytes, is_checksum_valid, segment_checksum_seed,
};
use crate::index::Durability;
use crate::names::file_name;
use crate::state::SharedState;
use crate::types::{Entry, Location, Position};

/// Adjacent records are read together, up to this many bytes.
const ADJACENT_READ_BYTES: u32 = 1 << 20;

/// What to read. It is planned under the lock, and read without it.
pub(crate) struct ReadPlan {
    on_disk: Vec<DiskEntry>,
    /// The cached entries that follow those in `on_disk`.
    cached: Vec<Entry>,
}

/// An entry that must be read from its segment.
struct DiskEntry {
    position: Position,
    location: Location,
    file: Arc<dyn DiskFile>,
}

impl ReadPlan {
    /// Plans to read the entries of `range` in order, up to `max_bytes` of payload, but at least
    /// one if there is any.
    pub(crate) fn new(
        state: &SharedState,
        range: Range<u64>,
        max_bytes: usize,
    ) -> io::Result<ReadPlan> {
        let available = state.index.range();
        let mut plan = ReadPlan {
            on_disk: Vec::new(),
            cached: Vec::new(),
        };

        let mut planned_bytes = 0usize;
        for index in range.start.max(available.start)..range.end.min(available.end) {
            let (Some(position), Some(durability)) =
                (state.index.position(index), state.index.durability(index))
            else {
                break;
            };

            let cached = state.cache.get(index);
            let bytes = match (cached, durability) {
                (Some(entry), _) => entry.payload.len(),
                (None, Durability::OnDisk(location)) => location.payload_bytes as usize,
                (None, Durability::Pending { .. }) => {
                    unreachable!("an entry not yet on disk stays in the cache")
                }
            };
            if planned_bytes > 0 && planned_bytes + bytes > max_bytes {
                break;
            }

            // An empty entry counts as one byte, so that only the first entry can exceed the limit.
            planned_bytes += bytes.max(1);
            match (cached, durability) {
                (Some(entry), _) => plan.cached.push(entry.clone()),
                (None, Durability::OnDisk(location)) => {
                    plan.on_disk.push(locate_entry(state, position, location)?)
                }
                (None, Durability::Pending { .. }) => {}
            }
        }
        Ok(plan)
    }

    /// Reads what is on disk. `log_id` is part of every checksum, so that the records of another
    /// node's log are rejected.
    pub(crate) fn execute(self, log_id: u64) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::with_capacity(self.on_disk.len() + self.cached.len());
        let mut rest = &self.on_disk[..];
        while let Some(first) = rest.first() {
            let read_limit = first.location.offset + ADJACENT_READ_BYTES;
            let adjacent = rest[1..].iter().take_while(|next| {
                next.location.segment == first.location.segment
                    && record_end(next.location) <= read_limit
            });
            let count = 1 + adjacent.count();
            read_adjacent(&rest[..count], log_id, &mut entries)?;
            rest = &rest[count..];
        }

        entries.extend(self.cached);
        Ok(entries)
    }
}

fn locate_entry(
    state: &SharedState,
    position: Position,
    location: Location,
) -> io::Result<DiskEntry> {
    let file = state.files.get(&location.segment).cloned();
    let file =
        file.ok_or_else(|| unreadable_entry_error(position, location, "its segment is not open"))?;
    Ok(DiskEntry {
        position,
        location,
        file,
    })
}

fn record_end(location: Location) -> u32 {
    location.offset + encoded_record_bytes(entry_payload_bytes(location.payload_bytes as usize))
}

/// Reads entries of one segment, sorted by offset, with a single read.
fn read_adjacent(adjacent: &[DiskEntry], log_id: u64, entries: &mut Vec<Entry>) -> io::Result<()> {
    let first = &adjacent[0];
    let last = &adjacent[adjacent.len() - 1];
    let start = first.location.offset;
    let mut bytes = vec![0; (record_end(last.location) - start) as usize];
    first.file.read_exact_at(&mut bytes, u64::from(start))?;

    let seed = segment_checksum_seed(log_id, first.location.segment);
    for expected in adjacent {
        let offset = (expected.location.offset - start) as usize;
        let record = &bytes[offset..(record_end(expected.location) - start) as usize];
        let payload = verify_record(record, seed, expected);
        let payload = payload.map_err(|reason| {
            unreadable_entry_error(expected.position, expected.location, reason)
        })?;
        entries.push(Entry {
            position: expected.position,
            // A copy, because a part of the buffer would keep all of it in memory.
            payload: Bytes::copy_from_slice(payload),
        });
    }
    Ok(())
}

/// The payload of the entry in `record`, if it is the expected entry.
fn verify_record<'a>(
    record: &'a [u8],
    seed: u32,
    expected: &DiskEntry,
) -> Result<&'a [u8], &'static str> {
    if !is_checksum_valid(seed, expected.location.offset, record) {
        return Err("the checksum of its record is wrong");
    }

    let mut header_bytes = [0; RECORD_HEADER_BYTES as usize];
    header_bytes.copy_from_slice(&record[..RECORD_HEADER_BYTES as usize]);
    let header = RecordHeader::parse(&header_bytes)?;

    let start = (RECORD_HEADER_BYTES + ENTRY_PREFIX_BYTES) as usize;
    let end = start + expected.location.payload_bytes as usize;
    let is_same_size = header.payload_bytes == ENTRY_PREFIX_BYTES + expected.location.payload_bytes;
    let position = decode_position(&record[RECORD_HEADER_BYTES as usize..]);
    if header.kind != RecordKind::Entry || !is_same_size || position != Some(expected.position) {
        return Err("there is another record at this position");
    }
    Ok(&record[start..end])
}

fn unreadable_entry_error(position: Position, location: Location, reason: &str) -> io::Error {
    let text = format!(
        "entry {position} at byte {} of segment {} cannot be read: {reason}; the log of this node cannot be trusted",
        location.offset,
        file_name(location.segment),
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}
