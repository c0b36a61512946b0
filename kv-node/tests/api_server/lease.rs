//! etcd's Lease service. The expected responses were recorded from etcd 3.5.1.

use std::time::Duration;

use kv_proto::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tokio::time::timeout;
use tonic::{Code, Request, Status, transport::Channel};

use crate::api_server::harness::TestServer;
use crate::common::{TEST_TIMEOUT, run_in_child_process, wait_until};

impl TestServer {
    fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel())
    }
}

fn grpc_error<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

/// Grants a lease, and returns the ID and TTL in the response.
async fn grant(client: &mut LeaseClient<Channel>, id: i64, ttl: i64) -> Result<(i64, i64), Status> {
    let granted = client
        .lease_grant(pb::LeaseGrantRequest { id, ttl })
        .await?;
    let granted = granted.into_inner();
    assert!(granted.header.unwrap().revision > 0);
    Ok((granted.id, granted.ttl))
}

async fn time_to_live(client: &mut LeaseClient<Channel>, id: i64) -> pb::LeaseTimeToLiveResponse {
    let request = pb::LeaseTimeToLiveRequest { id, keys: true };
    client
        .lease_time_to_live(request)
        .await
        .unwrap()
        .into_inner()
}

fn put(key: &'static str, lease: i64) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        lease,
        ..Default::default()
    }
}

#[tokio::test]
async fn lease_grant_matches_etcd() {
    let server = TestServer::start().await;
    let mut client = server.lease();

    // `grant` takes and returns an ID and a TTL. A TTL below 2 seconds is raised to that minimum.
    // The maximum is 9,000,000,000 seconds.
    assert_eq!(grant(&mut client, 7, 60).await.unwrap(), (7, 60));
    assert_eq!(grant(&mut client, 8, 1).await.unwrap(), (8, 2));
    assert_eq!(grant(&mut client, 9, 0).await.unwrap(), (9, 2));
    assert_eq!(grant(&mut client, -5, -1).await.unwrap(), (-5, 2));
    assert_eq!(
        grant(&mut client, 10, 9_000_000_000).await.unwrap(),
        (10, 9_000_000_000)
    );
    // With the ID 0, the server chooses one.
    let (generated_id, ttl) = grant(&mut client, 0, 100).await.unwrap();
    assert!(generated_id > 0 && ttl == 100);

    assert_eq!(
        grpc_error(grant(&mut client, 7, 60).await),
        (
            Code::FailedPrecondition,
            "etcdserver: lease already exists".to_owned()
        )
    );
    // The TTL is checked first, so the existing lease 7 gets the same error as a new one.
    for id in [11, 7] {
        assert_eq!(
            grpc_error(grant(&mut client, id, 9_000_000_001).await),
            (
                Code::OutOfRange,
                "etcdserver: too large lease TTL".to_owned()
            )
        );
    }

    let listing = client
        .lease_leases(pb::LeaseLeasesRequest {})
        .await
        .unwrap()
        .into_inner();
    let ids: Vec<i64> = listing.leases.iter().map(|lease| lease.id).collect();
    assert_eq!(
        ids[ids.len() - 3..],
        [7, generated_id, 10],
        "sorted by expiry"
    );
    server.stop().await;
}

#[tokio::test]
async fn revoking_a_lease_deletes_its_keys() {
    let (server, _clock) = TestServer::start_with_manual_clock().await;
    let mut client = server.lease();
    let mut kv = server.kv();
    grant(&mut client, 7, 60).await.unwrap();
    for key in ["b", "a"] {
        kv.put(put(key, 7)).await.unwrap();
    }
    assert_eq!(
        grpc_error(kv.put(put("c", 8)).await),
        (
            Code::NotFound,
            "etcdserver: requested lease not found".to_owned()
        )
    );

    let alive = time_to_live(&mut client, 7).await;
    assert_eq!((alive.id, alive.granted_ttl, alive.ttl), (7, 60, 60));
    assert_eq!(alive.keys, ["a", "b"]);

    let revision_before = alive.header.unwrap().revision;
    let revoked = client
        .lease_revoke(pb::LeaseRevokeRequest { id: 7 })
        .await
        .unwrap();
    assert_eq!(
        revoked.into_inner().header.unwrap().revision,
        revision_before + 1
    );

    // The revoked lease is reported like one that never existed.
    for id in [7, 0] {
        let missing = time_to_live(&mut client, id).await;
        assert_eq!((missing.id, missing.ttl, missing.granted_ttl), (id, -1, 0));
        assert!(missing.keys.is_empty());
        assert_eq!(
            grpc_error(client.lease_revoke(pb::LeaseRevokeRequest { id }).await),
            (
                Code::NotFound,
                "etcdserver: requested lease not found".to_owned()
            )
        );
    }

    let range = pb::RangeRequest {
        key: "a".into(),
        range_end: "c".into(),
        ..Default::default()
    };
    assert_eq!(kv.range(range).await.unwrap().into_inner().count, 0);
    server.stop().await;
}

