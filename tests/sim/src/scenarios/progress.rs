//! Members that hear the leader but store nothing: what their clients get, and what the leader says
//! about them.
//!
//! Methods of `TestCluster` take a node's index as their first argument. Node 2 is the one that
//! falls behind. The `AutopilotReport` is the leader's view of the members' health.

use std::{sync::Arc, time::Duration};

use http::{HeaderMap, Request, Response, StatusCode};
use kv_node::internals::{AutopilotReport, Dial, MemberHealth};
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
use crate::net::Net;

/// Which new calls to the third node are held back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockedCalls {
    Nothing,
    AllButHeartbeats,
    All,
}

/// Connects to peers with `dial`, and holds back calls to the third node.
fn blocking_dial(dial: Dial, blocked: watch::Receiver<BlockedCalls>) -> Dial {
    Arc::new(move |endpoint, connector| {
        let is_target = endpoint.uri().to_string().starts_with(&Net::peer_url(2));
        let blocked = blocked.clone();
        let transport = dial(endpoint, connector);
        BoxCloneSyncService::new(service_fn(move |request: Request<Body>| {
            let transport = transport.clone();
            let mut blocked = blocked.clone();
            let is_heartbeat = request.headers().contains_key("quorate-heartbeats");
            async move {
                // The sender is only gone at the end of the test.
                let _ = blocked
                    .wait_for(move |calls| {
                        !is_target
                            || *calls == BlockedCalls::Nothing
                            || (is_heartbeat && *calls == BlockedCalls::AllButHeartbeats)
                    })
                    .await;
                transport.oneshot(request).await
            }
        }))
    })
}

/// Three nodes, of which the last does not lead, and a spare machine.
struct Fixture {
    cluster: TestCluster,
    nodes: Vec<RunningNode>,
    blocked: watch::Sender<BlockedCalls>,
}

impl Fixture {
    async fn start(world: &World) -> Fixture {
        let (blocked, receiver) = watch::channel(BlockedCalls::Nothing);
        let (machines, initial_members) = (4, 3);
        let cluster = TestCluster::with_discovery(world, machines, initial_members)
            .with_flags("--reap-after=5s --election-timeout=1000 --request-timeout=2000")
            .with_env(move |env| env.dial = blocking_dial(env.dial.clone(), receiver.clone()));

        let nodes = cluster.bootstrap().await;
        for host in 0..3 {
            cluster.wait_until_ready(host).await;
        }
        nodes[2].transfer_leadership(&nodes[0]).await;

        Fixture {
            cluster,
            nodes,
            blocked,
        }
    }

    /// Waits until the last node has this health, and returns the report.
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

    /// Puts the key `a` on the last node over gRPC, with exactly these headers. Returns the headers
    /// of the response.
    async fn put(&self, headers: &[(&str, &str)]) -> HeaderMap {
        let mut request =
            Request::post("/etcdserverpb.KV/Put").header("content-type", "application/grpc");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        // The body is a gRPC frame with a `PutRequest` that has only the key.
        let response = self
            .cluster
            .send(2, request, b"\0\0\0\0\x03\x0a\x01a")
            .await;
        response.headers().clone()
    }

    /// Watches the key `a` on the last node, as a browser does.
    async fn watch(&self) -> Response<Body> {
        let request = Request::get("/v1/kv/a?watch").header("accept", "text/event-stream");
        self.cluster.send(2, request, b"").await
    }

