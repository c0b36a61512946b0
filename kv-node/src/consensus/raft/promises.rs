//! Remembers the votes and entries that other members have acknowledged, to recognize one that
//! returns with an older copy of its disk.
//!
//! Raft relies on every member keeping its vote and the entries that it has confirmed. A restored
//! virtual machine or volume has lost some of them, and cannot detect that locally. So each node
//! keeps its peers' acknowledgements in memory, and a starting member asks the others for its own.

use std::{collections::BTreeMap, fmt, sync::Arc};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The term and index that a member has acknowledged. It never decreases while the member's disk is
/// intact: entries are only truncated for the leader of a later term, and the term is compared
/// first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Promise {
    /// The term of its vote. A member votes once in a term.
    pub term: u64,
    /// The index of the last entry that it has stored in that term. `None` if only its vote is
    /// known.
    pub index: Option<u64>,
}

impl Promise {
    /// The promise of a member that has voted in a term.
    pub(crate) fn from_vote(term: u64) -> Promise {
        Promise { term, index: None }
    }
}

impl fmt::Display for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.index {
            Some(index) => write!(f, "entry {index} in term {}", self.term),
            None => write!(f, "term {}", self.term),
        }
    }
}

/// The latest promise of each member. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Promises(Arc<Mutex<BTreeMap<u64, Promise>>>);

impl Promises {
    /// Records a promise, unless a later one is known.
    pub(crate) fn record(&self, member: u64, promise: Promise) {
        let mut promises = self.0.lock();
        let latest = promises.entry(member).or_default();
        *latest = promise.max(*latest);
    }

    /// The latest promise of a member. For an unknown member, it is term 0 without an index, which
    /// any disk satisfies.
    pub(crate) fn latest_promise(&self, member: u64) -> Promise {
        self.0.lock().get(&member).copied().unwrap_or_default()
    }

    /// Whether a member that now lacks the entry at `missing_index` had acknowledged it to the
    /// leader of `term`.
    pub(crate) fn is_broken(&self, member: u64, term: u64, missing_index: u64) -> bool {
        let promise = self.latest_promise(member);
        promise.term == term && promise.index >= Some(missing_index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: u64 = 5;
    const OTHER_MEMBER: u64 = 6;

    fn entry_promise(term: u64, index: u64) -> Promise {
        Promise {
            term,
            index: Some(index),
        }
    }

    #[test]
    fn promise_of_a_later_term_supersedes_a_higher_index() {
        let promises = Promises::default();
        for promise in [
            entry_promise(2, 9),
            entry_promise(2, 7),
            Promise::from_vote(2),
            entry_promise(1, 30),
        ] {
            promises.record(MEMBER, promise);
        }

        assert_eq!(promises.latest_promise(MEMBER), entry_promise(2, 9));
        assert!(promises.is_broken(MEMBER, 2, 9));
        assert!(
            !promises.is_broken(MEMBER, 2, 10)
                && !promises.is_broken(MEMBER, 3, 9)
                && !promises.is_broken(OTHER_MEMBER, 2, 9)
        );

        promises.record(MEMBER, Promise::from_vote(3));
        assert!(
            entry_promise(3, 4) > promises.latest_promise(MEMBER)
                && entry_promise(2, 9) < promises.latest_promise(MEMBER)
        );
    }
}
