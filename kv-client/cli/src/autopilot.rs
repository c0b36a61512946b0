//! `cluster autopilot`: the members as the leader sees them, and the changes that it makes
//! automatically.
//!
//! Names come from the cluster, so their control characters are escaped.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Subcommand;

use super::{
    commands::{CommandResult, Session},
    exit::Exit,
    global::WriteOut,
    output::{new_table, print},
};
use kv_client::{Autopilot, AutopilotDecision, AutopilotMember};
use kv_process::plain::{EscapeControls, escape_controls, escape_json_controls};
use kv_proto::internals::{PlannedChange, format_duration_ms, health_label};

/// Commands about the cluster as a whole.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the members' health, planned changes, and past decisions
    #[command(after_help = AUTOPILOT_HELP)]
    Autopilot,
}

const AUTOPILOT_HELP: &str = "\
The leader replaces or removes members that have been unreachable for its --reap-after, and promotes learners to voters, \
up to its --max-voters. Any node forwards the request to the leader. Times are measured from when the current leader took over.";

impl Session {
    pub(super) async fn run_cluster_command(&self, command: ClusterCommand) -> CommandResult {
        let ClusterCommand::Autopilot = command;
        let report = self.client.autopilot().await?;

        match self.write_out.unwrap_or(WriteOut::Table) {
            WriteOut::Json => print(escape_json_controls(&report.json) + "\n")?,
            WriteOut::Simple | WriteOut::Fields | WriteOut::Protobuf => {
                print(format_lines(&report))?
            }
            WriteOut::Table => print(format_report(&report, SystemTime::now()))?,
        }
        Ok(Exit::Ok)
    }
}

/// One line per member, for scripts.
fn format_lines(report: &Autopilot) -> String {
    report
        .members
        .iter()
        .map(|member| format!("{}\n", member_cells(report, member).join(", ")))
        .collect()
}

fn format_report(report: &Autopilot, now: SystemTime) -> String {
    let mut members = new_table(["ID", "NAME", "ZONE", "ROLE", "HEALTH", "FOR", "NEXT"]);
    for member in &report.members {
        members.add_row(member_cells(report, member));
    }

    let mut out = format!("{}\n{members}\n", format_summary(report));
    for decision in &report.decisions {
        out.push_str(&format_decision(decision, now));
    }
    out
}

fn format_summary(report: &Autopilot) -> String {
    // A negative tolerance is the number of voters that are missing for a quorum.
    let health = match report.failure_tolerance {
        ..0 => "no quorum",
        _ if report.healthy => "healthy",
        _ => "unhealthy",
    };

    let tolerance = match report.failure_tolerance {
        -1 => "writes are blocked until 1 more voter responds".to_owned(),
        missing @ ..0 => format!("writes are blocked until {} more voters respond", -missing),
        0 => "no voter can fail without losing the quorum".to_owned(),
        1 => "1 voter can fail".to_owned(),
        count => format!("{count} voters can fail"),
    };

    let removal_policy = match report.reap_after_ms {
        0 => "unreachable members are kept".to_owned(),
        after_ms => format!(
            "a member that is unreachable for {} is replaced or removed",
            format_duration_ms(after_ms)
        ),
    };

    format!(
        "{health}: {tolerance}; at least {} voters, at most {}; {removal_policy}",
        report.min_voters, report.max_voters
    )
}

fn member_cells(report: &Autopilot, member: &AutopilotMember) -> [String; 7] {
    [
        member.id.clone(),
        member.name.clone(),
        member.zone.clone(),
        member.role.clone(),
        health_label(&member.health),
        // How long the member has been in that state of health.
        format_duration_ms(member.for_ms),
        member
            .next
            .as_ref()
            .map_or_else(String::new, |next| format_planned_change(report, next)),
    ]
    .map(escape_controls)
}

fn format_planned_change(report: &Autopilot, change: &PlannedChange) -> String {
    let replacement_id = change.by.as_ref();
    let replacement = report
        .members
        .iter()
        .find(|member| Some(&member.id) == replacement_id);
    change.in_words(replacement.map(|member| &*member.name))
}

