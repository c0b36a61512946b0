//! Reads a damaged log without changing it: `inventory` finds the intact records, and `trace`
//! infers what the lost ones may have been. From the result, `repair` writes a log that opens
//! again.

mod inventory;
pub(crate) mod repair;
mod trace;

use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;

use crate::correction::{correct_header, correct_record};
use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::{
    ENTRY_PREFIX_BYTES, HEADER_BLOCK_BYTES, SegmentHeader, checksum_ok, decode_position,
    encoded_bytes, segment_seed,
};
use crate::names::{file_name, parse_name};
use crate::newest::noted;
use crate::real::RealDisk;
use crate::scan::ScannedRecord;
use crate::types::{Entry, Location, Position};
use crate::watermark::Watermark;
use inventory::{Inventory, Tail};

/// What can be read of a log. The entries stay on disk.
pub struct Salvaged {
    /// The last vote that can be read.
    pub vote: Option<Bytes>,
    /// The last committed mark that can be read.
    pub committed: Option<Bytes>,
    /// The last purge that can be read.
    pub purged: Option<Position>,
    /// The last entry that is known to exist, or `purged`. If it cannot be read, its term may be
    /// higher.
    pub last: Option<Position>,
    /// The indexes between `purged` and `last` whose entries cannot be read, in ascending order.
    pub gaps: Vec<Range<u64>>,
    /// The indexes whose entries a lost truncation may have removed.
    pub doubtful: Vec<Range<u64>>,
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
pub fn salvage(dir: &Path) -> Result<Salvaged, OpenError> {
    salvage_of(dir, log_id(dir).unwrap_or_default())
}

/// Like [`salvage`] for a log whose ID is known, which needs no intact header.
///
/// # Errors
/// See [`salvage`].
pub fn salvage_of(dir: &Path, log_id: u64) -> Result<Salvaged, OpenError> {
    Salvaged::read(&RealDisk::read_only(dir), log_id)
}

/// The ID of the log in a directory, if the header of any segment can be read.
pub fn log_id(dir: &Path) -> Option<u64> {
    let disk = RealDisk::read_only(dir);
    numbers(&disk.list().ok()?)
        .into_iter()
        .rev()
        .find_map(|number| {
            let file = disk.open(&file_name(number)).ok()?;
            let mut block = file.read_vec_at(HEADER_BLOCK_BYTES as usize, 0).ok()?;
            correct_header(&mut block);
            Some(SegmentHeader::decode(&block).ok()?.log_id)
        })
}

fn numbers(names: &[String]) -> Vec<u32> {
    let mut numbers: Vec<u32> = names.iter().filter_map(|name| parse_name(name)).collect();
    numbers.sort_unstable();
    numbers
}

impl Salvaged {
    /// Reads the log on a disk.
    ///
    /// # Errors
    /// See [`salvage`].
    pub fn read(disk: &dyn Disk, log_id: u64) -> Result<Salvaged, OpenError> {
        let names = match disk.list() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(OpenError::io("listing the directory"))?,
        };
        let segments = numbers(&names);
        let last = *segments.last().ok_or(OpenError::Missing)?;
        let newest = noted(&names).map_or(last, |(noted, _)| noted.max(last));
        let mut inventory = Inventory::new(log_id);
        for &number in &segments {
            inventory.segment(disk, number, number == newest)?;
            if number < newest && segments.binary_search(&(number + 1)).is_err() {
                inventory.note(number + 1, 0, "the segment is missing");
                inventory.tail = Tail::Lost;
            }
        }
        if let Some(watermark) = Watermark::read(disk, &names, log_id) {
            inventory.check_end(watermark);
        }
        Ok(Salvaged::of(inventory, segments))
    }

    fn of(mut inventory: Inventory, segments: Vec<u32>) -> Salvaged {
        let gaps = inventory.trace.gaps();
        if inventory.damage.is_empty() && !gaps.is_empty() {
            inventory.note(segments[0], 0, "segments before it are missing");
        }
        let mut damage = std::mem::take(&mut inventory.damage);
        let trace = &inventory.trace;
        if trace.is_contradictory {
            damage.push("records contradict each other".to_string());
        }
        let is_anchored =
            trace.lost == 0 && !trace.is_contradictory && inventory.tail != Tail::Lost;
        let mut doubtful = trace.indexes();
        if is_anchored {
            doubtful.end = trace.doubtful_end;
        }
        Salvaged {
            vote: trace.state.vote.clone(),
            committed: trace.state.committed.clone(),
            purged: trace.state.purged,
            last: trace.state.last,
            gaps,
            doubtful: Vec::from_iter((!doubtful.is_empty()).then_some(doubtful)),
            is_end_certain: is_anchored && inventory.tail == Tail::Clean,
            damage,
            segments,
            inventory,
        }
    }

    /// The entries from this index on, without those in `gaps`. Each is read and verified again.
    pub fn entries(&self, from_index: u64) -> impl Iterator<Item = io::Result<Entry>> + '_ {
        self.slots(from_index)
            .map(|(position, location)| self.entry(position, location))
    }

    fn slots(&self, from_index: u64) -> impl Iterator<Item = (Position, Location)> + '_ {
        let slots = &self.inventory.trace.slots;
        let first = slots.partition_point(|(position, _)| position.index < from_index);
        slots.range(first..).copied()
    }

    fn entry(&self, position: Position, location: Location) -> io::Result<Entry> {
        let Location {
            segment, offset, ..
        } = location;
        let seed = segment_seed(self.inventory.log_id, segment);
        let size = encoded_bytes(ENTRY_PREFIX_BYTES + location.payload_bytes);
        let mut bytes =
            self.inventory.files[&segment].read_vec_at(size as usize, u64::from(offset))?;
        if !checksum_ok(seed, offset, &bytes) {
            correct_record(&mut bytes, seed, offset);
        }
        match ScannedRecord::parse(&bytes, seed, offset) {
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
