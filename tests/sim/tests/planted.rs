//! Checks that the simulation finds each planted mistake. This is a short form of `quorate-sim planted`, which begins
//! with a seed that has found the mistake before.
//!
//! Any change in the timing of a run changes what happens with its seed. Then one of the following seeds must find the
//! mistake, and `quorate-sim planted --seconds 60` shows which seed to begin with.

use std::process::Command;

use quorate_planted::{MISTAKES, flag_for};
use quorate_sim::{AIMED_EVERY, Outcome};

/// Seconds of simulated time with faults.
const SECONDS: &str = "60";

/// Maximum number of seeds to try, if the first one no longer finds the mistake.
const SEEDS_MAX: u64 = 30;

/// Mistakes that need a plan with aimed faults.
const AIMED: [&str; 2] = ["given-up-leader-stays-lost", "older-disk-goes-on"];

fn finds(mistake: &str, first: u64, by: &str) {
    let step = if AIMED.contains(&mistake) { AIMED_EVERY } else { 1 };
    let seed = (0..SEEDS_MAX).map(|run| first + run * step).find(|seed| {
        let violations = run(*seed, mistake).violations;
        violations.iter().any(|violation| violation.contains(by))
    });
    assert!(seed.is_some(), "{mistake} is not found");
}

fn run(seed: u64, mistake: &str) -> Outcome {
    let seed = seed.to_string();
    // Other tests depend on real time.
    let output = Command::new("nice")
        .args(["-n", "19", env!("CARGO_BIN_EXE_quorate-sim")])
        .args(["run", &seed, "--seconds", SECONDS, "--json", "--plant", mistake])
        .args(flag_for(mistake))
        .output()
        .expect("the simulation starts");
    serde_json::from_slice(&output.stdout).expect("it prints the outcome")
}

/// Mistakes that runs of this length find too rarely. `quorate-sim planted` can look for them.
const RARE: [&str; 2] = ["flushed-early", "read-joins-old-round"];

/// Makes a test for each mistake, from its name, the seed that finds it, and a part of the violation.
macro_rules! found {
    ($($mistake:ident $seed:literal $by:literal;)*) => {
        $(
            #[test]
            fn $mistake() {
                finds(&stringify!($mistake).replace('_', "-"), $seed, $by);
            }
        )*

        #[test]
        fn none_is_left_out() {
            let tested = [$(stringify!($mistake).replace('_', "-")),*];
            for mistake in MISTAKES {
                let is_tested = tested.contains(&mistake.name.to_owned());
                assert!(is_tested != RARE.contains(&mistake.name), "{}", mistake.name);
            }
        }
    };
}

found! {
    ack_before_sync 5 "that its log had reported as durable";
    vote_not_synced 234 "has lost a vote that its log had reported as durable";
    truncate_forgotten 117 "the log is damaged";
    purge_beyond_durable 199 "does not respond";
    applied_point_lags 0 "the states at entry";
    membership_before_snapshot 32 "the states at entry";
    unanswered_append_counts 0 "does not respond";
    vote_request_is_grant 3 "cannot continue";
    read_without_quorum 2 "transactions are strictly serializable";
    read_before_applied 1 "transactions are strictly serializable";
    retry_of_unknown 52 "transactions are strictly serializable";
    unknown_reported_as_failed 46 "transactions are strictly serializable";
    watch_skips_at_sync 0 "watches are reliable";
    watch_hides_compaction 141 "watches are reliable";
    lease_ended_by_stale_list 108 "leases never end early";
    lease_clock_counts_twice 0 "leases never end early";
    lease_renewed_without_quorum 40 "leases never end early";
    lease_renewed_while_expiring 143 "leases never end early";
    lock_not_waited_for 0 "locks have one owner at a time";
    range_torn 12 "transactions are strictly serializable";
    txn_compares_early 1 "transactions are strictly serializable";
    write_not_applied_here 14 "reads see all writes acknowledged by the same node";
    openraft_times_elections 0 "although no leader has failed";
    given_up_leader_stays_lost 6 "although no leader has failed";
    older_disk_goes_on 128 "has forgotten a vote";
    useless_leader_stays 12 "serves no";
}
