//! Findings that follow from what the leader sees of the members, and from their checks of
//! readiness.
//!
//! In `DiagnosisInput`, `evidence` has the measurements of each member that has just responded, and
//! `edges` are the network links between members.

use kv_proto::{cluster::Member, internals::format_duration_ms};

use super::{
    finding::{Code, Finding},
    input::DiagnosisInput,
    summary::{describe_quorum, is_responding},
};
use crate::{
    cluster::membership::report::MemberReport, consensus::health::limits,
    overview::evidence::StorageFaults,
};

/// The name under which a member reports a damaged store among its failing checks.
pub(in crate::overview) const DAMAGE_CHECK: &str = "damage";
/// The check name under which a member reports a store or log error from which it has recovered.
pub(in crate::overview) const DISK_CHECK: &str = "disk";

/// The finding for a cluster without a leader. `existing` has the findings so far, which may name a
/// fork as the cause.
pub(super) fn check_leader(input: &DiagnosisInput<'_>, existing: &[Finding]) -> Option<Finding> {
    let cluster = input.cluster;
    if cluster.leader.is_some() {
        return None;
    }
    // A node without data knows no members until a leader has admitted it.
    if cluster.voters == 0 {
        return Some(Finding::error(
            Code::NotAMember,
            "This node has started without data, and no leader has admitted it yet.",
            "Ask a member that has its data, with --endpoints.",
        ));
    }

    let text = format!(
        "No leader, as seen from {}: {}. Writes fail there, and so do linearizable reads.",
        input.member_name(&cluster.reported_by),
        describe_quorum(cluster)
    );
    let fix = "Start the members that are down, or repair the network between them. Only if the data of a majority is permanently lost, see:";
    let is_forked = existing
        .iter()
        .any(|finding| finding.code == Code::HistoryForked);
    let mut finding = if is_forked && cluster.members.iter().all(is_responding) {
        Finding::error(Code::NoLeader, text, "Resolve the forked history.")
    } else {
        Finding::error(Code::NoLeader, text, fix).with_command("quorate recover --help")
    };

    let unreachable = cluster
        .members
        .iter()
        .filter(|member| !is_responding(member));
    finding.problem.unreachable = unreachable.map(|member| member.id.clone()).collect();
    Some(finding)
}

/// A text such as `n3 has not responded for 34 s`, followed by `cause` and autopilot's plan.
pub(super) fn describe_silence(input: &DiagnosisInput<'_>, id: &str, cause: &str) -> String {
    let name = input.member_name(id);
    let member = input.member(id);
    let Some((member, ms)) = member.zip(member.and_then(|member| member.silent_for_ms)) else {
        return format!("{name} does not respond{cause}");
    };

    let at_least = if member.silent_for_at_least {
        "at least "
    } else {
        ""
    };
    format!(
        "{name} has not responded for {at_least}{}{cause}{}",
        format_duration_ms(ms),
        describe_autopilot_plan(input, member)
    )
}

/// A suffix such as `; it will be replaced by n4 in 9 min`. Empty if no removal is planned.
fn describe_autopilot_plan(input: &DiagnosisInput<'_>, member: &Member) -> String {
    let report = input
        .leader_view
        .iter()
        .find(|report| report.id == member.id);
    // Both `next` fields hold autopilot's plan: the report's as data, and the member's as text.
    let action = report.and_then(|report| Some(&*report.next.as_ref()?.action));
    match (action, &member.next) {
        (Some("replace" | "remove"), Some(next)) => format!("; it {next}"),
        _ => String::new(),
    }
}

/// Adds the command that removes a member, if the cluster has a quorum without it and no other
/// member can reach it.
pub(super) fn offer_removal(input: &DiagnosisInput<'_>, id: &str, mut finding: Finding) -> Finding {
    let has_quorum = input
        .cluster
        .failure_tolerance
        .is_some_and(|tolerance| tolerance >= 0);
    let is_reachable = input
        .edges()
        .iter()
        .any(|edge| edge.to == id && edge.is_healthy());
    let is_silent = input
        .member(id)
        .is_some_and(|member| member.health == "silent");
    if !has_quorum || !is_silent || is_reachable || input.evidence.contains_key(id) {
        return finding;
    }

    finding.problem.fix += " Only if its data is permanently lost, remove it:";
    finding.with_command(format!("quorate member remove {id}"))
}

