//! The plan of a run: the settings of the cluster, the load, and a schedule of faults. It is
//! derived from a seed. It is plain data, so that plans can be shortened and saved.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{
    net::{Net, Weather},
    outage::Outage,
    random::Random,
};

/// Everything that is chosen before a run begins.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The seed, also for random choices during the run.
    pub seed: u64,
    /// Duration of the load and the faults, in seconds of simulated time.
    pub duration_s: u64,
    /// The cluster.
    pub cluster: ClusterSettings,
    /// The clients.
    pub load: Load,
    /// The faults, in the order in which they begin.
    pub faults: Vec<ScheduledFault>,
    /// Whether the plan contains no fault that justifies replacing a leader.
    #[serde(default)]
    pub keeps_leader: bool,
    /// Faults that last, and during which a majority must serve. Unrelated to `Fault::Outage`,
    /// which interrupts a single link.
    #[serde(default)]
    pub outage: Option<Outage>,
    /// Whether a client sets and changes prefix quotas.
    #[serde(default)]
    pub has_quotas: bool,
    /// Whether applications write keys with a TTL, while operators undo, revert, roll back members
    /// and prune leases. See [`crate::ttl`].
    #[serde(default)]
    pub has_ttl_keys: bool,
}

/// The settings of the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ClusterSettings {
    /// The machine of the first initial member. The others have the next numbers.
    #[serde(default)]
    pub first_host: usize,
    /// Number of initial members.
    pub nodes: usize,
    /// `--heartbeat-interval`.
    pub heartbeat_ms: u64,
    /// `--election-timeout`.
    pub election_ms: u64,
    /// Entries between two snapshots.
    pub snapshot_count: u64,
    /// Maximum duration of a sync, in milliseconds.
    pub sync_ms_max: u64,
    /// How fast the clock of each node is, in parts per million.
    pub drift_ppm: Vec<i64>,
    /// The delay and packet loss of the network without faults.
    pub weather: Weather,
    /// Further flags of every node.
    #[serde(default)]
    pub flags: String,
    /// The flags of a standby: a second cluster with one node, which must end with the data of the
    /// first. `None` if there is no standby.
    #[serde(default)]
    pub standby_flags: Option<String>,
    /// Whether the peer URLs have host names.
    #[serde(default)]
    pub has_names: bool,
    /// Whether the nodes accept values of 1 MB.
    #[serde(default)]
    pub has_large_values: bool,
    /// Whether the nodes probe their links. It is off in most plans, because it changes the timing
    /// of a run, and thus what a known seed tests.
    #[serde(default)]
    pub diagnoses: bool,
    /// Replaces the nodes' limit on leases without keys.
    #[serde(default)]
    pub keyless_leases_max: Option<u64>,
}

/// The load.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Load {
    /// Number of ordinary clients.
    pub clients: usize,
    /// Number of clients that watch.
    pub watchers: u64,
    /// Number of clients with leases and locks.
    pub tenants: u64,
    /// Number of keys that the clients share.
    pub keys: u64,
    /// Maximum pause between two operations of a client, in milliseconds.
    pub pause_ms_max: u64,
    /// Maximum time between two compactions, in milliseconds; 0 for none.
    #[serde(default)]
    pub compaction_ms_max: u64,
    /// Number of clients that import, undo and revert.
    #[serde(default)]
    pub operators: u32,
}

/// A fault, and the time at which it begins.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScheduledFault {
    /// Milliseconds after the start of the load.
    pub at_ms: u64,
    /// The fault.
    pub fault: Fault,
}

