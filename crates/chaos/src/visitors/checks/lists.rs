//! Compares every update of a live list with the names that the store had at its revision.
//!
//! Checking only the final list would miss most errors, because reloading the page repairs it, and
//! it shows only the newest names.
//!
//! A live list is the web app's page of registered names, which the server updates with events.

use std::collections::BTreeSet;

use crate::visitors::history::{ListUpdate, SiteHistory, StoredName, StoredNames, UpdateSource};

/// One line per violation.
pub(super) fn find_violations(history: &SiteHistory, stored: &StoredNames) -> Vec<String> {
    let mut by_revision: Vec<_> = stored.names.iter().collect();
    by_revision.sort_by_key(|(_, entry)| entry.revision);

    let mut violations = Vec::new();
    for (number, updates) in (1..).zip(&history.lists) {
        let mut problems = Vec::new();
        // How many of the names in `by_revision` the updates so far have covered.
        let mut delivered_count = 0;
        for update in updates {
            let existing_count =
                by_revision.partition_point(|(_, entry)| entry.revision <= update.revision);
            // A page replaces the whole list, whereas an event adds only the names since the
            // previous update.
            let first = match update.source {
                UpdateSource::Page { .. } => 0,
                UpdateSource::Event => existing_count.min(delivered_count),
            };
            problems.extend(compare_rows(
                update,
                &by_revision[first..existing_count],
                stored,
            ));
            delivered_count = existing_count;
        }

        // An abandoned run has not waited for the lists to catch up.
        if let Some((name, _)) = by_revision.get(delivered_count)
            && !history.is_abandoned
        {
            problems.push(format!("stopped before {name}"));
        }
        violations.extend(
            problems
                .iter()
                .map(|problem| format!("list {number} {problem}")),
        );
    }
    violations
}

/// Compares the rows of an update with the names of the revisions that it covers.
fn compare_rows(
    update: &ListUpdate,
    covered: &[(&String, &StoredName)],
    stored: &StoredNames,
) -> Vec<String> {
    let revision = update.revision;
    let mut expected: BTreeSet<_> = covered
        .iter()
        .map(|(name, entry)| (*name, &entry.registered_at))
        .collect();

    let mut problems = Vec::new();
    for row in &update.rows {
        // A registration with an unknown outcome can take effect after the store was read.
        let may_be_late = revision > stored.revision && !stored.names.contains_key(&row.name);
        if !expected.remove(&(&row.name, &row.registered_at)) && !may_be_late {
            problems.push(format!(
                "has a repeated or wrong row for {} at revision {revision}",
                row.name
            ));
        }
    }

    // A page shows only the newest names. Those that are not newer than its last row may be on
    // further pages.
    if let UpdateSource::Page { ends_at: Some(end) } = &update.source {
        expected.retain(|(_, registered_at)| *registered_at > end);
    }
    problems.extend(
        expected
            .iter()
            .map(|(name, _)| format!("lacks {name} at revision {revision}")),
    );
    problems
}
