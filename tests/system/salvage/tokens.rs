//! A backup does not determine the tokens of the clusters that are restored from it.

use quorate_harness::{Process, eventually};
use serde_json::{Value, json};

use super::{ENABLE_AUTH, LOGIN, Rig};

/// Makes a node sign tokens with the secret that follows from the backup.
const EARLIER_RELEASE: &str = "--compatible-with 0.1.4";

impl Rig {
    /// Returns the path of a backup with authentication.
    async fn backup_with_users(&self) -> String {
        let mut node = self.start("first", "").await;
        for command in ENABLE_AUTH {
            self.run(command);
        }
        self.run(&format!("snapshot save out.db {LOGIN}"));
        node.kill();
        self.path("out.db").display().to_string()
    }

    async fn start_from(&self, backup: &str, flags: &str) -> Process {
        self.run(&format!("snapshot restore {backup} --data-dir data"));
        self.start("data", flags).await
    }

    async fn token(&self) -> String {
        let login = reqwest::Client::new().post(format!("{}/v3/auth/authenticate", self.client));
        let response = login
            .json(&json!({"name": "root", "password": "secret"}))
            .send()
            .await;
        let response: Value = response.unwrap().json().await.unwrap();
        response["token"].as_str().unwrap().to_owned()
    }

    /// The HTTP status of a read with a token.
    async fn read_with(&self, token: &str) -> u16 {
        let read = reqwest::Client::new().post(format!("{}/v3/kv/range", self.client));
        let read = read
            .header("authorization", token)
            .json(&json!({"key": "YQ=="}));
        read.send().await.unwrap().status().as_u16()
    }
}

#[tokio::test]
async fn a_restored_majority_agrees_on_a_key_that_the_backup_does_not_reveal() {
    let [practice, a, b, absent] = [(); 4].map(|()| Rig::new());
    let backup = practice.backup_with_users().await;
    let _practice = practice.start_from(&backup, EARLIER_RELEASE).await;
    let derived = practice.token().await;

    let members = format!(
        "--initial-cluster a={},b={},c={}",
        a.peer, b.peer, absent.peer
    );
    let flags =
        ["a", "b"].map(|name| format!("--name {name} {members} --initial-cluster-state new"));
    let _nodes = tokio::join!(
        a.start_from(&backup, &flags[0]),
        b.start_from(&backup, &flags[1])
    );
    assert_eq!(a.read_with(&derived).await, 401, "before the first login");

    let (of_a, of_b) = tokio::join!(a.token(), b.token());
    assert_eq!(a.read_with(&of_b).await, 200);
    assert_eq!(b.read_with(&of_a).await, 200);
    assert_eq!(b.read_with(&derived).await, 401);
    assert_eq!(practice.read_with(&of_a).await, 401);
}

#[tokio::test]
async fn a_restored_cluster_replaces_its_key_once_all_members_are_upgraded() {
    let [a, b] = [(); 2].map(|()| Rig::new());
    let backup = a.backup_with_users().await;
    let members = format!(
        "--initial-cluster a={},b={} --initial-cluster-state new",
        a.peer, b.peer
    );
    let flags = ["a", "b"].map(|name| format!("--name {name} {members}"));
    let held_back = format!("{} {EARLIER_RELEASE}", flags[1]);
    let (_upgraded, mut earlier) = tokio::join!(
        a.start_from(&backup, &flags[0]),
        b.start_from(&backup, &held_back)
    );

    let derived = b.token().await;
    let until_status = async |expected| {
        eventually(
            "the first member knows the release of the second",
            || async {
                let status = a.read_with(&derived).await;
                (status == expected).then_some(()).ok_or(status.to_string())
            },
        )
        .await
    };
    until_status(200).await;
    assert_eq!(b.read_with(&a.token().await).await, 200);

    earlier.kill();
    let mut upgraded = b.start("data", &flags[1]).await;
    until_status(401).await;
    assert_eq!(b.read_with(&a.token().await).await, 200);

    upgraded.kill();
    let _rolled_back = b.start("data", &held_back).await;
    until_status(200).await;
}
