//! Reliable: a watch delivers every change between its first and its last revision, with correct
//! content. The previous state may be missing if it was compacted. The expected changes come from
//! replaying the history on a model of the store.

use crate::watch_session::WatchSession;
use crate::{
    history::Event,
    key_index::{KeyId, KeyIndex},
    revisions::{KeyChange, ReplayResult},
};

pub(super) fn find_violation(
    session: &WatchSession<'_>,
    key_index: &KeyIndex,
    replay: &ReplayResult<'_>,
) -> Option<String> {
    // The changes that the watch should have delivered.
    let last_revision = session.fully_delivered_revision();
    let first_index = replay
        .changes
        .partition_point(|change| change.revision < session.start_revision);
    let mut changes: Vec<&KeyChange<'_>> = replay.changes[first_index..]
        .iter()
        .take_while(|change| change.revision <= last_revision)
        .filter(|change| session.key_ids.contains(&change.key))
        .collect();
    changes.sort_by_key(|change| (change.revision, change.key));

    // The events that it did deliver, in the same order.
    let mut events: Vec<DeliveredEvent<'_>> = session
        .responses
        .iter()
        .flat_map(|response| response.events.iter().map(|event| (response.at_ns, event)))
        .map(|(at_ns, event)| DeliveredEvent {
            revision_and_key: (event.revision(), key_index.id(event.key())),
            event,
            requires_prev_kv: session.prev_kv && !session.may_be_compacted(event.revision(), at_ns),
        })
        .collect();
    events.sort_by_key(|delivered| delivered.revision_and_key);
    // The `unique` module checks for duplicates.
    events.dedup_by_key(|delivered| delivered.revision_and_key);

    // Both lists are sorted, so the next event must match each change. A later event means that one
    // is missing, and an earlier event has no change.
    let mut events = events.into_iter().peekable();
    for change in changes {
        let revision_and_key = (change.revision, Some(change.key));
        let delivered = events.next_if(|delivered| delivered.revision_and_key <= revision_and_key);
        match delivered {
            None => return Some(format!("missing: {}", describe_change(change, key_index))),
            Some(delivered) if delivered.revision_and_key != revision_and_key => {
                return Some(describe_spurious_event(session, delivered.event));
            }
            Some(delivered)
                if !change.matches_event(
                    delivered.event,
                    key_index,
                    delivered.requires_prev_kv,
                ) =>
            {
                return Some(format!(
                    "the watch received {:?}, but the change was: {}",
                    delivered.event,
                    describe_change(change, key_index)
                ));
            }
            Some(_) => {}
        }
    }

    events
        .next()
        .map(|delivered| describe_spurious_event(session, delivered.event))
}

/// A received event.
struct DeliveredEvent<'a> {
    /// The key is `None` if it has no ID in the history's key index.
    revision_and_key: (u64, Option<KeyId>),
    event: &'a Event,
    /// Whether the event must contain the previous state.
    requires_prev_kv: bool,
}

fn describe_spurious_event(session: &WatchSession<'_>, event: &Event) -> String {
    format!(
        "invented: {} did not change at revision {}, or a watch of {} from revision {} does not include it",
        event.key(),
        event.revision(),
        session.keys,
        session.start_revision
    )
}

fn describe_change(change: &KeyChange<'_>, key_index: &KeyIndex) -> String {
    let name = key_index.key(change.key);
    match change.after {
        Some(after) => format!("revision {} put {}", change.revision, after.describe(name)),
        None => format!("revision {} deleted {name}", change.revision),
    }
}
