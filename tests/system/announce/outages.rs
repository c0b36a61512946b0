//! A healthy service stays reachable through the balancer while the store fails.
//!
//! Balancers retain an expired or lost announcement if the failure of the store may be the cause.
//! They return 503 for a path that has lost its instances, and 404 for one that has never had a
//! route.

use std::path::Path;

use kv_client::{Client, Config};
use kv_proto::etcdserverpb::alarm_request::AlarmAction;
use kv_proto::etcdserverpb::{AlarmRequest, AlarmType, DeleteRangeRequest, PutRequest};
use quorate_harness::{
    BalancerPorts, Browser, Cluster, Execute, Launcher, Process, client_command, eventually,
    put_request, quorate, reserve_ports, start_balancer,
};
use serde_json::json;

use super::fixture::{get, url};
use crate::routes::start_named_service;

/// A TTL that outlasts every test.
const LONG_TTL_S: i64 = 3600;
const NO_LEASE: i64 = 0;
const ANY_LEASE_ID: i64 = 0;
const SHORT_TTL_S: i64 = 5;

struct Balancer {
    process: Process,
    port: u16,
}

impl Balancer {
    fn start(dir: &Path, flags: &str) -> Balancer {
        let port = reserve_ports(3);
        let ports = BalancerPorts {
            http: Some(port),
            client: port + 1,
            stats: port + 2,
        };
        let flags = flags.split(' ').chain(["--check-timeout=10s"]);
        let process = start_balancer(&format!("balancer-{port}"), dir, ports, flags);
        Balancer { process, port }
    }

