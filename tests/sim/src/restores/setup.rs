//! The cluster setup that a seed chooses, and the resulting node flags.

use crate::{
    net::{Host, Net, Weather},
    plan::ClusterSettings,
    random::Random,
};

#[derive(Debug)]
pub(super) struct Setup {
    /// `cluster.nodes` counts the founders. The other voters join later, so that images from a smaller cluster exist.
    pub cluster: ClusterSettings,
    pub voters: usize,
    /// Whether the nodes use `--join` instead of `--initial-cluster`.
    pub joins: bool,
    pub incidents: u64,
    /// The machine that gets the volume of another cluster in the first incident.
    pub stranger: Option<Host>,
}

impl Setup {
    pub(super) fn draw(random: &mut Random) -> Setup {
        let voters: usize = *random.pick(&[1, 3, 3, 3, 3, 3, 3, 5, 5, 5]);
        let grows = voters > 1 && random.percent(25);
        let cluster = ClusterSettings {
            first_host: 0,
            nodes: if grows { voters - 2 } else { voters },
            heartbeat_ms: 200,
            election_ms: 600,
            snapshot_count: *random.pick(&[3, 3, 8, 1000]),
            sync_ms_max: random.among(0..5),
            drift_ppm: Vec::new(),
            weather: Weather {
                delay_ms_min: 0,
                delay_ms_max: random.among(1..10),
                lost_percent: 0,
            },
            flags: String::new(),
            standby_flags: None,
            has_names: false,
            has_large_values: false,
            diagnoses: false,
        };
        Setup {
            cluster,
            voters,
            joins: random.percent(50),
            incidents: *random.pick(&[1, 1, 2, 3]),
            stranger: (voters > 1 && random.percent(15)).then(|| random.below(voters as u64) as Host),
        }
    }

    /// The flags of a founder, or those of a member that joins the existing cluster.
    pub(super) fn flags(&self, is_founder: bool) -> String {
        let list = |entry: fn(Host) -> String| (0..self.voters).map(entry).collect::<Vec<_>>().join(",");
        let addresses = list(|host| Net::peer_url(host).replace("http://", ""));
        let members = list(|host| format!("n{host}={}", Net::peer_url(host)));
        match (self.joins, is_founder) {
            (true, true) => format!("--join={addresses} --bootstrap-expect={}", self.cluster.nodes),
            (true, false) => format!("--join={addresses}"),
            (false, true) => String::new(),
            (false, false) => format!("--initial-cluster={members} --initial-cluster-state=existing"),
        }
    }

    /// Whether those flags name the address of a host.
    pub(super) fn lists(&self, is_founder: bool, host: Host) -> bool {
        self.joins || !is_founder || host < self.cluster.nodes
    }
}
