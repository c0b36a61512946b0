//! A cluster that the run starts as child processes: the nodes' addresses, arguments and resources.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::Context;
use kv_process::child::{KILL_WITH_PARENT_PREFIX, NodeFlags, Program, Restartable};

use super::{
    clock::FakeClock,
    disk::Disk,
    layout::NetworkLayout,
    network::CutLink,
    node::{LocalNode, Node, NodeRuntime, RunState, status_client},
};
use crate::{
    capabilities::{Capabilities, PartitionSupport},
    minio::Minio,
};

/// The software of the nodes. Both accept the same flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Software {
    /// `quorate node`.
    Quorate,
    /// etcd, for comparison.
    Etcd,
}

/// The name of the archive in its bucket.
pub(super) const ARCHIVE_NAME: &str = "archive";

/// The settings of a new cluster.
pub(crate) struct ClusterConfig {
    /// The initial number of nodes.
    pub(crate) nodes: u16,
    /// The directory for data and logs.
    pub(crate) dir: PathBuf,
    /// The program of the initial nodes.
    pub(crate) binary: PathBuf,
    /// Whether `binary` is Quorate or etcd.
    pub(crate) software: Software,
    /// The nice value of the nodes.
    pub(crate) nice: u8,
    /// Value of `--snapshot-count`; `None` for the default.
    pub(crate) snapshot_count: Option<u64>,
    /// The faults that the cluster must support.
    pub(crate) capabilities: Capabilities,
    /// The object store for the cluster's archive, if it has one.
    pub(crate) archive: Option<Minio>,
}

/// The program that a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Build {
    /// The build that the initial nodes run.
    Initial,
    /// The build that runs this process. An upgrade moves the nodes to it.
    Current,
}

/// The path of this program.
pub(crate) fn current_binary() -> anyhow::Result<PathBuf> {
    std::env::current_exe().context("cannot find the path of this binary")
}

/// Creates and starts the nodes of a temporary cluster.
pub(crate) struct NodeLauncher {
    config: ClusterConfig,
    layout: NetworkLayout,
    /// The client URLs of the primary, if this is a standby.
    standby_of: Option<String>,
}

/// Name and peer URL of each member.
type Members = Vec<(String, String)>;

impl NodeLauncher {
    /// Prepares the network of a cluster.
    pub(crate) fn new(config: ClusterConfig) -> anyhow::Result<NodeLauncher> {
        // Dropping packets between two nodes requires a network namespace for each node.
        let layout = match config.capabilities.partitioning {
            PartitionSupport::Packets => NetworkLayout::namespaces()?,
            PartitionSupport::Unsupported | PartitionSupport::Nodes => NetworkLayout::loopback()?,
        };
        Ok(NodeLauncher {
            config,
            layout,
            standby_of: None,
        })
    }

    /// Prepares a cluster like this one, which follows the primary at these URLs.
    pub(crate) fn for_standby(&self, primary_urls: String) -> anyhow::Result<NodeLauncher> {
        let config = ClusterConfig {
            dir: self.config.dir.clone(),
            binary: self.config.binary.clone(),
            archive: None,
            ..self.config
        };
        Ok(NodeLauncher {
            standby_of: Some(primary_urls),
            ..NodeLauncher::new(config)?
        })
    }

    /// Whether the nodes have `--standby-of`.
    pub(crate) fn is_standby(&self) -> bool {
        self.standby_of.is_some()
    }

