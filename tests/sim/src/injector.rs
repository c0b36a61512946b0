//! Injects the faults of a plan.

use std::{sync::Arc, time::Duration};

use kv_node::{Change, Node, internals::is_membership};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    clients::History,
    host::{Ending, Machine, Machines},
    net::{Host, Net},
    plan::{Fault, LeaderCrash},
    random::Random,
    trace::Trace,
    verdict::Verdict,
    wire::is_write,
};

/// A power cut that follows a write waits for one no longer than this.
const NEXT_WRITE: Duration = Duration::from_secs(2);
/// A crash that is aimed at a step of a membership change waits for one no longer than this.
const NEXT_STEP: Duration = Duration::from_secs(15);
/// Enough time for a leader to store an entry and to send it, in a plan with aimed faults.
const STORED: Duration = Duration::from_millis(15);
/// Enough time for a node to start, and to ask the others about its disk.
const NOTICED: Duration = Duration::from_secs(5);

/// Injects faults into the machines and the network.
pub(crate) struct Injector {
    pub seed: u64,
    pub trace: Arc<Trace>,
    pub verdict: Arc<Verdict>,
    pub net: Arc<Net>,
    pub cluster: Machines,
    pub history: History,
    pub serving: Arc<Mutex<Vec<Host>>>,
}

impl Injector {
    /// Causes a fault, and returns when it is over.
    pub(crate) async fn strike(&self, fault: Fault) {
        self.trace.say(format_args!("fault: {fault:?}"));
        let lasting = fault.duration();
        match fault {
            Fault::Cut { links, .. } => {
                self.net.cut(&links);
                sleep(lasting).await;
                self.net.heal(&links);
            }
            Fault::Kill { node, .. } => self.crash(&[node], Ending::Process, lasting).await,
            Fault::PowerCut {
                nodes,
                chance,
                after_write,
                ..
            } => {
                if after_write {
                    self.next_write().await;
                }
                self.crash(&nodes, Ending::Power(chance), lasting).await;
            }
            Fault::Restart { node, .. } => {
                let stopped = self.cluster.lock().await[node].stop();
                if let Some(stopped) = stopped {
                    // A panic in the task is detected elsewhere.
                    let _ = stopped.await;
                    sleep(lasting).await;
                    self.cluster.lock().await[node].start();
                }
            }
            Fault::Freeze { node, .. } => {
                self.net.freeze(node);
                self.cluster.lock().await[node].freeze_disk();
                sleep(lasting).await;
                self.cluster.lock().await[node].thaw_disk();
                self.net.thaw(node);
            }
            Fault::SlowDisk { node, by_ms, .. } => {
                self.cluster.lock().await[node].slow_disk(by_ms);
                sleep(lasting).await;
                self.cluster.lock().await[node].slow_disk(0);
            }
            Fault::Weather { weather, .. } => {
                let storm = self.net.storm(weather);
                sleep(lasting).await;
                self.net.calm(storm);
            }
            Fault::Damage {
                node,
                blocks,
                is_killed,
            } => self.damage(node, &blocks, is_killed).await,
            Fault::Reset { node } => self.net.reset(node),
            Fault::Transfer { to } => self.transfer(to).await,
            Fault::Join { node } => {
                self.cluster.lock().await[node].start();
                self.serving.lock().push(node);
            }
            Fault::Remove { node } => self.remove(node).await,
            Fault::Outage {
                follower,
                both_ways,
                ..
            } => self.outage(follower, both_ways, lasting).await,
            Fault::CrashedChange { change, blows } => {
                tokio::join!(self.crash_at_steps(&blows), Box::pin(self.strike(*change)));
            }
            Fault::RollBack {
                node,
                by_ms,
                for_ms,
                is_cut_off,
            } => {
                let has_voted = self.roll_back(node, Duration::from_millis(by_ms)).await;
                sleep(Duration::from_millis(for_ms)).await;
                self.start_rolled_back(node, has_voted, is_cut_off).await;
            }
        }
    }

    /// The node that leads the latest term.
    pub(crate) async fn leader(&self) -> Option<(Host, Node)> {
        let cluster = self.cluster.lock().await;
        let nodes = cluster
            .iter()
            .filter_map(|machine| Some((machine.host, machine.node()?)));
        let leads = |node: &Node| {
            node.led()
                .is_some_and(|(_, id)| id == node.identity().member_id)
        };
        nodes
            .filter(|(_, node)| leads(node))
            .max_by_key(|(_, node)| node.term())
    }

    async fn outage(&self, follower: usize, both_ways: bool, lasting: Duration) {
        let Some((leader, _)) = self.leader().await else {
            return;
        };
        let follower = follower + usize::from(follower >= leader);
        let links = [(leader, follower), (follower, leader)];
        let links = &links[..1 + usize::from(both_ways)];
        self.net.cut(links);
        self.net.reset_between(leader, follower);
        sleep(lasting).await;
        self.net.heal(links);
    }

