//! The cluster setup that a seed chooses, and the resulting node flags.
//!
//! In these runs, members come back with the wrong data. A founder is an initial member, an image
//! is an earlier copy of a disk, and a recovery creates a new cluster from the surviving data
//! directories after the quorum is lost.

use std::ops::Range;

use clap::ValueEnum;

use crate::{
    net::{Host, Net, Weather},
    plan::ClusterSettings,
    random::Random,
};

/// A `--snapshot-count` that no run reaches, so that members catch up from the log.
pub(super) const UNREACHABLE_SNAPSHOT_COUNT: u64 = 1000;

/// What happens to the cluster in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Situation {
    /// The seed chooses one of the others
    Any,
    /// Members get empty disks, earlier images, or the volume of another cluster
    Disks,
    /// The machines that a recovery gave up come back
    Recovery,
    /// A copy is recovered at another address while production runs
    PracticeRecovery,
    /// The cluster moves to new machines, and the old ones start with empty disks
    MovedCluster,
    /// The sole founder of a grown cluster restarts with an empty disk
    EmptyFounder,
    /// A member misses many terms, catches up, and is killed before its store is synced
    MissedTerms,
    /// A second process starts on a copy of a running member's disk
    SecondProcess,
}

impl Situation {
    /// The name on the command line.
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value().expect("no variant is skipped");
        value.get_name().to_owned()
    }

    /// Resolves [`Situation::Any`]. The choice has its own random stream, so the same seed gives
    /// the same run if the chosen situation is named on the command line.
    pub(super) fn for_seed(self, seed: u64) -> Situation {
        if self != Situation::Any {
            return self;
        }

        // Replaced disks have by far the most variations.
        let mut random = Random::for_purpose(seed, "situation");
        if random.chance_percent(40) {
            return Situation::Disks;
        }

        let mut situations = Situation::value_variants().to_vec();
        situations.retain(|situation| *situation != Situation::Any);
        *random.pick(&situations)
    }

    /// The number of founders, and the number of voters that the cluster grows to.
    fn draw_sizes(self, random: &mut Random) -> (usize, usize) {
        // A size that is listed several times is drawn more often.
        let sizes: &[usize] = match self {
            Situation::Any | Situation::Disks => &[1, 3, 3, 3, 3, 3, 3, 5, 5, 5],
            Situation::MovedCluster => &[1, 3],
            Situation::MissedTerms => &[3],
            _ => &[3, 3, 3, 5],
        };
        let voters = *random.pick(sizes);
        if self == Situation::EmptyFounder {
            return (1, voters);
        }

        // A cluster that grows begins with the next smaller odd number of voters.
        let grows = voters > 1 && random.chance_percent(25);
        let founders = if grows { voters - 2 } else { voters };
        (founders, voters)
    }
}

#[derive(Debug)]
pub(super) struct Setup {
    pub situation: Situation,
    /// `cluster.nodes` counts the founders. The other voters join later, so that images from a
    /// smaller cluster exist.
    pub cluster: ClusterSettings,
    /// The number of voters once all have joined.
    pub voters: usize,
    /// Whether the nodes use `--join` instead of `--initial-cluster`.
    pub joins: bool,
    /// How many times disks are replaced in the run.
    pub incidents: u64,
    /// The machine that gets the volume of another cluster in the first incident.
    pub stranger: Option<Host>,
}

impl Setup {
    pub(super) fn draw(situation: Situation, random: &mut Random) -> Setup {
        let (founders, voters) = situation.draw_sizes(random);
        let snapshot_counts = match situation {
            // Only without snapshots can a store stay unsynced while its member catches up.
            Situation::MissedTerms => [
                8,
                UNREACHABLE_SNAPSHOT_COUNT,
                UNREACHABLE_SNAPSHOT_COUNT,
                UNREACHABLE_SNAPSHOT_COUNT,
            ],
            _ => [3, 3, 8, UNREACHABLE_SNAPSHOT_COUNT],
        };

        let cluster = ClusterSettings {
            first_host: 0,
            nodes: founders,
            heartbeat_ms: 200,
            election_ms: 600,
            snapshot_count: *random.pick(&snapshot_counts),
            sync_ms_max: random.in_range(0..5),
            drift_ppm: Vec::new(),
            // The network's delay and packet loss.
            weather: Weather {
                delay_ms_min: 0,
                delay_ms_max: random.in_range(1..10),
                lost_percent: 0,
            },
            flags: String::new(),
            standby_flags: None,
            // Peer URLs have no host names.
            has_names: false,
            has_large_values: false,
            // The nodes do not probe the links between them.
            diagnoses: false,
            keyless_leases_max: None,
        };

        Setup {
            situation,
            cluster,
            voters,
            // `EmptyFounder` needs a founder whose flags list only itself, but `--join` would name
            // the later members too.
            joins: random.chance_percent(50) && situation != Situation::EmptyFounder,
            incidents: *random.pick(&[1, 1, 2, 3]),
            stranger: (voters > 1 && random.chance_percent(15))
                .then(|| random.below(voters as u64) as Host),
        }
    }

    /// The flags of a founder, or those of a member that joins the existing cluster.
    pub(super) fn flags(&self, is_founder: bool) -> String {
        self.flags_for_hosts(0..self.voters, is_founder)
    }

    /// Like [`Setup::flags`], for a cluster on these hosts.
    pub(super) fn flags_for_hosts(&self, hosts: Range<Host>, is_founder: bool) -> String {
        let comma_separated = |format_host: fn(Host) -> String| {
            hosts.clone().map(format_host).collect::<Vec<_>>().join(",")
        };
        let addresses = comma_separated(|host| Net::peer_url(host).replace("http://", ""));
        let members = comma_separated(|host| format!("n{host}={}", Net::peer_url(host)));

        match (self.joins, is_founder) {
            (true, true) => format!(
                "--join={addresses} --bootstrap-expect={}",
                self.cluster.nodes
            ),
            (true, false) => format!("--join={addresses}"),
            // The simulation gives founders their `--initial-cluster` by default.
            (false, true) => String::new(),
            (false, false) => {
                format!("--initial-cluster={members} --initial-cluster-state=existing")
            }
        }
    }

    /// Whether the flags of a founder, or of a later member, name the address of a host.
    pub(super) fn is_host_in_flags(&self, is_founder: bool, host: Host) -> bool {
        // All flags name all voters, except a founder's `--initial-cluster`, which names only the
        // founders.
        self.joins || !is_founder || host < self.cluster.nodes
    }
}
