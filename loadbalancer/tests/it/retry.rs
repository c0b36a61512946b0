//! Failing backends: whether requests are retried, and what the client is told.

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
const UNKNOWN: &str = "etcdserver: request timed out, possibly due to connection lost";

/// A balancer that makes only one health check, so that only requests change the state of a
/// backend.
async fn unchecked(nodes: &[&TestBackend]) -> Rig {
    unchecked_for(Duration::from_secs(30), nodes).await
}

async fn unchecked_for(eject_base: Duration, nodes: &[&TestBackend]) -> Rig {
    let mut config = config();
    config.thresholds.eject_base = eject_base;
    config.check.interval = Duration::from_secs(3600);
    let rig = Rig::start(config).await;
    let addrs: Vec<_> = nodes.iter().map(|n| n.addr).collect();
    rig.names.set("nodes", addrs.clone());
    rig.names.set("apps", addrs);
    rig.until_usable(Kind::Node, nodes.len()).await;
    rig.until_usable(Kind::Web, nodes.len()).await;
    rig
}

#[tokio::test]
async fn a_refused_connection_costs_nothing_but_an_attempt() {
    let dead = TestBackend::echo("dead").await;
    let alive = TestBackend::echo("alive").await;
    let rig = unchecked(&[&dead, &alive]).await;
    dead.kill();
    let client = rig.http2().await;
    let body = Bytes::from(vec![7u8; 1_500_000]);
    for _ in 0..4 {
        let reply = client.call(PUT, body.clone()).await;
        assert_eq!(
            (reply.status.as_str(), reply.body.len()),
            ("0", 6 + body.len())
        );
        assert!(reply.body.ends_with(&body));
    }
    let request = http::Request::post("/")
        .header("host", "a")
        .body(full("form"))
        .unwrap();
    assert_eq!(rig.http1(Kind::Web, request).await.1, "alive:form");
    assert_eq!((dead.count(), alive.count()), (0, 5));
    let shown = rig.backend(Kind::Node, dead.addr).unwrap();
    assert_eq!(
        (shown.requests, shown.errors, shown.retries, shown.ejections),
        (1, 1, 1, 1)
    );
    assert_eq!(rig.pool(Kind::Node).retries, 1);
}

/// A server that closes each connection once it has received a request, which leaves the outcome
/// unknown.
pub(crate) async fn hangs_up() -> (std::net::SocketAddr, Arc<AtomicUsize>) {
    hangs_up_with(None).await
}

/// Like [`hangs_up`], but can answer an HTTP/2 request with a GOAWAY frame first.
pub(crate) async fn hangs_up_with(
    go_away: Option<&'static [u8]>,
) -> (std::net::SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let counter = Arc::clone(&counter);
            tokio::spawn(async move {
                let mut head = [0u8; 4];
                stream.read_exact(&mut head).await.unwrap();
                if head != *b"PRI " {
                    let ready =
                        b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                    let mut rest = vec![0; 10_000];
                    let n = stream.read(&mut rest).await.unwrap();
                    if rest[..n].starts_with(b"/readyz") {
                        stream.write_all(ready).await.unwrap();
                    } else {
                        counter.fetch_add(1, SeqCst);
                    }
                    return;
                }
                let mut preface = [0u8; 20];
                stream.read_exact(&mut preface).await.unwrap();
                // An empty SETTINGS frame, then wait for the client's HEADERS.
                stream
                    .write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0])
                    .await
                    .unwrap();
                loop {
                    let mut frame = [0u8; 9];
                    stream.read_exact(&mut frame).await.unwrap();
                    let len = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]) as usize;
                    let mut payload = vec![0; len];
                    stream.read_exact(&mut payload).await.unwrap();
                    if frame[3] == 1 {
                        if !payload.windows(6).any(|w| w == b"Status") {
                            counter.fetch_add(1, SeqCst);
                        }
                        if let Some(go_away) = go_away {
                            stream.write_all(go_away).await.unwrap();
                            // Closing with unread input would reset the connection.
                            let _ = stream.read_to_end(&mut Vec::new()).await;
                        }
                        return;
                    }
                }
            });
        }
    });
    (addr, requests)
}

async fn with_one_that_hangs_up() -> (Rig, Arc<AtomicUsize>, TestBackend) {
    let (addr, requests) = hangs_up().await;
    let good = TestBackend::echo("good").await;
    let mut config = config();
    config.thresholds.eject_after = 1000;
    let rig = Rig::start(config).await;
    rig.names.set("nodes", [addr, good.addr]);
    rig.names.set("apps", [addr, good.addr]);
    rig.until_usable(Kind::Node, 2).await;
    rig.until_usable(Kind::Web, 2).await;
    (rig, requests, good)
}

