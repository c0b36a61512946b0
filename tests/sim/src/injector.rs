//! Injects the faults of a plan.
//!
//! A plan describes one simulated run. Weather is the delay and packet loss of the network. The
//! `Verdict` collects violations, and is told which removals and rollbacks to expect.

use std::{sync::Arc, time::Duration};

use kv_node::{Change, Node, is_membership};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    clients::History,
    host::{CrashKind, Machine, Machines},
    net::{Host, Net},
    plan::{Fault, LeaderCrash},
    random::Random,
    trace::Trace,
    verdict::Verdict,
    wire::is_write,
};

/// How long a power cut that is meant to follow a write waits for that write.
const NEXT_WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a crash that is meant to follow a membership entry waits for that entry.
const MEMBERSHIP_STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Enough time for a leader to store an entry and to send it, before it is made to crash.
const APPEND_DELAY: Duration = Duration::from_millis(15);
/// Enough time for a node to start, and to learn from the others that its disk was rolled back.
const ROLLBACK_DETECTION_DELAY: Duration = Duration::from_secs(5);

/// Injects faults into the machines and the network.
pub(crate) struct FaultInjector {
    pub seed: u64,
    pub trace: Arc<Trace>,
    pub verdict: Arc<Verdict>,
    pub net: Arc<Net>,
    pub cluster: Machines,
    pub history: History,
    /// The machines of the initial members, and of the nodes that have begun to join since.
    pub serving_hosts: Arc<Mutex<Vec<Host>>>,
}

