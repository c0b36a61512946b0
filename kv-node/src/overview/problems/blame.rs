//! Decides which member is to blame for a faulty link. One link has two ends, so it takes a
//! majority to blame a member: a majority that is connected within itself, and whose links with
//! that member all fail.

use std::collections::BTreeSet;

use super::case::{Case, Edge};

/// The members that are to blame for faulty links.
pub(super) struct Blame<'a> {
    /// Members to which a majority cannot connect.
    pub unreached: BTreeSet<&'a str>,
    /// Members that cannot connect to a majority.
    pub unreaching: BTreeSet<&'a str>,
}

impl<'a> Blame<'a> {
    /// Assigns blame from the working and the faulty links. A link may be in neither list.
    pub(super) fn of(case: &Case<'a>, good: &[Edge<'a>], bad: &[Edge<'a>]) -> Blame<'a> {
        let is_connected = |id: &&str| {
            let reached = good
                .iter()
                .filter(|edge| edge.from == *id)
                .map(|edge| edge.to);
            case.evidence.contains_key(id) && case.is_majority(reached.chain([*id]))
        };
        let blamed = |ends: fn(&Edge<'a>) -> (&'a str, &'a str)| {
            let is_blamed = |id: &&str| {
                let others = bad.iter().map(ends).filter(|(one, _)| one == id);
                case.is_majority(others.map(|(_, other)| other).filter(is_connected))
            };
            bad.iter()
                .map(|edge| ends(edge).0)
                .filter(is_blamed)
                .collect()
        };
        Blame {
            unreached: blamed(|edge| (edge.to, edge.from)),
            unreaching: blamed(|edge| (edge.from, edge.to)),
        }
    }

    pub(super) fn culprit(&self, edge: &Edge<'a>) -> Option<&'a str> {
        let is_blamed = |id: &&str| self.unreached.contains(id) || self.unreaching.contains(id);
        let direct = self
            .unreached
            .get(edge.to)
            .or(self.unreaching.get(edge.from));
        direct
            .copied()
            .or([edge.to, edge.from].into_iter().find(is_blamed))
    }
}
