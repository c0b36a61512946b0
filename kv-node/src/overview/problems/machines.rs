//! Findings about the disks, memory, CPU time and clocks of the members' machines.

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::cluster::duration;

use super::{
    blame::Blame,
    case::{Case, Edge, Reporter},
    finding::{Code, Finding},
};
use crate::{consensus::health::limits, data_dir::quota::FREE_BYTES_MIN, overview::units::size};

pub(super) fn find(case: &Case<'_>) -> Vec<Finding> {
    let of_one = |reporter: Reporter<'_>| {
        let findings = [
            of_inodes(reporter),
            of_disks(case, reporter),
            of_memory(reporter),
            of_cpu(reporter),
            of_connections(reporter),
        ];
        let findings = findings.into_iter().flatten();
        findings
            .map(|finding| finding.culprits([reporter.id]))
            .collect::<Vec<_>>()
    };
    case.reporters()
        .flat_map(of_one)
        .chain(of_clocks(case))
        .collect()
}

fn of_inodes(Reporter { name, evidence, .. }: Reporter<'_>) -> Option<Finding> {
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

fn of_connections(Reporter { name, evidence, .. }: Reporter<'_>) -> Option<Finding> {
    (evidence.rejected_connections > 0).then(|| {
        Finding::warning(
            Code::ConnectionsRejected,
            format!("{name} rejects new client connections: it has {}, which is its limit", evidence.connections),
            "Find the client with too many connections in `ss -tn`, and raise the node's limit on open files (`ulimit -Hn`, LimitNOFILE) if it is below 33,100.",
        )
    })
}

fn of_disks(
    case: &Case<'_>,
    Reporter {
        id,
        name,
        node,
        evidence,
    }: Reporter<'_>,
) -> Option<Finding> {
    let disks = [("log", evidence.log_disk), ("store", evidence.store_disk)];
    let stalled = disks
        .iter()
        .find_map(|(part, waits)| Some((part, waits.stalled_ms?)));
    if let Some((part, ms)) = stalled {
        let is_full = node.free_bytes.is_some_and(|free| free < FREE_BYTES_MIN)
            || evidence.free_inodes == Some(0)
            || case.storage_faults(id, node).is_log_full;
        let text = format!(
            "The disk of {name} is stalled: its {part} has waited for one write for {}",
            duration(ms)
        );
        let fix = "Look for I/O errors in `dmesg`, a frozen file system, or a volume that is detached. The node resumes automatically when the disk responds.";
        // A full disk has a finding of its own.
        return (!is_full).then(|| Finding::warning(Code::DiskStalled, text, fix));
    }
    let (part, ms) = disks
        .iter()
        .find_map(|(part, waits)| Some((part, waits.slow_ms?)))?;
    Some(Finding::warning(
        Code::DiskSlow,
        format!(
            "The disk of {name} is slow: writing and syncing its {part} takes {:.1} s or more",
            ms as f64 / 1000.0
        ),
        "See with `iostat -x 1` whether other processes use the disk, and check the volume's IOPS limit. Move those processes elsewhere, or use a faster disk.",
    ))
}

fn of_memory(
    Reporter {
        name,
        node,
        evidence,
        ..
    }: Reporter<'_>,
) -> Option<Finding> {
    let (used, limit) = node.memory_bytes.zip(evidence.memory_limit_bytes)?;
    (used >= limit / 100 * limits::MEMORY_PERCENT_MAX).then(|| {
        Finding::warning(
            Code::MemoryLow,
            format!("{name} uses {} of its {} memory limit, and will be killed if it exceeds the limit", size(used), size(limit)),
            "Raise the memory limit of its container or unit, or use a larger machine. Compacting and deleting keys frees memory.",
        )
    })
}

fn of_cpu(Reporter { name, evidence, .. }: Reporter<'_>) -> Option<Finding> {
    let percent = evidence.throttled_percent;
    (percent >= limits::THROTTLED_PERCENT_MAX).then(|| {
        Finding::warning(
            Code::CpuThrottled,
            format!("{name} is throttled: it reaches its CPU limit in {percent} % of the scheduler's periods"),
            "Raise or remove the CPU limit of its container or unit. Until then, it can look like a slow link or disk.",
        )
    })
}

fn of_clocks(case: &Case<'_>) -> Vec<Finding> {
    let offset_ms = |edge: &Edge<'_>| edge.link.clock_offset_ms.map(i64::unsigned_abs);
    let measured = case
        .edges()
        .into_iter()
        .filter(|edge| offset_ms(edge).is_some());
    let (good, bad): (Vec<_>, Vec<_>) =
        measured.partition(|edge| offset_ms(edge) <= Some(limits::CLOCK_OFFSET_MS_MAX));
    let blame = Blame::of(case, &good, &bad);
    let mut groups: BTreeMap<_, Vec<Edge<'_>>> = BTreeMap::new();
    for edge in bad {
        groups.entry(blame.culprit(&edge)).or_default().push(edge);
    }
    let finding = |(culprit, edges): (Option<&str>, Vec<Edge<'_>>)| {
        let ends: BTreeSet<&str> = edges.iter().flat_map(|edge| [edge.from, edge.to]).collect();
        let offset = duration(edges.iter().filter_map(offset_ms).max().unwrap_or(0) + 500);
        let text = match culprit {
            Some(id) => format!(
                "The clock of {} differs from the majority's by {offset}",
                case.name(id)
            ),
            None => format!(
                "The clocks of {} differ by {offset}",
                case.names(ends.clone())
            ),
        };
        let fix = "Synchronize the clocks with NTP. Leases do not depend on them, but certificates, tokens and the times in the history do.";
        let finding = Finding::warning(Code::ClockSkew, text, fix);
        match culprit {
            Some(id) => finding.culprits([id]),
            None => finding.suspects(ends),
        }
    };
    groups.into_iter().map(finding).collect()
}
