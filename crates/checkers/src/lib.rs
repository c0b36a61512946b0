//! Checks whether what a cluster's clients observed was allowed.
//!
//! A harness writes one [`Record`] for every operation of every client ([`history`]). The checkers
//! use nothing else and share no code with the cluster: they replay the history on their own model
//! of the store.

mod call;
mod coverage;
mod hashes;
pub mod history;
#[doc(hidden)]
pub mod internals;
mod leases;
mod lives;
mod locks;
mod names;
mod outside_writes;
mod own_writes;
mod registers;
pub mod report;
mod revisions;
pub mod rewrites;
mod session;
mod sets;
pub mod settings;
mod watch;
pub mod wire;

use names::Names;
use outside_writes::OutsideWrites;
use revisions::Known;

pub use history::{Answer, Outcome, Record, Reply, Request};
pub use report::{Check, Report, Verdict};
pub use settings::{Fault, Settings};

/// Runs every checker that applies to the history.
pub fn check(history: &[Record], settings: &Settings) -> Report {
    run_checkers(history, settings, &OutsideWrites::default())
}

fn run_checkers(history: &[Record], settings: &Settings, outside: &OutsideWrites) -> Report {
    let count = |wanted: fn(&Outcome) -> bool| {
        history
            .iter()
            .filter(|record| wanted(&record.outcome))
            .count() as u64
    };
    let names = Names::of(history);
    let known = Known::of(history);
    let revisions = revisions::check(
        history,
        &names,
        &known,
        settings.strangers.then_some(outside),
    );
    let replayed = revisions.replayed.as_ref();

    let mut checks = vec![coverage::check(history, settings)];
    checks.extend(registers::check(history));
    checks.extend(revisions.checks);
    checks.extend(sets::check(history));
    checks.extend(watch::check(history, &names, replayed));
    checks.extend(locks::check(history, &names, &known, replayed));
    checks.extend(leases::check(history, &known, replayed));
    checks.extend(hashes::check(history));
    if !settings.older_release {
        checks.extend(own_writes::check(history));
    }
    Report {
        operations: history.len() as u64,
        failed: count(|outcome| matches!(outcome, Outcome::Failed(_))),
        unknown: count(|outcome| matches!(outcome, Outcome::Unknown(_))),
        checks,
    }
}
