//! What the clients with TTL keys have seen in a run: violations, and how often each case occurred.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::verdict::Verdict;

/// A case that a run counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Case {
    TtlWrite,
    RestoredByUndo,
    RestoredByRevert,
    RevokedKeyStaysDeleted,
    ExpiredKeyStaysDeleted,
    NoLeaseLeft,
    RoundCompleted,
    RoundInterrupted,
    RejectedByQuota,
    MemberAbsent,
    MemberRolledBack,
    FaultyClientPruned,
    ClientNamed,
    LeakPruned,
    SessionSurvived,
}

impl Case {
    /// The results of undo and revert. A run fails without one of them, or of [`Case::REQUIRED`],
    /// because it has then tested too little.
    pub(super) const REPAIRS: [Case; 4] = [
        Case::RestoredByUndo,
        Case::RestoredByRevert,
        Case::RevokedKeyStaysDeleted,
        Case::ExpiredKeyStaysDeleted,
    ];
    const REQUIRED: [Case; 4] = [
        Case::NoLeaseLeft,
        Case::MemberAbsent,
        Case::LeakPruned,
        Case::SessionSurvived,
    ];

    fn name(self) -> &'static str {
        match self {
            Case::TtlWrite => "writes with a TTL",
            Case::RestoredByUndo => "TTL keys restored by an undo",
            Case::RestoredByRevert => "TTL keys restored by a revert",
            Case::RevokedKeyStaysDeleted => "keys of revoked leases that did not return",
            Case::ExpiredKeyStaysDeleted => "keys of expired leases that did not return",
            Case::NoLeaseLeft => "deletions of TTL keys that left no lease",
            Case::RoundCompleted => "rounds completed",
            Case::RoundInterrupted => "rounds interrupted",
            Case::RejectedByQuota => "TTL writes and rewrites over a quota",
            Case::MemberAbsent => "absences of a member while the others restarted",
            Case::MemberRolledBack => "members rolled back",
            Case::FaultyClientPruned => "leases pruned during faults",
            Case::ClientNamed => "printed commands that name the shared address",
            Case::LeakPruned => "leases pruned by default or as printed",
            Case::SessionSurvived => "sessions that survived",
        }
    }
}

/// Shared by all clients with TTL keys.
pub(super) struct Observations {
    verdict: Arc<Verdict>,
    counts: Mutex<BTreeMap<Case, u64>>,
    /// Since when the cluster has used all features of this release without interruption.
    upgraded_at: Mutex<Option<Instant>>,
}

impl Observations {
    pub(super) fn new(verdict: Arc<Verdict>) -> Observations {
        Observations {
            verdict,
            counts: Mutex::default(),
            upgraded_at: Mutex::default(),
        }
    }

    pub(super) fn add_violation(&self, violation: String) {
        self.verdict.add_violation(violation);
    }

    pub(super) fn add(&self, case: Case, count: u64) {
        *self.counts.lock().entry(case).or_default() += count;
    }

    pub(super) fn count(&self, case: Case) -> u64 {
        self.counts.lock().get(&case).copied().unwrap_or(0)
    }

    /// The counts by the names of their cases.
    pub(super) fn counts(&self) -> BTreeMap<String, u64> {
        let counts = self.counts.lock();
        let named = counts
            .iter()
            .map(|(case, count)| (case.name().to_owned(), *count));
        named.collect()
    }

    /// Adds a violation for each required case that has not occurred.
    pub(super) fn check_coverage(&self) {
        for case in Case::REPAIRS.into_iter().chain(Case::REQUIRED) {
            if self.count(case) == 0 {
                self.add_violation(format!("the run has no {}", case.name()));
            }
        }
    }

    /// Records whether the cluster uses all features of this release from now on.
    pub(super) fn set_upgraded(&self, is_upgraded: bool) {
        *self.upgraded_at.lock() = is_upgraded.then(Instant::now);
    }

    /// Whether the cluster has used all features of this release from `start` until now.
    pub(super) fn is_upgraded_since(&self, start: Instant) -> bool {
        self.upgraded_at.lock().is_some_and(|at| at <= start)
    }
}
