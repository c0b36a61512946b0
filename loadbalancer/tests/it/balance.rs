//! Distribution of requests, and what the balancer passes through.

use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http::{Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper_util::rt::TokioIo;
use loadbalancer::Kind;
use tokio::net::TcpStream;

use crate::support::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_on_one_connection_are_distributed_round_robin() {
    let nodes = [
        TestBackend::echo("a").await,
        TestBackend::echo("b").await,
        TestBackend::echo("c").await,
    ];
    let fixture = Fixture::with_nodes(&nodes.each_ref()).await;
    let client = fixture.connect_http2().await;

    let calls = (0..300).map(|_| client.call("/etcdserverpb.KV/Put", "x"));
    for reply in futures::future::join_all(calls).await {
        assert_eq!(reply.status, GRPC_OK);
    }

    assert_eq!(
        nodes.each_ref().map(|backend| backend.request_count()),
        [100, 100, 100]
    );
    assert_eq!(fixture.pool(Kind::Node).requests, 300);
}

#[tokio::test]
async fn the_status_and_a_leader_transfer_of_an_etcd_client_go_to_the_leader() {
    let nodes = [
        TestBackend::echo("a").await,
        TestBackend::echo("b").await,
        TestBackend::echo("c").await,
    ];
    nodes[1].is_leader.store(true, SeqCst);
    let fixture = Fixture::with_nodes(&nodes.each_ref()).await;
    let client = fixture.connect_http2().await;

    let etcdctl = "client-api-version";
    let quorate = "quorate-client";
    for (header, method, expected_counts) in [
        (etcdctl, "Status", [0, 3, 0]),
        (etcdctl, "MoveLeader", [0, 6, 0]),
        (etcdctl, "Defragment", [1, 7, 1]),
        (quorate, "Status", [2, 8, 2]),
    ] {
        let path = format!("/etcdserverpb.Maintenance/{method}");
        for _ in 0..3 {
            let mut request = grpc_request(&path, full_body("x"));
            request.headers_mut().insert(header, "1".parse().unwrap());
            assert_eq!(client.send(request).await.unwrap().status(), 200);
        }

        let counts = nodes.each_ref().map(TestBackend::request_count);
        assert_eq!(counts, expected_counts, "{header}, {method}");
    }
}

/// Sends one frame at a time and gets it back before the next, on a stream that stays open.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_flows_both_ways_and_keeps_its_trailers() {
    let node = TestBackend::start(|request: Request<hyper::body::Incoming>| async move {
        let mut body = request.into_body();
        let (mut sender, receiver) = futures::channel::mpsc::channel(0);
        tokio::spawn(async move {
            while let Some(Ok(frame)) = body.frame().await {
                let _ = sender.send(Ok(frame)).await;
            }
            // Any status that the balancer would not produce itself will do.
            let _ = sender.send(Ok(Frame::trailers(grpc_trailers("7")))).await;
        });
        Response::new(StreamBody::new(receiver).boxed_unsync())
    })
    .await;
    let fixture = Fixture::with_nodes(&[&node]).await;
    let client = fixture.connect_http2().await;

    let (mut sender, receiver) = futures::channel::mpsc::channel(0);
    let request = grpc_request(
        "/etcdserverpb.Watch/Watch",
        StreamBody::new(receiver).boxed_unsync(),
    );
    let mut body = client.send(request).await.unwrap().into_body();

    for i in 0..100u8 {
        let message = grpc_message(&[i; 1000]);
        sender.send(Ok(Frame::data(message.clone()))).await.unwrap();
        let mut echoed = Vec::new();
        while echoed.len() < message.len() {
            echoed.extend(body.frame().await.unwrap().unwrap().into_data().unwrap());
        }
        assert_eq!(echoed, message);
    }
    assert_eq!(fixture.backend(Kind::Node, node.addr).unwrap().in_flight, 1);

    drop(sender);
    let response_trailers = body
        .frame()
        .await
        .unwrap()
        .unwrap()
        .into_trailers()
        .unwrap();
    assert_eq!(response_trailers["grpc-status"], "7");
    assert!(body.frame().await.is_none());

    drop(body);
    fixture
        .wait_until(Kind::Node, "idle", |pool| pool.backends[0].in_flight == 0)
        .await;
}

