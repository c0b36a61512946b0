//! When the leadership moves, and when it stays.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use http::Request;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{
    TestCluster, cluster::read_body, deadline, find_leader, simulate, stop_all, wait_for_leader,
    wait_until,
};
use crate::link_faults::LinkFault;

/// Less free disk space than a node needs to accept writes.
const NEARLY_FULL_FREE_BYTES: u64 = 100 << 20;

#[test]
fn leader_that_accepts_no_connections_transfers_leadership() {
    simulate(async |world| {
        let (machine_count, initial_voters) = (3, 3);
        let cluster = TestCluster::new(world, machine_count, initial_voters);
        let nodes = cluster.bootstrap().await;
        nodes[0].put("key", "value").await;
        let leader = wait_for_leader(&nodes).await;
        // A firewall drops the connections that the followers open to the leader.
        for follower in [(leader + 1) % 3, (leader + 2) % 3] {
            cluster
                .net
                .set_link_fault((follower, leader), LinkFault::Closed);
        }

        let follower = &nodes[(leader + 1) % 3];
        // The outcome of this read depends on how soon the transfer comes, but the read makes the
        // follower notice the fault.
        let _ = follower.node.read_barrier(deadline()).await;
        wait_until("another member leads", || {
            let excluded = Some(leader);
            find_leader(&nodes, excluded).is_some()
        })
        .await;
        assert_eq!(follower.get("key").await.unwrap(), "value");

        cluster.net.clear_faults();
        stop_all(nodes).await;
    });
}

#[test]
fn member_with_nearly_full_disk_leads_only_if_all_disks_are_nearly_full() {
    simulate(async |world| {
        // `with_env` does not tell which host it configures, but the hosts start in order.
        let full_hosts = Arc::new(Mutex::new(BTreeSet::new()));
        let full_hosts_for_env = full_hosts.clone();
        let start_count = std::cell::Cell::new(0_usize);
        let (machine_count, initial_voters) = (3, 3);
        let mut cluster = TestCluster::new(world, machine_count, initial_voters)
            .with_flags("--election-timeout=1000")
            .with_env(move |env| {
                let host = start_count.replace(start_count.get() + 1);
                let full_hosts = full_hosts_for_env.clone();
                env.free_bytes = Arc::new(move |_| {
                    Ok(if full_hosts.lock().contains(&host) {
                        NEARLY_FULL_FREE_BYTES
                    } else {
                        u64::MAX
                    })
                });
            });
        cluster.add_flags(0, "--leader-priority=2");

        let nodes = cluster.bootstrap().await;
        wait_until("the preferred member leads", || nodes[0].is_leader()).await;
        let term = nodes[0].node.term();

        // No other member has more space, so the leader stays.
        full_hosts.lock().extend([0, 1, 2]);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(nodes[0].node.term(), term);

        // As soon as one member has space, it takes over, and writes succeed again.
        let started_at = Instant::now();
        full_hosts.lock().remove(&2);
        wait_until("the member with space leads", || {
            nodes[0].node.leader() == Some(nodes[2].id())
        })
        .await;
        wait_until("the alarm has ended", || {
            nodes[2].node.status().errors.is_empty()
        })
        .await;
        nodes[0].put("key", "value").await;
        assert!(
            started_at.elapsed() < Duration::from_secs(3),
            "{:?}",
            started_at.elapsed()
        );

        // For 30 s after a transfer because of a fault, the priority of the former leader is
        // ignored. Its full disk must keep it from leading even after that time.
        sleep(Duration::from_secs(60)).await;
        assert_eq!(nodes[2].node.term(), term + 1);

        full_hosts.lock().clear();
        wait_until("the preferred member leads again", || nodes[0].is_leader()).await;
        stop_all(nodes).await;
    });
}

#[test]
fn a_leader_that_transfers_to_itself_keeps_taking_writes() {
    simulate(async |world| {
        let (machine_count, initial_voters) = (1, 1);
        let cluster = TestCluster::new(world, machine_count, initial_voters);
        let nodes = cluster.bootstrap().await;

        assert!(
            nodes[0]
                .node
                .transfer_leader(nodes[0].id(), deadline())
                .await
        );
        nodes[0].put("key", "value").await;
        stop_all(nodes).await;
    });
}

#[test]
fn maintenance_responses_have_no_header_as_in_etcd() {
    simulate(async |world| {
        let (machine_count, initial_voters) = (1, 1);
        let cluster = TestCluster::new(world, machine_count, initial_voters);
        let nodes = cluster.bootstrap().await;
        cluster.wait_until_ready(0).await;

        // `send` needs a static body, so the string is leaked.
        let transfer_body = format!(r#"{{"targetID": "{}"}}"#, nodes[0].id()).leak();
        for (path, body) in [("defragment", ""), ("transfer-leadership", &*transfer_body)] {
            let request = Request::post(format!("/v3/maintenance/{path}"));
            let response = cluster.send(0, request, body.as_bytes()).await;
            assert_eq!(read_body(response).await.trim_end(), "{}", "{path}");
        }
        stop_all(nodes).await;
    });
}
