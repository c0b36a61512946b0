//! Members that return with empty disks or older copies, beside members that have later entries.
//!
//! A founder is an initial member. In a fork, the minority is outvoted: it stops serving.

use std::time::Duration;

use http::Request;
use kv_node::Change;
use tokio::time::sleep;

use super::{
    RunningNode, TestCluster, cluster::read_body, find_leader, simulate, stop_all, wait_for_leader,
    wait_until, wait_until_converged,
};

/// Longer than a starting node waits for entries that are not known to be committed.
const LONGER_THAN_STARTUP_WAIT: Duration = Duration::from_secs(6);

/// More than the 64 terms of a short log summary, with which members compare their logs.
const MANY_TERMS: usize = 70;

const AS_LEARNER: bool = true;
const AS_VOTER: bool = false;

#[test]
fn restored_voters_elect_no_leader_until_a_learner_with_committed_entries_is_stopped() {
    simulate(async |world| {
        let (machines, founders) = (4, 3);
        let cluster = TestCluster::new(world, machines, founders);
        let mut nodes = cluster.bootstrap().await;
        nodes[0].add_member(3, AS_LEARNER).await.unwrap();
        let learner = cluster.start(3).await;
        cluster.wait_until_ready(3).await;
        nodes[0].put("before", "the copy").await;
        wait_until("all voters know the learner", || {
            nodes
                .iter()
                .all(|server| server.node.store().revision() == 2)
        })
        .await;
        stop_all(nodes).await;
        let copies = [0, 1, 2].map(|host| cluster.machine(host).copy_disks());

        nodes = cluster.start_all(0..3).await;
        nodes[0].put("after", "the copy").await;
        wait_until("the learner has the write", || {
            learner.node.store().revision() == 3
        })
        .await;

        // Roll the voters back. The learner is restarted, so that it forgets how far their logs had
        // reached. Otherwise they would learn of the rollback and refuse to start.
        learner.stop().await;
        stop_all(nodes).await;
        for (host, copy) in copies.into_iter().enumerate() {
            cluster.machine(host).restore_disks(copy);
        }

        // While the learner runs, the voters withhold their votes, and the status says why.
        let learner = cluster.start(3).await;
        nodes = cluster.start_all(0..3).await;
        sleep(LONGER_THAN_STARTUP_WAIT).await;
        let ignored_node = None;
        assert_eq!(find_leader(&nodes, ignored_node), None);
        let status = cluster
            .wait_for_body(0, "/v1/cluster", |status| status.contains("votes-withheld"))
            .await;
        assert!(
            status.contains("n3 has entries that n0, n1 and n2 would lose"),
            "{status}"
        );
        assert_eq!(learner.node.store().revision(), 3);

        // Without the learner, they elect a leader and lose the later write.
        learner.stop().await;
        wait_for_leader(&nodes).await;
        assert_eq!(nodes[0].get("before").await.unwrap(), "the copy");
        assert_eq!(nodes[0].get("after").await, None);
        stop_all(nodes).await;
    });
}

/// Neither the flags nor the empty disk of the founder name the members that have joined, so it
/// creates the cluster again.
#[test]
fn wiped_sole_founder_is_outvoted_by_members_that_joined_later() {
    simulate(async |world| {
        let (machines, founders) = (3, 1);
        let cluster = TestCluster::new(world, machines, founders);
        let mut nodes = cluster.bootstrap().await;
        for host in 1..3 {
            nodes[0].add_member(host, AS_VOTER).await.unwrap();
            nodes.push(cluster.start(host).await);
            cluster.wait_until_ready(host).await;
        }

        nodes[0].put("a", "1").await;
        wait_until_converged(&nodes).await;
        stop_all(nodes).await;
        cluster.machine(0).wipe();

        // The wiped founder commits a write alone, and fails once the other two have started.
        let founder = cluster.start(0).await;
        founder.put("a", "2").await;
        nodes = cluster.start_all(1..3).await;
        assert!(founder.node.failed().await.contains("has forked"));
        founder.stop().await;

        // After a restart, it keeps its data but does not lead, and both sides report the fork.
        let founder = cluster.start(0).await;
        sleep(LONGER_THAN_STARTUP_WAIT).await;
        assert!(!founder.is_leader());
        assert_eq!(founder.node.store().revision(), 2);
        assert_eq!(nodes[0].get("a").await.unwrap(), "1");
        for (host, parts) in [
            (0, ["this member serves no client", "Resolve the fork"]),
            (
                1,
                [
                    "2 of 3 voters agree",
                    "recover DATA_DIR --into NEW_DIR` on n0",
                ],
            ),
        ] {
            cluster
                .wait_for_body(host, "/v1/cluster", |status| {
                    parts.iter().all(|part| status.contains(part))
                })
                .await;
        }

        // The founder must not lead while the others are down, because it cannot tell whether they
        // are gone or still serve behind a partition.
        stop_all(nodes).await;
        sleep(LONGER_THAN_STARTUP_WAIT).await;
        assert!(!founder.is_leader());
        founder.kill().await;

        // It must remember the fork after a crash, too.
        let founder = cluster.start(0).await;
        sleep(LONGER_THAN_STARTUP_WAIT).await;
        assert!(!founder.is_leader());
        cluster
            .wait_for_body(0, "/v1/cluster", |status| {
                status.contains("recover DATA_DIR --into NEW_DIR` on n0")
            })
            .await;

        // The founder must not lead even after the others have removed it from their membership.
        nodes = cluster.start_all(1..3).await;
        assert_eq!(nodes[0].get("a").await.unwrap(), "1");
        nodes[0]
            .change_members(Change::Remove { id: founder.id() })
            .await
            .unwrap();
        sleep(LONGER_THAN_STARTUP_WAIT).await;
        assert!(!founder.is_leader());
        nodes.push(founder);
        stop_all(nodes).await;
    });
}

