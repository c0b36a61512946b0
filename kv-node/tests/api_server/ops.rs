//! Health, readiness, version, metrics, and the responses without a quorum.

use kv_proto::etcdserverpb::{
    MemberListRequest, PutRequest, RangeRequest, StatusRequest, lease_client::LeaseClient,
};
use serde_json::json;
use tokio::time::timeout;
use tonic::{Code, Request};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use crate::api_server::harness::TestServer;
use crate::common::{TEST_TIMEOUT, wait_until};

#[tokio::test]
async fn healthy_node_passes_probes_and_reports_its_version() {
    let server = TestServer::start().await;
    let health = server.get("/health").await;
    assert_eq!(
        (health.status, health.json()),
        (200, json!({"health": "true", "reason": ""}))
    );
    assert_eq!(server.get("/health?serializable=true").await.status, 200);
    assert_eq!(server.get("/livez").await.text(), "ok\n");

    let ready = server.get("/readyz").await;
    assert_eq!((ready.status, ready.text()), (200, "ok\n"));
    let verbose = server.get("/readyz?verbose").await;
    for check in [
        "[+]running ok\n",
        "[+]leader ok\n",
        "[+]caught_up ok\n",
        "[+]linearizable_read ok\n",
    ] {
        assert!(verbose.text().contains(check), "{}", verbose.text());
    }

    let version = server.get("/version").await.json();
    assert_eq!(
        (&version["etcdserver"], &version["etcdcluster"]),
        (&json!("3.7.1"), &json!("3.7.0"))
    );
    assert_eq!(version["storage"], version["etcdcluster"]);
    let status = server
        .request("POST", "/v3/maintenance/status", &[], "{}")
        .await;
    assert_eq!(status.json()["downgradeInfo"], json!({}));
    assert_eq!(server.get("/readyz/non_learner").await.status, 200);
    assert_eq!(version["quorate"], env!("CARGO_PKG_VERSION"));

    let head = server.request("HEAD", "/health", &[], "").await;
    assert_eq!((head.status, head.body.len()), (200, 0));
    server.stop().await;
}

/// Covers the health checks that Kubernetes, HAProxy (`OPTIONS /`) and gRPC clients send.
#[tokio::test]
async fn individual_checks_and_grpc_health_succeed() {
    let server = TestServer::start().await;
    for path in [
        "/livez/serializable_read",
        "/readyz/data_corruption",
        "/readyz/linearizable_read",
    ] {
        let response = server.get(path).await;
        assert_eq!((response.status, response.text()), (200, "ok\n"), "{path}");
    }
    assert_eq!(server.get("/readyz/nonsense").await.status, 404);

    let filtered = server.get("/readyz?verbose&exclude=leader").await;
    assert!(
        !filtered.text().contains("leader") && filtered.text().contains("running"),
        "{}",
        filtered.text()
    );
    assert_eq!(server.request("OPTIONS", "/", &[], "").await.status, 200);

    let mut health = HealthClient::new(server.channel());
    let check_request = |service: &str| HealthCheckRequest {
        service: service.to_owned(),
    };
    let state = health.check(check_request("")).await.unwrap().into_inner();
    assert_eq!(state.status(), ServingStatus::Serving);

    let mut states = health.watch(check_request("")).await.unwrap().into_inner();
    let first = states.message().await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::Serving);

    let unknown = health.check(check_request("nonsense")).await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
    drop(states);
    server.stop().await;
}

#[tokio::test]
async fn unknown_paths_and_methods_return_descriptive_errors() {
    let server = TestServer::start().await;
    for path in ["/", "/v1", "/v2/keys", "/v3alpha/kv/range", "/metric"] {
        let response = server.get(path).await;
        assert_eq!(
            response.status_and_error(),
            (404, "no_such_path".to_owned()),
            "{path}"
        );
        let paths = response.json()["paths"].to_string();
        assert!(
            paths.contains("/v1/kv/{key}") && paths.contains("/metrics"),
            "{paths}"
        );
    }

    for path in ["/health", "/livez", "/readyz", "/version", "/metrics"] {
        let response = server.request("POST", path, &[], "").await;
        assert_eq!(
            response.status_and_error(),
            (405, "method_not_allowed".to_owned()),
            "{path}"
        );
        assert_eq!(response.header("allow"), "GET, HEAD");
    }
    server.stop().await;
}

