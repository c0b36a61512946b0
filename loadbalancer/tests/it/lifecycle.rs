//! Startup and shutdown.
//!
//! `Balancer::shutdown` returns whether all requests have finished within the drain timeout.
//! With `test_settings`, the balancer finds its backends by resolving the names `nodes` and `apps`.

use std::sync::Arc;
use std::time::Duration;

use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use loadbalancer::Kind;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::connections::RawConnection;
use crate::support::*;

/// A call for which a stopping balancer waits, and whose response begins before its first message.
const LONG_CALL: &str = "/etcdserverpb.Maintenance/Defragment";

async fn start_streaming_echo() -> TestBackend {
    TestBackend::start(|request: http::Request<hyper::body::Incoming>| async move {
        http::Response::new(
            request
                .into_body()
                .map_err(|_| unreachable!())
                .boxed_unsync(),
        )
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_lets_a_long_stream_finish() {
    let node = start_streaming_echo().await;
    let fixture = Fixture::with_nodes(&[&node]).await;
    let listen_addr = fixture.addr(Kind::Node);
    let stats_addr = fixture.balancer.stats_addr();

    let (mut sender, receiver) = futures::channel::mpsc::channel(1);
    let request = grpc_request(LONG_CALL, StreamBody::new(receiver).boxed_unsync());
    let client = fixture.connect_http2().await;
    let mut body = client.send(request).await.unwrap().into_body();
    assert_eq!(http1_status(stats_addr, get_request("/livez")).await, 200);

    let shutdown = tokio::spawn(fixture.balancer.shutdown());
    // The listener closes, and the balancer reports that it is not ready.
    while tokio::net::TcpStream::connect(listen_addr).await.is_ok() {
        tokio::task::yield_now().await;
    }
    let (response, text) = send_http1(stats_addr, get_request("/readyz")).await;
    assert_eq!(
        (response.status().as_u16(), text.starts_with("draining")),
        (503, true)
    );

    // The open stream still works in both directions, and the shutdown waits for its end.
    for i in 0..10u8 {
        sender
            .try_send(Ok(Frame::data(grpc_message(&[i; 10]))))
            .unwrap();
        assert_eq!(
            body.frame().await.unwrap().unwrap().into_data().unwrap(),
            grpc_message(&[i; 10])
        );
    }
    assert!(!shutdown.is_finished());

    drop(sender);
    assert!(body.collect().await.unwrap().to_bytes().is_empty());
    assert!(shutdown.await.unwrap(), "all requests finished in time");
    assert!(tokio::net::TcpStream::connect(stats_addr).await.is_err());
}

#[tokio::test]
async fn requests_that_do_not_finish_in_time_are_aborted() {
    let node = start_streaming_echo().await;
    let mut settings = test_settings();
    settings.drain_timeout = Duration::from_millis(50);
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", [node.addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;

    let (_open_sender, receiver) = futures::channel::mpsc::channel(1);
    let request = grpc_request(LONG_CALL, StreamBody::new(receiver).boxed_unsync());
    let mut body = fixture
        .connect_http2()
        .await
        .send(request)
        .await
        .unwrap()
        .into_body();

    let all_finished = tokio::time::timeout(TIMEOUT, fixture.balancer.shutdown())
        .await
        .unwrap();
    assert!(!all_finished);
    assert!(!matches!(body.frame().await, Some(Ok(frame)) if frame.is_data()));
}

#[tokio::test]
async fn idle_connections_do_not_delay_shutdown() {
    let node = TestBackend::echo("a").await;
    let fixture = Fixture::with_nodes(&[&node]).await;
    let client = fixture.connect_http2().await;
    client.call("/x", "x").await;
    let _idle_store_connection = tokio::net::TcpStream::connect(fixture.addr(Kind::Node))
        .await
        .unwrap();
    let _idle_web_connection = tokio::net::TcpStream::connect(fixture.addr(Kind::Web))
        .await
        .unwrap();

    assert!(
        tokio::time::timeout(TIMEOUT, fixture.balancer.shutdown())
            .await
            .unwrap()
    );
}

#[tokio::test]
async fn a_request_that_follows_the_stop_on_an_open_connection_is_answered() {
    const POST: &str = "POST / HTTP/1.1|host: a|content-length: 2||hi";
    let app = TestBackend::echo("app").await;
    let fixture = Fixture::with_apps(&[&app]).await;
    let address = fixture.addr(Kind::Web);
    let connect =
        || RawConnection::new(tokio::net::TcpStream::from_std(connect_at_once(address)).unwrap());

    let mut kept = connect();
    kept.send(POST).await;
    kept.read_until("app:hi").await;
    // No task runs before the stop, so this connection is still in the kernel's queue.
    let new = connect();

    let mut shutdown = Box::pin(fixture.balancer.shutdown());
    assert!(futures::poll!(&mut shutdown).is_pending());
    while tokio::net::TcpStream::connect(address).await.is_ok() {
        tokio::task::yield_now().await;
    }

    let mut clients = [kept, new];
    for client in &mut clients {
        client.send(POST).await;
    }
    for mut client in clients {
        let response = client.read_until_closed().await;
        assert!(response.ends_with("app:hi"), "{response}");
    }
    assert!(shutdown.await);
}

/// Connects without letting other tasks run.
fn connect_at_once(address: std::net::SocketAddr) -> std::net::TcpStream {
    let stream = std::net::TcpStream::connect(address).unwrap();
    stream.set_nonblocking(true).unwrap();
    stream
}

#[tokio::test]
async fn port_in_use_is_reported_with_its_flag() {
    let other_listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = other_listener.local_addr().unwrap();
    let mut settings = test_settings();
    settings.web.as_mut().unwrap().listen = addr;

    let error = settings
        .start(Arc::new(FakeResolver::default()))
        .await
        .unwrap_err();
    assert_eq!(
        error.to_string(),
        format!(
            "--listen-http {addr}: the port is in use by another process; choose another ADDR:PORT with --listen-http"
        )
    );
}

#[tokio::test]
async fn watches_and_queued_locks_end_as_unavailable_and_do_not_delay_shutdown() {
    let node = TestBackend::start(|request| async move {
        match request.uri().path() {
            "/v3lockpb.Lock/Lock" => std::future::pending().await,
            "/etcdserverpb.Cluster/MemberList" => grpc_ok(""),
            _ => http::Response::new(StreamBody::new(futures::stream::pending()).boxed_unsync()),
        }
    })
    .await;
    let fixture = Fixture::with_nodes(&[&node]).await;
    let client = fixture.connect_http2().await;

    let paths = [
        "/etcdserverpb.Watch/Watch",
        "/etcdserverpb.Lease/LeaseKeepAlive",
        "/v3lockpb.Lock/Lock",
    ];
    let calls = paths.map(|path| {
        let client = client.clone();
        tokio::spawn(async move { client.call(path, "").await })
    });
    fixture
        .wait_until(Kind::Node, "the calls arrive", |_| {
            node.request_count() == 3
        })
        .await;

    assert!(
        fixture.balancer.shutdown().await,
        "the drain timeout is not needed"
    );
    for call in calls {
        assert_eq!(call.await.unwrap().status, GRPC_UNAVAILABLE);
    }
}

#[tokio::test]
async fn the_store_stays_reachable_until_web_requests_have_finished() {
    let node = TestBackend::echo("stored").await;
    let fixture = Fixture::with_nodes(&[&node]).await;
    let web_addr = fixture.addr(Kind::Web);
    let store_addr = fixture.addr(Kind::Node);
    let app = TestBackend::start(move |_| async move {
        // Call the store only after the shutdown has closed the web port.
        while tokio::net::TcpStream::connect(web_addr).await.is_ok() {
            tokio::task::yield_now().await;
        }
        http::Response::new(full_body(http1_body(store_addr, get_request("/")).await))
    })
    .await;
    fixture.resolver.set("apps", [app.addr]);
    fixture.wait_until_usable(Kind::Web, 1).await;

    let body = tokio::spawn(http1_body(web_addr, get_request("/")));
    fixture
        .wait_until(Kind::Web, "the request arrives", |_| {
            app.request_count() == 1
        })
        .await;
    assert!(fixture.balancer.shutdown().await);
    // An echo backend responds with its name, a colon and the request body.
    assert_eq!(body.await.unwrap(), "stored:");
}

#[tokio::test]
async fn a_request_right_after_the_start_waits_for_discovery() {
    let app = TestBackend::echo("app").await;
    let fixture = Fixture::start(test_settings()).await;
    let body = tokio::spawn(http1_body(fixture.addr(Kind::Web), get_request("/")));
    fixture
        .wait_until(Kind::Web, "the client connects", |pool| {
            pool.clients.as_ref().unwrap().connections == 1
        })
        .await;

    fixture.resolver.set("apps", [app.addr]);
    assert_eq!(body.await.unwrap(), "app:");
}

#[tokio::test]
async fn a_frozen_client_of_the_store_does_not_use_up_the_drain_timeout() {
    let fixture = Fixture::start(test_settings()).await;
    let mut client = tokio::net::TcpStream::connect(fixture.addr(Kind::Node))
        .await
        .unwrap();
    let preface_and_settings = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    client.write_all(preface_and_settings).await.unwrap();
    // The first byte shows that the balancer serves the connection. The client then stops reading.
    client.read_u8().await.unwrap();

    assert!(fixture.balancer.shutdown().await);
}
