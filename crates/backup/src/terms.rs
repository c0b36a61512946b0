//! The terms of the log from which a backup was made.
//!
//! A cluster whose disks were rolled back keeps its lineage and reuses revisions, and a compaction
//! erases the writes that would show the difference. The random IDs that leaders draw for their
//! terms still show it.

use kv_core::internals::Evidence;
use serde::{Deserialize, Serialize};

/// A term that has entries in a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    /// Its number in Raft.
    pub number: u64,
    /// The index of its first known entry.
    pub first_index: u64,
    /// Drawn by its leader. Leaders before release 0.1.4 have none.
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
pub struct Terms {
    /// In ascending order, without a gap.
    pub terms: Vec<Term>,
    /// The index of the last entry.
    pub last_index: u64,
}

impl Terms {
    /// The part of the log up to an index; `None` if the term of that entry is unknown.
    pub fn up_to(mut self, index: u64) -> Option<Terms> {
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

    /// Whether this log contains the last entry of another one.
    pub fn evidence_of(&self, end: LogEnd) -> Evidence {
        if end.index > self.last_index {
            return Evidence::Contradicts;
        }
        let Some(own) = self
            .terms
            .iter()
            .rfind(|term| term.first_index <= end.index)
        else {
            return Evidence::Inconclusive;
        };
        if own.number != end.term.number {
            return Evidence::Contradicts;
        }

        match own.id.zip(end.term.id) {
            Some((own, theirs)) if own == theirs => Evidence::Confirms,
            Some(_) => Evidence::Contradicts,
            None => Evidence::Inconclusive,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each term is its number, first index and ID.
    fn log(terms: &[(u64, u64, Option<u64>)], last_index: u64) -> Terms {
        let terms = terms.iter().map(|&(number, first_index, id)| Term {
            number,
            first_index,
            id,
        });
        Terms {
            terms: terms.collect(),
            last_index,
        }
    }

    #[test]
    fn only_a_missing_or_different_entry_contradicts() {
        let first = (1, 1, Some(11));
        let whole = log(&[first, (2, 21, Some(22))], 30);
        let end = whole.clone().up_to(20).unwrap().end().unwrap();

        for (later, expected) in [
            (whole, Evidence::Confirms),
            (log(&[first], 19), Evidence::Contradicts),
            (log(&[first, (2, 20, Some(22))], 30), Evidence::Contradicts),
            (log(&[(1, 1, Some(12))], 30), Evidence::Contradicts),
            (log(&[(1, 1, None)], 30), Evidence::Inconclusive),
            (log(&[(70, 25, Some(77))], 30), Evidence::Inconclusive),
        ] {
            assert_eq!(later.evidence_of(end), expected, "{later:?}");
        }
    }
}