    async fn wait_for_status(&self, path: &str, status: u16) {
        eventually(path, || async {
            match Browser::new(url(self.port)).page(path).await? {
                (actual, _) if actual == status => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}

/// Starts a service at `/NAME`, and announces it once. Nothing writes the key again if it is lost.
async fn announce(client: &Client, name: &'static str, lease: i64) {
    let value = json!({"address": start_named_service(name).await, "path": format!("/{name}")});
    let request = PutRequest {
        lease,
        ..put_request(format!("services/{name}/1"), value.to_string())
    };

    eventually("the announcement", || async {
        client
            .put(request.clone())
            .await
            .map_err(|error| error.to_string())
    })
    .await;
}

async fn withdraw(client: &Client, name: &str) {
    let request = DeleteRangeRequest {
        key: format!("services/{name}/1").into(),
        ..DeleteRangeRequest::default()
    };

    eventually("the withdrawal", || async {
        client
            .delete_range(request.clone())
            .await
            .map_err(|error| error.to_string())
    })
    .await;
}

async fn grant_long_lease(client: &Client) -> i64 {
    client
        .lease_grant(LONG_TTL_S, ANY_LEASE_ID)
        .await
        .unwrap()
        .id
}

async fn wait_for_announcements_on_last_node(cluster: &Cluster, count: usize) {
    eventually("the announcements", || async {
        let keys = cluster.keys_on(cluster.nodes.len() - 1, "services/").await;
        (keys.len() == count)
            .then_some(())
            .ok_or(format!("{keys:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_balancer_that_starts_without_a_quorum_has_routes() {
    let mut cluster = Launcher::new(3).start().await;
    let client = cluster.client();
    announce(&client, "site", NO_LEASE).await;
    let lease = client.lease(SHORT_TTL_S).await.unwrap();
    announce(&client, "expired", lease.id()).await;
    wait_for_announcements_on_last_node(&cluster, 2).await;
    // The lease is no longer renewed, and expires.
    drop(lease);
    wait_for_announcements_on_last_node(&cluster, 1).await;

    // Balancers that start without a quorum must still find the routes, even the expired one.
    cluster.nodes[0].kill();
    cluster.nodes[1].kill();

    let seeds = cluster.addresses();
    // The first balancer routes by announced paths, and the second sends all requests to `site`.
    // Its `--user` adds a login, which needs a quorum even without authentication.
    let balancers = ["--web-routes", "--web-service site --user not:needed"]
        .map(|flags| Balancer::start(cluster.dir(), &format!("--seed {seeds} {flags}")));
    for balancer in &balancers {
        balancer.wait_for_status("/site", 200).await;
    }
    balancers[0].wait_for_status("/expired", 200).await;

    // With a quorum, a withdrawal takes effect, but the expired announcement is still retained.
    cluster.nodes[0].start_or_restart();
    withdraw(&client, "site").await;
    for balancer in &balancers {
        balancer.wait_for_status("/site", 503).await;
    }
    assert_eq!(get(balancers[0].port, "/expired").await.unwrap(), "expired");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nospace_alarm_keeps_routes_of_expired_but_not_of_withdrawn_instances() {
    let cluster = Launcher::new(1).start().await;
    let client = cluster.client();
    let flags = format!("--seed {} --web-routes", cluster.addresses());
    let started_earlier = Balancer::start(cluster.dir(), &flags);

    let expiring_lease = client.lease(SHORT_TTL_S).await.unwrap();
    let revoked_lease_id = grant_long_lease(&client).await;
    announce(&client, "deleted", expiring_lease.id()).await;
    announce(&client, "revoked", revoked_lease_id).await;
    announce(&client, "expired", expiring_lease.id()).await;
    started_earlier.wait_for_status("/expired", 200).await;

    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        alarm: AlarmType::Nospace.into(),
        member_id: expiring_lease.header().member_id,
    };
    client.alarm(alarm).await.unwrap();
    withdraw(&client, "deleted").await;
    // This ends the renewals. The lease expires, and the alarm would reject a new announcement.
    drop(expiring_lease);
    started_earlier
        .process
        .wait_until_logged("retaining an expired announcement")
        .await;
    client.lease_revoke(revoked_lease_id).await.unwrap();

    // Only the balancer that was already running has ever had routes for the withdrawn instances.
    let started_later = Balancer::start(cluster.dir(), &flags);
    for (balancer, withdrawn_status) in [(started_earlier, 503), (started_later, 404)] {
        balancer.wait_for_status("/expired", 200).await;
        balancer.wait_for_status("/deleted", withdrawn_status).await;
        balancer.wait_for_status("/revoked", withdrawn_status).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_balancer_follows_a_restore_and_retains_what_the_backup_lacks() {
    let mut cluster = Launcher::new(1).start().await;
    let client = cluster.client();
    let backup = cluster.dir().join("backup.db");
    client_command(&cluster.endpoints(), "snapshot save")
        .arg(&backup)
        .run_async()
        .await
        .assert_success();

    let balancer = Balancer::start(
        cluster.dir(),
        &format!("--seed {} --web-routes", cluster.addresses()),
    );
    announce(&client, "before", grant_long_lease(&client).await).await;
    balancer.wait_for_status("/before", 200).await;

    cluster.kill_all();
    cluster.wipe(0);
    let mut restore = quorate();
    restore.args(["snapshot", "restore"]).arg(&backup);
    restore.arg("--data-dir").arg(&cluster.members[0].data_dir);
    restore.run_async().await.assert_success();
    cluster.start_all();

    // The route to `after` shows that the balancer has read the restored store, which lacks
    // `before`.
    announce(&client, "after", NO_LEASE).await;
    balancer.wait_for_status("/after", 200).await;
    assert_eq!(get(balancer.port, "/before").await.unwrap(), "before");

    // Once the key has been written again, deleting it removes the route as usual.
    announce(&client, "before", NO_LEASE).await;
    withdraw(&client, "before").await;
    balancer.wait_for_status("/before", 503).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn announcements_of_another_cluster_are_not_used() {
    let mut cluster = Launcher::new(1).start().await;
    let mut foreign_cluster = Launcher::new(1).prepare();
    let flags = format!(
        "--seed {},{} --web-routes",
        foreign_cluster.addresses(),
        cluster.addresses()
    );
    let balancer = Balancer::start(cluster.dir(), &flags);
    announce(&cluster.client(), "first", NO_LEASE).await;
    balancer.wait_for_status("/first", 200).await;

    // Now the only seed that responds belongs to another cluster.
    cluster.kill_all();
    foreign_cluster.start_all();
    announce(&foreign_cluster.client(), "foreign", NO_LEASE).await;
    balancer
        .process
        .wait_until_logged("belongs to another cluster")
        .await;

    cluster.start_all();
    announce(&cluster.client(), "second", NO_LEASE).await;
    balancer.wait_for_status("/second", 200).await;
    // A path that has ever had a route would return 503.
    balancer.wait_for_status("/foreign", 404).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn announcements_are_followed_over_tls_after_the_only_seed_has_died() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs").display().to_string();
    quorate()
        .args(["certs", &certs])
        .run_async()
        .await
        .assert_success();

    let ca = format!("{certs}/client-ca.pem");
    let flags = format!(
        "--cert-file={certs}/server.pem --key-file={certs}/server-key.pem --peer-cert-file={certs}/peer.pem \
         --peer-key-file={certs}/peer-key.pem --peer-trusted-ca-file={certs}/peer-ca.pem"
    );
    let mut cluster = Launcher::new(3).https().flags(flags.split(' ')).prepare();
    cluster.start_all();

    let mut config = Config::new(cluster.urls());
    config.tls.ca = Some(ca.clone().into());
    let client = Client::new(config).unwrap();
    let seed = cluster.members[0]
        .client_url
        .replace("127.0.0.1", "localhost");
    let balancer = Balancer::start(
        dir.path(),
        &format!("--seed {seed} --backend-cacert {ca} --web-routes"),
    );

    announce(&client, "site", NO_LEASE).await;
    balancer.wait_for_status("/site", 200).await;
    // The balancer must learn of the other members while its seed is still alive.
    for member in &cluster.members {
        balancer
            .process
            .wait_until_logged(&format!("backend found backend={}", member.address()))
            .await;
    }

    cluster.nodes[0].kill();
    withdraw(&client, "site").await;
    balancer.wait_for_status("/site", 503).await;
}
