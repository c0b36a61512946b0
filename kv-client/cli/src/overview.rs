//! `status`: the whole cluster in one table, and what to do about its problems.
//!
//! One node supplies the report, which has a `Finding` for each problem, and the state of the
//! archive and the standby in `Copies`. Meanwhile, an `EndpointSurvey` asks every endpoint, to find
//! those that are unusable or belong to another cluster. All text from servers passes through the
//! `plain` module, which escapes control characters.

mod balancers;
mod identity;
mod survey;

use kv_client::Error;
use kv_client::internals::{ClusterReport, cluster_report};
use kv_process::{
    errln,
    plain::{EscapeControls, escape_controls, escape_json_controls},
};
use kv_proto::diagnosis::Finding;
use kv_proto::{
    cluster::{Cluster, Member, Problem},
    copies::{Archive, Copies},
    internals::{
        KeptHistory, NodeReport, StandbyStatus, balancers::BalancerStatus, format_duration_ms,
        health_label,
    },
};
use serde_json::json;
use tonic::Code;

use self::balancers::format_balancers;
use self::survey::EndpointSurvey;
use super::{
    commands::{CommandResult, Session},
    endpoints::EndpointArgs,
    exit::{Exit, Failure},
    global::WriteOut,
    hint_command::HintCommandBuilder,
    output::{new_table, print},
    text::escape_report,
};

/// What to do if a user gets no response: the login may be the reason.
const LOGIN_FAILURE_HINT: &str = "http://NODE:2379/readyz needs no login, and says what is wrong with a node; its log has the findings";
/// A member's statistics count as stale once they are older than this.
pub(super) const STALE_AFTER_MS: u64 = 3_000;

/// The exit codes of `--check`, which follow the convention of Nagios plugins.
const EXIT_WARNING: Exit = Exit::Program(1);
const EXIT_CRITICAL: Exit = Exit::Program(2);

impl Session {
    pub(super) async fn show_overview(
        &self,
        args: EndpointArgs,
        has_check_flag: bool,
    ) -> CommandResult {
        // The report does not support etcdctl's own formats, so each endpoint's status is printed
        // instead.
        if matches!(self.write_out, Some(WriteOut::Fields | WriteOut::Protobuf)) {
            let hint = "use -w table, simple or json";
            return if has_check_flag {
                Err(Failure::usage(
                    "--check does not support this output format",
                    hint,
                ))
            } else {
                self.status(args, WriteOut::Table).await
            };
        }

        let outcome = Box::pin(self.diagnose(args, has_check_flag)).await;
        outcome.map_err(|failure| Failure {
            exit: if has_check_flag {
                EXIT_CRITICAL
            } else {
                failure.exit
            },
            ..failure
        })
    }

    async fn diagnose(&self, args: EndpointArgs, has_check_flag: bool) -> CommandResult {
        // This client can log in without a leader.
        let client = self.connect_for_diagnosis()?;
        let (report, survey) = tokio::join!(cluster_report(&client), EndpointSurvey::start(self));

        let check_exit = match report {
            Ok(report) => self.show_cluster(report, survey).await?,
            Err(Error::Rejected {
                code: Code::Unimplemented,
                ..
            }) => self.show_endpoints(args, has_check_flag, survey).await?,
            Err(error) => return Err(self.failure_with_login_hint(error)),
        };

        Ok(if has_check_flag { check_exit } else { Exit::Ok })
    }

    /// For servers without a report, such as etcd. Returns the exit code for `--check`.
    async fn show_endpoints(
        &self,
        args: EndpointArgs,
        has_check_flag: bool,
        survey: EndpointSurvey<'_>,
    ) -> CommandResult {
        // Unlike its status, an endpoint's health includes the alarms.
        let outcome = if has_check_flag {
            self.health(args).await
        } else {
            self.status(args, WriteOut::Table).await
        };

        // Without a report, the cluster's health is unknown. So the survey does not wait for slow
        // endpoints, and is only used to detect several clusters.
        let looks_healthy = false;
        let Some(finding) = survey.finish(looks_healthy).await.multiple_clusters else {
            return outcome;
        };
        errln!("{}", format_finding(&finding).trim());
        outcome.and(Ok(EXIT_CRITICAL))
    }

