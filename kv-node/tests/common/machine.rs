//! The directory and the addresses that a node keeps across restarts.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use clap::{Args as _, FromArgMatches as _};
use kv_node::{Bootstrap, Browsers, CorruptionChecks, Policy, Settings, Tls, cli::Args};

use super::free_address;

/// A leader whose connections close is replaced after about two heartbeat intervals, whatever the
/// election timeout is.
pub(super) const HEARTBEAT_INTERVAL_MS: u64 = 75;
/// Long enough that a busy machine causes no election.
pub(crate) const ELECTION_TIMEOUT_MS: u64 = 2000;
/// For tests that wait for several election timeouts, for example until a lost quorum is noticed.
/// They must tolerate an election at any time.
pub(crate) const SHORT_ELECTION_TIMEOUT_MS: u64 = 300;
/// Far below the default, so that a few hundred writes purge the log.
pub(super) const SNAPSHOT_COUNT: u64 = 50;
pub(super) const QUOTA_BYTES: u64 = 1 << 30;
pub(super) const CLUSTER_TOKEN: &str = "test";

/// The data directory and the `host:port` addresses of one node.
pub(crate) struct Machine {
    pub(crate) dir: PathBuf,
    pub(crate) peer_address: String,
    pub(crate) client_address: String,
}

impl Machine {
    pub(crate) fn new(root: &Path, name: &str) -> Machine {
        Machine {
            dir: root.join(name),
            peer_address: free_address(),
            client_address: free_address(),
        }
    }

    /// The settings of a node on this machine, whatever its data directory contains. Use them
    /// instead of [`Launcher`](super::Launcher) if a test must choose the name or the list of
    /// members.
    pub(crate) fn settings(&self, name: &str, bootstrap: Bootstrap) -> Settings {
        let cluster_token = match &bootstrap {
            Bootstrap::Static { token, .. } => Some(token.clone()),
            Bootstrap::Dynamic { .. } | Bootstrap::Srv { .. } => None,
        };

        Settings {
            name: name.to_owned(),
            data_dir: self.dir.clone(),
            listen_client: vec![self.client_address.clone().into()],
            client_urls: vec![format!("http://{}", self.client_address)],
            listen_peer: vec![self.peer_address.clone().into()],
            peer_urls: vec![format!("http://{}", self.peer_address)],
            tls: Tls::default(),
            cluster_token,
            uses_discovery: !matches!(bootstrap, Bootstrap::Static { .. }),
            bootstrap,
            autopilot: Policy::default(),
            corruption_checks: CorruptionChecks::OFF,
            quota_bytes: QUOTA_BYTES,
            heartbeat_interval_ms: HEARTBEAT_INTERVAL_MS,
            election_timeout_ms: ELECTION_TIMEOUT_MS,
            snapshot_count: SNAPSHOT_COUNT,
            log_bytes_max: 256 << 20,
            browsers: Browsers::default(),
            flags_to_persist: None,
            ..default_settings()
        }
    }
}

/// The settings of a new node without flags.
fn default_settings() -> Settings {
    let root = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}", root.path().join("empty").display());
    parse_args([data_dir]).into_settings().unwrap()
}

/// Parses the flags of a node. Of a repeated flag, the last one counts.
pub(super) fn parse_args(flags: impl IntoIterator<Item = String>) -> Args {
    let matches = Args::augment_args(clap::Command::new("node"))
        .no_binary_name(true)
        .args_override_self(true)
        .try_get_matches_from(flags);
    Args::from_arg_matches(&matches.unwrap_or_else(|error| panic!("{error}"))).unwrap()
}

/// Bootstraps a new cluster of these machines, as `--initial-cluster` does.
pub(crate) fn static_bootstrap(machines: &[Machine]) -> Bootstrap {
    let members = machines.iter().enumerate().map(|(i, machine)| {
        (
            format!("n{i}"),
            vec![format!("http://{}", machine.peer_address)],
        )
    });
    Bootstrap::Static {
        members: members.collect::<BTreeMap<_, _>>(),
        token: CLUSTER_TOKEN.to_owned(),
        existing: false,
    }
}

/// Discovers peers among these machines, as `--join` with `--bootstrap-expect` does.
pub(crate) fn dynamic_bootstrap(machines: &[Machine], initial_members: usize) -> Bootstrap {
    Bootstrap::Dynamic {
        join: machines
            .iter()
            .map(|machine| machine.peer_address.clone())
            .collect(),
        expect: Some(initial_members),
    }
}

/// Machines with the directories `n0`, `n1`, …
pub(crate) fn create_machines(root: &Path, count: usize) -> Vec<Machine> {
    (0..count)
        .map(|i| Machine::new(root, &format!("n{i}")))
        .collect()
}
