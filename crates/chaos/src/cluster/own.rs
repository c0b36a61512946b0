//! A cluster that the run starts as child processes: the nodes' addresses, arguments and resources.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::Context;
use kv_process::child::{ENDS_WITH_US, NodeFlags, Program, Restartable};

use super::{
    clock::Clock,
    disk::Disk,
    layout::Layout,
    network::Silence,
    node::{Body, Node, Own, State, status_client},
};
use crate::{
    abilities::{Abilities, Cutting},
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
pub(super) const ARCHIVE: &str = "archive";

/// The settings of a new cluster.
pub(crate) struct Plan {
    /// The initial number of nodes.
    pub(crate) nodes: u16,
    /// The directory for data and logs.
    pub(crate) dir: PathBuf,
    /// The program of the initial nodes.
    pub(crate) binary: PathBuf,
    /// The software that this program is.
    pub(crate) software: Software,
    /// The nice value of the nodes.
    pub(crate) nice: u8,
    /// Value of `--snapshot-count`; `None` for the default.
    pub(crate) snapshot_count: Option<u64>,
    /// The faults that the cluster must support.
    pub(crate) abilities: Abilities,
    /// The server of its archive, if it has one.
    pub(crate) archive: Option<Minio>,
}

/// The program that a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Build {
    /// The build that the initial nodes run.
    First,
    /// This program.
    This,
}

/// The path of this program.
pub(crate) fn this_program() -> anyhow::Result<PathBuf> {
    std::env::current_exe().context("cannot find the path of this binary")
}

/// What all nodes of a cluster of our own share.
pub(crate) struct Site {
    plan: Plan,
    layout: Layout,
    /// The client URLs of the primary, if this is a standby.
    standby_of: Option<String>,
}

/// Name and peer URL of each member.
type Members = Vec<(String, String)>;

impl Site {
    /// Prepares the network of a cluster.
    pub(crate) fn new(plan: Plan) -> anyhow::Result<Site> {
        let layout = match plan.abilities.cutting {
            Cutting::Packets => Layout::namespaces()?,
            Cutting::Nothing | Cutting::Nodes => Layout::loopback()?,
        };
        Ok(Site {
            plan,
            layout,
            standby_of: None,
        })
    }

    /// Prepares a cluster like this one, which follows the primary at these URLs.
    pub(crate) fn for_standby(&self, primary: String) -> anyhow::Result<Site> {
        let plan = Plan {
            dir: self.plan.dir.clone(),
            binary: self.plan.binary.clone(),
            archive: None,
            ..self.plan
        };
        Ok(Site {
            standby_of: Some(primary),
            ..Site::new(plan)?
        })
    }

    /// Whether the nodes have `--standby-of`.
    pub(crate) fn is_standby(&self) -> bool {
        self.standby_of.is_some()
    }

