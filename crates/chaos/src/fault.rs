//! Describes faults as data, and injects them.
//!
//! The cluster is either a temporary one that the run has started, or the user's: a demo, or that
//! of Docker Compose. A guest is a node that the run adds to the user's cluster, and the only kind
//! that it may remove there. The frontend consists of the balancer and the web apps.

use std::cell::Cell;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::ensure;
use kv_process::outln;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

use crate::cluster::{Build, Cluster, DataPart, metrics::ElectionCounts};
use crate::fault_timer::FaultTimer;
use crate::restore::RestorePlan;
use crate::upgrade::{self, FeatureChecks};

/// Interval between the jumps of a wall clock that goes back and forth.
const CLOCK_JUMP_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between checks for an interruption by the user.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between progress messages during long faults.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(15);
/// In a smaller cluster, a guest is not made a voter: killing the run, and with it the guest, could
/// break the quorum.
const NODES_FOR_VOTING_GUEST_MIN: usize = 3;
/// The `loss_percent` with which only cut links drop packets.
const NO_RANDOM_LOSS: u8 = 0;

/// The node affected by a fault.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Victim {
    /// The name of the node.
    pub(crate) node: String,
    /// Whether the node was the leader.
    pub(crate) leads: bool,
}

/// The names of the servers, from which a scenario chooses the victims of its next fault.
pub(crate) struct ClusterView {
    /// All nodes.
    pub(crate) nodes: Vec<String>,
    /// The leader.
    pub(crate) leader: String,
    /// All web apps.
    pub(crate) web_apps: Vec<String>,
}

/// A fault and its duration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fault {
    /// The kind of fault, with its parameters.
    #[serde(flatten)]
    pub(crate) kind: FaultKind,
    /// The planned duration in milliseconds. `FaultTimer` extends it while the load is too low.
    pub(crate) hold_ms: u64,
}

/// The kind of a fault, with its parameters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub(crate) enum FaultKind {
    /// A node is killed with SIGKILL and restarted.
    Kill(Victim),
    /// A node is stopped with SIGSTOP and continued with SIGCONT.
    Pause(Victim),
    /// Two voters are added and removed again.
    AddNode,
    /// Takes the place of `AddNode` and `RemoveNode` if the user's cluster is too small for voting
    /// guests.
    #[serde(rename = "add-node", skip_deserializing)]
    AddLearner,
    /// A member is removed, and an empty one is added.
    RemoveNode(Victim),
    /// Takes the place of `RemoveNode` in the user's cluster: a guest is added, becomes a voter,
    /// and is removed.
    #[serde(rename = "remove-node", skip_deserializing)]
    RemoveGuest(Victim),
    /// Packets between some nodes are dropped.
    Partition {
        /// A description of the partition.
        shape: String,
        /// Pairs of nodes. Packets from the first to the second one are dropped.
        #[serde(rename = "silences")]
        cut_links: Vec<(String, String)>,
    },
    /// A node is disconnected from all others and from clients.
    Disconnect(Victim),
    /// Some of the packets between all nodes are dropped.
    Loss {
        /// The percentage of dropped packets.
        percent: u8,
    },
    /// The wall clock of a node is changed.
    Clock {
        /// The affected node.
        victim: Victim,
        /// The offset in seconds.
        offset_s: i64,
        /// Whether the clock jumps back and forth.
        strobe: bool,
    },
    /// Writes to a node's disk are blocked repeatedly.
    SlowDisk {
        /// The affected node.
        victim: Victim,
        /// How long writes are blocked each time, in milliseconds.
        frozen_ms: u64,
        /// How long writes proceed in between, in milliseconds.
        thawed_ms: u64,
    },
    /// The disk of a node is full.
    FullDisk(Victim),
    /// A node is killed, and bits in its files are flipped before it restarts.
    Corrupt {
        /// The affected node.
        victim: Victim,
        /// The damaged part of the data.
        part: DataPart,
        /// The number of flipped bits.
        bits: u32,
        /// The seed that determines which bits are flipped.
        seed: u64,
    },
    /// A majority of the nodes restarts with earlier copies of their data directories.
    RestoreDisks(RestorePlan),
    /// Other programs keep the processors and the nodes' disk busy.
    Busy {
        /// Number of spinning threads per processor.
        spinning: usize,
        /// Number of threads that write and sync large files.
        writing: usize,
    },
    /// The server of the archive is stopped with SIGSTOP, and continued. Then the leader is killed
    /// and restarted.
    PauseArchive {
        /// If set, this node, the leader, is killed while the server is still stopped. Its blocked
        /// upload then reaches the archive after the kill.
        leader: Option<Victim>,
    },
    /// All nodes are killed, and restored from the archive, see `cluster_loss`.
    LoseCluster,
    /// All nodes are restarted one after the other, with SIGTERM.
    RollingRestart,
    /// All nodes are replaced by this build, one after the other.
    Upgrade {
        /// The names of the nodes, in order.
        order: Vec<String>,
    },
    /// A web app is killed with SIGKILL and restarted.
    #[serde(rename = "kill-webapp")]
    KillWebApp { web_app: String },
    /// A web app is stopped with SIGSTOP and continued with SIGCONT.
    #[serde(rename = "pause-webapp")]
    PauseWebApp { web_app: String },
    /// A web app is added and removed again.
    #[serde(rename = "add-webapp")]
    AddWebApp,
    /// A web app is stopped with SIGTERM, and started again later.
    #[serde(rename = "remove-webapp")]
    RemoveWebApp { web_app: String },
    /// The balancer is killed with SIGKILL and restarted.
    KillBalancer,
    /// The balancer is stopped with SIGTERM, and started again at once.
    RestartBalancer,
}