/// Findings for members that the leader sees as failed, unless a finding in `existing` explains
/// that.
pub(super) fn check_unexplained_failures(
    input: &DiagnosisInput<'_>,
    existing: &[Finding],
) -> Vec<Finding> {
    input
        .leader_view
        .iter()
        .filter(|report| !is_failure_explained(&report.id, existing))
        .filter_map(|report| {
            let member = input.member(&report.id)?;
            check_silent(input, member).or_else(|| check_stalled(input, member, report))
        })
        .collect()
}

/// Whether the member is involved in a finding that hinders replication, or is at one end of a
/// faulty link.
fn is_failure_explained(id: &str, findings: &[Finding]) -> bool {
    findings
        .iter()
        .filter(|finding| finding.code.hinders_replication() || !finding.links.is_empty())
        .any(|finding| finding.involves(id) || finding.links.iter().flatten().any(|end| end == id))
}

fn check_silent(input: &DiagnosisInput<'_>, member: &Member) -> Option<Finding> {
    if member.silent_for_ms? < limits::STARTUP_GRACE_MS || member.health != "silent" {
        return None;
    }

    let no_known_cause = "";
    let text = describe_silence(input, &member.id, no_known_cause);
    let mut finding = Finding::warning(
        Code::MemberUnreachable,
        text,
        "Start it again, or repair its network.",
    )
    .with_suspects(
        [&*member.id]
            .into_iter()
            .chain(input.cluster.leader.as_deref()),
    );
    finding.problem.unreachable = vec![member.id.clone()];
    Some(offer_removal(input, &member.id, finding))
}

fn check_stalled(
    input: &DiagnosisInput<'_>,
    member: &Member,
    report: &MemberReport,
) -> Option<Finding> {
    if member.health != "stalled" {
        return None;
    }

    let stalled_for_ms = report.for_ms;
    let text = format!(
        "{} responds, but has not stored new entries for {}{}",
        member.name,
        format_duration_ms(stalled_for_ms),
        describe_autopilot_plan(input, member)
    );
    let fix = "The cause may be its disk, an older copy of its data, or the leader's link to it: see its log and the leader's.";
    let failure_tolerance = input.cluster.failure_tolerance;
    let writes_fail = failure_tolerance.is_some_and(|tolerance| tolerance < 0);
    let finding = Finding::warning(Code::MemberStalled, text, fix)
        .error_if(writes_fail)
        .with_suspects(
            [&*member.id]
                .into_iter()
                .chain(input.cluster.leader.as_deref()),
        );
    Some(finding)
}

/// The failing checks of all members, except those that concern the whole cluster or follow from
/// a finding in `existing`.
pub(super) fn check_readiness(input: &DiagnosisInput<'_>, existing: &[Finding]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for member in input
        .cluster
        .members
        .iter()
        .filter(|member| member.health != "silent")
    {
        let Some(node) = &member.node else { continue };
        let name = input.member_name(&member.id);

        // Each failing check is reported as `NAME: REASON`.
        let checks = node
            .failing
            .iter()
            .map(|failing| failing.split_once(": ").unwrap_or(("", failing)));
        let checks = checks.filter(|(check, _)| match *check {
            // These concern the whole cluster, and have their own findings.
            "leader" | "standby" | "archive" | "archive_access" => false,
            // Lag is only reported if no disk fault, fork or rollback explains it.
            "caught_up" => !existing.iter().any(|finding| {
                matches!(
                    finding.code,
                    Code::DiskStalled | Code::DiskFull | Code::HistoryForked | Code::ReleaseTooOld
                ) && finding.involves(&member.id)
            }),
            _ => true,
        });

        let backup_finding = node.backup_failure.as_ref().map(|reason| {
            Finding::warning(
                Code::BackupsFail,
                format!("{name} cannot save scheduled backups: {reason}"),
                "It keeps trying. Until it succeeds, the latest backup becomes older.",
            )
        });

        let faults = input.storage_faults(&member.id, node);
        let member_findings = checks
            .map(|(check, reason)| failed_check_finding(name, check, reason, faults))
            .chain(backup_finding);
        findings.extend(member_findings.map(|finding| finding.with_culprits([&*member.id])));
    }
    findings
}

