//! Reliable: a watch delivers every change between its first and its last revision, with correct
//! content. The previous state may be missing if it was compacted.

use crate::session::Session;
use crate::{
    history::Event,
    names::{Id, Names},
    revisions::{Change, Replayed},
};

pub(super) fn wrong(
    session: &Session<'_>,
    names: &Names,
    replayed: &Replayed<'_>,
) -> Option<String> {
    let through = session.delivered_through();
    let first = replayed
        .changes
        .partition_point(|change| change.revision < session.start);
    let mut changes: Vec<&Change<'_>> = replayed.changes[first..]
        .iter()
        .take_while(|change| change.revision <= through)
        .filter(|change| session.ids.contains(&change.key))
        .collect();
    changes.sort_by_key(|change| (change.revision, change.key));
    let mut events: Vec<Delivered<'_>> = session
        .responses
        .iter()
        .flat_map(|response| response.events.iter().map(|event| (response.at_ns, event)))
        .map(|(at_ns, event)| Delivered {
            place: (event.revision(), names.id(event.key())),
            event,
            prev_kv: session.prev_kv && !session.may_lack(event.revision(), at_ns),
        })
        .collect();
    events.sort_by_key(|delivered| delivered.place);
    // `unique` checks for duplicates.
    events.dedup_by_key(|delivered| delivered.place);
    let mut events = events.into_iter().peekable();
    for change in changes {
        let place = (change.revision, Some(change.key));
        let delivered = events.next_if(|delivered| delivered.place <= place);
        match delivered {
            None => return Some(format!("missing: {}", describe(change, names))),
            Some(delivered) if delivered.place != place => {
                return Some(made_up(session, delivered.event));
            }
            Some(delivered) if !change.matches_event(delivered.event, names, delivered.prev_kv) => {
                return Some(format!(
                    "the watch received {:?}, but the change was: {}",
                    delivered.event,
                    describe(change, names)
                ));
            }
            Some(_) => {}
        }
    }
    events
        .next()
        .map(|delivered| made_up(session, delivered.event))
}

/// A received event.
struct Delivered<'a> {
    /// The event's revision and key.
    place: (u64, Option<Id>),
    event: &'a Event,
    /// Whether the event must contain the previous state.
    prev_kv: bool,
}

fn made_up(session: &Session<'_>, event: &Event) -> String {
    format!(
        "invented: {} did not change at revision {}, or a watch of {} from revision {} does not include it",
        event.key(),
        event.revision(),
        session.keys,
        session.start
    )
}

fn describe(change: &Change<'_>, names: &Names) -> String {
    let name = names.name(change.key);
    match change.after {
        Some(after) => format!("revision {} put {}", change.revision, after.describe(name)),
        None => format!("revision {} deleted {name}", change.revision),
    }
}