/// An injected fault.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct InjectedFault {
    /// The fault.
    pub(crate) fault: Fault,
    /// A description of the fault and its result.
    #[serde(rename = "words")]
    pub(crate) description: String,
    /// When the fault was injected, in nanoseconds since the run began.
    pub(crate) start_ns: u64,
    /// When the fault was undone and every node served requests again.
    pub(crate) end_ns: u64,
    /// The elections during a fault that should not cause any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) elections: Option<ElectionCounts>,
    /// The problems that `quorate status` reported during the fault.
    pub(crate) diagnosis: Vec<StatusFinding>,
}

/// A problem that `quorate status` has reported, with member names in place of IDs.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct StatusFinding {
    /// When it was reported, in nanoseconds since the run began.
    pub(crate) at_ns: u64,
    /// The kind of problem, such as `disk-full`.
    pub(crate) code: String,
    pub(crate) text: String,
    /// The members that cause the problem.
    pub(crate) culprits: Vec<String>,
    /// The members that may cause it, if the evidence allows several explanations.
    pub(crate) suspects: Vec<String>,
}

/// Additional results of a fault.
#[derive(Debug, Default)]
pub(crate) struct FaultEffects {
    /// What happened, as text.
    pub(crate) note: Option<String>,
    /// The elections during a fault that should not cause any.
    pub(crate) elections: Option<ElectionCounts>,
}

impl Fault {
    /// A few words for the chart in the report.
    pub(crate) fn label(&self) -> String {
        match &self.kind {
            FaultKind::Kill(victim) => format!("kill {}", victim.node),
            FaultKind::Pause(victim) => format!("freeze {}", victim.node),
            FaultKind::AddNode => "add nodes".to_owned(),
            FaultKind::AddLearner => "add node".to_owned(),
            FaultKind::RemoveNode(victim) => format!("replace {}", victim.node),
            FaultKind::RemoveGuest(_) => "remove node".to_owned(),
            FaultKind::Partition { .. } => "partition".to_owned(),
            FaultKind::Disconnect(victim) => format!("disconnect {}", victim.node),
            FaultKind::Loss { .. } => "packet loss".to_owned(),
            FaultKind::Clock { victim, .. } => format!("clock {}", victim.node),
            FaultKind::SlowDisk { victim, .. } => format!("slow disk {}", victim.node),
            FaultKind::FullDisk(victim) => format!("full disk {}", victim.node),
            FaultKind::Corrupt { victim, .. } => format!("corrupt {}", victim.node),
            FaultKind::RestoreDisks(_) => "restore disks".to_owned(),
            FaultKind::Busy { .. } => "busy machine".to_owned(),
            FaultKind::PauseArchive { .. } => "freeze archive".to_owned(),
            FaultKind::LoseCluster => "lose cluster".to_owned(),
            FaultKind::RollingRestart => "rolling restart".to_owned(),
            FaultKind::Upgrade { .. } => "upgrade".to_owned(),
            FaultKind::KillWebApp { web_app } => format!("kill {web_app}"),
            FaultKind::PauseWebApp { web_app } => format!("freeze {web_app}"),
            FaultKind::AddWebApp => "add web app".to_owned(),
            FaultKind::RemoveWebApp { web_app } => format!("remove {web_app}"),
            FaultKind::KillBalancer => "kill balancer".to_owned(),
            FaultKind::RestartBalancer => "restart balancer".to_owned(),
        }
    }

