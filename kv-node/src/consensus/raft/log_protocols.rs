//! Tracks which versions of the protocol a node needs to apply the entries of a log.

use crate::format::protocol::PROTOCOL;

/// For each version of the protocol, the last entry of a log that needs it. Index 0 stands for no
/// entry, because the first entry of a log is not a command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LogProtocols {
    last_indexes: [u64; PROTOCOL as usize + 1],
    /// The entries up to this index were not examined, so they may need any version. They are from
    /// before the node's start, or were replaced by a snapshot.
    pub(crate) unknown_upto: u64,
}

impl LogProtocols {
    /// Notes that the entry at `index` needs `protocol`.
    pub(crate) fn record(&mut self, index: u64, protocol: u32) {
        let last = &mut self.last_indexes[protocol as usize];
        *last = index.max(*last);
    }

    /// Adds the entries that `other` has recorded.
    pub(crate) fn merge(&mut self, other: &LogProtocols) {
        for (protocol, index) in (0..).zip(other.last_indexes) {
            self.record(index, protocol);
        }
    }

    /// Forgets the entries after `last_index`.
    pub(crate) fn truncate_after(&mut self, last_index: u64) {
        self.unknown_upto = self.unknown_upto.min(last_index);

        // Every release reads the first version, so its entries do not matter.
        for last in &mut self.last_indexes[2..] {
            if *last > last_index {
                // An earlier entry may need the same version.
                *last = 0;
                self.unknown_upto = last_index;
            }
        }
    }

    /// The last entry that is known to need a later version than `protocol`.
    pub(crate) fn last_newer_than(&self, protocol: u32) -> u64 {
        let later = self.last_indexes.iter().skip(protocol as usize + 1);
        later.copied().max().unwrap_or(0)
    }

    /// The last entry that a node of the earlier version `protocol` may be unable to read.
    pub(crate) fn last_unreadable(&self, protocol: u32) -> u64 {
        self.last_newer_than(protocol).max(self.unknown_upto)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_with(entries: &[(u64, u32)]) -> LogProtocols {
        let mut log = LogProtocols::default();
        for (index, protocol) in entries {
            log.record(*index, *protocol);
        }
        log
    }

    #[test]
    fn only_entries_of_later_versions_are_unreadable() {
        let log = log_with(&[(3, 5), (7, 4), (9, 1)]);
        let unreadable = [3, 4, 5].map(|protocol| log.last_unreadable(protocol));
        assert_eq!(unreadable, [7, 3, 0]);
    }

    #[test]
    fn truncating_a_newer_entry_makes_the_earlier_ones_unknown() {
        let mut log = log_with(&[(3, 5), (7, 5), (9, 1)]);
        log.truncate_after(8);
        assert_eq!((log.last_newer_than(4), log.unknown_upto), (7, 0));

        log.truncate_after(5);
        assert_eq!((log.last_newer_than(4), log.last_unreadable(4)), (0, 5));
    }
}
