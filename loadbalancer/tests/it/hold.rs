//! Calls of etcd's clients while no node can serve them.
//!
//! The balancer *holds* such a call: it keeps it waiting, and retries until a node serves it or its
//! deadline passes. The header `quorate-client` marks Quorate's client library, which does its own
//! retries.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use kv_proto::Method;
use kv_proto::internals::hold::time_left;
use loadbalancer::Kind;
use parking_lot::Mutex;

use crate::retry::{start_closing_server, start_closing_server_with_goaway, start_freezable_node};
use crate::support::*;

type Header = (&'static str, &'static str);

const PYTHON_CLIENT: Header = ("user-agent", "grpc-python/1.60");
/// Only etcd's Go client sends this header.
const GO_CLIENT: Header = ("client-api-version", "3.7");
const NO_LEADER: Header = ("quorate-error", "no_leader");
const NOT_EXECUTED: Header = ("quorate-outcome", "not-executed");
/// etcd's Go client repeats a write after this error, but not after other UNAVAILABLE errors.
const NO_CONNECTION: &str = "there is no connection available";

/// Makes a call with the body "x". Returns its error message if it fails, and otherwise the body of
/// the response.
async fn call(fixture: &Fixture, method: Method, headers: &[Header]) -> String {
    let mut request = grpc_request(method.path(), full_body("x"));
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }

    let response = fixture.connect_http2().await.send(request).await.unwrap();
    if let Some(message) = response.headers().get("grpc-message") {
        return message.to_str().unwrap().to_owned();
    }
    let body = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(body.into()).unwrap()
}

/// A node that refuses two puts with this metadata, and echoes later ones. Also returns the headers
/// of all puts.
async fn start_node_rejecting_two_puts(
    metadata: &'static [Header],
) -> (TestBackend, Arc<Mutex<Vec<HeaderMap>>>) {
    let puts = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&puts);

    let node = TestBackend::start(move |request| {
        if request.uri().path() == Method::Put.path() {
            received.lock().push(request.headers().clone());
        }
        let should_serve = received.lock().len() > 2;

        async move {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            if should_serve {
                return grpc_ok(body);
            }
            let mut rejection = Response::builder()
                .header("grpc-status", GRPC_UNAVAILABLE)
                .header("grpc-message", "refused");
            for (name, value) in metadata {
                rejection = rejection.header(*name, *value);
            }
            rejection.body(full_body("")).unwrap()
        }
    });
    (node.await, puts)
}

#[tokio::test]
async fn calls_wait_for_a_node_and_are_executed_once() {
    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("nodes", unused_addresses());
    let node = TestBackend::echo("node").await;
    let gateway_request = Request::post("/v3/kv/put")
        .header("host", "a")
        .body(full_body("x"))
        .unwrap();

    let (put_body, stream_body, (_, gateway_body), ()) = tokio::join!(
        call(&fixture, Method::Put, &[PYTHON_CLIENT]),
        call(&fixture, Method::RangeStream, &[GO_CLIENT]),
        fixture.send_http1(Kind::Node, gateway_request),
        async {
            fixture
                .wait_until(Kind::Node, "three calls wait", |pool| pool.requests == 3)
                .await;
            fixture.resolver.set("nodes", [node.addr]);
        }
    );

    assert_eq!([put_body, stream_body, gateway_body], ["node:x"; 3]);
    assert_eq!(node.request_count(), 3);
}

#[tokio::test]
async fn held_calls_count_towards_their_clients_share_of_the_limit() {
    let mut settings = test_settings();
    // One client gets at most half of the limit, so its third call is rejected.
    settings.limits.in_flight_max = 4;
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", unused_addresses());
    let node = TestBackend::echo("node").await;
    let put = || call(&fixture, Method::Put, &[PYTHON_CLIENT]);

    let (first, second, ()) = tokio::join!(put(), put(), async {
        fixture
            .wait_until(Kind::Node, "two calls wait", |pool| pool.requests == 2)
            .await;
        let error = put().await;
        assert!(error.contains("too many concurrent requests"), "{error}");
        fixture.resolver.set("nodes", [node.addr]);
    });

    assert_eq!([first, second], ["node:x"; 2]);
    assert_eq!(fixture.pool(Kind::Node).rejected, 1);
}

