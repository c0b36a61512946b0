//! Calls of etcd's clients while no node can serve them.

use std::sync::Arc;

use http::{HeaderMap, Request, Response};
use http_body_util::BodyExt;
use kv_proto::Method;
use kv_proto::internals::hold::time_left;
use loadbalancer::Kind;
use parking_lot::Mutex;

use crate::retry::{hangs_up, hangs_up_with, node_that_can_freeze};
use crate::support::*;

type Header = (&'static str, &'static str);

const GRPCIO: Header = ("user-agent", "grpc-python/1.60");
const GO: Header = ("client-api-version", "3.7");
const NO_LEADER: Header = ("quorate-error", "no_leader");
const NOT_EXECUTED: Header = ("quorate-outcome", "not-executed");
const NO_CONNECTION: &str = "there is no connection available";

/// Returns the error message of a call, or else its response.
async fn call(rig: &Rig, method: Method, headers: &[Header]) -> String {
    let mut request = grpc(method.path(), full("x"));
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }

    let response = rig.http2().await.send(request).await.unwrap();
    if let Some(message) = response.headers().get("grpc-message") {
        return message.to_str().unwrap().to_owned();
    }
    let body = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(body.into()).unwrap()
}

/// A node that refuses two puts with this metadata, and echoes later ones. Also returns the headers
/// of all puts.
async fn node_that_refuses_twice(
    metadata: &'static [Header],
) -> (TestBackend, Arc<Mutex<Vec<HeaderMap>>>) {
    let puts = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&puts);

    let node = TestBackend::start(move |request| {
        if request.uri().path() == Method::Put.path() {
            received.lock().push(request.headers().clone());
        }
        let serves = received.lock().len() > 2;

        async move {
            let body = request.into_body().collect().await.unwrap().to_bytes();
            if serves {
                return grpc_ok(body);
            }
            let mut refusal = Response::builder()
                .header("grpc-status", "14")
                .header("grpc-message", "refused");
            for (name, value) in metadata {
                refusal = refusal.header(*name, *value);
            }
            refusal.body(full("")).unwrap()
        }
    });
    (node.await, puts)
}

#[tokio::test]
async fn calls_wait_for_a_node_and_are_executed_once() {
    let rig = Rig::start(config()).await;
    rig.names.set("nodes", unused_addresses());
    let node = TestBackend::echo("node").await;
    let json = Request::post("/v3/kv/put")
        .header("host", "a")
        .body(full("x"))
        .unwrap();

    let (put, stream, json, ()) = tokio::join!(
        call(&rig, Method::Put, &[GRPCIO]),
        call(&rig, Method::RangeStream, &[GO]),
        rig.http1(Kind::Node, json),
        async {
            rig.until(Kind::Node, "three calls wait", |pool| pool.requests == 3)
                .await;
            rig.names.set("nodes", [node.addr]);
        }
    );

    assert_eq!([put, stream, json.1], ["node:x"; 3]);
    assert_eq!(node.count(), 3);
}

#[tokio::test]
async fn a_call_whose_time_is_up_gets_the_error_that_its_client_retries() {
    let rig = Rig::start(config()).await;
    let deadline = ("grpc-timeout", "20m");

    for method in [Method::Put, Method::Txn, Method::Authenticate] {
        assert_eq!(call(&rig, method, &[GO, deadline]).await, NO_CONNECTION);
        let error = call(&rig, method, &[GRPCIO, deadline]).await;
        assert!(error.ends_with("it was not executed"), "{error}");
    }
}

#[tokio::test]
async fn a_refused_write_is_sent_again_with_its_remaining_time() {
    let (node, puts) = node_that_refuses_twice(&[NO_LEADER, NOT_EXECUTED]).await;
    let rig = Rig::nodes(&[&node]).await;

    assert_eq!(
        call(&rig, Method::Put, &[GRPCIO, ("grpc-timeout", "1H")]).await,
        "x"
    );

    let puts = puts.lock();
    let timeouts: Vec<_> = puts.iter().map(|put| time_left(put).unwrap()).collect();
    assert!(
        matches!(timeouts[..], [a, b, c] if a > b && b > c),
        "{timeouts:?}"
    );
    assert!(
        puts.iter()
            .all(|put| put.contains_key("quorate-balancer-retry"))
    );
}