    /// Adapts this fault to a user's cluster, whose own nodes must not be removed. A guest is
    /// removed instead. In every second round of faults, it is made the leader first.
    pub(crate) fn adapt_to_user_cluster(self, node_count: usize, round: usize) -> Fault {
        let kind = match self.kind {
            FaultKind::AddNode | FaultKind::RemoveNode(_)
                if node_count < NODES_FOR_VOTING_GUEST_MIN =>
            {
                FaultKind::AddLearner
            }
            FaultKind::RemoveNode(_) => FaultKind::RemoveGuest(Victim {
                node: "guest".to_owned(),
                leads: round % 2 == 1,
            }),
            kind => kind,
        };
        Fault { kind, ..self }
    }

    /// Injects the fault, undoes it, and waits until every server is ready again. The fault `Busy`
    /// ends early if the run is interrupted. An upgrade runs `feature_checks` at each stage.
    pub(crate) async fn run(
        &self,
        cluster: &mut Cluster,
        timer: &FaultTimer,
        interrupted: &Cell<bool>,
        feature_checks: Option<&mut FeatureChecks>,
    ) -> anyhow::Result<FaultEffects> {
        let mut effects = FaultEffects::default();

        match &self.kind {
            FaultKind::Kill(victim) => {
                let seconds = kill_and_restart(cluster, &victim.node, timer)
                    .await?
                    .as_secs_f64();
                let name = &victim.node;
                effects.note = Some(format!("{name} was back {seconds:.1} s after the kill"));
            }
            FaultKind::Pause(victim) => {
                cluster.set_paused(&victim.node, true)?;
                timer.wait_for_duration_and_load().await;
                cluster.set_paused(&victim.node, false)?;
            }
            FaultKind::AddLearner => {
                let is_voter = false;
                cluster.add_guest(is_voter).await?;
                timer.wait_for_duration_and_load().await;
                cluster.remove_added_servers().await?;
            }
            FaultKind::RemoveGuest(victim) => {
                add_and_remove_voting_guest(cluster, victim.leads, timer).await?
            }
            FaultKind::AddNode => effects.note = Some(add_and_remove_voters(cluster, timer).await?),
            FaultKind::RemoveNode(victim) => {
                cluster.remove_node(&victim.node).await?;
                timer.wait_for_duration_and_load().await;
                // The replacement runs the same binary as the initial nodes.
                cluster.add_node(Build::Initial).await?;
            }
            FaultKind::Partition { cut_links, .. } => {
                cluster.drop_packets(cut_links, NO_RANDOM_LOSS)?;
                timer.wait_for_duration_and_load().await;
                cluster.drop_packets(&[], NO_RANDOM_LOSS)?;
            }
            FaultKind::Disconnect(victim) => {
                cluster.disconnect(&victim.node)?;
                timer.wait_for_duration_and_load().await;
                cluster.reconnect(&victim.node)?;
            }
            FaultKind::Loss { percent } => {
                cluster.drop_packets(&[], *percent)?;
                timer.wait_for_duration_and_load().await;
                cluster.drop_packets(&[], NO_RANDOM_LOSS)?;
            }
            FaultKind::Clock {
                victim,
                offset_s,
                strobe,
            } => {
                move_clock(cluster, &victim.node, *offset_s, *strobe, timer).await?;
            }
            FaultKind::SlowDisk {
                victim,
                frozen_ms,
                thawed_ms,
            } => {
                let frozen = Duration::from_millis(*frozen_ms);
                let thawed = Duration::from_millis(*thawed_ms);
                slow_down_disk(cluster, &victim.node, frozen, thawed, timer).await?;
            }
            FaultKind::FullDisk(victim) => {
                cluster.set_disk_full(&victim.node, true)?;
                timer.wait_for_duration_and_load().await;
                cluster.set_disk_full(&victim.node, false)?;
            }
            FaultKind::Corrupt {
                victim,
                part,
                bits,
                seed,
            } => {
                cluster.kill(&victim.node).await?;
                let mut rng = StdRng::seed_from_u64(*seed);
                let flipped = cluster.corrupt_files(&victim.node, *part, *bits, &mut rng)?;
                timer.wait_for_duration_and_load().await;

                let outcome = cluster.start_corrupted_node(&victim.node).await?;
                effects.note = Some(format!("{outcome} (flipped: {flipped})"));
            }
            FaultKind::RestoreDisks(restore) => restore.run(cluster, timer).await?,
            FaultKind::Busy { spinning, writing } => {
                let neighbours = cluster.start_noisy_neighbours(*spinning, *writing)?;
                let elections = count_elections(cluster, timer, interrupted).await?;
                neighbours.shut_down().await?;

                effects.elections = Some(elections);
                let suffix = if interrupted.get() {
                    " (interrupted)"
                } else {
                    ""
                };
                effects.note = Some(format!("{elections}{suffix}"));
            }
            FaultKind::PauseArchive { leader } => {
                pause_archive(cluster, leader.as_ref(), timer).await?
            }
            FaultKind::LoseCluster => unreachable!("no schedule has it, because it ends the run"),
            FaultKind::RollingRestart => restart_each_node(cluster, timer).await?,
            FaultKind::Upgrade { order } => {
                upgrade::run(cluster, order, timer, feature_checks).await?
            }
            FaultKind::KillWebApp { web_app } => {
                cluster
                    .frontend_servers_mut()?
                    .kill_web_app(web_app, timer)
                    .await?
            }
            FaultKind::PauseWebApp { web_app } => {
                cluster
                    .frontend_servers_mut()?
                    .pause_web_app(web_app, timer)
                    .await?
            }
            FaultKind::AddWebApp => cluster.frontend_servers_mut()?.add_web_app(timer).await?,
            FaultKind::RemoveWebApp { web_app } => {
                cluster
                    .frontend_servers_mut()?
                    .stop_and_restart_web_app(web_app, timer)
                    .await?
            }
            FaultKind::KillBalancer => cluster.frontend_servers_mut()?.kill_balancer(timer).await?,
            FaultKind::RestartBalancer => {
                cluster
                    .frontend_servers_mut()?
                    .restart_balancer(timer)
                    .await?
            }
        }

        // Unlike `wait_until_serving`, this also waits until all nodes of a temporary cluster are
        // voters.
        cluster.wait_until_healthy().await?;
        cluster.wait_for_frontend().await?;
        Ok(effects)
    }
}

