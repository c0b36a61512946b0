//! Guards deny by default. These tests send a request to every HTTP route in the node's OpenAPI
//! document and to every gRPC method, and compare those that pass a guard with its exceptions.
//! They also check that nodes with empty disks create a cluster only when they are told to.

use std::{collections::BTreeSet, fs};

use bytes::Bytes;
use futures::future::join_all;
use kv_proto::Method;
use quorate_harness::{
    Cluster, DEADLINE, Execute, Finished, Launcher, client_command, eventually, http_client,
    http_client_with_timeout,
};
use reqwest::StatusCode;
use serde_json::Value;
use tokio::net::TcpStream;

/// A gRPC frame with an empty message.
const EMPTY_FRAME: &[u8] = &[0; 5];
const GRPC_UNAVAILABLE: &str = "14";

fn run(cluster: &Cluster, line: &str) -> Finished {
    tokio::task::block_in_place(|| client_command(&cluster.endpoints(), line).run())
}

async fn run_eventually(cluster: &Cluster, line: &str) -> String {
    eventually(line, || async { run(cluster, line).into_result() }).await
}

/// A body for the routes that need one before they consider the caller.
fn body_for(path: &str) -> &'static str {
    match path {
        "/v3/watch" => r#"{"create_request": {"key": "YQ=="}}"#,
        "/v3/kv/range" | "/v3/kv/put" | "/v3/kv/deleterange" => r#"{"key": "YQ=="}"#,
        _ => "",
    }
}

/// The routes, such as `GET /v1/cluster`, whose status meets the condition.
async fn routes_with_status(
    address: &str,
    headers: &[(&str, &str)],
    condition: impl Fn(StatusCode) -> bool,
) -> BTreeSet<String> {
    let http = http_client_with_timeout(DEADLINE);
    let document = http.get(format!("http://{address}/openapi.json")).send();
    let document: Value = document.await.unwrap().json().await.unwrap();

    let mut requests = Vec::new();
    for (path, operations) in document["paths"].as_object().unwrap() {
        let segments = path.split('/');
        let segments = segments.map(|part| if part.starts_with('{') { "1" } else { part });
        let url = format!("http://{address}{}", Vec::from_iter(segments).join("/"));

        let keys = operations.as_object().unwrap().keys();
        for verb in keys.filter(|key| *key != "parameters") {
            let verb = verb.to_uppercase();
            // With this header, the node rejects a request instead of holding it.
            let mut request = http.request(verb.parse().unwrap(), &url);
            request = request
                .header("quorate-client", "test")
                .body(body_for(path));
            for (name, value) in headers {
                request = request.header(*name, *value);
            }
            requests.push(async move {
                let status = request.send().await.unwrap().status();
                (format!("{verb} {path}"), status)
            });
        }
    }
    assert!(requests.len() > Method::ALL.len(), "routes are missing");

    let responses = join_all(requests).await.into_iter();
    responses
        .filter(|(_, status)| condition(*status))
        .map(|(route, _)| route)
        .collect()
}

/// The names of the gRPC methods whose error code meets the condition. It is `None` if the response
/// does not begin with an error.
async fn methods_with_code(
    address: &str,
    condition: impl Fn(Option<&str>) -> bool,
) -> BTreeSet<String> {
    let stream = TcpStream::connect(address).await.unwrap();
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);

    let mut names = BTreeSet::new();
    for method in Method::ALL {
        let request = http::Request::post(format!("http://{address}{}", method.path()))
            .header("content-type", "application/grpc")
            .body(());
        let mut client = client.clone().ready().await.unwrap();
        let (response, mut body) = client.send_request(request.unwrap(), false).unwrap();
        // This fails if the node has already rejected the call.
        let _ = body.send_data(Bytes::from_static(EMPTY_FRAME), true);

        let response = response.await.unwrap();
        let code = response.headers().get("grpc-status");
        if condition(code.map(|code| code.to_str().unwrap())) {
            names.insert(format!("{method:?}"));
        }
    }
    names
}

fn set_of(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(ToString::to_string).collect()
}

