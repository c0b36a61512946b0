//! Prefix quotas: their routes, their metrics, and the error of a write that exceeds one.

use kv_core::{PREFIX_BYTES_MAX, QUOTA_ROLE};
use kv_proto::{
    etcdserverpb::PutRequest,
    v3lockpb::{LockRequest, lock_client::LockClient},
};
use serde_json::json;
use tonic::Code;

use super::harness::{HttpResponse, TestServer};
use crate::common::wait_until;

const QUOTA_EXCEEDED: &str = "quorate: prefix quota exceeded";
const ONE_KEY_LIMIT: &str = r#"{"keys_max": 1}"#;

async fn send(server: &TestServer, method: &str, path: &str, body: &str) -> HttpResponse {
    server.request(method, path, &[], body.to_owned()).await
}

async fn send_ok(server: &TestServer, method: &str, path: &str, body: &str) -> HttpResponse {
    let response = send(server, method, path, body).await;
    assert!(response.status < 300, "{path}: {}", response.text());
    response
}

#[tokio::test]
async fn exceeded_quota_is_a_definite_rejection_on_every_route() {
    let server = TestServer::start().await;
    // Prepare a deletion whose undo would exceed the quota, once the key `a/1` has used it up.
    send_ok(&server, "PUT", "/v1/kv/a/old", "").await;
    send_ok(&server, "DELETE", "/v1/kv/a/old", "").await;
    let undo_path = format!("/v1/undo?revision={}", server.node.store().revision());
    send_ok(&server, "PUT", "/v1/quotas?prefix=a/", ONE_KEY_LIMIT).await;
    send_ok(&server, "PUT", "/v1/kv/a/1", "").await;
    let revision = server.node.store().revision();
    let message = format!(
        "{QUOTA_EXCEEDED}: \"a/\" has a key limit of 1; raise it with \
         `quorate quota set a/ --keys 4`, or delete unneeded keys"
    );

    let put = PutRequest {
        key: "a/2".into(),
        ..Default::default()
    };
    let lock = LockRequest {
        name: "a/lock".into(),
        lease: 0,
    };
    let mut locks = LockClient::new(server.channel());
    for status in [
        server.kv().put(put).await.unwrap_err(),
        locks.lock(lock).await.unwrap_err(),
    ] {
        assert_eq!(status.code(), Code::FailedPrecondition);
        assert_eq!(status.message(), message);
        let metadata = status.metadata().clone().into_headers();
        assert_eq!(metadata["quorate-error"], "prefix_quota_exceeded");
        assert_eq!(metadata["quorate-outcome"], "not-executed");
    }
    let store = server.node.store();
    // The rejected lock has not left a lease behind.
    assert_eq!(store.with_state(|state| state.leases().count()), 0);

    let import = r#"{"keys": [{"key": "b", "value": ""}, {"key": "a/2", "value": ""}]}"#;
    let expected =
        json!({"error": "prefix_quota_exceeded", "message": message, "outcome": "not executed"});
    for (method, path, body) in [
        ("PUT", "/v1/kv/a/2", ""),
        ("PUT", "/v1/kv/a/2?ttl=1h", ""),
        ("POST", "/v1/import", import),
        ("POST", undo_path.as_str(), ""),
    ] {
        let response = send(&server, method, path, body).await;
        assert_eq!(response.json(), expected, "{path}");
        assert_eq!((response.status, response.header("retry-after")), (409, ""));
    }

    // `YS8y` is "a/2" in base64.
    let gateway = send(&server, "POST", "/v3/kv/put", r#"{"key": "YS8y"}"#).await;
    assert_eq!(gateway.status_and_error(), (400, message));

    // Nothing was written, not even the import's `b`, although that key is outside the quota.
    assert_eq!(store.revision(), revision);
    send_ok(&server, "PUT", "/v1/kv/b", "").await;
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_names_the_current_limit() {
    let servers = TestServer::start_three().await;
    wait_until("all know each other's version", || {
        servers
            .iter()
            .all(|server| server.node.members_are_upgraded())
    })
    .await;

    // The limit is changed through the first member, and each member in turn must name the new
    // value in its error. Every limit is too small for a put.
    for (bytes_max, server) in servers.iter().enumerate() {
        let limits = json!({"bytes_max": bytes_max}).to_string();
        send_ok(&servers[0], "PUT", "/v1/quotas?prefix=a/", &limits).await;

        let response = send(server, "PUT", "/v1/kv/a/1", "").await;
        for expected in [&format!("a limit of {bytes_max} bytes")[..], "compact"] {
            assert!(response.text().contains(expected), "{}", response.text());
        }
    }
    TestServer::stop_all(servers).await;
}

#[tokio::test]
async fn omitted_limit_stays_and_null_removes_it() {
    let server = TestServer::start().await;
    for (body, limits) in [
        (ONE_KEY_LIMIT, json!([null, 1])),
        (r#"{"bytes_max": 500}"#, json!([500, 1])),
        (r#"{"keys_max": null}"#, json!([500, null])),
    ] {
        let response = send_ok(&server, "PUT", "/v1/quotas?prefix=a/", body).await;
        let quota = response.json();
        assert_eq!(json!([quota["bytes_max"], quota["keys_max"]]), limits);
    }
    server.stop().await;
}

#[tokio::test]
async fn invalid_quota_changes_are_rejected_with_their_reason() {
    let server = TestServer::start().await;
    let quota = send_ok(&server, "PUT", "/v1/quotas?prefix=a/", ONE_KEY_LIMIT).await;

    let too_long = format!("prefix={}", "b".repeat(PREFIX_BYTES_MAX + 1));
    let unknown_field = r#"{"keys_max": 1, "bytes": 1}"#;
    for (method, query, body, status, error) in [
        ("PUT", "", ONE_KEY_LIMIT, 400, "bad_query"),
        ("PUT", "prefix=", ONE_KEY_LIMIT, 400, "bad_quota"),
        ("PUT", "prefix=%FF", ONE_KEY_LIMIT, 400, "bad_quota"),
        ("PUT", too_long.as_str(), ONE_KEY_LIMIT, 400, "bad_quota"),
        ("PUT", "prefix=b", "{}", 400, "bad_quota"),
        ("PUT", "prefix=b", "[1, 1]", 400, "bad_quota"),
        ("PUT", "prefix=b", unknown_field, 400, "bad_quota"),
        ("PUT", "prefix=a", ONE_KEY_LIMIT, 409, "nested_quota"),
        ("PUT", "prefix=a/b", ONE_KEY_LIMIT, 409, "nested_quota"),
        ("DELETE", "prefix=a", "", 409, "quota_not_found"),
        ("DELETE", "prefix=a/&dry_run", "", 400, "not_supported"),
    ] {
        let response = send(&server, method, &format!("/v1/quotas?{query}"), body).await;
        let expected = (status, error.to_owned());
        assert_eq!(response.status_and_error(), expected, "{query} {body}");
    }

    let other_site = [("origin", "http://other.example")];
    let response = server
        .request("DELETE", "/v1/quotas?prefix=a/", &other_site, "")
        .await;
    assert_eq!(response.status, 403);

    let expected = json!({"quotas": [quota.json()], "enforced": true});
    assert_eq!(server.get("/v1/quotas").await.json(), expected);
    server.stop().await;
}

#[tokio::test]
async fn quota_metrics_are_escaped_and_disappear_with_their_quota() {
    let server = TestServer::start().await;
    // The prefix ends with a quote, a backslash and a newline, which are special in a label.
    let path = "/v1/quotas?prefix=a/%22%5C%0A";
    send_ok(&server, "PUT", path, ONE_KEY_LIMIT).await;
    send_ok(&server, "PUT", "/v1/kv/a/%22%5C%0A1", "").await;
    send(&server, "PUT", "/v1/kv/a/%22%5C%0A2", "").await;

    let page = server.get("/metrics").await;
    // The stored key has 6 bytes, and a quota charges an overhead of 120 bytes for each write.
    for line in [
        r#"quorate_prefix_quota_used{prefix="a/%22%5C%0A",resource="bytes"} 126"#,
        r#"quorate_prefix_quota_limit{prefix="a/%22%5C%0A",resource="keys"} 1"#,
        r#"quorate_prefix_quota_rejected_writes_total{prefix="a/%22%5C%0A"} 1"#,
    ] {
        assert!(page.text().contains(line), "{line}");
    }

    send_ok(&server, "PUT", "/v1/quotas?prefix=b/", ONE_KEY_LIMIT).await;
    send_ok(&server, "DELETE", path, "").await;
    assert!(!server.get("/metrics").await.text().contains("a/%22"));
    server.stop().await;
}

/// Quotas are stored as the permissions of the reserved role `QUOTA_ROLE`.
#[tokio::test]
async fn quota_role_is_hidden_and_cannot_be_changed() {
    let server = TestServer::start().await;
    send_ok(&server, "PUT", "/v1/quotas?prefix=a/", ONE_KEY_LIMIT).await;

    let roles = send_ok(&server, "POST", "/v3/auth/role/list", "{}").await;
    assert!(!roles.text().contains(QUOTA_ROLE));

    // One body has the fields of all the calls below.
    let body = json!({"name": QUOTA_ROLE, "role": QUOTA_ROLE, "user": "ada", "key": "YS8="});
    let reserved = "quorate: this role name is reserved for prefix quotas";
    for (call, expected) in [
        ("role/get", "etcdserver: role name not found"),
        ("role/add", reserved),
        ("role/delete", reserved),
        ("role/grant", reserved),
        ("role/revoke", reserved),
        ("user/grant", reserved),
    ] {
        let path = format!("/v3/auth/{call}");
        let response = send(&server, "POST", &path, &body.to_string()).await;
        assert_eq!(response.json()["error"], expected, "{call}");
    }
    server.stop().await;
}
