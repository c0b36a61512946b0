//! WebSockets, byte by byte.
//!
//! In messages, `|` stands for CRLF.

use std::sync::Arc;

use loadbalancer::{AccessLog, Format, Kind};
use tokio::io::AsyncWriteExt;

use crate::connections::{RawConnection, ScriptedBackend};
use crate::support::*;

pub(crate) const HANDSHAKE: &str = "GET /chat HTTP/1.1|host: a|connection: keep-alive, Upgrade|upgrade: WebSocket|sec-websocket-key: k||";
const HANDSHAKE_RESPONSE: &str = "HTTP/1.1 101 Switching Protocols|connection: upgrade|upgrade: websocket|sec-websocket-accept: a||";

/// Completes a handshake through the balancer. Returns the client's connection and the backend's.
async fn open_websocket(scripted: &mut ScriptedBackend) -> (RawConnection, RawConnection) {
    let (mut client, mut backend) = scripted.send_and_accept(HANDSHAKE).await;
    backend.read_until("||").await;
    backend.send(HANDSHAKE_RESPONSE).await;
    assert!(client.read_until("||").await.starts_with("HTTP/1.1 101 "));
    (client, backend)
}

async fn assert_ping_pong(client: &mut RawConnection, backend: &mut RawConnection) {
    client.send("ping").await;
    assert_eq!(backend.read_until("ping").await, "ping");
    backend.send("pong").await;
    assert_eq!(client.read_until("pong").await, "pong");
}

async fn wait_until_in_flight(scripted: &ScriptedBackend, count: usize) {
    scripted
        .fixture
        .wait_until(Kind::Web, "in flight", |pool| {
            pool.backends[0].in_flight == count
        })
        .await;
}

#[tokio::test]
async fn bytes_may_follow_the_handshake_at_once() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted.send_and_accept(&format!("{HANDSHAKE}early")).await;
    let request = backend.read_until("||").await;
    backend.send(&format!("{HANDSHAKE_RESPONSE}welcome")).await;
    let response = client.read_until("||").await;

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

    assert_eq!(backend.read_until("early").await, "early");
    assert_eq!(client.read_until("welcome").await, "welcome");
    assert_ping_pong(&mut client, &mut backend).await;
}

#[tokio::test]
async fn either_side_can_finish_after_the_other_has_closed() {
    let mut scripted = ScriptedBackend::new().await;
    for client_closes_first in [true, false] {
        let (client, backend) = open_websocket(&mut scripted).await;
        let (mut first, mut second) = if client_closes_first {
            (client, backend)
        } else {
            (backend, client)
        };

        first.stream.shutdown().await.unwrap();
        assert_eq!(second.read_until_closed().await, "");
        second.send("bye").await;
        drop(second);
        assert_eq!(first.read_until_closed().await, "bye");
        wait_until_in_flight(&scripted, 0).await;
    }

    assert_eq!(scripted.fixture.pool(Kind::Web).backends[0].errors, 0);
}

#[tokio::test]
async fn a_socket_counts_as_a_request_and_is_logged_when_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("access.log");
    let mut settings = test_settings();
    // A client gets at most half of this, so its second socket is rejected.
    settings.limits.in_flight_max = 2;
    settings.access_log = Some(Arc::new(AccessLog::open(&file, Format::Combined).unwrap()));
    let mut scripted = ScriptedBackend::with_settings(settings).await;

    let (mut client, mut backend) = open_websocket(&mut scripted).await;
    assert_ping_pong(&mut client, &mut backend).await;
    assert_eq!(scripted.fixture.pool(Kind::Web).backends[0].in_flight, 1);
    assert_eq!(
        scripted
            .connect_and_send(HANDSHAKE)
            .await
            .read_until("|")
            .await,
        "HTTP/1.1 429 Too Many Requests|"
    );
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "");

    drop((client, backend));
    wait_until_in_flight(&scripted, 0).await;
    let log_entry = "\"GET /chat HTTP/1.1\" 101 ";
    scripted
        .fixture
        .wait_until(Kind::Web, log_entry, |_| {
            std::fs::read_to_string(&file).unwrap().contains(log_entry)
        })
        .await;
}

