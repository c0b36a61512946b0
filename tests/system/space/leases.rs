//! Leases that are replaced or leaked do not fill the store, and can be revoked in bulk.

use futures::future::join_all;
use kv_client::Client;
use quorate_harness::{
    Execute, Launcher, client_command, eventually, http_client, put, put_request,
};

const TOO_MANY_LEASES: &str = "quorate: too many leases without keys: reuse or revoke yours, or run `quorate lease prune` as root";

const LEASE_TTL_S: i64 = 3600;
/// With this ID, the server chooses the ID of a new lease.
const ANY_LEASE_ID: i64 = 0;

async fn lease_count(client: &Client) -> usize {
    client.lease_leases().await.unwrap().leases.len()
}

#[tokio::test]
async fn concurrent_refreshes_leave_one_lease() {
    let cluster = Launcher::new(1).start().await;
    let client = &cluster.client();
    let http = &http_client();
    let url = &format!("{}/v1/kv/alive?ttl=1h", cluster.urls()[0]);

    // Each write with a TTL grants a new lease for the key. The replaced ones must be revoked.
    join_all((0..20).map(|_| async move {
        client
            .put_with_ttl(put_request("alive", "1"), LEASE_TTL_S)
            .await
            .unwrap();
        let response = http.put(url).body("2").send().await.unwrap();
        assert_eq!(response.status(), 200);
    }))
    .await;

    eventually("one lease is left", || async {
        let count = lease_count(client).await;
        (count == 1).then_some(()).ok_or(count.to_string())
    })
    .await;
    client_command(&cluster.endpoints(), "get alive")
        .run()
        .assert_success();
}

#[tokio::test]
async fn a_deletion_ends_the_lease_of_a_key_and_its_undo_restores_the_ttl() {
    let cluster = Launcher::new(3).start().await;
    let follower = (cluster.leader().await + 1) % 3;
    let client = &cluster.client_of([follower]);
    let run = |line: &str| client_command(&cluster.members[follower].client_url, line).run();
    // Quotas need the newest protocol of 0.1.5, so the members now know each other's releases.
    run("quota set app/ --keys 10").assert_success();

    let request = put_request("app/session", "alive");
    let written = client.put_with_ttl(request, LEASE_TTL_S).await.unwrap();
    run("del app/ --prefix").assert_success();
    assert_eq!(lease_count(client).await, 0);

    let deletion = written.header.unwrap().revision + 1;
    run(&format!("undo {deletion} --yes")).assert_success();
    let lease = client.lease_leases().await.unwrap().leases[0].id;
    run(&format!("lease keep-alive --once {lease:x}")).assert_success();
    let restored = run(&format!("lease timetolive {lease:x} --keys")).assert_success();
    assert!(restored.contains("TTL(3600s)"), "{restored}");
    assert!(restored.contains("[app/session]"), "{restored}");

    // The recorded TTLs are not shown as a part of the author.
    let history = run("history app/session -w json").assert_success();
    assert!(!history.contains("ttl"), "{history}");
}

#[tokio::test]
async fn a_cluster_that_is_compatible_with_0_1_6_serves_puts_with_a_ttl() {
    let cluster = Launcher::new(1)
        .flags(["--compatible-with=0.1.6"])
        .start()
        .await;
    let run = |line: &str| client_command(&cluster.endpoints(), line).run();
    let url = format!("{}/v1/kv/alive?ttl=1h", cluster.urls()[0]);

    run("put alive 1 --ttl 1h --if-absent").assert_success();
    run("put alive 2 --ttl 1h").assert_success();
    run("put alive 3 --ttl 1h --if-absent").assert_failure(4, "already exists");
    let response = http_client().put(url).body("4").send().await.unwrap();

    let leases = cluster.client().lease_leases().await.unwrap().leases;
    let ids: Vec<String> = leases.iter().map(|lease| lease.id.to_string()).collect();
    assert_eq!(ids, [response.headers()["quorate-lease"].to_str().unwrap()]);
}

#[tokio::test]
async fn leaked_leases_stop_only_their_client_and_can_be_pruned() {
    let cluster = Launcher::new(3)
        .flags(["--quota-backend-bytes=4194304"])
        .start()
        .await;
    let follower = (cluster.leader().await + 1) % 3;
    let client = cluster.client_of([follower]);
    let endpoint = &cluster.members[follower].client_url;
    let run = |line: &str| client_command(endpoint, line).run();

    run("put held 1 --ttl 1h").assert_success();
    // The quota allows one lease without keys per 4 KiB. These 1,024 leases reach that limit.
    for _ in 0..16 {
        for result in join_all((0..64).map(|_| client.lease_grant(LEASE_TTL_S, ANY_LEASE_ID))).await
        {
            result.unwrap();
        }
    }
    run("lease grant 3600").assert_failure(1, TOO_MANY_LEASES);
    // The lease of a put with a TTL is never without its key, so the limit does not apply.
    let request = http_client().put(format!("{endpoint}/v1/kv/held?ttl=1h"));
    assert_eq!(request.body("1").send().await.unwrap().status(), 200);
    run("put new 1 --ttl 1h").assert_success();
    run("del new").assert_success();
    put(&client, "a", "1").await.unwrap();

    // With authentication, clients are told apart by user instead of by address, so `app` can still
    // get a lease.
    for line in [
        "user add root:secret",
        "user add app:secret",
        "role add root",
        "user grant-role root root",
        "auth enable",
    ] {
        run(line).assert_success();
    }
    run("--user app:secret lease grant 3600").assert_success();
    run("--user app:secret lease prune --yes").assert_failure(1, "permission denied");

    let prune = |flags: &str| run(&format!("--user root:secret lease prune {flags}"));
    // There are now 1,025 leases without keys, including that of `app`.
    // None has been idle for an hour.
    let output = prune("--idle-for 1h --yes").assert_success();
    assert!(output.contains("keeping 1025"), "{output}");
    let output = prune("--idle-for 0 --granted-by app --dry-run").assert_success();
    assert!(
        output.starts_with(
            "found 1 leases with 0 keys\n  1 granted by user \"app\"\n  1 with a TTL of 1h\n\
             warning: 1 of these leases may be in use."
        ),
        "{output}"
    );

    assert_eq!(
        prune("--idle-for 0 --yes").assert_success(),
        "revoked 1025 leases\n"
    );
    run("--user root:secret get held").assert_success();
    let output = prune("--idle-for 0 --with-keys --dry-run").assert_success();
    assert!(output.contains("1 with the prefix \"held\""), "{output}");
    assert_eq!(
        prune("--idle-for 0 --with-keys --yes").assert_success(),
        "revoked 1 leases\n"
    );
}
