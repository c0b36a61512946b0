//! Autopilot: how the leader handles members that die, lose their data, join and leave.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kv_core::{Command, Put};
use kv_node::{
    Node,
    internals::{AutopilotReport, MemberHealth, Role},
};
use kv_proto::cluster::Next;
use parking_lot::Mutex;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{
    Cluster, POLL, Up, World, deadline, simulate, stop_all, until, until_equal, until_leader,
};

/// The shortest time that `--reap-after` accepts.
const REAP_AFTER: Duration = Duration::from_secs(5);

/// Nodes that discover each other, and soon remove a dead member.
fn reaping(world: &World, count: usize, founders: usize) -> Cluster {
    Cluster::joining(world, count, founders)
        .with_flags(&format!("--reap-after={}s", REAP_AFTER.as_secs()))
}

impl Up {
    async fn report(&self) -> AutopilotReport {
        self.node
            .membership()
            .ask_for_report(deadline())
            .await
            .unwrap()
    }

    /// Waits until the report contains what `find` looks for.
    pub(super) async fn until_reported<T>(
        &self,
        what: &str,
        find: impl Fn(&AutopilotReport) -> Option<T>,
    ) -> T {
        let deadline = deadline();
        loop {
            let report = self.report().await;
            if let Some(found) = find(&report) {
                return found;
            }
            assert!(
                Instant::now() < deadline,
                "not reported: {what}: {report:?}"
            );
            sleep(POLL * 10).await;
        }
    }

