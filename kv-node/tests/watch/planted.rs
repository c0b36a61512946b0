//! Checks that the property test of watches finds the known mistakes in watches (tests/planted).
//! Each mistake is enabled in a separate process.

use std::{env, process::Command};

use proptest::prelude::ProptestConfig;
use quorate_planted::{MISTAKES, plant};

use super::property;

/// The environment variable with the name of the mistake to enable.
const MISTAKE: &str = "QUORATE_TEST_MISTAKE";

/// Runs the property test with a mistake enabled, and prints the result.
#[test]
#[ignore = "enables a mistake for the rest of the process"]
fn make_a_mistake() {
    let name = env::var(MISTAKE).unwrap();
    plant(
        *MISTAKES
            .iter()
            .find(|mistake| mistake.name == name)
            .unwrap(),
    );
    let config = ProptestConfig {
        cases: 96,
        failure_persistence: None,
        // The first failure is enough.
        max_shrink_iters: 0,
        ..ProptestConfig::default()
    };
    match property::check(config) {
        Ok(()) => println!("kept"),
        Err(broken) => println!("broken: {broken}"),
    }
}

fn is_found(mistake: &str) {
    let output = Command::new(env::current_exe().unwrap())
        .args([
            "--exact",
            "watch::planted::make_a_mistake",
            "--ignored",
            "--nocapture",
        ])
        .env(MISTAKE, mistake)
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(printed.contains("broken: "), "{printed}");
}

#[test]
fn watch_skips_at_sync() {
    is_found("watch-skips-at-sync");
}

#[test]
fn watch_hides_compaction() {
    is_found("watch-hides-compaction");
}
