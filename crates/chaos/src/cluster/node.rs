//! A node, which runs as a process, in a container or in a demo.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use kv_client::{Client, Config};
use kv_process::child::Restartable;
use kv_proto::etcdserverpb::{HashKvResponse, RangeRequest, StatusResponse};

use super::clock::FakeClock;
use super::container::Container;
use super::demo_child::DemoChild;
use super::disk::Disk;
use super::login::{connect, credentials};

/// Timeout for requests about a node's state.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Request timeout once a node has failed to answer quickly. On an overloaded machine, it may be
/// slow without having failed.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a hash, for which a node reads its whole store.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);

/// The intended state of a node, balancer or web app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunState {
    /// Running.
    Up,
    /// Stopped by SIGSTOP.
    Paused,
    /// Killed or terminated.
    Down,
}

/// How a node runs.
pub(crate) enum NodeRuntime {
    /// A child process.
    Process(Box<LocalNode>),
    /// A container of Docker Compose.
    Container(Container),
    /// A process of `quorate demo`.
    Demo(DemoChild),
}

/// A node that runs as a child of this process, and its resources.
pub(crate) struct LocalNode {
    /// The number of the node, starting at 1. It determines the addresses. A node that the run has
    /// added to a demo has 0.
    pub(crate) number: u16,
    /// The peer URL, `http://…`.
    pub(crate) peer_url: String,
    /// The data directory.
    pub(crate) data_dir: PathBuf,
    /// The disk, if the node has its own.
    pub(crate) disk: Option<Disk>,
    /// The clock, if the node has its own.
    pub(crate) clock: Option<FakeClock>,
    /// The process.
    pub(crate) process: Restartable,
}

/// A node.
pub(crate) struct Node {
    /// The member name.
    pub(crate) name: String,
    /// The client URL, `http://…`.
    pub(crate) client_url: String,
    /// The process or container.
    pub(crate) runtime: NodeRuntime,
    /// The intended state.
    pub(crate) state: RunState,
    /// A client that only connects to this node.
    pub(crate) client: Client,
}

/// The configuration of a client for these endpoints.
pub(crate) fn client_config<'a>(endpoints: impl IntoIterator<Item = &'a String>) -> Config {
    Config {
        credentials: credentials(),
        ..Config::new(endpoints)
    }
}

/// A client for one endpoint, with the short timeout for status requests.
pub(crate) fn status_client(endpoint: &str) -> anyhow::Result<Client> {
    client_with_timeout(STATUS_TIMEOUT, endpoint)
}

fn client_with_timeout(timeout: Duration, endpoint: &str) -> anyhow::Result<Client> {
    let mut config = client_config([&endpoint.to_owned()]);
    config.request_timeout = timeout;
    config.dial_timeout = timeout.min(LONG_TIMEOUT);
    connect(config)
}

impl Node {
    /// The hash of the node's data up to a revision, or of all data if `revision` is 0.
    pub(crate) async fn hash_kv(&self, revision: i64) -> anyhow::Result<HashKvResponse> {
        let client = client_with_timeout(HASH_TIMEOUT, &self.client_url)?;
        let response = client.hash_kv(&self.client_url, revision).await;
        response.with_context(|| format!("cannot get the hash of {}", self.name))
    }

    /// The process and resources of a node that this process has started.
    ///
    /// # Errors
    /// If the node belongs to Docker Compose or a demo.
    pub(crate) fn as_local_mut(&mut self) -> anyhow::Result<&mut LocalNode> {
        match &mut self.runtime {
            NodeRuntime::Process(local) => Ok(local),
            NodeRuntime::Container(_) | NodeRuntime::Demo(_) => {
                bail!("this is only supported for a new cluster")
            }
        }
    }

    /// A client that only connects to this node, and allows for an overloaded machine.
    pub(crate) fn long_timeout_client(&self) -> anyhow::Result<Client> {
        client_with_timeout(LONG_TIMEOUT, &self.client_url)
    }

    /// The status of the node, if it responds. A failed request is repeated with the long timeout.
    pub(crate) async fn status(&self) -> Option<StatusResponse> {
        if let Ok(status) = self.client.status(&self.client_url).await {
            return Some(status);
        }
        let client = self.long_timeout_client().ok()?;
        client.status(&self.client_url).await.ok()
    }

    /// Checks that the node serves reads. A linearizable read also proves that it is connected to a
    /// quorum and up to date. `time_waited` is how long the caller has been trying.
    pub(crate) async fn check_serving(
        &self,
        time_waited: Duration,
        serializable: bool,
    ) -> Result<(), String> {
        // Short timeouts notice a recovery quickly, but an overloaded node may never meet them.
        let client = if time_waited < LONG_TIMEOUT {
            self.client.clone()
        } else {
            self.long_timeout_client()
                .map_err(|error| error.to_string())?
        };

        let request = RangeRequest {
            key: "chaos/ready".into(),
            serializable,
            ..RangeRequest::default()
        };
        let response = client.range(request).await;
        response
            .map(drop)
            .map_err(|error| format!("{}: {error}", self.name))
    }
}