fn failed_check_finding(name: &str, check: &str, reason: &str, faults: StorageFaults) -> Finding {
    let not_ready = |fix| {
        Finding::error(
            Code::MemberNotReady,
            format!("{name} is not ready: {reason}"),
            fix,
        )
    };

    match check {
        DAMAGE_CHECK => Finding::error(
            Code::StoreDamaged,
            format!("The store of {name} is damaged: {reason}. Requests that need the damaged values fail there."),
            "Check its disk. The node repairs the values as soon as another member can supply them. If none can, stop it and save what can be read. The alternative is to overwrite or delete the keys that its log names and compact, after which no earlier change of any key can be undone or reverted. To save the data:",
        )
        .with_command("quorate salvage DATA_DIR --to FILE"),
        DISK_CHECK => Finding::warning(
            Code::DiskError,
            format!("{name} has recovered from a disk error: {reason}"),
            "Check the disk, and replace it if that happens again.",
        ),
        "caught_up" if faults.is_apply_stalled => {
            not_ready("The disk of its store may be full or stuck. See its log messages for details.")
        }
        "caught_up" => not_ready("It catches up automatically. To see its progress:").with_command("quorate top"),
        // A compaction is not suggested: it would have to go through the log, which is full.
        "log" if faults.is_log_full => Finding {
            code: Code::DiskFull,
            ..not_ready("Free space on its disk, or use a larger one; it then continues automatically.")
        },
        _ => not_ready(
            "Its log messages say why. If it does not start again automatically, restart it on its machine. With the systemd unit:",
        )
        .with_command("systemctl restart quorate-node"),
    }
}

pub(super) fn check_corruption_alarms(input: &DiagnosisInput<'_>) -> Vec<Finding> {
    // The only kind of alarm other than `NOSPACE` is `CORRUPT`.
    let corrupt = input
        .cluster
        .alarms
        .iter()
        .filter(|alarm| alarm.kind != "NOSPACE");
    let responding = input
        .cluster
        .members
        .iter()
        .filter(|member| is_responding(member));
    // Without a majority of members that agree, it is unknown which ones are damaged.
    let is_culprit_unknown = corrupt.clone().count() * 2 >= responding.count();

    corrupt
        .map(|alarm| corruption_finding(input, &alarm.member, is_culprit_unknown))
        .collect()
}

/// The advice mentions `quorate migrate`, which raises this alarm to stop writes to its source.
fn corruption_finding(input: &DiagnosisInput<'_>, id: &str, is_culprit_unknown: bool) -> Finding {
    let name = input.member_name(id);
    let is_member = input.member(id).is_some();
    if is_member && is_culprit_unknown {
        return Finding::error(
            Code::DataDiffer,
            format!("The data of {name} and of another member differ. All changes are rejected."),
            "If `quorate migrate` has moved this cluster, leave it as it is. Otherwise either of them may be damaged: compare their keys before you remove one.",
        )
        .with_suspects([id]);
    }

    let remove = if is_member {
        format!("quorate member remove {id} && ")
    } else {
        String::new()
    };
    Finding::error(
        Code::DataDiffer,
        format!("The data of {name} differs from that of the other members. All changes are rejected."),
        "If `quorate migrate` has moved this cluster, leave it as it is. Otherwise run this command, then move the member's data directory aside and add it again:",
    )
    .with_command(format!("{remove}quorate alarm disarm"))
    .with_culprits([id])
}
