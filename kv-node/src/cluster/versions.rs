//! The lowest version of the protocol among the members, from rounds of their answers. No I/O.
//!
//! During a rolling upgrade, a member can go back to its earlier release at any time. So the
//! version rises only if all members answer in the same round, while a single answer lowers it. A
//! member that stops responding keeps its version, and a new member has to answer first.

use std::collections::{BTreeMap, BTreeSet};

/// Lower than every version.
pub(super) const UNKNOWN_VERSION: u32 = 0;

/// What a node knows about the versions of the other members.
#[derive(Debug)]
pub(super) struct MemberVersions {
    local_version: u32,
    /// The members of the last round in which all answered.
    confirmed_by: BTreeSet<u64>,
    /// The lowest version in that round and since.
    confirmed_version: u32,
    last_round: BTreeMap<u64, Option<u32>>,
}

impl MemberVersions {
    pub(super) fn new(local_version: u32) -> MemberVersions {
        MemberVersions {
            local_version,
            confirmed_by: BTreeSet::new(),
            confirmed_version: local_version,
            last_round: BTreeMap::new(),
        }
    }

    /// Takes the answer of each other member, or `None` if it did not respond.
    pub(super) fn record(&mut self, round: BTreeMap<u64, Option<u32>>) {
        // If all members have answered, forget the minimum of earlier rounds. This is the only way
        // for `confirmed_version` to rise.
        if round.values().all(Option::is_some) {
            self.confirmed_by = round.keys().copied().collect();
            self.confirmed_version = self.local_version;
        }

        self.confirmed_version = round
            .values()
            .flatten()
            .copied()
            .fold(self.confirmed_version, u32::min);
        assert!(
            self.confirmed_version <= self.local_version,
            "this node speaks the common version"
        );

        self.last_round = round;
    }

    /// The version that this node and all the `others` are known to speak.
    pub(super) fn confirmed_version(&self, mut others: impl Iterator<Item = u64>) -> u32 {
        if others.all(|id| self.confirmed_by.contains(&id)) {
            self.confirmed_version
        } else {
            UNKNOWN_VERSION
        }
    }

    /// Whether the last round included all the `others`.
    pub(super) fn has_polled(&self, mut others: impl Iterator<Item = u64>) -> bool {
        others.all(|id| self.last_round.contains_key(&id))
    }

    /// The lowest version among this node and those of the `others` that responded in the last
    /// round.
    pub(super) fn lowest_responding_version(&self, others: impl Iterator<Item = u64>) -> u32 {
        others
            .filter_map(|id| *self.last_round.get(&id)?)
            .fold(self.local_version, u32::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENT: u32 = 0;

    /// Returns `(confirmed_version, lowest_responding_version)` after `rounds`. Each round holds
    /// the versions that the members 1 and 2 report, or `SILENT`.
    fn versions_after(local_version: u32, rounds: &[[u32; 2]]) -> (u32, u32) {
        let mut versions = MemberVersions::new(local_version);
        for round in rounds {
            let [first, second] = round.map(|version| (version != SILENT).then_some(version));
            versions.record([(1, first), (2, second)].into());
        }
        (
            versions.confirmed_version(1..=2),
            versions.lowest_responding_version(1..=2),
        )
    }

    #[test]
    fn upgraded_member_uses_the_old_version_until_all_are_upgraded() {
        let upgrade = [[2, 2], [SILENT, 2], [3, 2], [3, SILENT], [3, 3]];
        for rounds in 1..upgrade.len() {
            let (confirmed_version, _) = versions_after(3, &upgrade[..rounds]);
            assert_eq!(confirmed_version, 2);
        }
        assert_eq!(versions_after(3, &upgrade), (3, 3));
        assert_eq!(versions_after(2, &upgrade), (2, 2));
    }

    #[test]
    fn the_version_rises_only_if_all_answer_in_one_round() {
        assert_eq!(versions_after(2, &[]), (UNKNOWN_VERSION, 2));
        assert_eq!(
            versions_after(2, &[[2, SILENT], [SILENT, 2]]),
            (UNKNOWN_VERSION, 2)
        );
        assert_eq!(versions_after(2, &[[2, 1], [SILENT, 2]]), (1, 2));
    }

    #[test]
    fn one_answer_lowers_the_version_and_silence_does_not() {
        assert_eq!(versions_after(2, &[[2, 2], [SILENT, SILENT]]), (2, 2));
        assert_eq!(versions_after(2, &[[2, 2], [1, SILENT]]), (1, 1));
        assert_eq!(
            versions_after(2, &[[2, 2], [1, SILENT], [SILENT, 2]]),
            (1, 2)
        );
    }

    #[test]
    fn a_new_member_has_to_answer_first() {
        let mut versions = MemberVersions::new(2);
        assert_eq!(versions.confirmed_version(std::iter::empty()), 2);
        versions.record([(1, Some(2))].into());
        assert_eq!(versions.confirmed_version(1..=1), 2);
        assert_eq!(versions.confirmed_version(1..=2), UNKNOWN_VERSION);
    }
}
