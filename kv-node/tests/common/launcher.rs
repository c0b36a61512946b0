//! Starts the nodes of a cluster, each from flags, settings and an environment that the test can
//! change.

use futures::future::{BoxFuture, join_all};
use kv_node::{Env, Settings, cli::Args};
use tempfile::TempDir;

use super::{
    Machine, TestNode, create_machines,
    machine::{
        CLUSTER_TOKEN, ELECTION_TIMEOUT_MS, HEARTBEAT_INTERVAL_MS, QUOTA_BYTES, SNAPSHOT_COUNT,
        parse_args,
    },
    network::{TestNetwork, peer_port},
    start_with_env,
};

/// Modifies the settings or the environment of the node with this index, before each of its starts.
type Adjustment<T> = Box<dyn Fn(usize, &mut T) + Send + Sync>;

/// Starts nodes on the machines `n0`, `n1`, … It owns their data directories, so it must outlive
/// the nodes.
///
/// ```ignore
/// let mut launcher = Launcher::new(3).with_settings(|_, settings| settings.quota_bytes = 100_000);
/// let mut nodes = launcher.start_cluster().await;
/// nodes.pop().unwrap().stop().await;
/// launcher.flags[2].push("--zone=b".to_owned());
/// nodes.push(launcher.start(2).await);
/// ```
///
/// For a change to one start only, pass [`Launcher::env`] and [`Launcher::settings`] to
/// [`start_with_env`].
pub(crate) struct Launcher {
    pub(crate) machines: Vec<Machine>,
    /// Additional flags for each node. They override the launcher's defaults.
    pub(crate) flags: Vec<Vec<String>>,
    /// The number of initial members with `--join`. `None` for a static list of all machines.
    bootstrap_expect: Option<usize>,
    settings_adjustments: Vec<Adjustment<Settings>>,
    env_adjustments: Vec<Adjustment<Env>>,
    _root: TempDir,
}

impl Launcher {
    /// Creates `count` machines, all of which are initial members in `--initial-cluster`.
    pub(crate) fn new(count: usize) -> Launcher {
        let root = tempfile::tempdir().unwrap();
        Launcher {
            machines: create_machines(root.path(), count),
            flags: vec![Vec::new(); count],
            bootstrap_expect: None,
            settings_adjustments: Vec::new(),
            env_adjustments: Vec::new(),
            _root: root,
        }
    }

    /// Lets the nodes find each other with `--join`. Only the first `initial_members` bootstrap the
    /// cluster.
    pub(crate) fn with_discovery(mut self, initial_members: usize) -> Launcher {
        self.bootstrap_expect = Some(initial_members);
        self
    }

    /// Changes the settings that the flags result in, also to values that no flag allows.
    pub(crate) fn with_settings(
        mut self,
        adjust: impl Fn(usize, &mut Settings) + Send + Sync + 'static,
    ) -> Launcher {
        self.settings_adjustments.push(Box::new(adjust));
        self
    }

    /// Replaces the disk, the network or the clocks of nodes.
    pub(crate) fn with_env(
        mut self,
        adjust: impl Fn(usize, &mut Env) + Send + Sync + 'static,
    ) -> Launcher {
        self.env_adjustments.push(Box::new(adjust));
        self
    }

    /// Lets the nodes reach their peers through a network whose links the test controls.
    pub(crate) fn with_network(self, network: &TestNetwork) -> Launcher {
        let dialers: Vec<_> = self
            .machines
            .iter()
            .map(|machine| network.dial(peer_port(machine)))
            .collect();
        self.with_env(move |index, env| env.dial = dialers[index].clone())
    }

    /// The command line of a node.
    pub(crate) fn args(&self, index: usize) -> Args {
        let machine = &self.machines[index];
        let default_flags = [
            format!("--name=n{index}"),
            format!("--data-dir={}", machine.dir.display()),
            format!("--listen-client-urls=http://{}", machine.client_address),
            format!("--listen-peer-urls=http://{}", machine.peer_address),
            format!("--heartbeat-interval={HEARTBEAT_INTERVAL_MS}"),
            format!("--election-timeout={ELECTION_TIMEOUT_MS}"),
            format!("--snapshot-count={SNAPSHOT_COUNT}"),
            format!("--quota-backend-bytes={QUOTA_BYTES}"),
            "--initial-corrupt-check=false".to_owned(),
            "--corrupt-check-time=0".to_owned(),
        ];
        let flags = [
            &default_flags[..],
            &self.bootstrap_flags(),
            &self.flags[index],
        ]
        .concat();
        parse_args(flags)
    }

    fn bootstrap_flags(&self) -> [String; 2] {
        let peers = self
            .machines
            .iter()
            .map(|machine| machine.peer_address.as_str());
        if let Some(initial_members) = self.bootstrap_expect {
            return [
                format!("--join={}", peers.collect::<Vec<_>>().join(",")),
                format!("--bootstrap-expect={initial_members}"),
            ];
        }

        let members = peers
            .enumerate()
            .map(|(index, peer)| format!("n{index}=http://{peer}"));
        [
            format!(
                "--initial-cluster={}",
                members.collect::<Vec<_>>().join(",")
            ),
            format!("--initial-cluster-token={CLUSTER_TOKEN}"),
        ]
    }

    /// The settings for the next start of a node. They also depend on the flags that earlier
    /// starts have persisted in its data directory.
    pub(crate) fn settings(&self, index: usize) -> Settings {
        let mut settings = self.args(index).into_settings().unwrap();
        self.settings_adjustments
            .iter()
            .for_each(|adjust| adjust(index, &mut settings));
        settings
    }

    /// The environment for the next start of a node.
    pub(crate) fn env(&self, index: usize) -> Env {
        let mut env = Env::real();
        self.env_adjustments
            .iter()
            .for_each(|adjust| adjust(index, &mut env));
        env
    }

    /// Starts a node, or starts it again.
    pub(crate) fn start(&self, index: usize) -> BoxFuture<'static, TestNode> {
        start_with_env(self.env(index), self.settings(index))
    }

    /// Starts all initial members. They wait for each other, but not for a leader.
    pub(crate) async fn start_cluster(&self) -> Vec<TestNode> {
        let initial_members = self.bootstrap_expect.unwrap_or(self.machines.len());
        join_all((0..initial_members).map(|index| self.start(index))).await
    }
}
