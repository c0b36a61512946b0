//! Autopilot: how the leader handles members that die, lose their data, join and leave.
//!
//! `World` is the simulated environment. `Node::led` returns the latest known term and its leader.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kv_core::{Command, Put};
use kv_node::{AutopilotReport, MemberHealth, Node, Role};
use kv_proto::internals::PlannedChange;
use parking_lot::Mutex;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{
    POLL_INTERVAL, RunningNode, TestCluster, World, deadline, simulate, stop_all, wait_for_leader,
    wait_until, wait_until_converged,
};
use crate::link_faults::LinkFault;

/// The shortest time that `--reap-after` accepts.
const REAP_AFTER: Duration = Duration::from_secs(5);

/// Nodes that discover each other, and soon remove a dead member.
fn cluster_with_reaping(
    world: &World,
    machine_count: usize,
    initial_members: usize,
) -> TestCluster {
    TestCluster::with_discovery(world, machine_count, initial_members)
        .with_flags(&format!("--reap-after={}s", REAP_AFTER.as_secs()))
}

impl RunningNode {
    async fn autopilot_report(&self) -> AutopilotReport {
        self.node
            .membership()
            .ask_for_report(deadline())
            .await
            .unwrap()
    }

    /// Waits until the report contains what `find` looks for.
    pub(super) async fn wait_for_report<T>(
        &self,
        description: &str,
        find: impl Fn(&AutopilotReport) -> Option<T>,
    ) -> T {
        let deadline = deadline();
        loop {
            let report = self.autopilot_report().await;
            if let Some(found) = find(&report) {
                return found;
            }
            assert!(
                Instant::now() < deadline,
                "not reported: {description}: {report:?}"
            );
            sleep(POLL_INTERVAL * 10).await;
        }
    }

    /// The names of the members, sorted.
    fn member_names(&self) -> Vec<String> {
        let mut names: Vec<String> = self
            .node
            .members()
            .into_iter()
            .map(|member| member.name)
            .collect();
        names.sort();
        names
    }
}

/// For how many milliseconds a member has been silent, and what the leader will do about it.
pub(super) fn find_silent_member(report: &AutopilotReport) -> Option<(u64, Option<PlannedChange>)> {
    let mut members = report.members.iter();
    let member = members.find(|member| member.health == MemberHealth::Silent)?;
    Some((member.for_ms, member.next.clone()))
}

/// An expected number of voters.
struct Voters(usize);

async fn wait_for_members(nodes: &[RunningNode], names: &[&str], Voters(voters): Voters) {
    wait_until(
        &format!("members {names:?}, {voters} of them voters"),
        || {
            nodes
                .iter()
                .all(|server| server.member_names() == names && server.node.voters() == voters)
        },
    )
    .await;
}

/// Writes the keys `prefix/0`, `prefix/1` and so on, on any node that accepts the write.
struct WriteLoad {
    nodes: Arc<Mutex<Vec<Node>>>,
    stop: Arc<AtomicBool>,
    write_count: Arc<AtomicUsize>,
    writer: JoinHandle<()>,
}

/// Minimum number of writes that count as load.
const WRITES_MIN: usize = 25;
/// Pause between two writes, which limits the CPU time of a scenario.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);

impl WriteLoad {
    fn start(nodes: &[RunningNode], prefix: &'static str) -> WriteLoad {
        let handles: Vec<Node> = nodes.iter().map(|server| server.node.clone()).collect();
        let nodes = Arc::new(Mutex::new(handles));
        let stop = Arc::new(AtomicBool::new(false));
        let write_count = Arc::new(AtomicUsize::new(0));
        let writer = tokio::spawn(write_until_stopped(
            nodes.clone(),
            stop.clone(),
            write_count.clone(),
            prefix,
        ));
        WriteLoad {
            nodes,
            stop,
            write_count,
            writer,
        }
    }

