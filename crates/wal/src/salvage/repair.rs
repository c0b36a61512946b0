//! Repairs a damaged log, provided that it has lost nothing that is still needed.
//!
//! Single flipped bits are corrected in place. For other damage, the vote and the unapplied entries
//! are copied to a new segment, whose header marks all earlier entries as purged. The old segments
//! are removed once the new one is durable. The new segment does not link to them, so after an
//! interruption the log still counts as damaged, and is repaired again.

use std::io;

use bytes::Bytes;

use super::SalvagedLog;
use super::inventory::TailState;
use super::partial_log::{VoteUncertainty, index_after};
use crate::disk::{Disk, DiskFile};
use crate::format::{
    ENTRY_PREFIX_BYTES, HEADER_BLOCK_BYTES, LogState, PAGE_BYTES, RecordKind, RecordPlacement,
    SEGMENT_NUMBER_MAX, SegmentHeader, encode_position, encode_record, encoded_record_bytes,
    segment_checksum_seed,
};
use crate::names::{SPARE_NAMES, file_name};
use crate::options::MAX_SEGMENT_BYTES;
use crate::segment::{remove_segment, remove_spare};
use crate::types::Position;

/// Why a log cannot be repaired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RewriteError {
    /// The end of the log is unknown.
    #[error("acknowledged entries may be missing at its end")]
    UnknownEnd,
    /// The entry with this index is lost or uncertain, and not applied.
    #[error("entry {0} may be lost, and the store does not have it")]
    LostEntry(u64),
    /// A lost record may be the latest vote.
    #[error("the latest vote may be lost")]
    LostVote,
    /// The remaining entries may belong to another history than the applied ones.
    #[error("its entries may not continue those in the store")]
    DivergentHistory,
    /// The remaining entries exceed the maximum segment size, or segment numbers are exhausted.
    #[error("the entries that the store lacks do not fit into a new segment")]
    SegmentLimit,
}

/// A rewrite of a log that loses nothing.
pub struct RewritePlan<'a> {
    log: &'a SalvagedLog,
    header: SegmentHeader,
}

