//! A cluster of real nodes, and the operations on it, including faults.
//!
//! No process, namespace or mount outlives this process. If a node exits unexpectedly, the error
//! contains its name and log file.

mod archive;
mod builds;
mod change;
mod clock;
mod command;
mod compose;
mod container;
mod damage;
mod demo;
mod demo_child;
mod disk;
mod disk_copy;
mod faults;
mod frontend;
mod guest;
pub(crate) mod guest_list;
mod layout;
mod members;
pub(crate) mod metrics;
mod neighbours;
mod network;
mod node;
mod own;
mod with_frontend;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use futures::future::Either;
use kv_client::{Client, prefix_end};
use kv_proto::etcdserverpb::DeleteRangeRequest;
use tokio::sync::watch;

pub(crate) use change::retry;
pub(crate) use clock::library as clock_library;
pub(crate) use command::run_line;
use compose::Project;
pub(crate) use damage::Part;
pub(crate) use frontend::Frontend;
use frontend::Servers;
use node::Body;
pub(crate) use node::{Node, State, config, set_credentials, status_client};
use own::Site;
pub(crate) use own::{Build, Plan, Software, this_program};

/// The prefix of all keys written by the load.
pub(crate) const LOAD_PREFIX: &str = "chaos/";
/// Timeout until every node serves requests. After a fault, a node may need a snapshot first.
const SERVES_WITHIN: Duration = Duration::from_secs(60);
/// Timeout for a node to stop after SIGTERM or its removal.
const STOP_WITHIN: Duration = Duration::from_secs(30);
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(50);

/// A running cluster.
pub(crate) struct Cluster {
    nodes: Vec<Node>,
    home: Home,
    guests: Vec<Guest>,
    /// The balancer and the web apps, if the run includes them.
    servers: Option<Servers>,
    frontend: Frontend,
    endpoints: watch::Sender<Vec<Endpoint>>,
}

/// Who runs the nodes.
enum Home {
    /// This process.
    Own(Box<Site>),
    /// Docker Compose.
    Compose(Project),
    /// `quorate demo`.
    Demo(demo::Demo),
}

/// A node that this run has added to the user's cluster.
#[derive(Clone)]
struct Guest {
    name: String,
    /// The IDs of the members before it was started.
    earlier: Vec<u64>,
}

/// The address of a node for clients.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    /// The node's name.
    pub(crate) name: String,
    /// The client URL, `http://…`.
    pub(crate) url: String,
}

impl Cluster {
    /// Starts a cluster of our own, and waits until every node serves requests.
    pub(crate) async fn start(plan: Plan) -> anyhow::Result<Cluster> {
        let mut site = Site::new(plan)?;
        let nodes = site.first_nodes()?;
        Cluster::of(nodes, Home::Own(Box::new(site))).await
    }

    /// Uses the cluster that Docker Compose runs in the current directory.
    pub(crate) async fn compose() -> anyhow::Result<Cluster> {
        let project = Project::here()?;
        let nodes = project
            .all_running(container::SERVICE)?
            .into_iter()
            .map(compose::node);
        let nodes = nodes.collect::<anyhow::Result<Vec<_>>>()?;
        compose::check_reachable(&nodes).await?;
        Cluster::of(nodes, Home::Compose(project)).await
    }

    /// Uses the cluster that `quorate demo` runs with this data directory. `out` is the directory
    /// of the run.
    pub(crate) async fn demo(dir: &Path, out: &Path) -> anyhow::Result<Cluster> {
        let (demo, nodes) = demo::find(dir, out)?;
        Cluster::of(nodes, Home::Demo(demo)).await
    }

    /// Completes if this is the cluster of a demo, and the demo ends.
    pub(crate) fn demo_ended(&self) -> impl Future<Output = ()> + use<> {
        match &self.home {
            Home::Demo(demo) => Either::Left(demo.ended()),
            Home::Own(_) | Home::Compose(_) => Either::Right(std::future::pending()),
        }
    }

    async fn of(nodes: Vec<Node>, home: Home) -> anyhow::Result<Cluster> {
        let mut cluster = Cluster {
            nodes,
            home,
            guests: Vec::new(),
            servers: None,
            frontend: Frontend::none("the cluster has no balancer"),
            endpoints: watch::Sender::new(Vec::new()),
        };
        cluster.publish();
        cluster.serves().await?;
        if !cluster.is_own() {
            cluster.check_members_run().await?;
        }
        Ok(cluster)
    }

    /// Whether this is a cluster of our own, which contains no other keys and whose nodes keep
    /// their names.
    pub(crate) fn is_own(&self) -> bool {
        matches!(self.home, Home::Own(_))
    }

    /// Whether this is the cluster of a demo, which restarts its nodes itself.
    pub(crate) fn is_demo(&self) -> bool {
        matches!(self.home, Home::Demo(_))
    }

