//! The alerts and the dashboard in deploy/observe, in a real Prometheus that watches a real system.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use quorate_harness::{
    Execute, Load, Process, System, client_command, eventually, http_client, reserve_ports,
};
use quorate_needs::Need;
use regex::{Captures, Regex};
use serde_json::Value;

const OBSERVE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/observe");
/// Replaces the time ranges of all expressions.
const QUERY_RANGE: &str = "5s";
/// Number of evaluations in a row after which alerts count as settled.
const STABLE_EVALUATIONS: usize = 3;
/// This metric does not exist before the first failure.
const FAILURE_METRIC: &str = "etcd_network_peer_sent_failures_total";
/// Metrics that only exist with `--backup-dir`.
const BACKUP_METRIC_PREFIX: &str = "quorate_backup_";

fn read_deploy_file(name: &str) -> String {
    std::fs::read_to_string(Path::new(OBSERVE_DIR).join(name)).unwrap()
}

/// Whether Prometheus is installed. If not, the test counts as skipped, and should return.
fn has_prometheus() -> bool {
    let need = Need {
        what: "Prometheus",
        how_to_get: "install the Debian package prometheus",
    };
    need.is_met(Command::new("promtool").arg("--version").output().is_ok())
}

/// Returns `rules.yml`, changed so that alerts fire at once and look back only a few seconds.
fn rules_without_delays() -> String {
    let rules = Regex::new(r"for: \w+")
        .unwrap()
        .replace_all(&read_deploy_file("rules.yml"), "for: 0s")
        .into_owned();
    Regex::new(r"\[\w+\]")
        .unwrap()
        .replace_all(&rules, format!("[{QUERY_RANGE}]"))
        .into_owned()
}

struct Prometheus {
    api_url: String,
    http: reqwest::Client,
    _process: Process,
    // The last field, because the process must end before its data are deleted.
    _dir: tempfile::TempDir,
}

impl Prometheus {
    /// Starts Prometheus with the example configuration from the README, in which the addresses are
    /// replaced with those of `system`.
    fn start(system: &System) -> Prometheus {
        let readme = read_deploy_file("README.md");
        let example = readme
            .split("```")
            .find_map(|part| part.strip_prefix("yaml\n"));
        let mut config = "global: {scrape_interval: 1s, evaluation_interval: 1s}\n".to_owned();
        config += example.expect("a configuration in the README");

        let nodes = node_addresses(system);
        let names = ["n1:2379", "n2:2379", "n3:2379", "balancer:8404"];
        for (name, address) in names
            .into_iter()
            .zip(nodes.into_iter().chain([system.stats_address()]))
        {
            assert!(config.contains(name), "no {name} in the README:\n{config}");
            config = config.replace(name, &address);
        }

        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        std::fs::write(dir.path().join("rules.yml"), rules_without_delays()).unwrap();

        let address = format!("127.0.0.1:{}", reserve_ports(1));
        let flags = vec![
            format!(
                "--config.file={}",
                dir.path().join("prometheus.yml").display()
            ),
            format!("--storage.tsdb.path={}", dir.path().join("data").display()),
            format!("--web.listen-address={address}"),
        ];
        Prometheus {
            api_url: format!("http://{address}/api/v1"),
            http: http_client(),
            _process: Process::start_program(
                Path::new("prometheus"),
                "prometheus",
                dir.path(),
                flags,
            ),
            _dir: dir,
        }
    }

    /// Calls the HTTP API with one query parameter, and returns the field `data` of the response.
    async fn get(&self, path: &str, parameter: &str, value: &str) -> Result<Value, String> {
        let request = self
            .http
            .get(format!("{}/{path}", self.api_url))
            .query(&[(parameter, value)]);
        let response = request.send().await.map_err(|error| format!("{error:?}"))?;
        let mut response: Value = response
            .json()
            .await
            .map_err(|error| format!("{error:?}"))?;

        match response["status"].as_str() {
            Some("success") => Ok(response["data"].take()),
            _ => Err(format!("{parameter:?}: {response}")),
        }
    }

    /// Waits until an expression has a value that is a number.
    async fn wait_for_data(&self, expression: &str) {
        eventually(expression, || async {
            let data = self.get("query", "query", expression).await?;
            let mut series = data["result"].as_array().into_iter().flatten();
            // A sample is a pair of a timestamp and a value, which is encoded as a string.
            let has_number = series.any(|series| {
                series["value"][1]
                    .as_str()
                    .is_some_and(|value| value != "NaN")
            });
            if has_number {
                Ok(())
            } else {
                Err(data.to_string())
            }
        })
        .await;
    }