#[tokio::test]
async fn timed_out_call_gets_an_error_that_its_client_retries() {
    let fixture = Fixture::start(test_settings()).await;
    // In this header, `m` stands for milliseconds.
    let deadline = ("grpc-timeout", "20m");

    for method in [Method::Put, Method::Txn, Method::Authenticate] {
        assert_eq!(
            call(&fixture, method, &[GO_CLIENT, deadline]).await,
            NO_CONNECTION
        );
        let error = call(&fixture, method, &[PYTHON_CLIENT, deadline]).await;
        assert!(error.ends_with("it was not executed"), "{error}");
    }
}

#[tokio::test]
async fn a_refused_write_is_sent_again_with_its_remaining_time() {
    let (node, puts) = start_node_rejecting_two_puts(&[NO_LEADER, NOT_EXECUTED]).await;
    let fixture = Fixture::with_nodes(&[&node]).await;

    assert_eq!(
        call(
            &fixture,
            Method::Put,
            &[PYTHON_CLIENT, ("grpc-timeout", "1H")]
        )
        .await,
        "x"
    );

    let puts = puts.lock();
    let timeouts: Vec<_> = puts.iter().map(|put| time_left(put).unwrap()).collect();
    assert!(
        matches!(timeouts[..], [first, second, third] if first > second && second > third),
        "{timeouts:?}"
    );
    // This header tells the node that the balancer will repeat a call that the node refuses.
    assert!(
        puts.iter()
            .all(|put| put.contains_key("quorate-balancer-retry"))
    );
}

#[tokio::test]
async fn other_errors_of_a_node_reach_the_client() {
    // Each case has the metadata of the node's error, and the headers of the call. The first three
    // errors are not retried. In the last two cases, the client prefers an error to waiting.
    let cases: [(&[Header], &[Header]); 5] = [
        (
            &[
                ("quorate-error", "timed_out"),
                ("quorate-outcome", "unknown"),
            ],
            &[PYTHON_CLIENT],
        ),
        (
            &[("quorate-error", "permission_denied"), NOT_EXECUTED],
            &[PYTHON_CLIENT],
        ),
        (&[], &[PYTHON_CLIENT]),
        (
            &[NO_LEADER, NOT_EXECUTED],
            &[PYTHON_CLIENT, ("hasleader", "true")],
        ),
        (
            &[NO_LEADER, NOT_EXECUTED],
            &[PYTHON_CLIENT, ("quorate-client", "1")],
        ),
    ];
    for (metadata, headers) in cases {
        let (node, puts) = start_node_rejecting_two_puts(metadata).await;
        let fixture = Fixture::with_nodes(&[&node]).await;

        assert_eq!(
            call(&fixture, Method::Put, headers).await,
            "refused",
            "{metadata:?}"
        );
        assert_eq!(puts.lock().len(), 1, "{metadata:?} {headers:?}");
    }
}

