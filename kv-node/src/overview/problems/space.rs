//! Findings about a quota or a disk that is full, or is forecast to fill up.
//!
//! A reporter is a member that has just responded.

use kv_proto::internals::{NodeReport, format_duration_ms};

use super::{
    finding::{Code, Finding},
    input::{DiagnosisInput, ReportingMember},
};
use crate::{
    consensus::health::limits, data_dir::quota::FREE_BYTES_MIN,
    node::maintenance::compaction::KEPT_PERIOD, overview::units::format_size,
};

/// Below this much free space, a disk is reported regardless of the forecast.
const FREE_BYTES_LOW: u64 = 2 * FREE_BYTES_MIN;
/// A forecast looks ahead at most this many times the period over which growth was observed.
const FORECAST_HORIZON_FACTOR: u64 = 12;
/// Growth is observed for an hour. A longer period means that the process was paused.
const OBSERVED_MS_MAX: u64 = 60 * 60 * 1000;
/// A shorter period says nothing about the long term, because it may be that of an import.
const LONG_TERM_PERIOD_MIN_MS: u64 = 30 * 60 * 1000;

const FREE_DISK_ADVICE: &str =
    "Free space on that disk, or use a larger one; it then continues automatically.";

const RAISE_QUOTA_ADVICE: &str = "To keep all data, raise --quota-backend-bytes on all members. For the future, members without --auto-compaction-retention and --compact-when-full=false keep only the history that fits, which also limits undo and revert.";

const RAISE_QUOTA_DESPITE_COMPACTION_ADVICE: &str = "History is discarded automatically, but only once it is certainly more than a day old, which can take a day, and once any archive has it. To keep all data, raise --quota-backend-bytes on all members.";

pub(super) fn diagnose(input: &DiagnosisInput<'_>) -> Vec<Finding> {
    let alarms = input
        .cluster
        .alarms
        .iter()
        .filter(|alarm| alarm.kind == "NOSPACE");
    let mut findings: Vec<Finding> = alarms
        .map(|alarm| space_alarm_finding(input, &alarm.member))
        .collect();
    if !findings
        .iter()
        .any(|finding| finding.code == Code::QuotaFull)
    {
        findings.extend(check_quota(input));
    }

    for reporter in input.reporters() {
        if !findings
            .iter()
            .any(|finding| finding.code == Code::DiskFull && finding.involves(reporter.id))
        {
            findings.extend(check_free_space(reporter));
        }
    }

    findings.extend(check_compaction(input));
    findings
}

/// Replaces the remedies that a standby rejects: only its source can delete keys or discard
/// revisions.
pub(super) fn adapt_advice_for_standby(findings: &mut [Finding]) {
    for finding in findings {
        let fix = match finding.code {
            Code::QuotaFull | Code::QuotaFillsUp => {
                "Raise --quota-backend-bytes on all members: a standby needs at least the quota of its source."
            }
            Code::DiskFull => FREE_DISK_ADVICE,
            _ => continue,
        };
        // Only the remedies with a command suggest a compaction.
        if finding.problem.command.take().is_some() {
            finding.problem.fix = fix.to_owned();
        }
    }
}

