//! The entries of the log and their locations.
//!
//! Each entry has a slot of 24 bytes. A running log and the replay of its records at startup both
//! update the index through this module, so they cannot disagree.

use std::collections::VecDeque;

use crate::types::{Location, Position};

/// Whether an entry is on disk, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// Not yet on disk. The ticket is a serial number that distinguishes this entry from one that
    /// gets the same index after a truncation.
    Pending { ticket: u64 },
    /// On disk.
    OnDisk(Location),
}

#[derive(Debug, Clone, Copy)]
struct EntrySlot {
    term: u64,
    durability: Durability,
}

/// Why an operation does not fit the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IndexError {
    /// The next entry must have this index.
    NotConsecutive { expected: u64 },
    /// A purge up to here would leave a gap before the first entry.
    PurgeLeavesGap { first: u64 },
}

/// The entries of the log: `(purged, last]`, without gaps.
#[derive(Debug, Default)]
pub(crate) struct LogIndex {
    purged: Option<Position>,
    /// Index of the first slot; meaningless if there is none.
    first_index: u64,
    slots: VecDeque<EntrySlot>,
}

impl LogIndex {
    /// An empty log that was purged up to here.
    pub(crate) fn starting_after(purged: Option<Position>) -> LogIndex {
        LogIndex {
            purged,
            ..LogIndex::default()
        }
    }

    /// The last purged position.
    pub(crate) fn purged(&self) -> Option<Position> {
        self.purged
    }

    /// The last entry, or the last purged position if there is no entry.
    pub(crate) fn last(&self) -> Option<Position> {
        match self.slots.back() {
            Some(slot) => Some(Position::new(slot.term, self.end_index() - 1)),
            None => self.purged,
        }
    }

    /// Indexes of the entries.
    pub(crate) fn range(&self) -> std::ops::Range<u64> {
        if self.slots.is_empty() {
            0..0
        } else {
            self.first_index..self.end_index()
        }
    }

    /// Number of entries.
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    fn end_index(&self) -> u64 {
        self.first_index + self.slots.len() as u64
    }

    /// The index that the next entry must have; `None` for a log without a history, which accepts
    /// any.
    pub(crate) fn next_index(&self) -> Option<u64> {
        self.last().map(|last| last.index + 1)
    }

    /// The position of the entry at `index`. Also known for the last purged entry.
    pub(crate) fn position(&self, index: u64) -> Option<Position> {
        match self.slot(index) {
            Some(slot) => Some(Position::new(slot.term, index)),
            None => self.purged.filter(|purged| purged.index == index),
        }
    }

    /// Index of the last entry that is followed by at least this many bytes of payload on disk.
    pub(crate) fn last_index_before_tail(&self, bytes: u64) -> Option<u64> {
        let mut following_bytes = 0;
        for (offset, slot) in self.slots.iter().enumerate().rev() {
            if following_bytes >= bytes {
                return Some(self.first_index + offset as u64);
            }
            if let Durability::OnDisk(location) = slot.durability {
                following_bytes += u64::from(location.payload_bytes);
            }
        }
        None
    }

    /// Whether the entry at `index` is on disk, and where.
    pub(crate) fn durability(&self, index: u64) -> Option<Durability> {
        self.slot(index).map(|slot| slot.durability)
    }

    fn slot(&self, index: u64) -> Option<&EntrySlot> {
        let offset = index.checked_sub(self.first_index)?;
        self.slots.get(usize::try_from(offset).ok()?)
    }

    /// Adds an entry at the end.
    pub(crate) fn append(
        &mut self,
        position: Position,
        durability: Durability,
    ) -> Result<(), IndexError> {
        if let Some(expected) = self.next_index()
            && expected != position.index
        {
            return Err(IndexError::NotConsecutive { expected });
        }

        if self.slots.is_empty() {
            self.first_index = position.index;
        }
        self.slots.push_back(EntrySlot {
            term: position.term,
            durability,
        });
        Ok(())
    }

    /// Removes entries above `last`, or all if it is `None`. Returns whether there were any.
    pub(crate) fn truncate_after(&mut self, last: Option<u64>) -> bool {
        let kept_count = match last {
            None => 0,
            Some(last) => last.saturating_add(1).saturating_sub(self.first_index),
        };

        let previous_len = self.slots.len();
        self.slots
            .truncate(usize::try_from(kept_count).unwrap_or(usize::MAX));
        self.slots.len() < previous_len
    }

