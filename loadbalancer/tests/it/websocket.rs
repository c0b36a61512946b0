//! WebSockets, byte by byte.

use std::sync::Arc;

use loadbalancer::{AccessLog, Format, Kind};
use tokio::io::AsyncWriteExt;

use crate::connections::{Stage, Wire};
use crate::support::*;

pub(crate) const HANDSHAKE: &str = "GET /chat HTTP/1.1|host: a|connection: keep-alive, Upgrade|upgrade: WebSocket|sec-websocket-key: k||";
const ACCEPTED: &str = "HTTP/1.1 101 Switching Protocols|connection: upgrade|upgrade: websocket|sec-websocket-accept: a||";

/// The ends of the client and of the backend.
async fn open(stage: &mut Stage) -> (Wire, Wire) {
    let (mut client, mut backend) = stage.request(HANDSHAKE).await;
    backend.until("||").await;
    backend.send(ACCEPTED).await;
    assert!(client.until("||").await.starts_with("HTTP/1.1 101 "));
    (client, backend)
}

async fn talk(client: &mut Wire, backend: &mut Wire) {
    client.send("ping").await;
    assert_eq!(backend.until("ping").await, "ping");
    backend.send("pong").await;
    assert_eq!(client.until("pong").await, "pong");
}

async fn until_in_flight(stage: &Stage, count: usize) {
    stage
        .rig
        .until(Kind::Web, "in flight", |pool| {
            pool.backends[0].in_flight == count
        })
        .await;
}

#[tokio::test]
async fn bytes_may_follow_the_handshake_at_once() {
    let mut stage = Stage::new().await;
    let (mut client, mut backend) = stage.request(&format!("{HANDSHAKE}early")).await;
    let request = backend.until("||").await;
    backend.send(&format!("{ACCEPTED}welcome")).await;
    let response = client.until("||").await;
    for head in [&request, &response] {
        let expected = [
            "|connection: Upgrade|",
            "|upgrade: websocket|",
            "|sec-websocket-",
        ];
        assert!(
            expected.iter().all(|header| head.contains(header)),
            "{head}"
        );
    }
    assert_eq!(backend.until("early").await, "early");
    assert_eq!(client.until("welcome").await, "welcome");
    talk(&mut client, &mut backend).await;
}

#[tokio::test]
async fn either_side_can_finish_after_the_other_has_closed() {
    let mut stage = Stage::new().await;
    for client_begins in [true, false] {
        let (client, backend) = open(&mut stage).await;
        let (mut first, mut second) = if client_begins {
            (client, backend)
        } else {
            (backend, client)
        };
        first.0.shutdown().await.unwrap();
        assert_eq!(second.until("").await, "");
        second.send("bye").await;
        drop(second);
        assert_eq!(first.until("").await, "bye");
        until_in_flight(&stage, 0).await;
    }
    assert_eq!(stage.rig.pool(Kind::Web).backends[0].errors, 0);
}

#[tokio::test]
async fn a_socket_counts_as_a_request_and_is_logged_when_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("access.log");
    let mut config = config();
    config.limits.in_flight_max = 2;
    config.access_log = Some(Arc::new(AccessLog::open(&file, Format::Combined).unwrap()));
    let mut stage = Stage::with(config).await;
    let logged = async |stage: &Stage, status: &str| {
        let has_line = |_: &_| std::fs::read_to_string(&file).unwrap().contains(status);
        stage.rig.until(Kind::Web, status, has_line).await;
    };
    let (mut client, mut backend) = open(&mut stage).await;
    talk(&mut client, &mut backend).await;
    assert_eq!(stage.rig.pool(Kind::Web).backends[0].in_flight, 1);
    assert_eq!(
        stage.client(HANDSHAKE).await.until("|").await,
        "HTTP/1.1 429 Too Many Requests|"
    );
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "");
    drop((client, backend));
    until_in_flight(&stage, 0).await;
    logged(&stage, "\"GET /chat HTTP/1.1\" 101 ").await;
}

#[tokio::test]
async fn after_a_refusal_the_client_stays_behind_the_balancer() {
    let mut stage = Stage::new().await;
    let (mut client, mut backend) = stage
        .request(&format!("{HANDSHAKE}GET /next HTTP/1.1|host: a||"))
        .await;
    backend.until("||").await;
    backend
        .send("HTTP/1.1 403 Forbidden|content-length: 2||no")
        .await;
    assert!(client.until("||no").await.starts_with("HTTP/1.1 403 "));
    assert_eq!(backend.until("").await, "");
    let next = stage.accept().await.until("||").await;
    assert!(
        next.starts_with("GET /next ") && next.contains("x-forwarded-for"),
        "{next}"
    );
}

#[tokio::test]
async fn no_other_protocol_is_offered_or_accepted() {
    for (request, is_offered) in [
        (
            "GET / HTTP/1.1|host: a|connection: upgrade, http2-settings|upgrade: h2c|http2-settings: AA||",
            false,
        ),
        (
            "GET / HTTP/1.1|host: a|connection: upgrade|upgrade: h2c, websocket||",
            true,
        ),
        (
            "POST / HTTP/1.1|host: a|connection: upgrade|upgrade: websocket||",
            false,
        ),
    ] {
        let mut stage = Stage::new().await;
        let (mut client, mut backend) = stage.request(request).await;
        let head = backend.until("||").await;
        assert!(
            !head.contains("h2c") && !head.contains("http2-settings"),
            "{head}"
        );
        assert_eq!(head.contains("upgrade: websocket"), is_offered, "{head}");
        backend
            .send("HTTP/1.1 101 Switching Protocols|connection: upgrade|upgrade: h2c||")
            .await;
        assert_eq!(client.until("|").await, "HTTP/1.1 502 Bad Gateway|");
    }
}

#[tokio::test]
async fn a_balancer_that_stops_waits_for_open_sockets() {
    let mut stage = Stage::new().await;
    let (mut client, mut backend) = open(&mut stage).await;
    let mut idle = stage.client("CONNECT a:1 HTTP/1.1||").await;
    idle.until("}").await;
    let stopping = tokio::spawn(stage.rig.balancer.shutdown());
    idle.until("").await;
    talk(&mut client, &mut backend).await;
    assert!(!stopping.is_finished());
    drop((client, backend));
    assert!(stopping.await.unwrap());
}

#[tokio::test]
async fn a_socket_ends_when_its_node_freezes() {
    let node = TestBackend::start(|mut request| async move {
        if request.uri().path() != "/chat" {
            return grpc_ok("");
        }
        let upgraded = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let _open = upgraded.await;
            std::future::pending::<()>().await;
        });
        let response = http::Response::builder().status(101);
        let response = response
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        response.body(full("")).unwrap()
    })
    .await;
    let mut config = config();
    config.check.timeout = std::time::Duration::from_millis(500);
    let rig = Rig::start(config).await;
    rig.names.set("nodes", [node.addr]);
    rig.until_usable(Kind::Node, 1).await;
    let mut client = Wire(
        tokio::net::TcpStream::connect(rig.addr(Kind::Node))
            .await
            .unwrap(),
    );
    client.send(HANDSHAKE).await;
    assert!(client.until("||").await.starts_with("HTTP/1.1 101 "));
    node.ready
        .store(SILENT, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(client.until("").await, "");
}
