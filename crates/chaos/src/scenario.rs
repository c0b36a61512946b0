//! Chooses the next fault. The choice depends only on the seed and the state of the cluster.
//!
//! A fault's `hold_ms` is how long it lasts before it is undone.

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::capabilities::{Capabilities, PartitionSupport};
use crate::cluster::DataPart;
use crate::fault::{ClusterView, Fault, FaultKind, Victim};
use crate::partition::PartitionShape;
use crate::restore::RestorePlan;

/// Time until a killed process is restarted, or between the steps of a fault that has several.
const SHORT_DURATION_MS: std::ops::RangeInclusive<u64> = 500..=1_500;
/// Duration of most other faults: longer than an election and than the request timeout of a client.
const LONG_DURATION_MS: std::ops::RangeInclusive<u64> = 2_000..=6_000;
/// Time for which a web app is frozen: longer than a visitor should have to wait, and sometimes
/// longer than the lease under which the web app announces itself to the balancer.
const FROZEN_WEB_APP_MS: std::ops::RangeInclusive<u64> = 4_000..=8_000;
/// Duration of clock faults: long enough for leases of this workload to expire.
const CLOCK_FAULT_MS: std::ops::RangeInclusive<u64> = 6_000..=10_000;
/// Offset of a changed clock.
const CLOCK_OFFSET_S: i64 = 3_600;
/// Percentage of lost packets.
const LOSS_PERCENT: u8 = 20;
/// Number of threads that write and sync large files on a busy machine.
const WRITER_THREADS: usize = 2;
/// Number of flipped bits per fault.
const FLIPPED_BITS: std::ops::RangeInclusive<u32> = 1..=3;

/// The faults that a user can choose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Scenario {
    /// Kill the leader with SIGKILL, and restart it
    KillLeader,
    /// Kill any node with SIGKILL, and restart it
    KillRandom,
    /// Add two nodes as voters, and remove them again
    AddNode,
    /// Remove a node from the cluster, and add an empty one in its place; with --compose or --demo,
    /// add a voter and remove that one
    RemoveNode,
    /// Freeze the leader (SIGSTOP), and let it continue
    Pause,
    /// Cut nodes off from each other, in the shape given by --shape
    Partition,
    /// Drop 20 % of all packets between nodes
    Loss,
    /// Move the wall clock of a node by an hour, once or back and forth
    Clock,
    /// Delay every write to a node's disk, intermittently or constantly
    SlowDisk,
    /// Fill a node's disk
    FullDisk,
    /// Kill a node and flip bits in its log or its store
    Corrupt,
    /// Stop and restart all nodes, one after another
    RollingRestart,
    /// Perform one rolling upgrade from --binary to this build
    Upgrade,
    /// Keep processors and disk busy with other programs, which should not cause an election
    Busy,
    /// Kill leaders and freeze the archive's server; then destroy all nodes, and restore them from
    /// the archive
    LoseCluster,
    /// Roll back all nodes except one follower to earlier copies of their disks; one of them may
    /// lose its disk instead
    RestoreDisks,
    /// Kill a web app with SIGKILL, and restart it
    KillWebapp,
    /// Freeze a web app (SIGSTOP), and let it continue
    PauseWebapp,
    /// Add a web app, let it serve visitors, and remove it again
    AddWebapp,
    /// Stop a web app with SIGTERM, as scaling down does, and start it again
    RemoveWebapp,
    /// Kill the balancer with SIGKILL, and restart it
    KillBalancer,
    /// Restart the balancer with SIGTERM, and measure for how long the site is closed
    RestartBalancer,
    /// Inject random faults into nodes, web apps and the balancer: all kinds except upgrades, a
    /// busy machine, the loss of the cluster and restored disks
    Soak,
}

