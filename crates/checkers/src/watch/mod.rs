//! Checks the guarantees of watches, one per file.
//!
//! A `WatchSession` is one watch on one node, from its creation to its end. The *replay* executes
//! the history's writes on a model of the store, and so yields the events that watches must
//! deliver.

mod atomic;
mod bookmarkable;
mod ordered;
mod reliable;
mod resumable;
mod unique;

use std::collections::BTreeMap;

use crate::history::Record;
use crate::key_index::KeyIndex;
use crate::revisions::ReplayResult;
use crate::watch_session::{WatchSession, possible_compactions};
use crate::{Check, Verdict};

pub(crate) fn check(
    history: &[Record],
    key_index: &KeyIndex,
    replay: Option<&ReplayResult<'_>>,
) -> Vec<Check> {
    let compactions = possible_compactions(history);
    let sessions: Vec<WatchSession<'_>> = history
        .iter()
        .filter_map(|record| WatchSession::from_record(record, key_index, &compactions))
        .collect();
    if sessions.is_empty() {
        return Vec::new();
    }

    let event_count = sessions
        .iter()
        .map(|session| session.events().count() as u64)
        .sum();
    let check_each_session = |find_violation: fn(&WatchSession<'_>) -> Option<String>| {
        for session in &sessions {
            if let Some(problem) = find_violation(session) {
                return violation_verdict(session, &problem);
            }
        }
        Verdict::Ok
    };

    [
        (
            "ordered: events arrive in revision order",
            check_each_session(ordered::find_violation),
        ),
        (
            "unique: no event arrives twice",
            check_each_session(unique::find_violation),
        ),
        (
            "atomic: the events of a revision arrive together",
            check_each_session(atomic::find_violation),
        ),
        (
            "reliable: no event is missing or invented",
            check_reliable(&sessions, key_index, replay),
        ),
        (
            "resumable: a watch continues where it stopped, or reports a compaction",
            check_resumable(&sessions),
        ),
        (
            "bookmarkable: only newer events follow a progress notification",
            check_each_session(bookmarkable::find_violation),
        ),
    ]
    .map(|(guarantee, verdict)| Check {
        checker: format!("watches are {guarantee}"),
        checked: event_count,
        of: "events".into(),
        verdict,
    })
    .into()
}

fn violation_verdict(session: &WatchSession<'_>, problem: &str) -> Verdict {
    Verdict::Violation {
        explanation: format!("{problem}\n{}", session.record),
    }
}

fn check_reliable(
    sessions: &[WatchSession<'_>],
    key_index: &KeyIndex,
    replay: Option<&ReplayResult<'_>>,
) -> Verdict {
    let Some(replay) = replay else {
        return Verdict::Undecided {
            why: "no order of revisions explains the responses, so the expected events are unknown"
                .into(),
        };
    };

    let problem = sessions.iter().find_map(|session| {
        Some((
            session,
            reliable::find_violation(session, key_index, replay)?,
        ))
    });
    match problem {
        None => Verdict::Ok,
        // The replay had to guess which operation created some revisions that no client saw, so the
        // expected events may be wrong.
        Some((session, problem)) if replay.ambiguous_revision_count > 0 => Verdict::Undecided {
            why: format!(
                "{} revisions have more than one possible explanation; with the assumed one:\n{problem}\n{}",
                replay.ambiguous_revision_count, session.record
            ),
        },
        Some((session, problem)) => violation_verdict(session, &problem),
    }
}

/// Checks each session, and that consecutive sessions of a resumed watch leave no gap.
fn check_resumable(sessions: &[WatchSession<'_>]) -> Verdict {
    let mut watches: BTreeMap<u64, Vec<&WatchSession<'_>>> = BTreeMap::new();
    for session in sessions {
        watches.entry(session.watch_id).or_default().push(session);
    }

    for sessions in watches.values_mut() {
        sessions.sort_unstable_by_key(|session| session.record.start_ns);
        for session in sessions.iter() {
            if let Some(problem) = resumable::find_violation(session) {
                return violation_verdict(session, &problem);
            }
        }
        for pair in sessions.windows(2) {
            if let Some(problem) = resumable::find_gap(pair[0], pair[1]) {
                return violation_verdict(pair[1], &problem);
            }
        }
    }
    Verdict::Ok
}
