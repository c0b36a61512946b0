//! The terms of the log from which a backup was made.
//!
//! A cluster whose disks were rolled back keeps its lineage and reuses revisions, and a compaction
//! erases the writes that would show the difference. The random IDs that leaders draw for their
//! terms still show it.
//!
//! `Evidence` says whether a comparison confirms or contradicts that two logs belong to the same
//! lineage.

use kv_core::Evidence;
use serde::{Deserialize, Serialize};

/// A term that has entries in a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    /// The Raft term.
    pub number: u64,
    /// The index of its first known entry.
    pub first_index: u64,
    /// A random number that its leader chose. Leaders before release 0.1.4 choose none.
    pub id: Option<u64>,
}

/// The last entry that a backup contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnd {
    index: u64,
    term: Term,
}

/// The latest terms of a log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogTerms {
    /// In ascending order, without a gap.
    pub terms: Vec<Term>,
    /// The index of the last entry.
    pub last_index: u64,
}

impl LogTerms {
    /// The part of the log up to an index; `None` if the term of that entry is unknown.
    pub fn truncate_to(mut self, index: u64) -> Option<LogTerms> {
        self.terms.retain(|term| term.first_index <= index);
        let is_known = index <= self.last_index && !self.terms.is_empty();
        self.last_index = index;
        is_known.then_some(self)
    }

    /// The last entry, unless the log is empty.
    pub fn end(&self) -> Option<LogEnd> {
        Some(LogEnd {
            index: self.last_index,
            term: *self.terms.last()?,
        })
    }

    /// Whether this log contains `end`, the last entry of another log. An equal index and term
    /// number are no proof, because a rolled-back cluster reuses both.
    pub fn check_contains(&self, end: LogEnd) -> Evidence {
        if end.index > self.last_index {
            return Evidence::Contradicts;
        }

        let Some(local_term) = self
            .terms
            .iter()
            .rfind(|term| term.first_index <= end.index)
        else {
            // The entry is older than all terms that are still known.
            return Evidence::Inconclusive;
        };
        if local_term.number != end.term.number {
            return Evidence::Contradicts;
        }

        match (local_term.id, end.term.id) {
            (Some(local_id), Some(other_id)) if local_id == other_id => Evidence::Confirms,
            (Some(_), Some(_)) => Evidence::Contradicts,
            _ => Evidence::Inconclusive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each term is its number, first index and ID.
    fn log_terms(terms: &[(u64, u64, Option<u64>)], last_index: u64) -> LogTerms {
        let terms = terms.iter().map(|&(number, first_index, id)| Term {
            number,
            first_index,
            id,
        });
        LogTerms {
            terms: terms.collect(),
            last_index,
        }
    }

    #[test]
    fn log_end_is_contradicted_only_by_a_missing_or_different_entry() {
        let first_term = (1, 1, Some(11));
        let full_log = log_terms(&[first_term, (2, 21, Some(22))], 30);
        let end = full_log.clone().truncate_to(20).unwrap().end().unwrap();

        for (later, expected) in [
            (full_log, Evidence::Confirms),
            // The log ends before index 20.
            (log_terms(&[first_term], 19), Evidence::Contradicts),
            // Index 20 belongs to another term.
            (
                log_terms(&[first_term, (2, 20, Some(22))], 30),
                Evidence::Contradicts,
            ),
            // The term has the same number, but another ID or none.
            (log_terms(&[(1, 1, Some(12))], 30), Evidence::Contradicts),
            (log_terms(&[(1, 1, None)], 30), Evidence::Inconclusive),
            // The term of index 20 is no longer known.
            (log_terms(&[(70, 25, Some(77))], 30), Evidence::Inconclusive),
        ] {
            assert_eq!(later.check_contains(end), expected, "{later:?}");
        }
    }
}
