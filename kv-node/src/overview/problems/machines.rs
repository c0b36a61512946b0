//! Findings about the disks, memory, CPU time and clocks of the members' machines.
//!
//! A `LinkEdge` is the result of one member's probes of another.

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::internals::format_duration_ms;

use super::{
    blame::LinkBlame,
    finding::{Code, Finding},
    input::{DiagnosisInput, LinkEdge, ReportingMember},
};
use crate::{
    consensus::health::limits, data_dir::quota::FREE_BYTES_MIN, overview::units::format_size,
};

pub(super) fn diagnose(input: &DiagnosisInput<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for reporter in input.reporters() {
        let results = [
            check_inodes(reporter),
            check_disks(input, reporter),
            check_memory(reporter),
            check_cpu(reporter),
            check_connections(reporter),
        ];
        for finding in results.into_iter().flatten() {
            findings.push(finding.with_culprits([reporter.id]));
        }
    }

    findings.extend(check_clocks(input));
    findings
}

fn check_inodes(ReportingMember { name, evidence, .. }: ReportingMember<'_>) -> Option<Finding> {
    let free = evidence
        .free_inodes
        .filter(|free| *free < limits::FREE_INODES_MIN)?;
    Some(Finding::warning(
        Code::InodesLow,
        format!(
            "The disk of {name} has {free} inodes left. Without any, it cannot create files, and stops storing data."
        ),
        "See `df -i`, and find the many small files with `du --inodes -x`. Delete them, or use a larger file system.",
    ))
}

fn check_connections(
    ReportingMember { name, evidence, .. }: ReportingMember<'_>,
) -> Option<Finding> {
    (evidence.rejected_connections > 0).then(|| {
        Finding::warning(
            Code::ConnectionsRejected,
            format!("{name} rejects new client connections: it has {}, which is its limit", evidence.connections),
            "Find the client with too many connections in `ss -tn`, and raise the node's limit on open files (`ulimit -Hn`, LimitNOFILE) if it is below 33,100.",
        )
    })
}

fn check_disks(
    input: &DiagnosisInput<'_>,
    ReportingMember {
        id,
        name,
        node,
        evidence,
    }: ReportingMember<'_>,
) -> Option<Finding> {
    let disks = [("log", evidence.log_disk), ("store", evidence.store_disk)];
    let stalled = disks
        .iter()
        .find_map(|(component, waits)| Some((component, waits.stalled_ms?)));
    if let Some((component, ms)) = stalled {
        let is_full = node.free_bytes.is_some_and(|free| free < FREE_BYTES_MIN)
            || evidence.free_inodes == Some(0)
            || input.storage_faults(id, node).is_log_full;
        let text = format!(
            "The disk of {name} is stalled: its {component} has waited for one write for {}",
            format_duration_ms(ms)
        );
        let fix = "Look for I/O errors in `dmesg`, a frozen file system, or a volume that is detached. The node resumes automatically when the disk responds.";
        // A full disk has a finding of its own.
        return (!is_full).then(|| Finding::warning(Code::DiskStalled, text, fix));
    }

    let (component, ms) = disks
        .iter()
        .find_map(|(component, waits)| Some((component, waits.slow_ms?)))?;
    Some(Finding::warning(
        Code::DiskSlow,
        format!(
            "The disk of {name} is slow: writing and syncing its {component} takes {:.1} s or more",
            ms as f64 / 1000.0
        ),
        "See with `iostat -x 1` whether other processes use the disk, and check the volume's IOPS limit. Move those processes elsewhere, or use a faster disk.",
    ))
}

fn check_memory(
    ReportingMember {
        name,
        node,
        evidence,
        ..
    }: ReportingMember<'_>,
) -> Option<Finding> {
    let (used, limit) = node.memory_bytes.zip(evidence.memory_limit_bytes)?;
    let warning_threshold = limit / 100 * limits::MEMORY_PERCENT_MAX;
    (used >= warning_threshold).then(|| {
        Finding::warning(
            Code::MemoryLow,
            format!("{name} uses {} of its {} memory limit, and will be killed if it exceeds the limit", format_size(used), format_size(limit)),
            "Raise the memory limit of its container or unit, or use a larger machine. Deleting keys and compacting also frees memory, but then no earlier change can be undone or reverted.",
        )
    })
}

fn check_cpu(ReportingMember { name, evidence, .. }: ReportingMember<'_>) -> Option<Finding> {
    let percent = evidence.throttled_percent;
    (percent >= limits::THROTTLED_PERCENT_MAX).then(|| {
        Finding::warning(
            Code::CpuThrottled,
            format!("{name} is throttled: it reaches its CPU limit in {percent} % of the scheduler's periods"),
            "Raise or remove the CPU limit of its container or unit. Until then, it can look like a slow link or disk.",
        )
    })
}

fn check_clocks(input: &DiagnosisInput<'_>) -> Vec<Finding> {
    let offset_ms = |edge: &LinkEdge<'_>| edge.link.clock_offset_ms.map(i64::unsigned_abs);
    let measured = input
        .edges()
        .into_iter()
        .filter(|edge| offset_ms(edge).is_some());
    let (in_sync, skewed): (Vec<_>, Vec<_>) =
        measured.partition(|edge| offset_ms(edge) <= Some(limits::CLOCK_OFFSET_MS_MAX));

    // Finds out which member of a skewed pair has the wrong clock, if the other pairs show that.
    let blame = LinkBlame::new(input, &in_sync, &skewed);
    let mut skewed_by_culprit: BTreeMap<_, Vec<LinkEdge<'_>>> = BTreeMap::new();
    for edge in skewed {
        skewed_by_culprit
            .entry(blame.culprit(&edge))
            .or_default()
            .push(edge);
    }

    let mut findings = Vec::new();
    for (culprit, edges) in skewed_by_culprit {
        let involved_ids: BTreeSet<&str> =
            edges.iter().flat_map(|edge| [edge.from, edge.to]).collect();
        let largest_offset_ms = edges.iter().filter_map(offset_ms).max().unwrap_or(0);
        // `duration` rounds down, so adding half a second rounds to the nearest second.
        let offset = format_duration_ms(largest_offset_ms + 500);
        let text = match culprit {
            Some(id) => format!(
                "The clock of {} differs from the majority's by {offset}",
                input.member_name(id)
            ),
            None => format!(
                "The clocks of {} differ by {offset}",
                input.format_names(involved_ids.clone())
            ),
        };

        let fix = "Synchronize the clocks with NTP. Leases do not depend on them, but certificates, tokens and the times in the history do.";
        let finding = Finding::warning(Code::ClockSkew, text, fix);
        findings.push(match culprit {
            Some(id) => finding.with_culprits([id]),
            None => finding.with_suspects(involved_ids),
        });
    }
    findings
}
