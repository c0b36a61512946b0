//! Chooses the next fault. The choice depends only on the seed and the state of the cluster.

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::abilities::{Abilities, Cutting};
use crate::cluster::Part;
use crate::fault::{Fault, FaultKind, Victim, View};
use crate::partition::Shape;
use crate::restore::Restore;

/// Time until a killed process is restarted.
const DOWN_MS: std::ops::RangeInclusive<u64> = 500..=1_500;
/// Duration of most other faults: longer than an election and than the request timeout of a client.
const LASTS_MS: std::ops::RangeInclusive<u64> = 2_000..=6_000;
/// Time for which a web app is frozen: longer than a visitor should have to wait, and sometimes
/// longer than its announcement lasts.
const FROZEN_WEB_APP_MS: std::ops::RangeInclusive<u64> = 4_000..=8_000;
/// Duration of clock faults: long enough for leases of this workload to expire.
const CLOCK_MS: std::ops::RangeInclusive<u64> = 6_000..=10_000;
/// Offset of a changed clock.
const CLOCK_OFFSET_S: i64 = 3_600;
/// Percentage of lost packets.
const LOSS_PERCENT: u8 = 20;
/// Number of threads that write and sync large files on a busy machine.
const WRITING: usize = 2;
/// Number of flipped bits per fault.
const BITS: std::ops::RangeInclusive<u32> = 1..=3;

/// The faults that a user can choose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Kind {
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
    pub(crate) shape: Option<Shape>,
    /// On a busy machine, the number of spinning threads per processor.
    pub(crate) spinning: usize,
    /// On a busy machine, the duration in milliseconds.
    pub(crate) busy_ms: u64,
}

impl Kind {
    /// All kinds that a soak uses. Upgrades need another build, and a busy machine is judged by its
    /// elections, which other faults cause as well. A further kind would change what every seed
    /// does.
    const EACH: [Kind; 18] = [
        Kind::KillLeader,
        Kind::KillRandom,
        Kind::AddNode,
        Kind::RemoveNode,
        Kind::Pause,
        Kind::Partition,
        Kind::Loss,
        Kind::Clock,
        Kind::SlowDisk,
        Kind::FullDisk,
        Kind::Corrupt,
        Kind::RollingRestart,
        Kind::KillWebapp,
        Kind::PauseWebapp,
        Kind::AddWebapp,
        Kind::RemoveWebapp,
        Kind::KillBalancer,
        Kind::RestartBalancer,
    ];

    /// The abilities that a cluster needs for this kind.
    pub(crate) fn needs(self) -> Abilities {
        let none = Abilities::default();
        match self {
            Kind::Partition => Abilities {
                cutting: Cutting::Nodes,
                ..none
            },
            Kind::Loss => Abilities {
                cutting: Cutting::Packets,
                ..none
            },
            Kind::SlowDisk | Kind::FullDisk => Abilities {
                disks: true,
                ..none
            },
            Kind::Clock => Abilities {
                clocks: true,
                ..none
            },
            Kind::Corrupt | Kind::Busy | Kind::LoseCluster => Abilities {
                files: true,
                ..none
            },
            Kind::Upgrade | Kind::RestoreDisks => Abilities {
                files: true,
                members: true,
                ..none
            },
            Kind::AddNode | Kind::RemoveNode => Abilities {
                members: true,
                ..none
            },
            // Another web app must be left to serve the visitors.
            Kind::KillWebapp | Kind::PauseWebapp | Kind::RemoveWebapp => Abilities {
                balancer: true,
                web_apps: 2,
                ..none
            },
            Kind::AddWebapp => Abilities {
                balancer: true,
                web_apps: 1,
                ..none
            },
            Kind::KillBalancer | Kind::RestartBalancer => Abilities {
                balancer: true,
                ..none
            },
            Kind::KillLeader
            | Kind::KillRandom
            | Kind::Pause
            | Kind::RollingRestart
            | Kind::Soak => none,
        }
    }

    /// The kinds that a soak can use on a cluster with these abilities.
    pub(crate) fn possible(with: Abilities) -> Vec<Kind> {
        Kind::EACH
            .into_iter()
            .filter(|kind| with.cover(kind.needs()))
            .collect()
    }

