//! Changes that keep unknown fields, and copies of documents in memory.

use std::assert_matches;
use std::fs;
use std::process::Command;

use futures::future::join_all;
use quorate_client::{
    Client, Config, CopyProblem, Credentials, DocumentError, Documents, Error, Followed,
};
use quorate_harness::{Cluster, DEADLINE, Execute, Launcher, enable_auth, eventually, run_client};
use serde::{Deserialize, Serialize};

use super::{LONG_TTL_S, on_both_stores, patient_client, soon, test_cluster};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Limit {
    rate: u32,
}

fn limits(client: &Client) -> Documents<Limit> {
    Documents::new(client, "limits/")
}

async fn put_rate(client: &Client, name: &str, rate: &str) {
    let (key, json) = (format!("limits/{name}"), format!(r#"{{"rate":{rate}}}"#));
    client.keys().put(key, json).await.unwrap();
}

#[tokio::test]
async fn modifying_keeps_unknown_fields_and_the_lease() {
    on_both_stores(async |client| {
        let (keys, limits) = (client.keys(), limits(&client));
        let stored = r#"{"rate":0,"burst":[1]}"#;
        keys.put_with_ttl("limits/a", stored, LONG_TTL_S)
            .await
            .unwrap();
        let before = keys.get("limits/a").await.unwrap().unwrap();
        let stale = limits.get("a").await.unwrap().unwrap();

        let changes = (0..5).map(|_| limits.modify("a", |limit| limit.rate += 1));
        assert!(join_all(changes).await.iter().all(Result::is_ok));
        assert_matches!(limits.update(stale).await, Err(DocumentError::Changed(_)));

        let after = keys.get("limits/a").await.unwrap().unwrap();
        assert_eq!(after.text(), Ok(r#"{"rate":5,"burst":[1]}"#));
        assert_eq!(after.lease, before.lease);
        let lease = client.lease_time_to_live(after.lease.unwrap(), false).await;
        assert!(lease.unwrap().ttl > 0);
        assert_eq!(limits.modify("none", |_| {}).await.unwrap(), None);
    })
    .await;
}

#[tokio::test]
async fn updating_keeps_unknown_fields_and_the_lease() {
    on_both_stores(async |client| {
        let (keys, limits) = (client.keys(), limits(&client));
        keys.put_with_ttl("limits/a", r#"{"rate":0,"burst":[1]}"#, LONG_TTL_S)
            .await
            .unwrap();
        let stored = async || keys.get("limits/a").await.unwrap().unwrap();
        let lease = stored().await.lease;
        assert!(lease.is_some());

        // The documents come from a live copy, from an update, and from a list.
        let copy = limits.live_copy().await.unwrap();
        let mut limit = copy.documents().unwrap()["a"].clone();
        for _ in 0..2 {
            limit.value.rate += 1;
            limit = limits.update(limit).await.unwrap();
        }
        assert_eq!(limits.list(None, 1).await.unwrap(), [limit]);

        let mut limit = limits.list(None, 1).await.unwrap().remove(0);
        limit.value.rate += 1;
        let transaction = client.transaction().when(limits.unchanged(&limit));
        let put_back = limits.put_back(&limit).unwrap();
        transaction.change(put_back).commit().await.unwrap();

        let after = stored().await;
        assert_eq!(after.text(), Ok(r#"{"rate":3,"burst":[1]}"#));
        assert_eq!(after.lease, lease);
    })
    .await;
}

#[tokio::test]
async fn an_update_changes_the_lease_only_on_request() {
    on_both_stores(async |client| {
        let limits = limits(&client);
        let first = client.lease_grant(LONG_TTL_S, 0).await.unwrap().id;
        let second = client.lease_grant(LONG_TTL_S, 0).await.unwrap().id;
        let leased = limits.with_lease(first);
        let mut limit = leased.create("a", Limit { rate: 1 }).await.unwrap();

        for (handle, lease) in [
            (limits.clone(), Some(first)),
            (limits.with_lease(second), Some(second)),
            (limits.without_lease(), None),
            (limits.clone(), None),
        ] {
            limit = handle.update(limit).await.unwrap();
            let stored = client.keys().get("limits/a").await.unwrap().unwrap();
            assert_eq!(stored.lease, lease);
        }
    })
    .await;
}

#[tokio::test]
async fn a_live_copy_reports_a_typo_and_keeps_the_last_valid_value() {
    on_both_stores(async |client| {
        put_rate(&client, "a", "1").await;
        put_rate(&client, "never-valid", "x").await;
        let mut copy = limits(&client).live_copy().await.unwrap();
        let invalid_name = |result| match result {
            Err(CopyProblem::Invalid { name, .. }) => name,
            other => panic!("{other:?}"),
        };
        assert_eq!(invalid_name(copy.changed().await), "never-valid");

        put_rate(&client, "a", "2O").await;
        assert_eq!(invalid_name(soon(copy.changed()).await), "a");
        assert_eq!(copy.get("a"), Some(Limit { rate: 1 }));
        assert_eq!(
            (copy.documents().unwrap().len(), copy.problems().len()),
            (1, 2)
        );

        client.keys().delete("limits/never-valid").await.unwrap();
        put_rate(&client, "a", "20").await;
        assert_eq!(soon(copy.changed()).await.unwrap()["a"].value.rate, 20);
        assert!(copy.problems().is_empty());

        client.keys().delete("limits/a").await.unwrap();
        assert!(soon(copy.changed()).await.unwrap().is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_live_copy_starts_while_the_store_is_down() {
    let mut cluster = test_cluster().start().await.unwrap();
    put_rate(&patient_client(cluster.endpoints()), "a", "1").await;
    cluster.kill(0).unwrap();

    let client = cluster.client();
    let mut copy = limits(&client).live_copy_in_background();
    let mut empty_copy = limits(&client).below("none").live_copy_in_background();
    // The copies have begun earlier, so their first attempts fail no later than this one.
    assert_matches!(
        limits(&client).live_copy().await,
        Err(Error::NoQuorum { .. })
    );
    assert_eq!((copy.documents(), copy.get("a")), (None, None));
    assert!(!copy.is_connected() && copy.problems().is_empty());

    cluster.restart(0).await.unwrap();
    assert_eq!(soon(copy.changed()).await.unwrap()["a"].value.rate, 1);
    assert!(copy.is_connected());
    assert!(soon(empty_copy.changed()).await.unwrap().is_empty());

    put_rate(&patient_client(cluster.endpoints()), "a", "2O").await;
    assert_matches!(soon(copy.changed()).await, Err(CopyProblem::Invalid { .. }));
    assert_eq!(copy.get("a"), Some(Limit { rate: 1 }));
}

#[tokio::test]
async fn a_live_copy_reports_rejected_credentials_and_recovers() {
    let mut cluster = test_cluster().start().await.unwrap();
    let endpoint = cluster.endpoints().remove(0);
    put_rate(&patient_client(cluster.endpoints()), "a", "1").await;
    run_client(&endpoint, "user add app:right");
    run_client(&endpoint, "role add reader");
    run_client(
        &endpoint,
        "role grant-permission reader read limits/ --prefix",
    );
    run_client(&endpoint, "user grant-role app reader");
    enable_auth(&endpoint, &[]).await;
    let login = |user: &str| {
        Client::new(Config {
            credentials: Some(Credentials::new(user, None)),
            request_timeout: DEADLINE,
            ..Config::new([&endpoint])
        })
        .unwrap()
    };

    let wrong = limits(&login("app:wrong")).live_copy().await;
    assert!(wrong.unwrap_err().is_refusal());
    let mut wrong = limits(&login("app:wrong")).live_copy_in_background();
    assert_matches!(soon(wrong.changed()).await, Err(CopyProblem::Refused(_)));
    assert_eq!(wrong.documents(), None);
    drop(wrong);

    let mut copy = limits(&login("app:right")).live_copy().await.unwrap();
    run_client(&endpoint, "user revoke-role app reader --user root:secret");
    cluster.restart(0).await.unwrap();
    let refusal = soon(copy.changed()).await;
    assert!(
        matches!(refusal, Err(CopyProblem::Refused(_))),
        "{refusal:?}"
    );
    assert!(!copy.is_connected());
    assert_eq!(copy.get("a"), Some(Limit { rate: 1 }));

    put_rate(&login("root:secret"), "a", "2").await;
    run_client(&endpoint, "user grant-role app reader --user root:secret");
    assert_eq!(soon(copy.changed()).await.unwrap()["a"].value.rate, 2);
    assert!(copy.is_connected() && copy.problems().is_empty());
}

#[tokio::test]
async fn copies_and_locks_notice_a_store_that_has_gone_back() {
    let mut cluster = Launcher::new(1).start().await;
    let client = patient_client(cluster.urls());
    put_rate(&client, "kept", "1").await;
    let backup = cluster.dir().join("backup");
    copy_data_dir(&mut cluster, &backup).await;

    put_rate(&client, "kept", "2").await;
    put_rate(&client, "lost", "1").await;
    let guard = client.mutex("lock").with_ttl(LONG_TTL_S).lock().await;
    let copy = limits(&client).live_copy().await;
    let mut background_copy = limits(&client).live_copy_in_background();
    let (guard, copy) = (guard.unwrap(), copy.unwrap());
    let mut follow = client.follow("limits/");
    assert!(matches!(follow.next().await, Ok(Followed::All(kvs)) if kvs.len() == 2));
    soon(background_copy.changed()).await.unwrap();

    cluster.kill_all();
    cluster.wipe(0);
    fs::rename(&backup, &cluster.members[0].data_dir).unwrap();
    cluster.start_all();
    cluster.ready().await;
    put_rate(&client, "new", "1").await;

    eventually("the restored documents", async || {
        let copies = [&copy, &background_copy].map(|copy| copy.documents().unwrap());
        let is_restored = copies.iter().all(|documents| {
            documents.keys().eq(["kept", "new"]) && documents["kept"].value.rate == 1
        });
        is_restored.then_some(()).ok_or(format!("{copies:?}"))
    })
    .await;
    let followed = soon(follow.next()).await;
    assert!(matches!(followed, Ok(Followed::All(kvs)) if kvs[1].key == "limits/new"));
    soon(guard.lost()).await;
}

async fn copy_data_dir(cluster: &mut Cluster, target: &std::path::Path) {
    cluster.kill_all();
    let mut copy = Command::new("cp");
    copy.arg("-a").arg(&cluster.members[0].data_dir).arg(target);
    copy.run().assert_success();
    cluster.start_all();
    cluster.ready().await;
}