/// The bodies are larger than all windows and buffers on the way, in both directions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bodies_longer_than_any_buffer_pass_unchanged() {
    const CHUNK_BYTES: usize = 300_000;
    const CHUNKS: usize = 100;
    let echo = |request: Request<hyper::body::Incoming>| async move {
        Response::new(
            StreamBody::new(
                request
                    .into_body()
                    .into_data_stream()
                    .map(|data| Ok(Frame::data(data.unwrap()))),
            )
            .boxed_unsync(),
        )
    };
    let node = TestBackend::start(echo).await;
    let app = TestBackend::start(echo).await;
    let fixture = Fixture::with_nodes(&[&node]).await;
    fixture.resolver.set("apps", [app.addr]);
    fixture.wait_until_usable(Kind::Web, 1).await;

    let chunks = || {
        futures::stream::iter(
            (0..CHUNKS).map(|i| Ok(Frame::data(Bytes::from(vec![i as u8; CHUNK_BYTES])))),
        )
    };
    let assert_intact = |received: &[u8]| {
        assert_eq!(received.len(), CHUNK_BYTES * CHUNKS);
        assert!(
            received
                .iter()
                .enumerate()
                .all(|(i, byte)| *byte == (i / CHUNK_BYTES) as u8)
        );
    };

    let request = grpc_request("/x", StreamBody::new(chunks()).boxed_unsync());
    let response = fixture.connect_http2().await.send(request).await.unwrap();
    assert_intact(&response.into_body().collect().await.unwrap().to_bytes());

    let stream = tokio::net::TcpStream::connect(fixture.addr(Kind::Web))
        .await
        .unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);
    let request = Request::post("/x")
        .header("host", "a")
        .body(StreamBody::new(chunks()).boxed_unsync())
        .unwrap();
    let response = sender.send_request(request).await.unwrap();
    assert_intact(&response.into_body().collect().await.unwrap().to_bytes());
}

#[tokio::test]
async fn http1_clients_reach_nodes_with_path_host_and_body() {
    let node = TestBackend::start(|request: Request<hyper::body::Incoming>| async move {
        let (parts, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let header = |name: &str| {
            parts
                .headers
                .get(name)
                .map_or("-", |value| value.to_str().unwrap())
                .to_owned()
        };

        let text = format!(
            "{} {} {:?} host={} for={} private={} body={}",
            parts.method,
            parts.uri,
            parts.version,
            header("host"),
            header("x-forwarded-for"),
            header("x-private"),
            String::from_utf8_lossy(&body),
        );
        Response::builder()
            .status(201)
            .header("x-revision", "7")
            .body(full_body(text))
            .unwrap()
    })
    .await;
    let fixture = Fixture::with_nodes(&[&node]).await;

    let request = Request::put("/v1/kv/a%20b?lease=1")
        .header("host", "store.test")
        .header("connection", "x-private")
        .header("x-private", "1")
        .body(full_body("value"))
        .unwrap();
    let (response, text) = fixture.send_http1(Kind::Node, request).await;
    assert_eq!(
        (
            response.status().as_u16(),
            &response.headers()["x-revision"]
        ),
        (201, &"7".parse().unwrap())
    );
    assert_eq!(
        text,
        "PUT /v1/kv/a%20b?lease=1 HTTP/1.1 host=store.test for=127.0.0.1 private=- body=value"
    );

    // Requests other than gRPC are converted from HTTP/2 to HTTP/1.1.
    let request = Request::get("http://store.test/v1/kv/c")
        .body(full_body(""))
        .unwrap();
    let response = fixture.connect_http2().await.send(request).await.unwrap();
    let text = response.into_body().collect().await.unwrap().to_bytes();
    assert_eq!(
        text,
        "GET /v1/kv/c HTTP/1.1 host=store.test for=127.0.0.1 private=- body="
    );
}

#[tokio::test]
async fn web_apps_take_turns_and_their_connections_are_reused() {
    let apps = [TestBackend::echo("a").await, TestBackend::echo("b").await];
    let fixture = Fixture::with_apps(&apps.each_ref()).await;

    let stream = tokio::net::TcpStream::connect(fixture.addr(Kind::Web))
        .await
        .unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);

    for _ in 0..20 {
        sender.ready().await.unwrap();
        let response = sender.send_request(get_request("/")).await.unwrap();
        // The body is "a:" or "b:".
        assert_eq!(
            response
                .into_body()
                .collect()
                .await
                .unwrap()
                .to_bytes()
                .len(),
            2
        );
    }

    assert_eq!(
        apps.each_ref().map(|backend| backend.request_count()),
        [10, 10]
    );
    for app in &apps {
        // A request can arrive just before the previous connection is back in the pool.
        let connections = fixture.backend(Kind::Web, app.addr).unwrap().connections;
        assert!(
            (1..=2).contains(&connections),
            "{connections} connections for 10 requests in a row"
        );
    }
}