    /// Sends further writes to these nodes.
    fn redirect_to(&self, nodes: &[RunningNode]) {
        *self.nodes.lock() = nodes.iter().map(|server| server.node.clone()).collect();
    }

    async fn wait_for_progress(&self) {
        let before = self.write_count.load(Ordering::Relaxed);
        wait_until("writes", || {
            self.write_count.load(Ordering::Relaxed) >= before + WRITES_MIN
        })
        .await;
    }

    /// Ends the load, and checks that all nodes have every acknowledged write.
    async fn finish_and_verify(self, nodes: &[RunningNode], prefix: &str) {
        self.wait_for_progress().await;
        self.stop.store(true, Ordering::Relaxed);
        self.writer.await.unwrap();

        let write_count = self.write_count.load(Ordering::Relaxed);
        for i in 0..write_count {
            assert!(
                nodes[0].get(&format!("{prefix}/{i}")).await.is_some(),
                "{prefix}/{i} is lost"
            );
        }
        wait_until_converged(nodes).await;
    }
}

async fn write_until_stopped(
    nodes: Arc<Mutex<Vec<Node>>>,
    stop: Arc<AtomicBool>,
    write_count: Arc<AtomicUsize>,
    prefix: &'static str,
) {
    let mut attempts = 0;
    while !stop.load(Ordering::Relaxed) {
        let node = {
            let nodes = nodes.lock();
            nodes[attempts % nodes.len()].clone()
        };
        attempts += 1;

        let put = Command::Put(Put {
            key: format!("{prefix}/{}", write_count.load(Ordering::Relaxed)).into(),
            value: Bytes::from_static(&[7; 100]),
            ..Put::default()
        });
        let deadline = Instant::now() + Duration::from_secs(2);
        if node.propose(put, deadline).await.is_ok() {
            write_count.fetch_add(1, Ordering::Relaxed);
        }
        sleep(WRITE_INTERVAL).await;
    }
}

#[test]
fn a_dead_voter_is_replaced_by_a_learner_and_the_last_three_stay() {
    simulate(async |world| {
        let (machine_count, initial_members) = (4, 3);
        let cluster = cluster_with_reaping(world, machine_count, initial_members);
        let mut nodes = cluster.bootstrap().await;
        nodes.push(cluster.start(3).await);
        wait_for_members(&nodes, &["n0", "n1", "n2", "n3"], Voters(3)).await;

        let load = WriteLoad::start(&nodes[1..], "replaced");
        nodes.remove(0).stop().await;
        // Until the learner has caught up, the dead voter is kept.
        let replacement = nodes[0]
            .wait_for_report("a replacement", |report| {
                let (_, next_action) = find_silent_member(report)?;
                next_action.filter(|next_action| next_action.action == "replace")
            })
            .await;
        // The cluster does not need the dead voter for its quorum.
        load.wait_for_progress().await;
        let learner = format!("{:x}", nodes[2].id());
        assert_eq!(replacement.by, Some(learner));
        assert!(replacement.in_ms.unwrap() <= REAP_AFTER.as_millis() as u64);

        wait_for_members(&nodes, &["n1", "n2", "n3"], Voters(3)).await;
        load.finish_and_verify(&nodes, "replaced").await;
        let report = nodes[2].autopilot_report().await;
        assert!(
            report.healthy && report.failure_tolerance == 1,
            "{report:?}"
        );
        // The only decision was to replace n0 with n3.
        let decisions: Vec<_> = report
            .decisions
            .iter()
            .map(|decision| (&*decision.action, decision.members.concat()))
            .collect();
        assert_eq!(decisions, [("replace", "n0n3".to_owned())]);

        // The dead voter was removed permanently, and cannot start again.
        let error = cluster.run_until_error(0).await;
        assert!(error.contains("was removed from its cluster"), "{error}");

        // A second dead voter is kept, because only three remain.
        nodes.remove(0).stop().await;
        // After this time, the leader has had several opportunities to remove the member.
        let silence_ms_min = (REAP_AFTER + Duration::from_secs(1)).as_millis() as u64;
        let (_, next_action) = nodes[0]
            .wait_for_report("a silent member", |report| {
                find_silent_member(report).filter(|(for_ms, _)| *for_ms > silence_ms_min)
            })
            .await;
        let report = nodes[0].autopilot_report().await;
        let next_action = next_action.unwrap();
        assert_eq!(next_action.action, "keep", "{next_action:?}");
        assert!(next_action.why.unwrap().contains("--min-voters"));
        assert_eq!((report.members.len(), report.failure_tolerance), (3, 0));
        stop_all(nodes).await;
    });
}

