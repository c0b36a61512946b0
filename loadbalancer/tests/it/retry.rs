//! Failing backends: whether requests are retried, and what the client is told.
//!
//! A `Fixture` is a running balancer. It finds its storage nodes (`Kind::Node`) by resolving the
//! name `nodes`, and its web apps (`Kind::Web`) by resolving `apps`. An echo backend responds with
//! its name and the request body. An ejected backend is avoided for a while after failures.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use http::Response;
use http_body_util::BodyExt;
use loadbalancer::{Kind, State};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::support::*;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";
const UNKNOWN_OUTCOME_MESSAGE: &str =
    "etcdserver: request timed out, possibly due to connection lost";

const READY_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
const EMPTY_SETTINGS_FRAME: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
const HEADERS_FRAME_TYPE: u8 = 1;

/// A balancer that makes only one health check, so that only requests change the state of a
/// backend.
async fn start_with_single_check(nodes: &[&TestBackend]) -> Fixture {
    start_with_ejection_time(Duration::from_secs(30), nodes).await
}

/// Like [`start_with_single_check`], with this duration for the first ejection.
async fn start_with_ejection_time(eject_base: Duration, nodes: &[&TestBackend]) -> Fixture {
    let mut settings = test_settings();
    settings.thresholds.eject_base = eject_base;
    settings.check.interval = Duration::from_secs(3600);
    let fixture = Fixture::start(settings).await;

    let addrs: Vec<_> = nodes.iter().map(|node| node.addr).collect();
    fixture.resolver.set("nodes", addrs.clone());
    fixture.resolver.set("apps", addrs);
    fixture.wait_until_usable(Kind::Node, nodes.len()).await;
    fixture.wait_until_usable(Kind::Web, nodes.len()).await;
    fixture
}

#[tokio::test]
async fn refused_connection_is_retried_on_another_backend() {
    let dead = TestBackend::echo("dead").await;
    let alive = TestBackend::echo("alive").await;
    let fixture = start_with_single_check(&[&dead, &alive]).await;
    dead.kill();

    let client = fixture.connect_http2().await;
    // Almost etcd's limit for a request, which must still fit into the buffer for retries.
    let body = Bytes::from(vec![7u8; 1_500_000]);
    for _ in 0..4 {
        let reply = client.call(PUT, body.clone()).await;
        assert_eq!(
            (reply.status.as_str(), reply.body.len()),
            (GRPC_OK, "alive:".len() + body.len())
        );
        assert!(reply.body.ends_with(&body));
    }

    let request = http::Request::post("/")
        .header("host", "a")
        .body(full_body("form"))
        .unwrap();
    assert_eq!(fixture.http1_body(Kind::Web, request).await, "alive:form");

    assert_eq!((dead.request_count(), alive.request_count()), (0, 5));
    let snapshot = fixture.backend(Kind::Node, dead.addr).unwrap();
    assert_eq!(
        (
            snapshot.requests,
            snapshot.errors,
            snapshot.retries,
            snapshot.ejections
        ),
        (1, 1, 1, 1)
    );
    assert_eq!(fixture.pool(Kind::Node).retries, 1);
}

/// A server that closes each connection once it has received a request, which leaves the outcome
/// unknown. Returns its address and its count of requests.
pub(crate) async fn start_closing_server() -> (std::net::SocketAddr, Arc<AtomicUsize>) {
    start_closing_server_with_goaway(None).await
}

/// Like [`start_closing_server`], but can answer an HTTP/2 request with a GOAWAY frame first.
pub(crate) async fn start_closing_server_with_goaway(
    go_away: Option<&'static [u8]>,
) -> (std::net::SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let requests = Arc::new(AtomicUsize::new(0));

    let counter = Arc::clone(&requests);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(close_after_request(stream, Arc::clone(&counter), go_away));
        }
    });
    (addr, requests)
}

