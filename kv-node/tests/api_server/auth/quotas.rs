//! Who may see and change prefix quotas.

use super::enable_auth;
use crate::api_server::harness::TestServer;

#[tokio::test]
async fn only_root_changes_quotas_and_users_see_those_they_can_read() {
    let server = TestServer::start().await;
    // Alice may read and write the keys under `a/`, but has no access to `secret/`.
    let (root_token, alice_token) = enable_auth(&server).await;
    let as_root = [("authorization", root_token.as_str())];
    let as_alice = [("authorization", alice_token.as_str())];
    let limits = r#"{"keys_max": 1}"#;

    for (caller, method, prefix, body, status) in [
        (as_root, "PUT", "a/", limits, 200),
        (as_root, "PUT", "secret/", limits, 200),
        (as_alice, "PUT", "a/", limits, 403),
        (as_alice, "DELETE", "a/", "", 403),
        // The prefix `s` overlaps `secret/`. An error about that would reveal the other quota.
        (as_alice, "PUT", "s", limits, 403),
    ] {
        let path = format!("/v1/quotas?prefix={prefix}");
        let response = server.request(method, &path, &caller, body).await;
        assert_eq!(response.status, status, "{method} {prefix}");
    }

    for (caller, count) in [(as_root, 2), (as_alice, 1)] {
        let list = server
            .request("GET", "/v1/quotas", &caller, "")
            .await
            .json();
        assert_eq!(list["quotas"].as_array().unwrap().len(), count);
        assert_eq!(list["quotas"][0]["prefix"], "a/");
    }
    assert_eq!(server.get("/v1/quotas").await.status, 401);
    server.stop().await;
}
