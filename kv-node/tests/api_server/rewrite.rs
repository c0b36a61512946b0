//! Undo, revert and import over HTTP, and puts with a TTL.
//!
//! Undo reverses one revision, and revert restores keys to an earlier one. `previewed` is the
//! revision at which the client has seen a dry run: the request fails if a key that it would write
//! has changed since.

use kv_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, lease_client::LeaseClient,
};
use serde_json::{Value, json};

use crate::api_server::harness::{HttpResponse, TestServer};

/// Returns the revision of the put.
async fn put(server: &TestServer, target: &str, value: &'static str) -> i64 {
    let response = server
        .request("PUT", &format!("/v1/kv/{target}"), &[], value)
        .await;
    expect_revision(&response)
}

async fn post(server: &TestServer, target: &str, body: Value) -> HttpResponse {
    server
        .request("POST", &format!("/v1/{target}"), &[], body.to_string())
        .await
}

async fn post_without_body(server: &TestServer, target: String) -> HttpResponse {
    post(server, &target, Value::Null).await
}

/// Asserts that the request succeeded, and returns its revision.
fn expect_revision(response: &HttpResponse) -> i64 {
    assert_eq!(response.status, 200, "{}", response.text());
    response.json()["revision"].as_i64().unwrap()
}

/// Asserts that the request was not executed, and returns its status and message.
fn expect_rejection(response: &HttpResponse) -> String {
    let error = response.json();
    assert_eq!(error["outcome"], "not executed");
    format!("{} {}", response.status, error["message"].as_str().unwrap())
}

/// Deletes the keys below `app/`, and returns the revision of the deletion.
async fn delete_app_keys(server: &TestServer) -> i64 {
    let delete = DeleteRangeRequest {
        key: "app/".into(),
        range_end: "app0".into(),
        prev_kv: false,
    };
    server
        .kv()
        .delete_range(delete)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision
}

