//! The short form of `scripts/chaos/runbooks`, which also fails if any runbook, or any finding with
//! a command, has no drill.
//!
//! A *drill* provokes the problem of an alert, and follows the alert's runbook until the cluster is
//! healthy again. Well-behaved applications use the cluster meanwhile, and must not be harmed.

use std::process::Command;

use quorate_harness::{Execute, quorate_path};
use quorate_needs::Need;

#[test]
fn the_commands_of_two_runbooks_make_the_cluster_healthy() {
    // If Python is missing, the test is reported as skipped.
    let need = Need {
        what: "Python",
        how_to_get: "install the Debian package python3",
    };
    if !need.is_met(Command::new("python3").arg("-V").output().is_ok()) {
        return;
    }

    let out = tempfile::tempdir().unwrap();
    let output = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/scripts/chaos/runbooks"
    ))
    .env("QUORATE_BINARY", quorate_path())
    .args([
        "--only",
        "QuorateNoFailureTolerance,QuoratePrefixQuotaNearlyFull",
        "--out",
    ])
    .arg(out.path())
    .run();

    print!("{}", String::from_utf8_lossy(&output.stderr));
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert_eq!(output.status.code(), Some(0));
}
