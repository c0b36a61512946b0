//! Findings about prefix quotas that are nearly used up, reject writes or are not enforced.

use kv_core::QuotaStatus;

use super::audience::Audience;
use crate::{
    consensus::health::limits,
    overview::{
        attribution::{Attribution, QuotaReport},
        problems::finding::{Code, Finding},
        remedies::{COMPACTION_EFFECT, raise_quota_command},
        units::format_size,
    },
};

/// Number of quotas that get a finding of their own.
const FINDINGS_MAX: usize = 5;
const LIST_COMMAND: &str = "quorate quota list";

/// Why a quota is reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    KeyCount,
    SizeOfValues,
    SizeOfHistory,
    /// Values or history: the keys have not been scanned.
    SizeOfUnknownData,
    /// There is room, so the write was large, or the usage has fallen since.
    RejectedWrite,
}

/// `attribution` is the usage of the store by key prefix and by client. `audience` decides whether
/// the findings may name a prefix, which only root may see.
pub(super) fn diagnose(attribution: &Attribution, audience: Audience) -> Vec<Finding> {
    if attribution.are_quotas_suspended && !attribution.quotas.is_empty() {
        return vec![Finding::warning(
            Code::PrefixQuota,
            "Prefix quotas are not enforced yet, because not all members support them",
            "Upgrade all members, and start them without --compatible-with.",
        )];
    }

    let mut findings: Vec<Finding> = nearly_full_quotas(attribution)
        .take(FINDINGS_MAX)
        .map(|report| quota_finding(report, attribution, audience))
        .collect();

    let count = nearly_full_quotas(attribution).count();
    if count > FINDINGS_MAX {
        let text = format!("In all, {count} prefixes are at or near their quotas");
        let finding = Finding::warning(Code::PrefixQuota, text, "List the quotas:");
        findings.push(finding.with_command(LIST_COMMAND));
    }
    findings
}

pub(super) fn nearly_full_quotas(attribution: &Attribution) -> impl Iterator<Item = &QuotaReport> {
    let quotas = attribution.quotas.iter();
    quotas.filter(|report| {
        // A limit of 0 closes a prefix on purpose.
        let quota = &report.status.quota;
        let is_closed = quota.bytes_max == Some(0) || quota.keys_max == Some(0);
        report.is_rejecting() || (!is_closed && report.percent() >= limits::QUOTA_PERCENT_MAX)
    })
}

fn quota_finding(report: &QuotaReport, attribution: &Attribution, audience: Audience) -> Finding {
    let cause = find_cause(report, attribution);
    let reason = match cause {
        Cause::KeyCount => " by the number of keys",
        Cause::SizeOfValues => ", mostly by current values",
        Cause::SizeOfHistory => ", mostly by history",
        Cause::SizeOfUnknownData => " by values and history",
        Cause::RejectedWrite => "",
    };

    let prefix = audience.describe_prefix(&report.status.quota.prefix);
    let mut text = format!(
        "The quota of {prefix} is {} % used{reason}",
        report.percent()
    );
    if report.is_rejecting() {
        text += ". It has rejected writes in the last minute";
    }

    let (action, command) = match raise_command(report, audience) {
        Some(command) => ("To raise the quota:", command),
        None => (
            "Only root can raise it. To see the quotas:",
            LIST_COMMAND.to_owned(),
        ),
    };

    Finding::warning(
        Code::PrefixQuota,
        text,
        format!("{} {action}", advise(cause)),
    )
    .with_command(command)
    .with_evidence(describe_usage(&report.status))
}

/// The rejected write may have been an undo, which a compaction would make impossible.
fn advise(cause: Cause) -> String {
    let compaction = match cause {
        Cause::KeyCount => return "Raise the quota, or delete unneeded keys.".to_owned(),
        Cause::RejectedWrite => return "If writes still do not fit, raise the quota.".to_owned(),
        Cause::SizeOfHistory => {
            "A compaction, or a shorter --auto-compaction-retention, also makes room"
        }
        Cause::SizeOfValues | Cause::SizeOfUnknownData => {
            "Deleting keys makes room only with a compaction"
        }
    };
    format!("Raising the quota keeps all data. {compaction}, but that {COMPACTION_EFFECT}.")
}

fn find_cause(report: &QuotaReport, attribution: &Attribution) -> Cause {
    let sizes = attribution.sizes.as_ref();
    let totals = sizes.and_then(|sizes| sizes.by_quota.get(&report.status.quota.prefix));

    match totals {
        _ if report.is_limited_by_keys() => Cause::KeyCount,
        // A compaction makes room even if the quota has only rejected one large write, so this
        // comes before `RejectedWrite`.
        Some(totals) if totals.is_mostly_history() => Cause::SizeOfHistory,
        _ if report.percent() < limits::QUOTA_PERCENT_MAX => Cause::RejectedWrite,
        Some(_) => Cause::SizeOfValues,
        None => Cause::SizeOfUnknownData,
    }
}

/// The command that doubles the more heavily used limit, and makes room for a rejected write.
/// `None` if the prefix cannot be shown to this audience as an argument.
fn raise_command(report: &QuotaReport, audience: Audience) -> Option<String> {
    let QuotaStatus { quota, usage, .. } = &report.status;
    let mut needed = report.needed_by_rejected_write();

    // The usage can exceed a limit that was set later.
    if report.is_limited_by_keys() {
        needed.keys = needed.keys.max(usage.keys).max(quota.keys_max?);
    } else {
        needed.bytes = needed.bytes.max(usage.bytes).max(quota.bytes_max?);
    }

    let prefix = audience.shell_argument(&quota.prefix)?;
    Some(raise_quota_command(&prefix, quota, needed))
}

fn describe_usage(QuotaStatus { quota, usage, .. }: &QuotaStatus) -> Vec<String> {
    let size = quota.bytes_max.map(|limit| {
        format!(
            "size with history: {} of {}",
            format_size(usage.bytes),
            format_size(limit)
        )
    });
    let keys = quota
        .keys_max
        .map(|limit| format!("keys: {} of {limit}", usage.keys));
    size.into_iter().chain(keys).collect()
}
