//! Members that are in contact with the leader but store no entries: what their clients get, and
//! what the leader reports about them.
//!
//! Methods of `TestCluster` take a node's host number as their first argument. The
//! `AutopilotReport` is the leader's view of the members' health.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, Request, Response, StatusCode};
use kv_node::{AutopilotReport, Dial, MemberHealth};
use kv_proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
use serde_json::Value;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tonic::body::Body;
use tower::{ServiceExt, service_fn, util::BoxCloneSyncService};

use super::{
    POLL_INTERVAL, RunningNode, STEP_TIMEOUT, TestCluster, World, cluster::read_body, simulate,
    stop_all, wait_until,
};
use crate::net::{Host, Net};

/// The node that falls behind, `n2`.
const LAGGING_NODE: Host = 2;

/// Which new calls to the lagging node are held back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockedCalls {
    Nothing,
    AllButHeartbeats,
    All,
}

impl BlockedCalls {
    fn allows(self, is_heartbeat: bool) -> bool {
        match self {
            BlockedCalls::Nothing => true,
            BlockedCalls::AllButHeartbeats => is_heartbeat,
            BlockedCalls::All => false,
        }
    }
}

/// Connects to peers with `dial`, and holds back calls to the lagging node.
fn blocking_dial(dial: Dial, blocked: watch::Receiver<BlockedCalls>) -> Dial {
    Arc::new(move |endpoint, connector| {
        let is_target = endpoint
            .uri()
            .to_string()
            .starts_with(&Net::peer_url(LAGGING_NODE));
        let blocked = blocked.clone();
        let transport = dial(endpoint, connector);
        BoxCloneSyncService::new(service_fn(move |request: Request<Body>| {
            let transport = transport.clone();
            let mut blocked = blocked.clone();
            let is_heartbeat = request.headers().contains_key("quorate-heartbeats");
            async move {
                // Waiting fails only when the sender is dropped, at the end of the test.
                let _ = blocked
                    .wait_for(move |calls| !is_target || calls.allows(is_heartbeat))
                    .await;
                transport.oneshot(request).await
            }
        }))
    })
}

/// Three nodes and a spare machine. The lagging node is not the leader.
struct Fixture {
    cluster: TestCluster,
    nodes: Vec<RunningNode>,
    blocked: watch::Sender<BlockedCalls>,
}

impl Fixture {
    async fn start(world: &World) -> Fixture {
        let (blocked, receiver) = watch::channel(BlockedCalls::Nothing);
        let (machines, initial_members) = (4, 3);
        // `--reap-after` is how long the leader waits before it replaces a failed member.
        let cluster = TestCluster::with_discovery(world, machines, initial_members)
            .with_flags("--reap-after=5s --election-timeout=1000 --request-timeout=2000")
            .with_env(move |env| env.dial = blocking_dial(env.dial.clone(), receiver.clone()));

        let nodes = cluster.bootstrap().await;
        for host in 0..3 {
            cluster.wait_until_ready(host).await;
        }
        nodes[LAGGING_NODE].transfer_leadership(&nodes[0]).await;

        Fixture {
            cluster,
            nodes,
            blocked,
        }
    }

    /// Waits until the lagging node has this health, and returns the report.
    async fn wait_for_health(&self, expected: MemberHealth) -> AutopilotReport {
        let report = self
            .cluster
            .wait_for_body(0, "/v1/cluster/autopilot", |body| {
                let members = serde_json::from_str(body)
                    .map_or(Vec::new(), |report: AutopilotReport| report.members);
                members
                    .iter()
                    .any(|member| member.name == "n2" && member.health == expected)
            })
            .await;
        serde_json::from_str(&report).unwrap()
    }

    /// Puts the key `a` on the lagging node over gRPC, with exactly these headers. Returns the
    /// headers of the response.
    async fn put(&self, headers: &[(&str, &str)]) -> HeaderMap {
        let mut request =
            Request::post("/etcdserverpb.KV/Put").header("content-type", "application/grpc");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        // The body is a gRPC frame with a `PutRequest` that has only the key.
        let response = self
            .cluster
            .send(LAGGING_NODE, request, b"\0\0\0\0\x03\x0a\x01a")
            .await;
        response.headers().clone()
    }

    /// Watches the key `a` on the lagging node, as a browser does.
    async fn watch(&self) -> Response<Body> {
        let request = Request::get("/v1/kv/a?watch").header("accept", "text/event-stream");
        self.cluster.send(LAGGING_NODE, request, b"").await
    }

    async fn stop(self) {
        self.cluster.machine(LAGGING_NODE).set_log_full(false);
        stop_all(self.nodes).await;
    }
}

/// The headers of etcd's client for Go.
const GO_CLIENT: [(&str, &str); 2] = [
    ("user-agent", "grpc-go/1.38.0"),
    ("client-api-version", "3.5.0"),
];