/// Kills and restarts a node. Returns the time from the kill until all nodes serve requests.
async fn kill_and_restart(
    cluster: &mut Cluster,
    node: &str,
    timer: &FaultTimer,
) -> anyhow::Result<Duration> {
    let killed_at = Instant::now();
    cluster.kill(node).await?;
    // A demo chooses the time of the restart itself, so waiting here would distort the measurement.
    if !cluster.is_demo() {
        timer.wait_for_duration_and_load().await;
    }

    cluster.start_node(node)?;
    cluster.wait_until_serving().await?;

    let outage = killed_at.elapsed();
    // In a demo, the fault has not lasted for its planned duration yet.
    tokio::time::sleep(timer.duration().saturating_sub(outage)).await;
    timer.wait_for_load().await;
    Ok(outage)
}

/// Alternately blocks and allows a node's disk writes.
async fn slow_down_disk(
    cluster: &mut Cluster,
    node: &str,
    frozen: Duration,
    thawed: Duration,
    timer: &FaultTimer,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + timer.duration();
    while Instant::now() < deadline || timer.needs_more_load() {
        cluster.freeze_disk(node, frozen).await?;
        tokio::time::sleep(thawed).await;
    }
    Ok(())
}

async fn restart_each_node(cluster: &mut Cluster, timer: &FaultTimer) -> anyhow::Result<()> {
    for node in cluster.node_names() {
        cluster.terminate(&node).await?;
        cluster.start_node(&node)?;
        cluster.wait_until_serving().await?;
        timer.wait_for_duration_and_load().await;
    }
    Ok(())
}

