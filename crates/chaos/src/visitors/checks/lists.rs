//! Compares every update of a live list with the names that the store had at its revision.
//!
//! Checking only the final list would miss most errors, because reloading the page repairs it, and
//! it shows only the newest names.
//!
//! A live list is the web app's page of registered names, which the server updates with events.

use std::collections::BTreeSet;

use crate::visitors::history::{ListUpdate, SiteHistory, StoredName, StoredNames, UpdateSource};

/// Checks all live lists of a run. Returns one line per violation.
pub(super) fn find_violations(history: &SiteHistory, stored: &StoredNames) -> Vec<String> {
    let mut names_by_revision: Vec<_> = stored.names.iter().collect();
    names_by_revision.sort_by_key(|(_, entry)| entry.revision);

    let mut violations = Vec::new();
    for (list_number, updates) in (1..).zip(&history.lists) {
        let mut problems = Vec::new();
        // How many of the names in `names_by_revision` the updates so far have covered.
        let mut delivered_count = 0;
        for update in updates {
            let existing_count =
                names_by_revision.partition_point(|(_, entry)| entry.revision <= update.revision);
            // A page replaces the whole list, whereas an event adds only the names since the
            // previous update.
            let first_covered = match update.source {
                UpdateSource::Page { .. } => 0,
                UpdateSource::Event => existing_count.min(delivered_count),
            };
            problems.extend(compare_rows(
                update,
                &names_by_revision[first_covered..existing_count],
                stored,
            ));
            delivered_count = existing_count;
        }

        // Each list must reach the last stored name, unless the run was abandoned, that is, ended
        // without waiting for the site to recover and the lists to catch up.
        if let Some((name, _)) = names_by_revision.get(delivered_count)
            && !history.is_abandoned
        {
            problems.push(format!("stopped before {name}"));
        }
        violations.extend(
            problems
                .iter()
                .map(|problem| format!("list {list_number} {problem}")),
        );
    }
    violations
}

/// Compares the rows of an update with the names of the revisions that it covers.
fn compare_rows(
    update: &ListUpdate,
    covered_names: &[(&String, &StoredName)],
    stored: &StoredNames,
) -> Vec<String> {
    let revision = update.revision;
    let mut expected: BTreeSet<_> = covered_names
        .iter()
        .map(|(name, entry)| (*name, &entry.registered_at))
        .collect();

    let mut problems = Vec::new();
    for row in &update.rows {
        // A registration with an unknown outcome can take effect after the store was read.
        let may_be_late = revision > stored.revision && !stored.names.contains_key(&row.name);
        let was_expected = expected.remove(&(&row.name, &row.registered_at));
        if !was_expected && !may_be_late {
            problems.push(format!(
                "has a repeated or wrong row for {} at revision {revision}",
                row.name
            ));
        }
    }

    // A page shows only the newest names. `ends_at` is the registration time in its last row, if
    // there are further pages. Names that are not newer than that may be on those pages.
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