#[tokio::test]
async fn other_errors_of_a_node_reach_the_client() {
    let cases: [(&[Header], &[Header]); 5] = [
        (
            &[
                ("quorate-error", "timed_out"),
                ("quorate-outcome", "unknown"),
            ],
            &[GRPCIO],
        ),
        (
            &[("quorate-error", "permission_denied"), NOT_EXECUTED],
            &[GRPCIO],
        ),
        (&[], &[GRPCIO]),
        (&[NO_LEADER, NOT_EXECUTED], &[GRPCIO, ("hasleader", "true")]),
        (
            &[NO_LEADER, NOT_EXECUTED],
            &[GRPCIO, ("quorate-client", "1")],
        ),
    ];
    for (metadata, headers) in cases {
        let (node, puts) = node_that_refuses_twice(metadata).await;
        let rig = Rig::nodes(&[&node]).await;

        assert_eq!(
            call(&rig, Method::Put, headers).await,
            "refused",
            "{metadata:?}"
        );
        assert_eq!(puts.lock().len(), 1, "{metadata:?} {headers:?}");
    }
}

#[tokio::test]
async fn the_go_client_is_told_to_repeat_an_interrupted_call_only_if_that_is_safe() {
    let rig = Rig::start(config()).await;
    rig.names.set("nodes", [hangs_up().await.0]);
    rig.until_usable(Kind::Node, 1).await;

    for method in [Method::Authenticate, Method::AuthStatus] {
        assert_eq!(call(&rig, method, &[GO]).await, NO_CONNECTION);
    }
    for method in [Method::Put, Method::Txn] {
        let error = call(&rig, method, &[GO]).await;
        assert!(error.ends_with("connection lost"), "{error}");
    }
}

#[tokio::test]
async fn rest_requests_leave_a_node_at_its_connection_limit() {
    let (full_node, _) =
        node_that_refuses_twice(&[("quorate-error", "too_many_connections"), NOT_EXECUTED]).await;
    let other = TestBackend::echo("other").await;
    let rig = Rig::nodes(&[&full_node, &other]).await;

    for _ in 0..2 {
        let put = Request::put("/v1/kv/a")
            .header("host", "a")
            .body(full("x"))
            .unwrap();
        assert_eq!(rig.http1(Kind::Node, put).await.1, "other:x");
    }
    assert_eq!(full_node.count(), 1);
}

#[tokio::test]
async fn nodes_at_their_connection_limit_are_reported_as_overloaded_to_our_client() {
    // The frame header, the last processed stream (0), the error code (0) and the reason.
    const GO_AWAY: &[u8] = b"\0\0\x1c\x07\0\0\0\0\0\
        \0\0\0\0\0\0\0\0too many connections";
    let (addr, _) = hangs_up_with(Some(GO_AWAY)).await;
    let rig = Rig::start(config()).await;
    rig.names.set("nodes", [addr]);
    rig.until_usable(Kind::Node, 1).await;

    let mut put = grpc(Method::Put.path(), full("x"));
    put.headers_mut()
        .insert("quorate-client", "1".parse().unwrap());
    let response = rig.http2().await.send(put).await.unwrap();

    assert_eq!(response.headers()["grpc-status"], "8");
    assert_eq!(response.headers()["quorate-error"], "too_many_requests");
    assert_eq!(response.headers()["quorate-outcome"], "not-executed");

    // The Go client would not repeat a write after that error.
    let error = call(&rig, Method::Put, &[GO, ("grpc-timeout", "20m")]).await;
    assert_eq!(error, NO_CONNECTION);
}

#[tokio::test]
async fn a_silent_node_keeps_a_write_longer_if_nobody_would_repeat_it() {
    let (addr, freeze) = node_that_can_freeze().await;
    let mut config = config();
    config.check.timeout = std::time::Duration::from_millis(500);
    let rig = Rig::start(config).await;
    rig.names.set("nodes", [addr]);
    rig.until_usable(Kind::Node, 1).await;

    let in_flight_after_own_call = async {
        call(&rig, Method::Put, &[("quorate-client", "1")]).await;
        rig.backend(Kind::Node, addr).unwrap().in_flight
    };
    let (in_flight, error, ()) = tokio::join!(
        in_flight_after_own_call,
        call(&rig, Method::Put, &[GRPCIO]),
        async {
            rig.until(Kind::Node, "both calls are sent", |pool| {
                pool.backends[0].connections == 2
            })
            .await;
            freeze.send(true).unwrap();
        }
    );

    assert_eq!(in_flight, 1);
    assert!(error.ends_with("connection lost"), "{error}");
}