/// Connections are also reused after responses without a body.
#[tokio::test]
async fn head_and_no_content_responses_keep_the_connection() {
    let app = TestBackend::start(|request: Request<hyper::body::Incoming>| async move {
        let status = if request.uri().path() == "/empty" {
            204
        } else {
            200
        };
        let body = if status == 204 {
            full_body("")
        } else {
            full_body("12345")
        };
        Response::builder().status(status).body(body).unwrap()
    })
    .await;
    let fixture = Fixture::with_apps(&[&app]).await;

    for _ in 0..5 {
        let (response, body) = fixture
            .send_http1(
                Kind::Web,
                Request::head("/")
                    .header("host", "a")
                    .body(full_body(""))
                    .unwrap(),
            )
            .await;
        assert_eq!(
            (
                response.headers()["content-length"].to_str().unwrap(),
                &body[..]
            ),
            ("5", "")
        );

        let (response, _) = fixture.send_http1(Kind::Web, get_request("/empty")).await;
        assert_eq!(response.status(), 204);
    }

    // The ten requests have reused their connections to the backend.
    assert!(fixture.backend(Kind::Web, app.addr).unwrap().connections <= 2);
}

/// Server-sent events: each event arrives before the backend sends the next one.
#[tokio::test]
async fn endless_responses_are_streamed() {
    let (event_sender, events) = tokio::sync::mpsc::channel::<&'static str>(1);
    let events = std::sync::Mutex::new(Some(events));
    let backend = TestBackend::start(move |_| {
        let events = events.lock().unwrap().take().expect("one request");
        let frames = futures::stream::unfold(events, |mut events| async move {
            let frame = Frame::data(Bytes::from(events.recv().await?));
            Some((Ok(frame), events))
        });
        let body = StreamBody::new(frames).boxed_unsync();
        async move {
            Response::builder()
                .header("content-type", "text/event-stream")
                .body(body)
                .unwrap()
        }
    })
    .await;

    let fixture = Fixture::with_apps(&[&backend]).await;
    let stream = TcpStream::connect(fixture.addr(Kind::Web)).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);

    let mut response = sender.send_request(get_request("/events")).await.unwrap();
    for event in ["data: a\n\n", ": still here\n\n", "data: b\n\n"] {
        event_sender.send(event).await.unwrap();
        let frame = tokio::time::timeout(TIMEOUT, response.frame())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        assert_eq!(frame.into_data().unwrap(), event);
    }

    drop(event_sender);
    assert!(response.frame().await.is_none(), "the end is passed on too");
}

