//! Checks what visitors observed. No check depends on how long anything took.

mod lists;
pub(super) mod names;
#[cfg(test)]
mod tests;

use quorate_checkers::{Check, Verdict};

use super::history::{Shares, SiteHistory, StoredNames, VisitOutcome};

/// The number of violations that a check describes.
const EXAMPLES_MAX: usize = 5;

/// Runs all checks of the site.
pub(crate) fn check(history: &SiteHistory) -> Vec<Check> {
    let visits = &history.visits;
    let contested = names::by_name(visits)
        .values()
        .filter(|rivals| rivals.len() > 1)
        .count();
    let shares = history.shares.iter().flatten();
    let measured: u64 = shares.flat_map(|shares| shares.served.values()).sum();

    let stored_once = against_store(history, |stored| {
        [
            names::lost(visits, stored),
            names::duplicated(stored),
            names::changed(visits, stored),
        ]
        .concat()
    });
    let one_winner = against_store(history, |stored| names::wrong_winners(visits, stored));
    let complete = against_store(history, |stored| lists::violations(history, stored));

    vec![
        result(
            "every visitor gets an answer, and no error page",
            visits.len(),
            "visits",
            answers(history),
        ),
        result(
            "every confirmed name is stored once, with its timestamp",
            names::confirmed(visits).len(),
            "names",
            stored_once,
        ),
        result(
            "a contested name has one winner",
            contested,
            "names",
            one_winner,
        ),
        result(
            "every live list ends up complete",
            history.lists.len(),
            "lists",
            complete,
        ),
        result(
            "healthy web apps get equal shares",
            measured as usize,
            "requests",
            equal_shares(history),
        ),
    ]
}

fn answers(history: &SiteHistory) -> Verdict {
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

    if violations.is_empty() && names::confirmed(&history.visits).is_empty() {
        return undecided("no name was confirmed");
    }
    verdict(violations)
}

fn equal_shares(history: &SiteHistory) -> Verdict {
    match &history.shares {
        Some(series) => verdict(series.iter().filter_map(imbalance).collect()),
        None => undecided("the shares could not be measured with all web apps healthy"),
    }
}

/// In a rotation, counts differ by at most one, and by one more for each turn that another client
/// takes.
fn imbalance(shares: &Shares) -> Option<String> {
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

fn against_store(
    history: &SiteHistory,
    violations: impl Fn(&StoredNames) -> Vec<String>,
) -> Verdict {
    match &history.stored {
        Some(stored) => verdict(violations(stored)),
        None => undecided("the names could not be read from the store"),
    }
}

fn verdict(mut violations: Vec<String>) -> Verdict {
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

fn result(checker: &str, checked: usize, of: &str, verdict: Verdict) -> Check {
    Check {
        checker: checker.to_owned(),
        checked: checked as u64,
        of: of.to_owned(),
        verdict,
    }
}
