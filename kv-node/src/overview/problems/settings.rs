//! Findings about flags and releases that differ between the members.

use std::collections::{BTreeMap, BTreeSet};

use kv_process::words::list;

use super::{
    case::Case,
    finding::{Code, Finding},
};

/// `held_back` has the names of the members for each value of `--compatible-with`.
pub(super) fn find(case: &Case<'_>, held_back: &BTreeMap<&str, Vec<&str>>) -> Vec<Finding> {
    let flags: BTreeSet<&String> = case
        .reporters()
        .flat_map(|it| it.evidence.settings.keys())
        .collect();
    let differing = flags.into_iter().filter_map(|flag| of_flag(case, flag));
    // Remind the operator, so that the flag is not forgotten.
    let held_back = held_back.iter().map(|(release, ids)| {
        let names = case.names(ids.iter().copied());
        Finding::warning(
            Code::FormatsHeldBack,
            format!("--compatible-with {release} on {names} holds back later formats and features"),
            "Once you are sure that you will not roll back, restart each member without it.",
        )
    });
    differing
        .chain(of_releases(case))
        .chain(held_back)
        .collect()
}

fn of_flag(case: &Case<'_>, flag: &str) -> Option<Finding> {
    let mut values: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for reporter in case.reporters() {
        if let Some(value) = reporter.evidence.settings.get(flag) {
            values.entry(value).or_default().push(reporter.id);
        }
    }
    if values.len() < 2 {
        return None;
    }
    let each = values
        .iter()
        .map(|(value, ids)| format!("{value} on {}", case.names(ids.iter().copied())));
    let finding = Finding::warning(
        Code::SettingsDiffer,
        format!(
            "{flag} differs between the members: {}",
            each.collect::<Vec<_>>().join("; ")
        ),
        "The cluster's behaviour depends on which member leads or is asked. Give all members the same value, and restart them one at a time.",
    );
    let (usual, others): (Vec<_>, Vec<_>) = values
        .values()
        .partition(|ids| case.is_majority(ids.iter().copied()));
    let others = others.into_iter().flatten().copied();
    Some(if usual.is_empty() {
        finding.suspects(others)
    } else {
        finding.culprits(others)
    })
}

fn of_releases(case: &Case<'_>) -> Option<Finding> {
    let nodes = case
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
                list(&Vec::from_iter(versions))
            ),
            "Finish the upgrade: some features wait for the oldest member.",
        )
    })
}
