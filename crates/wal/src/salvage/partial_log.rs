//! Replays records of which some are lost, and keeps track of what those may have been. No I/O.
//!
//! Sequence numbers say how many records are lost. A later vote or header replaces any vote among
//! them. A later entry, truncation or header is an *anchor*: it says where the log ended. The
//! entries before the loss are still part of the log if only one record is lost, because replacing
//! an entry takes two, or if the last of them has the term of the anchor, because a leader never
//! replaces its own entries.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use crate::correction::SHORT_RECORD_BYTES;
use crate::format::{
    ENTRY_PREFIX_BYTES, LogState, MAX_STATE_BYTES, NUMBER_MAX, RECORD_HEADER_BYTES, RecordKind,
    decode_position,
};
use crate::scan::ScannedRecord;
use crate::types::{Location, Position};

/// Whether lost records may have replaced the last known vote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VoteUncertainty {
    #[default]
    None,
    /// The next anchor may show that the lost record was an entry.
    SinceAnchor,
    /// An anchor has not ruled out a lost vote. Only a later vote or header removes the doubt.
    BeforeAnchor,
}

/// What is known about a log.
#[derive(Default)]
pub(super) struct PartialLog {
    pub(super) state: LogState,
    /// The entries that can be read, by ascending index.
    pub(super) slots: VecDeque<(Position, Location)>,
    /// The number of records that are lost since the last anchor.
    pub(super) lost_records: u64,
    pub(super) vote_uncertainty: VoteUncertainty,
    /// Entries below this index may have been replaced.
    pub(super) uncertain_end: u64,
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
        let expected = std::mem::replace(&mut self.state.next_sequence, sequence.min(NUMBER_MAX));
        let lost_count = self.state.next_sequence.saturating_sub(expected);
        // Sequence numbers never decrease, and bytes are skipped exactly if records are lost.
        self.is_contradictory |= sequence < expected
            || skipped_bytes.is_some_and(|skipped_bytes| (skipped_bytes == 0) != (lost_count == 0));
        if lost_count == 0 {
            return false;
        }

        // The size can rule out a vote: only entries are long, and a vote has a payload.
        let is_entry = lost_count == 1 && skipped_bytes > Some(SHORT_RECORD_BYTES);
        let are_empty = skipped_bytes.map(u64::from)
            == Some(lost_count.saturating_mul(RECORD_HEADER_BYTES.into()));
        if !is_entry && !are_empty {
            self.vote_uncertainty = self.vote_uncertainty.max(VoteUncertainty::SinceAnchor);
        }

        // If the end of the log is known, a single lost entry must be the next one.
        match &mut self.state.last {
            Some(last) if is_entry && self.lost_records == 0 => last.index += 1,
            _ => self.lost_records = self.lost_records.saturating_add(lost_count),
        }
        true
    }

    /// Continues with the state in the header of a segment.
    pub(super) fn apply_header(&mut self, state: &LogState) {
        // If no record is lost, the header must agree with the records on where the log ends.
        self.is_contradictory |=
            self.lost_records == 0 && index_after(state.last) != index_after(self.state.last);
        self.apply_anchor(state.last, index_after(state.last));
        self.state = state.clone();
        self.vote_uncertainty = VoteUncertainty::None;
        self.drop_purged();
    }

    /// Replays an intact record.
    pub(super) fn apply_record(&mut self, segment: u32, offset: u32, record: &ScannedRecord<'_>) {
        self.state.next_sequence += 1;

        let payload = record.payload;
        let is_short = payload.len() <= MAX_STATE_BYTES;
        match (record.kind, decode_position(payload)) {
            (RecordKind::Entry, Some(position)) => {
                let location = Location {
                    segment,
                    offset,
                    payload_bytes: payload.len() as u32 - ENTRY_PREFIX_BYTES,
                };
                self.apply_entry(position, location);
            }
            (RecordKind::Vote, _) if is_short => {
                self.state.vote = Some(Bytes::copy_from_slice(payload));
                self.vote_uncertainty = VoteUncertainty::None;
            }
            (RecordKind::Committed, _) if is_short => {
                self.state.committed = Some(Bytes::copy_from_slice(payload))
            }
            // A truncation without a payload removes all entries.
            (RecordKind::Truncate, last) if last.is_some() || payload.is_empty() => {
                self.apply_anchor(last, index_after(last))
            }
            (RecordKind::Purge, Some(upto)) => {
                self.state.purged = Some(upto);
                if index_after(self.state.last) <= index_after(Some(upto)) {
                    self.state.last = Some(upto);
                }
                self.drop_purged();
            }
            (RecordKind::Durable, _) => {}
            _ => self.is_contradictory = true,
        }
    }

    fn apply_entry(&mut self, position: Position, location: Location) {
        match (self.lost_records, self.state.last) {
            // The first entry of a log may have any index.
            (0, None) => self.first_index = position.index,
            (0, last) => self.is_contradictory |= position.index != index_after(last),
            (1, last @ Some(_))
                if position.index != index_after(last)
                    && self.vote_uncertainty == VoteUncertainty::SinceAnchor =>
            {
                // The lost record has moved the end of the log, which a vote does not.
                self.vote_uncertainty = VoteUncertainty::None;
            }
            _ => {}
        }

        self.apply_anchor(Some(position), position.index);
        self.slots.push_back((position, location));
    }

    /// The log ends at `last`. Of the entries so far, those below `kept_end` remain.
    fn apply_anchor(&mut self, last: Option<Position>, kept_end: u64) {
        while self
            .slots
            .back()
            .is_some_and(|(kept, _)| kept.index >= kept_end)
        {
            self.slots.pop_back();
        }

        self.uncertain_end = self.uncertain_end.min(kept_end);
        let kept = self.slots.back().map(|(kept, _)| *kept);
        // Replacing an entry takes two records: a truncation and the new entry. So two or more lost
        // records may have replaced the kept entries, unless the last kept entry has the same term
        // as `last`: a leader never replaces its own entries.
        if self.lost_records > 1 && kept.map(|kept| kept.term) != last.map(|last| last.term) {
            self.uncertain_end = index_after(kept);
        }
        if self.vote_uncertainty == VoteUncertainty::SinceAnchor {
            self.vote_uncertainty = VoteUncertainty::BeforeAnchor;
        }

        self.state.last = last;
        self.lost_records = 0;
    }

    fn drop_purged(&mut self) {
        let start = index_after(self.state.purged);
        let purged = self
            .slots
            .partition_point(|(position, _)| position.index < start);
        self.slots.drain(..purged);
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
            .slots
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
