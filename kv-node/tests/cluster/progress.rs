//! Members that hear the leader but store nothing: what their clients get, and what the leader says about them.

use std::sync::Arc;

use http_body_util::Full;
use hyper::{HeaderMap, Request, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kv_node::internals::{Dial, MemberHealth, Report, dial};
use kv_proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
use kv_wal::{Wal, sim::SimDisk};
use reqwest::StatusCode;
use serde_json::Value;
use tokio::{net::TcpStream, sync::watch};
use tower::{ServiceExt, util::BoxCloneSyncService};

use super::{switches::port, *};

/// Which new calls to a node are held back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Held {
    Nothing,
    AllButHeartbeats,
    All,
}

/// Connects to peers, and holds back calls to the one with this port.
fn holding(port: u16, held: watch::Receiver<Held>) -> Dial {
    Arc::new(move |endpoint, connector| {
        let (is_target, held) = (endpoint.uri().port_u16() == Some(port), held.clone());
        let transport = dial(endpoint, connector);
        BoxCloneSyncService::new(tower::service_fn(move |request: Request<tonic::body::Body>| {
            let (transport, mut held) = (transport.clone(), held.clone());
            let is_heartbeat = request.headers().contains_key("quorate-heartbeats");
            let passes = move |held: &Held| {
                !is_target || *held == Held::Nothing || (is_heartbeat && *held == Held::AllButHeartbeats)
            };
            async move {
                // The sender is only gone at the end of the test.
                let _ = held.wait_for(passes).await;
                transport.oneshot(request).await
            }
        }))
    })
}

/// Three nodes. The log of the last one is on a disk that can be full, and it does not lead.
struct Three {
    nodes: Vec<Up>,
    disk: SimDisk,
    held: watch::Sender<Held>,
    launcher: Launcher,
}

impl Three {
    async fn start() -> Three {
        let launcher = Launcher::new(4).joining(3).with_settings(|_, settings| {
            settings.autopilot.reap_after = Some(Duration::from_secs(3));
            settings.election_timeout_ms = 1000;
            settings.limits.request_timeout = Duration::from_secs(2);
        });
        let mut three = Three {
            nodes: Vec::new(),
            disk: SimDisk::new(),
            held: watch::Sender::new(Held::Nothing),
            launcher,
        };
        three.nodes = futures::future::join_all((0..3).map(|i| three.start_node(i))).await;
        for i in 0..3 {
            three.until_ready(i).await;
        }
        let first = three.nodes[0].node.identity().member_id;
        while three.nodes[2].leads() {
            let deadline = Instant::now() + Duration::from_secs(1);
            three.nodes[2].node.transfer_leader(first, deadline).await;
        }
        three
    }

    async fn start_node(&self, i: usize) -> Up {
        let mut env = Env {
            dial: holding(port(&self.launcher.machines[2]), self.held.subscribe()),
            ..Env::real()
        };
        if i == 2 {
            let disk = self.disk.mount();
            env.log = Arc::new(move |_, options| {
                let options = kv_wal::Options {
                    segment_bytes: 64 << 10,
                    max_record_bytes: 16 << 10,
                    ..options
                };
                Ok(Wal::open(disk.clone(), options)?)
            });
        }
        start_in(env, self.launcher.settings(i)).await
    }

    fn url(&self, i: usize, path: &str) -> String {
        format!("http://{}{path}", self.launcher.machines[i].client)
    }

    /// Waits until the response of a node to a GET satisfies `is_wanted`.
    async fn until_says(&self, i: usize, path: &str, is_wanted: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + DEADLINE;
        loop {
            let response = reqwest::get(self.url(i, path)).await.unwrap();
            let text = response.text().await.unwrap();
            if is_wanted(&text) {
                return text;
            }
            assert!(Instant::now() < deadline, "{path}: {text}");
            tokio::time::sleep(common::POLL * 10).await;
        }
    }

