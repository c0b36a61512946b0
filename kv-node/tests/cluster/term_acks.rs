//! A follower that asks for a read index confirms the leader itself, but only if the two are a
//! quorum. It does so with a term ack: a statement in its request that it has voted in no later
//! term.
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
        if minority.contains(&from) == minority.contains(&to) {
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
