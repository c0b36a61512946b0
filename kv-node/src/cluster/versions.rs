//! The lowest version of the protocol among the members, from rounds of their answers. No I/O.
//!
//! During a rolling upgrade, a member can go back to its earlier release at any time. So the
//! version rises only if all members answer in the same round, while a single answer lowers it. A
//! member that stops responding keeps its version, and a new member has to answer first.

use std::collections::{BTreeMap, BTreeSet};

/// Lower than every version.
pub(super) const UNKNOWN: u32 = 0;

/// What a node knows about the versions of the other members.
#[derive(Debug)]
pub(super) struct Versions {
    own: u32,
    /// The members of the last round in which all answered.
    confirmed_by: BTreeSet<u64>,
    /// The lowest version in that round and since.
    confirmed: u32,
    last_round: BTreeMap<u64, Option<u32>>,
}

impl Versions {
    pub(super) fn new(own: u32) -> Versions {
        Versions {
            own,
            confirmed_by: BTreeSet::new(),
            confirmed: own,
            last_round: BTreeMap::new(),
        }
    }

    /// Takes the answer of each other member, or `None` if it did not respond.
    pub(super) fn record(&mut self, round: BTreeMap<u64, Option<u32>>) {
        if round.values().all(Option::is_some) {
            self.confirmed_by = round.keys().copied().collect();
            self.confirmed = self.own;
        }
        self.confirmed = round
            .values()
            .flatten()
            .copied()
            .fold(self.confirmed, u32::min);
        assert!(
            self.confirmed <= self.own,
            "this node speaks the common version"
        );
        self.last_round = round;
    }

    /// The version that this node and all the `others` are known to speak.
    pub(super) fn confirmed(&self, mut others: impl Iterator<Item = u64>) -> u32 {
        if others.all(|id| self.confirmed_by.contains(&id)) {
            self.confirmed
        } else {
            UNKNOWN
        }
    }

    /// Whether the last round included all the `others`.
    pub(super) fn has_asked(&self, mut others: impl Iterator<Item = u64>) -> bool {
        others.all(|id| self.last_round.contains_key(&id))
    }

    /// The lowest version among this node and those of the `others` that responded in the last
    /// round.
    pub(super) fn responding(&self, others: impl Iterator<Item = u64>) -> u32 {
        others
            .filter_map(|id| *self.last_round.get(&id)?)
            .fold(self.own, u32::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `confirmed` and `responding` after rounds with the members 1 and 2, in which 0 is no answer.
    fn after(own: u32, rounds: &[[u32; 2]]) -> (u32, u32) {
        let mut versions = Versions::new(own);
        for round in rounds {
            versions.record(
                (1..)
                    .zip(round.map(|answer| (answer > 0).then_some(answer)))
                    .collect(),
            );
        }
        (versions.confirmed(1..=2), versions.responding(1..=2))
    }

    #[test]
    fn a_member_that_is_ahead_has_the_version_of_the_others_throughout_their_upgrade() {
        let upgrade = [[2, 2], [0, 2], [3, 2], [3, 0], [3, 3]];
        for rounds in 1..upgrade.len() {
            assert_eq!(after(3, &upgrade[..rounds]).0, 2);
        }
        assert_eq!(after(3, &upgrade), (3, 3));
        assert_eq!(after(2, &upgrade), (2, 2));
    }

    #[test]
    fn the_version_rises_only_if_all_answer_in_one_round() {
        assert_eq!(after(2, &[]), (UNKNOWN, 2));
        assert_eq!(after(2, &[[2, 0], [0, 2]]), (UNKNOWN, 2));
        assert_eq!(after(2, &[[2, 1], [0, 2]]), (1, 2));
    }

    #[test]
    fn one_answer_lowers_the_version_and_silence_does_not() {
        assert_eq!(after(2, &[[2, 2], [0, 0]]), (2, 2));
        assert_eq!(after(2, &[[2, 2], [1, 0]]), (1, 1));
        assert_eq!(after(2, &[[2, 2], [1, 0], [0, 2]]), (1, 2));
    }

    #[test]
    fn a_new_member_has_to_answer_first() {
        let mut versions = Versions::new(2);
        assert_eq!(versions.confirmed(std::iter::empty()), 2);
        versions.record([(1, Some(2))].into());
        assert_eq!(versions.confirmed(1..=1), 2);
        assert_eq!(versions.confirmed(1..=2), UNKNOWN);
    }
}
