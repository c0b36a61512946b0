//! Limits, and features that the balancer does not support.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use loadbalancer::Kind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use crate::support::*;

/// Reads until the other side closes the connection.
async fn read_until_closed(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut bytes))
        .await
        .expect("closed in time");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Starts a backend that answers one call of `path` for each permit added to the returned
/// semaphore.
async fn start_gated_backend(path: &'static str) -> (TestBackend, Arc<Semaphore>) {
    let gate = Arc::new(Semaphore::new(0));
    let handler_gate = Arc::clone(&gate);
    let backend = TestBackend::start(move |request: http::Request<hyper::body::Incoming>| {
        let gate = Arc::clone(&handler_gate);
        async move {
            if request.uri().path() == path {
                gate.acquire().await.unwrap().forget();
            }
            grpc_ok("done")
        }
    })
    .await;
    (backend, gate)
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the address 127.0.0.2")]
async fn requests_over_the_limit_are_rejected_and_some_are_left_for_others() {
    let (node, gate) = start_gated_backend("/etcdserverpb.KV/Put").await;
    let mut settings = test_settings();
    settings.limits.in_flight_max = 4;
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", [node.addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;

    let greedy = fixture.connect_http2().await;
    let other =
        Http2Client::connect_from(Ipv4Addr::new(127, 0, 0, 2), fixture.addr(Kind::Node)).await;
    let mut pending_calls = Vec::new();
    // A client gets at most half of the free slots: two of the four, and then one for the other.
    for client in [&greedy, &greedy, &other] {
        let client = client.clone();
        pending_calls.push(tokio::spawn(async move {
            client.call("/etcdserverpb.KV/Put", "x").await
        }));
        fixture
            .wait_until(Kind::Node, "one more", |pool| {
                pool.backends[0].in_flight == pending_calls.len()
            })
            .await;
    }

    let reply = greedy.call("/etcdserverpb.KV/Put", "x").await;
    // RESOURCE_EXHAUSTED.
    assert_eq!(reply.status, "8");
    assert!(
        reply.message.contains("too many concurrent requests"),
        "{}",
        reply.message
    );

    let (response, body) = fixture
        .send_http1(Kind::Node, get_request("/v1/kv/a"))
        .await;
    assert_eq!(
        (
            response.status().as_u16(),
            &response.headers()["retry-after"]
        ),
        (429, &"1".parse().unwrap())
    );
    assert!(body.contains("too many concurrent requests"), "{body}");

    gate.add_permits(pending_calls.len());
    for call in pending_calls {
        assert_eq!(call.await.unwrap().status, GRPC_OK);
    }
    assert_eq!(fixture.pool(Kind::Node).rejected, 2);
}

#[tokio::test]
async fn connections_over_the_limit_are_rejected_while_all_are_busy() {
    let (app, gate) = start_gated_backend("/").await;
    let mut settings = test_settings();
    settings.listener.connections_max = 2;
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("apps", [app.addr]);
    fixture.wait_until_usable(Kind::Web, 1).await;

    let addr = fixture.addr(Kind::Web);
    let pending_requests = [(); 2].map(|()| tokio::spawn(http1_status(addr, get_request("/"))));
    fixture
        .wait_until(Kind::Web, "two", |pool| pool.backends[0].in_flight == 2)
        .await;

    let response = read_until_closed(&mut TcpStream::connect(addr).await.unwrap()).await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains("too many connections"),
        "{response}"
    );

    let mut from_browser = get_request("/");
    let accept = "text/html,application/xhtml+xml".parse().unwrap();
    from_browser.headers_mut().insert("accept", accept);
    let (response, page) = send_http1(addr, from_browser).await;
    assert_eq!(response.status(), 503);
    assert!(page.contains("<h1>Too many connections</h1>"), "{page}");

    gate.add_permits(2);
    for request in pending_requests {
        assert_eq!(request.await.unwrap(), 200);
    }

    // Idle connections fill the limit too, but are closed to make room for a new one.
    let _idle_connections = [
        TcpStream::connect(addr).await.unwrap(),
        TcpStream::connect(addr).await.unwrap(),
    ];
    assert_eq!(http1_status(addr, get_request("/other")).await, 200);
    assert_eq!(
        fixture
            .pool(Kind::Web)
            .clients
            .unwrap()
            .connections_rejected,
        2
    );
}