fn quota_advice(input: &DiagnosisInput<'_>) -> &'static str {
    let mut reporters = input.reporters().peekable();
    if reporters.peek().is_some() && reporters.all(|member| member.evidence.compacts_when_full) {
        RAISE_QUOTA_DESPITE_COMPACTION_ADVICE
    } else {
        RAISE_QUOTA_ADVICE
    }
}

/// The finding for a member's `NOSPACE` alarm, which means either a full disk or a full quota.
fn space_alarm_finding(input: &DiagnosisInput<'_>, id: &str) -> Finding {
    let name = input.member_name(id);
    let node = input.member(id).and_then(|member| member.node.as_ref());
    if let Some(node) =
        node.filter(|node| node.free_bytes.is_some_and(|free| free < FREE_BYTES_MIN))
    {
        let requests_fail = true;
        return full_disk_finding(id, name, node, "Writes are rejected").error_if(requests_fail);
    }

    let quota = node.map_or(String::new(), |node| {
        format!(" of {}", format_size(node.quota_bytes))
    });
    let mut finding = Finding::error(
        Code::QuotaFull,
        format!(
            "{name} has used up its quota{quota}, which counts keys and values before compression, or their memory. Writes are rejected."
        ),
        format!(
            "The alarm ends automatically once there is space. {}",
            quota_advice(input)
        ),
    );

    // Another member's quota only helps if this member's data would fit into it.
    let is_quota_larger_elsewhere = input.reporters().any(|other| {
        node.is_some_and(|node| other.node.quota_bytes > node.quota_bytes.max(node.db_used_bytes))
    });
    if is_quota_larger_elsewhere {
        finding.problem.fix = format!(
            "Other members have a larger quota: restart {name} with their --quota-backend-bytes. The alarm then ends automatically."
        )
    } else if let Some(node) = node {
        // No defragmentation is suggested, because the quota does not count the space it frees.
        finding = finding.with_compaction(node.revision);
    }
    finding.with_culprits([id])
}

fn full_disk_finding(id: &str, name: &str, node: &NodeReport, effect: &str) -> Finding {
    let free_space = format_size(node.free_bytes.unwrap_or(0));
    let text = format!("The disk of {name} is nearly full: {free_space} left. {effect}.");
    let mut finding = Finding::warning(Code::DiskFull, text, FREE_DISK_ADVICE)
        .with_culprits([id])
        .with_evidence([describe_disk_usage(node)]);

    // A compaction cannot be undone, so suggest it only if the store is large enough to free the
    // missing space.
    if node.db_bytes >= FREE_BYTES_MIN.saturating_sub(node.free_bytes.unwrap_or(0)) {
        finding.problem.fix += " The store may be what fills it.";
        finding = finding.with_compaction(node.revision);
        if let Some(command) = &mut finding.problem.command {
            *command += " && quorate defrag --cluster";
        }
    }
    finding
}

fn describe_disk_usage(node: &NodeReport) -> String {
    format!(
        "its store uses {}, and its log {}",
        format_size(node.db_bytes),
        format_size(node.log_bytes)
    )
}

/// A sentence that says when the space runs out; `None` if that is further away than
/// `FORECAST_HORIZON_FACTOR` allows.
fn describe_forecast(
    reporter: ReportingMember<'_>,
    remaining_bytes: u64,
    bytes_per_s: f64,
) -> Option<String> {
    let observed_ms = reporter.evidence.growth.observed_ms.min(OBSERVED_MS_MAX);
    let horizon_ms = observed_ms * FORECAST_HORIZON_FACTOR;
    let full_in_ms = 1000.0 * remaining_bytes as f64 / bytes_per_s;
    (full_in_ms < horizon_ms as f64).then(|| {
        format!(
            ". At the present rate, it will be full in {}",
            format_duration_ms(full_in_ms as u64)
        )
    })
}

/// A rough estimate of when the quota is used up, for growth that is too slow for
/// [`describe_forecast`]. `None` if there is no sign of growth.
fn describe_long_term_forecast(
    reporter: ReportingMember<'_>,
    remaining_bytes: u64,
) -> Option<String> {
    let evidence = reporter.evidence;
    // Without compactions, the store has grown to its size during the time that its history covers.
    let (period_ms, bytes_per_ms) = match evidence.kept_history {
        Some(history)
            if history.oldest_revision == 1 && history.age_ms > evidence.growth.observed_ms =>
        {
            (
                history.age_ms,
                reporter.node.db_used_bytes as f64 / history.age_ms as f64,
            )
        }
        _ => (
            evidence.growth.observed_ms,
            evidence.growth.store_bytes_per_s / 1000.0,
        ),
    };

    (bytes_per_ms > 0.0 && period_ms >= LONG_TERM_PERIOD_MIN_MS).then(|| {
        format!(
            ". At the average rate of the last {}, it will be full in about {}",
            format_duration_ms(period_ms),
            format_duration_ms((remaining_bytes as f64 / bytes_per_ms) as u64)
        )
    })
}

/// The quota yields at most one finding, because all members have the same data.
fn check_quota(input: &DiagnosisInput<'_>) -> Option<Finding> {
    // The quota applies to `db_used_bytes`, whereas `db_bytes` is the size of the store on disk.
    let quota_percent = |reporter: &ReportingMember<'_>| {
        reporter
            .node
            .db_used_bytes
            .saturating_mul(100)
            .checked_div(reporter.node.quota_bytes)
    };
    let fullest = input.reporters().max_by_key(quota_percent)?;
    let node = fullest.node;
    let percent = quota_percent(&fullest)?;

    let remaining_bytes = node.quota_bytes.saturating_sub(node.db_used_bytes);
    let forecast = describe_forecast(
        fullest,
        remaining_bytes,
        fullest.evidence.growth.store_bytes_per_s,
    );

    let estimate = forecast
        .clone()
        .or_else(|| describe_long_term_forecast(fullest, remaining_bytes));
    let text = format!(
        "The store uses {percent} % of its quota of {}{}. Writes are rejected at 100 %.",
        format_size(node.quota_bytes),
        estimate.unwrap_or_default()
    );
    let fills_up_soon = forecast.is_some() && !can_compaction_keep_up(fullest);
    (percent >= limits::QUOTA_PERCENT_MAX || fills_up_soon).then(|| {
        Finding::warning(Code::QuotaFillsUp, text, quota_advice(input))
            .with_compaction(node.revision)
    })
}