#[test]
fn stopping_leader_transfers_leadership_first() {
    simulate(async |world| {
        let (machine_count, initial_members) = (3, 3);
        let cluster = cluster_with_reaping(world, machine_count, initial_members);
        let mut nodes = cluster.bootstrap().await;
        for prefix in ["first", "second", "third"] {
            nodes[0].put("a", "1").await;
            let leader = wait_for_leader(&nodes).await;
            let leader = nodes.remove(leader);
            let host = leader.host();
            let writes = WriteLoad::start(&nodes, prefix);
            writes.wait_for_progress().await;

            leader.stop().await;
            // Without a transfer, there would be no leader until heartbeats have been missed.
            // `RunningNode::is_leader` would also require that a quorum has answered the first
            // heartbeat of the new leader.
            let has_new_leader = nodes.iter().any(|server| {
                server
                    .node
                    .led()
                    .is_some_and(|(_, leader)| leader == server.id())
            });
            assert!(
                has_new_leader,
                "another node must lead before the old leader has stopped"
            );

            writes.finish_and_verify(&nodes, prefix).await;
            nodes.push(cluster.start(host).await);
            // Writes through the restarted node would have to wait until it has caught up.
            wait_until_converged(&nodes).await;
        }
        stop_all(nodes).await;
    });
}

#[test]
fn a_member_that_lost_its_data_replaces_itself() {
    simulate(async |world| {
        let (machine_count, initial_members) = (3, 3);
        let cluster = cluster_with_reaping(world, machine_count, initial_members)
            .with_flags("--reap-after=10m");
        let mut nodes = cluster.bootstrap().await;
        nodes[0].put("a", "1").await;

        let lost = nodes.pop().unwrap();
        let lost_id = lost.id();
        let load = WriteLoad::start(&nodes, "wiped");
        lost.stop().await;
        cluster.machine(2).wipe();
        nodes.push(cluster.start(2).await);
        cluster.wait_until_ready(2).await;

        // Once a node is ready, an operator may stop the next one, so it must vote by then.
        assert!(
            !nodes[2].node.status().is_learner,
            "the next member could be stopped"
        );
        wait_for_members(&nodes, &["n0", "n1", "n2"], Voters(3)).await;
        let id = nodes[2].id();
        assert_ne!(id, lost_id);
        assert!(
            nodes[0]
                .node
                .members()
                .iter()
                .all(|member| member.id != lost_id)
        );

        load.finish_and_verify(&nodes, "wiped").await;
        assert_eq!(nodes[2].get("a").await.unwrap(), "1");
        stop_all(nodes).await;
    });
}