    /// The name on the command line.
    pub(crate) fn name(self) -> String {
        let value = clap::ValueEnum::to_possible_value(&self);
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Chooses a fault of this kind. `options` take precedence over random choices.
    pub(crate) fn decide(
        self,
        view: &View,
        with: Abilities,
        options: FaultOptions,
        rng: &mut StdRng,
    ) -> Fault {
        let leader = Victim {
            node: view.leader.clone(),
            leads: true,
        };
        let any = any_node(view, rng);
        let (what, lasts_ms) = match self {
            Kind::KillLeader => (FaultKind::Kill(leader), DOWN_MS),
            Kind::KillRandom => (FaultKind::Kill(any), DOWN_MS),
            Kind::LoseCluster => {
                let leader = rng.random_bool(0.5).then_some(leader);
                (FaultKind::PauseArchive { leader }, LASTS_MS)
            }
            Kind::AddNode => (FaultKind::AddNode, DOWN_MS),
            Kind::RemoveNode => (FaultKind::RemoveNode(any), DOWN_MS),
            Kind::Pause => (FaultKind::Pause(leader), LASTS_MS),
            Kind::Partition if with.cutting == Cutting::Nodes => {
                (FaultKind::Disconnect(leader), LASTS_MS)
            }
            Kind::Partition => {
                let shape = options
                    .shape
                    .unwrap_or_else(|| Shape::any(view.nodes.len(), rng));
                (shape.between(view, rng), LASTS_MS)
            }
            Kind::Loss => {
                let percent = LOSS_PERCENT;
                (FaultKind::Loss { percent }, LASTS_MS)
            }
            Kind::Clock => (clock(any, rng), CLOCK_MS),
            Kind::SlowDisk => (slow_disk(any, rng), LASTS_MS),
            Kind::FullDisk => (FaultKind::FullDisk(any), LASTS_MS),
            Kind::Corrupt => (corrupt(any, rng), DOWN_MS),
            Kind::RestoreDisks => (
                FaultKind::RestoreDisks(Restore::choose(&view.nodes, &view.leader, rng)),
                DOWN_MS,
            ),
            Kind::RollingRestart => (FaultKind::RollingRestart, DOWN_MS),
            Kind::KillWebapp => {
                let web_app = any_web_app(view, rng);
                (FaultKind::KillWebApp { web_app }, LASTS_MS)
            }
            Kind::PauseWebapp => {
                let web_app = any_web_app(view, rng);
                (FaultKind::PauseWebApp { web_app }, FROZEN_WEB_APP_MS)
            }
            Kind::RemoveWebapp => {
                let web_app = any_web_app(view, rng);
                (FaultKind::RemoveWebApp { web_app }, LASTS_MS)
            }
            Kind::AddWebapp => (FaultKind::AddWebApp, LASTS_MS),
            Kind::KillBalancer => (FaultKind::KillBalancer, DOWN_MS),
            Kind::RestartBalancer => (FaultKind::RestartBalancer, LASTS_MS),
            Kind::Upgrade => {
                let mut order = view.nodes.clone();
                order.shuffle(rng);
                (FaultKind::Upgrade { order }, DOWN_MS)
            }
            Kind::Busy => {
                let what = FaultKind::Busy {
                    spinning: options.spinning,
                    writing: WRITING,
                };
                let hold_ms = options.busy_ms;
                return Fault { what, hold_ms };
            }
            Kind::Soak => {
                let possible = Kind::possible(with);
                let kind = possible.choose(rng).copied().unwrap_or(Kind::KillRandom);
                return kind.decide(view, with, options, rng);
            }
        };
        let hold_ms = rng.random_range(lasts_ms);
        Fault { what, hold_ms }
    }
}

fn any_node(view: &View, rng: &mut StdRng) -> Victim {
    let node = view.nodes.choose(rng).unwrap_or(&view.leader).clone();
    Victim {
        leads: node == view.leader,
        node,
    }
}

fn any_web_app(view: &View, rng: &mut StdRng) -> String {
    view.web_apps.choose(rng).cloned().unwrap_or_default()
}

fn clock(victim: Victim, rng: &mut StdRng) -> FaultKind {
    FaultKind::Clock {
        victim,
        offset_s: if rng.random() {
            CLOCK_OFFSET_S
        } else {
            -CLOCK_OFFSET_S
        },
        strobe: rng.random(),
    }
}

/// Usually a slow disk, sometimes one that blocks for seconds.
fn slow_disk(victim: Victim, rng: &mut StdRng) -> FaultKind {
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

fn corrupt(victim: Victim, rng: &mut StdRng) -> FaultKind {
    FaultKind::Corrupt {
        victim,
        part: if rng.random() { Part::Log } else { Part::Store },
        bits: rng.random_range(BITS),
        seed: rng.random(),
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn view() -> View {
        View {
            nodes: ["n1", "n2", "n3"].map(str::to_owned).to_vec(),
            leader: "n2".to_owned(),
            web_apps: ["web1", "web2"].map(str::to_owned).to_vec(),
        }
    }

    const ALL: Abilities = Abilities {
        cutting: Cutting::Packets,
        disks: true,
        clocks: true,
        files: true,
        members: true,
        balancer: true,
        web_apps: 2,
    };

    #[test]
    fn a_soak_spares_the_only_web_app() {
        let possible = Kind::possible(Abilities { web_apps: 1, ..ALL });
        let skipped = Vec::from_iter(
            Kind::EACH
                .into_iter()
                .filter(|kind| !possible.contains(kind)),
        );
        assert_eq!(
            skipped,
            [Kind::KillWebapp, Kind::PauseWebapp, Kind::RemoveWebapp]
        );
    }

    #[test]
    fn a_seed_repeats_the_choices() {
        let soak = |seed| {
            let mut rng = StdRng::seed_from_u64(seed);
            let choices =
                (0..50).map(|_| Kind::Soak.decide(&view(), ALL, FaultOptions::default(), &mut rng));
            choices.collect::<Vec<_>>()
        };
        assert_eq!(soak(1), soak(1));
        assert_ne!(soak(1), soak(2));
    }

    #[test]
    fn a_soak_does_only_what_the_cluster_is_able_to() {
        assert_eq!(Kind::possible(ALL), Kind::EACH);
        let few = Kind::possible(Abilities::default());
        assert_eq!(few.len(), 4, "{few:?}");
        let containers = Abilities {
            cutting: Cutting::Nodes,
            members: true,
            ..Abilities::default()
        };
        let more = Kind::possible(containers);
        assert!(
            more.contains(&Kind::Partition) && !more.contains(&Kind::Loss),
            "{more:?}"
        );
    }
}
