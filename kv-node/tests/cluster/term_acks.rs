//! A follower's request for a read index contains a term ack: a statement that it has voted in no
//! later term. The leader counts that as a confirmation of its leadership, but may serve the read
//! without asking other members only if the leader and this follower are a quorum.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/term_acks.rs`.

use super::{
    network::{LinkState, TestNetwork, peer_port},
    *,
};

#[tokio::test(flavor = "multi_thread")]
async fn minority_with_the_leader_cannot_serve_linearizable_reads() {
    let network = TestNetwork::default();
    let launcher = Launcher::new(5).with_network(&network);
    let nodes = launcher.start_cluster().await;
    nodes[0].put("a", "1").await;

    let leader = wait_for_leader(&nodes).await;
    let follower = (leader + 1) % 5;
    let minority = [leader, follower].map(|index| peer_port(&launcher.machines[index]));
    network.set_rule(move |from, to| {
        let on_same_side = minority.contains(&from) == minority.contains(&to);
        if on_same_side {
            LinkState::Open
        } else {
            LinkState::Stalled
        }
    });

    let read = nodes[follower]
        .node
        .read_barrier(Instant::now() + TEST_TIMEOUT)
        .await;
    assert_eq!(read, Err(kv_node::ReadBarrierError::NoLeader));
    network.heal();
    stop_all(nodes).await;
}