    /// Prints the report, and returns the exit code for `--check`.
    async fn show_cluster(
        &self,
        report: ClusterReport,
        survey: EndpointSurvey<'_>,
    ) -> CommandResult {
        let format = self.write_out.unwrap_or(WriteOut::Table);
        let ClusterReport {
            mut cluster,
            copies,
            mut findings,
            balancers,
            kept_history,
        } = report;
        // In a fork, groups of members have conflicting committed logs.
        let is_forked = findings
            .iter()
            .any(|finding| finding.code == "history-forked");
        let looks_healthy = exit_code_for_check(&cluster, findings.iter()) == Exit::Ok;
        let endpoint_faults = survey.finish(looks_healthy).await;

        // The finding about a fork names both sides already, and has the exact steps.
        if let Some(finding) = endpoint_faults.multiple_clusters
            && !is_forked
        {
            if format == WriteOut::Simple {
                errln!("{}", format_finding(&finding).trim());
            }
            cluster.summary = format!(
                "{}. Showing only cluster {}",
                finding.problem.text, cluster.cluster_id
            );
            findings.insert(0, finding);
        }

        let endpoint_findings = unexplained_endpoint_findings(&cluster, endpoint_faults.unusable);
        let all_findings = findings
            .iter()
            .chain(&endpoint_findings)
            .chain(&balancers.balancer_problems);
        let check_exit = exit_code_for_check(&cluster, all_findings);
        match format {
            WriteOut::Json => print(format_json(
                &cluster,
                &copies,
                &balancers,
                kept_history,
                &findings,
            ))?,
            WriteOut::Simple => print(format_member_lines(&escape_report(&cluster)))?,
            WriteOut::Table | WriteOut::Fields | WriteOut::Protobuf => {
                findings.extend(endpoint_findings);
                findings.extend(balancers.balancer_problems);
                let hint_builder =
                    HintCommandBuilder::for_remedies(&self.global, self.caller, &cluster);
                for finding in &mut findings {
                    hint_builder.complete_problem(&mut finding.problem);
                }
                print(
                    format_report(&escape_report(&cluster), &findings)
                        + &format_history_and_copies(kept_history, &copies)
                        + &format_balancers(&balancers.balancers),
                )?
            }
        }

        if cluster.leader.is_some() {
            return Ok(check_exit);
        }

        let hint = if is_forked {
            "resolve the forked history first"
        } else {
            "a majority of the voters must run and reach each other"
        };
        Err(Failure::new(Exit::NoQuorum, "there is no leader", hint))
    }

    /// Converts the error of the request for the report. A client with credentials may have failed
    /// at its login, so its hint names a check that needs none.
    fn failure_with_login_hint(&self, error: Error) -> Failure {
        let mut failure = Failure::from(error);
        if failure.is_quorum_error() && self.config.credentials.is_some() {
            failure.hint = LOGIN_FAILURE_HINT.to_owned();
        }
        failure
    }
}

/// The findings about unusable endpoints, except for the endpoints of silent members: those that do
/// not respond to their peers. Such a member has a finding already.
fn unexplained_endpoint_findings(
    cluster: &Cluster,
    unusable: Vec<(String, Finding)>,
) -> Vec<Finding> {
    let silent_members = cluster
        .members
        .iter()
        .filter(|member| member.health == "silent");
    let silent_addresses: Vec<String> = silent_members
        .flat_map(|member| &member.client_urls)
        .map(|url| normalize_address(url))
        .collect();

    let unexplained = unusable
        .into_iter()
        .filter(|(endpoint, _)| !silent_addresses.contains(&normalize_address(endpoint)));
    unexplained.map(|(_, finding)| finding).collect()
}

/// The host and port of an endpoint, in a form that can be compared.
fn normalize_address(endpoint: &str) -> String {
    let address = endpoint
        .split_once("://")
        .map_or(endpoint, |(_, rest)| rest);
    address
        .trim_end_matches('/')
        .replacen("localhost:", "127.0.0.1:", 1)
}

/// The exit code of `--check` for a cluster with a leader. A member can be unhealthy for some
/// seconds before there is a finding.
fn exit_code_for_check<'a>(cluster: &Cluster, findings: impl Iterator<Item = &'a Finding>) -> Exit {
    let severities: Vec<&str> = findings.map(|finding| &*finding.problem.severity).collect();
    // The failure tolerance is the number of further voters that the cluster can lose.
    let lacks_working_quorum = cluster
        .failure_tolerance
        .is_some_and(|tolerance| tolerance < 0);
    if severities.contains(&"error") || lacks_working_quorum {
        return EXIT_CRITICAL;
    }

    let are_all_healthy = cluster
        .members
        .iter()
        .all(|member| member.health == "healthy");
    // The failure tolerance is `None` if the leader has not reported, which is a warning.
    if severities.is_empty() && are_all_healthy && cluster.failure_tolerance.is_some() {
        Exit::Ok
    } else {
        EXIT_WARNING
    }
}

fn format_json(
    cluster: &Cluster,
    copies: &Copies,
    balancers: &BalancerStatus,
    kept_history: Option<KeptHistory>,
    findings: &[Finding],
) -> String {
    let mut report = json!(cluster);
    for mut extra in [json!(copies), json!(balancers)] {
        if let (Some(report), Some(fields)) = (report.as_object_mut(), extra.as_object_mut()) {
            report.append(fields);
        }
    }

    if let Some(history) = kept_history {
        report["kept_history"] = json!(history);
    }
    report["problems"] = json!(findings);
    escape_json_controls(&format!("{report}\n"))
}

/// A line each for the history, the archive and the standby, if there are any.
fn format_history_and_copies(history: Option<KeptHistory>, copies: &Copies) -> String {
    let descriptions = [
        ("History", history.as_ref().map(KeptHistory::in_words)),
        ("Archive", copies.archive.as_ref().map(Archive::in_words)),
        (
            "Standby",
            copies.standby.as_ref().map(StandbyStatus::in_words),
        ),
    ];

    let mut lines = String::new();
    for (title, text) in descriptions {
        if let Some(text) = text {
            lines += &format!("{title}: {}\n", EscapeControls(text));
        }
    }

    if lines.is_empty() {
        lines
    } else {
        format!("\n{lines}")
    }
}

