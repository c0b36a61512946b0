//! Checks that the log entries with which earlier builds ended the leases of keys with a TTL have
//! the same results in this build, and that an undo still finds the TTLs that they recorded.

use std::fs;
use std::path::Path;

use quorate_harness::fixtures::{read_json_lines, unpack_for_each_build};

use super::nodes::{N1, UpgradedCluster, reserve_peer_urls};
use super::{restore_one_node, start_one_node, unpack_with_and_without_store};

/// The first three octets of the peer address in the fixtures.
const NETWORK: &str = "127.77.6";

fn assert_keys_and_ttls_are_kept(node: &UpgradedCluster, dir: &Path) {
    let responses = read_json_lines(&dir.join("answers.jsonl"));
    node.assert_recorded_responses(N1, &responses, &["get", "history", "lease"]);

    node.run_on(N1, &["undo", "--last", "deleted", "--yes"])
        .unwrap();
    let restored = node.run_json(N1, &["get", "deleted"])["kvs"][0].take();
    let lease = format!("{:x}", restored["lease"].as_i64().unwrap());
    let granted = node.run_json(N1, &["lease", "timetolive", &lease])["granted-ttl"].take();
    assert_eq!(granted, 907_000_i64 * 3600, "the TTL that the key had");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_with_a_ttl_of_earlier_builds_have_the_same_leases() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_with_and_without_store("ttl", "n1") {
        let node = start_one_node(dir.path(), &peer_urls[N1]).await;
        assert_keys_and_ttls_are_kept(&node, dir.path());
    }

    for dir in unpack_for_each_build("ttl") {
        fs::remove_dir_all(dir.path().join("n1")).unwrap();
        restore_one_node(dir.path(), "backup.db", "n1");
        let node = start_one_node(dir.path(), &peer_urls[N1]).await;
        assert_keys_and_ttls_are_kept(&node, dir.path());
    }
}