    /// The parent directory of the nodes' data directories.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.plan.dir.join("data")
    }

    /// The server of the archive.
    pub(crate) fn archive(&self) -> Option<&Minio> {
        self.plan.archive.as_ref()
    }

    /// The path of a build's program.
    pub(crate) fn binary(&self, build: Build) -> anyhow::Result<PathBuf> {
        match build {
            Build::First => Ok(self.plan.binary.clone()),
            Build::This => this_program(),
        }
    }

    /// Starts the initial nodes.
    pub(crate) fn first_nodes(&mut self) -> anyhow::Result<Vec<Node>> {
        let member = |number| (name(number), self.layout.peer_url(number));
        let members: Members = (1..=self.plan.nodes).map(member).collect();
        (1..=self.plan.nodes)
            .map(|number| {
                let mut node = self.new_node(number, Build::First)?;
                self.start(&mut node, &members, false)?;
                Ok(node)
            })
            .collect()
    }

    /// Creates a node with the first unused number, without starting it.
    pub(crate) fn further_node(&mut self, nodes: &[Node], build: Build) -> anyhow::Result<Node> {
        let used: BTreeSet<u16> = nodes.iter().filter_map(number).collect();
        let number = (1..=Layout::NODES_MAX).find(|number| !used.contains(number));
        let number = number.with_context(|| format!("there are already {} nodes", nodes.len()))?;
        self.new_node(number, build)
    }

    /// Starts a new node of the existing cluster `nodes`.
    pub(crate) fn start_beside(&self, node: &mut Node, nodes: &[Node]) -> anyhow::Result<()> {
        let members: Members = nodes.iter().chain([&*node]).filter_map(member).collect();
        self.start(node, &members, true)
    }

    /// From now on drops these packets, each from the first node to the second, and `loss_percent`
    /// of all others.
    pub(crate) fn drop_only(
        &self,
        silences: &BTreeSet<Silence>,
        loss_percent: u8,
    ) -> anyhow::Result<()> {
        self.layout.drop_only(silences, loss_percent)
    }

    fn start(&self, node: &mut Node, members: &Members, is_added: bool) -> anyhow::Result<()> {
        let name = node.name.clone();
        let client_url = node.client_url.clone();
        let own = node.own()?;
        let mut arguments = match self.plan.software {
            Software::Quorate => vec!["node".to_owned()],
            Software::Etcd => Vec::new(),
        };
        let flags = NodeFlags {
            name: &name,
            data_dir: &own.data_dir,
            client_url: &client_url,
            peer_url: &own.peer_url,
            members,
            is_added,
        };
        arguments.extend(flags.arguments());
        let snapshot_count = self.plan.snapshot_count;
        arguments.extend(snapshot_count.map(|count| format!("--snapshot-count={count}")));
        arguments.extend(
            self.standby_of
                .iter()
                .map(|urls| format!("--standby-of={urls}")),
        );
        if let Some(server) = self.archive() {
            arguments.push(format!("--archive={}", server.url(ARCHIVE)));
            own.process.program.environment.extend(server.variables());
        }
        own.process.program.arguments = arguments;
        Ok(own.process.start()?)
    }

    fn new_node(&mut self, number: u16, build: Build) -> anyhow::Result<Node> {
        let name = name(number);
        self.layout.plug_in(number)?;
        // A standby shares the directory of the run.
        let role = if self.is_standby() { "standby-" } else { "" };
        let place = self.data_dir().join(format!("{role}{name}"));
        let abilities = self.plan.abilities;
        let disk = abilities.disks.then(|| Disk::mount(&place)).transpose()?;
        let clock = abilities
            .clocks
            .then(|| Clock::new(place.with_extension("clock")))
            .transpose()?;
        let environment = clock.as_ref().map(Clock::environment).transpose()?;
        let mut prefix = self.layout.prefix(number);
        if self.plan.nice > 0 {
            prefix.extend(["nice".to_owned(), format!("-n{}", self.plan.nice)]);
        }
        if self.plan.software == Software::Etcd {
            prefix.extend(ENDS_WITH_US.map(str::to_owned));
        }
        let program = Program {
            prefix,
            binary: self.binary(build)?,
            arguments: Vec::new(),
            environment: environment.unwrap_or_default(),
        };
        let log = self.plan.dir.join(format!("{role}{name}.log"));
        let client_url = self.layout.client_url(number);
        Ok(Node {
            client: status_client(&client_url)?,
            client_url,
            body: Body::Process(Box::new(Own {
                peer_url: self.layout.peer_url(number),
                // Not the root of the disk, because it contains `lost+found`.
                data_dir: if disk.is_some() {
                    place.join("data")
                } else {
                    place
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
            state: State::Up,
            name,
        })
    }
}

fn name(number: u16) -> String {
    format!("n{number}")
}

/// The number of a node of our own.
pub(crate) fn number(node: &Node) -> Option<u16> {
    match &node.body {
        Body::Process(own) => Some(own.number),
        Body::Container(_) | Body::Demo(_) => None,
    }
}

fn member(node: &Node) -> Option<(String, String)> {
    match &node.body {
        Body::Process(own) => Some((node.name.clone(), own.peer_url.clone())),
        Body::Container(_) | Body::Demo(_) => None,
    }
}