    async fn crash_at_steps(&self, blows: &[LeaderCrash]) {
        let Some((_, leader)) = self.leader().await else {
            return;
        };
        let mut seen = leader.wal().last().map_or(0, |last| last.index);
        drop(leader);
        for blow in blows {
            let Ok(leader) = timeout(NEXT_STEP, self.next_step(&mut seen)).await else {
                return;
            };
            let others = self
                .serving
                .lock()
                .clone()
                .into_iter()
                .filter(|other| *other != leader);
            let links = others.flat_map(|other| {
                [
                    Some((other, leader)),
                    (!blow.is_sent).then_some((leader, other)),
                ]
            });
            let links: Vec<_> = links.flatten().collect();
            self.net.cut(&links);
            sleep(STORED).await;
            self.cluster.lock().await[leader].crash(Ending::Process);
            // Delayed messages must not arrive after the crash.
            sleep(STORED).await;
            self.net.heal(&links);
            self.crash(
                &[leader],
                Ending::Process,
                Duration::from_millis(blow.for_ms),
            )
            .await;
        }
    }

    /// Waits until a leader has a membership after the index `seen` in its log, and returns that
    /// leader.
    async fn next_step(&self, seen: &mut u64) -> Host {
        loop {
            sleep(Duration::from_millis(1)).await;
            let Some((host, leader)) = self.leader().await else {
                continue;
            };
            let entries = leader
                .wal()
                .read(*seen + 1..u64::MAX, usize::MAX)
                .unwrap_or_default();
            *seen = entries.last().map_or(*seen, |last| last.position.index);
            if entries.iter().any(is_membership) {
                return host;
            }
        }
    }

    /// Kills a node, and restores a copy of its disks that has this age. Returns whether the node
    /// has voted since.
    async fn roll_back(&self, node: Host, age: Duration) -> bool {
        let term = async || {
            self.cluster.lock().await[node]
                .node()
                .map(|node| node.term())
        };
        let copied_in = term().await;
        let copy = self.cluster.lock().await[node].copy_disks();
        sleep(age).await;
        let has_voted = term().await > copied_in;
        self.verdict.may_be_rolled_back(node);
        let mut cluster = self.cluster.lock().await;
        cluster[node].crash(Ending::Process);
        cluster[node].restore_disks(copy);
        has_voted
    }

    /// A node that has forgotten a vote must stop if it can ask the others. Otherwise it may also
    /// catch up.
    async fn start_rolled_back(&self, node: Host, has_voted: bool, is_cut_off: bool) {
        self.cluster.lock().await[node].start();
        if is_cut_off {
            self.net.freeze(node);
            sleep(NOTICED).await;
            return self.net.thaw(node);
        }
        sleep(NOTICED).await;
        if has_voted && !self.verdict.was_removed(node) {
            self.verdict.violated(format!(
                "node {node} goes on although it has forgotten a vote"
            ));
        }
    }

    /// Waits until a client has received the response to a write, but not for long, because there
    /// may be none.
    async fn next_write(&self) {
        let give_up = Instant::now() + NEXT_WRITE;
        let mut seen = self.history.lock().len();
        while Instant::now() < give_up {
            sleep(Duration::from_millis(1)).await;
            let history = self.history.lock();
            let mut new = history[seen..].iter();
            if new.any(|record| is_write(&record.request) && record.answer().is_some()) {
                return;
            }
            seen = history.len();
        }
    }

    async fn crash(&self, nodes: &[Host], ending: Ending, lasting: Duration) {
        for &node in nodes {
            self.cluster.lock().await[node].crash(ending);
        }
        sleep(lasting).await;
        for &node in nodes {
            // A node that has not joined yet is not started.
            if self.serving.lock().contains(&node) {
                self.cluster.lock().await[node].start();
            }
        }
    }

    async fn transfer(&self, to: Host) {
        let (leader, to) = {
            let cluster = self.cluster.lock().await;
            let nodes = || cluster.iter().filter_map(Machine::node);
            let leader = nodes().find(|node| node.leader() == Some(node.identity().member_id));
            let to = cluster[to].node().map(|node| node.identity().member_id);
            (leader, to)
        };
        if let (Some(leader), Some(to)) = (leader, to)
            && leader.identity().member_id != to
        {
            leader
                .transfer_leader(to, Instant::now() + Duration::from_secs(2))
                .await;
        }
    }

    async fn remove(&self, node: Host) {
        let mut random = Random::of(self.seed, &format!("remove {node}"));
        let (asked, id) = {
            let cluster = self.cluster.lock().await;
            let nodes: Vec<_> = cluster.iter().filter_map(Machine::node).collect();
            let id = cluster[node].node().map(|node| node.identity().member_id);
            (
                nodes
                    .get(random.below(nodes.len().max(1) as u64) as usize)
                    .cloned(),
                id,
            )
        };
        if let (Some(asked), Some(id)) = (asked, id) {
            self.verdict.may_be_removed(node);
            let deadline = Instant::now() + Duration::from_secs(10);
            let changed = asked.change_members(Change::Remove { id }, deadline).await;
            self.trace.say(format_args!(
                "removal of node {node}: {:?}",
                changed.map(|changed| changed.id)
            ));
        }
    }
}