    /// The parent directory of the nodes' data directories.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.config.dir.join("data")
    }

    /// The object store for the cluster's archive, if it has one.
    pub(crate) fn archive(&self) -> Option<&Minio> {
        self.config.archive.as_ref()
    }

    /// The path of a build's program.
    pub(crate) fn binary(&self, build: Build) -> anyhow::Result<PathBuf> {
        match build {
            Build::Initial => Ok(self.config.binary.clone()),
            Build::Current => current_binary(),
        }
    }

    /// Starts the initial nodes.
    pub(crate) fn start_initial_nodes(&mut self) -> anyhow::Result<Vec<Node>> {
        let members: Members = (1..=self.config.nodes)
            .map(|number| (node_name(number), self.layout.peer_url(number)))
            .collect();

        (1..=self.config.nodes)
            .map(|number| {
                let mut node = self.new_node(number, Build::Initial)?;
                let joins_existing_cluster = false;
                self.start(&mut node, &members, joins_existing_cluster)?;
                Ok(node)
            })
            .collect()
    }

    /// Creates a node with the first unused number, without starting it.
    pub(crate) fn create_additional_node(
        &mut self,
        nodes: &[Node],
        build: Build,
    ) -> anyhow::Result<Node> {
        let used_numbers: BTreeSet<u16> = nodes.iter().filter_map(node_number).collect();
        let number = (1..=NetworkLayout::NODES_MAX).find(|number| !used_numbers.contains(number));
        let number = number.with_context(|| format!("there are already {} nodes", nodes.len()))?;
        self.new_node(number, build)
    }

    /// Starts a new node of the existing cluster `nodes`.
    pub(crate) fn start_joining_node(&self, node: &mut Node, nodes: &[Node]) -> anyhow::Result<()> {
        let members: Members = nodes
            .iter()
            .chain([&*node])
            .filter_map(name_and_peer_url)
            .collect();
        let joins_existing_cluster = true;
        self.start(node, &members, joins_existing_cluster)
    }

    /// Replaces the packet filter. It drops all packets on `cut_links`, and `loss_percent` of the
    /// other packets between nodes.
    pub(crate) fn set_drop_rules(
        &self,
        cut_links: &BTreeSet<CutLink>,
        loss_percent: u8,
    ) -> anyhow::Result<()> {
        self.layout.set_drop_rules(cut_links, loss_percent)
    }

    /// Starts a node's process, which either joins a cluster of `members` or bootstraps it.
    fn start(
        &self,
        node: &mut Node,
        members: &Members,
        joins_existing_cluster: bool,
    ) -> anyhow::Result<()> {
        let name = node.name.clone();
        let client_url = node.client_url.clone();
        let local = node.as_local_mut()?;

        let mut arguments = match self.config.software {
            Software::Quorate => vec!["node".to_owned()],
            Software::Etcd => Vec::new(),
        };
        let flags = NodeFlags {
            name: &name,
            data_dir: &local.data_dir,
            client_url: &client_url,
            peer_url: &local.peer_url,
            members,
            is_added: joins_existing_cluster,
        };
        arguments.extend(flags.arguments());

        let snapshot_count = self.config.snapshot_count;
        arguments.extend(snapshot_count.map(|count| format!("--snapshot-count={count}")));
        arguments.extend(
            self.standby_of
                .iter()
                .map(|urls| format!("--standby-of={urls}")),
        );
        if let Some(server) = self.archive() {
            arguments.push(format!("--archive={}", server.url(ARCHIVE_NAME)));
            local.process.program.environment.extend(server.variables());
        }

        local.process.program.arguments = arguments;
        Ok(local.process.start()?)
    }

    fn new_node(&mut self, number: u16, build: Build) -> anyhow::Result<Node> {
        let name = node_name(number);
        self.layout.attach_node(number)?;

        // The prefix keeps a standby's files apart from the primary's in the same directory.
        let file_prefix = if self.is_standby() { "standby-" } else { "" };
        let node_dir = self.data_dir().join(format!("{file_prefix}{name}"));

        // A node gets its own disk and clock only if faults must be able to change them.
        let capabilities = self.config.capabilities;
        let disk = capabilities
            .can_inject_disk_faults
            .then(|| Disk::mount(&node_dir))
            .transpose()?;
        let clock = capabilities
            .can_change_clocks
            .then(|| FakeClock::new(node_dir.with_extension("clock")))
            .transpose()?;
        let environment = clock.as_ref().map(FakeClock::environment).transpose()?;

        let mut command_prefix = self.layout.command_prefix(number);
        if self.config.nice > 0 {
            command_prefix.extend(["nice".to_owned(), format!("-n{}", self.config.nice)]);
        }
        if self.config.software == Software::Etcd {
            // Makes the kernel kill etcd when this process ends.
            command_prefix.extend(KILL_WITH_PARENT_PREFIX.map(str::to_owned));
        }
        let program = Program {
            prefix: command_prefix,
            binary: self.binary(build)?,
            arguments: Vec::new(),
            environment: environment.unwrap_or_default(),
        };

        let log = self.config.dir.join(format!("{file_prefix}{name}.log"));
        let client_url = self.layout.client_url(number);
        Ok(Node {
            client: status_client(&client_url)?,
            client_url,
            runtime: NodeRuntime::Process(Box::new(LocalNode {
                peer_url: self.layout.peer_url(number),
                // Not the root of the disk, because it contains `lost+found`.
                data_dir: if disk.is_some() {
                    node_dir.join("data")
                } else {
                    node_dir
                },
                process: Restartable {
                    program,
                    log,
                    running: None,
                },
                disk,
                clock,
                number,
            })),
            state: RunState::Up,
            name,
        })
    }
}

fn node_name(number: u16) -> String {
    format!("n{number}")
}

/// The number of a node that this process has started.
pub(crate) fn node_number(node: &Node) -> Option<u16> {
    match &node.runtime {
        NodeRuntime::Process(local) => Some(local.number),
        NodeRuntime::Container(_) | NodeRuntime::Demo(_) => None,
    }
}

fn name_and_peer_url(node: &Node) -> Option<(String, String)> {
    match &node.runtime {
        NodeRuntime::Process(local) => Some((node.name.clone(), local.peer_url.clone())),
        NodeRuntime::Container(_) | NodeRuntime::Demo(_) => None,
    }
}