#[tokio::test]
async fn keepalive_responses_are_ordered_and_unknown_leases_have_ttl_0() {
    let server = TestServer::start().await;
    let mut client = server.lease();
    grant(&mut client, 7, 30).await.unwrap();
    grant(&mut client, 8, 40).await.unwrap();

    let ids = [7, 9, 8, 7, 0];
    let requests = ids.map(|id| pb::LeaseKeepAliveRequest { id });
    let responses = client
        .lease_keep_alive(tokio_stream::iter(requests))
        .await
        .unwrap();
    let mut responses = responses.into_inner();

    let mut actual = Vec::new();
    // The response stream ends after the request stream has ended.
    while let Some(response) = responses.message().await.unwrap() {
        assert!(response.header.is_some());
        actual.push((response.id, response.ttl));
    }
    assert_eq!(actual, [(7, 30), (9, 0), (8, 40), (7, 30), (0, 0)]);
    server.stop().await;
}

#[tokio::test]
async fn a_lease_expires_but_not_before_its_ttl() {
    let (server, clock) = TestServer::start_with_manual_clock().await;
    let mut client = server.lease();
    let mut kv = server.kv();
    grant(&mut client, 7, 60).await.unwrap();
    grant(&mut client, 8, 61).await.unwrap();
    kv.put(put("a", 7)).await.unwrap();
    let key_count_before = server.node.store().keys();

    clock.advance(Duration::from_secs(60));
    wait_until("the key is gone", || {
        server.node.store().keys() < key_count_before
    })
    .await;
    // A TTL of -1 means that the lease no longer exists.
    assert_eq!(time_to_live(&mut client, 7).await.ttl, -1);
    assert_eq!(time_to_live(&mut client, 8).await.ttl, 1);
    server.stop().await;
}

/// An idle stream does not delay a node that stops. Its client gets an error that tells it to use
/// another node.
#[tokio::test]
async fn shutdown_ends_keepalive_streams() {
    let server = TestServer::start().await;
    let mut client = server.lease();
    let idle_stream = client
        .lease_keep_alive(tokio_stream::pending())
        .await
        .unwrap();
    let result = tokio::spawn(async move { idle_stream.into_inner().message().await });

    server.stop().await;
    let result = timeout(TEST_TIMEOUT, result).await.unwrap().unwrap();
    // This message shows that the node ended the stream itself, instead of waiting for it and then
    // closing the connection.
    assert_eq!(
        grpc_error(result),
        (Code::Unavailable, "etcdserver: server stopped".to_owned())
    );
}

#[tokio::test]
async fn clients_that_require_a_leader_get_an_error_without_one() {
    let server = TestServer::start_without_quorum().await;
    // With etcd's `hasleader` metadata, a client asks for an error if the node has no leader.
    let keepalive_request = |require_leader: &str| {
        let mut request = Request::new(tokio_stream::pending::<pb::LeaseKeepAliveRequest>());
        request
            .metadata_mut()
            .insert("hasleader", require_leader.parse().unwrap());
        request
    };

    let no_leader = (Code::Unavailable, "etcdserver: no leader".to_owned());
    let rejected = server
        .lease()
        .lease_keep_alive(keepalive_request("true"))
        .await;
    assert_eq!(grpc_error(rejected), no_leader);
    server
        .lease()
        .lease_keep_alive(keepalive_request("false"))
        .await
        .unwrap();
    server.stop().await;

    // An open stream ends with the same error if the leader is lost later.
    let mut servers = TestServer::start_three().await;
    let index = servers
        .iter()
        .position(|server| !server.is_leader())
        .unwrap();
    let follower = servers.swap_remove(index);
    wait_until("it knows the leader", || follower.node.leader().is_some()).await;
    let opened = follower
        .lease()
        .lease_keep_alive(keepalive_request("true"))
        .await;
    let mut responses = opened.unwrap().into_inner();

    TestServer::stop_all(servers).await;
    let result = timeout(TEST_TIMEOUT, responses.message()).await.unwrap();
    assert_eq!(grpc_error(result), no_leader);
    follower.stop().await;
}

#[tokio::test]
async fn leases_are_counted() {
    // These metrics count the leases of all nodes in the process.
    run_in_child_process(
        "api_server::lease::leases_are_counted",
        assert_lease_metrics,
    )
    .await;
}

