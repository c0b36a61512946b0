//! Each deliberate bug of the simulated store is found by the corresponding checker.

use quorate_checkers::{Settings, Verdict, check, history};

use crate::simulated::{Bug, Plan, run};

/// Bugs occur at random, so each is simulated with several seeds. It must occur with most of them.
const SEEDS: std::ops::Range<u64> = 0..6;

/// Simulates runs with a bug. In each run in which it occurs, every one of `expected_checkers`,
/// which are parts of the checkers' names, must report a violation.
fn assert_detected(bug: Bug, expected_checkers: &[&str]) {
    let mut runs_with_bug = 0;
    for seed in SEEDS {
        let plan = Plan {
            bug,
            ..Plan::new(seed)
        };
        let run = run(&plan);
        if run.bug_occurrences == 0 {
            continue;
        }
        runs_with_bug += 1;

        let report = check(&run.history, &Settings::default());
        let failed_checkers: Vec<&str> = report
            .checks
            .iter()
            .filter(|check| matches!(check.verdict, Verdict::Violation { .. }))
            .map(|check| check.checker.as_str())
            .collect();

        for expected in expected_checkers {
            let is_detected = failed_checkers
                .iter()
                .any(|checker| checker.contains(expected));
            assert!(
                is_detected,
                "seed {seed}: the bug occurred {} times and was not found by {expected:?}:\n{report}",
                run.bug_occurrences
            );
        }
    }

    assert!(
        runs_with_bug > 3,
        "{bug:?} occurred in only {runs_with_bug} runs"
    );
}

#[test]
fn stale_read_is_detected() {
    assert_detected(Bug::StaleRead, &["strictly serializable"]);
}

#[test]
fn lost_write_is_detected() {
    assert_detected(Bug::LostWrite, &["strictly serializable"]);
}

#[test]
fn write_applied_twice_is_detected() {
    assert_detected(Bug::DoubleApply, &["strictly serializable"]);
}

#[test]
fn executed_write_reported_as_failed_is_detected() {
    assert_detected(Bug::FailedWriteExecuted, &["strictly serializable"]);
}

#[test]
fn torn_transaction_is_detected() {
    assert_detected(Bug::TornTxn, &["strictly serializable"]);
}

#[test]
fn skipped_comparison_is_detected() {
    assert_detected(Bug::SkippedCompare, &["registers", "strictly serializable"]);
}

#[test]
fn read_that_mixes_two_states_is_detected() {
    assert_detected(
        Bug::MixedRead,
        &["serializable reads and reads of old revisions"],
    );
}

#[test]
fn two_lock_owners_are_detected() {
    assert_detected(Bug::TwoLockOwners, &["locks"]);
}

#[test]
fn early_lease_expiry_is_detected() {
    assert_detected(Bug::EarlyLeaseExpiry, &["leases"]);
}

#[test]
fn lost_set_element_is_detected() {
    assert_detected(Bug::LostSetElement, &["sets"]);
}

/// An attempt to acquire a lock can only have created revision 3 if it began before clients knew of
/// that revision. Without this rule, a long history has too many possibilities to check.
#[test]
fn revision_is_not_attributed_to_a_later_lock_attempt() {
    // The put of revision 2 runs from 20 to 25 ns, and that of revision 4 from 40 to 45 ns.
    let put = |revision: u64| {
        format!(
            r#"{{"client":1,"endpoint":"n0","start_ns":{revision}0,"end_ns":{revision}5,"request":{{"put":{{"key":"r/0","value":"{revision}"}}}},"outcome":{{"ok":{{"revision":{revision},"reply":"put"}}}}}}"#
        )
    };
    let lock_attempt_with_unknown_outcome = |start_ns: u64| {
        format!(
            r#"{{"client":2,"endpoint":"n0","start_ns":{start_ns},"end_ns":90,"request":{{"lock_acquire":{{"name":"k/0","lease":7}}}},"outcome":{{"unknown":"lost"}}}}"#
        )
    };

    // Clients know of revision 3 from 45 ns on, when the put of revision 4 ends.
    for (start_ns, can_create_revision_3) in [(30, true), (60, false)] {
        let lines = [put(2), lock_attempt_with_unknown_outcome(start_ns), put(4)].join("\n");
        let history = history::read(lines.as_bytes()).expect("the lines are a valid history");
        let report = check(&history, &Settings::default());
        let serializability = report
            .checks
            .iter()
            .find(|check| check.checker.contains("strictly"));
        assert_eq!(
            serializability.map(|check| check.verdict == Verdict::Ok),
            Some(can_create_revision_3),
            "{report}"
        );
    }
}