/// The keys below `app/`, as `key=value`.
async fn list_app_keys(server: &TestServer) -> Vec<String> {
    let page = server.get("/v1/kv/?prefix=app/").await.json();
    let mut pairs = Vec::new();
    for item in page["items"].as_array().unwrap() {
        pairs.push(format!(
            "{}={}",
            item["key"].as_str().unwrap(),
            item["value"].as_str().unwrap()
        ));
    }
    pairs
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_keys_return_in_one_revision_through_a_follower() {
    let servers = TestServer::start_three().await;
    let follower = servers.iter().find(|server| !server.is_leader()).unwrap();
    let keys: Vec<_> = (0..10_000)
        .map(|n| json!({"key": format!("app/{n:06}"), "value": n.to_string()}))
        .collect();
    let import_revision = expect_revision(&post(follower, "import", json!({ "keys": keys })).await);
    let delete_revision = delete_app_keys(follower).await;
    assert_eq!(delete_revision, import_revision + 1);

    let report = post_without_body(follower, format!("undo?revision={delete_revision}"))
        .await
        .json();
    assert_eq!(
        (&report["revision"], &report["created"]),
        (&json!(delete_revision + 1), &json!(10_000))
    );
    // A report lists at most 100 keys.
    assert_eq!(report["changes"].as_array().unwrap().len(), 100);

    for server in &servers {
        let page = server.get("/v1/kv/?prefix=app/&limit=1").await.json();
        assert_eq!(
            (&page["revision"], &page["remaining"]),
            (&json!(delete_revision + 1), &json!(9_999))
        );
        assert_eq!(
            server
                .get("/v1/kv/app/009999?consistency=serializable")
                .await
                .text(),
            "9999"
        );
    }
    TestServer::stop_all(servers).await;
}

#[tokio::test]
async fn later_changes_conflict_with_undo_and_previewed_revert() {
    let server = TestServer::start().await;
    put(&server, "app/a", "1").await;
    let before_delete = put(&server, "app/b", "2").await;
    let delete_revision = delete_app_keys(&server).await;
    let later_revision = put(&server, "app/b", "3").await;

    let rejected = post_without_body(&server, format!("undo?revision={delete_revision}")).await;
    assert_eq!(
        expect_rejection(&rejected),
        format!(
            r#"409 key "app/b" has changed since the revision to undo, at revision {later_revision}"#
        )
    );

    // With `force`, the undo would overwrite the later change, which the dry run points out.
    let preview = post_without_body(
        &server,
        format!("undo?revision={delete_revision}&force&dry_run"),
    )
    .await
    .json();
    let changes = json!([
        {"action": "update", "key": "app/b", "before": "3", "after": "2", "later": later_revision},
        {"action": "create", "key": "app/a", "after": "1"},
    ]);
    assert_eq!(
        (&preview["changes"], &preview["applied"]),
        (&changes, &json!(false))
    );

    // `previewed` rejects a request if a key that it would write has changed since that revision.
    // The revert would delete the new key.
    let newest_revision = put(&server, "app/c", "4").await;
    let rejected = post_without_body(
        &server,
        format!("revert?prefix=app/&to={before_delete}&previewed={later_revision}"),
    )
    .await;
    assert_eq!(
        expect_rejection(&rejected),
        format!(r#"409 key "app/c" has changed since the preview, at revision {newest_revision}"#)
    );
    assert_eq!(list_app_keys(&server).await, ["app/b=3", "app/c=4"]);

    // The undo does not write `app/c`, so its preview is still valid.
    expect_revision(
        &post_without_body(
            &server,
            format!("undo?revision={delete_revision}&force&previewed={later_revision}"),
        )
        .await,
    );
    assert_eq!(
        list_app_keys(&server).await,
        ["app/a=1", "app/b=2", "app/c=4"]
    );
    server.stop().await;
}

#[tokio::test]
async fn undo_of_compacted_history_reports_the_oldest_revision() {
    let server = TestServer::start().await;
    let compacted = put(&server, "app/a", "1").await;
    let oldest_readable = put(&server, "app/a", "2").await;
    let newest = put(&server, "app/a", "3").await;
    server
        .kv()
        .compact(CompactionRequest {
            revision: oldest_readable,
            physical: true,
        })
        .await
        .unwrap();

    // Undoing a revision needs the state before it, so even `oldest_readable` cannot be undone.
    for target in [
        format!("undo?revision={compacted}"),
        format!("undo?revision={oldest_readable}"),
        format!("undo?revision={oldest_readable}&force"),
        format!("revert?key=app/a&to={compacted}"),
    ] {
        let expected = format!(
            "410 the history that this needs has been compacted: the oldest revision left is {oldest_readable}"
        );
        assert_eq!(
            expect_rejection(&post_without_body(&server, target).await),
            expected
        );
    }

    // These requests name a future revision, or lack the key or the revision.
    for target in [
        "undo?revision=99",
        "revert?key=app/a&to=99",
        "revert?to=3",
        "revert?key=&to=3",
        "revert?prefix=&to=3",
        "undo",
    ] {
        assert_eq!(
            post_without_body(&server, target.to_owned()).await.status,
            400,
            "{target}"
        );
    }

    // The revision after `oldest_readable` can be undone, but only once.
    expect_revision(&post_without_body(&server, format!("undo?revision={newest}")).await);
    assert!(
        expect_rejection(&post_without_body(&server, format!("undo?revision={newest}")).await)
            .ends_with("which is the same undo")
    );
    assert_eq!(list_app_keys(&server).await, ["app/a=2"]);
    server.stop().await;
}

#[tokio::test]
async fn leased_keys_are_not_pruned_or_restored_after_revocation() {
    let server = TestServer::start().await;
    let mut leases = LeaseClient::new(server.channel());
    put(&server, "app/old", "1").await;
    // A put with `ttl` creates a lease for its key. The 60.5 seconds are rounded up.
    let lock_put = server
        .request("PUT", "/v1/kv/app/lock?ttl=1m0.5s", &[], "me")
        .await;
    let id = lock_put.header("quorate-lease").parse().unwrap();
    let lease = leases
        .lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((lease.granted_ttl, lease.keys.len()), (61, 1));

    // A rejected put leaves no lease behind.
    let conflict = server
        .request(
            "PUT",
            "/v1/kv/app/lock?ttl=1h",
            &[("if-none-match", "*")],
            "you",
        )
        .await;
    assert_eq!(conflict.status, 412);
    assert_eq!(
        leases
            .lease_leases(LeaseLeasesRequest {})
            .await
            .unwrap()
            .into_inner()
            .leases
            .len(),
        1
    );

    // `prune` deletes the keys that the import lacks, except for those with a lease.
    let dump = json!({"prefix": "app/", "keys": [{"key": "app/new", "value": "2"}]});
    expect_revision(&post(&server, "import?prune", dump).await);
    assert_eq!(list_app_keys(&server).await, ["app/lock=me", "app/new=2"]);

    // Once its lease is revoked, a revert does not restore the key, and reports it as `leave_out`.
    leases
        .lease_revoke(LeaseRevokeRequest { id })
        .await
        .unwrap();
    let report = post_without_body(
        &server,
        format!("revert?prefix=app/&to={}", expect_revision(&lock_put)),
    )
    .await
    .json();
    assert_eq!(
        report["changes"][0],
        json!({"action": "leave_out", "key": "app/lock"})
    );
    assert_eq!(list_app_keys(&server).await, ["app/old=1"]);
    server.stop().await;
}

#[tokio::test]
async fn a_bad_import_changes_nothing() {
    let server = TestServer::start().await;
    let valid = json!({"key": "app/a", "value": "1"});
    for (dump, expected) in [
        (
            json!({"prefix": "app/", "keys": [valid, valid]}),
            r#"400 key "app/a" occurs twice"#,
        ),
        (
            json!({"prefix": "app/", "keys": [valid, {"key": "b", "value": ""}]}),
            r#"400 key "b" does not begin"#,
        ),
        (json!({"keys": [valid]}), "400 pruning needs a prefix"),
        (
            json!({"prefix": "app/", "keys": [valid, {"key": "app/b", "value": "v".repeat(2 << 20)}]}),
            "413 ",
        ),
    ] {
        let rejected = expect_rejection(&post(&server, "import?prune", dump).await);
        assert!(rejected.starts_with(expected), "{rejected}");
    }

    assert!(list_app_keys(&server).await.is_empty());
    server.stop().await;
}

#[tokio::test]
async fn glob_revert_restores_only_matching_keys_and_appears_in_history() {
    let server = TestServer::start().await;
    for key in [
        "app/pods/shop/a",
        "app/services/specs/shop/b",
        "app/pods/other/c",
    ] {
        put(&server, key, "1").await;
    }
    let before_delete = delete_app_keys(&server).await - 1;

    expect_revision(
        &post_without_body(
            &server,
            format!("revert?prefix=app/*/shop/&glob&to={before_delete}"),
        )
        .await,
    );
    assert_eq!(
        list_app_keys(&server).await,
        ["app/pods/shop/a=1", "app/services/specs/shop/b=1"]
    );

    // The history lists the newest revision first. Its field `rewrite` marks the revert.
    let history = server.get("/v1/history?prefix=app/&limit=2").await.json();
    let [reverted, deleted] = [0, 1].map(|index| &history["revisions"][index]);
    assert_eq!(
        (&reverted["rewrite"], &deleted["rewrite"]),
        (
            &json!({"action": "revert", "revision": before_delete}),
            &Value::Null
        )
    );
    assert_eq!(reverted["author"], deleted["author"]);
    server.stop().await;
}

#[tokio::test]
async fn writes_reject_unsupported_conditions_and_dry_runs() {
    let server = TestServer::start().await;
    let put_revision = put(&server, "app/a", "whole").await;
    let undo = format!("/v1/undo?revision={put_revision}");
    // `YXBwL2E=` is "app/a" in base64.
    let deletion = r#"{"key": "YXBwL2E="}"#;

    // Each request asks for a dry run, a condition or a partial write in a way that its route does
    // not support. Ignoring that part would make a write that the client did not intend.
    for (method, target, headers, body) in [
        ("POST", undo.as_str(), &[][..], r#"{"dry_run": true}"#),
        ("POST", &undo, &[("if-match", "\"1\"")], ""),
        ("POST", "/v1/revert?prefix=app/&to=1", &[], "dry_run=true"),
        (
            "POST",
            "/v1/import?prune",
            &[],
            r#"{"prefix": "app/", "keys": [], "dry_run": true}"#,
        ),
        (
            "PUT",
            "/v1/kv/app/a",
            &[("content-range", "bytes 2-4/5")],
            "ole",
        ),
        ("DELETE", "/v1/kv/app/a", &[], "dry_run=true"),
        (
            "DELETE",
            "/v1/kv/app/a",
            &[("if-unmodified-since", "Thu, 01 Jan 2015 00:00:00 GMT")],
            "",
        ),
        ("POST", "/v3/kv/deleterange?dryRun=All", &[], deletion),
        (
            "POST",
            "/v3/kv/deleterange",
            &[("if-match", "\"1\"")],
            deletion,
        ),
        (
            "POST",
            "/v3/kv/deleterange",
            &[],
            r#"{"key": "YXBwL2E=", "dry_run": true}"#,
        ),
        ("POST", "/v1/cluster/trace?dry_run", &[], ""),
    ] {
        let response = server.request(method, target, headers, body).await;
        assert_eq!(
            response.status,
            400,
            "{method} {target} {body}: {}",
            response.text()
        );
    }

    assert_eq!(
        expect_revision(&server.get("/v1/revision").await),
        put_revision
    );
    server.stop().await;
}

#[tokio::test]
async fn revert_to_a_time_before_the_first_write_is_rejected() {
    let server = TestServer::start().await;
    put(&server, "app/a", "1").await;

    let response = post_without_body(&server, "revert?prefix=app/&to=10d".to_owned()).await;
    let rejection = expect_rejection(&response);
    assert!(rejection.contains("before the first write"), "{rejection}");
    assert_eq!(list_app_keys(&server).await, ["app/a=1"]);

    expect_revision(&post_without_body(&server, "revert?prefix=app/&to=1".to_owned()).await);
    assert!(list_app_keys(&server).await.is_empty());
    server.stop().await;
}

#[tokio::test]
async fn future_revisions_return_descriptive_errors() {
    let server = TestServer::start().await;
    // The number is a Unix time without its `@`, so it is taken for a revision.
    for bound in ["until", "since"] {
        let rejected = expect_rejection(
            &server
                .get(&format!("/v1/history?key=a&{bound}=1772375400"))
                .await,
        );
        assert!(
            rejected.starts_with("400") && rejected.ends_with("write @1772375400"),
            "{rejected}"
        );
    }

    let resumed = server
        .request("GET", "/v1/kv/a?watch", &[("last-event-id", "1000")], "")
        .await;
    assert_eq!(
        resumed.status_and_error(),
        (410, "future_event_id".to_owned())
    );
    server.stop().await;
}