    /// Kills the processes that the run has started.
    pub(crate) async fn end(mut self) -> anyhow::Result<()> {
        if let Some(servers) = &mut self.servers {
            servers.end().await?;
        }
        for node in &mut self.nodes {
            if let Body::Process(own) = &mut node.body {
                own.process.kill().await?;
            }
        }
        Ok(())
    }

    /// All nodes.
    pub(crate) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The endpoints of all nodes, with updates when they change.
    pub(crate) fn endpoints(&self) -> watch::Receiver<Vec<Endpoint>> {
        self.endpoints.subscribe()
    }

    /// A client with all nodes as endpoints.
    pub(crate) fn client(&self) -> anyhow::Result<Client> {
        let mut config = config(self.nodes.iter().map(|node| &node.client_url));
        config.request_timeout = change::CHANGE_WITHIN / 3;
        Ok(Client::new(config)?)
    }

    /// Deletes the keys of one run. Others below [`LOAD_PREFIX`] may belong to the user, or to the
    /// checker of the console.
    pub(crate) async fn delete_load(&self, prefix: &str) -> anyhow::Result<()> {
        let all = DeleteRangeRequest {
            key: prefix.to_owned().into(),
            range_end: prefix_end(prefix.as_bytes()),
            ..DeleteRangeRequest::default()
        };
        self.client()?.delete_range(all).await?;
        Ok(())
    }

    /// Names of all nodes.
    pub(crate) fn names(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.name.clone()).collect()
    }

    /// The name of the leader: the node that claims to lead in the highest term.
    pub(crate) async fn leader(&self) -> anyhow::Result<String> {
        let started = Instant::now();
        loop {
            let mut leader = None;
            for node in self.nodes.iter().filter(|node| node.state == State::Up) {
                if let Some(status) = node.status().await
                    && status
                        .header
                        .is_some_and(|header| header.member_id == status.leader)
                    && leader
                        .as_ref()
                        .is_none_or(|(term, _)| *term < status.raft_term)
                {
                    leader = Some((status.raft_term, node.name.clone()));
                }
            }
            match leader {
                Some((_, name)) => return Ok(name),
                None if started.elapsed() > SERVES_WITHIN => bail!("there is no leader"),
                None => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Waits until every node serves linearizable reads or, in a standby, serializable ones.
    ///
    /// # Errors
    /// If a node exited unexpectedly, or does not serve reads in time.
    pub(crate) async fn serves(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        let is_standby = matches!(&self.home, Home::Own(site) if site.is_standby());
        for index in 0..self.nodes.len() {
            loop {
                self.check_alive()?;
                match self.nodes[index]
                    .serves(started.elapsed(), is_standby)
                    .await
                {
                    Ok(()) => break,
                    Err(refusal) if started.elapsed() > SERVES_WITHIN => {
                        bail!(
                            "not all nodes serve requests after {} s; last error: {refusal}",
                            SERVES_WITHIN.as_secs()
                        )
                    }
                    Err(_) => tokio::time::sleep(PAUSE).await,
                }
            }
        }
        Ok(())
    }

    /// Returns an error if a node exited unexpectedly.
    pub(crate) fn check_alive(&mut self) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            if let Body::Process(own) = &mut node.body
                && let Some(status) = own.process.exit_status()?
            {
                node.state = State::Down;
                let log = own.process.log.display();
                bail!(
                    "{} exited unexpectedly ({status}); its log is {log}",
                    node.name
                );
            }
        }
        Ok(())
    }

    fn node(&mut self, name: &str) -> anyhow::Result<&mut Node> {
        let node = self.nodes.iter_mut().find(|node| node.name == name);
        node.with_context(|| format!("there is no node {name}"))
    }

    fn publish(&self) {
        let endpoint = |node: &Node| Endpoint {
            name: node.name.clone(),
            url: node.client_url.clone(),
        };
        self.endpoints
            .send_replace(self.nodes.iter().map(endpoint).collect());
    }
}

/// Whether a path is on a file system in memory.
#[cfg(target_os = "linux")]
pub(crate) fn is_in_memory(path: &Path) -> anyhow::Result<bool> {
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    const RAMFS_MAGIC: u64 = 0x8584_58f6;
    let file_system =
        rustix::fs::statfs(path).with_context(|| format!("cannot examine {}", path.display()))?;
    Ok([TMPFS_MAGIC, RAMFS_MAGIC].contains(&file_system.f_type.cast_unsigned()))
}

/// Only Linux commonly keeps temporary files in memory.
#[cfg(not(target_os = "linux"))]
pub(crate) fn is_in_memory(_: &Path) -> anyhow::Result<bool> {
    Ok(false)
}
