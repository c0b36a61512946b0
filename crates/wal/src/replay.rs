//! Replays records in the order in which they were written.
//!
//! The oldest segment may start in the middle of the log, because earlier entries were purged and
//! their segments deleted. The record of that purge comes later. Until then, the replay assumes
//! that the log is purged up to the start of the segment, and it verifies this at the end.

use bytes::Bytes;

use crate::format::{LogState, MAX_STATE_BYTES, RecordKind, decode_position};
use crate::index::{Durability, IndexError, LogIndex};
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
    NotConsecutive { position: Position, expected: u64 },
    /// The entry conflicts with a purge.
    #[error("entry {0} conflicts with a purge")]
    ConflictsWithPurge(Position),
    /// Entries after the purged ones would be missing.
    #[error("a purge up to {0} leaves a gap")]
    PurgeLeavesGap(Position),
    /// Segments are missing at the beginning.
    #[error("entries up to {} were never purged, but their segments are missing", upto.map_or_else(|| "-".to_string(), |upto| upto.to_string()))]
    SegmentsMissing { upto: Option<Position> },
}

/// A log that is being replayed.
pub(crate) struct LogReplay {
    /// The entries so far. `index.purged()` is the position up to which the log is assumed to be
    /// purged, at first the last one before the oldest segment. `state.purged` is the position that
    /// purge records have confirmed, and may be lower until the replay ends.
    index: LogIndex,
    /// State according to the records, except for `last`, which is not updated.
    state: LogState,
    record_count: u64,
}

impl LogReplay {
    /// Starts with the state in the header of the oldest segment.
    pub(crate) fn starting_at(state: &LogState) -> LogReplay {
        LogReplay {
            index: LogIndex::starting_after(state.last),
            state: state.clone(),
            record_count: 0,
        }
    }

    /// Records replayed.
    pub(crate) fn record_count(&self) -> u64 {
        self.record_count
    }

    /// The sequence number that the next record must have.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.state.next_sequence
    }

    /// Whether the next segment, with this state in its header, continues the records before it.
    pub(crate) fn matches_header(&self, header: &LogState) -> bool {
        let current = LogState {
            last: self.index.last(),
            ..self.state.clone()
        };
        current == *header
    }

    /// Replays one record; returns the index if it is an entry. An error says why it does not fit.
    pub(crate) fn apply(
        &mut self,
        segment: u32,
        offset: u32,
        record: &ScannedRecord<'_>,
    ) -> Result<Option<u64>, ReplayError> {
        if record.sequence != self.state.next_sequence {
            return Err(ReplayError::OutOfSequence {
                found: record.sequence,
                expected: self.state.next_sequence,
            });
        }

        self.state.next_sequence += 1;
        self.record_count += 1;

        match record.kind {
            RecordKind::Entry => {
                return self.append_entry(segment, offset, record.payload).map(Some);
            }
            RecordKind::Vote => self.state.vote = Some(parse_vote_or_committed(record.payload)?),
            RecordKind::Committed => {
                self.state.committed = Some(parse_vote_or_committed(record.payload)?)
            }
            // A truncation without a position removes all entries.
            RecordKind::Truncate if record.payload.is_empty() => self.truncate(None),
            RecordKind::Truncate => {
                let last = parse_position(record.payload, "a truncation")?;
                self.truncate(Some(last));
            }
            RecordKind::Purge => {
                let upto = parse_position(record.payload, "a purge")?;
                self.purge(upto)?;
            }
            // This record only states how far its segment is durable.
            RecordKind::Durable => {}
        }
        Ok(None)
    }

    fn append_entry(
        &mut self,
        segment: u32,
        offset: u32,
        payload: &[u8],
    ) -> Result<u64, ReplayError> {
        let position = parse_position(payload, "an entry")?;
        let payload_bytes = payload.len() as u32 - crate::format::ENTRY_PREFIX_BYTES;
        let durability = Durability::OnDisk(Location {
            segment,
            offset,
            payload_bytes,
        });

        self.index
            .append(position, durability)
            .map_err(|error| match error {
                IndexError::NotConsecutive { expected } => {
                    ReplayError::NotConsecutive { position, expected }
                }
                IndexError::PurgeLeavesGap { .. } => ReplayError::ConflictsWithPurge(position),
            })?;
        Ok(position.index)
    }

    fn truncate(&mut self, last: Option<Position>) {
        self.index.truncate_after(index_of(last));
        let assumed_purged = index_of(self.index.purged());
        let is_purge_unconfirmed = assumed_purged > index_of(self.state.purged);
        if is_purge_unconfirmed && index_of(last) < assumed_purged {
            // The truncation also removes entries that were in deleted segments, so the next entry
            // follows `last` instead of the assumed position.
            self.index.override_purged_position(last);
        }
    }

    fn purge(&mut self, upto: Position) -> Result<(), ReplayError> {
        self.state.purged = Some(upto);
        match self.index.purged() {
            // The purge ends in a deleted segment.
            Some(assumed) if assumed.index > upto.index => Ok(()),
            // The purge confirms the assumed index, and supplies the term.
            Some(assumed) if assumed.index == upto.index => {
                self.index.override_purged_position(Some(upto));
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
        let assumed_purged = self.index.purged();
        let confirmed_purged = self.state.purged;
        // Unless a record has confirmed the assumed purge, the earlier segments were lost.
        if index_of(assumed_purged) != index_of(confirmed_purged) {
            return Err(ReplayError::SegmentsMissing {
                upto: assumed_purged,
            });
        }

        let last = self.index.last();
        Ok((self.index, LogState { last, ..self.state }))
    }
}

/// The position at the start of a payload. `record_name` names the record in the error.
fn parse_position(payload: &[u8], record_name: &'static str) -> Result<Position, ReplayError> {
    decode_position(payload).ok_or(ReplayError::NoPosition(record_name))
}

/// A vote or a committed mark (how far the log is committed). Each must fit into the header of the
/// next segment.
fn parse_vote_or_committed(payload: &[u8]) -> Result<Bytes, ReplayError> {
    if payload.len() > MAX_STATE_BYTES {
        return Err(ReplayError::StateTooLong);
    }
    Ok(Bytes::copy_from_slice(payload))
}

fn index_of(position: Option<Position>) -> Option<u64> {
    position.map(|position| position.index)
}
