//! When a leader is considered dead, on real processes with the default timeouts. One that dies is
//! replaced without waiting for the election timeout; one that is only silent has that time to
//! respond.

use std::time::Duration;

use quorate_harness::{Cluster, Execute, Launcher, Process, eventually_within, put, quorate};
use rustix::process::Signal;

/// Timeout for a leader to be elected.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// What a node logs when it considers the leader dead before the election timeout.
const LEADER_LOST_MESSAGE: &str = "lost the connection to the leader";

/// How often nodes have considered the leader of this term dead.
fn count_leader_lost_messages(cluster: &Cluster, term: u64) -> usize {
    let term = format!("term={term}");
    let logs = cluster.nodes.iter().map(Process::log);
    logs.map(|log| {
        log.lines()
            .filter(|line| {
                line.contains(LEADER_LOST_MESSAGE) && line.split(' ').any(|word| word == term)
            })
            .count()
    })
    .sum()
}

/// Applies `fault` to the leader, and waits until another one accepts writes. Returns the index of
/// the old leader, and whether a node has considered it dead before the election timeout.
async fn force_failover(cluster: &mut Cluster, fault: impl FnOnce(&mut Process)) -> (usize, bool) {
    let leader = cluster.agreed_leader().await;
    let client = cluster.client_of((0..3).filter(|i| *i != leader));
    let status = client
        .status(&cluster.members[leader].client_url)
        .await
        .unwrap();
    let count_before = count_leader_lost_messages(cluster, status.raft_term);

    fault(&mut cluster.nodes[leader]);
    eventually_within("a write", NEW_LEADER_TIMEOUT, async || {
        put(&client, "k", "")
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    (
        leader,
        count_leader_lost_messages(cluster, status.raft_term) > count_before,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_leader_is_detected_before_the_election_timeout_but_paused_one_is_not() {
    let mut cluster = Launcher::new(3).start().await;
    let (killed_index, is_detected_early) = force_failover(&mut cluster, Process::kill).await;
    assert!(
        is_detected_early,
        "the others waited for the election timeout"
    );

    cluster.nodes[killed_index].start_or_restart();
    let (_, is_detected_early) =
        force_failover(&mut cluster, |leader| leader.signal(Signal::STOP)).await;
    assert!(
        !is_detected_early,
        "the others did not wait for the election timeout"
    );
}

/// In etcd, only the leader accepts `move-leader`. Here it is sent to a follower.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_can_move_the_leader() {
    let cluster = Launcher::new(3).start().await;
    let follower = (cluster.agreed_leader().await + 1) % 3;
    let endpoint = &cluster.members[follower].client_url;
    let status = cluster
        .client_of([follower])
        .status(endpoint)
        .await
        .unwrap();
    let id = format!("{:x}", status.header.unwrap().member_id);

    // The leader may not know yet that the node has caught up.
    eventually_within("another leader", NEW_LEADER_TIMEOUT, async || {
        let mut command = quorate();
        command.args(["move-leader", &id, "--endpoints", endpoint]);
        command.run_async().await.into_result()
    })
    .await;
    assert_eq!(cluster.agreed_leader().await, follower);
}
