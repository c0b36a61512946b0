//! Tests the checks by changing one detail of a correct history at a time.
//!
//! Visitors are simulated users who register names in a web app, and keep pages open whose list of
//! names is updated by events. A name is contested if several visitors try to register it.

use super::*;
use crate::visitors::history::{ListUpdate, NameEntry, StoredName, UpdateSource, Visit};

/// The name that is registered at this revision, with its timestamp.
fn row(revision: u64) -> NameEntry {
    NameEntry {
        name: format!("name{revision}"),
        registered_at: format!("time{revision}"),
    }
}

fn visit(name: &str, outcome: VisitOutcome) -> Visit {
    Visit {
        name: name.to_owned(),
        start_ns: 0,
        end_ns: 1,
        connection_failures: 0,
        outage_pages: 0,
        outcome,
    }
}

/// The event that adds the name of this revision to a list.
fn event(revision: u64) -> ListUpdate {
    ListUpdate {
        revision,
        rows: vec![row(revision)],
        source: UpdateSource::Event,
    }
}

/// How many requests each web app served, while other clients took up to `other_turns` turns of
/// the round robin.
fn shares(web1_count: u64, web2_count: u64, other_turns: u64) -> Vec<RequestShares> {
    let served = [
        ("web1".to_owned(), web1_count),
        ("web2".to_owned(), web2_count),
    ]
    .into();
    vec![RequestShares {
        requests: "forms".to_owned(),
        served,
        other_turns,
    }]
}

/// A history with five names, of which the first is contested. `visits[0]` is told that `name1` is
/// taken, and `visits[n]` registers the name with number n at revision n.
///
/// The only list, `lists[0]`, has three updates: a page with `name3` and `name2`, and the events
/// for `name4` and `name5`.
fn correct_history() -> SiteHistory {
    let mut visits = vec![visit("name1", VisitOutcome::Taken("time1".into()))];
    let mut stored = StoredNames {
        revision: 5,
        ..StoredNames::default()
    };
    for revision in 1..=5 {
        let NameEntry {
            name,
            registered_at,
        } = row(revision);
        visits.push(visit(&name, VisitOutcome::Confirmed(registered_at.clone())));
        stored.index.push(row(revision));
        stored.names.insert(
            name,
            StoredName {
                registered_at,
                revision,
                version: 1,
            },
        );
    }

    let page = ListUpdate {
        revision: 3,
        rows: vec![row(3), row(2)],
        source: UpdateSource::Page {
            // The timestamp of the last row. Older names are on further pages.
            ends_at: Some("time2".into()),
        },
    };
    SiteHistory {
        visits,
        lists: vec![vec![page, event(4), event(5)]],
        stored: Some(stored),
        shares: Some(shares(10, 10, 0)),
        ..SiteHistory::default()
    }
}

fn failed_verdicts_after(change: fn(&mut SiteHistory)) -> Vec<Verdict> {
    let mut history = correct_history();
    change(&mut history);
    check(&history)
        .into_iter()
        .map(|check| check.verdict)
        .filter(|verdict| *verdict != Verdict::Ok)
        .collect()
}

#[track_caller]
fn assert_violation(expected: &str, change: fn(&mut SiteHistory)) {
    let verdicts = failed_verdicts_after(change);
    assert!(
        matches!(&verdicts[..], [Verdict::Violation { explanation }, ..] if explanation.contains(expected)),
        "{verdicts:?}"
    );
}

fn stored_names(history: &mut SiteHistory) -> &mut StoredNames {
    history.stored.as_mut().unwrap()
}

#[test]
fn correct_histories_pass() {
    assert_eq!(failed_verdicts_after(|_| {}), []);
    // A list may receive a name that was registered after the store was read.
    assert_eq!(
        failed_verdicts_after(|history| history.lists[0].push(event(6))),
        []
    );
    // Three turns of other clients explain a difference of up to four requests.
    assert_eq!(
        failed_verdicts_after(|history| history.shares = Some(shares(12, 8, 3))),
        []
    );
}

#[test]
fn lost_duplicated_or_changed_names_are_violations() {
    assert_violation("is not stored", |history| {
        drop(stored_names(history).names.remove("name2"))
    });
    assert_violation("not in the index", |history| {
        stored_names(history).index.truncate(4)
    });
    assert_violation("stored 2 times", |history| {
        stored_names(history).index.push(row(2))
    });
    assert_violation("stored 2 times", |history| {
        stored_names(history)
            .names
            .get_mut("name2")
            .unwrap()
            .version = 2
    });
    assert_violation("is stored with time2", |history| {
        history.visits[2].outcome = VisitOutcome::Confirmed("other".into())
    });
    assert_violation("did not have it yet", |history| {
        history.visits[2].outcome = VisitOutcome::ConfirmationMissing
    });
}

#[test]
fn contested_name_without_exactly_one_winner_is_a_violation() {
    assert_violation("to 2 visitors", |history| {
        history.visits[0] = history.visits[1].clone()
    });
    assert_violation("everybody", |history| {
        history.visits[2].outcome = VisitOutcome::Taken("time2".into())
    });
    assert_violation("no such entry", |history| {
        history.visits[0].outcome = VisitOutcome::Taken("other".into())
    });
}

#[test]
fn missing_or_repeated_list_rows_are_violations() {
    assert_violation("lacks name3", |history| {
        drop(history.lists[0][0].rows.remove(0))
    });
    assert_violation("lacks name4", |history| drop(history.lists[0].remove(1)));
    assert_violation("stopped before name5", |history| {
        history.lists[0].truncate(2)
    });
    assert_violation("stopped before name1", |history| history.lists[0].clear());
    assert_violation("row for name5", |history| history.lists[0].push(event(5)));
}

#[test]
fn unequal_shares_are_a_violation() {
    // Without turns of other clients, the counts may differ by only one.
    assert_violation("web1 served 11, web2 served 9", |history| {
        history.shares = Some(shares(11, 9, 0))
    });
}

#[test]
fn unanswered_visit_or_empty_history_does_not_pass() {
    assert_violation("still waiting", |history| {
        history.visits[1].outcome = VisitOutcome::Unanswered("refused".into())
    });

    let checks = check(&SiteHistory::default());
    assert!(
        checks
            .iter()
            .all(|check| matches!(check.verdict, Verdict::Undecided { .. })),
        "{checks:?}"
    );
}
