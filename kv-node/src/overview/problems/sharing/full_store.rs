//! Explains what fills the store: current data, history or leases.

use kv_proto::usage::Size;

use super::{audience::Audience, leases};
use crate::overview::{
    attribution::Attribution,
    problems::finding::Finding,
    units::{format_size, percent},
    usage::KeySizes,
};

/// A prefix with a smaller share is not named as the cause.
const CAUSE_PERCENT_MIN: u64 = 20;
/// A longer prefix is named instead of its parent if it has this share of the parent.
const CHILD_PERCENT_MIN: u64 = 80;

struct Cause {
    text: String,
    fix: &'static str,
    command: String,
}

/// Adds the cause to a finding, and replaces its general remedy.
///
/// `audience` says who reads the finding: only root may see the names of prefixes and clients.
pub(super) fn add_cause(finding: &mut Finding, attribution: &Attribution, audience: Audience) {
    let Some(sizes) = &attribution.sizes else {
        return;
    };
    finding.evidence.push(format!(
        "current data: {}, history: {}, leases: {}",
        format_size(sizes.all.current_bytes()),
        format_size(sizes.all.history_bytes),
        format_size(attribution.leases.bytes)
    ));

    // `total_bytes` covers current data and history, but not leases.
    let cause = if attribution.leases.bytes > sizes.all.total_bytes {
        let holders = audience.holder_lines("leases", &attribution.lease_holders.with_keys);
        finding.evidence.extend(holders);
        lease_cause(attribution, audience)
    } else if sizes.all.is_mostly_history() {
        // The general remedy ends with a compaction, so it fits.
        return name_cause(finding, &describe_history(sizes, audience));
    } else {
        data_cause(sizes, audience)
    };
    name_cause(finding, &cause.text);

    // A finding without a command advises a larger quota, for example on a standby, which would
    // reject the command. That advice is kept.
    if finding.problem.command.is_some() {
        cause.fix.clone_into(&mut finding.problem.fix);
        finding.problem.command = Some(cause.command);
    }
}

fn name_cause(finding: &mut Finding, cause: &str) {
    finding.problem.text += &format!(" Most space is used by {cause}.");
}

/// Only leases with keys count towards the quota. Revoking them deletes data, so the command is a
/// preview.
fn lease_cause(attribution: &Attribution, audience: Audience) -> Cause {
    let count = attribution.leases.count - attribution.leases.without_keys;
    // The client that has granted more than half of these leases, if there is one.
    let holder = leases::majority_holder(&attribution.lease_holders.with_keys, count);
    let flag = leases::holder_flag(holder, audience).unwrap_or_default();

    Cause {
        text: format!("leases{}", leases::describe_holder(holder, audience)),
        fix: "Raise --quota-backend-bytes on all members, or revoke leases, which deletes their keys. As root, preview that with:",
        command: format!("quorate lease prune{flag} --with-keys --dry-run"),
    }
}

fn describe_history(sizes: &KeySizes, audience: Audience) -> String {
    let dominant = dominant_prefix(sizes, sizes.all.history_bytes, |size| size.history_bytes);
    format!("history{}", describe_share(dominant, audience))
}

/// Only the operator knows which keys may be deleted, so the command deletes nothing.
fn data_cause(sizes: &KeySizes, audience: Audience) -> Cause {
    let dominant = dominant_prefix(sizes, sizes.all.current_bytes(), |size| {
        size.total_bytes - size.history_bytes
    });
    let argument = dominant.and_then(|(prefix, _)| audience.shell_argument(prefix.as_bytes()));

    Cause {
        text: format!("current data{}", describe_share(dominant, audience)),
        fix: "To keep all data, raise --quota-backend-bytes on all members. Deleting keys makes room only with a compaction, after which no earlier change of any key can be undone or reverted. To find the keys, run as root:",
        command: match argument {
            Some(prefix) => format!("quorate get {prefix} --prefix --keys-only --limit 100"),
            None => "quorate top --once".to_owned(),
        },
    }
}

/// The prefix with the most bytes by `measure`, or a longer one that holds most of them, and its
/// percentage of `all_bytes`. `None` if no prefix has a large enough share to be the cause.
fn dominant_prefix(
    sizes: &KeySizes,
    all_bytes: u64,
    measure: fn(&Size) -> u64,
) -> Option<(&str, u64)> {
    let parent = sizes.largest.iter().max_by_key(|size| measure(size))?;
    let candidates = sizes.largest.iter().filter(|size| {
        size.prefix.starts_with(&parent.prefix)
            && percent(measure(size), measure(parent)) >= CHILD_PERCENT_MIN
    });
    let longest = candidates.max_by_key(|size| size.prefix.len())?;

    let share = percent(measure(longest), all_bytes);
    (share >= CAUSE_PERCENT_MIN).then_some((longest.prefix.as_str(), share))
}

fn describe_share(dominant_prefix: Option<(&str, u64)>, audience: Audience) -> String {
    dominant_prefix.map_or_else(String::new, |(prefix, share)| {
        format!(
            ", {share} % of it under {}",
            audience.describe_prefix(prefix.as_bytes())
        )
    })
}
