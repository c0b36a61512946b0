//! The first line of the status: whether clients are served, and what the cluster can lose.
//!
//! `Copies` is the state of the cluster's archive, and of its replication if it is a standby.

use kv_process::words::{count, join_with_and};
use kv_proto::{
    cluster::{Cluster, Member},
    copies::{Copies, StandbyState},
    internals::StandbyStatus,
};

use super::finding::{Code, Finding};

/// The first line of the status, without its last full stop.
pub(in crate::overview) fn summarize(
    cluster: &Cluster,
    copies: &Copies,
    findings: &[Finding],
) -> String {
    let tolerance = describe_tolerance(cluster);
    let Some(leader) = &cluster.leader else {
        let viewpoint = describe_partial_view(cluster).unwrap_or_default();
        return format!("Reads and writes fail{viewpoint}. {tolerance}");
    };

    if is_standby(cluster, copies) || needs_restore(cluster) || needs_archive_access(cluster) {
        return format!("Reads and writes are rejected. {tolerance}");
    }

    // What the cluster can lose is left out, because it would suggest that the cluster works.
    if let Some(cause) = cause_of_rejected_writes(cluster, leader, findings) {
        let responding = describe_responding_voters(cluster);
        return format!("Writes are rejected: {cause}. {responding}");
    }

    // The tolerance is unknown without a report from the leader, and negative if so many voters are
    // stalled that no quorum can store a write.
    let availability = match cluster.failure_tolerance {
        None => "Reads and writes may fail",
        Some(..0) => "Writes fail",
        Some(_) => "Reads and writes work",
    };
    format!("{availability}. {tolerance}")
}

/// Names the reporting member if some members do not respond to it: they may have a leader that it
/// cannot reach.
fn describe_partial_view(cluster: &Cluster) -> Option<String> {
    if cluster.members.iter().all(is_responding) {
        return None;
    }

    let mut members = cluster.members.iter();
    let reporter = members.find(|member| member.id == cluster.reported_by)?;
    Some(format!(", as seen from {}", reporter.name))
}

/// Why the leader, whose ID is `leader`, rejects writes. `None` if it accepts them.
fn cause_of_rejected_writes(
    cluster: &Cluster,
    leader: &String,
    findings: &[Finding],
) -> Option<String> {
    let is_leader_disk_full = findings
        .iter()
        .any(|finding| finding.code == Code::DiskFull && finding.culprits.contains(leader));
    if is_leader_disk_full {
        return Some("the leader's disk is full".to_owned());
    }

    if let Some(alarm) = cluster.alarms.first() {
        return Some(format!("the alarm {} is active", alarm.kind));
    }

    // The leader rejects writes as soon as its quota is used up, which is before the alarm is
    // committed.
    let is_leader_over_quota = cluster
        .members
        .iter()
        .filter(|member| member.id == *leader)
        .filter_map(|member| member.node.as_ref())
        .any(|node| node.quota_bytes > 0 && node.db_used_bytes >= node.quota_bytes);
    is_leader_over_quota.then(|| "the quota is used up".to_owned())
}

/// Whether the cluster is a standby. If it is the target of `quorate migrate`, the leader's status
/// does not say so, and only the members' readiness checks do.
pub(in crate::overview) fn is_standby(cluster: &Cluster, copies: &Copies) -> bool {
    let state = copies.standby.as_ref().and_then(StandbyStatus::state);
    let mut responding = cluster
        .members
        .iter()
        .filter(|member| is_responding(member));
    state.is_some_and(|state| state != StandbyState::Primary) || responding.any(fails_standby_check)
}

/// Whether members refuse clients because the cluster is empty, and its archive has data.
pub(super) fn needs_restore(cluster: &Cluster) -> bool {
    any_member_fails_check(cluster, "archive")
}

/// Whether members refuse clients because the cluster is empty, and they cannot read its archive.
pub(super) fn needs_archive_access(cluster: &Cluster) -> bool {
    any_member_fails_check(cluster, "archive_access")
}

/// Whether a readiness check fails on any member. Failures have the form `NAME: REASON`.
fn any_member_fails_check(cluster: &Cluster, check_name: &str) -> bool {
    let nodes = cluster.members.iter().flat_map(|member| &member.node);
    nodes
        .flat_map(|node| &node.failing)
        .any(|check| check.split(": ").next() == Some(check_name))
}

