//! Findings about a quota or a disk that is full, or is forecast to fill up.

use kv_proto::cluster::{Node, duration};

use super::{
    case::{Case, Reporter},
    finding::{Code, Finding},
};
use crate::{consensus::health::limits, data_dir::quota::FREE_BYTES_MIN, overview::units::size};

/// Below this much free space, a disk is reported regardless of the forecast.
const FREE_BYTES_LOW: u64 = 2 * FREE_BYTES_MIN;
/// A forecast reaches this many times as far as the growth was observed.
const FORECAST_FACTOR: u64 = 12;

const FREE_THE_DISK: &str =
    "Free space on that disk, or use a larger one; it then continues automatically.";

pub(super) fn find(case: &Case<'_>) -> Vec<Finding> {
    let alarms = case
        .cluster
        .alarms
        .iter()
        .filter(|alarm| alarm.kind == "NOSPACE");
    let mut findings: Vec<Finding> = alarms.map(|alarm| of_alarm(case, &alarm.member)).collect();
    if !findings
        .iter()
        .any(|finding| finding.code == Code::QuotaFull)
    {
        findings.extend(of_quota(case));
    }
    for reporter in case.reporters() {
        if !findings
            .iter()
            .any(|it| it.code == Code::DiskFull && it.involves(reporter.id))
        {
            findings.extend(of_disk(reporter));
        }
    }
    findings.extend(of_history(case));
    findings
}

/// Replaces the remedies that a standby rejects: only its source can delete keys or discard
/// revisions.
pub(super) fn advise_standby(findings: &mut [Finding]) {
    for finding in findings {
        let fix = match finding.code {
            Code::QuotaFull | Code::QuotaFillsUp => {
                "Raise --quota-backend-bytes on all members: a standby needs at least the quota of its source."
            }
            Code::DiskFull => FREE_THE_DISK,
            _ => continue,
        };
        if finding.problem.command.take().is_some() {
            finding.problem.fix = fix.to_owned();
        }
    }
}

fn of_alarm(case: &Case<'_>, id: &str) -> Finding {
    let name = case.name(id);
    let node = case.member(id).and_then(|member| member.node.as_ref());
    if let Some(node) =
        node.filter(|node| node.free_bytes.is_some_and(|free| free < FREE_BYTES_MIN))
    {
        return full_disk(id, name, node, "Writes are rejected").error_if(true);
    }
    let quota = node.map_or(String::new(), |node| {
        format!(" of {}", size(node.quota_bytes))
    });
    let mut finding = Finding::error(
        Code::QuotaFull,
        format!(
            "{name} has used up its quota{quota}, which counts keys and values before compression, or their memory. Writes are rejected."
        ),
        "The alarm ends automatically once there is space. Delete keys, raise --quota-backend-bytes, or discard old revisions:",
    );
    let has_room = |other: Reporter<'_>| {
        node.is_some_and(|node| other.node.quota_bytes > node.quota_bytes.max(node.db_used_bytes))
    };
    if case.reporters().any(has_room) {
        finding.problem.fix = format!(
            "Other members have a larger quota: restart {name} with their --quota-backend-bytes. The alarm then ends automatically."
        )
    } else {
        finding.problem.command = node.map(compact);
    }
    finding.culprits([id])
}

/// The command that frees quota. Defragmentation is not suggested, because the quota does not count
/// the space that it frees.
fn compact(node: &Node) -> String {
    format!("quorate compact {}", node.revision)
}

fn full_disk(id: &str, name: &str, node: &Node, effect: &str) -> Finding {
    let left = size(node.free_bytes.unwrap_or(0));
    let text = format!("The disk of {name} is nearly full: {left} left. {effect}.");
    let mut finding = Finding::warning(Code::DiskFull, text, FREE_THE_DISK)
        .culprits([id])
        .evidence([own_share(node)]);
    // History that is discarded is gone for good.
    if node.db_bytes >= FREE_BYTES_MIN.saturating_sub(node.free_bytes.unwrap_or(0)) {
        finding.problem.fix += " If the store fills it, discard old revisions, after which watches and undos that need them fail:";
        finding = finding.command(format!("{} && quorate defrag --cluster", compact(node)));
    }
    finding
}

