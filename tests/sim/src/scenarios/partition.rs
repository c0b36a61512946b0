//! A leader that is cut off during a membership change.

use std::time::Duration;

use kv_node::{Change, ChangeError, Changed};
use tokio::time::{Instant, sleep};

use super::{
    RunningNode, TestCluster, find_leader, simulate, stop_all, wait_for_leader, wait_until,
    wait_until_converged,
};
use crate::net::Net;

const NODE_COUNT: usize = 5;
/// A machine on which no node ever starts.
const UNUSED_HOST: usize = NODE_COUNT;
/// How many milliseconds after the request the leader is cut off. A message or a sync takes 1 or
/// 2 ms, so with the largest numbers the change is already complete.
const CUT_AFTER_MS: [u64; 8] = [0, 1, 2, 3, 4, 6, 10, 30];

/// Adds a member that never starts, or removes it again: these changes do not depend on another
/// node.
fn next_change(leader: &RunningNode) -> Change {
    let members = leader.node.members();
    // A member has no name until it has started.
    match members.iter().find(|member| member.name.is_empty()) {
        Some(member) => Change::Remove { id: member.id },
        None => Change::Add {
            peer_urls: vec![Net::peer_url(UNUSED_HOST)],
            is_learner: true,
        },
    }
}

/// What became of a change during which the leader was cut off.
struct InterruptedChange {
    /// Whether the change was still in progress when the links were cut.
    was_in_progress: bool,
    outcome: Result<Changed, ChangeError>,
}

/// Cuts the leader off during a change, until its successor has committed a write.
async fn interrupt_change(
    cluster: &TestCluster,
    nodes: &[RunningNode],
    cut_after_ms: u64,
) -> InterruptedChange {
    let leader = wait_for_leader(nodes).await;
    let node = nodes[leader].node.clone();
    let change = next_change(&nodes[leader]);
    let deadline = Instant::now() + Duration::from_secs(3);
    let change_task = tokio::spawn(async move { node.change_members(change, deadline).await });

    sleep(Duration::from_millis(cut_after_ms)).await;
    let was_in_progress = !change_task.is_finished();
    cluster.cut(|from, to| from == leader || to == leader);
    let excluded = Some(leader);
    wait_until("another leader", || find_leader(nodes, excluded).is_some()).await;
    let successor = find_leader(nodes, excluded).unwrap();
    nodes[successor].put("a", &cut_after_ms.to_string()).await;

    cluster.heal();
    InterruptedChange {
        was_in_progress,
        outcome: change_task.await.unwrap(),
    }
}

#[test]
fn a_leader_cut_off_in_the_middle_of_a_change_leaves_one_membership() {
    simulate(async |world| {
        let (machines, founders) = (NODE_COUNT + 1, NODE_COUNT);
        // `--reap-after=0` keeps the leader from removing members that do not respond.
        let cluster =
            TestCluster::with_discovery(world, machines, founders).with_flags("--reap-after=0");
        let nodes = cluster.bootstrap().await;
        nodes[0].put("a", "first").await;

        let mut in_progress_count = 0;
        for cut_after_ms in CUT_AFTER_MS {
            let InterruptedChange {
                was_in_progress,
                outcome,
            } = interrupt_change(&cluster, &nodes, cut_after_ms).await;
            if was_in_progress {
                in_progress_count += 1;
            }
            println!(
                "cut after {cut_after_ms} ms: {:?}",
                outcome.as_ref().map(|changed| changed.id)
            );

            // After the partition, all nodes have the same membership, without a joint
            // configuration, and the same state.
            wait_until_converged(&nodes).await;
            wait_until("one membership", || {
                let first = nodes[0].node.members();
                nodes.iter().all(|server| {
                    server.node.members() == first && server.node.voters() == NODE_COUNT
                })
            })
            .await;
            if let Ok(changed) = outcome {
                assert_eq!(
                    nodes[0]
                        .node
                        .members()
                        .iter()
                        .any(|member| member.id == changed.id),
                    changed.members.iter().any(|member| member.id == changed.id),
                    "an acknowledged change is lost"
                );
            }
        }

        assert!(
            (1..CUT_AFTER_MS.len()).contains(&in_progress_count),
            "{in_progress_count} changes were in progress: the cuts must fall both during and after a change"
        );
        stop_all(nodes).await;
    });
}
