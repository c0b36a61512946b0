//! What etcd's clients get from a member that has lost its leader.

use std::time::Duration;

use futures::{StreamExt, stream};
use http::Request;
use kv_proto::Method;
use kv_proto::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};
use tokio::time::{Instant, sleep};
use tonic::{Status, Streaming};

use super::{Cluster, Up, World, cluster::text, simulate, stop_all};

const GRPC: (&str, &str) = ("user-agent", "grpc-python/1.60");
const GO: (&str, &str) = ("client-api-version", "3.5.0");

/// Cuts off the first node, and waits until it has noticed.
async fn cut_off(cluster: &Cluster) {
    cluster.cut(|from, to| from == 0 || to == 0);
    sleep(Duration::from_secs(5)).await;
}

async fn found(world: &World) -> (Cluster, Vec<Up>) {
    let cluster =
        Cluster::new(world, 3, 3).with_flags("--election-timeout=1000 --request-timeout=5000");
    let nodes = cluster.found().await;
    cluster.until_ready(0).await;
    (cluster, nodes)
}

/// Calls a method with the key or name `a` on the first node. Returns the error, which is empty
/// after a success, and the time taken in tenths of a second.
async fn call(cluster: &Cluster, method: &str, headers: &[(&str, &str)]) -> (String, u128) {
    let method = Method::ALL
        .iter()
        .find(|known| known.name() == method)
        .unwrap();
    let message: &[u8] = match method {
        // A transaction whose only operation reads the key.
        Method::Txn => b"\0\0\0\0\x07\x12\x05\x0a\x03\x0a\x01a",
        _ => b"\0\0\0\0\x03\x0a\x01a",
    };

    let mut request = Request::post(method.path()).header("content-type", "application/grpc");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let began = Instant::now();
    let response = cluster.send(0, request, message).await;
    let error =
        Status::from_header_map(response.headers()).map(|status| status.message().to_owned());
    (error.unwrap_or_default(), began.elapsed().as_millis() / 100)
}

/// Watches a key on the first node.
async fn watch(
    cluster: &Cluster,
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
    let responses = WatchClient::new(cluster.client(0)).watch(requests).await;
    let mut responses = responses.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

#[test]
fn each_kind_of_client_is_refused_in_the_way_that_suits_it() {
    simulate(async |world| {
        let (cluster, nodes) = found(world).await;
        cut_off(&cluster).await;
        let no_leader = "etcdserver: no leader";
        let try_another = "there is no connection available";
        for (method, headers, error, tenths) in [
            ("Put", &[][..], no_leader, 0),
            ("Put", &[GRPC], no_leader, 70),
            ("Range", &[GRPC, ("grpc-timeout", "2S")], no_leader, 19),
            ("Put", &[GRPC, ("hasleader", "true")], no_leader, 0),
            ("Put", &[GO, ("grpc-timeout", "4999m")], try_another, 10),
            ("Put", &[GO, ("grpc-timeout", "2400m")], try_another, 6),
            ("Put", &[GO, ("grpc-timeout", "200m")], no_leader, 1),
            ("Put", &[GO, ("hasleader", "true")], no_leader, 0),
            ("Range", &[GO, ("grpc-timeout", "54500m")], no_leader, 18),
            ("RangeStream", &[GO, ("grpc-timeout", "5S")], no_leader, 49),
            ("Txn", &[GO, ("grpc-timeout", "5S")], try_another, 10),
            (
                "Authenticate",
                &[GO, ("grpc-timeout", "5S")],
                try_another,
                10,
            ),
            ("AuthStatus", &[GO, ("grpc-timeout", "5S")], try_another, 10),
            ("MemberAdd", &[GO, ("grpc-timeout", "5S")], try_another, 10),
            ("MemberAdd", &[GRPC], no_leader, 70),
            (
                "Put",
                &[GRPC, ("quorate-balancer-retry", "true")],
                no_leader,
                10,
            ),
            ("Put", &[GRPC, ("quorate-client", "1")], no_leader, 0),
        ] {
            let expected = (error.to_owned(), tenths);
            assert_eq!(
                call(&cluster, method, headers).await,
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
        let (cluster, nodes) = found(world).await;
        cut_off(&cluster).await;
        let heal = async {
            sleep(Duration::from_secs(3)).await;
            cluster.heal();
        };
        let json = cluster.send(0, Request::post("/v3/kv/put"), br#"{"key": "Yg=="}"#);
        let renewal = Request::post("/v3/lease/keepalive");
        let renewal = async { text(cluster.send(0, renewal, br#"{"ID": "7"}"#).await).await };
        let (put, read, json, renewal, ()) = tokio::join!(
            call(&cluster, "Put", &[GRPC]),
            call(&cluster, "Range", &[GO]),
            json,
            renewal,
            heal
        );
        assert!(renewal.starts_with(r#"{"result":"#), "{renewal}");
        assert_eq!((&*put.0, &*read.0, json.status().as_u16()), ("", "", 200));
        stop_all(nodes).await;
    });
}

#[test]
fn clients_of_etcd_wait_at_a_member_that_has_restarted_without_a_quorum() {
    simulate(async |world| {
        let (cluster, mut nodes) = found(world).await;
        cut_off(&cluster).await;
        nodes.remove(0).kill().await;
        nodes.push(cluster.start(0).await);
        sleep(Duration::from_secs(5)).await;
        for (timeout, tenths) in [("5S", 10), ("54500m", 18)] {
            let (error, waited) = call(&cluster, "Put", &[GO, ("grpc-timeout", timeout)]).await;
            assert_eq!(
                (&*error, waited),
                ("there is no connection available", tenths)
            );
        }
        let heal = async {
            sleep(Duration::from_secs(20)).await;
            cluster.heal();
        };
        let json = cluster.send(0, Request::post("/v3/kv/put"), br#"{"key": "Yg=="}"#);
        let (put, json, ()) = tokio::join!(call(&cluster, "Put", &[GRPC]), json, heal);
        assert_eq!((&*put.0, json.status().as_u16()), ("", 200));
        stop_all(nodes).await;
    });
}

#[test]
fn a_watch_that_requires_no_leader_outlasts_the_outage() {
    simulate(async |world| {
        let (cluster, nodes) = found(world).await;
        let mut responses = watch(&cluster, "key", &[]).await;
        cluster.cut(|_, _| true);
        sleep(Duration::from_secs(30)).await;
        cluster.heal();
        nodes[0].put("key", "1").await;
        assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);
        stop_all(nodes).await;
    });
}

#[test]
fn a_watch_that_requires_a_leader_lasts_as_long_as_it_may_in_etcd() {
    simulate(async |world| {
        let (cluster, nodes) = found(world).await;
        let mut responses = watch(&cluster, "key", &[GO, ("hasleader", "true")]).await;
        let began = Instant::now();
        cluster.cut(|_, _| true);
        while responses
            .message()
            .await
            .is_ok_and(|response| response.is_some())
        {}
        let lasted = began.elapsed().as_millis();
        assert!((4_400..5_600).contains(&lasted), "{lasted} ms");
        cluster.heal();
        stop_all(nodes).await;
    });
}
