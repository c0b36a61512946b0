//! Compares the names, types and labels of metrics with the snapshot, and checks that
//! docs/reference/metrics.md describes every metric.

use quorate_harness::eventually;
use quorate_harness::surface::{Entries, assert_snapshot};
use regex::Regex;

use super::servers::{Node, Server};

/// Metrics that appear only after a commit, a backup or traffic to a peer. The test waits for them
/// while the learner is alive.
const LIVE_LEARNER_METRICS: [&str; 7] = [
    "etcd_disk_backend_commit_duration_seconds histogram",
    "etcd_disk_backend_snapshot_duration_seconds histogram",
    "etcd_network_peer_received_bytes_total counter",
    "etcd_network_peer_round_trip_time_seconds histogram",
    "etcd_network_peer_sent_bytes_total counter",
    "etcd_network_peer_sent_failures_total counter",
    "quorate_backup_failures_total counter",
];
/// Metrics that appear only after the learner has died.
const DEAD_LEARNER_METRICS: [&str; 1] = ["quorate_autopilot_actions_total counter"];
/// Parts of the metrics that a balancer reports once it has read the service announcements.
const BALANCER_METRICS: [&str; 3] = [
    r#"route="/extra",backend="#,
    r#"quorate_lb_backend_info{pool="web",service="extra""#,
    "quorate_lb_rejected_announcements{",
];

/// `SERVER NAME TYPE` for each metric, and `SERVER NAME{LABEL}` for each label of its samples.
fn parse_metrics(server: &str, page: &str) -> Entries {
    let label_pattern = Regex::new(r#"[{,](\w+)=""#).unwrap();
    let mut entries = Entries::new();
    for line in page.lines() {
        if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
            entries.insert(format!("{server} {name_and_type}"));
        } else if let Some((name, _)) = line.split_once('{')
            && !line.starts_with('#')
        {
            let labels = label_pattern.captures_iter(line);
            entries.extend(labels.map(|label| format!("{server} {name}{{{}}}", &label[1])));
        }
    }
    entries
}

/// Checks that a server reports each metric as the reference describes it, which is generated from
/// the servers' tables of metrics.
fn assert_metrics_documented(page: &str) {
    let reference = include_str!("../../../docs/reference/metrics.md");
    let find_row = |name: &str| {
        let start = format!("| `{name}` |");
        reference.lines().find(|row| row.starts_with(&start))
    };

    let no_server_name = "";
    for entry in parse_metrics(no_server_name, page) {
        // An entry is either `NAME{LABEL}` or `NAME TYPE`.
        let (name, expected_text) = match entry.trim().split_once([' ', '{']).unwrap() {
            // The reference does not list the label of a histogram's buckets.
            (_, "le}") => continue,
            (name, label) if label.ends_with('}') => {
                (name, format!("`{}`", label.trim_end_matches('}')))
            }
            (name, kind) => {
                assert!(
                    page.contains(&format!("# HELP {name} ")),
                    "{name} has no help text"
                );
                (name, format!("| {kind} |"))
            }
        };

        // The reference lists the series of a histogram without their suffix, such as `_sum`.
        let row = find_row(name).or_else(|| find_row(name.rsplit_once('_')?.0));
        assert!(
            row.is_some_and(|row| row.contains(&expected_text)),
            "docs/reference/metrics.md lacks{entry}: run scripts/reference, or correct the server's table of metrics"
        );
    }
}

/// Waits until a server reports all `required` metrics, and returns the entries of all its metrics.
async fn wait_for_metrics(server: &Server, required: &[&str]) -> Entries {
    let name = &server.process.name;
    let page = eventually(&format!("the metrics of the {name}"), || async {
        let page = server.get_text("/metrics").await?;
        // A substring search is cheaper than parsing a thousand lines on each attempt.
        match required.iter().find(|metric| !page.contains(**metric)) {
            Some(metric) => Err(format!("{metric} is missing")),
            None => Ok(page),
        }
    })
    .await;

    assert_metrics_documented(&page);
    parse_metrics(name, &page)
}

#[tokio::test]
async fn metrics_match_the_snapshot() {
    // `--reap-after` makes the leader remove the dead learner, which counts as an autopilot action.
    let node = Node::start("--metrics extensive --reap-after 5s --backup-dir {dir}").await;
    let learner = node.start_learner().await;
    for command in [
        "quota set a --keys 10",
        "put a 1",
        "lease grant 60",
        "snapshot save backup",
    ] {
        assert!(
            node.command(command).output().await.status.success(),
            "{command}"
        );
    }

    let mut entries = wait_for_metrics(&node.server, &LIVE_LEARNER_METRICS).await;
    // Dropping the learner kills its process.
    drop(learner);

    let (web, balancer) = node.start_web_and_balancer().await;
    entries.extend(wait_for_metrics(&web, &["quorate_web_http_requests_total"]).await);
    entries.extend(wait_for_metrics(&balancer, &BALANCER_METRICS).await);
    entries.extend(wait_for_metrics(&node.server, &DEAD_LEARNER_METRICS).await);
    assert_snapshot("metrics", &entries);
}