    /// Returns the time of the last evaluation, and the pending or firing alerts in the form
    /// `NAME INSTANCE`. The instance is empty for an alert about the whole cluster.
    async fn alerts(&self) -> Result<(String, BTreeSet<String>), String> {
        let data = self.get("rules", "type", "alert").await?;
        let groups = data["groups"].as_array().ok_or("no groups")?;

        let mut alerts = BTreeSet::new();
        for rule in groups
            .iter()
            .flat_map(|group| group["rules"].as_array())
            .flatten()
        {
            if rule["health"] != "ok" {
                return Err(format!("not evaluated: {rule}"));
            }
            for alert in rule["alerts"].as_array().into_iter().flatten() {
                let label = |name: &str| {
                    alert["labels"][name]
                        .as_str()
                        .unwrap_or_default()
                        .to_owned()
                };
                alerts.insert(format!("{} {}", label("alertname"), label("instance")));
            }
        }

        let evaluated_at = groups
            .iter()
            .filter_map(|group| group["lastEvaluation"].as_str())
            .min();
        Ok((evaluated_at.unwrap_or_default().to_owned(), alerts))
    }

    /// Waits until these alerts are pending or firing in several evaluations in a row. An empty
    /// list requires that there are no alerts. Otherwise further ones are allowed, because a
    /// failure can also cause some that depend on the load of the machine.
    async fn wait_for_stable_alerts(&self, expected: &[String]) {
        let expected: BTreeSet<String> = expected.iter().cloned().collect();
        let matching_evaluations = RefCell::new(BTreeSet::new());
        eventually(&format!("the alerts {expected:?}"), || async {
            let (evaluated_at, alerts) = self.alerts().await?;
            let mut evaluations = matching_evaluations.borrow_mut();
            let is_mismatch = if expected.is_empty() {
                !alerts.is_empty()
            } else {
                !alerts.is_superset(&expected)
            };
            if is_mismatch {
                evaluations.clear();
                return Err(format!("{alerts:?}"));
            }

            evaluations.insert(evaluated_at);
            if evaluations.len() >= STABLE_EVALUATIONS {
                Ok(())
            } else {
                Err("not settled".to_owned())
            }
        })
        .await;
    }
}

/// The client addresses of the nodes, as `HOST:PORT`.
fn node_addresses(system: &System) -> Vec<String> {
    let urls = system.cluster.urls();
    urls.iter().map(|url| url.replace("http://", "")).collect()
}

/// Extracts the selectors of the form `metric{labels}` from the rules.
fn metric_selectors(rules: &str) -> BTreeSet<String> {
    let selector = Regex::new(r"(?s)\b[a-z_]+\{[^{}]+\}").unwrap();
    let found = selector.find_iter(rules);
    found.map(|selector| selector.as_str().to_owned()).collect()
}

/// Replaces the variables of the dashboard in a text.
fn substitute_variables(text: &str, variables: &[(String, String)]) -> String {
    let variable = Regex::new(r"\$(\w+)").unwrap();
    let substituted = variable.replace_all(text, |captures: &Captures| {
        let Some((_, value)) = variables.iter().find(|(name, _)| *name == captures[1]) else {
            panic!("unknown: {}", &captures[0]);
        };
        value.clone()
    });
    substituted.into_owned()
}