/// Reads and counts one request, and closes the connection. Only health checks get a response.
async fn close_after_request(
    mut stream: TcpStream,
    counter: Arc<AtomicUsize>,
    go_away: Option<&'static [u8]>,
) {
    let mut first_bytes = [0u8; 3];
    while stream.peek(&mut first_bytes).await.unwrap() < 3 {}
    let is_http2 = first_bytes == *b"PRI";
    if is_http2 {
        return match go_away {
            Some(go_away) => send_goaway_after_request(stream, &counter, go_away).await,
            None => close_after_call(stream, &counter).await,
        };
    }

    let mut request = vec![0; 10_000];
    let len = stream.read(&mut request).await.unwrap();
    if request[..len].starts_with(b"GET /readyz") {
        stream.write_all(READY_RESPONSE).await.unwrap();
    } else {
        counter.fetch_add(1, SeqCst);
    }
}

/// Counts the first call of a client, and closes the connection. The balancer's own requests for
/// the member list are only refused.
async fn close_after_call(stream: TcpStream, counter: &AtomicUsize) {
    let mut connection = h2::server::handshake(stream).await.unwrap();
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        if request.uri().path() != MEMBER_LIST {
            counter.fetch_add(1, SeqCst);
            return;
        }
        respond.send_reset(h2::Reason::REFUSED_STREAM);
    }
}

async fn send_goaway_after_request(mut stream: TcpStream, counter: &AtomicUsize, go_away: &[u8]) {
    let mut preface = [0u8; 24];
    stream.read_exact(&mut preface).await.unwrap();
    stream.write_all(&EMPTY_SETTINGS_FRAME).await.unwrap();

    loop {
        let mut frame_header = [0u8; 9];
        stream.read_exact(&mut frame_header).await.unwrap();
        let [len_high, len_middle, len_low, frame_type, ..] = frame_header;
        let len = u32::from_be_bytes([0, len_high, len_middle, len_low]) as usize;
        stream.read_exact(&mut vec![0; len]).await.unwrap();
        if frame_type == HEADERS_FRAME_TYPE {
            break;
        }
    }
    counter.fetch_add(1, SeqCst);

    stream.write_all(go_away).await.unwrap();
    // Closing with unread input would reset the connection.
    let _ = stream.read_to_end(&mut Vec::new()).await;
}

/// Returns a balancer, the request count of its closing backend, and its healthy backend.
async fn start_with_closing_and_healthy_backend() -> (Fixture, Arc<AtomicUsize>, TestBackend) {
    let (addr, requests) = start_closing_server().await;
    let good = TestBackend::echo("good").await;

    let mut settings = test_settings();
    // So high that the closing backend is never ejected.
    settings.thresholds.eject_after = 1000;
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", [addr, good.addr]);
    fixture.resolver.set("apps", [addr, good.addr]);
    fixture.wait_until_usable(Kind::Node, 2).await;
    fixture.wait_until_usable(Kind::Web, 2).await;
    (fixture, requests, good)
}

#[tokio::test]
async fn a_write_whose_connection_broke_is_not_sent_twice() {
    let (fixture, requests_to_closing_backend, good) =
        start_with_closing_and_healthy_backend().await;
    let client = fixture.connect_http2().await;

    let mut unknown_outcomes = 0;
    for _ in 0..10 {
        let reply = client.call(PUT, "x").await;
        match reply.status.as_str() {
            GRPC_OK => {}
            GRPC_UNAVAILABLE => {
                assert_eq!(reply.message, UNKNOWN_OUTCOME_MESSAGE);
                unknown_outcomes += 1;
            }
            other => panic!("{other}"),
        }
    }

    assert_eq!((unknown_outcomes, good.request_count()), (5, 5));
    let counted_as_unknown = fixture.pool(Kind::Node).broken;
    assert_eq!(counted_as_unknown, 5);
    assert_eq!(requests_to_closing_backend.load(SeqCst), 5);
}

