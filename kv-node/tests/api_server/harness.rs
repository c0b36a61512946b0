//! The nodes of these tests, and clients for them.

use std::{sync::Arc, time::Duration};

use kv_node::{Env, Limits, Node, Policy};
use kv_proto::etcdserverpb::{
    auth_client::AuthClient, cluster_client::ClusterClient, kv_client::KvClient,
    maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use serde_json::Value;
use tonic::transport::{Channel, Endpoint};

use crate::common::{
    ELECTION_TIMEOUT_MS, Launcher, ManualClock, SHORT_ELECTION_TIMEOUT_MS, TEST_TIMEOUT, TestNode,
    start_with_env, stop_all, wait_until, wait_until_ready,
};

/// Maximum size of a request to the nodes of the tests, the same as in etcd.
pub(crate) const MAX_REQUEST_BYTES: usize = 1536 << 10;

/// Interval at which the nodes of the tests send progress notifications on idle watches.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// A running node, and clients for it.
pub(crate) struct TestServer {
    /// Owns the running node, and can stop it.
    test_node: TestNode,
    /// A handle to the same node, for tests that inspect its state.
    pub(crate) node: Node,
    /// The host and port for clients.
    pub(crate) address: String,
    pub(crate) http: reqwest::Client,
    /// Owns the data directory.
    launcher: Arc<Launcher>,
}

/// Timeouts of a node.
#[derive(Clone, Copy)]
struct Timeouts {
    request: Duration,
    election_ms: u64,
}

impl Timeouts {
    /// A single voter never loses its leadership, so it keeps etcd's election timeout, which
    /// determines the minimum TTL of a lease.
    const SINGLE_NODE: Timeouts = Timeouts {
        request: TEST_TIMEOUT,
        election_ms: 1000,
    };
    /// Long enough that a busy machine causes neither request timeouts nor elections.
    const CLUSTER: Timeouts = Timeouts {
        request: TEST_TIMEOUT,
        election_ms: ELECTION_TIMEOUT_MS,
    };
    /// Short, so that a node soon notices a lost quorum, and requests that need one fail quickly.
    const WITHOUT_QUORUM: Timeouts = Timeouts {
        request: Duration::from_millis(300),
        election_ms: SHORT_ELECTION_TIMEOUT_MS,
    };
    /// Requests time out long before a leader that lost its followers steps down.
    const SHORT_REQUEST: Timeouts = Timeouts {
        request: Duration::from_millis(400),
        election_ms: 3000,
    };
}

fn new_launcher(count: usize, timeouts: Timeouts) -> Arc<Launcher> {
    Arc::new(Launcher::new(count).with_settings(move |_, settings| {
        settings.autopilot = Policy::default();
        settings.election_timeout_ms = timeouts.election_ms;
        settings.snapshot_count = 1000;
        settings.watch_progress_interval = PROGRESS_INTERVAL;
        settings.limits = Limits {
            max_request_bytes: MAX_REQUEST_BYTES,
            max_txn_ops: 128,
            request_timeout: timeouts.request,
        };
    }))
}

impl TestServer {
    /// Like [`TestServer::start_with_env`], with the real disk, network and clocks.
    pub(crate) async fn start() -> TestServer {
        TestServer::start_with_env(Env::real()).await
    }

    /// Starts a cluster of one node, and writes the key `started` at revision 2.
    pub(crate) async fn start_with_env(env: Env) -> TestServer {
        let launcher = new_launcher(1, Timeouts::SINGLE_NODE);
        let index = 0;
        let test_node = start_with_env(env, launcher.settings(index)).await;
        let server = TestServer::new(test_node, &launcher, index);
        wait_until("a leader", || server.is_leader()).await;

        let put = kv_proto::etcdserverpb::PutRequest {
            key: "started".into(),
            ..Default::default()
        };
        server.kv().put(put).await.unwrap();
        server
    }

    /// Starts a cluster of one node. Its leases expire only when the returned clock is advanced.
    pub(crate) async fn start_with_manual_clock() -> (TestServer, ManualClock) {
        let clock = ManualClock::default();
        let env = Env {
            monotonic: clock.monotonic(),
            ..Env::real()
        };
        (TestServer::start_with_env(env).await, clock)
    }

    /// Starts a cluster of one node to which nothing has been written.
    pub(crate) async fn start_empty() -> TestServer {
        TestServer::bootstrap(1, Timeouts::SINGLE_NODE)
            .await
            .remove(0)
    }

    /// Starts two nodes and stops the follower. Returns the other one, once it has noticed that
    /// there is no leader.
    pub(crate) async fn start_without_quorum() -> TestServer {
        let mut servers = TestServer::bootstrap(2, Timeouts::WITHOUT_QUORUM).await;
        let leader_index = if servers[0].is_leader() { 0 } else { 1 };
        let leader = servers.remove(leader_index);
        let follower = servers.remove(0);

        // A node serves serializable reads without a quorum only if it has been ready at some time
        // since it started.
        wait_until_ready(&leader.address).await;
        follower.stop().await;
        wait_until("no leader", || leader.node.status().leader.is_none()).await;
        leader
    }

    /// Starts a cluster of three nodes and waits for a leader.
    pub(crate) async fn start_three() -> Vec<TestServer> {
        TestServer::bootstrap(3, Timeouts::CLUSTER).await
    }

    /// Like [`TestServer::start_three`], but requests time out long before a leader that lost its
    /// followers steps down.
    pub(crate) async fn start_three_with_short_timeout() -> Vec<TestServer> {
        TestServer::bootstrap(3, Timeouts::SHORT_REQUEST).await
    }

    /// Like [`TestServer::start_three`], but each node's wall clock is 10 s ahead of the previous
    /// node's.
    pub(crate) async fn start_three_with_skewed_clocks() -> Vec<TestServer> {
        let launcher = new_launcher(3, Timeouts::CLUSTER);
        let starts = (0..3).map(|index| {
            let skew = Duration::from_secs(10 * index as u64);
            let real_time = Env::real().unix_time;
            let env = Env {
                unix_time: Arc::new(move || real_time() + skew),
                ..Env::real()
            };
            start_with_env(env, launcher.settings(index))
        });

        let nodes = futures::future::join_all(starts).await;
        TestServer::wait_for_leader(nodes, &launcher).await
    }

    /// Starts a cluster and waits for a leader.
    async fn bootstrap(count: usize, timeouts: Timeouts) -> Vec<TestServer> {
        let launcher = new_launcher(count, timeouts);
        let nodes = launcher.start_cluster().await;
        TestServer::wait_for_leader(nodes, &launcher).await
    }

    /// Wraps the nodes in `TestServer`s, and returns these once one of them is the leader.
    async fn wait_for_leader(nodes: Vec<TestNode>, launcher: &Arc<Launcher>) -> Vec<TestServer> {
        let servers: Vec<TestServer> = nodes
            .into_iter()
            .enumerate()
            .map(|(index, test_node)| TestServer::new(test_node, launcher, index))
            .collect();
        wait_until("a leader", || servers.iter().any(TestServer::is_leader)).await;
        servers
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.test_node.is_leader()
    }

    fn new(test_node: TestNode, launcher: &Arc<Launcher>, index: usize) -> TestServer {
        TestServer {
            node: test_node.node.clone(),
            test_node,
            address: launcher.machines[index].client_address.clone(),
            http: reqwest::Client::new(),
            launcher: launcher.clone(),
        }
    }

    pub(crate) async fn stop(self) {
        self.test_node.stop().await;
    }

    /// Stops the nodes of a cluster. See [`stop_all`].
    pub(crate) async fn stop_all(servers: Vec<TestServer>) {
        // The launchers keep the data directories until the nodes have stopped.
        let (nodes, _launchers): (Vec<_>, Vec<_>) = servers
            .into_iter()
            .map(|server| (server.test_node, server.launcher))
            .unzip();
        stop_all(nodes).await;
    }

    pub(crate) fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.address))
            .unwrap()
            .connect_lazy()
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel())
    }

    pub(crate) fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel())
    }

    pub(crate) fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel())
    }

    pub(crate) fn watch(&self) -> WatchClient<Channel> {
        WatchClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    pub(crate) async fn get(&self, path: &str) -> HttpResponse {
        self.request("GET", path, &[], "").await
    }

    /// Sends an HTTP request with headers and a body.
    pub(crate) async fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<reqwest::Body>,
    ) -> HttpResponse {
        let mut request = self
            .http
            .request(method.parse().unwrap(), self.url(path))
            .body(body);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let response = request.send().await.unwrap();
        let status = response.status().as_u16();
        let headers = response.headers().clone();
        HttpResponse {
            status,
            headers,
            body: response.bytes().await.unwrap().to_vec(),
        }
    }
}

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    headers: reqwest::header::HeaderMap,
    pub(crate) body: Vec<u8>,
}

impl HttpResponse {
    /// The value of a header; empty if it is missing.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.header("content-type"), "application/json", "{self:?}");
        serde_json::from_slice(&self.body).unwrap()
    }

    /// The status and the name of the error.
    pub(crate) fn status_and_error(&self) -> (u16, String) {
        (
            self.status,
            self.json()["error"].as_str().unwrap().to_owned(),
        )
    }
}