#[tokio::test]
async fn watch_ends_when_its_node_freezes_and_the_browser_is_told_to_retry() {
    let node = TestBackend::start(|request| async move {
        if request.uri().path() != "/v1/kv/a" {
            return grpc_ok("");
        }
        let body = StreamBody::new(futures::stream::pending()).boxed_unsync();
        let response = Response::builder().header("content-type", "text/event-stream");
        response.body(body).unwrap()
    })
    .await;

    let mut settings = test_settings();
    settings.check.timeout = std::time::Duration::from_millis(500);
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", [node.addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;

    let watch_request = || {
        let mut request = get_request("/v1/kv/a?watch");
        let headers = request.headers_mut();
        headers.insert("accept", "text/event-stream".parse().unwrap());
        request
    };
    let stream = TcpStream::connect(fixture.addr(Kind::Node)).await.unwrap();
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let mut events = sender.send_request(watch_request()).await.unwrap();

    // The node freezes: its connections stay open, but it no longer answers health checks.
    node.readyz_status
        .store(NO_RESPONSE, std::sync::atomic::Ordering::SeqCst);
    let end = tokio::time::timeout(TIMEOUT, events.frame()).await;
    assert!(end.expect("the watch ends").unwrap().is_err());

    // The browser reconnects while no node is left. An `EventSource` gives up at any status other
    // than 200, so it gets a delay for its next attempt, and the error as a comment.
    node.kill();
    let (head, event) = fixture.send_http1(Kind::Node, watch_request()).await;
    assert_eq!(head.status(), 200);
    assert!(event.starts_with("retry: 1000\n: {"), "{event}");
}

/// The requests have the headers of Chromium, which sends `Sec-Fetch-Dest` only to localhost and
/// over HTTPS.
#[tokio::test]
async fn reloaded_page_alternates_backends_regardless_of_subresources() {
    const HTML: (&str, &str) = ("accept", "text/html,application/xhtml+xml,*/*;q=0.8");
    const NAVIGATION: (&str, &str) = ("upgrade-insecure-requests", "1");
    let apps = [TestBackend::echo("a").await, TestBackend::echo("b").await];
    let fixture = Fixture::with_apps(&apps.each_ref()).await;

    let get_body = async |headers: &[(&'static str, &str)]| {
        let mut request = get_request("/");
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        fixture.http1_body(Kind::Web, request).await
    };

    let page_headers: [&[_]; 2] = [
        &[HTML, NAVIGATION],
        &[HTML, NAVIGATION, ("sec-fetch-dest", "document")],
    ];
    let image: &[_] = &[("accept", "image/*,*/*;q=0.8")];
    let script_fetch: &[_] = &[("accept", "text/html")];
    let iframe: &[_] = &[HTML, NAVIGATION, ("sec-fetch-dest", "iframe")];

    let mut page_bodies = String::new();
    for page in page_headers {
        for subresource in [image, image, script_fetch, script_fetch, iframe, iframe] {
            page_bodies += &get_body(page).await;
            get_body(subresource).await;
        }
    }

    // Each page is "a:" or "b:", so no backend has served two pages in a row.
    assert!(
        !page_bodies.contains("a:a:") && !page_bodies.contains("b:b:"),
        "{page_bodies}"
    );
    assert_eq!(apps.each_ref().map(TestBackend::request_count), [12, 12]);
}

#[tokio::test]
async fn form_reaches_every_instance_regardless_of_following_requests() {
    let mut apps = vec![TestBackend::echo("a").await];
    for name in ["b", "c", "d"] {
        apps.push(TestBackend::echo(name).await);
        let fixture = Fixture::with_apps(&apps.iter().collect::<Vec<_>>()).await;
        let navigate = async |method: &str, path: &str| {
            let request = Request::builder()
                .method(method)
                .uri(path)
                .header("host", "balancer.test")
                .header("accept", "text/html")
                .header("sec-fetch-dest", "document");
            fixture
                .http1_body(Kind::Web, request.body(full_body("")).unwrap())
                .await
        };

        // If all requests shared one round-robin counter, a sequence whose length is a multiple of
        // the number of instances would always send the form to the same one.
        let following_requests = [("GET", "/cart"), ("POST", "/orders"), ("GET", "/thanks")];
        for count in 1..=following_requests.len() {
            // Each instance responds with its name.
            let mut reached = std::collections::BTreeSet::new();
            for _ in &apps {
                reached.insert(navigate("POST", "/cart").await);
                for (method, path) in &following_requests[..count] {
                    navigate(method, path).await;
                }
            }
            assert_eq!(
                reached.len(),
                apps.len(),
                "with {count} further requests: {reached:?}"
            );
        }
    }
}