    async fn until_ready(&self, i: usize) {
        self.until_says(i, "/readyz", |text| text == "ok\n").await;
    }

    /// Waits until the last node has this health, and returns the report.
    async fn until_health(&self, wanted: MemberHealth) -> Report {
        let has_it = |text: &str| {
            let members = serde_json::from_str(text).map_or(Vec::new(), |report: Report| report.members);
            members
                .iter()
                .any(|member| member.name == "n2" && member.health == wanted)
        };
        serde_json::from_str(&self.until_says(0, "/v1/cluster/autopilot", has_it).await).unwrap()
    }

    async fn stop(self) {
        self.disk.refuse_writes(false);
        futures::future::join_all(self.nodes.into_iter().map(Up::stop)).await;
    }
}

/// Puts the key `a` over gRPC, with exactly these headers. Returns the headers of the response.
async fn put(machine: &Machine, headers: &[(&str, &str)]) -> HeaderMap {
    let stream = TokioIo::new(TcpStream::connect(&machine.client).await.unwrap());
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    let request = Request::post(format!("http://{}/etcdserverpb.KV/Put", machine.client));
    let request = [("content-type", "application/grpc")]
        .iter()
        .chain(headers)
        .fold(request, |request, (name, value)| request.header(*name, *value));
    let request = request.body(Full::new(Bytes::from_static(b"\0\0\0\0\x03\x0a\x01a")));
    let response = sender.send_request(request.unwrap()).await.unwrap();
    response.headers().clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_catching_up_turns_clients_away_but_tells_its_state() {
    let mut three = Three::start().await;
    three.held.send_replace(Held::All);
    three.nodes.pop().unwrap().stop().await;
    three.nodes[0].put("missed", "1").await;
    three.nodes.push(three.start_node(2).await);

    // Without a leader, it lists the members that it remembers.
    let mut cluster = ClusterClient::connect(three.url(2, "")).await.unwrap();
    let listed = cluster.member_list(MemberListRequest::default()).await;
    assert_eq!(listed.unwrap().into_inner().members.len(), 3);

    three.held.send_replace(Held::AllButHeartbeats);
    three.until_says(2, "/readyz/leader", |text| text == "ok\n").await;
    let catching_up = "quorate: this node is catching up, try again or use another one";
    let go = [("user-agent", "grpc-go/1.38.0"), ("client-api-version", "3.5.0")];
    for (headers, message, reason) in [
        (&go[..], "there is no connection available", None),
        (&go[..1], catching_up, None),
        (&[], "etcdserver: no leader", Some(catching_up)),
    ] {
        let response = put(&three.launcher.machines[2], headers).await;
        let status = tonic::Status::from_header_map(&response).unwrap();
        assert_eq!(
            (status.code(), status.message()),
            (tonic::Code::Unavailable, message)
        );
        let given = response.get("quorate-reason");
        assert_eq!(given.map(|reason| reason.to_str().unwrap()), reason);
    }
    let http = reqwest::Client::new();
    let rest = http.put(three.url(2, "/v1/kv/a")).send().await.unwrap();
    let rest: Value = rest.json().await.unwrap();
    assert_eq!(
        (&rest["error"], &rest["outcome"]),
        (&"catching_up".into(), &"not executed".into())
    );
    assert_eq!(three.nodes[0].get("a").await, None);
    let watch = http.get(three.url(2, "/v1/kv/a?watch"));
    let watch = watch.header("accept", "text/event-stream").send().await.unwrap();
    assert_eq!(watch.status(), StatusCode::OK, "EventSource would give up");
    assert!(watch.text().await.unwrap().contains("catching_up"));

    let status = http.post(three.url(2, "/v3/maintenance/status")).send().await;
    assert_eq!(status.unwrap().status(), StatusCode::OK);
    for (path, expected) in [
        ("/livez", 200),
        ("/health?serializable=true", 200),
        ("/metrics", 200),
        ("/v1/cluster", 200),
        ("/console/", 200),
        ("/readyz", 503),
    ] {
        let response = http.get(three.url(2, path)).send().await.unwrap();
        assert_eq!(response.status(), expected, "{path}");
    }

    three.held.send_replace(Held::Nothing);
    three.until_ready(2).await;
    assert_eq!(
        put(&three.launcher.machines[2], &go).await.get("grpc-status"),
        None
    );
    assert_eq!(three.nodes[0].get("a").await.unwrap(), "");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_list_of_members_has_the_urls_of_the_node_that_makes_it() {
    let root = tempfile::tempdir().unwrap();
    let machines = machines(root.path(), 4);
    let start_and_list = async |i: usize| {
        let mut config = machines[i].config(&format!("n{i}"), dynamic(&machines, 3));
        (config.limits.request_timeout, config.election_timeout_ms) = (DEADLINE, 2000);
        let (up, url) = (start(config).await, format!("http://{}", machines[i].client));
        let mut cluster = ClusterClient::connect(url.clone()).await.unwrap();
        let listed = cluster.member_list(MemberListRequest::default()).await;
        let members = listed.unwrap().into_inner().members;
        assert!(
            members.iter().any(|member| member.client_ur_ls == [url.clone()]),
            "{members:?}"
        );
        up
    };
    let mut nodes = futures::future::join_all((0..3).map(&start_and_list)).await;
    nodes.push(start_and_list(3).await);
    futures::future::join_all(nodes.into_iter().map(Up::stop)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_voter_that_lacks_one_entry_for_good_does_not_count_and_is_replaced() {
    let mut three = Three::start().await;
    assert_eq!(
        three.until_health(MemberHealth::Healthy).await.failure_tolerance,
        1
    );
    three.disk.refuse_writes(true);
    three.nodes[0].put("a", "1").await;
    let report = three.until_health(MemberHealth::Stalled).await;
    assert_eq!((report.healthy, report.failure_tolerance), (false, 0));
    let summary = "2 of 3 voters make progress: cannot lose another node";
    let shown = three
        .until_says(1, "/v1/cluster", |text| text.contains(summary))
        .await;
    assert!(
        shown.contains("n2 is not ready: the disk has been full"),
        "{shown}"
    );
    assert!(!shown.contains("member-stalled"), "{shown}");

    three.nodes.push(three.start_node(3).await);
    until("n3 has replaced n2", || {
        let members = three.nodes[0].node.members();
        members.len() == 3
            && members
                .iter()
                .any(|member| member.name == "n3" && !member.is_learner)
    })
    .await;
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_hangs_renews_leases_and_ends_its_watches() {
    let three = Three::start().await;
    let http = reqwest::Client::new();
    let grant = http.post(three.url(2, "/v3/lease/grant"));
    let granted = grant.body(r#"{"ID": 7, "TTL": 600}"#).send().await.unwrap();
    assert_eq!(granted.status(), StatusCode::OK);
    let watch = || {
        let request = http.get(three.url(2, "/v1/kv/a?watch"));
        request.header("accept", "text/event-stream").send()
    };
    let events = watch().await.unwrap();

    three.disk.refuse_writes(true);
    // A follower applies committed entries from memory, until too many requests of the leader are unanswered.
    let write = async {
        loop {
            three.nodes[0].put("other", "1").await;
            tokio::time::sleep(common::POLL).await;
        }
    };
    tokio::select! {
        ended = tokio::time::timeout(DEADLINE, events.text()) => ended.expect("the watch ends").unwrap(),
        never = write => never,
    };
    assert_eq!(three.nodes[2].node.renew_lease(7).await, Ok(600));

    let refused = watch().await.unwrap();
    assert_eq!(refused.status(), StatusCode::OK);
    let event = refused.text().await.unwrap();
    let data = event.strip_prefix("retry: 1000\n: ");
    let error: Value = serde_json::from_str(data.expect(&event)).unwrap();
    assert_eq!(error["outcome"], "not executed");
    three.stop().await;
}
