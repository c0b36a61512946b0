//! Short runs of the simulation of emptied and restored disks.
//!
//! In a fork, the minority is outvoted. An incident replaces some disks. A stranger has the disk of
//! another cluster.

use std::{collections::BTreeMap, ops::Range};

use crate::run_with_flags;

/// Seeds that together reach all `REQUIRED_CASES`. A change in timing can change what a seed does,
/// so the `FALLBACK_SEEDS` run as well while a case is missing.
const SEEDS: [u64; 2] = [7, 29];
const FALLBACK_SEEDS: Range<u64> = 100..160;

/// The value of `--seconds`, which `--restores` ignores.
const IGNORED_SECONDS: u64 = 0;

/// Counters in `Outcome::counts` that must be nonzero, to show that the runs exercise the checks.
const REQUIRED_CASES: [&str; 8] = [
    "forks",
    "forks repaired as the status advises",
    "incidents that must lose nothing",
    "intact majorities beside replaced disks",
    "outvoted members",
    "snapshots",
    "starts with withheld votes",
    "strangers",
];

#[test]
fn seeds_have_no_violations_and_reach_each_case() {
    let mut counts = BTreeMap::from(REQUIRED_CASES.map(|case| (case, 0)));
    for seed in SEEDS.into_iter().chain(FALLBACK_SEEDS) {
        let outcome = run_with_flags(seed, IGNORED_SECONDS, &["--restores=disks"]);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}: {outcome:?}");

        for (case, count) in &mut counts {
            *count += outcome.counts.get(*case).unwrap_or(&0);
        }
        if counts.values().all(|count| *count > 0) {
            return;
        }
    }
    panic!("some cases are not reached: {counts:?}");
}

/// A side of a fork is a group of members with the same history. The seeds cover these cases:
/// - A member is outvoted before the rest of its side starts.
/// - There are three histories.
/// - A restored disk lists fewer voters than its side has.
/// - The majority loses a member.
#[test]
fn a_side_with_the_majority_serves() {
    for seed in [430_157, 430_127, 500_898, 500_959] {
        let outcome = run_with_flags(seed, IGNORED_SECONDS, &["--restores=disks"]);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}: {outcome:?}");
    }
}

#[test]
fn no_situation_leads_to_two_clusters_or_a_false_fork() {
    for situation in [
        "recovery",
        "practice-recovery",
        "moved-cluster",
        "empty-founder",
        "missed-terms",
        "second-process",
    ] {
        let seed = 0;
        let outcome = run_with_flags(seed, IGNORED_SECONDS, &[&format!("--restores={situation}")]);
        assert_eq!(outcome.violations, [""; 0], "{situation}: {outcome:?}");
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let seed = 11;
    let [first, second] =
        [(); 2].map(|()| run_with_flags(seed, IGNORED_SECONDS, &["--restores=disks"]));
    assert!(first.acknowledged > 0, "{first:?}");
    // `trace` is the hash of all events of a run, and `notes` is their number.
    assert_eq!(
        (first.trace, first.notes, first.counts),
        (second.trace, second.notes, second.counts)
    );
}