/// Checks that each kind of client gets the error with which it tries another node.
async fn assert_rejects_clients(fixture: &Fixture) {
    let catching_up = "quorate: this node is catching up, try again or use another one";
    // The clients are etcd's Go client, another gRPC client, and an earlier release of Quorate's
    // client, which sends neither header.
    for (headers, message, reason) in [
        (&GO_CLIENT[..], "there is no connection available", None),
        (&GO_CLIENT[..1], catching_up, None),
        (&[], "etcdserver: no leader", Some(catching_up)),
    ] {
        let response = fixture.put(headers).await;
        let status = tonic::Status::from_header_map(&response).unwrap();
        assert_eq!(
            (status.code(), status.message()),
            (tonic::Code::Unavailable, message)
        );
        let actual_reason = response.get("quorate-reason");
        assert_eq!(actual_reason.map(|reason| reason.to_str().unwrap()), reason);
    }

    let rest_response = fixture
        .cluster
        .send(LAGGING_NODE, Request::put("/v1/kv/a"), b"")
        .await;
    let rest_response: Value = serde_json::from_str(&read_body(rest_response).await).unwrap();
    assert_eq!(
        (&rest_response["error"], &rest_response["outcome"]),
        (&"catching_up".into(), &"not executed".into())
    );
    assert_eq!(fixture.nodes[0].get("a").await, None);

    let watch = fixture.watch().await;
    assert_eq!(watch.status(), StatusCode::OK, "EventSource would give up");
    assert!(read_body(watch).await.contains("catching_up"));
}

async fn assert_serves_status_endpoints(cluster: &TestCluster) {
    let status = cluster
        .send(LAGGING_NODE, Request::post("/v3/maintenance/status"), b"")
        .await;
    assert_eq!(status.status(), StatusCode::OK);

    for (path, expected) in [
        ("/livez", 200),
        ("/health?serializable=true", 200),
        ("/metrics", 200),
        ("/v1/cluster", 200),
        ("/console/", 200),
        ("/readyz", 503),
    ] {
        let response = cluster.send(LAGGING_NODE, Request::get(path), b"").await;
        assert_eq!(response.status(), expected, "{path}");
    }
}

#[test]
fn catching_up_node_rejects_clients_but_serves_status_endpoints() {
    simulate(async |world| {
        let mut fixture = Fixture::start(world).await;
        fixture.blocked.send_replace(BlockedCalls::All);
        fixture.nodes.pop().unwrap().stop().await;
        fixture.nodes[0].put("missed", "1").await;
        fixture
            .nodes
            .push(fixture.cluster.start(LAGGING_NODE).await);

        // Without a leader, the node lists the members that it remembers.
        let mut client = ClusterClient::new(fixture.cluster.client(LAGGING_NODE));
        let listed = client.member_list(MemberListRequest::default()).await;
        assert_eq!(listed.unwrap().into_inner().members.len(), 3);

        // With heartbeats, the node knows its leader but cannot catch up.
        fixture.blocked.send_replace(BlockedCalls::AllButHeartbeats);
        fixture
            .cluster
            .wait_for_body(LAGGING_NODE, "/readyz/leader", |text| text == "ok\n")
            .await;
        assert_rejects_clients(&fixture).await;
        assert_serves_status_endpoints(&fixture.cluster).await;

        fixture.blocked.send_replace(BlockedCalls::Nothing);
        fixture
            .cluster
            .wait_for_body(LAGGING_NODE, "/readyz", |text| text == "ok\n")
            .await;
        // Only an error has its status in the headers. A success has it in the trailers.
        assert_eq!(fixture.put(&GO_CLIENT).await.get("grpc-status"), None);
        assert_eq!(fixture.nodes[0].get("a").await.unwrap(), "");
        fixture.stop().await;
    });
}

#[test]
fn stalled_voter_lowers_failure_tolerance_and_is_replaced() {
    simulate(async |world| {
        let mut fixture = Fixture::start(world).await;
        assert_eq!(
            fixture
                .wait_for_health(MemberHealth::Healthy)
                .await
                .failure_tolerance,
            1
        );

        fixture.cluster.machine(LAGGING_NODE).set_log_full(true);
        fixture.nodes[0].put("a", "1").await;
        let report = fixture.wait_for_health(MemberHealth::Stalled).await;
        assert_eq!((report.healthy, report.failure_tolerance), (false, 0));

        let summary = "2 of 3 voters make progress: cannot lose another node";
        let status = fixture
            .cluster
            .wait_for_body(1, "/v1/cluster", |text| text.contains(summary))
            .await;
        assert!(
            status.contains("n2 is not ready: the disk has been full"),
            "{status}"
        );
        // The full disk explains the stall, so the stall is not reported separately.
        assert!(!status.contains("member-stalled"), "{status}");

        fixture.nodes.push(fixture.cluster.start(3).await);
        wait_until("n3 has replaced n2", || {
            let members = fixture.nodes[0].node.members();
            members.len() == 3
                && members
                    .iter()
                    .any(|member| member.name == "n3" && !member.is_learner)
        })
        .await;
        fixture.stop().await;
    });
}