#[tokio::test]
async fn metrics_count_requests() {
    let server = TestServer::start().await;
    let mut kv = server.kv();
    // Send one valid and one invalid range, a REST request that gets a 404, and a health check.
    kv.range(RangeRequest {
        key: "a".into(),
        ..Default::default()
    })
    .await
    .unwrap();
    kv.range(RangeRequest::default()).await.unwrap_err();
    server.get("/v1/kv/nothing").await;
    server.get("/health").await;

    let page = server.get("/metrics").await;
    assert_eq!(
        page.header("content-type"),
        "text/plain; version=0.0.4; charset=utf-8"
    );
    let page = page.text();

    let service_labels = r#"grpc_service="etcdserverpb.KV",grpc_type="unary""#;
    // The put, the key and revision 2 come from the write that `TestServer::start` makes.
    for line in [
        "etcd_server_has_leader 1".to_owned(),
        "etcd_server_is_leader 1".to_owned(),
        "etcd_server_is_learner 0".to_owned(),
        "etcd_server_proposals_pending 0".to_owned(),
        "etcd_server_proposals_failed_total 0".to_owned(),
        "etcd_server_health_success 1".to_owned(),
        "etcd_debugging_mvcc_keys_total 1".to_owned(),
        "etcd_debugging_mvcc_current_revision 2".to_owned(),
        r#"quorate_rest_requests_total{code="4xx"} 1"#.to_owned(),
        format!(
            r#"grpc_server_handled_total{{grpc_code="OK",grpc_method="Put",{service_labels}}} 1"#
        ),
        format!(
            r#"grpc_server_handled_total{{grpc_code="OK",grpc_method="Range",{service_labels}}} 1"#
        ),
        format!(
            r#"grpc_server_handled_total{{grpc_code="InvalidArgument",grpc_method="Range",{service_labels}}} 1"#
        ),
        format!(r#"grpc_server_started_total{{grpc_method="Range",{service_labels}}} 2"#),
        format!(
            r#"etcd_server_id{{server_id="{:x}"}} 1"#,
            server.node.identity().member_id
        ),
    ] {
        assert!(
            page.lines().any(|actual| actual == line),
            "{line} is not in\n{page}"
        );
    }

    let metric = |name: &str| -> f64 {
        let line = page
            .lines()
            .find(|line| line.split(' ').next() == Some(name));
        line.unwrap_or_else(|| panic!("no {name} in\n{page}"))
            .rsplit(' ')
            .next()
            .unwrap()
            .parse()
            .unwrap()
    };

    // As in etcd, the first election counts. All nodes of this process share the counter.
    assert!(metric("etcd_server_leader_changes_seen_total") >= 1.0);
    assert!(metric("etcd_disk_wal_fsync_duration_seconds_count") >= 1.0);
    assert!(metric("etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"}") >= 1.0);
    if cfg!(target_os = "linux") {
        assert!(metric("process_resident_memory_bytes") > 1e6 && metric("process_open_fds") > 3.0);
    }
    assert!(
        metric("etcd_server_proposals_committed_total")
            >= metric("etcd_server_proposals_applied_total")
    );
    assert!(metric("etcd_mvcc_db_total_size_in_bytes") > 0.0);
    for name in [
        "etcd_mvcc_put_total",
        "etcd_mvcc_range_total",
        "etcd_network_client_grpc_received_bytes_total",
        "etcd_network_client_grpc_sent_bytes_total",
        "os_fd_used",
        "os_fd_limit",
    ] {
        assert!(metric(name) >= 1.0, "{name}");
    }

    // No metric family is declared twice.
    for family in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let name = family.split(' ').next().unwrap();
        assert_eq!(
            page.matches(&format!("# TYPE {name} ")).count(),
            1,
            "{name} appears twice"
        );
    }
    server.stop().await;
}

/// The value of a series of the node's metrics.
async fn read_series(server: &TestServer, series: &str) -> u64 {
    let page = server.get("/metrics").await;
    let mut lines = page.text().lines();
    let value = lines.find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value.expect(series).parse().unwrap()
}

fn with_metadata<T>(message: T, metadata: &[(&'static str, &str)]) -> Request<T> {
    let mut request = Request::new(message);
    for (name, value) in metadata {
        request.metadata_mut().insert(*name, value.parse().unwrap());
    }
    request
}

#[tokio::test]
async fn a_write_counts_as_one_failed_proposal_unless_its_client_resends_it() {
    const FAILED_PROPOSALS: &str = "etcd_server_proposals_failed_total";
    let server = TestServer::start_without_quorum().await;
    let put = PutRequest {
        key: "a".into(),
        ..Default::default()
    };

    // The first writes can still reach the log, and time out there.
    let mut failed_puts = 0;
    let until_refused = async {
        loop {
            let error = server.kv().put(put.clone()).await.unwrap_err();
            failed_puts += 1;
            if error.metadata().get("quorate-error").unwrap() == "no_leader" {
                break;
            }
        }
    };
    timeout(TEST_TIMEOUT, until_refused).await.unwrap();
    assert_eq!(read_series(&server, FAILED_PROPOSALS).await, failed_puts);

    // This header identifies etcd's Go client, which is told to send the write again.
    let go_put = with_metadata(put, &[("client-api-version", "3.5")]);
    let refusal = server.kv().put(go_put).await.unwrap_err();
    assert_eq!(refusal.message(), "there is no connection available");
    assert_eq!(read_series(&server, FAILED_PROPOSALS).await, failed_puts);
    server.stop().await;
}

#[tokio::test]
async fn refused_streams_are_counted_with_their_code() {
    let server = TestServer::start_without_quorum().await;
    let require_leader = [("hasleader", "true")];

    let watch = with_metadata(tokio_stream::pending(), &require_leader);
    server.watch().watch(watch).await.unwrap_err();
    let renewals = with_metadata(tokio_stream::pending(), &require_leader);
    let mut leases = LeaseClient::new(server.channel());
    leases.lease_keep_alive(renewals).await.unwrap_err();

    for (method, service) in [("Watch", "Watch"), ("LeaseKeepAlive", "Lease")] {
        let names = format!(r#"grpc_method="{method}",grpc_service="etcdserverpb.{service}""#);
        let labels = format!(r#"{names},grpc_type="bidi_stream""#);
        let started = format!("grpc_server_started_total{{{labels}}}");
        let refused = format!(r#"grpc_server_handled_total{{grpc_code="Unavailable",{labels}}}"#);
        assert_eq!(read_series(&server, &started).await, 1, "{method}");
        assert_eq!(read_series(&server, &refused).await, 1, "{method}");
    }
    server.stop().await;
}

#[tokio::test]
async fn node_without_quorum_is_unready_and_serves_only_stale_reads() {
    let server = TestServer::start_without_quorum().await;
    let health = server.get("/health").await;
    assert_eq!(
        (health.status, health.json()),
        (503, json!({"health": "false", "reason": "RAFT NO LEADER"}))
    );
    assert_eq!(server.get("/health?serializable=true").await.status, 200);
    assert_eq!(server.get("/livez").await.status, 200);

    let ready = server.get("/readyz").await;
    assert_eq!(ready.status, 503);
    assert!(
        ready.text().contains("[-]leader failed: ") && ready.text().contains("[+]running ok"),
        "{}",
        ready.text()
    );

    // A write is either rejected because there is no leader, or is appended to the log and times
    // out, in which case its outcome is unknown.
    let put = server.request("PUT", "/v1/kv/a", &[], "1").await;
    let (status, error) = put.status_and_error();
    let outcome = put.json()["outcome"].to_string();
    let retry_after = put.header("retry-after");
    match error.as_str() {
        "no_leader" => assert_eq!(
            (status, &*outcome, retry_after),
            (503, "\"not executed\"", "1")
        ),
        "timed_out" => assert_eq!((status, &*outcome, retry_after), (504, "\"unknown\"", "")),
        other => panic!("{other}"),
    }

    // A linearizable read fails, but a serializable one reaches the store.
    let read = server.get("/v1/kv/a").await;
    assert!(matches!(read.status, 503 | 504), "{read:?}");
    assert_eq!(read.json()["outcome"], "not executed");
    let stale = server.get("/v1/kv/a?consistency=serializable").await;
    assert_eq!(stale.status_and_error(), (404, "key_not_found".to_owned()));

    // The same holds over gRPC.
    let mut kv = server.kv();
    let rejection = kv
        .put(PutRequest {
            key: "a".into(),
            ..Default::default()
        })
        .await
        .unwrap_err();
    assert_eq!(rejection.code(), Code::Unavailable);
    let expected = ["etcdserver: no leader", "etcdserver: request timed out"];
    assert!(expected.contains(&rejection.message()), "{rejection:?}");

    let stale = RangeRequest {
        key: "a".into(),
        serializable: true,
        ..Default::default()
    };
    assert_eq!(kv.range(stale).await.unwrap().into_inner().count, 0);

    // The status and the local member list are still available.
    wait_until("no leader", || server.node.status().leader.is_none()).await;
    let status = server
        .maintenance()
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (status.leader, status.errors),
        (0, vec!["etcdserver: no leader".to_owned()])
    );

    let members = server
        .cluster()
        .member_list(MemberListRequest {
            linearizable: false,
        })
        .await
        .unwrap();
    assert_eq!(members.into_inner().members.len(), 2);
    server.stop().await;
}
