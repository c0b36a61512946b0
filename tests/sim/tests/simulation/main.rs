//! Short runs of the simulation, through its command line.

mod regressions;
mod restores;
mod simulate;
mod sites;

use std::process::Command;

use quorate_sim::Outcome;

/// The usual length of a run, in simulated seconds.
const RUN_SECONDS: u64 = 20;

fn run(seed: u64, seconds: u64) -> Outcome {
    run_with_flags(seed, seconds, &[])
}

fn simulation_command() -> Command {
    Command::new(env!("CARGO_BIN_EXE_quorate-sim"))
}

fn run_with_flags(seed: u64, seconds: u64, extra_flags: &[&str]) -> Outcome {
    let output = simulation_command()
        .args([
            "run",
            &seed.to_string(),
            "--seconds",
            &seconds.to_string(),
            "--json",
        ])
        .args(extra_flags)
        .output()
        .expect("the simulation starts");
    serde_json::from_slice(&output.stdout).expect("it prints the outcome")
}

/// Failures can only be reproduced if runs are deterministic.
#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in [2, 8] {
        let first = run(seed, RUN_SECONDS);
        let second = run(seed, RUN_SECONDS);
        // `notes` counts the events of a run, and `trace` is their hash.
        assert!(first.notes > 1000, "{first:?}");
        assert_eq!(
            (first.trace, first.notes),
            (second.trace, second.notes),
            "seed {seed}"
        );
    }

    // Different seeds give different traces.
    let seconds = 5;
    assert_ne!(run(1, seconds).trace, run(2, seconds).trace);
}

/// A short form of the next test, so that `scripts/test slow` can include it.
#[test]
fn a_few_seeds_have_no_violations() {
    assert_no_violations(20..23);
}

#[test]
fn further_seeds_have_no_violations() {
    assert_no_violations(23..30);
}

fn assert_no_violations(seeds: impl IntoIterator<Item = u64>) {
    for seed in seeds {
        let outcome = run(seed, RUN_SECONDS);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}: {outcome:?}");
    }
}

#[test]
fn undo_revert_and_import_cause_no_violations() {
    for seed in 30..34 {
        // `--operators` adds clients that undo, revert and import.
        let outcome = run_with_flags(seed, RUN_SECONDS, &["--operators"]);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}: {outcome:?}");
    }
}

#[test]
fn damaged_stores_are_repaired() {
    let seconds = 15;
    for seed in 40..43 {
        let outcome = run_with_flags(seed, seconds, &["--damage"]);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}: {outcome:?}");
    }
}

/// Each run checks for itself that it has met the essential cases of TTL keys and leases.
#[test]
fn quotas_and_ttl_keys_cause_no_violations() {
    let seconds = 15;
    let outcomes = [50, 51].map(|seed| run_with_flags(seed, seconds, &["--quotas"]));
    for outcome in &outcomes {
        assert_eq!(outcome.violations, [""; 0], "{outcome:?}");
    }

    let has_rejections = |outcome: &Outcome| outcome.counts.contains_key("writes over a quota");
    assert!(outcomes.iter().any(has_rejections));
}

#[test]
fn standby_follows_archive_or_cluster_deterministically() {
    let (seed, seconds) = (21, 10);
    for source in [
        "s3://bucket/a",
        "http://10.0.0.1:2379,http://10.0.0.2:2379,http://10.0.0.3:2379",
    ] {
        let standby = format!("--standby-of {source}");
        let flags = [
            "--node-flags",
            "--archive s3://bucket/a",
            "--standby-flags",
            &standby,
        ];
        let outcome = run_with_flags(seed, seconds, &flags);
        assert_eq!(outcome.violations, [""; 0], "{source}");
        assert_eq!(
            outcome.trace,
            run_with_flags(seed, seconds, &flags).trace,
            "{source}"
        );
    }

    // If the primary does not write the archive, the check of the standby must fail.
    let seconds = 1;
    let without_archive = run_with_flags(
        seed,
        seconds,
        &["--standby-flags", "--standby-of s3://bucket/a"],
    );
    assert_eq!(
        without_archive.violations,
        ["the standby does not catch up"]
    );
}

#[test]
fn simulated_nodes_accept_production_flags() {
    let dir = tempfile::tempdir().expect("a directory");
    let audit = dir.path().join("audit.log");
    let flags = format!(
        "--compatible-with 0.1.1 --auto-compaction-retention 1h --wal-dir /log --audit-log {}",
        audit.display()
    );

    let (seed, seconds) = (22, 10);
    assert_eq!(
        run_with_flags(seed, seconds, &["--node-flags", &flags]).violations,
        [""; 0]
    );
    let lines = std::fs::read_to_string(audit).expect("the nodes have written it");
    assert!(lines.contains(r#""action":"put""#), "{lines}");
}

/// Delayed threads and slow disks must not cause an election.
#[test]
fn a_busy_machine_keeps_its_leader() {
    let seconds = 60;
    for seed in 0..4 {
        let outcome = run_with_flags(seed, seconds, &["--busy"]);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}: {outcome:?}");
    }
}

#[test]
fn a_healthy_majority_serves_while_faults_last() {
    // With seed 48, each probe of a low-bandwidth link takes seconds. With 114, a lease renewal
    // waits for a quorum for longer than the lease's remaining TTL. With 210, the leader has a slow
    // link and a broken one. With 134, the log of a follower stalls.
    for seed in (0..6).chain([48, 114, 134, 210]) {
        // `--outage` chooses its own duration.
        let ignored_seconds = 0;
        let outcome = run_with_flags(seed, ignored_seconds, &["--outage"]);
        assert_eq!(outcome.violations, [""; 0], "seed {seed}: {outcome:?}");
    }
}