/// Whether the member reports that it is not ready because its cluster is a standby.
pub(super) fn fails_standby_check(member: &Member) -> bool {
    let mut checks = member.node.iter().flat_map(|node| &node.failing);
    checks.any(|check| check.starts_with("standby: "))
}

/// How many voters work, and how many the cluster can lose.
pub(in crate::overview) fn describe_tolerance(cluster: &Cluster) -> String {
    let voters = count(cluster.voters, "voter");
    let Some(tolerance) = cluster.failure_tolerance else {
        return match cluster.leader {
            Some(_) => format!("{voters}: no report from the leader"),
            None => format!("No leader: {}", describe_quorum(cluster)),
        };
    };
    if cluster.voters == 1 {
        return "1 voter: without it, nothing works".to_owned();
    }

    let stalled = cluster
        .members
        .iter()
        .filter(|member| member.role == "voter" && member.health == "stalled")
        .count();
    let working = responding_voters(cluster) - stalled;
    let verb = match (stalled, working) {
        (0, _) => "respond",
        (_, 1) => "makes progress",
        _ => "make progress",
    };
    if tolerance < 0 {
        return format!("{working} of {voters} {verb}: nothing can be written");
    }

    let are_all_working = working >= cluster.voters;
    // The loss of a learner stops nothing.
    let has_learners = cluster
        .members
        .iter()
        .any(|member| member.role == "learner");
    let noun = if has_learners { "voter" } else { "node" };
    let tolerance_text = match (usize::try_from(tolerance).unwrap_or(0), are_all_working) {
        (0, true) => format!("cannot lose a {noun}"),
        (0, false) => format!("cannot lose another {noun}"),
        (spare, true) => format!("can lose {}", count(spare, noun)),
        (spare, false) => format!("can lose {}", count(spare, &format!("more {noun}"))),
    };
    let condition = match describe_lagging_voters(cluster) {
        Some(names) if tolerance > 0 => format!(" once {names} caught up"),
        _ => String::new(),
    };

    if are_all_working {
        format!("{voters}: {tolerance_text}{condition}")
    } else {
        format!("{working} of {voters} {verb}: {tolerance_text}{condition}")
    }
}

/// Names the voters that do not have the whole log yet, with a verb, as in `n3 has`. `None` if
/// there are none.
fn describe_lagging_voters(cluster: &Cluster) -> Option<String> {
    let members = cluster.members.iter();
    let lagging = members.filter(|member| member.role == "voter" && member.health == "catching_up");
    let names: Vec<&str> = lagging.map(|member| &*member.name).collect();
    match names[..] {
        [] => None,
        [name] => Some(format!("{name} has")),
        _ => Some(format!("{} have", join_with_and(&names))),
    }
}

pub(super) fn is_responding(member: &Member) -> bool {
    !matches!(member.health.as_str(), "silent" | "unstarted")
}

/// The number of voters that respond.
pub(in crate::overview) fn responding_voters(cluster: &Cluster) -> usize {
    let voters = cluster
        .members
        .iter()
        .filter(|member| member.role != "learner");
    voters.filter(|member| is_responding(member)).count()
}

/// Explains why there is no leader, as in `1 of 3 voters responds, but 2 are needed`.
pub(super) fn describe_quorum(cluster: &Cluster) -> String {
    let responding = responding_voters(cluster);
    let needed = cluster.voters / 2 + 1;
    if cluster.voters == 0 {
        return "this node is not a member yet".to_owned();
    }
    if responding >= needed {
        return match cluster.voters {
            1 => "the only voter responds, but does not lead".to_owned(),
            voters => {
                format!("{responding} of {voters} voters respond, but have not elected one yet")
            }
        };
    }

    format!(
        "{}, but {needed} are needed",
        describe_responding_voters(cluster)
    )
}

/// A clause such as `2 of 3 voters respond`.
fn describe_responding_voters(cluster: &Cluster) -> String {
    let responding = responding_voters(cluster);
    let verb = if responding == 1 {
        "responds"
    } else {
        "respond"
    };
    format!("{responding} of {} {verb}", count(cluster.voters, "voter"))
}
