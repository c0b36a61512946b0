//! Undo, revert, import and watches over HTTP need the permissions of the reads and writes that
//! they stand for.
//!
//! Undo reverses one revision, and revert restores keys to an earlier one. `enable_auth` returns
//! the tokens of root and alice. Alice may read and write the key `a`, and only read `r`.

use super::enable_auth;
use crate::api_server::harness::TestServer;

#[tokio::test]
async fn undo_revert_import_and_watch_require_key_permissions() {
    let server = TestServer::start().await;
    let mut revisions = Vec::new();
    for key in ["a", "r", "secret", "secret"] {
        let response = server
            .request("PUT", &format!("/v1/kv/{key}"), &[], "v")
            .await;
        revisions.push(response.json()["revision"].clone());
    }
    let (revision_of_a, revision_of_r, first_revision_of_secret) =
        (&revisions[0], &revisions[1], &revisions[2]);

    let (_, alice_token) = enable_auth(&server).await;
    let as_alice = [("authorization", alice_token.as_str())];

    let import = r#"{"keys": [{"key": "a", "value": "1"}, {"key": "r", "value": "1"}]}"#;
    for (method, target, body) in [
        // Undoing the put of `r` requires permission to write it, even in a dry run.
        ("POST", format!("undo?revision={revision_of_r}&dry_run"), ""),
        // The error must not reveal that the key has changed since.
        (
            "POST",
            format!("undo?revision={first_revision_of_secret}"),
            "",
        ),
        ("POST", "revert?prefix=*&glob&to=1".to_owned(), ""),
        ("POST", "import".to_owned(), import),
        ("GET", "kv/secret?watch".to_owned(), ""),
        ("GET", "kv/?prefix=&watch".to_owned(), ""),
    ] {
        let rejected = server
            .request(method, &format!("/v1/{target}"), &as_alice, body)
            .await;
        assert_eq!(rejected.status, 403, "{target}: {}", rejected.text());
        assert!(!rejected.text().contains("secret"));
    }
    assert_eq!(
        server
            .request("GET", "/v1/kv/a", &as_alice, "")
            .await
            .text(),
        "v"
    );

    let undo_response = server
        .request(
            "POST",
            &format!("/v1/undo?revision={revision_of_a}"),
            &as_alice,
            "",
        )
        .await;
    assert_eq!(undo_response.json()["deleted"], 1);
    server.stop().await;
}

#[tokio::test]
async fn invalid_token_is_challenged_and_import_stops_at_first_forbidden_key() {
    let server = TestServer::start().await;
    let (_, alice_token) = enable_auth(&server).await;

    for target in ["/v1/import", "/v3/kv/range"] {
        let rejected = server
            .request(
                "POST",
                target,
                &[("authorization", "wrong")],
                r#"{"key": "YQ=="}"#,
            )
            .await;
        assert_eq!(
            (rejected.status, rejected.header("www-authenticate")),
            (401, r#"Bearer realm="quorate""#)
        );
    }

    let import = r#"{"keys": [{"key": "secret", "value": "1"}, this is never parsed"#;
    let rejected = server
        .request(
            "POST",
            "/v1/import",
            &[("authorization", &alice_token)],
            import,
        )
        .await;
    assert_eq!(rejected.status, 403, "{}", rejected.text());
    server.stop().await;
}
