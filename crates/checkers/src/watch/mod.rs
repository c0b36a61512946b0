//! Checks the guarantees of watches, one per file.

mod atomic;
mod bookmarkable;
mod ordered;
mod reliable;
mod resumable;
mod unique;

use std::collections::BTreeMap;

use crate::history::Record;
use crate::names::Names;
use crate::revisions::Replayed;
use crate::session::{Session, compactions};
use crate::{Check, Verdict};

pub(crate) fn check(
    history: &[Record],
    names: &Names,
    replayed: Option<&Replayed<'_>>,
) -> Vec<Check> {
    let compactions = compactions(history);
    let sessions: Vec<Session<'_>> = history
        .iter()
        .filter_map(|record| Session::of(record, names, &compactions))
        .collect();
    if sessions.is_empty() {
        return Vec::new();
    }
    let events = sessions
        .iter()
        .map(|session| session.events().count() as u64)
        .sum();
    let all = |promise: fn(&Session<'_>) -> Option<String>| {
        let wrong = sessions
            .iter()
            .find_map(|session| Some((session, promise(session)?)));
        wrong.map_or(Verdict::Ok, |(session, wrong)| violation(session, &wrong))
    };
    [
        (
            "ordered: events arrive in revision order",
            all(ordered::wrong),
        ),
        ("unique: no event arrives twice", all(unique::wrong)),
        (
            "atomic: the events of a revision arrive together",
            all(atomic::wrong),
        ),
        (
            "reliable: no event is missing or invented",
            reliable(&sessions, names, replayed),
        ),
        (
            "resumable: a watch continues where it stopped, or reports a compaction",
            resumable(&sessions),
        ),
        (
            "bookmarkable: only newer events follow a progress notification",
            all(bookmarkable::wrong),
        ),
    ]
    .map(|(promise, verdict)| Check {
        checker: format!("watches are {promise}"),
        checked: events,
        of: "events".into(),
        verdict,
    })
    .into()
}

fn violation(session: &Session<'_>, wrong: &str) -> Verdict {
    Verdict::Violation {
        explanation: format!("{wrong}\n{}", session.record),
    }
}

fn reliable(sessions: &[Session<'_>], names: &Names, replayed: Option<&Replayed<'_>>) -> Verdict {
    let Some(replayed) = replayed else {
        return Verdict::Undecided {
            why: "no order of revisions explains the responses, so the expected events are unknown"
                .into(),
        };
    };
    let wrong = sessions
        .iter()
        .find_map(|session| Some((session, reliable::wrong(session, names, replayed)?)));
    match wrong {
        None => Verdict::Ok,
        // The origin of revisions that no client saw was guessed, and the guess may be wrong.
        Some((session, wrong)) if replayed.guesses > 0 => Verdict::Undecided {
            why: format!(
                "{} revisions have more than one possible explanation; with the assumed one:\n{wrong}\n{}",
                replayed.guesses, session.record
            ),
        },
        Some((session, wrong)) => violation(session, &wrong),
    }
}

fn resumable(sessions: &[Session<'_>]) -> Verdict {
    let mut watches: BTreeMap<u64, Vec<&Session<'_>>> = BTreeMap::new();
    for session in sessions {
        watches.entry(session.watch).or_default().push(session);
    }
    let wrong = watches.values_mut().find_map(|sessions| {
        sessions.sort_unstable_by_key(|session| session.record.start_ns);
        let one = sessions
            .iter()
            .find_map(|session| Some((*session, resumable::wrong(session)?)));
        let mut pairs = sessions.iter().zip(sessions.iter().skip(1));
        one.or_else(|| {
            pairs.find_map(|(before, after)| Some((*after, resumable::gap(before, after)?)))
        })
    });
    wrong.map_or(Verdict::Ok, |(session, wrong)| violation(session, &wrong))
}