const COLUMN_TITLES: [&str; 8] = [
    "NAME", "ROLE", "HEALTH", "BEHIND", "KEYS", "STORE", "UP", "VERSION",
];

fn format_report(cluster: &Cluster, findings: &[Finding]) -> String {
    let mut members = new_table(COLUMN_TITLES);
    for member in &cluster.members {
        members.add_row(member_cells(member));
    }

    let findings: String = findings.iter().map(format_finding).collect();
    let note =
        cluster_size_note(cluster).map_or_else(String::new, |note| format!("\nnote: {note}\n"));
    format!("{}\n{members}\n{findings}{note}", headline(cluster))
}

/// A note about a working cluster: what is planned for a learner, or else that an even number of
/// voters tolerates no more failures than a smaller one. Neither is a fault, so it is not a
/// finding.
fn cluster_size_note(cluster: &Cluster) -> Option<String> {
    // An impaired member runs, but is the cause of a finding.
    let are_all_running = cluster
        .members
        .iter()
        .all(|member| matches!(&*member.health, "healthy" | "impaired"));
    if cluster.leader.is_none() || !are_all_running {
        return None;
    }

    // `Member::next` describes the change that autopilot plans for the member.
    let mut learners = cluster
        .members
        .iter()
        .filter(|member| member.role == "learner");
    if let Some((learner, next_step)) =
        learners.find_map(|member| Some((member_name(member), member.next.as_ref()?)))
    {
        return Some(format!(
            "{learner} has a copy of the data, but no vote. It {next_step}."
        ));
    }

    let voters = cluster.voters;
    (voters > 0 && voters.is_multiple_of(2)).then(|| {
        format!(
            "{voters} voters tolerate no more failures than {}. Use an odd number.",
            voters - 1
        )
    })
}

/// What is wrong, the evidence, and the remedy.
fn format_finding(finding: &Finding) -> String {
    let Problem {
        severity,
        text,
        fix,
        command,
        ..
    } = &finding.problem;
    let code = if finding.code.is_empty() {
        String::new()
    } else {
        format!(" [{}]", finding.code)
    };

    let mut lines = vec![format!("{severity}: {text}{code}")];
    lines.extend(
        finding
            .evidence
            .iter()
            .map(|observation| format!("  - {observation}")),
    );
    lines.push(format!(
        "  {fix} {}",
        command.as_deref().unwrap_or_default()
    ));

    let lines = lines
        .iter()
        .map(|line| escape_controls(line.trim_end()) + "\n");
    format!("\n{}", lines.collect::<String>())
}

/// One line per member, for scripts.
fn format_member_lines(cluster: &Cluster) -> String {
    cluster
        .members
        .iter()
        .map(|member| format!("{}\n", member_cells(member).join(", ")))
        .collect()
}

/// The first line of the report, such as
/// `Reads and writes work. 3 voters: can lose 1 node; n2 leads in term 5`.
pub(super) fn headline(cluster: &Cluster) -> String {
    let leader = cluster
        .members
        .iter()
        .find(|member| Some(&member.id) == cluster.leader.as_ref());
    let leader = leader.map_or_else(String::new, |leader| {
        format!("; {} leads in term {}", member_name(leader), cluster.term)
    });
    format!("{}{leader}", cluster.summary)
}

/// The name of a member, or its ID before it has started once.
pub(super) fn member_name(member: &Member) -> &str {
    if member.name.is_empty() {
        &member.id
    } else {
        &member.name
    }
}

/// A member's health, such as `unreachable for 34 s`.
fn format_health(member: &Member) -> String {
    let health = health_label(&member.health);
    match member.silent_for_ms {
        Some(ms) if member.silent_for_at_least => {
            format!("{health} for over {}", format_duration_ms(ms))
        }
        Some(ms) => format!("{health} for {}", format_duration_ms(ms)),
        None => health,
    }
}

/// The status that a member has reported about itself, unless it is stale.
pub(super) fn fresh_node_status(member: &Member) -> Option<&NodeReport> {
    let is_stale =
        member.health == "silent" || member.age_ms.is_some_and(|age| age > STALE_AFTER_MS);
    if is_stale { None } else { member.node.as_ref() }
}

fn member_cells(member: &Member) -> [String; 8] {
    let node_cell = |value: fn(&NodeReport) -> String| {
        fresh_node_status(member).map_or_else(String::new, value)
    };
    [
        member_name(member).to_owned(),
        member.role.clone(),
        format_health(member),
        member.lag.map_or_else(String::new, |lag| lag.to_string()),
        node_cell(|node| node.keys.to_string()),
        node_cell(|node| crate::text::format_binary_size(node.db_bytes)),
        node_cell(|node| format_duration_ms(node.uptime_ms)),
        node_cell(|node| node.version.clone()),
    ]
}

#[cfg(test)]
pub(super) mod tests;
