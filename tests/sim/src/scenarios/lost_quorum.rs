//! What etcd's clients get from a member that has lost its leader.

use std::time::Duration;

use futures::{StreamExt, stream};
use http::Request;
use kv_proto::Method;
use kv_proto::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};
use tokio::time::{Instant, sleep};
use tonic::{Status, Streaming};

use super::{RunningNode, TestCluster, World, cluster::read_body, simulate, stop_all};

/// The index of the node that clients call.
const FIRST_NODE: usize = 0;

/// Headers by which a node recognizes a generic gRPC client, and etcd's client for Go.
const GRPC_CLIENT: (&str, &str) = ("user-agent", "grpc-python/1.60");
const GO_CLIENT: (&str, &str) = ("client-api-version", "3.5.0");

/// Cuts off the first node, and waits until it has noticed.
async fn isolate_first_node(cluster: &TestCluster) {
    cluster.cut(|from, to| from == FIRST_NODE || to == FIRST_NODE);
    sleep(Duration::from_secs(5)).await;
}

async fn start_cluster(world: &World) -> (TestCluster, Vec<RunningNode>) {
    let node_count = 3;
    let initial_member_count = 3;
    let cluster = TestCluster::new(world, node_count, initial_member_count)
        .with_flags("--election-timeout=1000 --request-timeout=5000");
    let nodes = cluster.bootstrap().await;
    cluster.wait_until_ready(FIRST_NODE).await;
    (cluster, nodes)
}

/// Calls a method with the key or name `a` on the first node. Returns the error, which is empty
/// after a success, and the time taken in tenths of a second.
async fn timed_grpc_call(
    cluster: &TestCluster,
    method: &str,
    headers: &[(&str, &str)],
) -> (String, u128) {
    let method = Method::ALL
        .iter()
        .find(|candidate| candidate.name() == method)
        .unwrap();
    // Each message is a gRPC frame: a flag byte, a length of four bytes, and the protobuf encoding.
    let message: &[u8] = match method {
        // A transaction whose only operation reads the key.
        Method::Txn => b"\0\0\0\0\x07\x12\x05\x0a\x03\x0a\x01a",
        _ => b"\0\0\0\0\x03\x0a\x01a",
    };

    let mut request = Request::post(method.path()).header("content-type", "application/grpc");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }

    let started_at = Instant::now();
    let response = cluster.send(FIRST_NODE, request, message).await;
    let error =
        Status::from_header_map(response.headers()).map(|status| status.message().to_owned());
    (
        error.unwrap_or_default(),
        started_at.elapsed().as_millis() / 100,
    )
}