/// `2 min ago: n2 was replaced by n4`.
fn format_decision(decision: &AutopilotDecision, now: SystemTime) -> String {
    let decided_at = UNIX_EPOCH + Duration::from_millis(decision.at_unix_ms);
    let ago = now.duration_since(decided_at).unwrap_or_default();

    let names: Vec<&str> = decision.members.iter().map(String::as_str).collect();
    let description = match (decision.action.as_str(), names.as_slice()) {
        ("replace", [removed, replacement]) => format!("{removed} was replaced by {replacement}"),
        ("remove", _) => format!("{} was removed", names.join(", ")),
        ("promote", _) => format!("{} became a voter", names.join(", ")),
        (action, _) => format!("{action}: {}", names.join(", ")),
    };
    let error_note = decision
        .error
        .as_ref()
        .map(|error| format!(" (may have failed: {error})"))
        .unwrap_or_default();

    format!(
        "{} ago: {}\n",
        format_duration_ms(ago.as_millis() as u64),
        EscapeControls(description + &error_note)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_shows_summary_members_and_decisions() {
        let member = |id: &str, role: &str, health: &str, for_ms, next| AutopilotMember {
            id: id.to_owned(),
            name: format!("n{id}"),
            zone: "eu-1".to_owned(),
            role: role.to_owned(),
            health: health.to_owned(),
            for_ms,
            next,
        };
        let planned = |action: &str, in_ms, replacement_id: Option<&str>, reason: Option<&str>| {
            Some(PlannedChange {
                action: action.to_owned(),
                in_ms,
                by: replacement_id.map(str::to_owned),
                why: reason.map(str::to_owned),
            })
        };

        let report = Autopilot {
            leader: "1".to_owned(),
            term: 3,
            healthy: false,
            failure_tolerance: 0,
            min_voters: 3,
            max_voters: 5,
            reap_after_ms: 600_000,
            members: vec![
                member("1", "leader", "healthy", 7_500_000, None),
                member("2", "voter", "healthy", 60_000, None),
                member(
                    "3",
                    "voter",
                    "silent",
                    30_000,
                    planned("replace", Some(570_000), Some("4"), None),
                ),
                member("4", "learner", "healthy", 900, None),
                member(
                    "5",
                    "learner",
                    "catching_up",
                    0,
                    planned("promote", None, None, Some("once it can")),
                ),
                member(
                    "6",
                    "learner",
                    "silent",
                    30_000,
                    planned("keep", None, None, Some("of a client")),
                ),
            ],
            decisions: vec![AutopilotDecision {
                at_unix_ms: 1_000,
                action: "replace".to_owned(),
                members: vec!["n0".to_owned(), "n2".to_owned()],
                error: None,
            }],
            json: String::new(),
        };

        insta::assert_snapshot!(format_report(&report, UNIX_EPOCH + Duration::from_secs(131)), @r"
        unhealthy: no voter can fail without losing the quorum; at least 3 voters, at most 5; a member that is unreachable for 10 min is replaced or removed
        +----+------+------+---------+-------------+------+---------------------------------+
        | ID | NAME | ZONE | ROLE    | HEALTH      | FOR  | NEXT                            |
        +===================================================================================+
        | 1  | n1   | eu-1 | leader  | healthy     | 2 h  |                                 |
        | 2  | n2   | eu-1 | voter   | healthy     | 60 s |                                 |
        | 3  | n3   | eu-1 | voter   | unreachable | 30 s | will be replaced by n4 in 9 min |
        | 4  | n4   | eu-1 | learner | healthy     | 0 s  |                                 |
        | 5  | n5   | eu-1 | learner | catching up | 0 s  | becomes a voter once it can     |
        | 6  | n6   | eu-1 | learner | unreachable | 30 s | stays a member: of a client     |
        +----+------+------+---------+-------------+------+---------------------------------+
        2 min ago: n0 was replaced by n2
        ");

        let without_quorum = Autopilot {
            failure_tolerance: -1,
            ..report
        };
        insta::assert_snapshot!(
            format_summary(&without_quorum),
            @"no quorum: writes are blocked until 1 more voter responds; at least 3 voters, at most 5; a member that is unreachable for 10 min is replaced or removed"
        );
    }
}