#[test]
fn full_restart_keeps_all_members_and_dead_members_are_reaped() {
    simulate(async |world| {
        let (machine_count, initial_members) = (6, 5);
        let cluster = cluster_with_reaping(world, machine_count, initial_members);
        let mut nodes = cluster.bootstrap().await;
        nodes.push(cluster.start(5).await);
        let all_names = ["n0", "n1", "n2", "n3", "n4", "n5"];
        wait_for_members(&nodes, &all_names, Voters(5)).await;

        stop_all(nodes).await;
        // Long enough for a member to be removed. No node runs, so there is no event to wait for.
        sleep(REAP_AFTER).await;
        let mut nodes = cluster.start_all(0..6).await;

        nodes[0].put("a", "1").await;
        wait_for_members(&nodes, &all_names, Voters(5)).await;
        let report = nodes[3].autopilot_report().await;
        assert!(report.decisions.is_empty(), "{report:?}");

        // Stop the learner, and then two of the five voters. All three are removed.
        let learner = nodes
            .iter()
            .position(|server| server.node.status().is_learner)
            .unwrap();
        assert_eq!(learner, 5);
        nodes.pop().unwrap().stop().await;
        wait_for_members(&nodes, &all_names[..5], Voters(5)).await;
        nodes.pop().unwrap().stop().await;
        nodes.pop().unwrap().stop().await;
        wait_for_members(&nodes, &all_names[..3], Voters(3)).await;
        stop_all(nodes).await;
    });
}

#[test]
fn dead_voter_is_replaced_from_a_zone_without_voters() {
    simulate(async |world| {
        let (machine_count, initial_members) = (6, 3);
        let mut cluster = cluster_with_reaping(world, machine_count, initial_members)
            .with_flags("--max-voters=3");
        for (host, zone) in ["a", "b", "b", "a", "c", "b"].into_iter().enumerate() {
            cluster.add_flags(host, &format!("--zone={zone}"));
        }
        let mut nodes = cluster.bootstrap().await;
        for host in 3..6 {
            nodes.push(cluster.start(host).await);
        }
        wait_for_members(&nodes, &["n0", "n1", "n2", "n3", "n4", "n5"], Voters(3)).await;

        // The voters are in the zones a, b and b. The learner in zone c must replace n2.
        nodes.remove(2).stop().await;
        wait_for_members(&nodes, &["n0", "n1", "n3", "n4", "n5"], Voters(3)).await;

        let report = nodes[3].autopilot_report().await;
        let voting = report
            .members
            .iter()
            .filter(|member| member.role != Role::Learner);
        let mut zones: Vec<&str> = voting.map(|member| member.zone.as_str()).collect();
        zones.sort_unstable();
        assert_eq!(zones, ["a", "b", "c"], "{report:?}");
        stop_all(nodes).await;
    });
}

async fn grow_under_load(
    cluster: &TestCluster,
    nodes: &mut Vec<RunningNode>,
    target_size: usize,
    prefix: &'static str,
) {
    let writes = WriteLoad::start(nodes, prefix);
    let joining = cluster.start_all(nodes.len()..target_size).await;
    nodes.extend(joining);
    wait_until("the new members vote", || {
        nodes
            .iter()
            .all(|server| server.node.voters() == target_size)
    })
    .await;
    writes.finish_and_verify(nodes, prefix).await;
}

/// Makes members leave until `target_size` remain. The leader always leaves first, because that is
/// the hardest case.
async fn shrink_under_load(nodes: &mut Vec<RunningNode>, target_size: usize, prefix: &'static str) {
    let writes = WriteLoad::start(nodes, prefix);
    while nodes.len() > target_size {
        let leader = wait_for_leader(nodes).await;
        let leaving = nodes.remove(leader);
        writes.redirect_to(nodes);
        // `leave` removes the node from the cluster for good, and returns whether that succeeded.
        assert!(leaving.running.leave(&leaving.node).await);
        leaving.stop().await;

        let remaining = nodes.len();
        wait_until("one voter less", || {
            nodes.iter().all(|server| {
                server.node.voters() == remaining && server.node.members().len() == remaining
            })
        })
        .await;
        writes.wait_for_progress().await;
    }
    writes.finish_and_verify(nodes, prefix).await;
}