#[tokio::test]
async fn read_on_a_broken_connection_is_retried_on_another_backend() {
    let (fixture, requests_to_closing_backend, good) =
        start_with_closing_and_healthy_backend().await;
    let client = fixture.connect_http2().await;

    for _ in 0..10 {
        let reply = client.call(RANGE, "key").await;
        assert_eq!(
            (reply.status.as_str(), &reply.body[..]),
            (GRPC_OK, &b"good:key"[..])
        );
    }
    assert_eq!(good.request_count(), 10);
    assert_eq!(requests_to_closing_backend.swap(0, SeqCst), 5);

    for _ in 0..4 {
        assert_eq!(
            fixture.http1_body(Kind::Web, get_request("/")).await,
            "good:"
        );
    }
    assert_eq!(requests_to_closing_backend.load(SeqCst), 2);
}

#[tokio::test]
async fn http_clients_are_told_that_the_outcome_is_unknown() {
    let (fixture, _, good) = start_with_closing_and_healthy_backend().await;

    let mut statuses = Vec::new();
    for accept in [
        "text/html",
        "text/html",
        "application/json",
        "application/json",
    ] {
        let request = http::Request::post("/")
            .header("host", "a")
            .header("accept", accept)
            .body(full_body("form"))
            .unwrap();
        let (response, body) = fixture.send_http1(Kind::Web, request).await;
        statuses.push(response.status().as_u16());
        if response.status() == 502 {
            assert_eq!(
                body.starts_with("<!doctype html>"),
                accept == "text/html",
                "{body}"
            );
            assert!(body.contains("may have been executed"), "{body}");
        }
    }

    statuses.sort_unstable();
    assert_eq!(statuses, [200, 200, 502, 502]);
    assert_eq!(good.request_count(), 2);
}

/// The node refuses streams, as it does when it is overloaded or shutting down.
#[tokio::test]
async fn refused_stream_is_retried_with_its_body() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let refused = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&refused);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let counter = Arc::clone(&counter);
            tokio::spawn(async move {
                if try_serve_health_check(&mut stream).await {
                    return;
                }

                let mut connection = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    if request.uri().path() == PUT {
                        counter.fetch_add(1, SeqCst);
                    }
                    // Part of the body is read before the stream is refused.
                    tokio::spawn(async move {
                        request.into_body().data().await;
                        respond.send_reset(h2::Reason::REFUSED_STREAM);
                    });
                }
            });
        }
    });

    let good = TestBackend::echo("good").await;
    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("nodes", [addr, good.addr]);
    fixture.wait_until_usable(Kind::Node, 2).await;

    let client = fixture.connect_http2().await;
    let body = Bytes::from(vec![3u8; 200_000]);
    for _ in 0..6 {
        let reply = client.call(PUT, body.clone()).await;
        assert_eq!(
            (reply.status.as_str(), reply.body.len()),
            (GRPC_OK, "good:".len() + body.len()),
            "{reply:?}"
        );
    }

    assert_eq!((refused.load(SeqCst), good.request_count()), (3, 6));
    assert_eq!(
        fixture.backend(Kind::Node, addr).unwrap().errors,
        0,
        "refusing a stream is not a fault"
    );
}

#[tokio::test]
async fn without_backends_requests_are_reported_as_not_executed() {
    let fixture = Fixture::start(test_settings()).await;
    let assert_not_executed = async |text: &str| {
        let reply = fixture.connect_http2().await.call(PUT, "x").await;
        assert_eq!(
            (reply.status.as_str(), reply.message.as_str()),
            (GRPC_UNAVAILABLE, text)
        );

        let (response, body) = fixture
            .send_http1(Kind::Node, get_request("/v1/kv/a"))
            .await;
        assert_eq!(response.status(), 503);
        let json: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(
            (&json["code"], &json["outcome"], &json["error"]),
            (&14.into(), &"not_executed".into(), &text.into())
        );
    };

    // First the pool is empty, and then it has only backends that refuse connections. Both cases
    // get the same error.
    let text = "no storage node could take the request: it was not executed";
    assert_not_executed(text).await;

    fixture.resolver.set("nodes", unused_addresses());
    fixture
        .wait_until(Kind::Node, "down", |pool| {
            pool.backends.len() == 2
                && pool
                    .backends
                    .iter()
                    .all(|backend| backend.state == State::Down)
        })
        .await;
    assert_not_executed(text).await;
    let requests_while_all_down = fixture.pool(Kind::Node).all_down_picks;
    assert!(
        requests_while_all_down > 0,
        "backends that are down are tried as well"
    );
}