#[tokio::test]
async fn a_write_whose_connection_broke_is_not_sent_twice() {
    let (rig, broken, good) = with_one_that_hangs_up().await;
    let client = rig.http2().await;
    let mut unknown = 0;
    for _ in 0..10 {
        let reply = client.call(PUT, "x").await;
        match reply.status.as_str() {
            "0" => {}
            "14" => {
                assert_eq!(reply.message, UNKNOWN);
                unknown += 1;
            }
            other => panic!("{other}"),
        }
    }
    assert_eq!((unknown, good.count()), (5, 5));
    assert_eq!(rig.pool(Kind::Node).broken, 5);
    assert!(broken.load(SeqCst) > 0);
}

#[tokio::test]
async fn a_read_whose_connection_broke_goes_to_the_next() {
    let (rig, broken, good) = with_one_that_hangs_up().await;
    let client = rig.http2().await;
    for _ in 0..10 {
        let reply = client.call(RANGE, "key").await;
        assert_eq!(
            (reply.status.as_str(), &reply.body[..]),
            ("0", &b"good:key"[..])
        );
    }
    assert_eq!(good.count(), 10);
    assert!(broken.load(SeqCst) > 0);
    for _ in 0..4 {
        assert_eq!(rig.http1(Kind::Web, get("/")).await.1, "good:");
    }
}

#[tokio::test]
async fn http_clients_are_told_that_the_outcome_is_unknown() {
    let (rig, _, good) = with_one_that_hangs_up().await;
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
            .body(full("form"))
            .unwrap();
        let (response, body) = rig.http1(Kind::Web, request).await;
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
    assert_eq!(good.count(), 2);
}