#[test]
fn a_member_whose_disk_hangs_renews_leases_and_ends_its_watches() {
    simulate(async |world| {
        let fixture = Fixture::start(world).await;
        let grant = Request::post("/v3/lease/grant");
        let granted = fixture
            .cluster
            .send(LAGGING_NODE, grant, br#"{"ID": 7, "TTL": 600}"#)
            .await;
        assert_eq!(granted.status(), StatusCode::OK);
        let events = fixture.watch().await;

        fixture.cluster.machine(LAGGING_NODE).set_log_full(true);
        // A follower applies committed entries from memory, until too many requests of the leader
        // are unanswered.
        let keep_writing = async {
            loop {
                fixture.nodes[0].put("other", "1").await;
                sleep(POLL_INTERVAL * 5).await;
            }
        };
        tokio::select! {
            ended = timeout(STEP_TIMEOUT, read_body(events)) => ended.expect("the watch ends"),
            never = keep_writing => never,
        };
        // The stalled member still renews the lease that was granted above.
        assert_eq!(
            fixture.nodes[LAGGING_NODE].node.renew_lease(7).await,
            Ok(600)
        );

        // A new watch is rejected with a comment in the event stream, so that a browser retries.
        let rejected = fixture.watch().await;
        assert_eq!(rejected.status(), StatusCode::OK);
        let event = read_body(rejected).await;
        let data = event.strip_prefix("retry: 1000\n: ");
        let error: Value = serde_json::from_str(data.expect(&event)).unwrap();
        assert_eq!(error["outcome"], "not executed");
        fixture.stop().await;
    });
}

#[test]
fn a_stalled_member_sends_progress_only_to_the_watches_that_it_has_served() {
    simulate(async |world| {
        let fixture = Fixture::start(world).await;
        let create_request = br#"{"create_request": {"key": "YQ=="}}"#;
        let established_watch = fixture
            .cluster
            .send(LAGGING_NODE, resumable_watch_request(), create_request)
            .await;

        fixture.cluster.machine(LAGGING_NODE).set_log_full(true);
        let keep_writing = async {
            loop {
                fixture.nodes[0].put("other", "1").await;
                sleep(POLL_INTERVAL * 5).await;
            }
        };
        let responses = tokio::select! {
            ended = timeout(STEP_TIMEOUT, read_body(established_watch)) => ended.expect("the watch ends"),
            never = keep_writing => never,
        };
        // The watch that was open before the stall gets a progress notification before it ends.
        assert_eq!(count_progress_notifications(&responses), 1, "{responses}");

        // A watch that is opened during the stall gets none. Its stream can end before the node has
        // read the request, so one attempt would prove little.
        for _ in 0..10 {
            let reopened = fixture
                .cluster
                .send(LAGGING_NODE, resumable_watch_request(), create_request)
                .await;
            let responses = read_body(reopened).await;
            assert_eq!(count_progress_notifications(&responses), 0, "{responses}");
        }
        fixture.stop().await;
    });
}

/// A request for a watch from Quorate's client, which resumes watches after an error.
fn resumable_watch_request() -> http::request::Builder {
    Request::post("/v3/watch").header("quorate-client", "test")
}

#[test]
fn a_stalled_member_holds_the_watches_of_clients_that_would_not_resume_them() {
    simulate(async |world| {
        let fixture = Fixture::start(world).await;
        let create_request = br#"{"create_request": {"key": "YQ=="}}"#;
        let resumable_watch = fixture
            .cluster
            .send(LAGGING_NODE, resumable_watch_request(), create_request)
            .await;
        let non_resumable_watch = fixture
            .cluster
            .send(LAGGING_NODE, Request::post("/v3/watch"), create_request)
            .await;

        fixture.cluster.machine(LAGGING_NODE).set_log_full(true);
        let keep_writing = async {
            // The log stalls only once it has used the space that it has already allocated.
            for _ in 0..100 {
                fixture.nodes[0].put("other", "1").await;
                sleep(POLL_INTERVAL * 5).await;
            }
            loop {
                fixture.nodes[0].put("other", "1").await;
                sleep(Duration::from_secs(1)).await;
            }
        };
        // The resumable watch must end, and the other must stay open. It is observed for only 50 s,
        // because after about a minute a snapshot lets the member catch up.
        let observe = async {
            timeout(STEP_TIMEOUT, read_body(resumable_watch))
                .await
                .expect("this watch ends");
            timeout(Duration::from_secs(50), read_body(non_resumable_watch)).await
        };
        let ended = tokio::select! {
            ended = observe => ended,
            never = keep_writing => never,
        };

        assert!(ended.is_err(), "{ended:?}");
        fixture.stop().await;
    });
}

/// The number of progress notifications among the gateway's responses to an idle watch.
fn count_progress_notifications(responses: &str) -> usize {
    responses
        .lines()
        .filter(|line| line.contains("\"result\"") && !line.contains("\"created\""))
        .count()
}