#[tokio::test]
async fn a_failing_backend_is_ejected_and_comes_back() {
    let is_failing = Arc::new(AtomicBool::new(true));
    let should_fail = Arc::clone(&is_failing);
    let bad = TestBackend::start(move |_| {
        let status = if should_fail.load(SeqCst) { 500 } else { 200 };
        async move {
            Response::builder()
                .status(status)
                .body(full_body("bad"))
                .unwrap()
        }
    })
    .await;
    let good = TestBackend::echo("good").await;

    let mut settings = test_settings();
    settings.check.interval = Duration::from_secs(3600);
    settings.thresholds.eject_base = Duration::from_secs(30);
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("apps", [bad.addr, good.addr]);
    fixture.wait_until_usable(Kind::Web, 2).await;

    // Each backend gets five of ten requests. The app's own response is passed on.
    for _ in 0..10 {
        fixture.send_http1(Kind::Web, get_request("/")).await;
    }
    assert_eq!((bad.request_count(), good.request_count()), (5, 5));
    assert_eq!(
        fixture.backend(Kind::Web, bad.addr).unwrap().state,
        State::Ejected
    );

    for _ in 0..4 {
        assert_eq!(fixture.http1_status(Kind::Web, get_request("/")).await, 200);
    }
    assert_eq!((bad.request_count(), good.request_count()), (5, 9));

    // Without another backend, the ejected one is tried anyway, and its successful response ends
    // the ejection.
    is_failing.store(false, SeqCst);
    good.kill();
    assert_eq!(fixture.http1_body(Kind::Web, get_request("/")).await, "bad");
    assert_eq!(
        fixture.backend(Kind::Web, bad.addr).unwrap().state,
        State::Up
    );
}

#[tokio::test]
async fn ejected_backend_becomes_half_open_after_the_ejection_time() {
    let node = TestBackend::echo("a").await;
    let fixture = start_with_ejection_time(Duration::from_millis(50), &[&node]).await;
    let addr = node.addr;

    node.kill();
    fixture.connect_http2().await.call(PUT, "x").await;
    assert_eq!(fixture.backend(Kind::Node, addr).unwrap().ejections, 1);

    fixture
        .wait_until(Kind::Node, "one request at a time", |pool| {
            pool.usable == 1 && pool.backends[0].state == State::HalfOpen
        })
        .await;
}

#[tokio::test]
async fn health_checks_mark_a_backend_down_and_up() {
    let a = TestBackend::echo("a").await;
    let b = TestBackend::echo("b").await;
    let fixture = Fixture::with_nodes(&[&a, &b]).await;

    a.readyz_status.store(503, SeqCst);
    fixture.wait_until_usable(Kind::Node, 1).await;
    let snapshot = fixture.backend(Kind::Node, a.addr).unwrap();
    assert_eq!(snapshot.state, State::Down);
    assert_eq!(
        snapshot.last_check.unwrap().text,
        "/readyz 503: [-] leader: none"
    );

    let client = fixture.connect_http2().await;
    for _ in 0..10 {
        assert_eq!(client.call(PUT, "x").await.body, "b:x");
    }

    a.readyz_status.store(200, SeqCst);
    fixture.wait_until_usable(Kind::Node, 2).await;
    for _ in 0..10 {
        client.call(PUT, "x").await;
    }
    assert_eq!((a.request_count(), b.request_count()), (5, 15));
}