async fn assert_lease_metrics() {
    let (server, clock) = TestServer::start_with_manual_clock().await;
    let metric = async |name: &str| -> f64 {
        let page = server.get("/metrics").await;
        let line = page
            .text()
            .lines()
            .find_map(|line| line.strip_prefix(&format!("{name} ")));
        line.unwrap_or_else(|| panic!("no {name} in\n{}", page.text()))
            .parse()
            .unwrap()
    };
    const METRIC_NAMES: [&str; 5] = [
        "etcd_debugging_lease_granted_total",
        "etcd_debugging_lease_revoked_total",
        "etcd_debugging_lease_renewed_total",
        "etcd_debugging_server_lease_expired_total",
        "etcd_debugging_lease_ttl_total_count",
    ];

    let mut client = server.lease();
    // Lease 1 is renewed and then revoked. Lease 2 gets the minimum TTL of 2 s, and expires.
    grant(&mut client, 1, 600).await.unwrap();
    grant(&mut client, 2, 1).await.unwrap();
    let renewals = tokio_stream::iter([1, 7].map(|id| pb::LeaseKeepAliveRequest { id }));
    let mut responses = client
        .lease_keep_alive(renewals)
        .await
        .unwrap()
        .into_inner();
    while responses.message().await.unwrap().is_some() {}
    client
        .lease_revoke(pb::LeaseRevokeRequest { id: 1 })
        .await
        .unwrap();

    clock.advance(Duration::from_secs(2));
    wait_until("the other is over", || {
        server
            .node
            .store()
            .with_state(|state| state.lease(2).is_none())
    })
    .await;

    let mut counts = Vec::new();
    for name in METRIC_NAMES {
        counts.push(metric(name).await);
    }
    // In the order of `METRIC_NAMES`. An expiry also counts as a revocation, and the renewal of
    // the unknown lease 7 does not count.
    assert_eq!(counts, [2.0, 2.0, 1.0, 1.0, 2.0]);
    assert_eq!(
        metric("etcd_debugging_lease_ttl_total_bucket{le=\"2\"}").await,
        1.0
    );
    server.stop().await;
}

/// `/v1/leases/prune` lists leases that have not been renewed for a while, or revokes those given.
#[tokio::test(flavor = "multi_thread")]
async fn every_member_prunes_leases_although_their_clocks_differ() {
    let servers = TestServer::start_three_with_skewed_clocks().await;

    for (id, server) in (1..).zip(&servers) {
        grant(&mut server.lease(), id, 3600).await.unwrap();
        let body = serde_json::json!({"revoke": [id]}).to_string();
        let response = server.request("POST", "/v1/leases/prune", &[], body).await;

        assert_eq!(response.status, 200, "{}", response.text());
        assert_eq!(response.json()["ids"], serde_json::json!([id]));
    }
    TestServer::stop_all(servers).await;
}

#[tokio::test]
async fn pruning_can_spare_leases_that_are_not_yet_due_for_renewal() {
    let (server, clock) = TestServer::start_with_manual_clock().await;
    let (short_lease, long_lease) = (1, 2);
    grant(&mut server.lease(), short_lease, 600).await.unwrap();
    grant(&mut server.lease(), long_lease, 3600).await.unwrap();
    clock.advance(Duration::from_secs(400));

    // Both leases have been idle for 400 s, which is more than half the TTL only for the short one.
    for (idle_for_half_ttl, expected) in [
        (false, vec![short_lease, long_lease]),
        (true, vec![short_lease]),
    ] {
        let body = serde_json::json!({"idle_ms": 30_000, "idle_for_half_ttl": idle_for_half_ttl});
        let preview = server
            .request("POST", "/v1/leases/prune", &[], body.to_string())
            .await;
        assert_eq!(preview.json()["ids"], serde_json::json!(expected));
    }
    server.stop().await;
}

#[tokio::test]
async fn pruning_spares_leases_that_are_renewed_after_half_of_their_ttl_or_after_the_preview() {
    let (server, clock) = TestServer::start_with_manual_clock().await;
    let prune = async |body: serde_json::Value| {
        let response = server.request("POST", "/v1/leases/prune", &[], body.to_string());
        response.await.json()
    };
    let (leaked, late, punctual) = (1, 2, 3);
    grant(&mut server.lease(), leaked, 600).await.unwrap();
    grant(&mut server.lease(), late, 600).await.unwrap();
    grant(&mut server.lease(), punctual, 800).await.unwrap();
    // The first renewal of `punctual` was due a second ago, and may be on its way.
    clock.advance(Duration::from_secs(401));

    let preview = prune(serde_json::json!({"idle_for_half_ttl": true})).await;
    assert_eq!(preview["ids"], serde_json::json!([leaked, late]));
    assert_eq!(preview["not_overdue"], 0);
    assert_eq!(preview["recent_by_ttl"], serde_json::json!({"800": 1}));

    let wider_preview = prune(serde_json::json!({"ttl_s": 800})).await;
    assert_eq!(wider_preview["ids"], serde_json::json!([punctual]));
    assert_eq!(wider_preview["not_overdue"], 1);

    let body = serde_json::json!({"ID": late}).to_string();
    let renewal = server
        .request("POST", "/v3/lease/keepalive", &[], body)
        .await;
    assert_eq!(renewal.json()["result"]["TTL"], "600");

    let ids = [leaked, late, punctual];
    let report = prune(serde_json::json!({"idle_for_half_ttl": true, "revoke": ids})).await;
    assert_eq!(report["ids"], serde_json::json!([leaked]));
    server.stop().await;
}