/// The others have caught up long ago, so they ask for the founder's log only because it rejects
/// their heartbeats.
#[test]
fn wiped_sole_founder_is_outvoted_by_members_that_kept_running() {
    simulate(async |world| {
        let (machines, founders) = (3, 1);
        let cluster = TestCluster::new(world, machines, founders);
        let mut nodes = cluster.bootstrap().await;
        for host in 1..3 {
            nodes[0].add_member(host, AS_VOTER).await.unwrap();
            nodes.push(cluster.start(host).await);
            cluster.wait_until_ready(host).await;
        }

        nodes.remove(0).stop().await;
        nodes[0].put("a", "1").await;
        cluster.machine(0).wipe();

        cluster.cut(|from, to| from == 0 || to == 0);
        let founder = cluster.start(0).await;
        founder.put("a", "2").await;
        sleep(LONGER_THAN_STARTUP_WAIT).await;

        cluster.heal();
        assert!(founder.node.failed().await.contains("has forked"));
        assert_eq!(nodes[0].get("a").await.unwrap(), "1");
        nodes.push(founder);
        stop_all(nodes).await;
    });
}

/// The store of the second member lists only two voters, itself and the founder. If it
/// counted only those, it would seem to have no quorum without the wiped founder.
#[test]
fn a_member_whose_store_lacks_the_last_promotion_is_not_outvoted_by_a_minority() {
    simulate(async |world| {
        let (machines, founders) = (3, 1);
        let cluster = TestCluster::new(world, machines, founders);
        let founder = cluster.bootstrap().await.remove(0);
        founder.add_member(1, AS_VOTER).await.unwrap();
        let second = cluster.start(1).await;
        wait_until("two voters", || second.node.voters() == 2).await;
        founder.put("a", "1").await;
        assert_eq!(second.get("a").await.unwrap(), "1");
        second.stop().await;

        let second = cluster.start(1).await;
        cluster.wait_until_ready(1).await;
        // The promotion of the third member reaches the second one's log, but not its store.
        cluster.machine(1).set_store_stalled(true);
        founder.add_member(2, AS_VOTER).await.unwrap();
        let third = cluster.start(2).await;
        wait_until("three voters", || second.node.voters() == 3).await;
        second.kill().await;
        cluster.machine(1).set_store_stalled(false);
        stop_all(vec![founder, third]).await;
        cluster.machine(0).wipe();

        let founder = cluster.start(0).await;
        founder.put("a", "2").await;
        let mut nodes = cluster.start_all(1..3).await;
        assert_eq!(nodes[0].get("a").await.unwrap(), "1");
        nodes.push(founder);
        stop_all(nodes).await;
    });
}

