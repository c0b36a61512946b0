//! Leader transfer away from a leader that its followers cannot call.

use http::Request;

use super::{Cluster, cluster::text, deadline, leader_of, simulate, stop_all, until, until_leader};
use crate::flaws::Flaw;

#[test]
fn a_leader_that_accepts_no_connections_hands_over() {
    simulate(async |world| {
        let cluster = Cluster::new(world, 3, 3);
        let nodes = cluster.found().await;
        nodes[0].put("key", "value").await;
        let leader = until_leader(&nodes).await;
        for follower in [(leader + 1) % 3, (leader + 2) % 3] {
            cluster.net.impair((follower, leader), Flaw::Closed);
        }

        let follower = &nodes[(leader + 1) % 3];
        // The outcome of this read depends on how soon the transfer comes, but the read makes the follower notice the fault.
        let _ = follower.node.read_barrier(deadline()).await;
        until("another member leads", || {
            leader_of(&nodes, Some(leader)).is_some()
        })
        .await;
        assert_eq!(follower.get("key").await.unwrap(), "value");
        cluster.net.mend();
        stop_all(nodes).await;
    });
}

#[test]
fn a_leader_that_transfers_to_itself_keeps_taking_writes() {
    simulate(async |world| {
        let cluster = Cluster::new(world, 1, 1);
        let nodes = cluster.found().await;
        assert!(nodes[0].node.transfer_leader(nodes[0].id(), deadline()).await);
        nodes[0].put("key", "value").await;
        stop_all(nodes).await;
    });
}

#[test]
fn maintenance_responses_have_no_header_as_in_etcd() {
    simulate(async |world| {
        let cluster = Cluster::new(world, 1, 1);
        let nodes = cluster.found().await;
        cluster.until_ready(0).await;
        let target = format!(r#"{{"targetID": "{}"}}"#, nodes[0].id()).leak();
        for (path, body) in [("defragment", ""), ("transfer-leadership", &*target)] {
            let request = Request::post(format!("/v3/maintenance/{path}"));
            let response = cluster.send(0, request, body.as_bytes()).await;
            assert_eq!(text(response).await.trim_end(), "{}", "{path}");
        }
        stop_all(nodes).await;
    });
}