/// Returns the PromQL expressions of all panels, with variables expanded as Grafana would.
async fn dashboard_expressions(prometheus: &Prometheus) -> Vec<String> {
    let dashboard: Value = serde_json::from_str(&read_deploy_file("dashboard.json")).unwrap();
    let mut variables = vec![("__rate_interval".to_owned(), QUERY_RANGE.to_owned())];
    // A variable is defined by a query of the form `label_values(SELECTOR, LABEL)`.
    let query_pattern = Regex::new(r"^label_values\((.+), (\w+)\)$").unwrap();
    for variable in dashboard["templating"]["list"].as_array().unwrap() {
        let name = variable["name"].as_str().unwrap();
        let text = substitute_variables(variable["query"].as_str().unwrap(), &variables);
        let Some(parts) = query_pattern.captures(&text) else {
            assert_eq!(variable["type"], "datasource");
            continue;
        };
        let (selector, label) = (&parts[1], &parts[2]);

        // Selects "All", which Grafana expands to `allValue` or to a regex of all label values.
        let value = match variable["allValue"].as_str() {
            Some(all) => all.to_owned(),
            None => {
                let values = prometheus
                    .get(&format!("label/{label}/values"), "match[]", selector)
                    .await;
                let values: Vec<String> = serde_json::from_value(values.unwrap()).unwrap();
                values.join("|")
            }
        };
        variables.push((name.to_owned(), value));
    }

    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    targets
        .map(|target| substitute_variables(target["expr"].as_str().unwrap(), &variables))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_failure_raises_its_alerts_and_every_panel_has_data() {
    if !has_prometheus() {
        return;
    }

    Command::new("promtool")
        .args(["check", "rules", "rules.yml"])
        .current_dir(OBSERVE_DIR)
        .run()
        .assert_success();

    let mut system = System::start(3).await;
    let prometheus = Prometheus::start(&system);
    // The metrics of prefix quotas only exist while there is one.
    client_command(&system.kv_address(), "quota set jobs/ --keys 10")
        .run()
        .assert_success();
    let client_count = 1;
    let load = Load::start(&system.kv_address(), client_count);

    // The dashboard's variables list all three nodes and the balancer only once each is scraped.
    prometheus.wait_for_data("count(up == 1) == 4").await;
    let mut expressions = dashboard_expressions(&prometheus).await;
    expressions.extend(metric_selectors(&read_deploy_file("rules.yml")));
    expressions.retain(|expression| !expression.contains(BACKUP_METRIC_PREFIX));
    let (failure_expressions, expressions): (Vec<_>, Vec<_>) = expressions
        .into_iter()
        .partition(|expression| expression.contains(FAILURE_METRIC));
    for expression in &expressions {
        prometheus.wait_for_data(expression).await;
    }
    load.stop().await;
    prometheus.wait_for_stable_alerts(&[]).await;

    let leader = system.cluster.leader().await;
    let nodes = node_addresses(&system);
    let follower = (leader + 1) % 3;
    let member_down_alert = |node: usize| format!("QuorateMemberDown {}", nodes[node]);

    system.cluster.nodes[follower].kill();
    prometheus
        .wait_for_stable_alerts(&[
            member_down_alert(follower),
            "QuorateNoFailureTolerance ".to_owned(),
        ])
        .await;
    for expression in &failure_expressions {
        prometheus.wait_for_data(expression).await;
    }

    system.cluster.nodes[leader].kill();
    prometheus
        .wait_for_stable_alerts(&[
            member_down_alert(follower),
            member_down_alert(leader),
            "QuorateNoLeader ".to_owned(),
        ])
        .await;
}

/// Disks that stay stuck for minutes, as recorded series. The leader n1 has stalled followers, and
/// n2 applies nothing.
const STALLED_DISK_TESTS: &str = r#"
rule_files: [rules.yml]
tests:
  - interval: 30s
    input_series:
      - {series: 'etcd_server_has_leader{job="quorate", instance="n1"}', values: 1x20}
      - {series: 'quorate_autopilot_failure_tolerance{job="quorate", instance="n1"}', values: -1x20}
      - {series: 'etcd_server_proposals_committed_total{job="quorate", instance="n1"}', values: 8+1x20}
      - {series: 'etcd_server_proposals_applied_total{job="quorate", instance="n1"}', values: 7+1x20}
      - {series: 'etcd_server_proposals_committed_total{job="quorate", instance="n2"}', values: 8x20}
      - {series: 'etcd_server_proposals_applied_total{job="quorate", instance="n2"}', values: 7x20}
      - {series: 'etcd_server_proposals_committed_total{job="quorate", instance="n3"}', values: 8x20}
      - {series: 'etcd_server_proposals_applied_total{job="quorate", instance="n3"}', values: 8x20}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="QuorateWritesBlocked"}', value: 1}
          - {labels: '{alertname="QuorateStoreStalled", instance="n2"}', value: 1}
"#;

#[test]
fn members_that_make_no_progress_raise_alerts() {
    run_rule_tests(STALLED_DISK_TESTS);
}

/// n1 drops lines once, after five minutes. n2 has dropped some long ago.
const DROPPED_AUDIT_LINE_TESTS: &str = r#"
rule_files: [rules.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'quorate_audit_dropped_lines_total{job="quorate", instance="n1"}', values: 0x4 3x30}
      - {series: 'quorate_audit_dropped_lines_total{job="quorate", instance="n2"}', values: 7x35}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateAuditLinesDropped", instance="n1"}', value: 1}
      - expr: ALERTS
        eval_time: 25m
        exp_samples: []
"#;

#[test]
fn dropped_audit_lines_raise_an_alert_for_a_while() {
    run_rule_tests(DROPPED_AUDIT_LINE_TESTS);
}