/// If there is no leader, clients get the error message of the nodes.
#[tokio::test]
async fn nodes_are_tried_even_if_none_is_ready() {
    let node = TestBackend::start(|_| async {
        let status_headers = [
            ("grpc-status", GRPC_UNAVAILABLE),
            ("grpc-message", "etcdserver: no leader"),
        ];
        let mut response = Response::new(full_body(""));
        for (name, value) in status_headers {
            response.headers_mut().insert(name, value.parse().unwrap());
        }
        response
    })
    .await;
    node.readyz_status.store(503, SeqCst);

    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("nodes", [node.addr]);
    fixture
        .wait_until(Kind::Node, "down", |pool| {
            pool.backends
                .iter()
                .any(|backend| backend.state == State::Down)
        })
        .await;

    let reply = fixture.connect_http2().await.call(PUT, "x").await;
    assert_eq!(
        (reply.status.as_str(), reply.message.as_str()),
        (GRPC_UNAVAILABLE, "etcdserver: no leader")
    );
}

#[tokio::test]
async fn a_stream_whose_node_dies_ends_with_a_status() {
    let node = TestBackend::start(|request: http::Request<hyper::body::Incoming>| async move {
        Response::new(
            request
                .into_body()
                .map_err(|_| unreachable!())
                .boxed_unsync(),
        )
    })
    .await;
    let fixture = start_with_single_check(&[&node]).await;

    let (mut sender, receiver) = futures::channel::mpsc::channel(1);
    let request = grpc_request(
        "/etcdserverpb.Watch/Watch",
        http_body_util::StreamBody::new(receiver).boxed_unsync(),
    );
    let mut body = fixture
        .connect_http2()
        .await
        .send(request)
        .await
        .unwrap()
        .into_body();
    sender
        .try_send(Ok(http_body::Frame::data(Bytes::from_static(b"event"))))
        .unwrap();
    assert_eq!(
        body.frame().await.unwrap().unwrap().into_data().unwrap(),
        "event"
    );

    node.kill();
    let response_trailers = body
        .frame()
        .await
        .unwrap()
        .unwrap()
        .into_trailers()
        .unwrap();
    assert_eq!(
        (
            &response_trailers["grpc-status"],
            &response_trailers["grpc-message"]
        ),
        (
            &GRPC_UNAVAILABLE.parse().unwrap(),
            &UNKNOWN_OUTCOME_MESSAGE.parse().unwrap()
        )
    );
}

/// A request is not retried after a timeout: status 504 tells the client that the outcome is
/// unknown.
#[tokio::test]
async fn response_timeout_returns_504_without_a_retry() {
    let app = TestBackend::start(|_| std::future::pending()).await;
    let other = TestBackend::echo("other").await;
    let mut settings = test_settings();
    settings.limits.response_timeout = RESPONSE_TIMEOUT;
    // A single health check, because another one could time out when the clock skips ahead.
    settings.check.interval = Duration::from_secs(3600);
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("apps", [app.addr, other.addr]);
    fixture.wait_until_usable(Kind::Web, 2).await;

    // A read would be safe to repeat. Round-robin follows the order of the addresses.
    if other.addr < app.addr {
        assert_eq!(
            fixture.http1_body(Kind::Web, get_request("/")).await,
            "other:"
        );
    }
    let requests_to_other = other.request_count();
    // Once the request has reached the app, this advances the clock by `RESPONSE_TIMEOUT`.
    let (response, body) = fixture.send_and_time_out(&app, get_request("/")).await;

    assert_eq!(response.status(), 504);
    assert!(body.contains("\"unknown\""), "{body}");
    assert_eq!(
        (app.request_count(), other.request_count()),
        (1, requests_to_other)
    );
}

/// A node that never answers calls or pings. Once `true` is sent on the returned channel, it
/// ignores health checks too, like a stopped process (SIGSTOP).
pub(crate) async fn start_freezable_node()
-> (std::net::SocketAddr, tokio::sync::watch::Sender<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let (freeze, frozen) = tokio::sync::watch::channel(false);

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let frozen = frozen.clone();
            tokio::spawn(async move {
                let mut first_bytes = [0u8; 3];
                while stream.peek(&mut first_bytes).await.unwrap() < 3 {}
                let is_health_check = first_bytes == *b"GET";
                if is_health_check && !*frozen.borrow() {
                    stream.write_all(READY_RESPONSE).await.unwrap();
                    return;
                }

                if !*frozen.borrow() {
                    // Without this, the balancer would not send any request.
                    stream.write_all(&EMPTY_SETTINGS_FRAME).await.unwrap();
                }
                std::future::pending::<()>().await;
            });
        }
    });
    (addr, freeze)
}

