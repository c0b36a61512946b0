//! Temporary clusters for the tests of an application. Needs the feature `testing`, and an
//! installed `quorate`.
//!
//! ```toml
//! [dev-dependencies]
//! quorate-client = { git = "REPOSITORY_URL", default-features = false, features = ["testing"] }
//! ```
//!
//! ```
//! use quorate_client::testing::TestCluster;
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut cluster = TestCluster::builder().nodes(3).start().await?;
//! let keys = cluster.client().keys();
//! keys.put("motto", "festina lente").await?;
//!
//! cluster.kill(0)?;
//! cluster.restart(0).await?;
//! assert!(keys.get("motto").await?.is_some());
//! # Ok(()) }
//! ```

mod node;

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tempfile::TempDir;
use tokio::time::Instant;

use self::node::Node;
use crate::{Client, Config};

/// Names the program to run instead of the `quorate` in `PATH`.
const PROGRAM_VARIABLE: &str = "QUORATE_BINARY";
const NODES_MAX: usize = 7;
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A cluster of real `quorate node` processes, with its own ports on 127.0.0.1 and its own
/// temporary directory. Tests that run in parallel do not see each other's data.
///
/// Dropping it kills the nodes and removes the directory, so keep it in a variable for the whole
/// test. The nodes also stop if the test's process is killed.
#[derive(Debug)]
#[must_use = "the cluster stops when it is dropped"]
pub struct TestCluster {
    // Declared before the directory, so that they are killed before it is removed.
    nodes: Vec<Node>,
    client: Client,
    _dir: TempDir,
}

/// The settings of a [`TestCluster`].
#[derive(Clone, Debug)]
#[must_use = "nothing runs before `start`"]
pub struct TestClusterBuilder {
    node_count: usize,
    program: PathBuf,
    flags: Vec<OsString>,
}

impl TestCluster {
    /// Starts a cluster of one node, and waits until it serves requests.
    ///
    /// # Errors
    /// As [`TestClusterBuilder::start`].
    pub async fn start() -> io::Result<TestCluster> {
        TestCluster::builder().start().await
    }

    /// Settings for one node of the program that `QUORATE_BINARY` names, or else of the `quorate`
    /// in `PATH`.
    pub fn builder() -> TestClusterBuilder {
        let program = std::env::var_os(PROGRAM_VARIABLE).filter(|path| !path.is_empty());
        TestClusterBuilder {
            node_count: 1,
            program: program.unwrap_or_else(|| "quorate".into()).into(),
            flags: Vec::new(),
        }
    }

    /// A client of all nodes, without a user.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// The client addresses of the nodes, each as `127.0.0.1:PORT`.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(Node::endpoint).collect()
    }

    /// The index of the leader. Waits for an election to end, and never names a node that is paused
    /// or killed.
    ///
    /// # Errors
    /// If too few nodes run for a quorum, if no leader is elected within a minute, or if the test
    /// has enabled authentication, because the nodes then report their status only to a user.
    pub async fn leader(&self) -> io::Result<usize> {
        if !self.has_quorum() {
            return Err(io::Error::other("too few nodes run to elect a leader"));
        }

        let deadline = Instant::now() + WAIT_TIMEOUT;
        while Instant::now() < deadline {
            for (index, node) in self.nodes.iter().enumerate() {
                if node.is_running() && node.is_leader().await? {
                    return Ok(index);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let message = format!("no leader was elected within {WAIT_TIMEOUT:?}");
        Err(io::Error::new(io::ErrorKind::TimedOut, message))
    }

    /// Freezes a node, as a stalled machine would: its connections stay open, but it answers
    /// nothing until [`TestCluster::resume`].
    ///
    /// # Errors
    /// If there is no such node, or it has been killed.
    pub fn pause(&mut self, index: usize) -> io::Result<()> {
        self.node(index)?.pause()
    }

    /// Lets a paused node continue.
    ///
    /// # Errors
    /// As [`TestCluster::pause`].
    pub fn resume(&mut self, index: usize) -> io::Result<()> {
        self.node(index)?.resume()
    }

    /// Kills a node, as a crash would. The first node has the index 0.
    ///
    /// # Errors
    /// If there is no such node, or it cannot be killed.
    pub fn kill(&mut self, index: usize) -> io::Result<()> {
        self.node(index)?.kill()
    }

    /// Starts a node again with its data, after killing it if it runs. Waits until it serves
    /// requests or, if too few nodes run for a quorum, until it reports its status.
    ///
    /// # Errors
    /// As [`TestClusterBuilder::start`], and if there is no such node.
    pub async fn restart(&mut self, index: usize) -> io::Result<()> {
        self.node(index)?.kill()?;
        self.node(index)?.start()?;
        self.wait_for(index).await
    }

    fn node(&mut self, index: usize) -> io::Result<&mut Node> {
        let count = self.nodes.len();
        self.nodes.get_mut(index).ok_or_else(|| {
            let message = format!("there is no node with the index {index} among {count}");
            io::Error::new(io::ErrorKind::InvalidInput, message)
        })
    }

    fn has_quorum(&self) -> bool {
        let running_count = self.nodes.iter().filter(|node| node.is_running()).count();
        running_count > self.nodes.len() / 2
    }

    async fn wait_for(&mut self, index: usize) -> io::Result<()> {
        let has_quorum = self.has_quorum();
        let deadline = Instant::now() + WAIT_TIMEOUT;

        loop {
            for node in &mut self.nodes {
                node.check_alive()?;
            }
            let node = &self.nodes[index];
            if node.answers(has_quorum).await {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(node.failure(&format!("is not ready after {WAIT_TIMEOUT:?}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl TestClusterBuilder {
    /// Sets the number of nodes, from 1 to 7.
    pub fn nodes(self, node_count: usize) -> TestClusterBuilder {
        TestClusterBuilder { node_count, ..self }
    }

    /// Sets the path of the program `quorate`.
    pub fn program(self, path: impl Into<PathBuf>) -> TestClusterBuilder {
        TestClusterBuilder {
            program: path.into(),
            ..self
        }
    }

    /// Adds an argument for every node, such as `--quota-backend-bytes=1048576`.
    pub fn flag(mut self, flag: impl Into<OsString>) -> TestClusterBuilder {
        self.flags.push(flag.into());
        self
    }

    /// Starts the nodes, and waits until all of them serve requests.
    ///
    /// # Errors
    /// If the program cannot be run, or if a node exits or is not ready within a minute. The
    /// message then ends with the node's log.
    pub async fn start(self) -> io::Result<TestCluster> {
        if !(1..=NODES_MAX).contains(&self.node_count) {
            let message = format!("a test cluster has from 1 to {NODES_MAX} nodes");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }

        let dir = TempDir::with_prefix("quorate-test-")?;
        let nodes = node::prepare_all(&self, dir.path())?;
        let config = Config::new(nodes.iter().map(Node::endpoint));
        let mut cluster = TestCluster {
            nodes,
            client: Client::new(config).map_err(io::Error::other)?,
            _dir: dir,
        };

        cluster.nodes.iter_mut().try_for_each(Node::start)?;
        for index in 0..self.node_count {
            cluster.wait_for(index).await?;
        }
        Ok(cluster)
    }
}
