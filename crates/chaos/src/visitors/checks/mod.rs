//! Checks what visitors observed. No check depends on how long anything took.
//!
//! Visitors are simulated users who register names on the site, which is the example web app behind
//! the balancer. A live list is an open page that receives new names as events. A name is contested
//! if several visitors try to register it.

mod lists;
pub(super) mod names;
#[cfg(test)]
mod tests;

use quorate_checkers::{Check, Verdict};

use super::history::{RequestShares, SiteHistory, StoredNames, VisitOutcome};

/// The maximum number of violations that a check describes.
const EXAMPLES_MAX: usize = 5;

/// Runs all checks of the site.
pub(crate) fn check(history: &SiteHistory) -> Vec<Check> {
    let visits = &history.visits;
    let contested_name_count = names::group_by_name(visits)
        .values()
        .filter(|contenders| contenders.len() > 1)
        .count();
    let request_series = history.shares.iter().flatten();
    let measured_request_count: u64 = request_series
        .flat_map(|shares| shares.served.values())
        .sum();

    let stored_once = check_against_store(history, |stored| {
        [
            names::find_lost(visits, stored),
            names::find_duplicated(stored),
            names::find_changed(visits, stored),
        ]
        .concat()
    });
    let one_winner =
        check_against_store(history, |stored| names::find_wrong_winners(visits, stored));
    let lists_complete =
        check_against_store(history, |stored| lists::find_violations(history, stored));

    vec![
        new_check(
            "every visitor gets an answer, and no error page",
            visits.len(),
            "visits",
            check_responses(history),
        ),
        new_check(
            "every confirmed name is stored once, with its timestamp",
            names::confirmed_names(visits).len(),
            "names",
            stored_once,
        ),
        new_check(
            "a contested name has one winner",
            contested_name_count,
            "names",
            one_winner,
        ),
        new_check(
            "every live list ends up complete",
            history.lists.len(),
            "lists",
            lists_complete,
        ),
        new_check(
            "healthy web apps get equal shares",
            measured_request_count as usize,
            "requests",
            check_equal_shares(history),
        ),
    ]
}

/// Checks that every visit got an answer other than an error page. A visit may still be waiting if
/// the run was abandoned, that is, ended without waiting for the site to recover.
fn check_responses(history: &SiteHistory) -> Verdict {
    let mut violations = Vec::new();
    for visit in &history.visits {
        let problem = match &visit.outcome {
            VisitOutcome::ErrorPage(page) => page.clone(),
            VisitOutcome::Unanswered(why) if !history.is_abandoned => {
                format!("still waiting: {why}")
            }
            _ => continue,
        };
        violations.push(format!(
            "at {:.1} s, {}: {problem}",
            visit.end_ns as f64 / 1e9,
            visit.name
        ));
    }

    if violations.is_empty() && names::confirmed_names(&history.visits).is_empty() {
        return undecided("no name was confirmed");
    }
    verdict_from_violations(violations)
}

/// Checks that the balancer has sent each web app an equal share of each series of requests.
fn check_equal_shares(history: &SiteHistory) -> Verdict {
    match &history.shares {
        Some(series) => {
            verdict_from_violations(series.iter().filter_map(describe_imbalance).collect())
        }
        None => undecided("the shares could not be measured with all web apps healthy"),
    }
}

/// Describes a series that was distributed unevenly; `None` if it was even.
///
/// With round robin, the web apps' counts differ by at most one. Each request of another client can
/// take a turn in the rotation, and add one to that. `other_turns` is the maximum number of those.
fn describe_imbalance(shares: &RequestShares) -> Option<String> {
    let difference = shares.served.values().max()? - shares.served.values().min()?;
    if difference <= 1 + shares.other_turns {
        return None;
    }

    let counts: Vec<String> = shares
        .served
        .iter()
        .map(|(host, count)| format!("{host} served {count}"))
        .collect();
    Some(format!(
        "of consecutive {}, {}",
        shares.requests,
        counts.join(", ")
    ))
}

fn check_against_store(
    history: &SiteHistory,
    find_violations: impl Fn(&StoredNames) -> Vec<String>,
) -> Verdict {
    match &history.stored {
        Some(stored) => verdict_from_violations(find_violations(stored)),
        None => undecided("the names could not be read from the store"),
    }
}

fn verdict_from_violations(mut violations: Vec<String>) -> Verdict {
    if violations.is_empty() {
        return Verdict::Ok;
    }

    if violations.len() > EXAMPLES_MAX {
        let omitted = violations.split_off(EXAMPLES_MAX);
        violations.push(format!("and {} more", omitted.len()));
    }
    Verdict::Violation {
        explanation: violations.join("\n"),
    }
}

fn undecided(why: &str) -> Verdict {
    Verdict::Undecided {
        why: why.to_owned(),
    }
}

fn new_check(description: &str, checked_count: usize, unit: &str, verdict: Verdict) -> Check {
    Check {
        checker: description.to_owned(),
        checked: checked_count as u64,
        of: unit.to_owned(),
        verdict,
    }
}
