//! Replays records in the order in which they were written.
//!
//! The oldest segment may start in the middle of the log, because earlier entries were purged and
//! their segments deleted. The record of that purge comes later. Until then, the replay assumes
//! that the log is purged up to the start of the segment, and it verifies this at the end.

use bytes::Bytes;

use crate::format::{Kind, LogState, MAX_STATE_BYTES, decode_position};
use crate::index::{Durability, LogIndex, Misfit};
use crate::scan::ScannedRecord;
use crate::types::{Location, Position};

/// Why the records of a log are inconsistent. The log is then damaged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayError {
    /// A record is missing or duplicated.
    #[error("the record has number {found}, expected {expected}")]
    OutOfSequence { found: u64, expected: u64 },
    /// A record has no valid position.
    #[error("{0} without a position")]
    NoPosition(&'static str),
    /// A vote or committed mark would not fit into the header of the next segment.
    #[error("a vote or a committed mark that is too long")]
    StateTooLong,
    /// An entry is missing before this one.
    #[error("found entry {position}, expected index {expected}")]
    NotNext { position: Position, expected: u64 },
    /// The entry conflicts with a purge.
    #[error("entry {0} conflicts with a purge")]
    Misplaced(Position),
    /// Entries after the purged ones would be missing.
    #[error("a purge up to {0} leaves a gap")]
    PurgeLeavesGap(Position),
    /// Segments are missing at the beginning.
    #[error("entries up to {} were never purged, but their segments are missing", upto.map_or_else(|| "-".to_string(), |upto| upto.to_string()))]
    SegmentsMissing { upto: Option<Position> },
}

/// A log that is being replayed.
pub(crate) struct Replay {
    /// `index.purged` is the start of the first segment, as long as that is beyond `state.purged`.
    index: LogIndex,
    /// State according to the records, except for `last`, which is not updated.
    state: LogState,
    records: u64,
}

impl Replay {
    /// Starts with the state in the header of the oldest segment.
    pub(crate) fn starting_at(state: &LogState) -> Replay {
        Replay {
            index: LogIndex::starting_after(state.last),
            state: state.clone(),
            records: 0,
        }
    }

    /// Records replayed.
    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// The sequence number that the next record must have.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.state.next_sequence
    }

    /// Whether the next segment, with this state in its header, continues the records before it.
    pub(crate) fn continues_as(&self, header: &LogState) -> bool {
        let reached = LogState {
            last: self.index.last(),
            ..self.state.clone()
        };
        reached == *header
    }

    /// Replays one record; returns the index if it is an entry. An error says why it does not fit.
    pub(crate) fn apply(
        &mut self,
        segment: u32,
        offset: u32,
        found: &ScannedRecord<'_>,
    ) -> Result<Option<u64>, ReplayError> {
        if found.sequence != self.state.next_sequence {
            return Err(ReplayError::OutOfSequence {
                found: found.sequence,
                expected: self.state.next_sequence,
            });
        }
        self.state.next_sequence += 1;
        self.records += 1;
        match found.kind {
            Kind::Entry => return self.entry(segment, offset, found.payload).map(Some),
            Kind::Vote => self.state.vote = Some(state(found.payload)?),
            Kind::Committed => self.state.committed = Some(state(found.payload)?),
            Kind::Truncate if found.payload.is_empty() => self.truncate(None),
            Kind::Truncate => {
                let last = position(found.payload, "a truncation")?;
                self.truncate(Some(last));
            }
            Kind::Purge => {
                let upto = position(found.payload, "a purge")?;
                self.purge(upto)?;
            }
            Kind::Durable => {}
        }
        Ok(None)
    }

    fn entry(&mut self, segment: u32, offset: u32, payload: &[u8]) -> Result<u64, ReplayError> {
        let position = position(payload, "an entry")?;
        let payload_bytes = payload.len() as u32 - crate::format::ENTRY_PREFIX_BYTES;
        let durability = Durability::OnDisk(Location {
            segment,
            offset,
            payload_bytes,
        });
        self.index
            .append(position, durability)
            .map_err(|misfit| match misfit {
                Misfit::NotNext { expected } => ReplayError::NotNext { position, expected },
                Misfit::PurgeLeavesGap { .. } => ReplayError::Misplaced(position),
            })?;
        Ok(position.index)
    }

    fn truncate(&mut self, last: Option<Position>) {
        self.index.truncate_after(index_of(last));
        let start = index_of(self.index.purged());
        if start > index_of(self.state.purged) && index_of(last) < start {
            // The truncation goes back to entries of deleted segments. The log continues from
            // there.
            self.index.force_purged(last);
        }
    }

    fn purge(&mut self, upto: Position) -> Result<(), ReplayError> {
        self.state.purged = Some(upto);
        match self.index.purged() {
            // The purge ends in a deleted segment.
            Some(start) if start.index > upto.index => Ok(()),
            Some(start) if start.index == upto.index => {
                self.index.force_purged(Some(upto));
                Ok(())
            }
            _ => match self.index.purge(upto) {
                Ok(_) => Ok(()),
                Err(_) => Err(ReplayError::PurgeLeavesGap(upto)),
            },
        }
    }

    /// Returns the replayed log. An error says what is missing.
    pub(crate) fn finish(self) -> Result<(LogIndex, LogState), ReplayError> {
        let start = self.index.purged();
        let purged = self.state.purged;
        if index_of(start) != index_of(purged) {
            return Err(ReplayError::SegmentsMissing { upto: start });
        }
        let last = self.index.last();
        Ok((self.index, LogState { last, ..self.state }))
    }
}

/// The position at the start of a payload. `what` names the record in the error.
fn position(payload: &[u8], what: &'static str) -> Result<Position, ReplayError> {
    decode_position(payload).ok_or(ReplayError::NoPosition(what))
}

/// A vote or a committed mark, which must fit into the header of the next segment.
fn state(payload: &[u8]) -> Result<Bytes, ReplayError> {
    if payload.len() > MAX_STATE_BYTES {
        return Err(ReplayError::StateTooLong);
    }
    Ok(Bytes::copy_from_slice(payload))
}

fn index_of(position: Option<Position>) -> Option<u64> {
    position.map(|position| position.index)
}