/// Fails until the archive has a timeline.
fn require_timeline(cluster: &Cluster, url: &str) -> Result<(), String> {
    let listing = run(cluster, &format!("archive list {url} -w json")).into_result()?;
    let has_timeline = listing.contains("\"spans\"");
    has_timeline.then_some(()).ok_or(listing)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_with_a_used_archive_only_describes_itself() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("archive")).unwrap();
    let url = format!("file://{}/archive", dir.path().display());
    let flags = [format!("--archive={url}"), "--request-timeout=2000".into()];
    let mut cluster = Launcher::new(1).flags(flags).start().await;

    // A user takes no revision, so the archive has none.
    run_eventually(&cluster, "user add root:secret").await;
    eventually("a timeline", || async { require_timeline(&cluster, &url) }).await;
    cluster.kill_all();
    cluster.wipe(0);
    cluster.nodes[0].start_or_restart();
    cluster.nodes[0]
        .wait_until_logged("its archive has data")
        .await;

    let address = cluster.members[0].address();
    let is_answered = |status| status != StatusCode::SERVICE_UNAVAILABLE;
    let mut answered = routes_with_status(address, &[], is_answered).await;
    // These answer too, but with the same status if their report is late.
    for route in ["", "/evidence", "/usage", "/standby", "/autopilot"] {
        answered.remove(&format!("GET /v1/cluster{route}"));
    }
    assert_eq!(
        answered,
        set_of(&[
            "GET /livez",
            "GET /livez/{check}",
            "GET /metrics",
            "GET /openapi.json",
            "GET /readyz/{check}",
            "GET /v1/cluster/events",
            "GET /v1/cluster/load",
            "GET /v1/cluster/revisions",
            "GET /version",
            "POST /v1/cluster/leader/{id}",
            "POST /v1/cluster/priority/{id}/{priority}",
            "POST /v3/maintenance/defragment",
            "POST /v3/maintenance/hash",
            "POST /v3/maintenance/hashkv",
            "POST /v3/maintenance/status",
            "POST /v3/maintenance/transfer-leadership",
        ])
    );
    assert_eq!(
        methods_with_code(address, |code| code != Some(GRPC_UNAVAILABLE)).await,
        set_of(&["Defragment", "Hash", "HashKV", "MoveLeader", "Status"])
    );

    let backup = dir.path().join("backup.db");
    let save = run(
        &cluster,
        &format!("snapshot save {} --allow-stale", backup.display()),
    );
    assert!(!save.status.success() && !backup.exists(), "{save:?}");
    expect_unready(address, "its archive has data").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_clients_and_other_sites_reach_only_public_routes() {
    let cluster = Launcher::new(1).start().await;
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        run_eventually(&cluster, line).await;
    }
    let address = cluster.members[0].address();

    assert_eq!(
        routes_with_status(address, &[], |status| status.is_success()).await,
        set_of(&[
            "GET /health",
            "GET /livez",
            "GET /metrics",
            "GET /openapi.json",
            "GET /readyz",
            "GET /version",
            "POST /v3/auth/status",
            // Each watch in the stream is checked.
            "POST /v3/watch",
        ])
    );
    assert_eq!(
        methods_with_code(address, |code| code.is_none()).await,
        set_of(&["AuthStatus", "Watch"])
    );

    let other_site = [("origin", "http://other.example")];
    let is_admitted = |status| status != StatusCode::FORBIDDEN;
    assert_eq!(
        routes_with_status(address, &other_site, is_admitted).await,
        set_of(&[])
    );
}

/// Starts the nodes, and waits until each asks for a restore or a new cluster.
async fn start_and_expect_waiting(cluster: &mut Cluster) {
    for (node, member) in cluster.nodes.iter_mut().zip(&cluster.members) {
        node.start_or_restart();
        expect_unready(member.address(), "restore a backup").await;
    }
}

async fn expect_unready(address: &str, reason: &str) {
    let http = http_client();
    eventually(reason, || async {
        let response = http.get(format!("http://{address}/readyz")).send().await;
        let response = response.map_err(|error| error.to_string())?;
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        let text = response.text().await.unwrap();
        text.contains(reason).then_some(()).ok_or(text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_on_one_node_creates_one_cluster() {
    let mut cluster = Launcher::new(3).joining(3).prepare();
    for node in &mut cluster.nodes {
        let arguments = &mut node.program().arguments;
        arguments.retain(|argument| !argument.starts_with("--bootstrap-expect"));
    }
    start_and_expect_waiting(&mut cluster).await;

    let file = cluster.members[1].data_dir.join("bootstrap-expect");
    fs::write(&file, "many").unwrap();
    expect_unready(cluster.members[1].address(), "a number from 1 to 7").await;
    fs::write(&file, "3\n").unwrap();
    for node in &cluster.nodes {
        node.wait_until_logged("ready for clients").await;
        assert!(node.log().contains("all initial members agree"));
    }
    assert!(!file.exists());

    cluster.kill_all();
    for index in 0..cluster.nodes.len() {
        cluster.wipe(index);
    }
    start_and_expect_waiting(&mut cluster).await;
}
