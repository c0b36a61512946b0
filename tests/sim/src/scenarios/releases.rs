//! The features of a cluster while a member is absent, or returns with an earlier release.
//!
//! In the simulation, `--compatible-with` makes a node behave like the release that it names.

use std::time::Duration;

use http::Request;
use tokio::time::{Instant, sleep};

use super::{
    RunningNode, TestCluster, World, deadline, simulate, stop_all, wait_for_leader, wait_until,
    wait_until_converged,
};
use crate::net::Host;

const EARLIER_RELEASE: &str = "--compatible-with=0.1.6";
/// An empty value turns the flag off.
const THIS_RELEASE: &str = "--compatible-with=";

/// Starts a cluster that the first node leads.
async fn start_cluster(world: &World, size: usize) -> (TestCluster, Vec<RunningNode>) {
    // Raft itself then has no reason to send a snapshot.
    let cluster = TestCluster::new(world, size, size).with_flags("--snapshot-count=10000");
    let nodes = cluster.bootstrap().await;
    nodes[wait_for_leader(&nodes).await]
        .transfer_leadership(&nodes[0])
        .await;
    for host in 0..size {
        cluster.wait_until_ready(host).await;
    }
    (cluster, nodes)
}

/// Writes a key with a TTL. 0.1.6 cannot read the entry.
async fn refresh(cluster: &TestCluster, host: Host) -> u16 {
    let request = Request::put("/v1/kv/heartbeat?ttl=1h");
    let response = cluster.send(host, request, b"alive").await;
    response.status().as_u16()
}

async fn refresh_twice(cluster: &TestCluster, host: Host) {
    for _ in 0..2 {
        assert_eq!(refresh(cluster, host).await, 200);
    }
}

/// Read from the store, because Raft reports nothing directly after a start.
fn applied_index(server: &RunningNode) -> u64 {
    server.node.store().applied().map_or(0, |point| point.index)
}

/// Waits until a node has applied the entry at `index`, and fails if it does so entry by entry.
async fn assert_skips_to(server: &RunningNode, index: u64) {
    let deadline = deadline();
    let initial_index = applied_index(server);
    while applied_index(server) == initial_index {
        assert!(Instant::now() < deadline, "the node does not catch up");
        sleep(Duration::from_millis(1)).await;
    }
    assert!(applied_index(server) >= index, "it has applied its own log");
}

#[test]
fn features_stay_on_while_a_member_is_down_and_the_others_restart() {
    simulate(async |world| {
        let (cluster, nodes) = start_cluster(world, 3).await;
        stop_all(nodes).await;

        let nodes = cluster.start_all(0..2).await;
        for server in &nodes {
            cluster.wait_until_ready(server.host()).await;
            assert!(server.node.members_are_upgraded());
        }
    });
}

#[test]
fn an_earlier_release_keeps_features_off_while_it_is_down() {
    simulate(async |world| {
        let (mut cluster, mut nodes) = start_cluster(world, 3).await;
        nodes.pop().unwrap().stop().await;
        cluster.add_flags(2, EARLIER_RELEASE);
        nodes.push(cluster.start(2).await);
        wait_until("the version has fallen", || {
            !nodes[0].node.members_are_upgraded()
        })
        .await;
        cluster.wait_until_ready(2).await;
        stop_all(nodes).await;

        let nodes = cluster.start_all(0..2).await;
        cluster.wait_until_ready(0).await;
        assert!(!nodes[0].node.members_are_upgraded());

        cluster.add_flags(2, THIS_RELEASE);
        let _upgraded = cluster.start(2).await;
        wait_until("the version has risen", || {
            nodes[0].node.members_are_upgraded()
        })
        .await;
    });
}

#[test]
fn a_rolled_back_follower_skips_newer_entries_even_in_its_own_log() {
    simulate(async |world| {
        let (mut cluster, mut nodes) = start_cluster(world, 3).await;

        // The follower stores entries, but loses their effects.
        cluster.machine(2).set_store_stalled(true);
        refresh_twice(&cluster, 0).await;
        let stored_index = nodes[0].node.status().last_log_index;
        wait_until("the follower has the entries", || {
            nodes[2].node.status().last_log_index >= stored_index
        })
        .await;
        nodes.pop().unwrap().kill().await;
        cluster.machine(2).set_store_stalled(false);
        refresh_twice(&cluster, 0).await;
        let missed_index = nodes[0].node.status().last_log_index;

        cluster.add_flags(2, EARLIER_RELEASE);
        nodes.push(cluster.start(2).await);
        assert!(applied_index(&nodes[2]) < stored_index);
        assert_skips_to(&nodes[2], missed_index).await;
        cluster.wait_until_ready(2).await;

        // The leader now needs that follower for its quorum.
        nodes.remove(1).stop().await;
        refresh_twice(&cluster, 0).await;
        cluster.add_flags(1, EARLIER_RELEASE);
        nodes.push(cluster.start(1).await);
        cluster.wait_until_ready(1).await;
        refresh_twice(&cluster, 0).await;
        wait_until_converged(&nodes).await;
    });
}

#[test]
fn status_reports_a_rollback_that_no_snapshot_can_complete() {
    simulate(async |world| {
        let (mut cluster, mut nodes) = start_cluster(world, 2).await;
        refresh_twice(&cluster, 0).await;

        // This entry cannot be committed, so no snapshot contains it.
        nodes.pop().unwrap().stop().await;
        let readable_index = nodes[0].node.status().last_log_index;
        let request = Request::delete("/v1/kv/heartbeat");
        assert!(!cluster.send(0, request, b"").await.status().is_success());
        assert!(nodes[0].node.status().last_log_index > readable_index);

        cluster.add_flags(1, EARLIER_RELEASE);
        let rolled_back = cluster.start(1).await;
        cluster
            .wait_for_body(0, "/v1/cluster", |report| {
                report.contains("n1 runs an earlier release that cannot read the log")
                    && report.contains("Writes fail")
            })
            .await;
        assert!(rolled_back.node.status().last_log_index <= readable_index);

        // As the finding advises, the newer release takes over again.
        rolled_back.stop().await;
        cluster.add_flags(1, THIS_RELEASE);
        nodes.push(cluster.start(1).await);
        cluster.wait_until_ready(1).await;
        refresh_twice(&cluster, 0).await;
        wait_until_converged(&nodes).await;
    });
}
