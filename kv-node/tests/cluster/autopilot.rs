//! Autopilot replaces a dead member.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/autopilot.rs`.

use super::{membership::existing, *};

/// Short enough for a test. Running voters are not at risk, because no voter is removed without a
/// replacement.
const REAP_AFTER: Duration = Duration::from_secs(3);

/// The names of the members, sorted.
fn names(up: &Up) -> Vec<String> {
    let mut names: Vec<String> = up
        .node
        .members()
        .into_iter()
        .map(|member| member.name)
        .collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn a_founder_of_a_static_list_that_is_dead_is_replaced_by_a_new_member() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 4);
    let config = |i: usize, bootstrap| Config {
        autopilot: Policy {
            reap_after: Some(REAP_AFTER),
            ..Policy::default()
        },
        ..machines[i].config(&format!("n{i}"), bootstrap)
    };
    let list = static_list(&machines[..3]);
    let mut nodes = futures::future::join_all((0..3).map(|i| start(config(i, list.clone())))).await;
    nodes[0].put("a", "1").await;
    nodes.pop().unwrap().stop().await;
    nodes.push(start(config(3, existing(&machines))).await);
    until("n3 has replaced n2 as a voter", || {
        nodes
            .iter()
            .all(|up| names(up) == ["n0", "n1", "n3"] && up.node.voters() == 3)
    })
    .await;
    stop_all(nodes).await;
}
