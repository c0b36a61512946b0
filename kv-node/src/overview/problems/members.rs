//! Findings that follow from what the leader sees of the members, and from their checks of
//! readiness.

use kv_proto::cluster::{Member, duration};

use super::{
    case::Case,
    finding::{Code, Finding},
    summary::{reached, responds},
};
use crate::{
    cluster::membership::report::MemberReport, consensus::health::limits,
    overview::evidence::StorageFaults,
};

/// The name under which a member reports a damaged store among its failing checks.
pub(in crate::overview) const DAMAGE_CHECK: &str = "damage";
/// The check name under which a member reports a store or log error from which it has recovered.
pub(in crate::overview) const DISK_CHECK: &str = "disk";

pub(super) fn no_leader(case: &Case<'_>, known: &[Finding]) -> Option<Finding> {
    let cluster = case.cluster;
    if cluster.leader.is_some() {
        return None;
    }
    if cluster.voters == 0 {
        return Some(Finding::error(
            Code::NotAMember,
            "This node has started without data, and no leader has admitted it yet.",
            "Ask a member that has its data, with --endpoints.",
        ));
    }
    let text = format!(
        "No leader, as seen from {}: {}. Writes fail there, and so do linearizable reads.",
        case.name(&cluster.reported_by),
        reached(cluster)
    );
    let fix = "Start the members that are down, or repair the network between them. Only if the data of a majority is permanently lost, see:";
    let is_forked = known.iter().any(|it| it.code == Code::HistoryForked);
    let mut finding = if is_forked && cluster.members.iter().all(responds) {
        Finding::error(Code::NoLeader, text, "Resolve the forked history.")
    } else {
        Finding::error(Code::NoLeader, text, fix).command("quorate recover --help")
    };
    let unreachable = cluster.members.iter().filter(|member| !responds(member));
    finding.problem.unreachable = unreachable.map(|member| member.id.clone()).collect();
    Some(finding)
}

/// `n3 has not responded for 34 s`, the cause, and what autopilot will do.
pub(super) fn silence(case: &Case<'_>, id: &str, cause: &str) -> String {
    let name = case.name(id);
    let member = case.member(id);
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
        duration(ms),
        plan(case, member)
    )
}

/// `; it will be replaced by n4 in 9 min`, or nothing.
fn plan(case: &Case<'_>, member: &Member) -> String {
    let seen = case.seen.iter().find(|seen| seen.id == member.id);
    let action = seen.and_then(|seen| Some(&*seen.next.as_ref()?.action));
    match (action, &member.next) {
        (Some("replace" | "remove"), Some(next)) => format!("; it {next}"),
        _ => String::new(),
    }
}

/// Adds the command that removes a member, if a majority works without it, and nobody has a sign of
/// life from it.
pub(super) fn offer_removal(case: &Case<'_>, id: &str, mut finding: Finding) -> Finding {
    let has_quorum = case
        .cluster
        .failure_tolerance
        .is_some_and(|tolerance| tolerance >= 0);
    let is_reached = case
        .edges()
        .iter()
        .any(|edge| edge.to == id && edge.is_healthy());
    let is_silent = case
        .member(id)
        .is_some_and(|member| member.health == "silent");
    if !has_quorum || !is_silent || is_reached || case.evidence.contains_key(id) {
        return finding;
    }
    finding.problem.fix += " Only if its data is permanently lost, remove it:";
    finding.command(format!("quorate member remove {id}"))
}

/// Findings for members that the leader sees as failed, unless a finding in `known` explains that.
pub(super) fn unexplained(case: &Case<'_>, known: &[Finding]) -> Vec<Finding> {
    let is_explained = |id: &str| {
        let mut causes = known
            .iter()
            .filter(|it| it.code.hinders_replication() || !it.links.is_empty());
        causes.any(|finding| {
            finding.involves(id) || finding.links.iter().flatten().any(|end| end == id)
        })
    };
    let open = case.seen.iter().filter(|seen| !is_explained(&seen.id));
    let finding = |seen: &MemberReport| {
        let member = case.member(&seen.id)?;
        of_silent(case, member).or_else(|| of_stalled(case, member, seen))
    };
    open.filter_map(finding).collect()
}

fn of_silent(case: &Case<'_>, member: &Member) -> Option<Finding> {
    member
        .silent_for_ms
        .filter(|ms| *ms >= limits::STARTUP_MS && member.health == "silent")?;
    let text = silence(case, &member.id, "");
    let mut finding = Finding::warning(
        Code::MemberUnreachable,
        text,
        "Start it again, or repair its network.",
    )
    .suspects(
        [&*member.id]
            .into_iter()
            .chain(case.cluster.leader.as_deref()),
    );
    finding.problem.unreachable = vec![member.id.clone()];
    Some(offer_removal(case, &member.id, finding))
}