/// Watches a key on the first node.
async fn open_watch(
    cluster: &TestCluster,
    key: &'static str,
    headers: &[(&'static str, &str)],
) -> Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest {
        key: key.into(),
        ..Default::default()
    };
    let create = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };

    let mut requests = tonic::Request::new(stream::iter([create]).chain(stream::pending()));
    for (name, value) in headers {
        requests
            .metadata_mut()
            .insert(*name, value.parse().unwrap());
    }

    let responses = WatchClient::new(cluster.client(FIRST_NODE))
        .watch(requests)
        .await;
    let mut responses = responses.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

#[test]
fn error_and_delay_without_leader_depend_on_client_kind() {
    simulate(async |world| {
        let (cluster, nodes) = start_cluster(world).await;
        isolate_first_node(&cluster).await;

        let no_leader = "etcdserver: no leader";
        let no_connection = "there is no connection available";
        // The node holds a call until 100 ms before its deadline, and for at most 7 s: the request
        // timeout and two election timeouts. There are these exceptions:
        //
        // - A call from Quorate's client, or one without headers, is refused at once. So is a call
        //   that requires a leader.
        // - A call that the Go client will retry is held for
        //   max(timeout / 30, min(1 s, timeout / 4)). The client does not retry `RangeStream`, and
        //   a timeout of 200 ms is too short for another attempt.
        // - A call that a balancer will retry is held for 1 s.
        //
        // The Go client retries a `Range` after either error, but the other methods only after
        // `no_connection`. In `grpc-timeout`, `S` means seconds and `m` milliseconds.
        for (method, headers, error, expected_tenths_of_s) in [
            ("Put", &[][..], no_leader, 0),
            ("Put", &[GRPC_CLIENT], no_leader, 70),
            (
                "Range",
                &[GRPC_CLIENT, ("grpc-timeout", "2S")],
                no_leader,
                19,
            ),
            ("Put", &[GRPC_CLIENT, ("hasleader", "true")], no_leader, 0),
            (
                "Put",
                &[GO_CLIENT, ("grpc-timeout", "4999m")],
                no_connection,
                10,
            ),
            (
                "Put",
                &[GO_CLIENT, ("grpc-timeout", "2400m")],
                no_connection,
                6,
            ),
            ("Put", &[GO_CLIENT, ("grpc-timeout", "200m")], no_leader, 1),
            ("Put", &[GO_CLIENT, ("hasleader", "true")], no_leader, 0),
            (
                "Range",
                &[GO_CLIENT, ("grpc-timeout", "54500m")],
                no_leader,
                18,
            ),
            (
                "RangeStream",
                &[GO_CLIENT, ("grpc-timeout", "5S")],
                no_leader,
                49,
            ),
            (
                "Txn",
                &[GO_CLIENT, ("grpc-timeout", "5S")],
                no_connection,
                10,
            ),
            (
                "Authenticate",
                &[GO_CLIENT, ("grpc-timeout", "5S")],
                no_connection,
                10,
            ),
            (
                "AuthStatus",
                &[GO_CLIENT, ("grpc-timeout", "5S")],
                no_connection,
                10,
            ),
            (
                "MemberAdd",
                &[GO_CLIENT, ("grpc-timeout", "5S")],
                no_connection,
                10,
            ),
            ("MemberAdd", &[GRPC_CLIENT], no_leader, 70),
            (
                "Put",
                &[GRPC_CLIENT, ("quorate-balancer-retry", "true")],
                no_leader,
                10,
            ),
            ("Put", &[GRPC_CLIENT, ("quorate-client", "1")], no_leader, 0),
        ] {
            let expected = (error.to_owned(), expected_tenths_of_s);
            assert_eq!(
                timed_grpc_call(&cluster, method, headers).await,
                expected,
                "{method} {headers:?}"
            );
        }

        cluster.heal();
        assert_eq!(nodes[1].get("a").await, None);
        stop_all(nodes).await;
    });
}

#[test]
fn requests_that_wait_succeed_once_the_leader_is_back() {
    simulate(async |world| {
        let (cluster, nodes) = start_cluster(world).await;
        isolate_first_node(&cluster).await;

        let heal = async {
            sleep(Duration::from_secs(3)).await;
            cluster.heal();
        };
        let json_put = cluster.send(
            FIRST_NODE,
            Request::post("/v3/kv/put"),
            br#"{"key": "Yg=="}"#,
        );
        let renewal = Request::post("/v3/lease/keepalive");
        let renewal =
            async { read_body(cluster.send(FIRST_NODE, renewal, br#"{"ID": "7"}"#).await).await };
        let ((put_error, _), (read_error, _), json_put, renewal, ()) = tokio::join!(
            timed_grpc_call(&cluster, "Put", &[GRPC_CLIENT]),
            timed_grpc_call(&cluster, "Range", &[GO_CLIENT]),
            json_put,
            renewal,
            heal
        );

        assert!(renewal.starts_with(r#"{"result":"#), "{renewal}");
        assert_eq!(
            (&*put_error, &*read_error, json_put.status().as_u16()),
            ("", "", 200)
        );
        stop_all(nodes).await;
    });
}

#[test]
fn clients_of_etcd_wait_at_a_member_that_has_restarted_without_a_quorum() {
    simulate(async |world| {
        let (cluster, mut nodes) = start_cluster(world).await;
        isolate_first_node(&cluster).await;
        nodes.remove(FIRST_NODE).kill().await;
        nodes.push(cluster.start(FIRST_NODE).await);
        sleep(Duration::from_secs(5)).await;

        // A call of the Go client is held for a thirtieth of its timeout, and at least for 1 s.
        for (timeout, expected_tenths_of_s) in [("5S", 10), ("54500m", 18)] {
            let (error, actual_tenths_of_s) =
                timed_grpc_call(&cluster, "Put", &[GO_CLIENT, ("grpc-timeout", timeout)]).await;
            assert_eq!(
                (&*error, actual_tenths_of_s),
                ("there is no connection available", expected_tenths_of_s)
            );
        }

        let heal = async {
            sleep(Duration::from_secs(20)).await;
            cluster.heal();
        };
        let json_put = cluster.send(
            FIRST_NODE,
            Request::post("/v3/kv/put"),
            br#"{"key": "Yg=="}"#,
        );
        let ((put_error, _), json_put, ()) = tokio::join!(
            timed_grpc_call(&cluster, "Put", &[GRPC_CLIENT]),
            json_put,
            heal
        );
        assert_eq!((&*put_error, json_put.status().as_u16()), ("", 200));
        stop_all(nodes).await;
    });
}

#[test]
fn a_watch_that_requires_no_leader_outlasts_the_outage() {
    simulate(async |world| {
        let (cluster, nodes) = start_cluster(world).await;
        let mut responses = open_watch(&cluster, "key", &[]).await;

        cluster.cut(|_from, _to| true);
        sleep(Duration::from_secs(30)).await;
        cluster.heal();

        nodes[0].put("key", "1").await;
        assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);
        stop_all(nodes).await;
    });
}

#[test]
fn watch_that_requires_a_leader_ends_after_the_same_delay_as_in_etcd() {
    simulate(async |world| {
        let (cluster, nodes) = start_cluster(world).await;
        let mut responses = open_watch(&cluster, "key", &[GO_CLIENT, ("hasleader", "true")]).await;

        let started_at = Instant::now();
        cluster.cut(|_from, _to| true);
        while responses
            .message()
            .await
            .is_ok_and(|response| response.is_some())
        {}
        // The watch ends after about five election timeouts.
        let elapsed_ms = started_at.elapsed().as_millis();
        assert!((4_400..5_600).contains(&elapsed_ms), "{elapsed_ms} ms");

        cluster.heal();
        stop_all(nodes).await;
    });
}
