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
async fn all(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut bytes))
        .await
        .expect("closed in time");
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A backend that answers calls of `path` only when there are permits.
async fn gated(path: &'static str) -> (TestBackend, Arc<Semaphore>) {
    let gate = Arc::new(Semaphore::new(0));
    let open = Arc::clone(&gate);
    let backend = TestBackend::start(move |request: http::Request<hyper::body::Incoming>| {
        let gate = Arc::clone(&open);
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
    let (node, gate) = gated("/etcdserverpb.KV/Put").await;
    let mut config = config();
    config.limits.in_flight_max = 4;
    let rig = Rig::start(config).await;
    rig.names.set("nodes", [node.addr]);
    rig.until_usable(Kind::Node, 1).await;
    let greedy = rig.http2().await;
    let other = Http2::connect_from(Ipv4Addr::new(127, 0, 0, 2), rig.addr(Kind::Node)).await;
    let mut held = Vec::new();
    for client in [&greedy, &greedy, &other] {
        let client = client.clone();
        held.push(tokio::spawn(async move {
            client.call("/etcdserverpb.KV/Put", "x").await
        }));
        rig.until(Kind::Node, "one more", |pool| {
            pool.backends[0].in_flight == held.len()
        })
        .await;
    }
    let reply = greedy.call("/etcdserverpb.KV/Put", "x").await;
    assert_eq!(reply.status, "8");
    assert!(
        reply.message.contains("too many concurrent requests"),
        "{}",
        reply.message
    );
    let (response, body) = rig.http1(Kind::Node, get("/v1/kv/a")).await;
    assert_eq!(
        (
            response.status().as_u16(),
            &response.headers()["retry-after"]
        ),
        (429, &"1".parse().unwrap())
    );
    assert!(body.contains("too many concurrent requests"), "{body}");
    gate.add_permits(held.len());
    for call in held {
        assert_eq!(call.await.unwrap().status, "0");
    }
    assert_eq!(rig.pool(Kind::Node).rejected, 2);
}

#[tokio::test]
async fn connections_over_the_limit_are_rejected_while_all_are_busy() {
    let (app, gate) = gated("/").await;
    let mut config = config();
    config.listener.connections_max = 2;
    let rig = Rig::start(config).await;
    rig.names.set("apps", [app.addr]);
    rig.until_usable(Kind::Web, 1).await;
    let addr = rig.addr(Kind::Web);
    let busy = [(); 2].map(|()| tokio::spawn(http1(addr, get("/"))));
    rig.until(Kind::Web, "two", |pool| pool.backends[0].in_flight == 2)
        .await;
    let said = all(&mut TcpStream::connect(addr).await.unwrap()).await;
    assert!(
        said.starts_with("HTTP/1.1 503") && said.contains("too many connections"),
        "{said}"
    );
    gate.add_permits(2);
    for request in busy {
        assert_eq!(request.await.unwrap().0.status(), 200);
    }
    let _silent = [
        TcpStream::connect(addr).await.unwrap(),
        TcpStream::connect(addr).await.unwrap(),
    ];
    assert_eq!(http1(addr, get("/other")).await.0.status(), 200);
    assert_eq!(rig.pool(Kind::Web).clients.unwrap().connections_rejected, 1);
}

/// One client requests a lot of data and does not read it. All clients share the connections to the
/// nodes.
#[tokio::test]
async fn a_client_that_does_not_read_does_not_delay_others() {
    let large = Bytes::from(vec![b'x'; 1 << 20]);
    let node = TestBackend::start(move |request: http::Request<hyper::body::Incoming>| {
        let answer = match request.uri().path() {
            "/large" => large.clone(),
            _ => "small".into(),
        };
        async move { grpc_ok(answer) }
    })
    .await;
    let rig = Rig::nodes(&[&node]).await;
    let careless = rig.http2().await;
    let mut unread = Vec::new();
    for _ in 0..300 {
        unread.push(careless.send(grpc("/large", full("x"))).await.unwrap());
    }
    let other = rig.http2().await;
    for _ in 0..20 {
        assert_eq!(&other.call("/small", "x").await.body[..], b"small");
    }
    // The small responses did not wait for the end of the large ones. Only a few of those fit into
    // the client's window.
    let in_flight = rig.pool(Kind::Node).backends[0].in_flight;
    assert!(
        in_flight > unread.len() / 2,
        "{in_flight} requests are in progress"
    );
}

#[tokio::test]
async fn slow_heads_are_cut_off() {
    let mut config = config();
    config.listener.first_timeout = Duration::from_millis(50);
    let rig = Rig::start(config).await;
    for start in [&b""[..], b"PRI * HT", b"GET / HTTP/1.1\r\nhost: a\r\n"] {
        let mut stream = TcpStream::connect(rig.addr(Kind::Node)).await.unwrap();
        stream.write_all(start).await.unwrap();
        let said = all(&mut stream).await;
        assert!(said.is_empty() || said.starts_with("HTTP/1.1 4"), "{said}");
    }
}

#[tokio::test]
async fn long_heads_are_refused() {
    let rig = Rig::start(config()).await;
    let mut stream = TcpStream::connect(rig.addr(Kind::Node)).await.unwrap();
    let long = format!(
        "GET / HTTP/1.1\r\nhost: a\r\nx-long: {}\r\n\r\n",
        "x".repeat(100_000)
    );
    let _ = stream.write_all(long.as_bytes()).await;
    let said = all(&mut stream).await;
    assert!(
        said.is_empty() || said.starts_with("HTTP/1.1 431"),
        "{said}"
    );
}

#[tokio::test]
async fn grpc_needs_http2_on_both_sides() {
    let app = TestBackend::echo("a").await;
    let rig = Rig::apps(&[&app]).await;
    let reply = Http2::connect(rig.addr(Kind::Web))
        .await
        .call("/shop.Cart/Add", "x")
        .await;
    assert_eq!((reply.status.as_str(), app.count()), ("12", 0));
    assert!(reply.message.ends_with("grpc"), "{}", reply.message);
    let mut request = http::Request::post("/etcdserverpb.KV/Put")
        .body(full("x"))
        .unwrap();
    request
        .headers_mut()
        .insert("content-type", "application/grpc".parse().unwrap());
    let (response, body) = rig.http1(Kind::Node, request).await;
    assert_eq!(
        (
            response.status().as_u16(),
            body.contains("gRPC needs HTTP/2")
        ),
        (505, true)
    );
}
