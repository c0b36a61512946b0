//! Changes one detail of a correct history at a time.

use super::*;
use crate::visitors::history::{Entry, ListUpdate, StoredName, UpdateSource, Visit};

fn row(revision: u64) -> Entry {
    Entry {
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

fn event(revision: u64) -> ListUpdate {
    ListUpdate {
        revision,
        rows: vec![row(revision)],
        source: UpdateSource::Event,
    }
}

fn shares(first: u64, second: u64, other_turns: u64) -> Vec<Shares> {
    let served = [("web1".to_owned(), first), ("web2".to_owned(), second)].into();
    vec![Shares {
        requests: "forms".to_owned(),
        served,
        other_turns,
    }]
}

/// Five names, of which the first is contested. The list begins with a page that has room for two.
fn correct() -> SiteHistory {
    let mut visits = vec![visit("name1", VisitOutcome::Taken("time1".into()))];
    let mut stored = StoredNames {
        revision: 5,
        ..StoredNames::default()
    };
    for revision in 1..=5 {
        let Entry {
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

fn verdicts_after(change: fn(&mut SiteHistory)) -> Vec<Verdict> {
    let mut history = correct();
    change(&mut history);
    check(&history)
        .into_iter()
        .map(|check| check.verdict)
        .filter(|verdict| *verdict != Verdict::Ok)
        .collect()
}

#[track_caller]
fn finds(expected: &str, change: fn(&mut SiteHistory)) {
    let verdicts = verdicts_after(change);
    assert!(
        matches!(&verdicts[..], [Verdict::Violation { explanation }, ..] if explanation.contains(expected)),
        "{verdicts:?}"
    );
}

fn store(history: &mut SiteHistory) -> &mut StoredNames {
    history.stored.as_mut().unwrap()
}

#[test]
fn correct_histories_pass() {
    assert_eq!(verdicts_after(|_| {}), []);
    assert_eq!(
        verdicts_after(|history| history.lists[0].push(event(6))),
        []
    );
    assert_eq!(
        verdicts_after(|history| history.shares = Some(shares(12, 8, 3))),
        []
    );
}

#[test]
fn wrong_names_are_found() {
    finds("is not stored", |history| {
        drop(store(history).names.remove("name2"))
    });
    finds("not in the index", |history| {
        store(history).index.truncate(4)
    });
    finds("stored 2 times", |history| {
        store(history).index.push(row(2))
    });
    finds("stored 2 times", |history| {
        store(history).names.get_mut("name2").unwrap().version = 2
    });
    finds("is stored with time2", |history| {
        history.visits[2].outcome = VisitOutcome::Confirmed("other".into())
    });
    finds("did not have it yet", |history| {
        history.visits[2].outcome = VisitOutcome::ConfirmationMissing
    });
}

#[test]
fn wrong_winners_are_found() {
    finds("to 2 visitors", |history| {
        history.visits[0] = history.visits[1].clone()
    });
    finds("everybody", |history| {
        history.visits[2].outcome = VisitOutcome::Taken("time2".into())
    });
    finds("no such entry", |history| {
        history.visits[0].outcome = VisitOutcome::Taken("other".into())
    });
}

#[test]
fn wrong_lists_are_found() {
    finds("lacks name3", |history| {
        drop(history.lists[0][0].rows.remove(0))
    });
    finds("lacks name4", |history| drop(history.lists[0].remove(1)));
    finds("stopped before name5", |history| {
        history.lists[0].truncate(2)
    });
    finds("stopped before name1", |history| history.lists[0].clear());
    finds("row for name5", |history| history.lists[0].push(event(5)));
}

#[test]
fn unequal_shares_are_found() {
    finds("web1 served 11, web2 served 9", |history| {
        history.shares = Some(shares(11, 9, 0))
    });
}

#[test]
fn missing_evidence_never_passes() {
    finds("still waiting", |history| {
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
