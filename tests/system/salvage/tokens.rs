//! A restored cluster signs its authentication tokens with a new key, which cannot be derived from
//! the backup.

use quorate_harness::{Process, eventually, http_client};
use serde_json::{Value, json};

use super::{ENABLE_AUTH, Fixture, LOGIN_FLAG, NO_FLAGS};

/// Makes a node sign tokens like release 0.1.4, with a key that is derived from the backup. Such a
/// token is a `derived_token` in the tests.
const EARLIER_RELEASE_FLAG: &str = "--compatible-with 0.1.4";

impl Fixture {
    /// Returns the path of a backup with authentication.
    async fn create_backup_with_auth(&self) -> String {
        let mut node = self.start("first", NO_FLAGS).await;
        for command in ENABLE_AUTH {
            self.run(command);
        }
        self.run(&format!("snapshot save out.db {LOGIN_FLAG}"));
        node.kill();
        self.path("out.db").display().to_string()
    }

    async fn start_from_backup(&self, backup: &str, flags: &str) -> Process {
        self.run(&format!("snapshot restore {backup} --data-dir data"));
        self.start("data", flags).await
    }

    async fn log_in(&self) -> String {
        let login = http_client().post(format!("{}/v3/auth/authenticate", self.client_url));
        let response = login
            .json(&json!({"name": "root", "password": "secret"}))
            .send()
            .await;
        let response: Value = response.unwrap().json().await.unwrap();
        response["token"].as_str().unwrap().to_owned()
    }

    /// The HTTP status of a read with `token`: 200 if it is accepted, and 401 if not.
    async fn status_of_read_with(&self, token: &str) -> u16 {
        let read = http_client().post(format!("{}/v3/kv/range", self.client_url));
        let read = read
            .header("authorization", token)
            .json(&json!({"key": "YQ=="}));
        read.send().await.unwrap().status().as_u16()
    }
}

#[tokio::test]
async fn a_restored_majority_agrees_on_a_key_that_the_backup_does_not_reveal() {
    let [separate_cluster, a, b, never_started] = [(); 4].map(|()| Fixture::new());
    let backup = separate_cluster.create_backup_with_auth().await;
    let _separate_node = separate_cluster
        .start_from_backup(&backup, EARLIER_RELEASE_FLAG)
        .await;
    let derived_token = separate_cluster.log_in().await;

    let members = format!(
        "--initial-cluster a={},b={},c={}",
        a.peer_url, b.peer_url, never_started.peer_url
    );
    let [flags_a, flags_b] =
        ["a", "b"].map(|name| format!("--name {name} {members} --initial-cluster-state new"));
    let _nodes = tokio::join!(
        a.start_from_backup(&backup, &flags_a),
        b.start_from_backup(&backup, &flags_b)
    );
    assert_eq!(
        a.status_of_read_with(&derived_token).await,
        401,
        "before the first login"
    );

    // The members accept each other's tokens, but no token is valid in the other cluster.
    let (token_a, token_b) = tokio::join!(a.log_in(), b.log_in());
    assert_eq!(a.status_of_read_with(&token_b).await, 200);
    assert_eq!(b.status_of_read_with(&token_a).await, 200);
    assert_eq!(b.status_of_read_with(&derived_token).await, 401);
    assert_eq!(separate_cluster.status_of_read_with(&token_a).await, 401);
}

#[tokio::test]
async fn a_restored_cluster_replaces_its_key_once_all_members_are_upgraded() {
    let [a, b] = [(); 2].map(|()| Fixture::new());
    let backup = a.create_backup_with_auth().await;
    let members = format!(
        "--initial-cluster a={},b={} --initial-cluster-state new",
        a.peer_url, b.peer_url
    );
    let [flags_a, flags_b] = ["a", "b"].map(|name| format!("--name {name} {members}"));
    let earlier_release_flags = format!("{flags_b} {EARLIER_RELEASE_FLAG}");
    let (_upgraded, mut earlier_node) = tokio::join!(
        a.start_from_backup(&backup, &flags_a),
        b.start_from_backup(&backup, &earlier_release_flags)
    );

    let derived_token = b.log_in().await;
    let wait_for_derived_token_status = async |expected| {
        eventually(
            "the first member knows the release of the second",
            || async {
                let status = a.status_of_read_with(&derived_token).await;
                if status == expected {
                    Ok(())
                } else {
                    Err(status.to_string())
                }
            },
        )
        .await
    };
    // While `b` runs the earlier release, `a` accepts the derived token, and `b` accepts new tokens
    // of `a`.
    wait_for_derived_token_status(200).await;
    assert_eq!(b.status_of_read_with(&a.log_in().await).await, 200);

    // Once both are upgraded, the derived token is rejected.
    earlier_node.kill();
    let mut upgraded = b.start("data", &flags_b).await;
    wait_for_derived_token_status(401).await;
    assert_eq!(b.status_of_read_with(&a.log_in().await).await, 200);

    // After a rollback, `b` signs with the derived key again, so `a` must accept it again.
    upgraded.kill();
    let _rolled_back = b.start("data", &earlier_release_flags).await;
    wait_for_derived_token_status(200).await;
}