#[tokio::test]
async fn reads_on_a_frozen_node_are_retried_on_another() {
    let (addr, freeze) = start_freezable_node().await;
    let good = TestBackend::echo("good").await;
    let mut settings = test_settings();
    settings.check.timeout = Duration::from_millis(500);
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", [addr, good.addr]);
    fixture.wait_until_usable(Kind::Node, 2).await;

    let client = fixture.connect_http2().await;
    // Round-robin sends one read and one write to the node that never answers. That write may have
    // been executed, so it fails with UNAVAILABLE.
    let calls = [RANGE, RANGE, PUT, PUT].map(|path| {
        let client = client.clone();
        tokio::spawn(async move { client.call(path, "key").await })
    });
    fixture
        .wait_until(Kind::Node, "two calls are stuck", |pool| {
            good.request_count() == 2
                && pool
                    .backends
                    .iter()
                    .map(|backend| backend.in_flight)
                    .sum::<usize>()
                    == 2
        })
        .await;

    freeze.send(true).unwrap();
    let mut statuses = Vec::new();
    for call in calls {
        statuses.push(call.await.unwrap().status);
    }

    assert_eq!(
        statuses[..2],
        [GRPC_OK, GRPC_OK],
        "reads are retried on the other node"
    );
    let mut write_statuses = statuses[2..].to_vec();
    write_statuses.sort();
    assert_eq!(write_statuses, [GRPC_OK, GRPC_UNAVAILABLE]);
    assert_eq!(good.request_count(), 3, "the stuck write is not retried");
}

#[tokio::test]
async fn forwarding_loop_returns_508() {
    let first = Fixture::start(test_settings()).await;
    let second = Fixture::start(test_settings()).await;
    first.resolver.set("apps", [second.addr(Kind::Web)]);
    second.resolver.set("apps", [first.addr(Kind::Web)]);
    for fixture in [&first, &second] {
        fixture
            .wait_until(Kind::Web, "known", |pool| pool.backends.len() == 1)
            .await;
    }

    let (response, body) = first.send_http1(Kind::Web, get_request("/")).await;
    assert_eq!(response.status(), 508, "{body}");
}

/// Responds to a health check, which uses HTTP/1. Returns whether this was one.
pub(crate) async fn try_serve_health_check(stream: &mut TcpStream) -> bool {
    let mut first_bytes = [0u8; 3];
    while stream.peek(&mut first_bytes).await.unwrap() < 3 {}
    let is_http2_preface = first_bytes == *b"PRI";
    if is_http2_preface {
        return false;
    }

    stream.write_all(READY_RESPONSE).await.unwrap();
    true
}

/// With GOAWAY, a server refuses new requests on a connection while earlier ones continue. This
/// server sends it after each put.
#[tokio::test]
async fn a_connection_that_takes_no_more_requests_is_replaced() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                if try_serve_health_check(&mut stream).await {
                    return;
                }

                let mut connection = h2::server::handshake(stream).await.unwrap();
                let mut open_streams = Vec::new();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    if request.uri().path() != PUT {
                        respond.send_reset(h2::Reason::REFUSED_STREAM);
                        continue;
                    }
                    let end_of_stream = false;
                    open_streams.push(
                        respond
                            .send_response(Response::new(()), end_of_stream)
                            .unwrap(),
                    );
                    connection.graceful_shutdown();
                }
            });
        }
    });

    let mut settings = test_settings();
    settings.limits.http2_connections = 1;
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", [addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;

    let client = fixture.connect_http2().await;
    let mut open_streams = Vec::new();
    // The responses stay open, so that the old connections do too. A `grpc-status` among the
    // headers would be an error from the balancer.
    for _ in 0..10 {
        let response = client
            .send(grpc_request(PUT, full_body("x")))
            .await
            .unwrap();
        assert!(
            !response.headers().contains_key("grpc-status"),
            "{response:?}"
        );
        open_streams.push(response);
    }
}
