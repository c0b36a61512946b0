//! Checks long histories. After changing a checker, run the ignored test manually to see its time
//! and memory: `cargo test --release -p quorate-checkers --test it -- --ignored --nocapture large`.
//!
//! `run` simulates the clients of a `Plan`, and records their operations as a history. `check` runs
//! all consistency checkers on it.

use std::time::Instant;

use quorate_checkers::{Settings, check};

use crate::simulated::{Plan, run};

fn generate_and_check(operations: usize) {
    let seed = 7;
    let plan = Plan {
        operations,
        clients: 32,
        keys: 64,
        // The number of sets to which clients add elements that must never be lost.
        sets: operations as u64 / 2_000,
        failed_per_mille: 5,
        unknown_per_mille: 5,
        // No locks, leases, reads of old states or resumed watches.
        uses_advanced_requests: false,
        ..Plan::new(seed)
    };

    let started = Instant::now();
    let history = run(&plan).history;
    let generation_time = started.elapsed();

    let started = Instant::now();
    let report = check(&history, &Settings::default());
    println!(
        "{operations} operations made in {generation_time:.1?}, checked in {:.1?}\n{report}",
        started.elapsed()
    );
    assert!(report.passed(), "{report}");
}

#[test]
fn hundred_thousand_operations_pass() {
    generate_and_check(100_000);
}

#[test]
#[ignore = "takes minutes without --release"]
fn two_million_operations_pass() {
    generate_and_check(2_000_000);
}
