//! Says in words how a cluster is, and what to do about its problems.

use kv_process::words::{count, list};
use kv_proto::cluster::{Alarm, Cluster, Member, Node, Problem, duration};

use crate::{cluster::membership::report::MemberReport, data_dir::quota::FREE_BYTES_MIN};

/// A member that is silent for less time may just be starting.
const SILENT_MS_MIN: u64 = 5_000;

/// The name under which a member reports a damaged store among its failing checks.
pub(super) const DAMAGE_CHECK: &str = "damage";
/// The same for an error of its store or log from which it has recovered.
pub(super) const DISK_CHECK: &str = "disk";

pub(super) const STANDBY: &str =
    "This cluster is a standby: it copies another one, and rejects all other writes.";

/// The state of a cluster in a sentence.
pub(super) fn summary(cluster: &Cluster) -> String {
    let voters = count(cluster.voters, "voter");
    let Some(tolerance) = cluster.failure_tolerance else {
        return match cluster.leader {
            Some(_) => format!("{voters}: no report from the leader"),
            None => format!("No leader: {}", reached(cluster)),
        };
    };
    if cluster.voters == 1 {
        return "1 voter: without it, nothing works".to_owned();
    }
    let is_stalled = |member: &&Member| member.role == "voter" && member.health == "stalled";
    let stalled = cluster.members.iter().filter(is_stalled).count();
    let working = responding(cluster) - stalled;
    let verb = match (stalled, working) {
        (0, _) => "respond",
        (_, 1) => "makes progress",
        _ => "make progress",
    };
    if tolerance < 0 {
        return format!("{working} of {voters} {verb}: nothing can be written");
    }
    let is_whole = working >= cluster.voters;
    // The loss of a learner stops nothing.
    let has_learners = cluster.members.iter().any(|member| member.role == "learner");
    let node = if has_learners { "voter" } else { "node" };
    let lost = match (usize::try_from(tolerance).unwrap_or(0), is_whole) {
        (0, true) => format!("cannot lose a {node}"),
        (0, false) => format!("cannot lose another {node}"),
        (more, true) => format!("can lose {}", count(more, node)),
        (more, false) => format!("can lose {}", count(more, &format!("more {node}"))),
    };
    let once = behind(cluster).filter(|_| tolerance > 0);
    let once = once.map_or(String::new(), |names| format!(" once {names} caught up"));
    match is_whole {
        true => format!("{voters}: {lost}{once}"),
        false => format!("{working} of {voters} {verb}: {lost}{once}"),
    }
}

/// `n3 has`: the voters that do not have the whole log yet.
fn behind(cluster: &Cluster) -> Option<String> {
    let members = cluster.members.iter();
    let behind = members.filter(|member| member.role == "voter" && member.health == "catching_up");
    let names: Vec<&str> = behind.map(|member| &*member.name).collect();
    match names[..] {
        [] => None,
        [name] => Some(format!("{name} has")),
        _ => Some(format!("{} have", list(&names))),
    }
}

fn responds(member: &Member) -> bool {
    !matches!(member.health.as_str(), "silent" | "unstarted")
}

/// The number of voters that respond.
pub(super) fn responding(cluster: &Cluster) -> usize {
    let voters = cluster.members.iter().filter(|member| member.role != "learner");
    voters.filter(|member| responds(member)).count()
}

/// `1 of 3 voters responds, but 2 are needed`.
fn reached(cluster: &Cluster) -> String {
    let responding = responding(cluster);
    let needed = cluster.voters / 2 + 1;
    if responding >= needed {
        return "an election is in progress".to_owned();
    }
    let verb = if responding == 1 { "responds" } else { "respond" };
    format!(
        "{responding} of {} voters {verb}, but {needed} are needed",
        cluster.voters
    )
}

/// Everything that needs attention, the most urgent first. `seen` are the members as the leader sees them.
pub(super) fn find(cluster: &Cluster, seen: &[MemberReport]) -> Vec<Problem> {
    let mut problems = Vec::new();
    if cluster.leader.is_none() {
        problems.push(no_leader(cluster));
    }
    problems.extend(cluster.alarms.iter().map(|alarm| of_alarm(cluster, alarm)));
    problems.extend(
        cluster
            .members
            .iter()
            .flat_map(|member| of_member(cluster, member)),
    );
    problems.extend(seen.iter().filter_map(|seen| of_stalled(cluster, seen)));
    let nodes = cluster.members.iter().filter_map(|member| member.node.as_ref());
    if nodes
        .flat_map(|node| &node.failing)
        .any(|failing| is_of_cluster(failing, "standby"))
    {
        problems.push(problem(
            "warning",
            STANDBY.to_owned(),
            "When its clients can move, promote it: with `quorate standby promote` if it has --standby-of, and otherwise with:",
            Some("quorate migrate --from ETCD --endpoints THIS --cutover".to_owned()),
        ));
    }
    if let Some(versions) = versions(cluster) {
        problems.push(problem(
            "warning",
            format!("The members run different releases: {versions}"),
            "Finish the upgrade: some features wait for the oldest member.",
            None,
        ));
    }
    // Stable: problems of the same severity stay in the order of the members.
    problems.sort_by_key(|problem| problem.severity != "error");
    problems
}

