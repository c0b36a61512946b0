//! Checks that the property test of watches detects the planted bugs in watches, which
//! `tests/support/planted` lists as `MISTAKES`. Each one is enabled in a separate process.

use std::{env, process::Command};

use proptest::prelude::ProptestConfig;
use quorate_planted::{MISTAKES, plant as enable_mistake};

use super::property;

/// The environment variable with the name of the mistake to enable.
const MISTAKE_ENV_VAR: &str = "QUORATE_TEST_MISTAKE";

/// Runs the property test with a mistake enabled, and prints whether the guarantees were "kept" or
/// "broken". `assert_detected` runs this in a child process.
#[test]
#[ignore = "enables a mistake for the rest of the process"]
fn make_a_mistake() {
    let name = env::var(MISTAKE_ENV_VAR).unwrap();
    let mistake = MISTAKES
        .iter()
        .find(|mistake| mistake.name == name)
        .unwrap();
    enable_mistake(*mistake);

    let config = ProptestConfig {
        cases: 96,
        failure_persistence: None,
        // The first failure is enough.
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    };
    match property::check(config) {
        Ok(()) => println!("kept"),
        Err(failure) => println!("broken: {failure}"),
    }
}

fn assert_detected(mistake: &str) {
    let output = Command::new(env::current_exe().unwrap())
        .args([
            "--exact",
            "watch::planted::make_a_mistake",
            "--ignored",
            "--nocapture",
        ])
        .env(MISTAKE_ENV_VAR, mistake)
        .output()
        .unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(stdout.contains("broken: "), "{stdout}");
}

/// The bug makes a watch that has just caught up miss the next revision.
#[test]
fn watch_skips_at_sync() {
    assert_detected("watch-skips-at-sync");
}

/// The bug makes a watch skip compacted revisions without reporting an error.
#[test]
fn watch_hides_compaction() {
    assert_detected("watch-hides-compaction");
}
