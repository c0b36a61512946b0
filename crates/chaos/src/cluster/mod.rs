//! A cluster of real nodes, and the operations on it, including faults.
//!
//! No process, namespace or mount outlives this process. If a node exits unexpectedly, the error
//! contains its name and log file.

mod archive;
mod builds;
mod clock;
mod command;
mod compose;
mod container;
mod container_logs;
mod corruption;
mod demo;
mod demo_child;
mod disk;
mod disk_copy;
mod faults;
mod frontend;
mod frontend_access;
mod guest;
pub(crate) mod guest_list;
mod layout;
mod login;
mod member_change;
mod members;
pub(crate) mod metrics;
mod network;
mod node;
mod noisy_neighbours;
mod temporary;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use futures::future::Either;
use kv_client::{Client, prefix_end};
use kv_proto::etcdserverpb::DeleteRangeRequest;
use tokio::sync::watch;

pub(crate) use clock::find_libfaketime;
pub(crate) use command::run_command_line;
use compose::ComposeProject;
pub(crate) use corruption::DataPart;
use frontend::FrontendServers;
pub(crate) use frontend::FrontendUrls;
pub(crate) use login::{connect, set_login};
pub(crate) use member_change::retry;
use node::NodeRuntime;
pub(crate) use node::{Node, RunState, client_config, status_client};
use temporary::NodeLauncher;
// `Software` is Quorate or etcd, and `Build` selects the binary that a node runs.
pub(crate) use temporary::{Build, ClusterConfig, Software, current_binary};

/// The prefix of all keys written by the workload.
pub(crate) const WORKLOAD_KEY_PREFIX: &str = "chaos/";
/// Timeout until every node serves requests. After a fault, a node may need a snapshot first.
const SERVING_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a node to stop after SIGTERM or its removal.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A running cluster.
pub(crate) struct Cluster {
    nodes: Vec<Node>,
    deployment: Deployment,
    guests: Vec<GuestNode>,
    /// The balancer and the web apps, if the run includes them.
    frontend_servers: Option<FrontendServers>,
    /// The URLs at which clients reach the balancer.
    frontend_urls: FrontendUrls,
    endpoints: watch::Sender<Vec<Endpoint>>,
}

/// What starts and supervises the nodes.
enum Deployment {
    /// This process, for the duration of one run.
    Temporary(Box<NodeLauncher>),
    /// Docker Compose.
    Compose(ComposeProject),
    /// `quorate demo`.
    Demo(demo::Demo),
}

/// A node that this run has added to the user's cluster.
#[derive(Clone)]
struct GuestNode {
    name: String,
    /// The IDs of the members before it was started.
    prior_member_ids: Vec<u64>,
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
    /// Starts a temporary cluster, and waits until every node serves requests.
    pub(crate) async fn start(cluster_config: ClusterConfig) -> anyhow::Result<Cluster> {
        let mut launcher = NodeLauncher::new(cluster_config)?;
        let nodes = launcher.start_initial_nodes()?;
        Cluster::from_nodes(nodes, Deployment::Temporary(Box::new(launcher))).await
    }

    /// Uses the cluster that Docker Compose runs in the current directory. `run_dir` is the output
    /// directory of the chaos run.
    pub(crate) async fn attach_to_compose(run_dir: &Path) -> anyhow::Result<Cluster> {
        let project = ComposeProject::in_current_dir(run_dir)?;
        let nodes = project
            .running_containers(container::NODE_SERVICE)?
            .into_iter()
            .map(compose::node_from_container);
        let nodes = nodes.collect::<anyhow::Result<Vec<_>>>()?;

        compose::check_reachable(&nodes).await?;
        Cluster::from_nodes(nodes, Deployment::Compose(project)).await
    }

    /// Uses the cluster that `quorate demo` runs with this data directory. `run_dir` is the output
    /// directory of the chaos run.
    pub(crate) async fn attach_to_demo(dir: &Path, run_dir: &Path) -> anyhow::Result<Cluster> {
        let (demo, nodes) = demo::find(dir, run_dir)?;
        Cluster::from_nodes(nodes, Deployment::Demo(demo)).await
    }

    /// Completes if this is the cluster of a demo, and the demo ends.
    pub(crate) fn wait_for_demo_exit(&self) -> impl Future<Output = ()> + use<> {
        match &self.deployment {
            Deployment::Demo(demo) => Either::Left(demo.wait_for_exit()),
            Deployment::Temporary(_) | Deployment::Compose(_) => {
                Either::Right(std::future::pending())
            }
        }
    }

    async fn from_nodes(nodes: Vec<Node>, deployment: Deployment) -> anyhow::Result<Cluster> {
        let mut cluster = Cluster {
            nodes,
            deployment,
            guests: Vec::new(),
            frontend_servers: None,
            frontend_urls: FrontendUrls::absent("the cluster has no balancer"),
            endpoints: watch::Sender::new(Vec::new()),
        };
        cluster.publish_endpoints();

        cluster.wait_until_serving().await?;
        if !cluster.is_temporary() {
            cluster.check_all_members_running().await?;
        }
        Ok(cluster)
    }