/// A fault. Each ends on its own, so that any of them can be removed from a plan.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Fault {
    /// Links are cut, each in one direction.
    Cut {
        /// Pairs of sender and receiver.
        links: Vec<(usize, usize)>,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// A process is killed. Its kernel still writes everything to disk.
    Kill {
        /// The node.
        node: usize,
        /// Downtime in milliseconds.
        for_ms: u64,
    },
    /// The power fails. Writes that were not synced are lost or torn.
    PowerCut {
        /// The nodes.
        nodes: Vec<usize>,
        /// Downtime in milliseconds.
        for_ms: u64,
        /// Seed that determines what happens to the writes.
        chance: u64,
        /// The power fails right after a client has received the response to a write, if one
        /// arrives soon.
        #[serde(default)]
        after_write: bool,
    },
    /// A node is shut down in an orderly way, and started again.
    Restart {
        /// The node.
        node: usize,
        /// Downtime in milliseconds.
        for_ms: u64,
    },
    /// The network and the disk of a node are blocked.
    Freeze {
        /// The node.
        node: usize,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// Syncs take longer.
    SlowDisk {
        /// The node.
        node: usize,
        /// Maximum increase in milliseconds.
        by_ms: u64,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// The network is slow and loses packets.
    Weather {
        /// The delays and the loss.
        weather: Weather,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// The connections of a node break.
    Reset {
        /// The node.
        node: usize,
    },
    /// The leader is asked to transfer leadership.
    Transfer {
        /// The node that becomes leader, if it is a voter.
        to: usize,
    },
    /// A new node joins, at first as a learner.
    Join {
        /// The node's number, which no other node has had.
        node: usize,
    },
    /// A member is removed for good.
    Remove {
        /// The node.
        node: usize,
    },
    /// The connections between the leader and one follower break, and the leader cannot reach it.
    Outage {
        /// Which of the followers.
        follower: usize,
        /// Whether the follower cannot reach the leader either.
        both_ways: bool,
        /// Duration in milliseconds.
        for_ms: u64,
    },
    /// During a change of the membership, the leader is killed each time that it has appended a
    /// membership entry.
    CrashedChange {
        /// The change.
        change: Box<Fault>,
        /// The crashes of the leader, one for each membership entry.
        blows: Vec<LeaderCrash>,
    },
    /// Bits flip in the store of a node.
    Damage {
        /// The node.
        node: usize,
        /// Numbers that choose the blocks.
        blocks: Vec<usize>,
        /// Whether it is killed and started again before it can notice.
        is_killed: bool,
    },
    /// The disks of a node are copied. Later the node is killed, and starts from the copy.
    RollBack {
        /// The node.
        node: usize,
        /// The age of the copy when the node is killed, in milliseconds.
        by_ms: u64,
        /// Downtime in milliseconds.
        for_ms: u64,
        /// Whether it cannot reach the others while it starts.
        is_cut_off: bool,
    },
}

/// The crash of a leader that has stored an entry, and has no response to it yet.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct LeaderCrash {
    /// Whether the entry reaches the followers.
    pub is_sent: bool,
    /// Downtime in milliseconds.
    pub for_ms: u64,
}

impl Plan {
    /// Adds clients that import, undo and revert. They need the whole history, and write keys that
    /// a watcher of all keys would not expect, so compactions and watchers are turned off.
    pub(crate) fn with_operators(mut self) -> Plan {
        self.load.operators = 3;
        self.load.compaction_ms_max = 0;
        self.load.watchers = 0;
        self
    }

    /// The seed's cluster with the default timeouts, and an outage instead of the scheduled faults.
    pub(crate) fn for_outage(seed: u64) -> Plan {
        let mut random = Random::for_purpose(seed, "outage");
        let mut plan = Plan::random(seed, Outage::RUN_DURATION_S);
        plan.cluster.nodes = *random.pick(&[3, 5]);
        let outage = Outage::draw(&mut random, plan.cluster.nodes);

        plan.cluster = ClusterSettings {
            heartbeat_ms: 100,
            election_ms: 1000,
            // Catching up from a snapshot has no time limit.
            snapshot_count: 1000,
            sync_ms_max: random.in_range(1..10),
            weather: Weather {
                delay_ms_min: 0,
                delay_ms_max: random.in_range(1..5),
                lost_percent: 0,
            },
            has_names: true,
            diagnoses: true,
            has_large_values: outage.has_low_bandwidth_link(),
            ..plan.cluster
        };

        // The clients that measure availability write keys too, so no watcher can cover all keys.
        // Clients with leases (`tenants`) need such a watcher to resolve their unknown outcomes.
        plan.load = Load {
            clients: 3,
            watchers: 1,
            tenants: 0,
            pause_ms_max: 300,
            compaction_ms_max: 0,
            ..plan.load
        };

        Plan {
            faults: Vec::new(),
            keeps_leader: outage.affects_all_members(),
            outage: Some(outage),
            ..plan
        }
    }

    /// Whether some clients write keys without recording that in the history of requests.
    pub(crate) fn has_unrecorded_writes(&self) -> bool {
        self.load.operators > 0 || self.outage.is_some() || self.has_ttl_keys
    }

    /// Shortens the run so that it ends soon after the last fault.
    pub(crate) fn end_after_last_fault(&mut self) {
        let last_ms = self
            .faults
            .iter()
            .map(|scheduled| scheduled.at_ms + scheduled.fault.duration().as_millis() as u64)
            .max()
            .unwrap_or(0);
        self.duration_s = self.duration_s.min(last_ms / 1000 + AFTER_LAST_FAULT_S);
    }

    /// A plan with faults of any kind at any time.
    pub(crate) fn random(seed: u64, duration_s: u64) -> Plan {
        let mut random = Random::for_purpose(seed, "plan");
        let cluster = ClusterSettings::draw(&mut random);
        let load = Load {
            clients: random.in_range(3..7) as usize,
            // At least one client watches all keys. Otherwise too little may be known about
            // operations with an unknown outcome.
            watchers: random.in_range(1..5),
            tenants: random.below(4),
            keys: random.in_range(1..6),
            pause_ms_max: *random.pick(&[100, 300, 1000, 3000, 8000]),
            compaction_ms_max: *random.pick(&[0, 2_000, 20_000]),
            operators: 0,
        };
        let faults = draw_faults(&mut random, &cluster, duration_s * 1000);

        Plan {
            seed,
            duration_s,
            cluster,
            load,
            faults,
            keeps_leader: false,
            outage: None,
            has_quotas: false,
            has_ttl_keys: false,
        }
    }

    /// A cluster with the default timeouts on a machine that other programs keep busy: threads are
    /// delayed, and syncs are slow.
    pub(crate) fn for_busy_machine(seed: u64, duration_s: u64) -> Plan {
        let mut random = Random::for_purpose(seed, "busy");
        let mut faults = Vec::new();
        for node in 0..3 {
            let run_ms = duration_s * 1000;
            let by_ms = random.in_range(100..BUSY_SYNC_MS_MAX);
            let fault = Fault::SlowDisk {
                node,
                by_ms,
                for_ms: run_ms,
            };
            faults.push(ScheduledFault { at_ms: 0, fault });

            let mut at_ms = random.below(1000);
            while at_ms < run_ms {
                let for_ms = random.in_range(10..BUSY_DELAY_MS_MAX);
                let fault = Fault::Freeze { node, for_ms };
                faults.push(ScheduledFault { at_ms, fault });
                at_ms += for_ms + random.in_range(50..1000);
            }
        }
        faults.sort_by_key(|scheduled| scheduled.at_ms);

        Plan {
            cluster: ClusterSettings {
                nodes: 3,
                heartbeat_ms: 100,
                election_ms: 1000,
                sync_ms_max: 5,
                weather: Weather {
                    delay_ms_min: 0,
                    delay_ms_max: 1,
                    lost_percent: 0,
                },
                ..ClusterSettings::draw(&mut random)
            },
            load: Load {
                clients: 6,
                watchers: 1,
                tenants: 1,
                keys: 5,
                pause_ms_max: 100,
                compaction_ms_max: 0,
                operators: 0,
            },
            faults,
            keeps_leader: true,
            ..Plan::random(seed, duration_s)
        }
    }
}

/// How long a shortened run continues after its last fault has ended, in seconds.
const AFTER_LAST_FAULT_S: u64 = 30;

/// Maximum delay of a thread on a busy machine.
const BUSY_DELAY_MS_MAX: u64 = 400;
/// Maximum extra duration of a sync on a busy machine.
const BUSY_SYNC_MS_MAX: u64 = 600;

impl ClusterSettings {
    /// The machine of the standby. Its number comes after those of the initial members and of the
    /// nodes that may join.
    pub(crate) fn standby_host(&self) -> usize {
        self.nodes + JOINERS_MAX
    }

    pub(crate) fn peer_url(&self, host: usize) -> String {
        if self.has_names {
            Net::named_peer_url(host)
        } else {
            Net::peer_url(host)
        }
    }

    /// The largest record of a log.
    pub(crate) fn record_bytes_max(&self) -> usize {
        if self.has_large_values {
            2 << 20
        } else {
            24 << 10
        }
    }

    fn draw(random: &mut Random) -> ClusterSettings {
        let nodes = *random.pick(&[3, 3, 3, 5]);
        // Slower clusters do the same work in more simulated time.
        let heartbeat_ms = *random.pick(&[100, 200, 400]);
        let election_ms = heartbeat_ms * random.in_range(3..8);
        let delay_ms_min = random.in_range(0..4);

        ClusterSettings {
            first_host: 0,
            nodes,
            heartbeat_ms,
            election_ms,
            snapshot_count: *random.pick(&[20, 50, 100, 400]),
            sync_ms_max: *random.pick(&[1, 2, 5, 20, heartbeat_ms / 2]),
            drift_ppm: (0..nodes + JOINERS_MAX)
                .map(|_| {
                    random
                        .below(SLOW_CLOCK_PPM_MAX + FAST_CLOCK_PPM_MAX)
                        .cast_signed()
                        - SLOW_CLOCK_PPM_MAX.cast_signed()
                })
                .collect(),
            weather: Weather {
                delay_ms_min,
                delay_ms_max: delay_ms_min + random.in_range(1..heartbeat_ms / 10),
                lost_percent: *random.pick(&[0, 0, 1]),
            },
            flags: String::new(),
            standby_flags: None,
            has_names: false,
            has_large_values: false,
            diagnoses: false,
            keyless_leases_max: None,
        }
    }
}

/// Maximum number of nodes that join during a run.
pub(crate) const JOINERS_MAX: usize = 3;
/// How slow a clock can be, in parts per million: that of a poor oscillator.
const SLOW_CLOCK_PPM_MAX: u64 = 500;
/// How fast a clock can be, in parts per million. Leases can expire early by as much as the clocks
/// differ, and the checker has no tolerance for this.
const FAST_CLOCK_PPM_MAX: u64 = 20;

/// Chooses the kinds of faults in a run, their number and their times.
fn draw_faults(
    random: &mut Random,
    cluster: &ClusterSettings,
    duration_ms: u64,
) -> Vec<ScheduledFault> {
    let kinds: Vec<u64> = (0..FAULT_KIND_COUNT)
        .filter(|_| random.chance_percent(40))
        .collect();
    if kinds.is_empty() {
        return Vec::new();
    }

    let mean_pause_ms = *random.pick(&[2_000, 5_000, 15_000, 30_000]);
    let fault_duration_ms_max = *random.pick(&[1_000, 5_000, 20_000]);
    let mut node_count = cluster.nodes;
    let mut faults = Vec::new();
    let mut at_ms = random.in_range(1..mean_pause_ms);

    while at_ms < duration_ms {
        let kind = *random.pick(&kinds);
        let for_ms = random.in_range(50..fault_duration_ms_max);
        let fault = draw_fault(random, kind, cluster, &mut node_count, for_ms);
        faults.push(ScheduledFault { at_ms, fault });
        at_ms += random.in_range(1..2 * mean_pause_ms);
    }
    faults
}

/// The number of kinds that `draw_fault` distinguishes.
const FAULT_KIND_COUNT: u64 = 15;

/// Draws a fault of a `kind` below [`FAULT_KIND_COUNT`]. A join increases `node_count`.
fn draw_fault(
    random: &mut Random,
    kind: u64,
    cluster: &ClusterSettings,
    node_count: &mut usize,
    for_ms: u64,
) -> Fault {
    let nodes = *node_count;
    let node = random.below(nodes as u64) as usize;

    match kind {
        0 => Fault::Cut {
            links: partition_links(nodes, &draw_node_subset(random, nodes), Direction::Both),
            for_ms,
        },
        1 => Fault::Cut {
            links: partition_links(nodes, &draw_node_subset(random, nodes), Direction::Outgoing),
            for_ms,
        },
        2 => Fault::Cut {
            links: bridge_partition_links(nodes, node),
            for_ms,
        },
        3 => Fault::Cut {
            links: partition_links(nodes, &[node], Direction::Both),
            for_ms,
        },
        4 | 5 => Fault::Kill { node, for_ms },
        6 => Fault::PowerCut {
            nodes: vec![node],
            for_ms,
            chance: random.next(),
            after_write: random.chance_percent(50),
        },
        7 => Fault::PowerCut {
            nodes: (0..nodes).collect(),
            for_ms: for_ms / 4,
            chance: random.next(),
            after_write: random.chance_percent(50),
        },
        8 => Fault::Restart { node, for_ms },
        9 => Fault::Freeze { node, for_ms },
        10 => Fault::SlowDisk {
            node,
            by_ms: *random.pick(&[20, 100, 1000]),
            for_ms,
        },
        11 => Fault::Weather {
            weather: Weather {
                delay_ms_min: 0,
                delay_ms_max: *random.pick(&[20, 100, 500]),
                lost_percent: *random.pick(&[0, 5, 20]),
            },
            for_ms,
        },
        12 => Fault::Reset { node },
        13 => Fault::Transfer { to: node },
        // The last kind changes the membership. A node can join only if there is an unused machine.
        _ if nodes < cluster.nodes + JOINERS_MAX && random.chance_percent(60) => {
            *node_count += 1;
            Fault::Join { node: nodes }
        }
        _ => Fault::Remove { node },
    }
}

/// A random selection of at least one node, but not all.
fn draw_node_subset(random: &mut Random, nodes: usize) -> Vec<usize> {
    let mut all: Vec<usize> = (0..nodes).collect();
    let count = random.in_range(1..nodes as u64) as usize;
    (0..count)
        .map(|_| all.swap_remove(random.below(all.len() as u64) as usize))
        .collect()
}

/// Which of the links of one side a partition cuts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Outgoing,
    Both,
}

/// The links between `side` and all other nodes.
fn partition_links(nodes: usize, side: &[usize], direction: Direction) -> Vec<(usize, usize)> {
    let mut links = Vec::new();
    for &from in side {
        for to in (0..nodes).filter(|node| !side.contains(node)) {
            links.push((from, to));
            if direction == Direction::Both {
                links.push((to, from));
            }
        }
    }
    links
}

/// The links between two halves of a cluster. Only the node `bridge_node` still reaches both.
fn bridge_partition_links(nodes: usize, bridge_node: usize) -> Vec<(usize, usize)> {
    let others: Vec<usize> = (0..nodes).filter(|node| *node != bridge_node).collect();
    let (left, right) = others.split_at(others.len() / 2);
    let pairs = left
        .iter()
        .flat_map(|a| right.iter().map(move |b| (*a, *b)));
    pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect()
}

impl Fault {
    /// How long the fault lasts.
    pub(crate) fn duration(&self) -> Duration {
        Duration::from_millis(match self {
            Fault::Cut { for_ms, .. }
            | Fault::Kill { for_ms, .. }
            | Fault::PowerCut { for_ms, .. }
            | Fault::Restart { for_ms, .. }
            | Fault::Freeze { for_ms, .. }
            | Fault::SlowDisk { for_ms, .. }
            | Fault::Weather { for_ms, .. }
            | Fault::Outage { for_ms, .. } => *for_ms,
            Fault::CrashedChange { blows, .. } => blows.iter().map(|crash| crash.for_ms).sum(),
            Fault::RollBack { by_ms, for_ms, .. } => by_ms + for_ms,
            Fault::Reset { .. }
            | Fault::Transfer { .. }
            | Fault::Join { .. }
            | Fault::Remove { .. }
            | Fault::Damage { .. } => 0,
        })
    }
}