/// One client requests a lot of data and does not read it. All clients share the connections to the
/// nodes.
#[tokio::test]
async fn a_client_that_does_not_read_does_not_delay_others() {
    let large = Bytes::from(vec![b'x'; 1 << 20]);
    let node = TestBackend::start(move |request: http::Request<hyper::body::Incoming>| {
        let body = match request.uri().path() {
            "/large" => large.clone(),
            _ => "small".into(),
        };
        async move { grpc_ok(body) }
    })
    .await;
    let fixture = Fixture::with_nodes(&[&node]).await;

    let stalled_client = fixture.connect_http2().await;
    let mut unread_responses = Vec::new();
    for _ in 0..300 {
        unread_responses.push(
            stalled_client
                .send(grpc_request("/large", full_body("x")))
                .await
                .unwrap(),
        );
    }

    let other = fixture.connect_http2().await;
    for _ in 0..20 {
        assert_eq!(&other.call("/small", "x").await.body[..], b"small");
    }

    // The small responses did not wait for the end of the large ones. Only a few of those fit into
    // the client's window.
    let in_flight = fixture.pool(Kind::Node).backends[0].in_flight;
    assert!(
        in_flight > unread_responses.len() / 2,
        "{in_flight} requests are in progress"
    );
}

#[tokio::test]
async fn incomplete_request_head_times_out() {
    let mut settings = test_settings();
    settings.listener.first_timeout = Duration::from_millis(50);
    let fixture = Fixture::start(settings).await;

    for partial_head in [&b""[..], b"PRI * HT", b"GET / HTTP/1.1\r\nhost: a\r\n"] {
        let mut stream = TcpStream::connect(fixture.addr(Kind::Node)).await.unwrap();
        stream.write_all(partial_head).await.unwrap();
        let response = read_until_closed(&mut stream).await;
        assert!(
            response.is_empty() || response.starts_with("HTTP/1.1 4"),
            "{response}"
        );
    }
}

#[tokio::test]
async fn oversized_request_head_is_rejected() {
    let fixture = Fixture::start(test_settings()).await;
    let mut stream = TcpStream::connect(fixture.addr(Kind::Node)).await.unwrap();
    let oversized_head = format!(
        "GET / HTTP/1.1\r\nhost: a\r\nx-long: {}\r\n\r\n",
        "x".repeat(100_000)
    );

    let _ = stream.write_all(oversized_head.as_bytes()).await;
    let response = read_until_closed(&mut stream).await;
    // Closing with unread input resets the connection, which can discard the response.
    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 431"),
        "{response}"
    );
}

#[tokio::test]
async fn grpc_needs_http2_on_both_sides() {
    let app = TestBackend::echo("a").await;
    let fixture = Fixture::with_apps(&[&app]).await;

    let reply = Http2Client::connect(fixture.addr(Kind::Web))
        .await
        .call("/shop.Cart/Add", "x")
        .await;
    // UNIMPLEMENTED, with the advice to register the service with the protocol `grpc`.
    assert_eq!((reply.status.as_str(), app.request_count()), ("12", 0));
    assert!(reply.message.ends_with("grpc"), "{}", reply.message);

    let mut request = http::Request::post("/etcdserverpb.KV/Put")
        .body(full_body("x"))
        .unwrap();
    request
        .headers_mut()
        .insert("content-type", "application/grpc".parse().unwrap());
    let (response, body) = fixture.send_http1(Kind::Node, request).await;
    assert_eq!(
        (
            response.status().as_u16(),
            body.contains("gRPC needs HTTP/2")
        ),
        (505, true)
    );
}