/// Only the log of the third member says that the second one belongs to a majority.
#[test]
fn a_copy_from_before_the_cluster_grew_is_not_outvoted_by_a_minority() {
    simulate(async |world| {
        let (machines, founders) = (3, 1);
        let cluster = TestCluster::new(world, machines, founders);
        let founder = cluster.bootstrap().await.remove(0);
        founder.add_member(1, AS_VOTER).await.unwrap();
        let second = cluster.start(1).await;
        wait_until("two voters", || second.node.voters() == 2).await;
        founder.put("a", "1").await;
        assert_eq!(second.get("a").await.unwrap(), "1");
        second.stop().await;
        let copy = cluster.machine(1).copy_disks();

        let second = cluster.start(1).await;
        cluster.wait_until_ready(1).await;
        founder.add_member(2, AS_VOTER).await.unwrap();
        let third = cluster.start(2).await;
        wait_until("three voters", || third.node.voters() == 3).await;
        stop_all(vec![founder, second, third]).await;
        cluster.machine(0).wipe();
        cluster.machine(1).restore_disks(copy);

        let founder = cluster.start(0).await;
        founder.put("a", "2").await;
        let mut nodes = cluster.start_all(1..3).await;
        assert_eq!(nodes[0].get("a").await.unwrap(), "1");
        nodes.push(founder);
        stop_all(nodes).await;
    });
}

#[test]
fn a_cluster_has_a_lineage_although_a_founder_never_starts() {
    simulate(async |world| {
        let (machines, founders) = (3, 3);
        let cluster = TestCluster::new(world, machines, founders);
        let nodes = cluster.start_all(0..2).await;
        nodes[0].put("a", "1").await;
        assert_eq!(nodes[1].get("a").await.unwrap(), "1");

        let evidence = read_body(
            cluster
                .send(0, Request::get("/v1/cluster/evidence"), b"")
                .await,
        )
        .await;
        // The report has the lineage twice, and both values must be the same number.
        let values = evidence.split(r#""lineage":"#).skip(1);
        let lineages: Vec<Option<u64>> = values
            .map(|rest| rest.split([',', '}']).next()?.parse().ok())
            .collect();
        assert!(lineages[0].is_some(), "{evidence}");
        assert_eq!(lineages, [lineages[0]; 2], "{evidence}");
        stop_all(nodes).await;
    });
}

/// Transfers the leadership back and forth between two nodes, for more terms than a short log
/// summary holds.
async fn advance_many_terms(nodes: &[RunningNode]) {
    for _ in 0..MANY_TERMS {
        let leader = wait_for_leader(nodes).await;
        nodes[leader].put("term", "next").await;
        let other = 1 - leader;
        nodes[leader].transfer_leadership(&nodes[other]).await;
    }
}

/// The member starts behind a partition, so the leader's snapshot could arrive before it has
/// compared any log.
#[test]
fn a_fork_is_found_after_many_terms_and_a_restart() {
    simulate(async |world| {
        let (machines, founders) = (3, 3);
        let cluster = TestCluster::new(world, machines, founders);
        stop_all(cluster.bootstrap().await).await;
        let copies = [0, 1].map(|host| cluster.machine(host).copy_disks());
        let mut nodes = cluster.start_all(0..3).await;
        nodes[2].put("lost", "1").await;
        wait_until_converged(&nodes).await;
        stop_all(nodes).await;

        // Nodes 0 and 1 are rolled back to before that write, and continue without node 2.
        for (host, copy) in copies.into_iter().enumerate() {
            cluster.machine(host).restore_disks(copy);
        }
        nodes = cluster.start_all(0..2).await;
        advance_many_terms(&nodes).await;
        stop_all(nodes).await;

        cluster.cut(|from, to| from == 2 || to == 2);
        nodes = cluster.start_all(0..3).await;
        sleep(LONGER_THAN_STARTUP_WAIT).await;
        cluster.heal();

        for host in [0, 2] {
            let finding =
                "The history of n2 has forked from the history of n0 and n1 after revision 1.";
            cluster
                .wait_for_body(host, "/v1/cluster", |status| status.contains(finding))
                .await;
        }
        assert_eq!(nodes[2].node.store().revision(), 2);
        assert_eq!(nodes[0].get("lost").await, None);
        stop_all(nodes).await;
    });
}

#[test]
fn an_intact_member_catches_up_after_many_terms_behind_a_partition() {
    simulate(async |world| {
        let (machines, founders) = (3, 3);
        let cluster = TestCluster::new(world, machines, founders);
        let nodes = cluster.bootstrap().await;
        nodes[2].transfer_leadership(&nodes[0]).await;
        cluster.cut(|from, to| from == 2 || to == 2);
        advance_many_terms(&nodes[..2]).await;

        cluster.heal();
        wait_until_converged(&nodes).await;
        assert_eq!(nodes[2].get("term").await.unwrap(), "next");
        stop_all(nodes).await;
    });
}
