//! Compares what visitors were told with the names in the store. Each check returns one line per
//! violation.
//!
//! Visitors are simulated users of the web app, on which each name can be registered once. The app
//! stores an entry for each name, and a row in an index from which it lists the names.

use std::collections::{BTreeMap, BTreeSet};

use crate::visitors::history::{StoredNames, Visit, VisitOutcome};

pub(super) fn group_by_name(visits: &[Visit]) -> BTreeMap<&str, Vec<&Visit>> {
    let mut groups: BTreeMap<&str, Vec<&Visit>> = BTreeMap::new();
    for visit in visits {
        groups.entry(&visit.name).or_default().push(visit);
    }
    groups
}

/// The names that the site accepted.
pub(in crate::visitors) fn confirmed_names(visits: &[Visit]) -> BTreeSet<&str> {
    visits
        .iter()
        .filter(|visit| visit.was_accepted())
        .map(|visit| visit.name.as_str())
        .collect()
}

/// Confirmed names whose entry or index row is missing from the store.
pub(in crate::visitors) fn find_lost(visits: &[Visit], stored: &StoredNames) -> Vec<String> {
    let indexed: BTreeSet<_> = stored
        .index
        .iter()
        .map(|row| (row.name.as_str(), &row.registered_at))
        .collect();

    let mut violations = Vec::new();
    for name in confirmed_names(visits) {
        match stored.names.get(name) {
            Some(entry) if indexed.contains(&(name, &entry.registered_at)) => {}
            Some(_) => violations.push(format!(
                "{name} was confirmed, but is not in the index of the list"
            )),
            None => violations.push(format!("{name} was confirmed, but is not stored")),
        }
    }
    violations
}

/// Names that were stored more than once, whether confirmed or not. A repeated registration shows
/// as another row in the index, or as a higher version of the name's key.
pub(in crate::visitors) fn find_duplicated(stored: &StoredNames) -> Vec<String> {
    let mut write_counts: BTreeMap<&str, u64> = BTreeMap::new();
    for row in &stored.index {
        *write_counts.entry(&row.name).or_default() += 1;
    }
    for (name, entry) in &stored.names {
        let count = write_counts.entry(name).or_default();
        *count = entry.version.max(*count);
    }

    write_counts.retain(|_, count| *count > 1);
    write_counts
        .iter()
        .map(|(name, count)| format!("{name} was stored {count} times"))
        .collect()
}

/// Stored names whose confirmation page showed another timestamp, or did not show the name.
pub(super) fn find_changed(visits: &[Visit], stored: &StoredNames) -> Vec<String> {
    let mut violations = Vec::new();
    for Visit { name, outcome, .. } in visits {
        match (outcome, stored.names.get(name)) {
            (VisitOutcome::Confirmed(timestamp), Some(entry))
                if *timestamp != entry.registered_at =>
            {
                violations.push(format!(
                    "{name} was confirmed with {timestamp}, but is stored with {}",
                    entry.registered_at
                ));
            }
            (VisitOutcome::ConfirmationMissing, Some(_)) => {
                violations.push(format!(
                    "{name} was accepted, but the next page did not have it yet"
                ));
            }
            _ => {}
        }
    }
    violations
}

/// Checks that exactly one of the visitors who asked for a name got it, and that the others were
/// shown that registration. A visitor without an answer may be the one who got it.
pub(super) fn find_wrong_winners(visits: &[Visit], stored: &StoredNames) -> Vec<String> {
    let mut violations = Vec::new();
    for (name, contenders) in group_by_name(visits) {
        let winners = contenders
            .iter()
            .filter(|visit| visit.was_accepted())
            .count();
        if winners > 1 {
            violations.push(format!("{name} was confirmed to {winners} visitors"));
        }
        if contenders
            .iter()
            .all(|visit| matches!(visit.outcome, VisitOutcome::Taken(_)))
        {
            violations.push(format!(
                "everybody who asked for {name} was told that it is taken"
            ));
        }

        for visit in contenders {
            if let VisitOutcome::Taken(timestamp) = &visit.outcome
                && stored
                    .names
                    .get(name)
                    .is_none_or(|entry| entry.registered_at != *timestamp)
            {
                violations.push(format!(
                    "{name} was reported as taken at {timestamp}, but no such entry is stored"
                ));
            }
        }
    }
    violations
}