/// Adds two voters and removes them, and checks the member list after both steps. Returns the
/// numbers of voters as text.
async fn add_and_remove_voters(
    cluster: &mut Cluster,
    timer: &FaultTimer,
) -> anyhow::Result<String> {
    let before = cluster.voters().await?;
    let added = [add_voter(cluster).await?, add_voter(cluster).await?];
    let during = cluster.voters().await?;
    ensure!(
        before
            .iter()
            .chain(&added)
            .all(|name| during.contains(name)),
        "after {added:?} were added to {before:?}, the voters are {during:?}"
    );

    timer.wait_for_duration_and_load().await;

    if cluster.is_temporary() {
        for name in &added {
            cluster.remove_node(name).await?;
        }
    } else {
        cluster.remove_added_servers().await?;
    }
    // There can be more voters than before, because the leader may have promoted a learner of the
    // user's cluster automatically.
    let after = cluster.voters().await?;
    ensure!(
        after.is_superset(&before) && !added.iter().any(|name| after.contains(name)),
        "after {added:?} were removed from {during:?}, the voters are {after:?}"
    );

    Ok(format!(
        "{} voters, then {}, then {}",
        before.len(),
        during.len(),
        after.len()
    ))
}

async fn add_voter(cluster: &mut Cluster) -> anyhow::Result<String> {
    if !cluster.is_temporary() {
        let is_voter = true;
        return cluster.add_guest(is_voter).await;
    }
    let name = cluster.add_node(Build::Initial).await?;
    cluster.wait_until_healthy().await?;
    Ok(name)
}

async fn add_and_remove_voting_guest(
    cluster: &mut Cluster,
    make_leader: bool,
    timer: &FaultTimer,
) -> anyhow::Result<()> {
    let is_voter = true;
    let name = cluster.add_guest(is_voter).await?;
    if make_leader {
        cluster.transfer_leadership(&name).await?;
    }
    timer.wait_for_duration_and_load().await;
    cluster.remove_added_servers().await
}

/// Pauses the archive's server, and kills and restarts the leader. `leader_to_kill_while_paused` is
/// killed while the server is still paused. If it is `None`, the server continues first, and then
/// the current leader is killed.
async fn pause_archive(
    cluster: &mut Cluster,
    leader_to_kill_while_paused: Option<&Victim>,
    timer: &FaultTimer,
) -> anyhow::Result<()> {
    cluster.archive()?.set_paused(true)?;
    tokio::time::sleep(timer.duration() / 2).await;
    timer.wait_for_load().await;

    let victim = match leader_to_kill_while_paused {
        Some(leader) => leader.node.clone(),
        None => {
            cluster.archive()?.set_paused(false)?;
            cluster.leader().await?
        }
    };
    cluster.kill(&victim).await?;
    tokio::time::sleep(timer.duration() / 2).await;

    cluster.archive()?.set_paused(false)?;
    cluster.start_node(&victim)
}

/// Counts the elections during the fault, and regularly prints the number.
async fn count_elections(
    cluster: &mut Cluster,
    timer: &FaultTimer,
    interrupted: &Cell<bool>,
) -> anyhow::Result<ElectionCounts> {
    let before = cluster.election_counts().await?;
    let started = Instant::now();
    let mut last_report = started;

    while started.elapsed() < timer.duration() && !interrupted.get() {
        tokio::time::sleep(
            INTERRUPT_POLL_INTERVAL.min(timer.duration().saturating_sub(started.elapsed())),
        )
        .await;
        cluster.check_alive()?;
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            let elections = cluster.election_counts().await?.since(before);
            outln!(
                "           {elections} after {:.0} s",
                started.elapsed().as_secs_f64()
            );
        }
    }
    while !interrupted.get() && timer.needs_more_load() {
        tokio::time::sleep(INTERRUPT_POLL_INTERVAL).await;
    }

    Ok(cluster.election_counts().await?.since(before))
}

