//! `bench` against a real etcd.

use quorate_oracle::Etcd;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::commands::{client_command, run_ok};

async fn run_json(etcd: &Etcd, arguments: &str) -> Value {
    let line = format!("-w json --command-timeout 60s {arguments}");
    serde_json::from_str(&run_ok(etcd, &line.split(' ').collect::<Vec<_>>()).await).unwrap()
}

/// The number of operations in the first row of a report, and the report's errors.
fn ops_and_errors(report: &Value) -> Value {
    json!([report["rows"][0]["ops"], report["errors"]])
}

async fn count_leases(etcd: &Etcd) -> usize {
    let listed = run_json(etcd, "lease list").await;
    listed["leases"].as_array().map_or(0, Vec::len)
}

/// How often a client has logged in, according to etcd's metrics.
async fn count_logins(etcd: &Etcd) -> u64 {
    let mut stream = TcpStream::connect(&etcd.address).await.unwrap();
    let request = b"GET /metrics HTTP/1.0\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut metrics = String::new();
    stream.read_to_string(&mut metrics).await.unwrap();

    let series = r#"grpc_server_started_total{grpc_method="Authenticate""#;
    let line = metrics.lines().find(|line| line.starts_with(series));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

/// A login for each connection would fall into the measured time.
#[tokio::test]
async fn all_connections_of_a_load_share_one_login() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };
    run_ok(&etcd, &["user", "add", "root:secret"]).await;
    run_ok(&etcd, &["user", "grant-role", "root", "root"]).await;
    run_ok(&etcd, &["auth", "enable"]).await;
    let logins_before = count_logins(&etcd).await;

    let load = "--user root:secret bench put --clients 8 --conns 8 --total 30";
    let report = run_json(&etcd, load).await;

    assert_eq!(ops_and_errors(&report), json!([30, {}]));
    assert_eq!(count_logins(&etcd).await, logins_before + 1);
}

#[tokio::test]
async fn contended_updates_each_write_once() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let report = run_json(&etcd, "bench update --clients 4 --key-count 1 --total 30").await;
    assert_eq!(ops_and_errors(&report), json!([30, {}]));

    let range = run_json(&etcd, "get quorate-bench/ --prefix").await;
    assert_eq!(range["kvs"][0]["version"], 30);
}

#[tokio::test]
async fn lock_bench_writes_twice_per_lock_and_cleans_up() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let report = run_json(&etcd, "bench lock --clients 4 --total 30").await;
    assert_eq!(ops_and_errors(&report), json!([30, {}]));

    let range = run_json(&etcd, "get quorate-bench --prefix").await;
    // An empty store is at revision 1, and each lock creates and deletes a key.
    assert_eq!(range["header"]["revision"], 1 + 2 * 30);
    assert!(range["kvs"].as_array().is_none_or(Vec::is_empty), "{range}");
    assert_eq!(count_leases(&etcd).await, 0);
}

#[tokio::test]
async fn interrupted_renewals_are_reported_and_their_leases_revoked() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    // There are so many renewals that only the signal ends the benchmark.
    let line = "-w json --command-timeout 60s bench lease --clients 2 --total 4 --keepalives 1000000000000";
    let mut command = client_command(&etcd, &line.split(' ').collect::<Vec<_>>());
    let child = command
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let all_leases_granted = async { while count_leases(&etcd).await < 4 {} };
    tokio::time::timeout(std::time::Duration::from_secs(60), all_leases_granted)
        .await
        .unwrap();

    let pid = child.id().unwrap().to_string();
    let signalled = tokio::process::Command::new("kill")
        .args(["-INT", &pid])
        .status()
        .await;
    assert!(signalled.unwrap().success());

    let output = child.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    // The first row counts the grants.
    assert_eq!(ops_and_errors(&report), json!([4, {}]));
    assert_eq!(count_leases(&etcd).await, 0);
}
