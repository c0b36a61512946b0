//! Checks that the log entries with which earlier builds enforced prefix quotas and revoked leases
//! in bulk have the same results in this build.

use std::fs;

use quorate_harness::eventually;
use quorate_harness::fixtures::{read_json_lines, unpack_for_each_build};
use serde_json::Value;

use super::nodes::{N1, UpgradedCluster, reserve_peer_urls};
use super::{NODE_COUNT, prepare_three_nodes, restore_three_nodes};

/// The first three octets of the peer addresses in the fixtures.
const NETWORK: &str = "127.77.5";
const RECORDED_COMMANDS: [&str; 4] = ["get", "history", "lease", "quota"];

/// Starts the nodes, compares their responses, and checks that the quotas still apply.
async fn start_and_check(nodes: &mut UpgradedCluster, responses: &[Value]) {
    nodes.start(0..NODE_COUNT).await;
    for index in 0..NODE_COUNT {
        nodes.assert_recorded_responses(index, responses, &RECORDED_COMMANDS);
    }

    eventually("the quotas are enforced", || async {
        let list = nodes.run_json(N1, &["quota", "list"]);
        let is_enforced = list["enforced"] == true;
        is_enforced.then_some(()).ok_or(list.to_string())
    })
    .await;
    let error = nodes.run_on(N1, &["put", "counted/5", "x"]).unwrap_err();
    assert!(error.contains("a key limit of 2"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_and_bulk_revocations_of_earlier_builds_have_the_same_results() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_for_each_build("quota-log").chain(unpack_for_each_build("quota-store")) {
        let responses = read_json_lines(&dir.path().join("answers.jsonl"));
        let mut nodes = prepare_three_nodes(dir.path(), &peer_urls);
        start_and_check(&mut nodes, &responses).await;

        // The lease that the earlier build has granted for this key must end with the refresh.
        let refresh = ["put", "refreshed/command", "again", "--ttl=1h"];
        nodes.run_on(N1, &refresh).unwrap();
        eventually("each of the three keys has one lease", || async {
            let list = nodes.run_on(N1, &["lease", "list", "-w", "simple"])?;
            list.starts_with("found 3 leases").then_some(()).ok_or(list)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_in_backups_of_earlier_builds_are_restored() {
    for dir in unpack_for_each_build("quota-store") {
        for name in ["n1", "n2", "n3"] {
            fs::remove_dir_all(dir.path().join(name)).unwrap();
        }

        let responses = read_json_lines(&dir.path().join("answers.jsonl"));
        start_and_check(&mut restore_three_nodes(dir.path()), &responses).await;
    }
}