/// Shifts a node's wall clock by `offset_s` during the fault. With `jumps_back_and_forth`, the
/// clock alternates between that offset and the correct time.
async fn move_clock(
    cluster: &mut Cluster,
    node: &str,
    offset_s: i64,
    jumps_back_and_forth: bool,
    timer: &FaultTimer,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + timer.duration();
    let mut is_shifted = true;
    while Instant::now() < deadline {
        cluster.set_clock_offset(node, if is_shifted { offset_s } else { 0 })?;
        let remaining = deadline.saturating_duration_since(Instant::now());
        tokio::time::sleep(if jumps_back_and_forth {
            CLOCK_JUMP_INTERVAL.min(remaining)
        } else {
            remaining
        })
        .await;
        is_shifted = !is_shifted;
    }

    // If the fault must be extended, the clock stays shifted for the rest of it.
    if timer.needs_more_load() {
        cluster.set_clock_offset(node, offset_s)?;
        timer.wait_for_load().await;
    }
    cluster.set_clock_offset(node, 0)
}

impl fmt::Display for Victim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.leads {
            write!(f, "{} (leader)", self.node)
        } else {
            f.write_str(&self.node)
        }
    }
}

/// A description for people.
impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = format!("{:.1} s", Duration::from_millis(self.hold_ms).as_secs_f64());
        match &self.kind {
            FaultKind::Kill(victim) => write!(f, "{victim} killed"),
            FaultKind::Pause(victim) => write!(f, "{victim} frozen for {seconds}"),
            FaultKind::AddNode => write!(f, "two nodes added and removed again"),
            FaultKind::AddLearner => write!(f, "a node added and removed again"),
            FaultKind::RemoveNode(victim) => write!(f, "{victim} replaced by an empty node"),
            FaultKind::RemoveGuest(victim) => {
                let role = if victim.leads {
                    "the leader"
                } else {
                    "a voter"
                };
                write!(f, "a node added, made {role}, and removed")
            }
            FaultKind::Partition { shape, .. } => write!(f, "{shape} for {seconds}"),
            FaultKind::Disconnect(victim) => write!(
                f,
                "{victim} disconnected from all nodes and clients for {seconds}"
            ),
            FaultKind::Loss { percent } => {
                write!(
                    f,
                    "{percent} % of all packets between nodes lost for {seconds}"
                )
            }
            FaultKind::Clock {
                victim,
                offset_s,
                strobe,
            } => {
                let movement = if *strobe {
                    "moved back and forth"
                } else {
                    "moved"
                };
                write!(
                    f,
                    "clock of {victim} {movement} by {offset_s:+} s for {seconds}"
                )
            }
            FaultKind::SlowDisk {
                victim,
                frozen_ms,
                thawed_ms,
            } => write!(
                f,
                "disk writes of {victim} blocked for {frozen_ms} ms every {} ms for at least {seconds}",
                frozen_ms + thawed_ms
            ),
            FaultKind::FullDisk(victim) => write!(f, "disk of {victim} full for {seconds}"),
            FaultKind::Corrupt {
                victim, part, bits, ..
            } => {
                let part = match part {
                    DataPart::Log => "log",
                    DataPart::Store => "store",
                };
                write!(f, "{victim} killed and {bits} bits of its {part} flipped")
            }
            FaultKind::RestoreDisks(restore) => write!(f, "{restore}"),
            FaultKind::Busy { spinning, writing } => write!(
                f,
                "{spinning} threads per processor spin and {writing} write and sync large files for {seconds}"
            ),
            FaultKind::PauseArchive {
                leader: Some(leader),
            } => write!(
                f,
                "the archive frozen for {seconds}, and {leader} killed meanwhile"
            ),
            FaultKind::PauseArchive { leader: None } => write!(
                f,
                "the archive frozen, and the leader killed as it continues, within {seconds}"
            ),
            FaultKind::LoseCluster => {
                write!(f, "all nodes destroyed, and restored from the archive")
            }
            FaultKind::RollingRestart => write!(f, "all nodes restarted one after the other"),
            FaultKind::Upgrade { order } => {
                write!(f, "{} upgraded in this order", order.join(", "))
            }
            FaultKind::KillWebApp { web_app } => write!(f, "web app {web_app} killed"),
            FaultKind::PauseWebApp { web_app } => {
                write!(f, "web app {web_app} frozen for {seconds}")
            }
            FaultKind::AddWebApp => write!(f, "a web app added and removed again"),
            FaultKind::RemoveWebApp { web_app } => {
                write!(f, "web app {web_app} removed and added again")
            }
            FaultKind::KillBalancer => write!(f, "the balancer killed"),
            FaultKind::RestartBalancer => write!(f, "the balancer restarted"),
        }
    }
}
