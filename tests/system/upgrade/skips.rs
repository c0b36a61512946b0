//! Checks that clusters whose revisions an earlier build has skipped to 16 digits keep their data
//! and their numbers, and that such a build's restore is completed.

use std::fs;
use std::path::Path;

use quorate_harness::fixtures::{first_difference, read_json_lines, unpack_for_each_build};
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