impl FaultInjector {
    /// Causes a fault, and returns when it is over.
    pub(crate) async fn inject(&self, fault: Fault) {
        self.trace.log(format_args!("fault: {fault:?}"));
        let duration = fault.duration();

        match fault {
            Fault::Cut { links, .. } => {
                self.net.cut(&links);
                sleep(duration).await;
                self.net.heal(&links);
            }
            Fault::Kill { node, .. } => {
                self.crash_and_restart(&[node], CrashKind::Process, duration)
                    .await
            }
            Fault::PowerCut {
                nodes,
                chance: torn_writes_seed,
                after_write,
                ..
            } => {
                if after_write {
                    self.wait_for_next_write().await;
                }
                self.crash_and_restart(&nodes, CrashKind::Power(torn_writes_seed), duration)
                    .await;
            }
            Fault::Restart { node, .. } => {
                let stopped = self.cluster.lock().await[node].stop();
                if let Some(stopped) = stopped {
                    // A panic in the task is detected elsewhere.
                    let _ = stopped.await;
                    sleep(duration).await;
                    self.cluster.lock().await[node].start();
                }
            }
            Fault::Freeze { node, .. } => {
                self.net.freeze(node);
                self.cluster.lock().await[node].freeze_disk();
                sleep(duration).await;
                self.cluster.lock().await[node].thaw_disk();
                self.net.thaw(node);
            }
            Fault::SlowDisk { node, by_ms, .. } => {
                self.cluster.lock().await[node].set_extra_sync_delay(by_ms);
                sleep(duration).await;
                self.cluster.lock().await[node].set_extra_sync_delay(0);
            }
            Fault::Weather { weather, .. } => {
                let override_id = self.net.override_weather(weather);
                sleep(duration).await;
                self.net.end_weather_override(override_id);
            }
            Fault::Damage {
                node,
                blocks,
                is_killed,
            } => self.corrupt_store(node, &blocks, is_killed).await,
            Fault::Reset { node } => self.net.reset_connections(node),
            Fault::Transfer { to } => self.transfer_leader(to).await,
            Fault::Join { node } => {
                self.cluster.lock().await[node].start();
                self.serving_hosts.lock().push(node);
            }
            Fault::Remove { node } => self.remove_member(node).await,
            // An outage of the link between the leader and one follower.
            Fault::Outage {
                follower,
                both_ways,
                ..
            } => {
                self.disconnect_follower(follower, both_ways, duration)
                    .await
            }
            // A membership change during which the leader crashes.
            Fault::CrashedChange {
                change,
                blows: crashes,
            } => {
                tokio::join!(
                    self.crash_leader_at_membership_steps(&crashes),
                    Box::pin(self.inject(*change))
                );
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

    /// Of the running nodes that consider themselves leader, the one with the highest term.
    pub(crate) async fn leader(&self) -> Option<(Host, Node)> {
        let cluster = self.cluster.lock().await;
        let nodes = cluster
            .iter()
            .filter_map(|machine| Some((machine.host, machine.node()?)));
        nodes
            .filter(|(_, node)| {
                let latest_term_and_leader = node.led();
                latest_term_and_leader
                    .is_some_and(|(_term, leader_id)| leader_id == node.identity().member_id)
            })
            .max_by_key(|(_, node)| node.term())
    }

    async fn disconnect_follower(
        &self,
        follower_index: usize,
        both_ways: bool,
        duration: Duration,
    ) {
        let Some((leader, _)) = self.leader().await else {
            return;
        };

        // Followers are numbered without the leader.
        let follower = if follower_index >= leader {
            follower_index + 1
        } else {
            follower_index
        };
        let links = [(leader, follower), (follower, leader)];
        let links = if both_ways { &links[..] } else { &links[..1] };

        self.net.cut(links);
        self.net.reset_connections_between(leader, follower);
        sleep(duration).await;
        self.net.heal(links);
    }

    /// Kills and restarts the leader each time that it appends a membership entry, once for each of
    /// `crashes`. It gets no response to that entry from the followers before it is killed.
    async fn crash_leader_at_membership_steps(&self, crashes: &[LeaderCrash]) {
        let Some((_, leader)) = self.leader().await else {
            return;
        };
        let mut seen_index = leader.wal().last().map_or(0, |last| last.index);
        drop(leader);

        for crash in crashes {
            let Ok(leader) = timeout(
                MEMBERSHIP_STEP_TIMEOUT,
                self.wait_for_membership_step(&mut seen_index),
            )
            .await
            else {
                return;
            };

            let hosts = self.serving_hosts.lock().clone();
            let mut links = Vec::new();
            for peer in hosts.into_iter().filter(|host| *host != leader) {
                links.push((peer, leader));
                // `is_sent` says whether the membership entry may reach the followers.
                if !crash.is_sent {
                    links.push((leader, peer));
                }
            }

            self.net.cut(&links);
            sleep(APPEND_DELAY).await;
            self.cluster.lock().await[leader].crash(CrashKind::Process);

            // Delayed messages must not arrive after the crash.
            sleep(APPEND_DELAY).await;
            self.net.heal(&links);
            // The node is already down, so this normally only waits and restarts it.
            self.crash_and_restart(
                &[leader],
                CrashKind::Process,
                Duration::from_millis(crash.for_ms),
            )
            .await;
        }
    }

    /// Waits until a leader has a membership entry after `seen_index` in its log, and returns that
    /// leader. Advances `seen_index` past the entries that it has read.
    async fn wait_for_membership_step(&self, seen_index: &mut u64) -> Host {
        loop {
            sleep(Duration::from_millis(1)).await;
            let Some((host, leader)) = self.leader().await else {
                continue;
            };

            let entries = leader
                .wal()
                .read(*seen_index + 1..u64::MAX, usize::MAX)
                .unwrap_or_default();
            *seen_index = entries
                .last()
                .map_or(*seen_index, |last| last.position.index);
            if entries.iter().any(is_membership) {
                return host;
            }
        }
    }

    /// Copies the disks of a node, waits for `age`, kills the node and restores the copy. Returns
    /// whether the node has voted since the copy was taken, which is inferred from a higher term.
    async fn roll_back(&self, node: Host, age: Duration) -> bool {
        let term = async || {
            self.cluster.lock().await[node]
                .node()
                .map(|node| node.term())
        };

        let term_at_copy = term().await;
        let copy = self.cluster.lock().await[node].copy_disks();
        sleep(age).await;
        let has_voted = term().await > term_at_copy;

        self.verdict.allow_rollback(node);
        let mut cluster = self.cluster.lock().await;
        cluster[node].crash(CrashKind::Process);
        cluster[node].restore_disks(copy);
        has_voted
    }

    /// Starts a node whose disks were rolled back. If it has forgotten a vote and can reach the
    /// others, it must stop permanently. In any other case, it may also catch up.
    async fn start_rolled_back(&self, node: Host, has_voted: bool, is_cut_off: bool) {
        self.cluster.lock().await[node].start();
        if is_cut_off {
            self.net.freeze(node);
            sleep(ROLLBACK_DETECTION_DELAY).await;
            return self.net.thaw(node);
        }

        sleep(ROLLBACK_DETECTION_DELAY).await;
        let has_stopped_permanently = self.verdict.has_stopped_permanently(node);
        if has_voted && !has_stopped_permanently {
            self.verdict.add_violation(format!(
                "node {node} goes on although it has forgotten a vote"
            ));
        }
    }

    /// Waits until a client has received the response to a write, but not for long, because there
    /// may be none.
    async fn wait_for_next_write(&self) {
        let deadline = Instant::now() + NEXT_WRITE_TIMEOUT;
        let mut checked_len = self.history.lock().len();
        while Instant::now() < deadline {
            sleep(Duration::from_millis(1)).await;
            let history = self.history.lock();
            let mut new_records = history[checked_len..].iter();
            if new_records.any(|record| is_write(&record.request) && record.answer().is_some()) {
                return;
            }
            checked_len = history.len();
        }
    }

    async fn crash_and_restart(&self, nodes: &[Host], kind: CrashKind, duration: Duration) {
        for &node in nodes {
            self.cluster.lock().await[node].crash(kind);
        }
        sleep(duration).await;

        for &node in nodes {
            // A node that has not joined yet is not started.
            if self.serving_hosts.lock().contains(&node) {
                self.cluster.lock().await[node].start();
            }
        }
    }

    async fn transfer_leader(&self, to: Host) {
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

    async fn remove_member(&self, node: Host) {
        let mut random = Random::for_purpose(self.seed, &format!("remove {node}"));
        let (coordinator, id) = {
            let cluster = self.cluster.lock().await;
            let nodes: Vec<_> = cluster.iter().filter_map(Machine::node).collect();
            let id = cluster[node].node().map(|node| node.identity().member_id);
            let index = random.below(nodes.len().max(1) as u64) as usize;
            (nodes.get(index).cloned(), id)
        };

        if let (Some(coordinator), Some(id)) = (coordinator, id) {
            self.verdict.allow_removal(node);
            let deadline = Instant::now() + Duration::from_secs(10);
            let changed = coordinator
                .change_members(Change::Remove { id }, deadline)
                .await;
            self.trace.log(format_args!(
                "removal of node {node}: {:?}",
                changed.map(|changed| changed.id)
            ));
        }
    }
}
