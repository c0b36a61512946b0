//! Opens data directories, standbys and backups of earlier builds. Clients must get the same
//! responses as from those builds. tests/fixtures/README.md describes the data.
//!
//! `unpack_for_each_build` extracts the named fixture of each earlier build in turn, and
//! `read_json_lines` reads the responses that were saved with it. A standby here is the target of a
//! migration, which copies etcd until the cutover.

mod failover;
mod forks;
mod history;
mod nodes;
mod quotas;
mod skips;
mod ttl;

use std::fs;
use std::path::Path;

use quorate_harness::fixtures::{read_json_lines, unpack_for_each_build};
use quorate_harness::{Cluster, Execute, Launcher, quorate};
use quorate_oracle as real_etcd;

use nodes::{DATA_COMMANDS, N1, N2, ROOT_LOGIN, UpgradedCluster, reserve_peer_urls, run_client};

const NODE_COUNT: usize = 3;
/// The first three octets of the peer addresses in the fixtures of clusters.
const CLUSTER_NETWORK: &str = "127.77.0";
/// The first three octets of the peer addresses in the fixtures of migration targets.
const STANDBY_NETWORK: &str = "127.77.1";

/// Unpacks each fixture twice. The second time, a node has lost its store, and rebuilds it from its
/// log.
fn unpack_with_and_without_store(
    fixture: &str,
    node: &str,
) -> impl Iterator<Item = tempfile::TempDir> {
    let without_store = unpack_for_each_build(fixture)
        .inspect(move |dir| fs::remove_dir_all(dir.path().join(node).join("store")).unwrap());
    unpack_for_each_build(fixture).chain(without_store)
}

/// Starts n1 of a fixture that has no other node.
async fn start_one_node(dir: &Path, peer_url: &str) -> UpgradedCluster {
    let mut node = UpgradedCluster::prepare(Launcher::new(1).in_dir(dir).peer_urls([peer_url]));
    node.start(N1..N2).await;
    node
}

/// Creates the data directory of the node `name` in `dir`, from a backup or an archive. It keeps
/// its revision, which the recorded responses contain.
fn restore_one_node(dir: &Path, source: &str, name: &str) {
    let mut restore = quorate();
    restore.args(["snapshot", "restore", source, "--data-dir", name]);
    restore.arg("--skip-revisions=false");
    restore.current_dir(dir).run().assert_success();
}

/// The nodes n1, n2 and n3 of a fixture, not started yet.
fn prepare_three_nodes(dir: &Path, peer_urls: &[String; NODE_COUNT]) -> UpgradedCluster {
    let mut nodes =
        UpgradedCluster::prepare(Launcher::new(NODE_COUNT).in_dir(dir).peer_urls(peer_urls));
    // The fixtures were recorded with n1 in this zone.
    nodes.cluster.nodes[N1].add_flags(["--zone=rack-1"]);
    nodes
}

/// New nodes n1, n2 and n3 with the data of the fixture's `backup.db`, not started yet.
fn restore_three_nodes(dir: &Path) -> UpgradedCluster {
    let nodes = UpgradedCluster::prepare(Launcher::new(NODE_COUNT).in_dir(dir));
    for name in ["n1", "n2", "n3"] {
        restore_one_node(dir, "backup.db", name);
    }
    nodes
}

/// Starts the etcd that a standby has copied.
async fn start_source_etcd(dir: &Path) -> Cluster {
    // The launcher expects the data directory under the name of the first member.
    fs::rename(dir.join("etcd"), dir.join("etcd1")).unwrap();
    Launcher::new(1)
        .etcd()
        .named("etcd")
        .in_dir(dir)
        .start()
        .await
}

/// The fixture `log` contains the complete log but no store, which has to be rebuilt. The fixture
/// `store` has a store, and only the end of the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directories_of_earlier_builds_serve_the_same_data() {
    let (peer_urls, _address_lock) = reserve_peer_urls(CLUSTER_NETWORK).await;
    for dir in unpack_for_each_build("log").chain(unpack_for_each_build("store")) {
        let responses = read_json_lines(&dir.path().join("answers.jsonl"));
        let mut nodes = prepare_three_nodes(dir.path(), &peer_urls);

        // While n1 is down, its name, address and zone are known only from the data.
        nodes.start(N2..NODE_COUNT).await;
        nodes.assert_recorded_responses(N2, &responses, &["member", "cluster"]);

        nodes.start(N1..N2).await;
        for index in 0..NODE_COUNT {
            nodes.assert_recorded_responses(index, &responses, &DATA_COMMANDS);
            nodes.assert_recorded_responses(index, &responses, &["member", "cluster"]);
        }

        nodes.assert_data_survives_restart().await;
        nodes.enable_authentication();
        nodes.assert_auth_enforced(&responses);
    }
}

/// A migration from etcd that an earlier build has begun is completed by this one. `standby-log`
/// has the complete log but no store, and `standby-store` has a store and only the end of the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standbys_of_earlier_builds_complete_their_migration() {
    let has_etcd = real_etcd::is_installed();
    let (peer_urls, _address_lock) = reserve_peer_urls(STANDBY_NETWORK).await;
    for dir in unpack_for_each_build("standby-log").chain(unpack_for_each_build("standby-store")) {
        let mut nodes = prepare_three_nodes(dir.path(), &peer_urls);
        nodes.login = Some(ROOT_LOGIN);
        nodes.is_standby = true;
        nodes.start(0..NODE_COUNT).await;

        let responses = read_json_lines(&dir.path().join("answers.jsonl"));
        for index in 0..NODE_COUNT {
            nodes.assert_rejects_clients(index);
            nodes.assert_recorded_responses(index, &responses, &["get"]);
        }
        if !has_etcd {
            continue;
        }

        let etcd = start_source_etcd(dir.path()).await;
        let cutover = ["migrate", "--from", &etcd.endpoints(), "--cutover"];
        run_client(&nodes.cluster.endpoints(), Some(ROOT_LOGIN), &cutover).unwrap();
        nodes.is_standby = false;

        // etcd's recorded responses contain a write that the standby had missed.
        let responses = read_json_lines(&dir.path().join("etcd.jsonl"));
        for index in 0..NODE_COUNT {
            nodes.assert_recorded_responses(index, &responses, &DATA_COMMANDS);
        }
        nodes.assert_auth_enforced(&responses);
        nodes.assert_data_survives_restart().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_earlier_builds_are_restored() {
    for dir in unpack_for_each_build("backup") {
        let mut nodes = restore_three_nodes(dir.path());
        nodes.start(0..NODE_COUNT).await;
        let responses = read_json_lines(&dir.path().join("answers.jsonl"));
        for index in 0..NODE_COUNT {
            nodes.assert_recorded_responses(index, &responses, &DATA_COMMANDS);
        }

        nodes.enable_authentication();
        nodes.assert_auth_enforced(&responses);
    }
}