/// Options for some kinds of faults.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FaultOptions {
    /// The shape of partitions; `None` for any.
    pub(crate) shape: Option<PartitionShape>,
    /// On a busy machine, the number of spinning threads per processor.
    pub(crate) spinning: usize,
    /// On a busy machine, the duration in milliseconds.
    pub(crate) busy_ms: u64,
}

impl Scenario {
    /// All scenarios that a soak uses. `Upgrade` is left out because it needs another build, and
    /// `Busy` because it fails on any election, which other faults cause. Adding a scenario would
    /// change the faults that every seed produces.
    const SOAK_SCENARIOS: [Scenario; 18] = [
        Scenario::KillLeader,
        Scenario::KillRandom,
        Scenario::AddNode,
        Scenario::RemoveNode,
        Scenario::Pause,
        Scenario::Partition,
        Scenario::Loss,
        Scenario::Clock,
        Scenario::SlowDisk,
        Scenario::FullDisk,
        Scenario::Corrupt,
        Scenario::RollingRestart,
        Scenario::KillWebapp,
        Scenario::PauseWebapp,
        Scenario::AddWebapp,
        Scenario::RemoveWebapp,
        Scenario::KillBalancer,
        Scenario::RestartBalancer,
    ];

    /// The capabilities that a cluster needs for this scenario.
    pub(crate) fn required_capabilities(self) -> Capabilities {
        let no_capabilities = Capabilities::default();
        match self {
            Scenario::Partition => Capabilities {
                partitioning: PartitionSupport::Nodes,
                ..no_capabilities
            },
            Scenario::Loss => Capabilities {
                partitioning: PartitionSupport::Packets,
                ..no_capabilities
            },
            Scenario::SlowDisk | Scenario::FullDisk => Capabilities {
                can_inject_disk_faults: true,
                ..no_capabilities
            },
            Scenario::Clock => Capabilities {
                can_change_clocks: true,
                ..no_capabilities
            },
            Scenario::Corrupt | Scenario::Busy | Scenario::LoseCluster => Capabilities {
                can_change_files: true,
                ..no_capabilities
            },
            Scenario::Upgrade | Scenario::RestoreDisks => Capabilities {
                can_change_files: true,
                can_change_members: true,
                ..no_capabilities
            },
            Scenario::AddNode | Scenario::RemoveNode => Capabilities {
                can_change_members: true,
                ..no_capabilities
            },
            // Another web app must be left to serve the visitors.
            Scenario::KillWebapp | Scenario::PauseWebapp | Scenario::RemoveWebapp => Capabilities {
                has_balancer: true,
                web_apps: 2,
                ..no_capabilities
            },
            Scenario::AddWebapp => Capabilities {
                has_balancer: true,
                web_apps: 1,
                ..no_capabilities
            },
            Scenario::KillBalancer | Scenario::RestartBalancer => Capabilities {
                has_balancer: true,
                ..no_capabilities
            },
            Scenario::KillLeader
            | Scenario::KillRandom
            | Scenario::Pause
            | Scenario::RollingRestart
            | Scenario::Soak => no_capabilities,
        }
    }

    /// The scenarios that a soak can use on a cluster with these capabilities.
    pub(crate) fn supported_by(capabilities: Capabilities) -> Vec<Scenario> {
        Scenario::SOAK_SCENARIOS
            .into_iter()
            .filter(|scenario| capabilities.includes(scenario.required_capabilities()))
            .collect()
    }

