//! Undo, revert, import and watches over HTTP need the permissions of the reads and writes that
//! they stand for.

use super::enable;
use crate::api_server::harness::Server;

#[tokio::test]
async fn nobody_restores_or_sees_keys_without_permission() {
    let server = Server::start().await;
    let mut written = Vec::new();
    for key in ["a", "r", "secret", "secret"] {
        written.push(
            server
                .ask("PUT", &format!("/v1/kv/{key}"), &[], "v")
                .await
                .json()["revision"]
                .clone(),
        );
    }
    let (_, alice) = enable(&server).await;
    let as_alice = [("authorization", alice.as_str())];
    let import = r#"{"keys": [{"key": "a", "value": "1"}, {"key": "r", "value": "1"}]}"#;
    for (method, target, body) in [
        // She may only read this one.
        ("POST", format!("undo?revision={}&dry_run", written[1]), ""),
        // The error must not reveal that the key has changed since.
        ("POST", format!("undo?revision={}", written[2]), ""),
        ("POST", "revert?prefix=&to=1".to_owned(), ""),
        ("POST", "import".to_owned(), import),
        ("GET", "kv/secret?watch".to_owned(), ""),
        ("GET", "kv/?prefix=&watch".to_owned(), ""),
    ] {
        let refused = server
            .ask(method, &format!("/v1/{target}"), &as_alice, body)
            .await;
        assert_eq!(refused.status, 403, "{target}: {}", refused.text());
        assert!(!refused.text().contains("secret"));
    }
    assert_eq!(
        server.ask("GET", "/v1/kv/a", &as_alice, "").await.text(),
        "v"
    );
    let undone = server
        .ask(
            "POST",
            &format!("/v1/undo?revision={}", written[0]),
            &as_alice,
            "",
        )
        .await;
    assert_eq!(undone.json()["deleted"], 1);
    server.stop().await;
}

#[tokio::test]
async fn a_caller_without_a_token_is_challenged_and_permissions_come_before_the_rest_of_an_import()
{
    let server = Server::start().await;
    let (_, alice) = enable(&server).await;
    for target in ["/v1/import", "/v3/kv/range"] {
        let refused = server
            .ask(
                "POST",
                target,
                &[("authorization", "wrong")],
                r#"{"key": "YQ=="}"#,
            )
            .await;
        assert_eq!(
            (refused.status, refused.header("www-authenticate")),
            (401, r#"Bearer realm="quorate""#)
        );
    }
    let import = r#"{"keys": [{"key": "secret", "value": "1"}, this is never parsed"#;
    let refused = server
        .ask("POST", "/v1/import", &[("authorization", &alice)], import)
        .await;
    assert_eq!(refused.status, 403, "{}", refused.text());
    server.stop().await;
}
