//! Replays records of which some are lost, and keeps track of what those may have been. No I/O.
//!
//! Sequence numbers say how many records are lost. A later vote or segment header replaces any vote
//! among them. A later entry, truncation or segment header says where the log ended at that point.
//! The entries before the loss are then known to be still part of the log in two cases:
//!
//! - Only one record is lost. Replacing an entry takes two: a truncation and the new entry.
//! - The last of these entries has the same term as the new end of the log. A leader never replaces
//!   its own entries.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::correction::SHORT_RECORD_BYTES;
use crate::format::{
    ENTRY_PREFIX_BYTES, INDEX_OR_SEQUENCE_MAX, LogState, MAX_STATE_BYTES, RECORD_HEADER_BYTES,
    RecordKind, decode_position,
};
use crate::scan::ScannedRecord;
use crate::types::{Location, Position};

/// Whether lost records may have replaced the last known vote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VoteUncertainty {
    #[default]
    None,
    /// A lost record may be a vote, but the next intact entry can still show that it was not.
    UntilNextEntry,
    /// A lost record may be a vote, and the next entry or truncation has not ruled that out. Only a
    /// later vote or segment header removes the doubt.
    UntilNextVote,
}

/// What is known about a log.
#[derive(Default)]
pub(super) struct PartialLog {
    pub(super) state: LogState,
    /// The entries that can be read, by ascending index.
    /// Each has its term and index (`Position`), and its place on disk (`Location`).
    pub(super) readable_entries: VecDeque<(Position, Location)>,
    /// The number of records that are lost since the end of the log was last known, that is, since
    /// the last intact entry, truncation or segment header.
    pub(super) trailing_lost_records: u64,
    pub(super) vote_uncertainty: VoteUncertainty,
    /// Entries below this index may have been replaced.
    pub(super) uncertain_below_index: u64,
    /// Whether intact records contradict each other. Nothing is certain then.
    pub(super) is_contradictory: bool,
    /// The index of the first entry, if the log was never purged.
    first_index: u64,
}

/// The index after a position.
pub(super) fn index_after(position: Option<Position>) -> u64 {
    position.map_or(0, |position| position.index + 1)
}

impl PartialLog {
    /// Continues at the record with this number. `skipped_bytes` is the size of the gap since the
    /// last intact record, or `None` if it is unknown. Returns whether records are lost.
    pub(super) fn skip_to(&mut self, sequence: u64, skipped_bytes: Option<u32>) -> bool {
        let expected = std::mem::replace(
            &mut self.state.next_sequence,
            sequence.min(INDEX_OR_SEQUENCE_MAX),
        );
        let lost_count = self.state.next_sequence.saturating_sub(expected);
        // Sequence numbers never decrease, and bytes are skipped exactly if records are lost.
        let gap_contradicts_count =
            skipped_bytes.is_some_and(|skipped_bytes| (skipped_bytes == 0) != (lost_count == 0));
        self.is_contradictory |= sequence < expected || gap_contradicts_count;
        if lost_count == 0 {
            return false;
        }

        // The size can rule out a vote: only entries are long, and a vote has a payload.
        let is_single_entry = lost_count == 1 && skipped_bytes > Some(SHORT_RECORD_BYTES);
        let have_no_payload = skipped_bytes.map(u64::from)
            == Some(lost_count.saturating_mul(RECORD_HEADER_BYTES.into()));
        if !is_single_entry && !have_no_payload {
            self.vote_uncertainty = self.vote_uncertainty.max(VoteUncertainty::UntilNextEntry);
        }

        // If the end of the log is known, a single lost entry must be the next one.
        match &mut self.state.last {
            Some(last) if is_single_entry && self.trailing_lost_records == 0 => last.index += 1,
            _ => self.trailing_lost_records = self.trailing_lost_records.saturating_add(lost_count),
        }
        true
    }

    /// Continues with the state in the header of a segment.
    pub(super) fn apply_header(&mut self, state: &LogState) {
        // If no record is lost, the header must agree with the records on where the log ends.
        self.is_contradictory |= self.trailing_lost_records == 0
            && index_after(state.last) != index_after(self.state.last);
        self.set_log_end(state.last, index_after(state.last));
        self.state = state.clone();
        self.vote_uncertainty = VoteUncertainty::None;
        self.drop_purged();
    }

