//! Checks whether what a cluster's clients observed was allowed.
//!
//! A harness writes one [`Record`] for every operation of every client ([`history`]). The checkers
//! use nothing else and share no code with the cluster: they replay the history on their own model
//! of the store.

mod call;
mod coverage;
mod hashes;
pub mod history;
mod key_index;
mod lease_lifetime;
mod leases;
mod locks;
mod outside_writes;
mod read_your_writes;
mod registers;
pub mod report;
mod revisions;
pub mod rewrites;
mod sets;
pub mod settings;
mod watch;
mod watch_session;
pub mod wire;

use key_index::KeyIndex;
use revisions::RevisionTimes;

// An `Answer` is a whole response: its revision, and a `Reply` with the content.
pub use history::{Answer, Outcome, Record, Reply, Request};
pub use outside_writes::OutsideWrites;
pub use read_your_writes::BALANCER_ENDPOINT;
pub use report::{Check, Report, Verdict};
pub use settings::{Fault, Settings};

/// Runs every checker that applies to the history.
pub fn check(history: &[Record], settings: &Settings) -> Report {
    check_with_outside_writes(history, settings, &OutsideWrites::default())
}

/// Like [`check`]. `outside_writes` lists the revisions created by clients that the history does
/// not record, and so limits which unexplained revisions the checkers may attribute to them.
pub fn check_with_outside_writes(
    history: &[Record],
    settings: &Settings,
    outside_writes: &OutsideWrites,
) -> Report {
    let count_outcomes = |predicate: fn(&Outcome) -> bool| {
        history
            .iter()
            .filter(|record| predicate(&record.outcome))
            .count() as u64
    };

    let key_index = KeyIndex::from_history(history);
    let revision_times = RevisionTimes::from_history(history);
    // Whether clients that the history does not record also wrote to the cluster.
    let has_outside_writers = settings.strangers;
    let revision_checks = revisions::check(
        history,
        &key_index,
        &revision_times,
        has_outside_writers.then_some(outside_writes),
    );
    // The model's replay of the history, which later checkers compare with.
    let replay = revision_checks.replay.as_ref();

    let mut checks = vec![coverage::check(history, settings)];
    checks.extend(registers::check(history));
    checks.extend(revision_checks.checks);
    checks.extend(sets::check(history));
    checks.extend(watch::check(history, &key_index, replay));
    checks.extend(locks::check(history, &key_index, &revision_times, replay));
    checks.extend(leases::check(history, &revision_times, replay));
    checks.extend(hashes::check(history));
    // Older releases acknowledge a write before they apply it locally.
    if !settings.older_release {
        checks.extend(read_your_writes::check(history));
    }

    Report {
        operations: history.len() as u64,
        failed: count_outcomes(|outcome| matches!(outcome, Outcome::Failed(_))),
        unknown: count_outcomes(|outcome| matches!(outcome, Outcome::Unknown(_))),
        checks,
    }
}