/// The node refuses streams, as it does when it is overloaded or shutting down.
#[tokio::test]
async fn a_refused_stream_goes_to_the_next_with_its_body() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let refused = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&refused);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let counter = Arc::clone(&counter);
            tokio::spawn(async move {
                if answered_check(&mut stream).await {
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
    let rig = Rig::start(config()).await;
    rig.names.set("nodes", [addr, good.addr]);
    rig.until_usable(Kind::Node, 2).await;
    let client = rig.http2().await;
    let body = Bytes::from(vec![3u8; 200_000]);
    for _ in 0..6 {
        let reply = client.call(PUT, body.clone()).await;
        assert_eq!(
            (reply.status.as_str(), reply.body.len()),
            ("0", 5 + body.len()),
            "{reply:?}"
        );
    }
    assert_eq!((refused.load(SeqCst), good.count()), (3, 6));
    assert_eq!(
        rig.backend(Kind::Node, addr).unwrap().errors,
        0,
        "refusing a stream is not a fault"
    );
}

#[tokio::test]
async fn without_backends_requests_are_reported_as_not_executed() {
    let rig = Rig::start(config()).await;
    let check = async |text: &str| {
        let reply = rig.http2().await.call(PUT, "x").await;
        assert_eq!(
            (reply.status.as_str(), reply.message.as_str()),
            ("14", text)
        );
        let (response, body) = rig.http1(Kind::Node, get("/v1/kv/a")).await;
        assert_eq!(response.status(), 503);
        let json: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(
            (&json["code"], &json["outcome"], &json["error"]),
            (&14.into(), &"not_executed".into(), &text.into())
        );
    };
    let text = "no storage node could take the request: it was not executed";
    check(text).await;
    rig.names.set("nodes", unused_addresses());
    rig.until(Kind::Node, "down", |pool| {
        pool.backends.len() == 2 && pool.backends.iter().all(|b| b.state == State::Down)
    })
    .await;
    check(text).await;
    assert!(
        rig.pool(Kind::Node).all_down_picks > 0,
        "backends that are down are tried as well"
    );
}

#[tokio::test]
async fn a_failing_backend_is_ejected_and_comes_back() {
    let sick = Arc::new(AtomicBool::new(true));
    let state = Arc::clone(&sick);
    let bad = TestBackend::start(move |_| {
        let status = if state.load(SeqCst) { 500 } else { 200 };
        async move {
            Response::builder()
                .status(status)
                .body(full("bad"))
                .unwrap()
        }
    })
    .await;
    let good = TestBackend::echo("good").await;
    let mut config = config();
    config.check.interval = Duration::from_secs(3600);
    config.thresholds.eject_base = Duration::from_secs(30);
    let rig = Rig::start(config).await;
    rig.names.set("apps", [bad.addr, good.addr]);
    rig.until_usable(Kind::Web, 2).await;
    // Each backend gets five of ten requests. The app's own response is passed on.
    for _ in 0..10 {
        rig.http1(Kind::Web, get("/")).await;
    }
    assert_eq!((bad.count(), good.count()), (5, 5));
    assert_eq!(
        rig.backend(Kind::Web, bad.addr).unwrap().state,
        State::Ejected
    );
    for _ in 0..4 {
        assert_eq!(rig.http1(Kind::Web, get("/")).await.0.status(), 200);
    }
    assert_eq!((bad.count(), good.count()), (5, 9));
    // Without another backend, the ejected one is tried anyway, and its successful response ends
    // the ejection.
    sick.store(false, SeqCst);
    good.kill();
    assert_eq!(rig.http1(Kind::Web, get("/")).await.1, "bad");
    assert_eq!(rig.backend(Kind::Web, bad.addr).unwrap().state, State::Up);
}

#[tokio::test]
async fn an_ejection_ends_after_its_time() {
    let node = TestBackend::echo("a").await;
    let rig = unchecked_for(Duration::from_millis(50), &[&node]).await;
    let addr = node.addr;
    node.kill();
    rig.http2().await.call(PUT, "x").await;
    assert_eq!(rig.backend(Kind::Node, addr).unwrap().ejections, 1);
    rig.until(Kind::Node, "one request at a time", |pool| {
        pool.usable == 1 && pool.backends[0].state == State::HalfOpen
    })
    .await;
}

#[tokio::test]
async fn checks_take_a_backend_out_and_bring_it_back() {
    let a = TestBackend::echo("a").await;
    let b = TestBackend::echo("b").await;
    let rig = Rig::nodes(&[&a, &b]).await;
    a.ready.store(503, SeqCst);
    rig.until_usable(Kind::Node, 1).await;
    let shown = rig.backend(Kind::Node, a.addr).unwrap();
    assert_eq!(shown.state, State::Down);
    assert_eq!(
        shown.last_check.unwrap().text,
        "/readyz 503: [-] leader: none"
    );
    let client = rig.http2().await;
    for _ in 0..10 {
        assert_eq!(client.call(PUT, "x").await.body, "b:x");
    }
    a.ready.store(200, SeqCst);
    rig.until_usable(Kind::Node, 2).await;
    for _ in 0..10 {
        client.call(PUT, "x").await;
    }
    assert_eq!((a.count(), b.count()), (5, 15));
}

/// If there is no leader, clients get the error message of the nodes.
#[tokio::test]
async fn nodes_are_tried_even_if_none_is_ready() {
    let node = TestBackend::start(|_| async {
        let end = [
            ("grpc-status", "14"),
            ("grpc-message", "etcdserver: no leader"),
        ];
        let mut response = Response::new(full(""));
        for (name, value) in end {
            response.headers_mut().insert(name, value.parse().unwrap());
        }
        response
    })
    .await;
    node.ready.store(503, SeqCst);
    let rig = Rig::start(config()).await;
    rig.names.set("nodes", [node.addr]);
    rig.until(Kind::Node, "down", |pool| {
        pool.backends.iter().any(|b| b.state == State::Down)
    })
    .await;
    let reply = rig.http2().await.call(PUT, "x").await;
    assert_eq!(
        (reply.status.as_str(), reply.message.as_str()),
        ("14", "etcdserver: no leader")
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
    let rig = unchecked(&[&node]).await;
    let (mut send, receive) = futures::channel::mpsc::channel(1);
    let request = grpc(
        "/etcdserverpb.Watch/Watch",
        http_body_util::StreamBody::new(receive).boxed_unsync(),
    );
    let mut body = rig.http2().await.send(request).await.unwrap().into_body();
    send.try_send(Ok(http_body::Frame::data(Bytes::from_static(b"event"))))
        .unwrap();
    assert_eq!(
        body.frame().await.unwrap().unwrap().into_data().unwrap(),
        "event"
    );
    node.kill();
    let end = body
        .frame()
        .await
        .unwrap()
        .unwrap()
        .into_trailers()
        .unwrap();
    assert_eq!(
        (&end["grpc-status"], &end["grpc-message"]),
        (&"14".parse().unwrap(), &UNKNOWN.parse().unwrap())
    );
}

/// A request is not retried after a timeout: status 504 tells the client that the outcome is
/// unknown.
#[tokio::test]
async fn no_answer_in_time() {
    let app = TestBackend::start(|_| std::future::pending()).await;
    let mut config = config();
    config.limits.response_timeout = RESPONSE_TIMEOUT;
    let rig = Rig::start(config).await;
    rig.names.set("apps", [app.addr]);
    rig.until_usable(Kind::Web, 1).await;
    let request = http::Request::post("/")
        .header("host", "a")
        .body(full("x"))
        .unwrap();
    let (response, body) = rig.time_out(&app, request).await;
    assert_eq!(response.status(), 504);
    assert!(body.contains("\"unknown\""), "{body}");
    assert_eq!(app.count(), 1);
}

/// A stopped node (SIGSTOP) keeps its connections but answers nothing, not even pings.
pub(crate) async fn node_that_can_freeze()
-> (std::net::SocketAddr, tokio::sync::watch::Sender<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let (freeze, frozen) = tokio::sync::watch::channel(false);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let frozen = frozen.clone();
            tokio::spawn(async move {
                let mut head = [0u8; 3];
                while stream.peek(&mut head).await.unwrap() < 3 {}
                if head == *b"GET" && !*frozen.borrow() {
                    let ready =
                        b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                    stream.write_all(ready).await.unwrap();
                    return;
                }
                if !*frozen.borrow() {
                    // An empty SETTINGS frame. Without it, the balancer would not send any request.
                    stream
                        .write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0])
                        .await
                        .unwrap();
                }
                std::future::pending::<()>().await;
            });
        }
    });
    (addr, freeze)
}

