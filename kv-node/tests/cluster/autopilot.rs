//! Autopilot replaces a dead member.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/autopilot.rs`.

use super::{membership::existing_cluster_bootstrap, *};

/// How long a member may be unreachable before it is removed. A short time is safe here,
/// because a voter is removed only when there is a replacement.
const REMOVE_DEAD_MEMBER_AFTER: Duration = Duration::from_secs(3);

/// The names of the members, sorted.
fn member_names(test_node: &TestNode) -> Vec<String> {
    let mut names: Vec<String> = test_node
        .node
        .members()
        .into_iter()
        .map(|member| member.name)
        .collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_initial_member_is_replaced_by_a_new_member() {
    let root = tempfile::tempdir().unwrap();
    let machines = create_machines(root.path(), 4);
    let settings = |i: usize, bootstrap| Settings {
        autopilot: Policy {
            reap_after: Some(REMOVE_DEAD_MEMBER_AFTER),
            ..Policy::default()
        },
        ..machines[i].settings(&format!("n{i}"), bootstrap)
    };

    let initial_cluster = static_bootstrap(&machines[..3]);
    let mut nodes =
        futures::future::join_all((0..3).map(|i| start(settings(i, initial_cluster.clone()))))
            .await;
    nodes[0].put("a", "1").await;

    // Stop `n2` for good, and start `n3` with `--initial-cluster-state=existing`.
    nodes.pop().unwrap().stop().await;
    nodes.push(start(settings(3, existing_cluster_bootstrap(&machines))).await);

    wait_until("n3 has replaced n2 as a voter", || {
        nodes.iter().all(|test_node| {
            member_names(test_node) == ["n0", "n1", "n3"] && test_node.node.voters() == 3
        })
    })
    .await;
    stop_all(nodes).await;
}