fn own_share(node: &Node) -> String {
    format!(
        "its store uses {}, and its log {}",
        size(node.db_bytes),
        size(node.log_bytes)
    )
}

/// `, and will be in about 3 h`, if that is soon enough to say.
fn forecast(reporter: Reporter<'_>, left_bytes: u64, bytes_per_s: f64) -> Option<String> {
    let horizon_ms = reporter
        .evidence
        .growth
        .observed_ms
        .saturating_mul(FORECAST_FACTOR);
    let ms = 1000.0 * left_bytes as f64 / bytes_per_s;
    (ms < horizon_ms as f64).then(|| {
        format!(
            ". At the present rate, it will be full in {}",
            duration(ms as u64)
        )
    })
}

/// The quota yields at most one finding, because all members have the same data.
fn of_quota(case: &Case<'_>) -> Option<Finding> {
    let percent = |it: &Reporter<'_>| {
        it.node
            .db_used_bytes
            .saturating_mul(100)
            .checked_div(it.node.quota_bytes)
    };
    let fullest = case.reporters().max_by_key(percent)?;
    let node = fullest.node;
    let percent = percent(&fullest)?;
    let left_bytes = node.quota_bytes.saturating_sub(node.db_used_bytes);
    let forecast = forecast(
        fullest,
        left_bytes,
        fullest.evidence.growth.store_bytes_per_s,
    );
    let text = format!(
        "The store uses {percent} % of its quota of {}{}. Writes are rejected at 100 %.",
        size(node.quota_bytes),
        forecast.as_deref().unwrap_or_default()
    );
    let fix = "Delete keys, raise --quota-backend-bytes on all members, or discard old revisions:";
    (percent >= limits::QUOTA_PERCENT_MAX || forecast.is_some())
        .then(|| Finding::warning(Code::QuotaFillsUp, text, fix).command(compact(node)))
}

fn of_disk(reporter: Reporter<'_>) -> Option<Finding> {
    let Reporter { id, name, node, .. } = reporter;
    let free_bytes = node.free_bytes?;
    if free_bytes < FREE_BYTES_MIN {
        return Some(full_disk(
            id,
            name,
            node,
            "It stops storing data when none is left, and would reject writes as the leader",
        ));
    }
    let forecast = forecast(
        reporter,
        free_bytes - FREE_BYTES_MIN,
        reporter.evidence.growth.disk_bytes_per_s,
    );
    let text = format!(
        "The disk of {name} has {} left{}. Writes need {}.",
        size(free_bytes),
        forecast.as_deref().unwrap_or_default(),
        size(FREE_BYTES_MIN)
    );
    let fix =
        "Find out what fills it, such as backups or logs, and free space or use a larger disk.";
    (free_bytes < FREE_BYTES_LOW || forecast.is_some()).then(|| {
        Finding::warning(Code::DiskFillsUp, text, fix)
            .culprits([id])
            .evidence([own_share(node)])
    })
}

fn of_history(case: &Case<'_>) -> Option<Finding> {
    let least = case
        .reporters()
        .min_by_key(|reporter| reporter.evidence.uncompacted_revisions)?;
    let node = least.node;
    let revisions = least.evidence.uncompacted_revisions;
    let is_large = revisions >= limits::REVISIONS_MAX || node.db_used_bytes >= node.quota_bytes / 2;
    (is_large && revisions > node.keys.saturating_mul(2)).then(|| {
        Finding::warning(
            Code::NeverCompacted,
            format!("The history is not being compacted: {revisions} revisions are kept, and they count towards the quota"),
            "Start all members with --auto-compaction-retention, such as 1h, or discard old revisions now:",
        )
        .command(compact(node))
    })
}
