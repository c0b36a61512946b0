//! A follower that asks for a read index confirms the leader itself, but only if the two are a
//! quorum.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/term_acks.rs`.

use super::{
    switches::{Passage, Switches, port},
    *,
};

#[tokio::test(flavor = "multi_thread")]
async fn two_of_five_voters_serve_no_read() {
    let switches = Switches::default();
    let launcher = Launcher::new(5).behind(&switches);
    let nodes = launcher.found().await;
    nodes[0].put("a", "1").await;
    let leader = until_leader(&nodes).await;
    let follower = (leader + 1) % 5;
    let minority = [leader, follower].map(|at| port(&launcher.machines[at]));
    switches.set(move |from, to| {
        if minority.contains(&from) == minority.contains(&to) {
            Passage::Open
        } else {
            Passage::Still
        }
    });
    let read = nodes[follower]
        .node
        .read_barrier(Instant::now() + DEADLINE)
        .await;
    assert_eq!(read, Err(kv_node::ReadBarrierError::NoLeader));
    switches.heal();
    stop_all(nodes).await;
}
