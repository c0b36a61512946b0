//! Findings about flags and releases that differ between the members.
//!
//! `reporters` are the members that have just sent their own observations, the `evidence`.

use std::collections::{BTreeMap, BTreeSet};

use kv_process::words::join_with_and;

use super::{
    finding::{Code, Finding},
    input::DiagnosisInput,
};

/// `compatible_with` has the IDs of the members for each value of `--compatible-with`.
pub(super) fn diagnose(
    input: &DiagnosisInput<'_>,
    compatible_with: &BTreeMap<&str, Vec<&str>>,
) -> Vec<Finding> {
    let flags: BTreeSet<&String> = input
        .reporters()
        .flat_map(|reporter| reporter.evidence.settings.keys())
        .collect();
    let differing = flags.into_iter().filter_map(|flag| check_flag(input, flag));

    // Remind the operator, so that the flag is not forgotten.
    let reminders = compatible_with.iter().map(|(release, ids)| {
        let names = input.format_names(ids.iter().copied());
        Finding::warning(
            Code::FormatsHeldBack,
            format!("--compatible-with {release} on {names} holds back later formats and features"),
            "Once you are sure that you will not roll back, restart each member without it.",
        )
    });

    differing
        .chain(check_releases(input))
        .chain(reminders)
        .collect()
}

/// Reports each member that the leader cannot bring up to date from its log.
pub(super) fn check_held_followers(input: &DiagnosisInput<'_>) -> Vec<Finding> {
    let findings = input.held_followers().into_iter().map(|id| {
        let name = input.member_name(id);
        Finding::warning(
            Code::ReleaseTooOld,
            format!("{name} runs an earlier release that cannot read the log, so it stores no writes"),
            format!(
                "Do not stop or roll back another member until {name} is healthy. The leader sends it a snapshot if the \
                 other members have a quorum. If they do not, start the newer release on {name} again, with \
                 --compatible-with and the earlier release, and roll it back once it is healthy."
            ),
        )
        .with_culprits([id])
    });
    findings.collect()
}

fn check_flag(input: &DiagnosisInput<'_>, flag: &str) -> Option<Finding> {
    let mut ids_by_value: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for reporter in input.reporters() {
        if let Some(value) = reporter.evidence.settings.get(flag) {
            ids_by_value.entry(value).or_default().push(reporter.id);
        }
    }
    if ids_by_value.len() < 2 {
        return None;
    }

    let descriptions = ids_by_value
        .iter()
        .map(|(value, ids)| format!("{value} on {}", input.format_names(ids.iter().copied())));
    let finding = Finding::warning(
        Code::SettingsDiffer,
        format!(
            "{flag} differs between the members: {}",
            descriptions.collect::<Vec<_>>().join("; ")
        ),
        "The cluster's behaviour depends on which member leads or is asked. Give all members the same value, and restart them one at a time.",
    );

    // If a majority agrees on one value, the other members are at fault. Otherwise any may be.
    let (majority_groups, minority): (Vec<_>, Vec<_>) = ids_by_value
        .values()
        .partition(|ids| input.is_majority(ids.iter().copied()));
    let minority = minority.into_iter().flatten().copied();
    Some(if majority_groups.is_empty() {
        finding.with_suspects(minority)
    } else {
        finding.with_culprits(minority)
    })
}

fn check_releases(input: &DiagnosisInput<'_>) -> Option<Finding> {
    let nodes = input
        .cluster
        .members
        .iter()
        .filter_map(|member| member.node.as_ref());
    let versions: BTreeSet<&str> = nodes.map(|node| node.version.as_str()).collect();

    (versions.len() > 1).then(|| {
        Finding::warning(
            Code::ReleasesDiffer,
            format!(
                "The members run different releases: {}",
                join_with_and(&Vec::from_iter(versions))
            ),
            "Finish the upgrade or the rollback: some features wait for the oldest member.",
        )
    })
}
