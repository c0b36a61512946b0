//! A token of the kind `--auth-token=simple` stays valid on all members while it is in use, and
//! expires otherwise.

use std::{sync::Arc, time::SystemTime};

use futures::channel::mpsc;
use kv_proto::etcdserverpb::{
    LeaseKeepAliveRequest, RangeRequest, WatchCreateRequest, WatchRequest, kv_client::KvClient,
    lease_client::LeaseClient, watch_client::WatchClient, watch_request::RequestUnion,
};
use tonic::{Code, Request};

use super::{
    auth::{Client, enable_auth},
    *,
};
use crate::common::{ManualClock, wait_until_ready};

/// The pause between a client's calls. A token expires 300 s after its last use, so it survives one
/// pause but not two.
const PAUSE: Duration = Duration::from_secs(200);

/// The lowest cost that bcrypt allows, so that hashing passwords is fast.
const BCRYPT_COST_MIN: u32 = 4;

/// A cluster in which root has logged in. One more node can join it.
struct TestCluster {
    nodes: Vec<TestNode>,
    /// Moves the wall clocks of all nodes ahead.
    clock: ManualClock,
    token: String,
    launcher: Launcher,
}

impl TestCluster {
    async fn start(initial_members: usize) -> TestCluster {
        let clock = ManualClock::default();
        let clock_offset = clock.monotonic();
        let unix_time =
            Arc::new(move || SystemTime::UNIX_EPOCH.elapsed().unwrap() + clock_offset());
        // The nodes find each other with `--join`, and the initial members bootstrap the cluster.
        let launcher = Launcher::new(initial_members + 1)
            .with_discovery(initial_members)
            .with_settings(|_, settings| settings.auth.bcrypt_cost = Some(BCRYPT_COST_MIN))
            .with_env(move |_, env| env.unix_time = unix_time.clone());

        let nodes = launcher.start_cluster().await;
        for machine in &launcher.machines[..initial_members] {
            wait_until_ready(&machine.client_address).await;
        }

        let client = Client::new(&launcher.machines[0]);
        // This also creates the users root and alice.
        enable_auth(&client).await;
        let token = client.login("root", "root's").await;
        // Wait until all nodes have applied the changes to authentication.
        for test_node in &nodes {
            test_node
                .node
                .read_barrier(Instant::now() + TEST_TIMEOUT)
                .await
                .unwrap();
        }
        TestCluster {
            nodes,
            clock,
            token,
            launcher,
        }
    }

    async fn start_node(&mut self, index: usize) {
        self.nodes.push(self.launcher.start(index).await);
        wait_until_ready(&self.launcher.machines[index].client_address).await;
    }

    fn client(&self, index: usize) -> Client {
        Client::new(&self.launcher.machines[index]).with_token(&self.token)
    }

    /// Advances the clocks by `pause`, and then reads through a node with root's token.
    async fn read_after(&self, pause: Duration, index: usize) -> Result<(), Code> {
        self.clock.advance(pause);
        let client = self.client(index);
        let response = KvClient::new(client.channel())
            .range(client.request(range_request()))
            .await;
        response.map(drop).map_err(|status| status.code())
    }
}

fn range_request() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        ..RangeRequest::default()
    }
}

/// Makes a call fail without a leader, instead of waiting for one.
fn requiring_leader<T>(mut request: Request<T>) -> Request<T> {
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_in_use_is_valid_on_other_members_and_on_new_ones() {
    let mut cluster = TestCluster::start(3).await;
    for index in 0..3 {
        assert_eq!(cluster.read_after(PAUSE, index).await, Ok(()));
    }

    cluster.start_node(3).await;
    assert_eq!(cluster.read_after(PAUSE, 3).await, Ok(()));

    // The token stays valid after the member on which it was last used has stopped.
    cluster.nodes.pop().unwrap().stop().await;
    assert_eq!(cluster.read_after(PAUSE, 0).await, Ok(()));

    // It expires when it is no longer used.
    assert_eq!(
        cluster.read_after(2 * PAUSE, 1).await,
        Err(Code::Unauthenticated)
    );
    stop_all(cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_keeps_used_tokens_valid_and_expired_tokens_invalid() {
    let mut cluster = TestCluster::start(1).await;
    assert_eq!(cluster.read_after(PAUSE, 0).await, Ok(()));

    for (downtime, expected) in [(PAUSE, Ok(())), (2 * PAUSE, Err(Code::Unauthenticated))] {
        cluster.nodes.pop().unwrap().stop().await;
        cluster.clock.advance(downtime);
        cluster.start_node(0).await;
        assert_eq!(cluster.read_after(Duration::ZERO, 0).await, expected);
    }
    stop_all(cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_on_a_stream_keep_its_token_valid() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.client(0);
    let (requests, stream) = mpsc::unbounded();
    let opened = LeaseClient::new(client.channel())
        .lease_keep_alive(client.request(stream))
        .await;
    let mut responses = opened.unwrap().into_inner();

    // Each request counts as a use of the token, even though the lease does not exist.
    for _ in 0..3 {
        cluster.clock.advance(PAUSE);
        requests
            .unbounded_send(LeaseKeepAliveRequest { id: 1 })
            .unwrap();
        responses.message().await.unwrap();
    }

    assert_eq!(cluster.read_after(PAUSE, 0).await, Ok(()));
    stop_all(cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_quorum_failed_calls_renew_tokens_and_expiry_returns_unavailable() {
    let mut cluster = TestCluster::start(2).await;
    let active_client = cluster.client(0);
    let idle_client = active_client.with_token(&active_client.login("alice", "alice's").await);
    cluster.nodes.pop().unwrap().stop().await;
    wait_until("no leader", || cluster.nodes[0].node.leader().is_none()).await;

    // The failed calls renew root's token, while alice's unused token passes its expiry time.
    let mut kv = KvClient::new(active_client.channel());
    for _ in 0..2 {
        cluster.clock.advance(PAUSE);
        let read = kv
            .range(requiring_leader(active_client.request(range_request())))
            .await;
        assert_eq!(read.unwrap_err().code(), Code::Unavailable);
    }

    // Without a quorum, the node cannot tell whether another member has renewed alice's token. It
    // therefore reports that it is unavailable, and not that the token is invalid.
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest::default())),
    };
    let mut request = idle_client.request(futures::stream::iter([create]));
    // This header identifies etcd's Go client, whose calls wait only briefly for a leader.
    request
        .metadata_mut()
        .insert("client-api-version", "3.6".parse().unwrap());
    let mut watch = WatchClient::new(idle_client.channel())
        .watch(request)
        .await
        .unwrap()
        .into_inner();
    assert_eq!(watch.message().await.unwrap_err().code(), Code::Unavailable);

    // The console must learn that it needs a new login to read the state of the cluster.
    let url = format!(
        "http://{}/v1/cluster",
        cluster.launcher.machines[0].client_address
    );
    let token = idle_client
        .request(())
        .metadata()
        .get("token")
        .unwrap()
        .as_bytes()
        .to_vec();
    let cluster_report = reqwest::Client::new()
        .get(url)
        .header("authorization", token)
        .send()
        .await;
    assert_eq!(cluster_report.unwrap().status(), 401);

    // With a quorum again, root's token is still valid, and alice's is rejected.
    cluster.start_node(1).await;
    assert_eq!(cluster.read_after(PAUSE, 1).await, Ok(()));
    let read = kv.range(idle_client.request(range_request())).await;
    assert_eq!(read.unwrap_err().code(), Code::Unauthenticated);
    stop_all(cluster.nodes).await;
}
