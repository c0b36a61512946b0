//! What happens if the store loses an announcement, is down, or refuses it.

use kv_process::child::Signal;
use kv_proto::etcdserverpb::DeleteRangeRequest;
use kv_proto::mvccpb::KeyValue;
use quorate_harness::{DEADLINE, eventually, free_ports};

use super::rig::{Rig, exit_code, get, is_listening, url};

/// Waits until the key has been written again.
async fn restored(rig: &Rig, lost: &KeyValue) -> KeyValue {
    let is_new = |kvs: &[KeyValue]| matches!(kvs, [kv] if kv.mod_revision > lost.mod_revision);
    let kv = rig.keys_when("a new announcement", is_new).await.remove(0);
    assert_eq!((&kv.key, &kv.value), (&lost.key, &lost.value));
    kv
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_server_is_announced_again_after_every_loss() {
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    let (mut announce, port) = rig.announce("");
    let _server = rig.script("server", &format!("exec python -m server {port}"));
    let kv = rig.announced(1).await.remove(0);

    let delete = DeleteRangeRequest {
        key: kv.key.clone(),
        ..DeleteRangeRequest::default()
    };
    rig.client.delete_range(delete).await.unwrap();
    let kv = restored(&rig, &kv).await;

    rig.client.lease_revoke(kv.lease).await.unwrap();
    let kv = restored(&rig, &kv).await;

    announce.signal(Signal::STOP);
    rig.announced(0).await;
    announce.signal(Signal::CONT);
    restored(&rig, &kv).await;

    assert!(announce.terminate(DEADLINE).await.success());
    rig.announced(0).await;
    get(port, "/").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_of_the_store_ends_only_locks() {
    let Some(mut rig) = Rig::start(1).await else {
        return;
    };
    let (before, _) = rig.announce("-- python -m server $port");
    let (mut leaving, _) = rig.announce("-- python -m server $port");
    let mut keeper = rig.script(
        "keeper",
        "quorate lease grant 6 --id 77 && exec quorate lease keep-alive 77",
    );
    let mut holder = rig.script("holder", "exec quorate lock name --ttl 6");
    rig.announced(2).await;
    keeper.until_logged("keepalived").await;
    holder.until_logged("name/").await;

    rig.cluster.nodes[0].kill();
    let (during, port) = rig.announce("-- python -m server $port");
    assert_eq!(leaving.terminate(DEADLINE).await.code(), Some(143));
    assert!(leaving.log().contains("cannot withdraw"));
    during
        .until_logged("cannot announce this instance yet")
        .await;
    get(port, "/").await.unwrap();
    before.until_logged("could not be renewed").await;
    keeper.until_logged("still trying").await;
    assert_eq!(exit_code(&mut holder).await, Some(1));

    let renewals = || keeper.log().matches("keepalived").count();
    let renewed = renewals();
    rig.cluster.nodes[0].start_again();
    eventually("a renewal", || async {
        (renewals() > renewed)
            .then_some(())
            .ok_or_else(|| keeper.log())
    })
    .await;
    during.until_logged("announced key=").await;
    before.until_logged("renewed the lease").await;
    let is_left = |kvs: &[KeyValue]| kvs.len() == 2;
    rig.keys_when("the two that still run", is_left).await;

    rig.client.lease_revoke(0x77).await.unwrap();
    assert_eq!(exit_code(&mut keeper).await, Some(3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_is_an_error_and_the_password_stays_secret() {
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    rig.output(
        "set -e
        quorate user add root:secret; quorate role add root; quorate user grant-role root root
        quorate user add app:hunter2; quorate role add app; quorate user grant-role app app
        quorate role grant-permission app readwrite services/app/ --prefix
        quorate auth enable",
    )
    .await;
    let start = |service: &str, variables: &str| {
        let port = free_ports(1);
        let script = format!(
            "{variables} exec quorate announce {service} --address {} -- sh -c 'env; exec python -m server {port}'",
            url(port)
        );
        (rig.script(&format!("app-{port}"), &script), port)
    };
    for (service, variables, cause) in [
        ("other", "ETCDCTL_USER=app:hunter2", "permission denied"),
        ("app", "ETCDCTL_USER=app:hunter3", "authentication failed"),
        ("app", "", "use --user"),
    ] {
        let (mut refused, port) = start(service, variables);
        assert_eq!(exit_code(&mut refused).await, Some(1));
        assert!(refused.log().contains(cause) && !refused.log().contains("hunter"));
        assert!(!is_listening(port).await);
    }

    let (mut app, _) = start("app", "ETCDCTL_USER=app ETCDCTL_PASSWORD=hunter2");
    app.until_logged("announced key=").await;
    assert!(app.log().contains("ETCDCTL_ENDPOINTS=") && !app.log().contains("hunter"));
    rig.output("quorate user revoke-role app app --user root:secret")
        .await;
    app.until_logged("cannot announce this instance yet").await;
    assert!(app.log().contains("permission denied") && app.check());
}
