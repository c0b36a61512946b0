//! Reads a damaged log without changing it: `inventory` finds the intact records, and `partial_log`
//! infers what the lost ones may have been. From the result, `repair` writes a log that opens
//! again.

mod inventory;
mod partial_log;
pub(crate) mod repair;

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;

use crate::correction::{correct_header, correct_record};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::{
    ENTRY_PREFIX_BYTES, HEADER_BLOCK_BYTES, SegmentHeader, decode_position, encoded_record_bytes,
    is_checksum_valid, segment_checksum_seed,
};
use crate::names::{file_name, parse_segment_number};
use crate::newest_segment::find_newest_marker;
use crate::real_disk::RealDisk;
use crate::scan::ScannedRecord;
use crate::types::{Entry, Location, Position};
use crate::watermark::Watermark;
use inventory::{Inventory, SEGMENT_START, TailState};

/// What can be read of a log. The entries stay on disk.
pub struct SalvagedLog {
    /// The last vote that can be read.
    pub vote: Option<Bytes>,
    /// The last committed mark (how far the log is committed) that can be read.
    pub committed: Option<Bytes>,
    /// The last purge that can be read.
    pub purged: Option<Position>,
    /// The last entry that is known to exist, or `purged`. If it cannot be read, its term may be
    /// higher.
    pub last: Option<Position>,
    /// The indexes between `purged` and `last` whose entries cannot be read, in ascending order.
    pub gaps: Vec<Range<u64>>,
    /// The indexes whose entries a lost truncation may have removed.
    pub uncertain: Vec<Range<u64>>,
    /// If false, acknowledged entries may have followed `last`.
    pub is_end_certain: bool,
    /// Human-readable descriptions of the damage. Correctable bits are not listed.
    pub damage: Vec<String>,
    /// The numbers of all segment files, in ascending order. Never empty.
    segments: Vec<u32>,
    inventory: Inventory,
}

/// Reads the log in a directory. Opens nothing for writing.
///
/// # Errors
/// If there is no segment, the directory cannot be listed, or a newer release has written the log.
/// Damage is no error.
pub fn salvage(dir: &Path) -> Result<SalvagedLog, OpenError> {
    salvage_with_id(dir, log_id(dir).unwrap_or_default())
}

/// Like [`salvage`] for a log whose ID is known, which needs no intact header.
///
/// # Errors
/// See [`salvage`].
pub fn salvage_with_id(dir: &Path, log_id: u64) -> Result<SalvagedLog, OpenError> {
    SalvagedLog::read(&RealDisk::read_only(dir), log_id)
}

/// The ID of the log in a directory, if the header of any segment can be read.
pub fn log_id(dir: &Path) -> Option<u64> {
    let disk = RealDisk::read_only(dir);
    segment_numbers(&disk.list().ok()?)
        .into_iter()
        .rev()
        .find_map(|number| {
            let file = disk.open(&file_name(number)).ok()?;
            let mut block = file.read_vec_at(HEADER_BLOCK_BYTES as usize, 0).ok()?;
            correct_header(&mut block);
            Some(SegmentHeader::decode(&block).ok()?.log_id)
        })
}

fn segment_numbers(names: &[String]) -> Vec<u32> {
    let mut numbers: Vec<u32> = names
        .iter()
        .filter_map(|name| parse_segment_number(name))
        .collect();
    numbers.sort_unstable();
    numbers
}

impl SalvagedLog {
    /// Reads the log on a disk.
    ///
    /// # Errors
    /// See [`salvage`].
    pub fn read(disk: &dyn Disk, log_id: u64) -> Result<SalvagedLog, OpenError> {
        let names = match disk.list() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(OpenError::io("listing the directory"))?,
        };
        let segments = segment_numbers(&names);
        let last = *segments.last().ok_or(OpenError::Missing)?;
        // The name of a marker file records the newest segment, which may itself be lost.
        let newest = find_newest_marker(&names).map_or(last, |(marked, _)| marked.max(last));

        let mut inventory = Inventory::new(log_id);
        for &number in &segments {
            inventory.scan_segment(disk, number, number == newest)?;
            let is_next_segment_missing =
                number < newest && segments.binary_search(&(number + 1)).is_err();
            if is_next_segment_missing {
                inventory.report_damage(number + 1, SEGMENT_START, "the segment is missing");
                inventory.tail = TailState::Lost;
            }
        }

        // The watermark file records the end of a durable batch, so the log must reach it.
        if let Some(watermark) = Watermark::read(disk, &names, log_id) {
            inventory.check_watermark(watermark);
        }
        Ok(SalvagedLog::from_inventory(inventory, segments))
    }

    fn from_inventory(mut inventory: Inventory, segments: Vec<u32>) -> SalvagedLog {
        let gaps = inventory.log.gaps();
        // If all segments are intact, the missing entries were in segments before the oldest one.
        if inventory.damage.is_empty() && !gaps.is_empty() {
            inventory.report_damage(segments[0], SEGMENT_START, "segments before it are missing");
        }
        let mut damage = std::mem::take(&mut inventory.damage);
        let log = &inventory.log;
        if log.is_contradictory {
            damage.push("records contradict each other".to_string());
        }

        let has_no_loss_at_end = log.trailing_lost_records == 0
            && !log.is_contradictory
            && inventory.tail != TailState::Lost;
        // If records may be lost at the end, one of them may be a truncation of any entry.
        let mut uncertain = log.indexes();
        if has_no_loss_at_end {
            uncertain.end = log.uncertain_below_index;
        }

        SalvagedLog {
            vote: log.state.vote.clone(),
            committed: log.state.committed.clone(),
            purged: log.state.purged,
            last: log.state.last,
            gaps,
            uncertain: if uncertain.is_empty() {
                Vec::new()
            } else {
                vec![uncertain]
            },
            // A tail that looks like a torn write might also be a damaged, acknowledged batch.
            is_end_certain: has_no_loss_at_end && inventory.tail == TailState::Clean,
            damage,
            segments,
            inventory,
        }
    }

    /// The entries from this index on, without those in `gaps`. Each is read and verified again.
    pub fn entries(&self, from_index: u64) -> impl Iterator<Item = io::Result<Entry>> + '_ {
        self.entry_locations(from_index)
            .map(|(position, location)| self.read_entry(position, location))
    }

    fn entry_locations(&self, from_index: u64) -> impl Iterator<Item = (Position, Location)> + '_ {
        let readable_entries = &self.inventory.log.readable_entries;
        let first = readable_entries.partition_point(|(position, _)| position.index < from_index);
        readable_entries.range(first..).copied()
    }

    fn read_entry(&self, position: Position, location: Location) -> io::Result<Entry> {
        let Location {
            segment, offset, ..
        } = location;
        let checksum_seed = segment_checksum_seed(self.inventory.log_id, segment);
        let size = encoded_record_bytes(ENTRY_PREFIX_BYTES + location.payload_bytes);

        let mut bytes =
            self.inventory.files[&segment].read_vec_at(size as usize, u64::from(offset))?;
        if !is_checksum_valid(checksum_seed, offset, &bytes) {
            // This can repair a single flipped bit.
            correct_record(&mut bytes, checksum_seed, offset);
        }

        match ScannedRecord::parse(&bytes, checksum_seed, offset) {
            Some(record) if decode_position(record.payload) == Some(position) => Ok(Entry {
                position,
                payload: Bytes::copy_from_slice(&record.payload[ENTRY_PREFIX_BYTES as usize..]),
            }),
            _ => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("entry {position} has changed since it was found"),
            )),
        }
    }
}
