//! One short test of each use in README, on real processes.
//!
//! `scripts/test quick` runs this program, so that it need not compile the much larger `tests/system`.

#![allow(clippy::unwrap_used, reason = "a test that panics fails")]

#[allow(dead_code, unused_imports, reason = "the system tests use the rest")]
#[path = "../harness/mod.rs"]
mod harness;

use std::path::Path;
use std::process::Command;

use harness::{Execute, Outcome, QUORATE, System, eventually};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kv_client_stores_a_key_and_undoes_its_deletion() {
    let system = System::start(3).await;
    let kv_client = |line: &str| {
        Command::new(env!("CARGO_BIN_EXE_kv-client"))
            .args(line.split(' '))
            .args(["--endpoints", &system.kv_address(), "--command-timeout=90s"])
            .run()
            .assert_success()
    };

    assert_eq!(kv_client("put greeting hello"), "OK\n");
    assert_eq!(kv_client("get greeting"), "greeting\nhello\n");

    let deletion: serde_json::Value = serde_json::from_str(&kv_client("del greeting -w json")).unwrap();
    assert_eq!(kv_client("get greeting"), "");

    kv_client(&format!("undo {} --yes", deletion["header"]["revision"]));
    assert_eq!(kv_client("get greeting"), "greeting\nhello\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_form_registers_a_name_that_survives_the_leader() {
    let mut system = System::start(3).await;
    let browser = system.browser();
    assert_eq!(browser.register("Ada").await, Outcome::Registered);
    assert_eq!(browser.register("Ada").await, Outcome::Taken);

    let leader = system.cluster.leader().await;
    system.cluster.nodes[leader].kill();
    assert_eq!(eventually("the list of names", || browser.names()).await, ["Ada"]);
}

/// The container tests scale a cluster with Compose. This one needs no Docker.
#[test]
fn nodes_join_and_leave_under_load() {
    assert_chaos_passes("add-node", "added and removed again");
}

#[test]
fn a_chaos_script_kills_the_leader_under_load() {
    assert_chaos_passes("kill-leader", "(leader) killed");
}

fn assert_chaos_passes(script: &str, event: &str) {
    let dir = tempfile::tempdir().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("scripts/chaos")
        .join(script);

    let output = Command::new(script)
        .args(["--rounds", "1", "--seed", "7", "--allow-ram"])
        .env("QUORATE_BINARY", QUORATE)
        .current_dir(&dir)
        .run()
        .assert_success();
    assert!(
        output.contains(event) && output.contains("\nPASSED: "),
        "{output}"
    );
}