    /// The name on the command line.
    pub(crate) fn name(self) -> String {
        let value = clap::ValueEnum::to_possible_value(&self);
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Chooses a fault for this scenario. `options` take precedence over random choices.
    pub(crate) fn choose_fault(
        self,
        view: &ClusterView,
        capabilities: Capabilities,
        options: FaultOptions,
        rng: &mut StdRng,
    ) -> Fault {
        let leader = Victim {
            node: view.leader.clone(),
            leads: true,
        };
        let random_node = random_victim(view, rng);

        let (kind, duration_range_ms) = match self {
            Scenario::KillLeader => (FaultKind::Kill(leader), SHORT_DURATION_MS),
            Scenario::KillRandom => (FaultKind::Kill(random_node), SHORT_DURATION_MS),
            Scenario::LoseCluster => {
                // The cluster is destroyed only at the end of the run. Until then, each fault
                // freezes the archive's server and kills the leader.
                let kills_while_frozen = rng.random_bool(0.5);
                let leader = kills_while_frozen.then_some(leader);
                (FaultKind::PauseArchive { leader }, LONG_DURATION_MS)
            }
            Scenario::AddNode => (FaultKind::AddNode, SHORT_DURATION_MS),
            Scenario::RemoveNode => (FaultKind::RemoveNode(random_node), SHORT_DURATION_MS),
            Scenario::Pause => (FaultKind::Pause(leader), LONG_DURATION_MS),
            // This cluster can only disconnect a whole node, so no shape can be built.
            Scenario::Partition if capabilities.partitioning == PartitionSupport::Nodes => {
                (FaultKind::Disconnect(leader), LONG_DURATION_MS)
            }
            Scenario::Partition => {
                let shape = options
                    .shape
                    .unwrap_or_else(|| PartitionShape::choose(view.nodes.len(), rng));
                (shape.build_fault(view, rng), LONG_DURATION_MS)
            }
            Scenario::Loss => {
                let percent = LOSS_PERCENT;
                (FaultKind::Loss { percent }, LONG_DURATION_MS)
            }
            Scenario::Clock => (random_clock_fault(random_node, rng), CLOCK_FAULT_MS),
            Scenario::SlowDisk => (random_slow_disk_fault(random_node, rng), LONG_DURATION_MS),
            Scenario::FullDisk => (FaultKind::FullDisk(random_node), LONG_DURATION_MS),
            Scenario::Corrupt => (random_corruption_fault(random_node, rng), SHORT_DURATION_MS),
            Scenario::RestoreDisks => (
                FaultKind::RestoreDisks(RestorePlan::choose(&view.nodes, &view.leader, rng)),
                SHORT_DURATION_MS,
            ),
            Scenario::RollingRestart => (FaultKind::RollingRestart, SHORT_DURATION_MS),
            Scenario::KillWebapp => {
                let web_app = random_web_app(view, rng);
                (FaultKind::KillWebApp { web_app }, LONG_DURATION_MS)
            }
            Scenario::PauseWebapp => {
                let web_app = random_web_app(view, rng);
                (FaultKind::PauseWebApp { web_app }, FROZEN_WEB_APP_MS)
            }
            Scenario::RemoveWebapp => {
                let web_app = random_web_app(view, rng);
                (FaultKind::RemoveWebApp { web_app }, LONG_DURATION_MS)
            }
            Scenario::AddWebapp => (FaultKind::AddWebApp, LONG_DURATION_MS),
            Scenario::KillBalancer => (FaultKind::KillBalancer, SHORT_DURATION_MS),
            Scenario::RestartBalancer => (FaultKind::RestartBalancer, LONG_DURATION_MS),
            Scenario::Upgrade => {
                let mut order = view.nodes.clone();
                order.shuffle(rng);
                (FaultKind::Upgrade { order }, SHORT_DURATION_MS)
            }
            Scenario::Busy => {
                let kind = FaultKind::Busy {
                    spinning: options.spinning,
                    writing: WRITER_THREADS,
                };
                let hold_ms = options.busy_ms;
                return Fault { kind, hold_ms };
            }
            Scenario::Soak => {
                let supported = Scenario::supported_by(capabilities);
                let scenario = supported
                    .choose(rng)
                    .copied()
                    .unwrap_or(Scenario::KillRandom);
                return scenario.choose_fault(view, capabilities, options, rng);
            }
        };

        let hold_ms = rng.random_range(duration_range_ms);
        Fault { kind, hold_ms }
    }
}

fn random_victim(view: &ClusterView, rng: &mut StdRng) -> Victim {
    let node = view.nodes.choose(rng).unwrap_or(&view.leader).clone();
    Victim {
        leads: node == view.leader,
        node,
    }
}

fn random_web_app(view: &ClusterView, rng: &mut StdRng) -> String {
    view.web_apps.choose(rng).cloned().unwrap_or_default()
}

fn random_clock_fault(victim: Victim, rng: &mut StdRng) -> FaultKind {
    FaultKind::Clock {
        victim,
        offset_s: if rng.random() {
            CLOCK_OFFSET_S
        } else {
            -CLOCK_OFFSET_S
        },
        // Whether the clock jumps back and forth.
        strobe: rng.random(),
    }
}

/// A disk that alternately blocks writes for `frozen_ms` and allows them for `thawed_ms`. In one of
/// three cases, it blocks for seconds.
fn random_slow_disk_fault(victim: Victim, rng: &mut StdRng) -> FaultKind {
    let (frozen_ms, thawed_ms) = match rng.random_range(0..3) {
        0 => (3_000, 500),
        1 => (500, 100),
        _ => (100, 50),
    };
    FaultKind::SlowDisk {
        victim,
        frozen_ms,
        thawed_ms,
    }
}

fn random_corruption_fault(victim: Victim, rng: &mut StdRng) -> FaultKind {
    FaultKind::Corrupt {
        victim,
        part: if rng.random() {
            DataPart::Log
        } else {
            DataPart::Store
        },
        bits: rng.random_range(FLIPPED_BITS),
        seed: rng.random(),
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn view() -> ClusterView {
        ClusterView {
            nodes: ["n1", "n2", "n3"].map(str::to_owned).to_vec(),
            leader: "n2".to_owned(),
            web_apps: ["web1", "web2"].map(str::to_owned).to_vec(),
        }
    }

    const ALL_CAPABILITIES: Capabilities = Capabilities {
        partitioning: PartitionSupport::Packets,
        can_inject_disk_faults: true,
        can_change_clocks: true,
        can_change_files: true,
        can_change_members: true,
        has_balancer: true,
        web_apps: 2,
    };

    #[test]
    fn soak_does_not_stop_the_only_web_app() {
        let supported = Scenario::supported_by(Capabilities {
            web_apps: 1,
            ..ALL_CAPABILITIES
        });
        let skipped = Vec::from_iter(
            Scenario::SOAK_SCENARIOS
                .into_iter()
                .filter(|kind| !supported.contains(kind)),
        );

        assert_eq!(
            skipped,
            [
                Scenario::KillWebapp,
                Scenario::PauseWebapp,
                Scenario::RemoveWebapp
            ]
        );
    }

    #[test]
    fn same_seed_chooses_the_same_faults() {
        let soak = |seed| {
            let mut rng = StdRng::seed_from_u64(seed);
            let choices = (0..50).map(|_| {
                Scenario::Soak.choose_fault(
                    &view(),
                    ALL_CAPABILITIES,
                    FaultOptions::default(),
                    &mut rng,
                )
            });
            choices.collect::<Vec<_>>()
        };

        assert_eq!(soak(1), soak(1));
        assert_ne!(soak(1), soak(2));
    }

    #[test]
    fn soak_uses_only_supported_scenarios() {
        assert_eq!(
            Scenario::supported_by(ALL_CAPABILITIES),
            Scenario::SOAK_SCENARIOS
        );

        let basic = Scenario::supported_by(Capabilities::default());
        assert_eq!(basic.len(), 4, "{basic:?}");

        let containers = Capabilities {
            partitioning: PartitionSupport::Nodes,
            can_change_members: true,
            ..Capabilities::default()
        };
        let with_containers = Scenario::supported_by(containers);
        assert!(
            with_containers.contains(&Scenario::Partition)
                && !with_containers.contains(&Scenario::Loss),
            "{with_containers:?}"
        );
    }
}
