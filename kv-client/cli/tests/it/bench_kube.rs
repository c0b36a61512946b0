//! `bench kube` against a real etcd.

use quorate_oracle::Etcd;
use serde_json::{Value, json};

use crate::commands::{ok, ours};
use crate::process::output;

/// The results of each phase.
async fn phases(etcd: &Etcd, arguments: &str) -> Vec<Value> {
    let line = format!("-w json --command-timeout 60s bench kube --clients 4 {arguments}");
    let printed = ok(etcd, &line.split(' ').collect::<Vec<_>>()).await;
    let phases: Vec<Value> = printed
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert!(
        phases.iter().all(|phase| phase["errors"] == json!({})),
        "{printed}"
    );
    phases
}

/// The name of a phase, its pods, its requests and its events.
fn counts(phase: &Value) -> Value {
    json!([
        phase["load"],
        phase["pods"],
        phase["rows"][0]["ops"],
        phase["events"]
    ])
}

#[tokio::test]
async fn a_later_run_continues_with_the_pods_of_an_earlier_one() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };
    let first = phases(&etcd, "--pods 20 --total 50 --page-size 7").await;
    let expected = json!([
        ["kube create", 20, 20, 60],
        ["kube get", 20, 1, null],
        ["kube update", 20, 50, 150],
        ["kube list", 20, 3, null],
    ]);
    assert_eq!(Value::from_iter(first.iter().map(counts)), expected);

    let arguments = "create update compact compact list --pods 30 --existing 15 --working-set 3 --watchers 1 \
        --rate 1000 --duration 40ms --list-every 10ms";
    let later = phases(&etcd, arguments).await;
    let expected = json!([
        ["kube create", 30, 10, 10],
        ["kube get", 3, 1, null],
        ["kube update", 30, 40, 40],
        ["kube compact", null, 1, null],
        ["kube compact", null, 0, null],
        ["kube list", 30, 1, null],
    ]);
    assert_eq!(Value::from_iter(later.iter().map(counts)), expected);
}

#[tokio::test]
async fn updates_need_their_pods() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };
    let output = output(&mut ours(&etcd, &["bench", "kube", "update"]), "").await;
    let printed = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("run the create phase first"), "{printed}");
}