    /// The names of the members, sorted.
    fn names(&self) -> Vec<String> {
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
pub(super) fn silent(report: &AutopilotReport) -> Option<(u64, Option<Next>)> {
    let mut members = report.members.iter();
    let member = members.find(|member| member.health == MemberHealth::Silent)?;
    Some((member.for_ms, member.next.clone()))
}

async fn until_members(nodes: &[Up], names: &[&str], voters: usize) {
    until(
        &format!("members {names:?}, {voters} of them voters"),
        || {
            nodes
                .iter()
                .all(|up| up.names() == names && up.node.voters() == voters)
        },
    )
    .await;
}

/// Writes one key after another, on any node that accepts the write.
struct Load {
    nodes: Arc<Mutex<Vec<Node>>>,
    stop: Arc<AtomicBool>,
    written: Arc<AtomicUsize>,
    writer: JoinHandle<()>,
}

/// Minimum number of writes that count as load.
const WRITES_MIN: usize = 25;
/// Pause between two writes, which limits the CPU time of a scenario.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

impl Load {
    fn start(nodes: &[Up], name: &'static str) -> Load {
        let handles: Vec<Node> = nodes.iter().map(|up| up.node.clone()).collect();
        let nodes = Arc::new(Mutex::new(handles));
        let stop = Arc::new(AtomicBool::new(false));
        let written = Arc::new(AtomicUsize::new(0));
        let writer = tokio::spawn(write(nodes.clone(), stop.clone(), written.clone(), name));
        Load {
            nodes,
            stop,
            written,
            writer,
        }
    }

    /// Sends further writes to these nodes.
    fn continue_on(&self, nodes: &[Up]) {
        *self.nodes.lock() = nodes.iter().map(|up| up.node.clone()).collect();
    }

    async fn until_progress(&self) {
        let before = self.written.load(Ordering::Relaxed);
        until("writes", || {
            self.written.load(Ordering::Relaxed) >= before + WRITES_MIN
        })
        .await;
    }

    /// Ends the load, and checks that all nodes have every acknowledged write.
    async fn end(self, nodes: &[Up], name: &str) {
        self.until_progress().await;
        self.stop.store(true, Ordering::Relaxed);
        self.writer.await.unwrap();
        let written = self.written.load(Ordering::Relaxed);
        for i in 0..written {
            assert!(
                nodes[0].get(&format!("{name}/{i}")).await.is_some(),
                "{name}/{i} is lost"
            );
        }
        until_equal(nodes).await;
    }
}

async fn write(
    nodes: Arc<Mutex<Vec<Node>>>,
    stop: Arc<AtomicBool>,
    written: Arc<AtomicUsize>,
    name: &'static str,
) {
    let mut tried = 0;
    while !stop.load(Ordering::Relaxed) {
        let node = {
            let nodes = nodes.lock();
            nodes[tried % nodes.len()].clone()
        };
        tried += 1;
        let put = Command::Put(Put {
            key: format!("{name}/{}", written.load(Ordering::Relaxed)).into(),
            value: Bytes::from_static(&[7; 100]),
            ..Put::default()
        });
        let deadline = Instant::now() + Duration::from_secs(2);
        if node.propose(put, deadline).await.is_ok() {
            written.fetch_add(1, Ordering::Relaxed);
        }
        sleep(WRITE_PAUSE).await;
    }
}

#[test]
fn a_dead_voter_is_replaced_by_a_learner_and_the_last_three_stay() {
    simulate(async |world| {
        let cluster = reaping(world, 4, 3);
        let mut nodes = cluster.found().await;
        nodes.push(cluster.start(3).await);
        until_members(&nodes, &["n0", "n1", "n2", "n3"], 3).await;

        let load = Load::start(&nodes[1..], "replaced");
        nodes.remove(0).stop().await;
        // Until the learner has caught up, the dead voter is kept.
        let replaced =
            |report: &AutopilotReport| silent(report)?.1.filter(|next| next.action == "replace");
        let next = nodes[0].until_reported("a replacement", replaced).await;
        // The cluster does not need the dead voter for its quorum.
        load.until_progress().await;
        let learner = format!("{:x}", nodes[2].id());
        assert_eq!(next.by, Some(learner));
        assert!(next.in_ms.unwrap() <= REAP_AFTER.as_millis() as u64);
        until_members(&nodes, &["n1", "n2", "n3"], 3).await;
        load.end(&nodes, "replaced").await;
        let report = nodes[2].report().await;
        assert!(
            report.healthy && report.failure_tolerance == 1,
            "{report:?}"
        );
        let decisions: Vec<_> = report
            .decisions
            .iter()
            .map(|made| (&*made.action, made.members.concat()))
            .collect();
        assert_eq!(decisions, [("replace", "n0n3".to_owned())]);

        // The dead voter was removed for good, and no more voters can be removed.
        let refused = cluster.refusal(0).await;
        assert!(
            refused.contains("was removed from its cluster"),
            "{refused}"
        );
        nodes.remove(0).stop().await;
        // The leader has had several opportunities to remove the member.
        let long_ms = (REAP_AFTER + Duration::from_secs(1)).as_millis() as u64;
        let kept =
            |report: &AutopilotReport| silent(report).filter(|(for_ms, _)| *for_ms > long_ms);
        let (_, next) = nodes[0].until_reported("a silent member", kept).await;
        let report = nodes[0].report().await;
        let why = next.unwrap();
        assert_eq!(why.action, "keep", "{why:?}");
        assert!(why.why.unwrap().contains("--min-voters"));
        assert_eq!((report.members.len(), report.failure_tolerance), (3, 0));
        stop_all(nodes).await;
    });
}

#[test]
fn a_leader_that_stops_hands_over_first() {
    simulate(async |world| {
        let cluster = reaping(world, 3, 3);
        let mut nodes = cluster.found().await;
        for load in ["first", "second", "third"] {
            nodes[0].put("a", "1").await;
            let leader = until_leader(&nodes).await;
            let leader = nodes.remove(leader);
            let host = leader.host();
            let writes = Load::start(&nodes, load);
            writes.until_progress().await;
            leader.stop().await;
            // Without a transfer, there would be no leader until heartbeats have been missed.
            // `Up::leads` would also require that a quorum has answered the first heartbeat of the
            // new leader.
            let is_elected = |up: &Up| up.node.led().is_some_and(|(_, leader)| leader == up.id());
            assert!(
                nodes.iter().any(is_elected),
                "another node must lead before the old leader has stopped"
            );
            writes.end(&nodes, load).await;
            nodes.push(cluster.start(host).await);
            // Writes through the restarted node would have to wait until it has caught up.
            until_equal(&nodes).await;
        }
        stop_all(nodes).await;
    });
}

#[test]
fn a_member_that_lost_its_data_replaces_itself() {
    simulate(async |world| {
        let cluster = reaping(world, 3, 3).with_flags("--reap-after=10m");
        let mut nodes = cluster.found().await;
        nodes[0].put("a", "1").await;
        let lost = nodes.pop().unwrap();
        let lost_id = lost.id();
        let load = Load::start(&nodes, "wiped");
        lost.stop().await;
        cluster.machine(2).wipe();
        nodes.push(cluster.start(2).await);
        cluster.until_ready(2).await;
        assert!(
            !nodes[2].node.status().is_learner,
            "the next member could be stopped"
        );
        until_members(&nodes, &["n0", "n1", "n2"], 3).await;
        let id = nodes[2].id();
        assert_ne!(id, lost_id);
        assert!(
            nodes[0]
                .node
                .members()
                .iter()
                .all(|member| member.id != lost_id)
        );
        load.end(&nodes, "wiped").await;
        assert_eq!(nodes[2].get("a").await.unwrap(), "1");
        stop_all(nodes).await;
    });
}

#[test]
fn a_stopped_cluster_keeps_all_members_and_dead_learners_go() {
    simulate(async |world| {
        let cluster = reaping(world, 6, 5);
        let mut nodes = cluster.found().await;
        nodes.push(cluster.start(5).await);
        let all = ["n0", "n1", "n2", "n3", "n4", "n5"];
        until_members(&nodes, &all, 5).await;
        stop_all(nodes).await;
        // Long enough for a member to be removed. No node runs, so there is no event to wait for.
        sleep(REAP_AFTER).await;
        let mut nodes = cluster.start_all(0..6).await;
        nodes[0].put("a", "1").await;
        until_members(&nodes, &all, 5).await;
        let report = nodes[3].report().await;
        assert!(report.decisions.is_empty(), "{report:?}");

        // The learner, and then two of five voters: the cluster does not need them.
        let is_learner = |up: &Up| up.node.status().is_learner;
        let learner = nodes.iter().position(is_learner).unwrap();
        assert_eq!(learner, 5);
        nodes.pop().unwrap().stop().await;
        until_members(&nodes, &all[..5], 5).await;
        nodes.pop().unwrap().stop().await;
        nodes.pop().unwrap().stop().await;
        until_members(&nodes, &all[..3], 3).await;
        stop_all(nodes).await;
    });
}

#[test]
fn a_dead_voter_is_replaced_from_the_zone_that_has_none() {
    simulate(async |world| {
        let mut cluster = reaping(world, 6, 3).with_flags("--max-voters=3");
        for (host, zone) in ["a", "b", "b", "a", "c", "b"].into_iter().enumerate() {
            cluster.add_flags(host, &format!("--zone={zone}"));
        }
        let mut nodes = cluster.found().await;
        for i in 3..6 {
            nodes.push(cluster.start(i).await);
        }
        until_members(&nodes, &["n0", "n1", "n2", "n3", "n4", "n5"], 3).await;
        nodes.remove(2).stop().await;
        until_members(&nodes, &["n0", "n1", "n3", "n4", "n5"], 3).await;
        let report = nodes[3].report().await;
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

async fn grow(cluster: &Cluster, nodes: &mut Vec<Up>, count: usize, load: &'static str) {
    let writes = Load::start(nodes, load);
    let joining = cluster.start_all(nodes.len()..count).await;
    nodes.extend(joining);
    let is_grown = || nodes.iter().all(|up| up.node.voters() == count);
    until("the new members vote", is_grown).await;
    writes.end(nodes, load).await;
}

/// The leader always leaves first, because that is the hardest case.
async fn shrink(nodes: &mut Vec<Up>, count: usize, load: &'static str) {
    let writes = Load::start(nodes, load);
    while nodes.len() > count {
        let leader = until_leader(nodes).await;
        let leaver = nodes.remove(leader);
        writes.continue_on(nodes);
        assert!(leaver.running.leave(&leaver.node).await);
        leaver.stop().await;
        let left = nodes.len();
        until("one voter less", || {
            nodes
                .iter()
                .all(|up| up.node.voters() == left && up.node.members().len() == left)
        })
        .await;
        writes.until_progress().await;
    }
    writes.end(nodes, load).await;
}

#[test]
fn three_five_three_under_load_and_who_leaves_comes_back_as_another() {
    simulate(async |world| {
        let cluster = reaping(world, 5, 3);
        let mut nodes = cluster.found().await;
        grow(&cluster, &mut nodes, 5, "three-five").await;
        let ids = |nodes: &[Up]| -> Vec<u64> { nodes.iter().map(Up::id).collect() };
        let all = ids(&nodes);
        shrink(&mut nodes, 3, "five-three").await;

        // A node stays a member if too few voters would remain without it.
        let stays = nodes.pop().unwrap();
        assert!(!stays.running.leave(&stays.node).await);
        nodes.push(stays);
        assert!(nodes.iter().all(|up| up.node.members().len() == 3));

        let left = ids(&nodes);
        let gone = all.iter().position(|id| !left.contains(id)).unwrap();
        let back = cluster.start(gone).await;
        assert!(!all.contains(&back.id()));
        assert!(back.get("three-five/0").await.is_some());
        nodes.push(back);
        stop_all(nodes).await;
    });
}

/// `docker compose stop` signals all nodes at once.
#[test]
fn nodes_that_leave_together_transfer_the_leadership_once() {
    simulate(async |world| {
        let cluster = reaping(world, 5, 3);
        let mut nodes = cluster.found().await;
        grow(&cluster, &mut nodes, 5, "three-five").await;
        until_equal(&nodes).await;
        let term = nodes[0].node.term();

        let left =
            futures::future::join_all(nodes.iter().map(|up| up.running.leave(&up.node))).await;
        assert_eq!(left.iter().filter(|has_left| **has_left).count(), 2);
        assert!(nodes.iter().all(|up| up.node.term() <= term + 1));
        stop_all(nodes).await;
    });
}

#[test]
fn one_three_five_one_under_load() {
    simulate(async |world| {
        let cluster = reaping(world, 5, 1).with_flags("--min-voters=1");
        let mut nodes = cluster.found().await;
        nodes[0].put("a", "1").await;
        grow(&cluster, &mut nodes, 3, "one-three").await;
        grow(&cluster, &mut nodes, 5, "three-five").await;
        shrink(&mut nodes, 1, "five-one").await;
        assert_eq!(nodes[0].get("a").await.unwrap(), "1");
        stop_all(nodes).await;
    });
}