#[test]
fn cluster_resizes_under_load_and_departed_member_rejoins_with_new_id() {
    simulate(async |world| {
        let (machine_count, initial_members) = (5, 3);
        let cluster = cluster_with_reaping(world, machine_count, initial_members);
        let mut nodes = cluster.bootstrap().await;
        grow_under_load(&cluster, &mut nodes, 5, "three-five").await;
        let ids =
            |nodes: &[RunningNode]| -> Vec<u64> { nodes.iter().map(RunningNode::id).collect() };
        let original_ids = ids(&nodes);
        shrink_under_load(&mut nodes, 3, "five-three").await;

        // A node stays a member if too few voters would remain without it.
        let remaining_member = nodes.pop().unwrap();
        assert!(!remaining_member.running.leave(&remaining_member.node).await);
        nodes.push(remaining_member);
        assert!(nodes.iter().all(|server| server.node.members().len() == 3));

        let remaining_ids = ids(&nodes);
        let departed_host = original_ids
            .iter()
            .position(|id| !remaining_ids.contains(id))
            .unwrap();
        let rejoined = cluster.start(departed_host).await;
        assert!(!original_ids.contains(&rejoined.id()));
        assert!(rejoined.get("three-five/0").await.is_some());
        nodes.push(rejoined);
        stop_all(nodes).await;
    });
}

#[test]
fn a_leader_leaves_although_its_successor_hears_late_from_the_learner() {
    simulate(async |world| {
        let (machine_count, initial_members) = (4, 3);
        let cluster = cluster_with_reaping(world, machine_count, initial_members);
        let mut nodes = cluster.bootstrap().await;
        let learner = 3;
        nodes.push(cluster.start(learner).await);
        wait_for_members(&nodes, &["n0", "n1", "n2", "n3"], Voters(3)).await;
        nodes[0]
            .wait_for_report("healthy members", |report| {
                let mut members = report.members.iter();
                let is_healthy = members.all(|member| member.health == MemberHealth::Healthy);
                is_healthy.then_some(())
            })
            .await;

        // The request to leave reaches the next leader before the learner's first response.
        let leader = wait_for_leader(&nodes).await;
        let leaving = nodes.remove(leader);
        for voter in (0..initial_members).filter(|host| *host != leaving.host()) {
            let latency = LinkFault::Far { ms: 40 };
            cluster.net.set_link_fault((learner, voter), latency);
        }
        assert!(leaving.running.leave(&leaving.node).await);
        leaving.stop().await;

        wait_until("the learner has replaced the leader", || {
            nodes
                .iter()
                .all(|server| server.node.members().len() == 3 && server.node.voters() == 3)
        })
        .await;
        stop_all(nodes).await;
    });
}

/// `docker compose stop` signals all nodes at once.
#[test]
fn nodes_that_leave_together_transfer_the_leadership_once() {
    simulate(async |world| {
        let (machine_count, initial_members) = (5, 3);
        let cluster = cluster_with_reaping(world, machine_count, initial_members);
        let mut nodes = cluster.bootstrap().await;
        grow_under_load(&cluster, &mut nodes, 5, "three-five").await;
        wait_until_converged(&nodes).await;
        let term = nodes[0].node.term();

        let results = futures::future::join_all(
            nodes
                .iter()
                .map(|server| server.running.leave(&server.node)),
        )
        .await;
        // Only two of the five may leave, because `--min-voters` is 3 by default.
        assert_eq!(results.iter().filter(|has_left| **has_left).count(), 2);
        assert!(nodes.iter().all(|server| server.node.term() <= term + 1));
        stop_all(nodes).await;
    });
}

#[test]
fn cluster_grows_from_one_to_five_and_back_under_load() {
    simulate(async |world| {
        let (machine_count, initial_members) = (5, 1);
        let cluster = cluster_with_reaping(world, machine_count, initial_members)
            .with_flags("--min-voters=1");
        let mut nodes = cluster.bootstrap().await;
        nodes[0].put("a", "1").await;

        grow_under_load(&cluster, &mut nodes, 3, "one-three").await;
        grow_under_load(&cluster, &mut nodes, 5, "three-five").await;
        shrink_under_load(&mut nodes, 1, "five-one").await;

        assert_eq!(nodes[0].get("a").await.unwrap(), "1");
        stop_all(nodes).await;
    });
}