#[tokio::test]
async fn a_frozen_node_loses_its_requests_to_the_others() {
    let (addr, freeze) = node_that_can_freeze().await;
    let good = TestBackend::echo("good").await;
    let mut config = config();
    config.check.timeout = Duration::from_millis(500);
    let rig = Rig::start(config).await;
    rig.names.set("nodes", [addr, good.addr]);
    rig.until_usable(Kind::Node, 2).await;
    let client = rig.http2().await;
    let calls = [RANGE, RANGE, PUT, PUT].map(|path| {
        let client = client.clone();
        tokio::spawn(async move { client.call(path, "key").await })
    });
    rig.until(Kind::Node, "two calls are stuck", |pool| {
        good.count() == 2 && pool.backends.iter().map(|b| b.in_flight).sum::<usize>() == 2
    })
    .await;
    freeze.send(true).unwrap();
    let mut statuses = Vec::new();
    for call in calls {
        statuses.push(call.await.unwrap().status);
    }
    assert_eq!(
        statuses[..2],
        ["0", "0"],
        "reads are retried on the other node"
    );
    let mut writes = statuses[2..].to_vec();
    writes.sort();
    assert!(writes.iter().all(|status| status == "0" || status == "14"));
    assert_eq!(
        good.count() + writes.iter().filter(|s| *s == "14").count(),
        4
    );
}

#[tokio::test]
async fn a_request_does_not_go_in_circles() {
    let one = Rig::start(config()).await;
    let other = Rig::start(config()).await;
    one.names.set("apps", [other.addr(Kind::Web)]);
    other.names.set("apps", [one.addr(Kind::Web)]);
    for rig in [&one, &other] {
        rig.until(Kind::Web, "known", |pool| pool.backends.len() == 1)
            .await;
    }
    let (response, body) = one.http1(Kind::Web, get("/")).await;
    assert_eq!(response.status(), 508, "{body}");
}

/// Responds to a health check, which uses HTTP/1. Returns whether this was one.
pub(crate) async fn answered_check(stream: &mut TcpStream) -> bool {
    let mut start = [0u8; 3];
    while stream.peek(&mut start).await.unwrap() < 3 {}
    if start == *b"PRI" {
        return false;
    }
    let ready = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    stream.write_all(ready).await.unwrap();
    true
}

/// A server can end a connection for new requests while earlier ones continue. This one does so
/// after each request.
#[tokio::test]
async fn a_connection_that_takes_no_more_requests_is_replaced() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                if answered_check(&mut stream).await {
                    return;
                }
                let mut connection = h2::server::handshake(stream).await.unwrap();
                let mut held = Vec::new();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    if request.uri().path() != PUT {
                        respond.send_reset(h2::Reason::REFUSED_STREAM);
                        continue;
                    }
                    held.push(respond.send_response(Response::new(()), false).unwrap());
                    connection.graceful_shutdown();
                }
            });
        }
    });
    let mut config = config();
    config.limits.http2_connections = 1;
    let rig = Rig::start(config).await;
    rig.names.set("nodes", [addr]);
    rig.until_usable(Kind::Node, 1).await;
    let client = rig.http2().await;
    let mut held = Vec::new();
    for _ in 0..10 {
        let response = client.send(grpc(PUT, full("x"))).await.unwrap();
        assert!(
            !response.headers().contains_key("grpc-status"),
            "{response:?}"
        );
        held.push(response);
    }
}
