//! Checks that clusters whose revisions an earlier build has skipped to 16 digits keep their data
//! and their numbers, that they can return to short ones, and that restores of earlier builds skip.

use std::fs;
use std::path::Path;

use quorate_harness::fixtures::{first_difference, read_json_lines, unpack_for_each_build};
use quorate_harness::{Execute, Launcher, put_eventually, quorate};
use serde_json::Value;

use super::nodes::{N1, UpgradedCluster, reserve_peer_urls};
use super::{restore_one_node, start_one_node};

/// The first three octets of the peer address in the fixtures.
const NETWORK: &str = "127.77.7";

fn revision_of(response: &Value) -> i64 {
    response["header"]["revision"].as_i64().unwrap()
}

fn write(node: &UpgradedCluster) -> i64 {
    revision_of(&node.run_json(N1, &["put", "greeting", "upgraded"]))
}

fn assert_revisions_continue(node: &UpgradedCluster, dir: &Path) {
    let responses = read_json_lines(&dir.join("answers.jsonl"));
    node.assert_recorded_responses(N1, &responses, &["get", "history"]);

    let recorded = revision_of(&responses[0]["answer"]);
    assert_eq!(recorded.to_string().len(), 16);
    assert_eq!(write(node), recorded + 1);

    let skipped = format!("--rev={}", recorded / 2);
    let error = node.run_on(N1, &["get", "greeting", &skipped]).unwrap_err();
    assert!(error.contains("compacted"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_revisions_of_earlier_builds_continue() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_for_each_build("skipped").chain(unpack_for_each_build("recovered")) {
        let node = start_one_node(dir.path(), &peer_urls[N1]).await;
        assert_revisions_continue(&node, dir.path());
    }

    for source in ["backup.db", "file://{dir}/archive"] {
        for dir in unpack_for_each_build("skipped") {
            let dir = dir.path();
            fs::remove_dir_all(dir.join("n1")).unwrap();
            restore_one_node(dir, &source.replace("{dir}", dir.to_str().unwrap()), "n1");
            assert_revisions_continue(&start_one_node(dir, &peer_urls[N1]).await, dir);
        }
    }
}

/// Starts a node from a fixture's `backup.db`, restored without any flags.
async fn start_restored(dir: &Path) -> UpgradedCluster {
    let mut node = UpgradedCluster::prepare(Launcher::new(1));
    let mut restore = quorate();
    restore.args(["snapshot", "restore", "backup.db", "--data-dir"]);
    restore.arg(&node.cluster.members[N1].data_dir);
    restore.current_dir(dir).run().assert_success();
    node.start(0..1).await;
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_all_formats_are_restored_with_a_skip() {
    for dir in unpack_for_each_build("backup") {
        let node = start_restored(dir.path()).await;
        let status = node.run_json(N1, &["endpoint", "status"]);
        assert_eq!(revision_of(&status[0]["Status"]).to_string().len(), 14);
    }
}

/// The second half follows "Returning to short revisions" in docs/operating/backups.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_revisions_keep_rising_until_the_keys_move_to_a_new_cluster() {
    for dir in unpack_for_each_build("skipped") {
        let recorded = &read_json_lines(&dir.path().join("answers.jsonl"))[0]["answer"];
        let old = start_restored(dir.path()).await;
        assert!((revision_of(recorded) + 2..1 << 53).contains(&write(&old)));

        let file = dir.path().join("keys.json");
        fs::write(&file, old.run_on(N1, &["export", ""]).unwrap()).unwrap();
        let new = Launcher::new(1).start().await;
        let run_on_new = |args: &[&str]| {
            let mut command = quorate();
            command.args(args).args(["--endpoints", &new.endpoints()]);
            command.run().assert_success()
        };
        run_on_new(&["import", file.to_str().unwrap(), "--in-parts", "--yes"]);

        let get = ["get", "", "--prefix"];
        assert_eq!(run_on_new(&get), old.run_on(N1, &get).unwrap());
        assert_eq!(put_eventually(&new.client(), "greeting", "short").await, 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_that_an_earlier_build_has_restored_skips_at_its_first_start() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_for_each_build("skip-pending") {
        let node = start_one_node(dir.path(), &peer_urls[N1]).await;

        let recorded = &read_json_lines(&dir.path().join("answers.jsonl"))[0]["answer"];
        let keys = node.run_json(N1, &["get", "", "--from-key"]);
        assert_eq!(first_difference(&recorded["kvs"], &keys["kvs"]), None);
        assert!(write(&node) > revision_of(recorded) + kv_core::ERA_REVISIONS);
    }
}