    async fn stop(self) {
        self.cluster.machine(2).set_log_full(false);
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

    let rest = fixture.cluster.send(2, Request::put("/v1/kv/a"), b"").await;
    let rest: Value = serde_json::from_str(&read_body(rest).await).unwrap();
    assert_eq!(
        (&rest["error"], &rest["outcome"]),
        (&"catching_up".into(), &"not executed".into())
    );
    assert_eq!(fixture.nodes[0].get("a").await, None);

    let watch = fixture.watch().await;
    assert_eq!(watch.status(), StatusCode::OK, "EventSource would give up");
    assert!(read_body(watch).await.contains("catching_up"));
}

async fn assert_serves_status_endpoints(cluster: &TestCluster) {
    let status = cluster
        .send(2, Request::post("/v3/maintenance/status"), b"")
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
        let response = cluster.send(2, Request::get(path), b"").await;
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
        fixture.nodes.push(fixture.cluster.start(2).await);

        // Without a leader, the node lists the members that it remembers.
        let mut client = ClusterClient::new(fixture.cluster.client(2));
        let listed = client.member_list(MemberListRequest::default()).await;
        assert_eq!(listed.unwrap().into_inner().members.len(), 3);

        fixture.blocked.send_replace(BlockedCalls::AllButHeartbeats);
        fixture
            .cluster
            .wait_for_body(2, "/readyz/leader", |text| text == "ok\n")
            .await;
        assert_rejects_clients(&fixture).await;
        assert_serves_status_endpoints(&fixture.cluster).await;

        fixture.blocked.send_replace(BlockedCalls::Nothing);
        fixture
            .cluster
            .wait_for_body(2, "/readyz", |text| text == "ok\n")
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

        fixture.cluster.machine(2).set_log_full(true);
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
        // The full disk explains the stall, so that gets no finding of its own.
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
            .send(2, grant, br#"{"ID": 7, "TTL": 600}"#)
            .await;
        assert_eq!(granted.status(), StatusCode::OK);
        let events = fixture.watch().await;

        fixture.cluster.machine(2).set_log_full(true);
        // A follower applies committed entries from memory, until too many requests of the leader
        // are unanswered.
        let write = async {
            loop {
                fixture.nodes[0].put("other", "1").await;
                sleep(POLL_INTERVAL * 5).await;
            }
        };
        tokio::select! {
            ended = timeout(STEP_TIMEOUT, read_body(events)) => ended.expect("the watch ends"),
            never = write => never,
        };
        assert_eq!(fixture.nodes[2].node.renew_lease(7).await, Ok(600));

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
        let create = br#"{"create_request": {"key": "YQ=="}}"#;
        let served = fixture
            .cluster
            .send(2, resumable_watch_request(), create)
            .await;

        fixture.cluster.machine(2).set_log_full(true);
        let write = async {
            loop {
                fixture.nodes[0].put("other", "1").await;
                sleep(POLL_INTERVAL * 5).await;
            }
        };
        let responses = tokio::select! {
            ended = timeout(STEP_TIMEOUT, read_body(served)) => ended.expect("the watch ends"),
            never = write => never,
        };
        assert_eq!(count_progress(&responses), 1, "{responses}");

        // A stream can end before it has read its request, so one attempt would prove little.
        for _ in 0..10 {
            let reopened = fixture
                .cluster
                .send(2, resumable_watch_request(), create)
                .await;
            let responses = read_body(reopened).await;
            assert_eq!(count_progress(&responses), 0, "{responses}");
        }
        fixture.stop().await;
    });
}

/// A watch of a client that resumes it after an error.
fn resumable_watch_request() -> http::request::Builder {
    Request::post("/v3/watch").header("quorate-client", "test")
}

#[test]
fn a_stalled_member_holds_the_watches_of_clients_that_would_not_resume_them() {
    simulate(async |world| {
        let fixture = Fixture::start(world).await;
        let create = br#"{"create_request": {"key": "YQ=="}}"#;
        let resuming = fixture
            .cluster
            .send(2, resumable_watch_request(), create)
            .await;
        let held = fixture
            .cluster
            .send(2, Request::post("/v3/watch"), create)
            .await;

        fixture.cluster.machine(2).set_log_full(true);
        let write = async {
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
        // After about a minute, a snapshot lets the member catch up, which restarts the time for
        // which it keeps such a watch open.
        let observe = async {
            timeout(STEP_TIMEOUT, read_body(resuming))
                .await
                .expect("this watch ends");
            timeout(Duration::from_secs(50), read_body(held)).await
        };
        let ended = tokio::select! {
            ended = observe => ended,
            never = write => never,
        };

        assert!(ended.is_err(), "{ended:?}");
        fixture.stop().await;
    });
}

/// The progress notifications among the gateway's responses to an idle watch.
fn count_progress(responses: &str) -> usize {
    responses
        .lines()
        .filter(|line| line.contains("\"result\"") && !line.contains("\"created\""))
        .count()
}
