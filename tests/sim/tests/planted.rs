//! Checks that the simulation finds each planted mistake. This is a short form of
//! `quorate-sim planted`, which begins with a seed that has found the mistake before.
//!
//! Any change in the timing of a run changes what happens with its seed. Then one of the following
//! seeds must find the mistake, and `quorate-sim planted --seconds 60` shows which seed to begin
//! with.
//!
//! The tests in the module `every_run` always run. The others run only in `scripts/test nightly`.
//!
//! A *planted mistake* is a deliberate bug in the product, which exists only in test builds and is
//! enabled by its name. A *plan* is the schedule of faults that a seed generates. One seed in
//! `AIMED_EVERY` has a given kind of *aimed* plan, with faults that random schedules hardly ever
//! produce.

use std::process::Command;

use quorate_planted::flag_for;
use quorate_sim::{AIMED_EVERY, Outcome};

/// Seconds of simulated time with faults.
const FAULT_SECONDS: &str = "60";

/// Maximum number of seeds to try, if the first one no longer finds the mistake.
const SEEDS_MAX: u64 = 30;

/// Mistakes that need a plan with aimed faults.
const AIMED_MISTAKES: [&str; 2] = ["given-up-leader-stays-lost", "older-disk-goes-on"];

fn assert_detected(mistake: &str, first_seed: u64, expected_violation: &str) {
    let seed_step = if AIMED_MISTAKES.contains(&mistake) {
        AIMED_EVERY
    } else {
        1
    };

    let mut seeds = (0..SEEDS_MAX).map(|attempt| first_seed + attempt * seed_step);
    assert!(
        seeds.any(|seed| is_detected(seed, mistake, expected_violation)),
        "{mistake} is not found"
    );
}

/// Checks a mistake that has a dedicated kind of plan. Three seeds must pass without the mistake,
/// and at least two of them must detect it.
fn assert_detected_by_most_seeds(mistake: &str, expected_violation: &str) {
    let seeds = 0..3;
    for seed in seeds.clone() {
        assert_eq!(
            run_seed(seed, mistake, &[]).violations,
            [""; 0],
            "seed {seed} without {mistake}"
        );
    }

    let missed: Vec<u64> = seeds
        .filter(|seed| !is_detected(*seed, mistake, expected_violation))
        .collect();
    assert!(
        missed.len() <= 1,
        "the seeds {missed:?} do not find {mistake}"
    );
}

fn is_detected(seed: u64, mistake: &str, expected_violation: &str) -> bool {
    let violations = run_seed(seed, mistake, &["--plant", mistake]).violations;
    violations
        .iter()
        .any(|violation| violation.contains(expected_violation))
}

/// Runs a seed in the simulation mode that can detect a mistake, which `flag_for` selects. The
/// mistake itself is enabled only if `extra_flags` has `--plant`.
fn run_seed(seed: u64, mistake: &str, extra_flags: &[&str]) -> Outcome {
    let seed = seed.to_string();
    let output = Command::new(env!("CARGO_BIN_EXE_quorate-sim"))
        .args(["run", &seed, "--seconds", FAULT_SECONDS, "--json"])
        .args(flag_for(mistake))
        .args(extra_flags)
        .output()
        .expect("the simulation starts");
    serde_json::from_slice(&output.stdout).expect("it prints the outcome")
}

/// Makes a test for each mistake, from its name, the seed that finds it, and a part of the
/// violation. `TESTED_MISTAKES` lists the names.
macro_rules! detection_tests {
    ($($mistake:ident $seed:literal $violation:literal;)*) => {
        $(
            #[test]
            fn $mistake() {
                crate::assert_detected(&stringify!($mistake).replace('_', "-"), $seed, $violation);
            }
        )*

        const TESTED_MISTAKES: &[&str] = &[$(stringify!($mistake)),*];
    };
}

mod every_run {
    use quorate_planted::MISTAKES;

    use crate::assert_detected_by_most_seeds;

    #[test]
    fn flushed_early() {
        assert_detected_by_most_seeds("flushed-early", "transactions are strictly serializable");
    }

    #[test]
    fn read_joins_old_round() {
        assert_detected_by_most_seeds(
            "read-joins-old-round",
            "transactions are strictly serializable",
        );
    }

    detection_tests! {
        ack_before_sync 5 "that its log had reported as durable";
        watch_skips_at_sync 0 "watches are reliable";
        lease_clock_counts_twice 0 "leases never end early";
        quota_ignores_compaction 0 "a compaction does not free a quota";
    }

    #[test]
    fn every_mistake_has_a_test() {
        let tested = [
            crate::TESTED_MISTAKES,
            TESTED_MISTAKES,
            &["flushed_early", "read_joins_old_round"],
        ]
        .concat();

        for mistake in MISTAKES {
            assert!(
                tested.contains(&mistake.name.replace('-', "_").as_str()),
                "{}",
                mistake.name
            );
        }
    }
}

detection_tests! {
    vote_not_synced 234 "has lost a vote that its log had reported as durable";
    truncate_forgotten 117 "the log is damaged";
    purge_beyond_durable 115 "does not respond";
    applied_point_lags 0 "the states at entry";
    membership_before_snapshot 32 "the states at entry";
    unanswered_append_counts 0 "does not respond";
    vote_request_is_grant 3 "cannot continue";
    read_without_quorum 2 "transactions are strictly serializable";
    read_before_applied 1 "transactions are strictly serializable";
    retry_of_unknown 52 "transactions are strictly serializable";
    unknown_reported_as_failed 46 "transactions are strictly serializable";
    watch_hides_compaction 141 "watches are reliable";
    lease_ended_by_stale_list 108 "leases never end early";
    lease_renewed_without_quorum 40 "leases never end early";
    lease_renewed_while_expiring 143 "leases never end early";
    renewal_waits_for_other_leases 134 "renews no short lease";
    lock_not_waited_for 0 "locks have one owner at a time";
    range_torn 12 "transactions are strictly serializable";
    txn_compares_early 1 "transactions are strictly serializable";
    write_not_applied_here 14 "reads see all writes acknowledged by the same node";
    openraft_times_elections 0 "although no leader has failed";
    given_up_leader_stays_lost 6 "although no leader has failed";
    older_disk_goes_on 128 "has forgotten a vote";
    useless_leader_stays 12 "serves no";
    terms_trusted 43 "disagree";
    starting_node_votes 72 "although a reachable member had all writes";
    stranger_stops_majority 77 "an intact majority does not serve";
    fork_unreported 29 "does not report the fork";
    replaced_members_serve 0 "a replaced member is not fenced";
    stale_flags_surveyed 4 "an intact majority";
    empty_founder_serves 0 "a founder serves without its data";
    unknown_terms_differ 0 "an intact majority";
    copy_displaces_member 0 "a copy displaces its member";
    replaced_lease_counts_as_expired 0 "the earlier value is not restored";
    own_lease_outlives_its_key 0 "leave leases behind";
    many_ttls_leave_leases 0 "leave leases behind";
    absent_member_disables_features 0 "leave leases behind";
    rollback_unnoticed 0 "was sent an entry that it cannot read";
    prune_ignores_renewal_schedule 0 "although it was renewed on schedule";
}