    /// Whether `purge` would change anything.
    pub(crate) fn would_purge(&self, upto: Position) -> Result<bool, IndexError> {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(false);
        }
        if !self.slots.is_empty() && upto.index + 1 < self.first_index {
            return Err(IndexError::PurgeLeavesGap {
                first: self.first_index,
            });
        }
        Ok(true)
    }

    /// Removes entries up to `upto`, which can be beyond the last one. Returns `false` if the log
    /// was already purged that far.
    pub(crate) fn purge(&mut self, upto: Position) -> Result<bool, IndexError> {
        if !self.would_purge(upto)? {
            return Ok(false);
        }

        let purged_count = (upto.index + 1)
            .saturating_sub(self.first_index)
            .min(self.slots.len() as u64);
        self.slots.drain(..purged_count as usize);
        self.first_index += purged_count;
        self.purged = Some(upto);
        Ok(true)
    }

    /// Records that a pending entry is on disk, unless it has been removed or replaced.
    pub(crate) fn mark_durable(&mut self, index: u64, ticket: u64, location: Location) {
        let Some(offset) = index
            .checked_sub(self.first_index)
            .and_then(|offset| usize::try_from(offset).ok())
        else {
            return;
        };

        if let Some(slot) = self.slots.get_mut(offset)
            && slot.durability == (Durability::Pending { ticket })
        {
            slot.durability = Durability::OnDisk(location);
        }
    }

    /// Replaces the last purged position, even with an earlier one. Only the replay at startup uses
    /// this: it begins with a provisional position, and corrects it as it reads truncations and
    /// purges.
    pub(crate) fn override_purged_position(&mut self, purged: Option<Position>) {
        let is_contiguous = purged.is_some_and(|purged| purged.index + 1 == self.first_index);
        assert!(
            self.slots.is_empty() || is_contiguous,
            "a forced purge ends where the entries start"
        );
        self.purged = purged;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled_index(range: std::ops::Range<u64>) -> LogIndex {
        let mut index = LogIndex::default();
        for i in range {
            index
                .append(Position::new(1, i), Durability::Pending { ticket: i })
                .unwrap();
        }
        index
    }

    #[test]
    fn a_slot_takes_24_bytes() {
        assert_eq!(size_of::<EntrySlot>(), 24);
    }

    #[test]
    fn the_first_entry_may_have_any_index_and_then_there_are_no_gaps() {
        let mut index = filled_index(2..5);
        assert_eq!(index.range(), 2..5);

        let gap = index.append(Position::new(1, 6), Durability::Pending { ticket: 0 });
        assert_eq!(gap, Err(IndexError::NotConsecutive { expected: 5 }));
        assert_eq!(
            index.purge(Position::new(1, 0)),
            Err(IndexError::PurgeLeavesGap { first: 2 })
        );

        assert_eq!(index.purge(Position::new(1, 1)), Ok(true));
        assert_eq!(
            (index.range(), index.purged()),
            (2..5, Some(Position::new(1, 1)))
        );
    }

    #[test]
    fn purging_beyond_the_end_moves_the_end() {
        let mut index = filled_index(0..5);
        assert_eq!(index.purge(Position::new(2, 20)), Ok(true));
        assert_eq!((index.len(), index.last()), (0, Some(Position::new(2, 20))));
        assert_eq!(index.purge(Position::new(2, 7)), Ok(false));
        assert_eq!(index.next_index(), Some(21));
        assert_eq!(index.position(20), Some(Position::new(2, 20)));
    }

    #[test]
    fn last_followed_by_counts_only_bytes_on_disk() {
        let mut index = filled_index(5..10);
        for i in 5..9 {
            let location = Location {
                segment: 1,
                offset: 4096,
                payload_bytes: 100,
            };
            let ticket = i;
            index.mark_durable(i, ticket, location);
        }

        for (bytes, last) in [
            (0, Some(9)),
            (1, Some(7)),
            (100, Some(7)),
            (101, Some(6)),
            (300, Some(5)),
            (301, None),
        ] {
            assert_eq!(index.last_index_before_tail(bytes), last, "{bytes}");
        }
        assert_eq!(LogIndex::default().last_index_before_tail(0), None);
    }

    #[test]
    fn truncating_below_the_purge_empties_the_log() {
        let mut index = filled_index(0..5);
        index.purge(Position::new(1, 2)).unwrap();

        assert!(index.truncate_after(Some(1)));
        assert_eq!(
            (index.last(), index.next_index()),
            (Some(Position::new(1, 2)), Some(3))
        );
        assert!(!index.truncate_after(None));
    }

    #[test]
    fn stale_ticket_does_not_mark_a_replaced_entry_durable() {
        let mut index = filled_index(0..2);
        index.truncate_after(Some(0));
        index
            .append(Position::new(2, 1), Durability::Pending { ticket: 9 })
            .unwrap();
        let location = Location {
            segment: 1,
            offset: 4096,
            payload_bytes: 1,
        };

        let (stale_ticket, current_ticket) = (1, 9);
        index.mark_durable(1, stale_ticket, location);
        assert_eq!(index.durability(1), Some(Durability::Pending { ticket: 9 }));

        index.mark_durable(1, current_ticket, location);
        assert_eq!(index.durability(1), Some(Durability::OnDisk(location)));
    }
}