#[tokio::test]
async fn the_go_client_is_told_to_repeat_an_interrupted_call_only_if_that_is_safe() {
    let fixture = Fixture::start(test_settings()).await;
    // This server closes each connection after it has received a request, so the outcome is
    // unknown.
    let (addr, _) = start_closing_server().await;
    fixture.resolver.set("nodes", [addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;

    for method in [Method::Authenticate, Method::AuthStatus] {
        assert_eq!(call(&fixture, method, &[GO_CLIENT]).await, NO_CONNECTION);
    }
    for method in [Method::Put, Method::Txn] {
        let error = call(&fixture, method, &[GO_CLIENT]).await;
        assert!(error.ends_with("connection lost"), "{error}");
    }
}

#[tokio::test]
async fn rest_requests_are_retried_elsewhere_if_a_node_is_at_its_connection_limit() {
    let (full_node, _) =
        start_node_rejecting_two_puts(&[("quorate-error", "too_many_connections"), NOT_EXECUTED])
            .await;
    let other = TestBackend::echo("other").await;
    let fixture = Fixture::with_nodes(&[&full_node, &other]).await;

    // One of the two requests goes to the full node first.
    for _ in 0..2 {
        let put = Request::put("/v1/kv/a")
            .header("host", "a")
            .body(full_body("x"))
            .unwrap();
        assert_eq!(fixture.http1_body(Kind::Node, put).await, "other:x");
    }
    assert_eq!(full_node.request_count(), 1);
}

#[tokio::test]
async fn nodes_at_their_connection_limit_are_reported_as_overloaded_to_our_client() {
    // A GOAWAY frame: its header, the last processed stream (0), the error code (0) and the reason.
    const GO_AWAY: &[u8] = b"\0\0\x1c\x07\0\0\0\0\0\
        \0\0\0\0\0\0\0\0too many connections";
    let (addr, _) = start_closing_server_with_goaway(Some(GO_AWAY)).await;
    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("nodes", [addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;

    let mut put = grpc_request(Method::Put.path(), full_body("x"));
    put.headers_mut()
        .insert("quorate-client", "1".parse().unwrap());
    let response = fixture.connect_http2().await.send(put).await.unwrap();

    // RESOURCE_EXHAUSTED.
    assert_eq!(response.headers()["grpc-status"], "8");
    assert_eq!(response.headers()["quorate-error"], "too_many_requests");
    assert_eq!(response.headers()["quorate-outcome"], "not-executed");

    // The Go client would not repeat a write after that error.
    let error = call(&fixture, Method::Put, &[GO_CLIENT, ("grpc-timeout", "20m")]).await;
    assert_eq!(error, NO_CONNECTION);
}

#[tokio::test]
async fn calls_share_one_connection_to_a_node_until_it_is_busy() {
    let node = TestBackend::start(|request| async move {
        if request.uri().path() == Method::Put.path() {
            std::future::pending().await
        }
        grpc_ok(request.into_body().collect().await.unwrap().to_bytes())
    })
    .await;
    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("nodes", [node.addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;

    let mut calls = FuturesUnordered::new();
    for (call_count, connections) in [(64, 1), (65, 2), (90, 2)] {
        while calls.len() < call_count {
            calls.push(call(&fixture, Method::Put, &[PYTHON_CLIENT]));
        }
        tokio::select! {
            response = calls.next() => panic!("{response:?}"),
            () = fixture.wait_until(Kind::Node, "the node has all calls", |_| {
                node.request_count() == call_count
            }) => {}
        }

        let backend = fixture.backend(Kind::Node, node.addr).unwrap();
        assert_eq!(backend.connections, connections, "{call_count} calls");
    }
}

#[tokio::test]
async fn write_waits_longer_for_a_frozen_node_if_its_client_would_not_retry() {
    let (addr, freeze) = start_freezable_node().await;
    let mut settings = test_settings();
    settings.check.timeout = std::time::Duration::from_millis(500);
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("nodes", [addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;

    let in_flight_after_quorate_call = async {
        call(&fixture, Method::Put, &[("quorate-client", "1")]).await;
        fixture.backend(Kind::Node, addr).unwrap().in_flight
    };
    let (in_flight, error, ()) = tokio::join!(
        in_flight_after_quorate_call,
        call(&fixture, Method::Put, &[PYTHON_CLIENT]),
        async {
            fixture
                .wait_until(Kind::Node, "both calls are sent", |pool| {
                    // The two kinds of client use separate connections.
                    pool.backends[0].connections == 2
                })
                .await;
            freeze.send(true).unwrap();
        }
    );

    // When the call of Quorate's client ended, that of the Python client was still waiting.
    assert_eq!(in_flight, 1);
    assert!(error.ends_with("connection lost"), "{error}");
}
