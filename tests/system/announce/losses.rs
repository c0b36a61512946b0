//! What happens if the store loses an announcement, is down, or refuses it.
//!
//! `fixture.announce` runs `quorate announce` with extra arguments, and returns the process and the
//! port that `$port` stands for. `python -m server` runs the HTTP server in `server.py`.

use kv_process::child::Signal;
use kv_proto::etcdserverpb::DeleteRangeRequest;
use kv_proto::mvccpb::KeyValue;
use quorate_harness::{DEADLINE, eventually, reserve_ports};

use super::fixture::{AnnounceFixture, get, is_listening, url, wait_for_exit_code};

const NODE_COUNT: usize = 1;

/// Waits until the key has been written again.
async fn wait_for_reannouncement(fixture: &AnnounceFixture, previous: &KeyValue) -> KeyValue {
    let kv = fixture
        .wait_for_keys(
            "a new announcement",
            |kvs| matches!(kvs, [kv] if kv.mod_revision > previous.mod_revision),
        )
        .await
        .remove(0);
    assert_eq!((&kv.key, &kv.value), (&previous.key, &previous.value));
    kv
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_server_is_announced_again_after_every_loss() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    let (mut announce, port) = fixture.announce("");
    let _server = fixture.spawn_script("server", &format!("exec python -m server {port}"));
    let kv = fixture.wait_for_announcements(1).await.remove(0);

    // The announcement is lost in three ways. First, its key is deleted.
    let delete = DeleteRangeRequest {
        key: kv.key.clone(),
        ..DeleteRangeRequest::default()
    };
    fixture.client.delete_range(delete).await.unwrap();
    let kv = wait_for_reannouncement(&fixture, &kv).await;

    // Its lease is revoked.
    fixture.client.lease_revoke(kv.lease).await.unwrap();
    let kv = wait_for_reannouncement(&fixture, &kv).await;

    // Its lease expires while `announce` is paused.
    announce.signal(Signal::STOP);
    fixture.wait_for_announcements(0).await;
    announce.signal(Signal::CONT);
    wait_for_reannouncement(&fixture, &kv).await;

    // Stopping `announce` withdraws the announcement. The separately started server keeps running.
    assert!(announce.terminate(DEADLINE).await.success());
    fixture.wait_for_announcements(0).await;
    get(port, "/").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_outage_ends_locks_but_not_announcements_or_keep_alives() {
    let Some(mut fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    let (started_before_outage, _) = fixture.announce("-- python -m server $port");
    let (mut stopped_during_outage, _) = fixture.announce("-- python -m server $port");
    let mut keep_alive = fixture.spawn_script(
        "keeper",
        "quorate lease grant 6 --id 77 && exec quorate lease keep-alive 77",
    );
    let mut lock_holder = fixture.spawn_script("holder", "exec quorate lock name --ttl 6");
    fixture.wait_for_announcements(2).await;
    keep_alive.wait_until_logged("keepalived").await;
    lock_holder.wait_until_logged("name/").await;

    // During the outage, servers can start and stop, and only the lock holder gives up.
    fixture.cluster.nodes[0].kill();
    let (started_during_outage, port) = fixture.announce("-- python -m server $port");
    // 143 is 128 + SIGTERM.
    assert_eq!(
        stopped_during_outage.terminate(DEADLINE).await.code(),
        Some(143)
    );
    assert!(stopped_during_outage.log().contains("cannot withdraw"));
    started_during_outage
        .wait_until_logged("cannot announce this instance yet")
        .await;
    get(port, "/").await.unwrap();
    started_before_outage
        .wait_until_logged("could not be renewed")
        .await;
    keep_alive.wait_until_logged("still trying").await;
    assert_eq!(wait_for_exit_code(&mut lock_holder).await, Some(1));

    // Once the store is back, renewals and announcements resume.
    let count_renewals = || keep_alive.log().matches("keepalived").count();
    let renewals_before = count_renewals();
    fixture.cluster.nodes[0].start_or_restart();
    eventually("a renewal", || async {
        (count_renewals() > renewals_before)
            .then_some(())
            .ok_or_else(|| keep_alive.log())
    })
    .await;
    started_during_outage
        .wait_until_logged("announced key=")
        .await;
    started_before_outage
        .wait_until_logged("renewed the lease")
        .await;
    fixture
        .wait_for_keys("the two that still run", |kvs| kvs.len() == 2)
        .await;

    // `--id` is hexadecimal. Exit code 3 means that the lease does not exist.
    fixture.client.lease_revoke(0x77).await.unwrap();
    assert_eq!(wait_for_exit_code(&mut keep_alive).await, Some(3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_announcement_fails_without_logging_the_password() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    fixture
        .run_script(
            "set -e
        quorate user add root:secret; quorate role add root; quorate user grant-role root root
        quorate user add app:hunter2; quorate role add app; quorate user grant-role app app
        quorate role grant-permission app readwrite services/app/ --prefix
        quorate auth enable",
        )
        .await;

    let start_announce = |service: &str, variables: &str| {
        let port = reserve_ports(1);
        let script = format!(
            "{variables} exec quorate announce {service} --address {} -- sh -c 'env; exec python -m server {port}'",
            url(port)
        );
        (fixture.spawn_script(&format!("app-{port}"), &script), port)
    };
    for (service, variables, cause) in [
        ("other", "ETCDCTL_USER=app:hunter2", "permission denied"),
        ("app", "ETCDCTL_USER=app:hunter3", "authentication failed"),
        ("app", "", "use --user"),
    ] {
        let (mut rejected, port) = start_announce(service, variables);
        assert_eq!(wait_for_exit_code(&mut rejected).await, Some(1));
        assert!(rejected.log().contains(cause) && !rejected.log().contains("hunter"));
        assert!(!is_listening(port).await);
    }

    // The command inherits the environment, which `env` prints, but not the password.
    let (mut app, _) = start_announce("app", "ETCDCTL_USER=app ETCDCTL_PASSWORD=hunter2");
    app.wait_until_logged("announced key=").await;
    assert!(app.log().contains("ETCDCTL_ENDPOINTS=") && !app.log().contains("hunter"));

    // Unlike a rejection at startup, a later one does not stop the service.
    fixture
        .run_script("quorate user revoke-role app app --user root:secret")
        .await;
    app.wait_until_logged("cannot announce this instance yet")
        .await;
    assert!(app.log().contains("permission denied"));
    let is_running = app.assert_no_unexpected_exit();
    assert!(is_running);
}