    /// Whether this run has started the cluster. It then contains only the run's keys, and its
    /// nodes keep their names.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self.deployment, Deployment::Temporary(_))
    }

    /// Whether this is the cluster of a demo, which restarts its nodes itself.
    pub(crate) fn is_demo(&self) -> bool {
        matches!(self.deployment, Deployment::Demo(_))
    }

    /// Under Compose, copies the servers' logs to the directory of the run. Other servers write to
    /// files themselves.
    pub(crate) fn save_container_logs(&self) -> anyhow::Result<()> {
        match &self.deployment {
            Deployment::Compose(project) => project.save_logs(),
            Deployment::Temporary(_) | Deployment::Demo(_) => Ok(()),
        }
    }

    /// Kills the processes that the run has started.
    pub(crate) async fn shut_down(mut self) -> anyhow::Result<()> {
        if let Some(servers) = &mut self.frontend_servers {
            servers.shut_down().await?;
        }

        for node in &mut self.nodes {
            if let NodeRuntime::Process(local) = &mut node.runtime {
                local.process.kill().await?;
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
        let mut config = client_config(self.nodes.iter().map(|node| &node.client_url));
        // A membership change has time for at least three attempts.
        config.request_timeout = member_change::MEMBER_CHANGE_TIMEOUT / 3;
        connect(config)
    }

    /// Deletes the keys of one run. Other keys below [`WORKLOAD_KEY_PREFIX`] may belong to the
    /// user, or to the consistency check that the console runs.
    pub(crate) async fn delete_workload_keys(&self, prefix: &str) -> anyhow::Result<()> {
        let request = DeleteRangeRequest {
            key: prefix.to_owned().into(),
            range_end: prefix_end(prefix.as_bytes()),
            ..DeleteRangeRequest::default()
        };
        self.client()?.delete_range(request).await?;
        Ok(())
    }

    /// Names of all nodes.
    pub(crate) fn node_names(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.name.clone()).collect()
    }

    /// The name of the leader: the node that claims to lead in the highest term.
    pub(crate) async fn leader(&self) -> anyhow::Result<String> {
        let started = Instant::now();
        loop {
            let mut leader: Option<(u64, String)> = None;
            for node in self.nodes.iter().filter(|node| node.state == RunState::Up) {
                let Some(status) = node.status().await else {
                    continue;
                };
                let claims_to_lead = status
                    .header
                    .is_some_and(|header| header.member_id == status.leader);
                let has_highest_term = leader
                    .as_ref()
                    .is_none_or(|(term, _name)| *term < status.raft_term);
                if claims_to_lead && has_highest_term {
                    leader = Some((status.raft_term, node.name.clone()));
                }
            }

            match leader {
                Some((_, name)) => return Ok(name),
                None if started.elapsed() > SERVING_TIMEOUT => bail!("there is no leader"),
                None => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Waits until every node serves linearizable reads or, in a standby, serializable ones.
    ///
    /// # Errors
    /// If a node exited unexpectedly, or does not serve reads in time.
    pub(crate) async fn wait_until_serving(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        let is_standby =
            matches!(&self.deployment, Deployment::Temporary(launcher) if launcher.is_standby());
        let serializable = is_standby;

        for index in 0..self.nodes.len() {
            loop {
                self.check_alive()?;
                match self.nodes[index]
                    .check_serving(started.elapsed(), serializable)
                    .await
                {
                    Ok(()) => break,
                    Err(error) if started.elapsed() > SERVING_TIMEOUT => {
                        bail!(
                            "not all nodes serve requests after {} s; last error: {error}",
                            SERVING_TIMEOUT.as_secs()
                        )
                    }
                    Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            }
        }
        Ok(())
    }

    /// Returns an error if a node exited unexpectedly.
    pub(crate) fn check_alive(&mut self) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            if let NodeRuntime::Process(local) = &mut node.runtime
                && let Some(status) = local.process.exit_status()?
            {
                node.state = RunState::Down;
                let log = local.process.log.display();
                bail!(
                    "{} exited unexpectedly ({status}); its log is {log}",
                    node.name
                );
            }
        }
        Ok(())
    }

    fn node_mut(&mut self, name: &str) -> anyhow::Result<&mut Node> {
        let node = self.nodes.iter_mut().find(|node| node.name == name);
        node.with_context(|| format!("there is no node {name}"))
    }

    /// Sends the current client URLs of the nodes to the subscribers of [`Cluster::endpoints`].
    fn publish_endpoints(&self) {
        let endpoints = self.nodes.iter().map(|node| Endpoint {
            name: node.name.clone(),
            url: node.client_url.clone(),
        });
        self.endpoints.send_replace(endpoints.collect());
    }
}

/// Whether a path is on a file system in memory.
#[cfg(target_os = "linux")]
pub(crate) fn is_on_memory_file_system(path: &Path) -> anyhow::Result<bool> {
    const TMPFS_MAGIC: u64 = 0x0102_1994;
    const RAMFS_MAGIC: u64 = 0x8584_58f6;

    let file_system =
        rustix::fs::statfs(path).with_context(|| format!("cannot examine {}", path.display()))?;
    Ok([TMPFS_MAGIC, RAMFS_MAGIC].contains(&file_system.f_type.cast_unsigned()))
}

/// Always `false`: only Linux commonly keeps temporary files in memory.
#[cfg(not(target_os = "linux"))]
pub(crate) fn is_on_memory_file_system(_: &Path) -> anyhow::Result<bool> {
    Ok(false)
}