/// Whether this is a member's failing check with the given name, which concerns the whole cluster.
fn is_of_cluster(failing: &str, name: &str) -> bool {
    failing.split_once(": ").is_some_and(|(check, _)| check == name)
}

pub(super) fn problem(severity: &str, text: String, fix: &str, command: Option<String>) -> Problem {
    Problem {
        severity: severity.to_owned(),
        text,
        fix: fix.to_owned(),
        command,
        unreachable: Vec::new(),
    }
}

fn no_leader(cluster: &Cluster) -> Problem {
    let by = name_of(cluster, &cluster.reported_by);
    let text = format!(
        "No leader, as seen from {by}: {}. Writes fail there, and so do reads that must be up to date.",
        reached(cluster)
    );
    let unreachable = cluster.members.iter().filter(|member| !responds(member));
    Problem {
        unreachable: unreachable.map(|member| member.id.clone()).collect(),
        ..problem(
            "error",
            text,
            "Start the members that are down, or repair the network between them. Only if the data of a majority is lost for good, see:",
            Some("quorate recover --help".to_owned()),
        )
    }
}

fn name_of<'a>(cluster: &'a Cluster, id: &'a str) -> &'a str {
    let member = cluster.members.iter().find(|member| member.id == id);
    member.map_or(id, |member| &member.name)
}

fn of_member(cluster: &Cluster, member: &Member) -> Vec<Problem> {
    let name = if member.name.is_empty() {
        &member.id
    } else {
        &member.name
    };
    let mut problems = Vec::new();
    let silent_for_ms = member.silent_for_ms.filter(|ms| *ms >= SILENT_MS_MIN);
    // Only the leader knows whether a member is silent or merely far from here.
    if let Some(ms) = silent_for_ms
        && member.health == "silent"
        && cluster.failure_tolerance.is_some()
    {
        let plan = plan(member);
        let at_least = if member.silent_for_at_least {
            "at least "
        } else {
            ""
        };
        problems.push(Problem {
            unreachable: vec![member.id.clone()],
            ..problem(
                "warning",
                format!("{name} has not responded for {at_least}{}{plan}", duration(ms)),
                "Start it again, or repair its network. Only if its data is lost for good, remove it:",
                Some(format!("quorate member remove {}", member.id)),
            )
        });
    }
    let Some(node) = member.node.as_ref().filter(|_| member.health != "silent") else {
        return problems;
    };
    for failing in node
        .failing
        .iter()
        .filter(|failing| !is_of_cluster(failing, "leader") && !is_of_cluster(failing, "standby"))
    {
        let (check, why) = failing.split_once(": ").unwrap_or(("", failing.as_str()));
        problems.push(of_check(name, check, why));
    }
    if let Some(why) = &node.backup_failure {
        problems.push(problem(
            "warning",
            format!("{name} cannot save scheduled backups: {why}"),
            "It keeps trying. Until it succeeds, the latest backup becomes older.",
            None,
        ));
    }
    problems
}

fn of_check(name: &str, check: &str, why: &str) -> Problem {
    if check == DAMAGE_CHECK {
        return problem(
            "error",
            format!(
                "The store of {name} is damaged: {why}. Requests that need the damaged values fail there."
            ),
            "Check its disk. It repairs them as soon as another member has them. If none does, overwrite or delete the keys that its log names and compact, or stop it and save what can be read:",
            Some("quorate salvage DATA_DIR --to FILE".to_owned()),
        );
    }
    if check == DISK_CHECK {
        let text = format!("{name} has recovered from an error of its disk: {why}");
        return problem(
            "warning",
            text,
            "Check the disk, and replace it if that happens again.",
            None,
        );
    }
    let (fix, command) = unready(check, why);
    let text = format!("{name} is not ready: {why}");
    problem("error", text, fix, command.map(str::to_owned))
}