    /// Replays an intact record.
    pub(super) fn apply_record(&mut self, segment: u32, offset: u32, record: &ScannedRecord<'_>) {
        self.state.next_sequence += 1;

        let payload = record.payload;
        let fits_in_segment_header = payload.len() <= MAX_STATE_BYTES;
        match (record.kind, decode_position(payload)) {
            (RecordKind::Entry, Some(position)) => {
                let location = Location {
                    segment,
                    offset,
                    payload_bytes: payload.len() as u32 - ENTRY_PREFIX_BYTES,
                };
                self.apply_entry(position, location);
            }
            (RecordKind::Vote, _) if fits_in_segment_header => {
                self.state.vote = Some(Bytes::copy_from_slice(payload));
                self.vote_uncertainty = VoteUncertainty::None;
            }
            (RecordKind::Committed, _) if fits_in_segment_header => {
                self.state.committed = Some(Bytes::copy_from_slice(payload))
            }
            // A truncation without a payload removes all entries.
            (RecordKind::Truncate, last) if last.is_some() || payload.is_empty() => {
                self.set_log_end(last, index_after(last))
            }
            (RecordKind::Purge, Some(upto)) => {
                self.state.purged = Some(upto);
                if index_after(self.state.last) <= index_after(Some(upto)) {
                    self.state.last = Some(upto);
                }
                self.drop_purged();
            }
            // This record only states how far its segment is durable.
            (RecordKind::Durable, _) => {}
            _ => self.is_contradictory = true,
        }
    }

    fn apply_entry(&mut self, position: Position, location: Location) {
        let follows_last = position.index == index_after(self.state.last);
        match (self.trailing_lost_records, self.state.last) {
            // The first entry of a log may have any index.
            (0, None) => self.first_index = position.index,
            // If no record is lost, the indexes must be consecutive.
            (0, Some(_)) => self.is_contradictory |= !follows_last,
            // The only lost record has moved the end of the log, so it was not a vote.
            (1, Some(_))
                if !follows_last && self.vote_uncertainty == VoteUncertainty::UntilNextEntry =>
            {
                self.vote_uncertainty = VoteUncertainty::None;
            }
            _ => {}
        }

        self.set_log_end(Some(position), position.index);
        self.readable_entries.push_back((position, location));
    }

    /// Records that the log ends at `last`, and removes the entries from `remove_from_index` on.
    fn set_log_end(&mut self, last: Option<Position>, remove_from_index: u64) {
        while self
            .readable_entries
            .back()
            .is_some_and(|(position, _)| position.index >= remove_from_index)
        {
            self.readable_entries.pop_back();
        }

        self.uncertain_below_index = self.uncertain_below_index.min(remove_from_index);
        let last_kept = self.readable_entries.back().map(|(position, _)| *position);
        // Replacing an entry takes two records: a truncation and the new entry. So two or more lost
        // records may have replaced the kept entries, unless the last kept entry has the same term
        // as `last`: a leader never replaces its own entries.
        let is_same_term = last_kept.map(|kept| kept.term) == last.map(|last| last.term);
        if self.trailing_lost_records > 1 && !is_same_term {
            self.uncertain_below_index = index_after(last_kept);
        }
        if self.vote_uncertainty == VoteUncertainty::UntilNextEntry {
            self.vote_uncertainty = VoteUncertainty::UntilNextVote;
        }

        self.state.last = last;
        self.trailing_lost_records = 0;
    }

    fn drop_purged(&mut self) {
        let start = index_after(self.state.purged);
        let purged_count = self
            .readable_entries
            .partition_point(|(position, _)| position.index < start);
        self.readable_entries.drain(..purged_count);
    }

    /// The indexes of all entries, whether they can be read or not.
    pub(super) fn indexes(&self) -> Range<u64> {
        let start = match self.state.purged {
            Some(purged) => purged.index + 1,
            None => self.first_index,
        };
        start..index_after(self.state.last)
    }

    /// The indexes of the entries that cannot be read.
    pub(super) fn gaps(&self) -> Vec<Range<u64>> {
        let Range { mut start, end } = self.indexes();
        let mut gaps = Vec::new();
        for index in self
            .readable_entries
            .iter()
            .map(|(position, _)| position.index)
            .chain([end])
        {
            if start < index {
                gaps.push(start..index);
            }
            start = index + 1;
        }
        gaps
    }
}