#[tokio::test]
async fn rejected_upgrade_opens_no_tunnel() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = scripted
        .send_and_accept(&format!("{HANDSHAKE}GET /next HTTP/1.1|host: a||"))
        .await;

    backend.read_until("||").await;
    backend
        .send("HTTP/1.1 403 Forbidden|content-length: 2||no")
        .await;
    assert!(client.read_until("||no").await.starts_with("HTTP/1.1 403 "));
    assert_eq!(backend.read_until_closed().await, "");

    let next = scripted.accept().await.read_until("||").await;
    assert!(
        next.starts_with("GET /next ") && next.contains("x-forwarded-for"),
        "{next}"
    );
}

#[tokio::test]
async fn no_other_protocol_is_offered_or_accepted() {
    for (request, is_websocket_offered) in [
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
        let mut scripted = ScriptedBackend::new().await;
        let (mut client, mut backend) = scripted.send_and_accept(request).await;
        let head = backend.read_until("||").await;
        assert!(
            !head.contains("h2c") && !head.contains("http2-settings"),
            "{head}"
        );
        assert_eq!(
            head.contains("upgrade: websocket"),
            is_websocket_offered,
            "{head}"
        );

        backend
            .send("HTTP/1.1 101 Switching Protocols|connection: upgrade|upgrade: h2c||")
            .await;
        assert_eq!(client.read_until("|").await, "HTTP/1.1 502 Bad Gateway|");
    }
}

#[tokio::test]
async fn a_balancer_that_stops_waits_for_open_sockets() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, mut backend) = open_websocket(&mut scripted).await;
    // The balancer rejects CONNECT with a JSON error, which leaves an idle connection. The closing
    // of that connection shows that the shutdown has begun.
    let mut idle = scripted.connect_and_send("CONNECT a:1 HTTP/1.1||").await;
    idle.read_until("}").await;

    let shutdown = tokio::spawn(scripted.fixture.balancer.shutdown());
    idle.read_until_closed().await;
    assert_ping_pong(&mut client, &mut backend).await;
    assert!(!shutdown.is_finished());

    drop((client, backend));
    let all_finished = shutdown.await.unwrap();
    assert!(all_finished);
}

#[tokio::test]
async fn an_idle_socket_does_not_use_up_the_drain_timeout() {
    let mut scripted = ScriptedBackend::new().await;
    let (mut client, _backend) = open_websocket(&mut scripted).await;

    let shutdown = tokio::spawn(scripted.fixture.balancer.shutdown());
    assert_eq!(client.read_until_closed().await, "");
    assert!(shutdown.await.unwrap());
}

#[tokio::test]
async fn a_socket_ends_when_its_node_freezes() {
    let node = TestBackend::start(|mut request| async move {
        if request.uri().path() != "/chat" {
            return grpc_ok("");
        }
        let upgraded = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let _open_socket = upgraded.await;
            std::future::pending::<()>().await;
        });
        let response = http::Response::builder().status(101);
        let response = response
            .header("connection", "upgrade")
            .header("upgrade", "websocket");
        response.body(full_body("")).unwrap()
    })
    .await;

    let mut settings = test_settings();
    settings.check.timeout = std::time::Duration::from_millis(500);
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", [node.addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;

    let mut client = RawConnection::new(
        tokio::net::TcpStream::connect(fixture.addr(Kind::Node))
            .await
            .unwrap(),
    );
    client.send(HANDSHAKE).await;
    assert!(client.read_until("||").await.starts_with("HTTP/1.1 101 "));

    // The node stops answering health checks, but keeps the socket open.
    node.readyz_status
        .store(NO_RESPONSE, std::sync::atomic::Ordering::SeqCst);
    assert_eq!(client.read_until_closed().await, "");
}
