//! `bench kube` against a real etcd.

use quorate_oracle::Etcd;
use serde_json::{Value, json};

use crate::commands::{client_command, run_ok};
use crate::process::run_to_completion;

/// Runs `bench kube`, checks that it reports no errors, and returns the JSON report of each phase.
async fn run_phases(etcd: &Etcd, arguments: &str) -> Vec<Value> {
    let line = format!("-w json --command-timeout 60s bench kube --clients 4 {arguments}");
    let printed = run_ok(etcd, &line.split(' ').collect::<Vec<_>>()).await;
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
fn phase_counts(phase: &Value) -> Value {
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

    let first = run_phases(&etcd, "--pods 20 --total 50 --page-size 7").await;
    // By default, three watchers each receive every write. The update phase first reads its pods
    // in one request ("kube get"), and the list takes three pages.
    let expected = json!([
        ["kube create", 20, 20, 60],
        ["kube get", 20, 1, null],
        ["kube update", 20, 50, 150],
        ["kube list", 20, 3, null],
    ]);
    assert_eq!(Value::from_iter(first.iter().map(phase_counts)), expected);

    // `--existing` makes `create` skip that many pods, and `--working-set` limits the number of
    // different pods that are updated.
    let arguments = "create update compact compact list --pods 30 --existing 15 --working-set 3 --watchers 1 \
        --rate 1000 --duration 40ms --list-every 10ms";
    let later = run_phases(&etcd, arguments).await;
    // Pods 15 to 19 exist already, so only 10 are created. 40 ms at the given rate are 40 updates.
    // The second compaction finds its revision compacted, and is not counted.
    let expected = json!([
        ["kube create", 30, 10, 10],
        ["kube get", 3, 1, null],
        ["kube update", 30, 40, 40],
        ["kube compact", null, 1, null],
        ["kube compact", null, 0, null],
        ["kube list", 30, 1, null],
    ]);
    assert_eq!(Value::from_iter(later.iter().map(phase_counts)), expected);
}

#[tokio::test]
async fn update_phase_fails_without_pods() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };

    let mut command = client_command(&etcd, &["bench", "kube", "update"]);
    let stdin = "";
    let output = run_to_completion(&mut command, stdin).await;
    let printed = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("run the create phase first"), "{printed}");
}
