//! A short run of `scripts/chaos/power-cut`, which simulates a power cut under load in each round,
//! and checks that the nodes come back with all acknowledged writes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use quorate_harness::{Execute, quorate_path};
use quorate_needs::Need;
use serde_json::Value;

/// Whether this machine can run the script. If not, the test is reported as skipped.
fn can_cut_power() -> bool {
    let need = Need {
        what: "root, a loop device and Python",
        how_to_get: "install the Debian packages python3 and e2fsprogs, and run as root, outside of containers",
    };
    let is_supported = Command::new("unshare")
        .args([
            "--mount",
            "sh",
            "-c",
            "losetup --find && mkfs.ext4 -V && python3 -V",
        ])
        .succeeds();
    need.is_met(rustix::process::geteuid().is_root() && is_supported)
}

/// Runs the script with `program` as the node, and returns the contents of its `verdict.json`.
fn run_power_cut(program: &Path, out: &Path, rounds: &str, expected_exit_code: i32) -> Value {
    let output = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/scripts/chaos/power-cut"
    ))
    .env("QUORATE_BINARY", program)
    // With this seed, the cluster of three loses one node in one round, and all in another.
    .args(["--seed", "900", "--rounds", rounds, "--out"])
    .arg(out)
    .run();

    print!("{}", String::from_utf8_lossy(&output.stderr));
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert_eq!(output.status.code(), Some(expected_exit_code));
    serde_json::from_slice(&fs::read(out.join("verdict.json")).unwrap()).unwrap()
}

#[test]
fn power_cuts_lose_nothing_on_one_node_and_on_three() {
    if !can_cut_power() {
        return;
    }

    let mut out = tempfile::tempdir().unwrap();
    let (rounds, expected_exit_code) = ("9", 0);
    // Keep the files if the run fails, because the failure may be hard to reproduce.
    out.disable_cleanup(true);
    let verdict = run_power_cut(
        Path::new(quorate_path()),
        out.path(),
        rounds,
        expected_exit_code,
    );
    out.disable_cleanup(false);

    assert_eq!(verdict["cuts"], 9);
    assert_eq!(verdict["cuts_of_single_nodes"], 6);
    assert!(verdict["cuts_during_starts"].as_u64().unwrap() > 0);
}

#[test]
fn a_node_that_comes_back_empty_fails_the_run() {
    if !can_cut_power() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let wiping_wrapper = dir.path().join("forgetful");
    let script = format!(
        r#"#!/bin/sh
for flag; do case $flag in --data-dir=*) rm -rf "${{flag#*=}}" ;; esac; done
exec "{quorate}" "$@"
"#,
        quorate = quorate_path()
    );
    fs::write(&wiping_wrapper, script).unwrap();
    fs::set_permissions(&wiping_wrapper, PermissionsExt::from_mode(0o755)).unwrap();

    let out = dir.path().join("out");
    let (rounds, expected_exit_code) = ("1", 1);
    let verdict = run_power_cut(&wiping_wrapper, &out, rounds, expected_exit_code);
    assert!(
        verdict["reason"]
            .as_str()
            .unwrap()
            .contains("but is absent")
    );
    assert!(out.join("evidence/n1-store-after-cut/CURRENT").exists());
}