/// Whether `--compact-when-full` may stop the growth, because the history that it always keeps fits
/// into the quota. If the current data leaves no room for that, the usage itself causes a finding.
fn can_compaction_keep_up(reporter: ReportingMember<'_>) -> bool {
    let kept_bytes = reporter.evidence.growth.store_bytes_per_s * KEPT_PERIOD.as_secs_f64();
    reporter.evidence.compacts_when_full && kept_bytes < reporter.node.quota_bytes as f64
}

fn check_free_space(reporter: ReportingMember<'_>) -> Option<Finding> {
    let ReportingMember { id, name, node, .. } = reporter;
    let free_bytes = node.free_bytes?;
    if free_bytes < FREE_BYTES_MIN {
        return Some(full_disk_finding(
            id,
            name,
            node,
            "It stops storing data when none is left, and would reject writes as the leader",
        ));
    }

    let forecast = describe_forecast(
        reporter,
        free_bytes - FREE_BYTES_MIN,
        reporter.evidence.growth.disk_bytes_per_s,
    );

    let text = format!(
        "The disk of {name} has {} left{}. Writes need {}.",
        format_size(free_bytes),
        forecast.as_deref().unwrap_or_default(),
        format_size(FREE_BYTES_MIN)
    );
    let fix =
        "Find out what fills it, such as backups or logs, and free space or use a larger disk.";
    (free_bytes < FREE_BYTES_LOW || forecast.is_some()).then(|| {
        Finding::warning(Code::DiskFillsUp, text, fix)
            .with_culprits([id])
            .with_evidence([describe_disk_usage(node)])
    })
}

/// A finding if no member compacts the history, and it has become large.
fn check_compaction(input: &DiagnosisInput<'_>) -> Option<Finding> {
    let most_compacted = input
        .reporters()
        .min_by_key(|reporter| reporter.evidence.uncompacted_revisions)?;
    let node = most_compacted.node;
    let revisions = most_compacted.evidence.uncompacted_revisions;

    let is_large = revisions >= limits::REVISIONS_MAX || node.db_used_bytes >= node.quota_bytes / 2;
    // A compaction keeps the latest revision of each key, so it helps only if there are many more
    // revisions than keys.
    (is_large && revisions > node.keys.saturating_mul(2)).then(|| {
        Finding::warning(
            Code::NeverCompacted,
            format!("The history is not being compacted: {revisions} revisions are kept, and they count towards the quota"),
            "To keep all of it, make sure that --quota-backend-bytes leaves room for it. To keep as much as fits, start all members without --compact-when-full=false and --auto-compaction-retention=0. To keep a period, set a retention such as 1h: older changes can then no longer be undone or reverted.",
        )
        .with_compaction(node.revision)
    })
}