fn of_stalled(case: &Case<'_>, member: &Member, seen: &MemberReport) -> Option<Finding> {
    let text = format!(
        "{} responds, but has not stored new entries for {}{}",
        member.name,
        duration(seen.for_ms),
        plan(case, member)
    );
    let fix = "The cause may be its disk, an older copy of its data, or the leader's link to it: see its log and the leader's.";
    let finding = Finding::warning(Code::MemberStalled, text, fix)
        .error_if(
            case.cluster
                .failure_tolerance
                .is_some_and(|tolerance| tolerance < 0),
        )
        .suspects(
            [&*member.id]
                .into_iter()
                .chain(case.cluster.leader.as_deref()),
        );
    (member.health == "stalled").then_some(finding)
}

/// The failing checks of all members, except those that concern the whole cluster or follow from
/// what is `known`.
pub(super) fn of_checks(case: &Case<'_>, known: &[Finding]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for member in case
        .cluster
        .members
        .iter()
        .filter(|member| member.health != "silent")
    {
        let Some(node) = &member.node else { continue };
        let name = case.name(&member.id);
        let has = |code| {
            known
                .iter()
                .any(|it| it.code == code && it.involves(&member.id))
        };
        let checks = node
            .failing
            .iter()
            .map(|failing| failing.split_once(": ").unwrap_or(("", failing)));
        let checks = checks.filter(|(check, _)| match *check {
            "leader" | "standby" | "archive" | "archive_access" => false,
            "caught_up" => ![Code::DiskStalled, Code::DiskFull, Code::HistoryForked]
                .into_iter()
                .any(has),
            _ => true,
        });
        let backups = node.backup_failure.as_ref().map(|why| {
            Finding::warning(
                Code::BackupsFail,
                format!("{name} cannot save scheduled backups: {why}"),
                "It keeps trying. Until it succeeds, the latest backup becomes older.",
            )
        });
        let faults = case.storage_faults(&member.id, node);
        let all = checks
            .map(|(check, why)| of_check(name, check, why, faults))
            .chain(backups);
        findings.extend(all.map(|finding| finding.culprits([&*member.id])));
    }
    findings
}

fn of_check(name: &str, check: &str, why: &str, faults: StorageFaults) -> Finding {
    let unready = |fix| {
        Finding::error(
            Code::MemberNotReady,
            format!("{name} is not ready: {why}"),
            fix,
        )
    };
    match check {
        DAMAGE_CHECK => Finding::error(
            Code::StoreDamaged,
            format!("The store of {name} is damaged: {why}. Requests that need the damaged values fail there."),
            "Check its disk. The node repairs the values as soon as another member can supply them. If none can, overwrite or delete the keys that its log names and compact, or stop it and save what can be read:",
        )
        .command("quorate salvage DATA_DIR --to FILE"),
        DISK_CHECK => Finding::warning(
            Code::DiskError,
            format!("{name} has recovered from a disk error: {why}"),
            "Check the disk, and replace it if that happens again.",
        ),
        "caught_up" if faults.is_apply_stalled => {
            unready("The disk of its store may be full or stuck. See its log messages for details.")
        }
        "caught_up" => unready("It catches up automatically. To see its progress:").command("quorate top"),
        // The member cannot apply a compaction, which would have to go through its log.
        "log" if faults.is_log_full => Finding {
            code: Code::DiskFull,
            ..unready("Free space on its disk, or use a larger one; it then continues automatically.")
        },
        _ => unready(
            "Its log messages say why. If it does not start again automatically, restart it on its machine. With the systemd unit:",
        )
        .command("systemctl restart quorate-node"),
    }
}

pub(super) fn of_alarms(case: &Case<'_>) -> Vec<Finding> {
    let corrupt = case
        .cluster
        .alarms
        .iter()
        .filter(|alarm| alarm.kind != "NOSPACE");
    let responding = case
        .cluster
        .members
        .iter()
        .filter(|member| responds(member));
    // Without a majority of members that agree, it is unknown which ones are damaged.
    let is_unknown = corrupt.clone().count() * 2 >= responding.count();
    let finding = |id: &str| {
        let name = case.name(id);
        let is_member = case.member(id).is_some();
        if is_member && is_unknown {
            return Finding::error(
                Code::DataDiffer,
                format!("The data of {name} and of another member differ. All changes are rejected."),
                "If `quorate migrate` has moved this cluster, leave it as it is. Otherwise either of them may be damaged: compare their keys before you remove one.",
            )
            .suspects([id]);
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
        .command(format!("{remove}quorate alarm disarm"))
        .culprits([id])
    };
    corrupt.map(|alarm| finding(&alarm.member)).collect()
}