/// `; it will be replaced by n4 in 9 min`, or nothing.
fn plan(member: &Member) -> String {
    let next = member.next.as_ref().filter(|next| next.starts_with("will"));
    next.map_or(String::new(), |next| format!("; it {next}"))
}

fn of_stalled(cluster: &Cluster, seen: &MemberReport) -> Option<Problem> {
    let is_wanted = |member: &&Member| member.id == seen.id && member.health == "stalled";
    let member = cluster.members.iter().find(is_wanted)?;
    let is_blocked = cluster.failure_tolerance.is_some_and(|tolerance| tolerance < 0);
    Some(problem(
        if is_blocked { "error" } else { "warning" },
        format!(
            "{} responds, but has not written new entries to its disk for {}{}",
            member.name,
            duration(seen.for_ms),
            plan(member)
        ),
        "Its disk may be full or stuck: see its log. Only if its data is lost or was rolled back, remove it:",
        Some(format!("quorate member remove {}", member.id)),
    ))
}

/// What to do about a failing check of a member.
fn unready(check: &str, why: &str) -> (&'static str, Option<&'static str>) {
    match check {
        "caught_up" if why.contains("applied") => (
            "The disk of its store may be full or stuck. Its log messages say more.",
            None,
        ),
        "caught_up" => (
            "It catches up automatically. To see how far it is:",
            Some("quorate top"),
        ),
        // It cannot apply a compaction, which would have to go through its log.
        "log" if why.contains("full") => (
            "Free space on its disk, or use a larger one; it then continues automatically.",
            None,
        ),
        _ => (
            "Its log messages say why. If it does not start again automatically, restart it on its machine. With the systemd unit:",
            Some("systemctl restart quorate-node"),
        ),
    }
}

/// The command that discards old revisions and returns their space to the disk.
fn free_space(node: &Node) -> String {
    format!("quorate compact {} && quorate defrag --cluster", node.revision)
}

fn of_alarm(cluster: &Cluster, alarm: &Alarm) -> Problem {
    let member = cluster.members.iter().find(|member| member.id == alarm.member);
    let node = member.and_then(|member| member.node.as_ref());
    let name = name_of(cluster, &alarm.member);
    if alarm.kind != "NOSPACE" {
        let corrupt = cluster.alarms.iter().filter(|other| other.kind == alarm.kind);
        let responding = cluster.members.iter().filter(|member| responds(member));
        // Without a majority of members that agree, it is unknown which ones are damaged.
        if member.is_some() && corrupt.count() * 2 >= responding.count() {
            return problem(
                "error",
                format!("The data of {name} and of another member differ. All changes are rejected."),
                "If `quorate migrate` has moved this cluster, leave it as it is. Otherwise either of them may be damaged: compare their keys before you remove one.",
                None,
            );
        }
        let remove = member.map_or(String::new(), |member| {
            format!("quorate member remove {} && ", member.id)
        });
        return problem(
            "error",
            format!("The data of {name} differs from that of the other members. All changes are rejected."),
            "If `quorate migrate` has moved this cluster, leave it as it is. Otherwise run this command, then start the member again with an empty data directory:",
            Some(format!("{remove}quorate alarm disarm")),
        );
    }
    match node {
        Some(node) if node.free_bytes.is_some_and(|free| free < FREE_BYTES_MIN) => problem(
            "error",
            format!(
                "The disk of {name} is nearly full: {} left. Writes are rejected.",
                mib(node.free_bytes.unwrap_or(0))
            ),
            "Free space on that disk, or use a larger one; the alarm then ends automatically. If the data of Quorate fills it, discard old revisions:",
            Some(free_space(node)),
        ),
        _ => problem(
            "error",
            format!(
                "{name} has used up its quota{}, which counts keys and values before compression, or their memory. Writes are rejected.",
                node.map_or(String::new(), |node| format!(" of {}", mib(node.quota_bytes)))
            ),
            "The alarm ends automatically once there is space. Delete keys, raise --quota-backend-bytes, or discard old revisions:",
            // The quota does not count what a defragmentation frees.
            node.map(|node| format!("quorate compact {}", node.revision)),
        ),
    }
}

fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

/// `0.1.0 and 0.2.0`, if the members run different releases.
fn versions(cluster: &Cluster) -> Option<String> {
    let nodes = cluster.members.iter().filter_map(|member| member.node.as_ref());
    let mut versions: Vec<&str> = nodes.map(|node| node.version.as_str()).collect();
    versions.sort_unstable();
    versions.dedup();
    (versions.len() > 1).then(|| list(&versions))
}
