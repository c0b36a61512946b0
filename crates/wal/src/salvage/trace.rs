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
    ENTRY_PREFIX_BYTES, Kind, LogState, MAX_STATE_BYTES, NUMBER_MAX, RECORD_HEADER_BYTES,
    decode_position,
};
use crate::scan::ScannedRecord;
use crate::types::{Location, Position};

/// Whether lost records may have replaced the last known vote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum VoteDoubt {
    #[default]
    None,
    /// The next anchor may show that the lost record was an entry.
    SinceAnchor,
    BeforeAnchor,
}

/// What is known about a log.
#[derive(Default)]
pub(super) struct Trace {
    pub(super) state: LogState,
    /// The entries that can be read, by ascending index.
    pub(super) slots: VecDeque<(Position, Location)>,
    /// The number of records that are lost since the last anchor.
    pub(super) lost: u64,
    pub(super) vote_doubt: VoteDoubt,
    /// Entries below this index may have been replaced.
    pub(super) doubtful_end: u64,
    /// Whether intact records contradict each other. Nothing is certain then.
    pub(super) is_contradictory: bool,
    /// The index of the first entry, if the log was never purged.
    first: u64,
}

/// The index after a position.
pub(super) fn after(position: Option<Position>) -> u64 {
    position.map_or(0, |position| position.index + 1)
}

impl Trace {
    /// Continues at the record with this number. `bytes` have been skipped, if that is known.
    /// Returns whether records are lost.
    pub(super) fn skip_to(&mut self, sequence: u64, bytes: Option<u32>) -> bool {
        let expected = std::mem::replace(&mut self.state.next_sequence, sequence.min(NUMBER_MAX));
        let count = self.state.next_sequence.saturating_sub(expected);
        self.is_contradictory |=
            sequence < expected || bytes.is_some_and(|bytes| (bytes == 0) != (count == 0));
        if count == 0 {
            return false;
        }
        let is_entry = count == 1 && bytes > Some(SHORT_RECORD_BYTES);
        let are_empty =
            bytes.map(u64::from) == Some(count.saturating_mul(RECORD_HEADER_BYTES.into()));
        if !is_entry && !are_empty {
            self.vote_doubt = self.vote_doubt.max(VoteDoubt::SinceAnchor);
        }
        match &mut self.state.last {
            Some(last) if is_entry && self.lost == 0 => last.index += 1,
            _ => self.lost = self.lost.saturating_add(count),
        }
        true
    }

    /// Continues with the state in the header of a segment.
    pub(super) fn header(&mut self, state: &LogState) {
        self.is_contradictory |= self.lost == 0 && after(state.last) != after(self.state.last);
        self.anchor(state.last, after(state.last));
        self.state = state.clone();
        self.vote_doubt = VoteDoubt::None;
        self.drop_purged();
    }

    /// Replays an intact record.
    pub(super) fn record(&mut self, segment: u32, offset: u32, record: &ScannedRecord<'_>) {
        self.state.next_sequence += 1;
        let payload = record.payload;
        let is_short = payload.len() <= MAX_STATE_BYTES;
        match (record.kind, decode_position(payload)) {
            (Kind::Entry, Some(position)) => {
                let location = Location {
                    segment,
                    offset,
                    payload_bytes: payload.len() as u32 - ENTRY_PREFIX_BYTES,
                };
                self.entry(position, location);
            }
            (Kind::Vote, _) if is_short => {
                self.state.vote = Some(Bytes::copy_from_slice(payload));
                self.vote_doubt = VoteDoubt::None;
            }
            (Kind::Committed, _) if is_short => {
                self.state.committed = Some(Bytes::copy_from_slice(payload))
            }
            (Kind::Truncate, last) if last.is_some() || payload.is_empty() => {
                self.anchor(last, after(last))
            }
            (Kind::Purge, Some(upto)) => {
                self.state.purged = Some(upto);
                if after(self.state.last) <= after(Some(upto)) {
                    self.state.last = Some(upto);
                }
                self.drop_purged();
            }
            (Kind::Durable, _) => {}
            _ => self.is_contradictory = true,
        }
    }

    fn entry(&mut self, position: Position, location: Location) {
        match (self.lost, self.state.last) {
            (0, None) => self.first = position.index,
            (0, last) => self.is_contradictory |= position.index != after(last),
            (1, last @ Some(_))
                if position.index != after(last) && self.vote_doubt == VoteDoubt::SinceAnchor =>
            {
                // The lost record has moved the end of the log, which a vote does not.
                self.vote_doubt = VoteDoubt::None;
            }
            _ => {}
        }
        self.anchor(Some(position), position.index);
        self.slots.push_back((position, location));
    }

    /// The log ends at `last`. Of the entries so far, those below `kept_end` remain.
    fn anchor(&mut self, last: Option<Position>, kept_end: u64) {
        while self
            .slots
            .back()
            .is_some_and(|(kept, _)| kept.index >= kept_end)
        {
            self.slots.pop_back();
        }
        self.doubtful_end = self.doubtful_end.min(kept_end);
        let kept = self.slots.back().map(|(kept, _)| *kept);
        if self.lost > 1 && kept.map(|kept| kept.term) != last.map(|last| last.term) {
            self.doubtful_end = after(kept);
        }
        if self.vote_doubt == VoteDoubt::SinceAnchor {
            self.vote_doubt = VoteDoubt::BeforeAnchor;
        }
        self.state.last = last;
        self.lost = 0;
    }

    fn drop_purged(&mut self) {
        let start = after(self.state.purged);
        let purged = self
            .slots
            .partition_point(|(position, _)| position.index < start);
        self.slots.drain(..purged);
    }

    /// The indexes of all entries, whether they can be read or not.
    pub(super) fn indexes(&self) -> Range<u64> {
        self.state
            .purged
            .map_or(self.first, |purged| purged.index + 1)..after(self.state.last)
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
