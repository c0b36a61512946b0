//! One short test of each use case in the README, on real processes.
//!
//! `scripts/test quick` runs this program, so that it need not compile the much larger
//! `tests/system`.

#![allow(clippy::unwrap_used, reason = "a test that panics fails")]

use std::path::Path;
use std::process::Command;

use quorate_harness::{
    DEADLINE, Execute, Launcher, Outcome, System, eventually, put, quorate_path,
};

const NODE_COUNT: usize = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kv_client_stores_a_key_and_undoes_its_deletion() {
    // A `System` is a cluster together with a balancer and web apps.
    let system = System::start(NODE_COUNT).await;
    let kv_client = |line: &str| {
        Command::new(env!("CARGO_BIN_EXE_kv-client"))
            .args(line.split(' '))
            .args(["--endpoints", &system.kv_address(), "--command-timeout=90s"])
            .run()
            .assert_success()
    };

    assert_eq!(kv_client("put greeting hello"), "OK\n");
    assert_eq!(kv_client("get greeting"), "greeting\nhello\n");

    let deletion: serde_json::Value =
        serde_json::from_str(&kv_client("del greeting -w json")).unwrap();
    assert_eq!(kv_client("get greeting --prefix"), "");

    kv_client(&format!("undo {} --yes", deletion["header"]["revision"]));
    assert_eq!(kv_client("get greeting"), "greeting\nhello\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_form_registers_a_name_that_survives_the_leader() {
    let mut system = System::start(NODE_COUNT).await;
    let browser = system.browser();
    assert_eq!(browser.register("Ada").await, Outcome::Registered);
    assert_eq!(browser.register("Ada").await, Outcome::Taken);

    let leader = system.cluster.leader().await;
    system.cluster.nodes[leader].kill();
    assert_eq!(
        eventually("the list of names", || browser.names()).await,
        ["Ada"]
    );
}

/// Uses the flags with which Docker Compose scales a cluster. The container tests run Compose
/// itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_join_and_leave() {
    let flags = ["--leave-on-terminate", "--min-voters=3"];
    let (initial_size, full_size) = (3, 5);
    let mut cluster = Launcher::new(full_size)
        // The first nodes bootstrap the cluster, and the others join it.
        .joining(initial_size)
        .flags(flags)
        .prepare();
    let client = cluster.client_of(0..initial_size);
    for node in &mut cluster.nodes[..initial_size] {
        node.start_or_restart();
    }
    cluster.ready().await;
    put(&client, "greeting", "hello").await.unwrap();

    for node in &mut cluster.nodes[initial_size..] {
        node.start_or_restart();
    }
    wait_for_voters(&client, full_size).await;
    cluster.ready().await;
    // A node that joined later has the key in its own store.
    let last_node = full_size - 1;
    assert_eq!(cluster.keys_on(last_node, "greeting").await.len(), 1);

    for node in &mut cluster.nodes[initial_size..] {
        assert!(node.terminate(DEADLINE).await.success());
    }
    wait_for_voters(&client, initial_size).await;
}

async fn wait_for_voters(client: &kv_client::Client, size: usize) {
    eventually(
        &format!("the cluster consists of {size} voters"),
        || async {
            let is_linearizable = true;
            let list = client
                .member_list(is_linearizable)
                .await
                .map_err(|error| error.to_string())?;
            let is_complete =
                list.members.len() == size && list.members.iter().all(|member| !member.is_learner);
            if is_complete {
                Ok(())
            } else {
                Err(format!("{list:?}"))
            }
        },
    )
    .await;
}

#[test]
fn a_chaos_script_kills_the_leader_under_load() {
    let dir = tempfile::tempdir().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/chaos/kill-leader");

    // `--allow-ram` permits the run even if the temporary directory is on a file system in memory.
    let output = Command::new(script)
        .args(["--rounds", "1", "--seed", "7", "--allow-ram"])
        .env("QUORATE_BINARY", quorate_path())
        .current_dir(&dir)
        .run()
        .assert_success();
    assert!(
        output.contains("(leader) killed") && output.contains("\nPASSED: "),
        "{output}"
    );
}