impl SalvagedLog {
    /// Writes the corrected bits to disk, and returns their number. This completes the repair if
    /// `damage` is empty.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn write_corrections(&self, disk: &dyn Disk) -> io::Result<usize> {
        for correction in &self.inventory.corrections {
            let file = disk.open(&file_name(correction.segment))?;
            file.write_all_at(&[correction.byte], correction.offset as u64)?;
            file.sync_data()?;
        }
        Ok(self.inventory.corrections.len())
    }

    /// Plans a rewrite that purges the log up to `applied`. Uses `fallback_vote` if the latest vote
    /// may be lost. Does no I/O.
    ///
    /// # Errors
    /// If the rewritten log might lack a vote or an entry that is still needed.
    pub fn plan_rewrite(
        &self,
        applied: Option<Position>,
        fallback_vote: Option<Bytes>,
    ) -> Result<RewritePlan<'_>, RewriteError> {
        // The new log starts after the existing purge or the applied entry, whichever is later.
        let purged = std::cmp::max_by_key(self.purged, applied, |position| index_after(*position));
        self.check_entries_after(purged)?;

        let log = &self.inventory.log;
        let vote = if log.vote_uncertainty == VoteUncertainty::None {
            self.vote.clone()
        } else {
            Some(fallback_vote.ok_or(RewriteError::LostVote)?)
        };

        let entry_bytes: u64 = self
            .entry_locations(index_after(purged))
            .map(|(_, location)| {
                u64::from(encoded_record_bytes(
                    ENTRY_PREFIX_BYTES + location.payload_bytes,
                ))
            })
            .sum();
        // The segment is no larger than necessary, because the disk may be nearly full until the
        // old segments are gone. The extra page has room for the record that follows the entries.
        let segment_bytes = entry_bytes.next_multiple_of(PAGE_BYTES.into())
            + u64::from(HEADER_BLOCK_BYTES + PAGE_BYTES);
        let newest = self.segments[self.segments.len() - 1];
        if segment_bytes > MAX_SEGMENT_BYTES || newest >= SEGMENT_NUMBER_MAX {
            return Err(RewriteError::SegmentLimit);
        }

        let header = SegmentHeader {
            log_id: self.inventory.log_id,
            segment: newest + 1,
            segment_bytes: segment_bytes as u32,
            previous_end: 0,
            state: LogState {
                // Never 0: a later salvage would take the segment for the start of an empty log,
                // which contradicts `last`.
                next_sequence: log.state.next_sequence + 1,
                last: purged,
                purged,
                vote,
                committed: self.committed.clone(),
            },
            is_recycled: false,
        };
        Ok(RewritePlan { log: self, header })
    }

    /// Checks that all entries after `purged` are intact, and that they continue the applied ones.
    fn check_entries_after(&self, purged: Option<Position>) -> Result<(), RewriteError> {
        let log = &self.inventory.log;
        // If two records are lost at the end, the first may be a purge that moved the end of the
        // log forward to any index, and the second an acknowledged entry after that index.
        if log.is_contradictory
            || self.inventory.tail == TailState::Lost
            || log.trailing_lost_records > 1
        {
            return Err(RewriteError::UnknownEnd);
        }

        // The entries in `gaps` cannot be read, and a lost truncation may have removed those in
        // `uncertain`.
        let unreliable = self.gaps.iter().chain(&self.uncertain);
        let mut unreliable_end = unreliable.map(|range| range.end).max();
        if log.trailing_lost_records == 1 {
            // The lost record may be an entry after the last one.
            unreliable_end = unreliable_end.max(Some(index_after(self.last) + 1));
        }
        if let Some(end) = unreliable_end
            && end > index_after(purged)
        {
            return Err(RewriteError::LostEntry(end - 1));
        }

        // If the store is not ahead of the log's own purge, there is no applied entry to compare.
        let Some(applied) = purged.filter(|purged| Some(*purged) != self.purged) else {
            return Ok(());
        };
        // If the log has an entry of the same term at the applied index or the next, it contained
        // the applied entry. Entries below `uncertain_below_index` prove nothing, because lost
        // records may have replaced them.
        let mut entries = self.entry_locations(applied.index.max(log.uncertain_below_index));
        match entries.next() {
            Some((position, _)) if position.term != applied.term => {
                Err(RewriteError::DivergentHistory)
            }
            _ => Ok(()),
        }
    }
}

impl RewritePlan<'_> {
    /// Replaces the log. The store must be durable up to the applied position of the plan.
    ///
    /// # Errors
    /// Any I/O error. Nothing that is needed is lost then.
    pub fn run(&self, disk: &dyn Disk) -> io::Result<()> {
        // Spares are files prepared to become segments. The new segment is written under the name
        // of one, which recovery never reads, and renamed when it is complete.
        for name in SPARE_NAMES {
            remove_spare(disk, name)?;
        }

        let file = disk.create(SPARE_NAMES[0])?;
        self.write_segment(file.as_ref())?;
        disk.rename(SPARE_NAMES[0], &file_name(self.header.segment))?;
        disk.sync_dir()?;

        for number in &self.log.segments {
            remove_segment(disk, *number)?;
        }
        Ok(())
    }

    fn write_segment(&self, file: &dyn DiskFile) -> io::Result<()> {
        let header = &self.header;
        file.allocate(header.segment_bytes.into())?;
        file.write_all_at(&header.encode(), 0)?;

        let mut placement = RecordPlacement {
            seed: segment_checksum_seed(header.log_id, header.segment),
            offset: HEADER_BLOCK_BYTES,
            durable: HEADER_BLOCK_BYTES,
            sequence: header.state.next_sequence,
        };
        let mut append = |kind, parts: &[&[u8]]| {
            let mut record = Vec::new();
            encode_record(&mut record, placement, kind, parts);
            file.write_all_at(&record, placement.offset.into())?;
            placement.offset += record.len() as u32;
            // All of the file is durable before it becomes a segment.
            placement.durable = placement.offset;
            placement.sequence += 1;
            io::Result::Ok(())
        };

        for entry in self.log.entries(index_after(header.state.purged)) {
            let entry = entry?;
            append(
                RecordKind::Entry,
                &[&encode_position(entry.position), &entry.payload],
            )?;
        }
        // This record proves the last entry durable, so damage to it cannot pass for a torn write.
        append(RecordKind::Durable, &[])?;
        file.sync_data()
    }
}