/// n1 cannot upload changes, n2 cannot upload its full backup, n3 leaves a gap in its archive,
/// and n4 leads a standby that cannot reach its source. n5 has only a single failure.
const REPLICATION_LAG_TESTS: &str = r#"
rule_files: [rules.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'quorate_archive_lag_seconds{job="quorate", instance="n1"}', values: 0+60x10}
      - {series: 'quorate_archive_failures_total{job="quorate", instance="n2"}', values: 0+6x10}
      - {series: 'quorate_archive_gaps_total{job="quorate", instance="n3"}', values: 0x4 1x6}
      - {series: 'quorate_standby_lag_seconds{job="quorate", instance="n4"}', values: 0+60x10}
      - {series: 'quorate_archive_lag_seconds{job="quorate", instance="n5"}', values: 1x10}
      - {series: 'quorate_archive_failures_total{job="quorate", instance="n5"}', values: 0x4 1x6}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateArchiveBehind", instance="n1"}', value: 1}
          - {labels: '{alertname="QuorateArchiveBehind", instance="n2"}', value: 1}
          - {labels: '{alertname="QuorateArchiveHasGap", instance="n3"}', value: 1}
          - {labels: '{alertname="QuorateStandbyBehind", instance="n4"}', value: 1}
"#;

#[test]
fn an_archive_or_a_standby_that_falls_behind_raises_an_alert() {
    run_rule_tests(REPLICATION_LAG_TESTS);
}

/// `full/` is at 80 % on both members, `half/` has room, and `closed/` has a limit of zero.
const PREFIX_QUOTA_TESTS: &str = r#"
rule_files: [rules.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'quorate_prefix_quota_used{job="quorate", instance="n1", prefix="full/", resource="keys"}', values: 80x10}
      - {series: 'quorate_prefix_quota_limit{job="quorate", instance="n1", prefix="full/", resource="keys"}', values: 100x10}
      - {series: 'quorate_prefix_quota_used{job="quorate", instance="n2", prefix="full/", resource="keys"}', values: 80x10}
      - {series: 'quorate_prefix_quota_limit{job="quorate", instance="n2", prefix="full/", resource="keys"}', values: 100x10}
      - {series: 'quorate_prefix_quota_used{job="quorate", instance="n1", prefix="half/", resource="bytes"}', values: 79x10}
      - {series: 'quorate_prefix_quota_limit{job="quorate", instance="n1", prefix="half/", resource="bytes"}', values: 100x10}
      - {series: 'quorate_prefix_quota_used{job="quorate", instance="n1", prefix="closed/", resource="keys"}', values: 5x10}
      - {series: 'quorate_prefix_quota_limit{job="quorate", instance="n1", prefix="closed/", resource="keys"}', values: 0x10}
      - {series: 'quorate_findings{job="quorate", instance="n1", code="prefix-quota"}', values: 1x10}
    promql_expr_test:
      - expr: count by (alertname, prefix) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuoratePrefixQuotaNearlyFull", prefix="full/"}', value: 1}
"#;

#[test]
fn a_nearly_full_prefix_quota_raises_one_alert() {
    run_rule_tests(PREFIX_QUOTA_TESTS);
}

/// Two members report the certificate of n3, which raises one alert. `member-down` has its own
/// alert, and `link-slow` does not last.
const FINDING_TESTS: &str = r#"
rule_files: [rules.yml]
tests:
  - interval: 1m
    input_series:
      - {series: 'quorate_findings{job="quorate", instance="n1", code="certificate-expires", culprit="n3"}', values: 1x10}
      - {series: 'quorate_findings{job="quorate", instance="n2", code="certificate-expires", culprit="n3"}', values: 1x10}
      - {series: 'quorate_findings{job="quorate", instance="n1", code="member-down", culprit="n2"}', values: 1x10}
      - {series: 'quorate_findings{job="quorate", instance="n1", code="link-slow"}', values: 1x2 0x8}
      - {series: 'quorate_lb_findings{job="quorate-balancer", instance="b1", code="certificate-unusable"}', values: 1x10}
      - {series: 'quorate_lb_findings{job="quorate-balancer", instance="b1", code="certificate-invalid"}', values: 0x10}
    promql_expr_test:
      - expr: count by (alertname, code, culprit) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="QuorateFinding", code="certificate-expires", culprit="n3"}', value: 1}
          - {labels: '{alertname="QuorateFinding", code="certificate-unusable"}', value: 1}
"#;

#[test]
fn a_finding_that_lasts_raises_one_alert() {
    run_rule_tests(FINDING_TESTS);
}

fn run_rule_tests(tests: &str) {
    if !has_prometheus() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("rules.yml"), read_deploy_file("rules.yml")).unwrap();
    std::fs::write(dir.path().join("tests.yml"), tests).unwrap();

    Command::new("promtool")
        .args(["test", "rules", "tests.yml"])
        .current_dir(&dir)
        .run()
        .assert_success();
}
