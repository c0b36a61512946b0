//! What clients saw of changes. A watch event contains the new state of its key, and possibly the
//! previous one. For a range of revisions that a watch covers completely, the absence of an event
//! shows that nothing changed. This helps to explain revisions of which clients saw nothing else.
//!
//! A read also shows a change: the state that a key got at its `mod_revision`. The replay checks it
//! as soon as it reaches that revision. If it waited until the revision of the read, it would try
//! every explanation of the revisions in between before it found the mismatch.

use std::collections::HashMap;
use std::ops::Range;

use super::store::{KeyChange, KeyState};
use crate::history::{Event, KeyValue, OpReply, Record, Reply};
use crate::key_index::{KeyId, KeyIndex};
use crate::watch_session::fully_watched_ranges;

/// The events of all watches in a history, and the results of its reads.
#[derive(Default)]
pub(super) struct Observations<'a> {
    /// By revision, one event for each change, with the previous state of the key if any watch
    /// received it.
    events: HashMap<u64, Vec<&'a Event>>,
    /// For a range of keys, the first and last revision of each period in which watches received
    /// all their changes. The periods are sorted and do not overlap.
    watched_ranges: HashMap<Range<KeyId>, Vec<(u64, u64)>>,
    /// The states that reads returned, by key and `mod_revision`.
    reads: HashMap<(KeyId, u64), &'a KeyValue>,
}

/// A contradiction between what clients saw and the changes of a revision.
pub(super) struct ObservationMismatch {
    /// The affected key.
    pub(super) key: KeyId,
    /// What the clients saw.
    pub(super) reason: String,
}

impl<'a> Observations<'a> {
    pub(super) fn from_history(history: &'a [Record], key_index: &KeyIndex) -> Observations<'a> {
        let mut observations = Observations::default();
        for record in history {
            for kv in returned_key_values(record) {
                if let Some(key) = key_index.id(&kv.key) {
                    observations.reads.insert((key, kv.mod_revision), kv);
                }
            }
            if let Some(Reply::Watch { responses, .. }) =
                record.answer().map(|answer| &answer.reply)
            {
                for event in responses.iter().flat_map(|response| &response.events) {
                    observations.add_event(event);
                }
            }
        }

        for (ids, from, to) in fully_watched_ranges(history, key_index) {
            observations
                .watched_ranges
                .entry(ids)
                .or_default()
                .push((from, to));
        }
        observations
            .watched_ranges
            .values_mut()
            .for_each(merge_ranges);
        observations
    }

    /// Keeps one event per key and revision, preferring one that has the key's previous state.
    fn add_event(&mut self, event: &'a Event) {
        let events = self.events.entry(event.revision()).or_default();
        match events
            .iter_mut()
            .find(|existing| existing.key() == event.key())
        {
            None => events.push(event),
            Some(existing) if existing.prev().is_none() => *existing = event,
            Some(_) => {}
        }
    }

    /// Finds an event or a read that contradicts the changes of a revision, or a change without the
    /// expected event.
    pub(super) fn find_mismatch(
        &self,
        revision: u64,
        changes: &[KeyChange<'_>],
        key_index: &KeyIndex,
    ) -> Option<ObservationMismatch> {
        let events = self.events.get(&revision).map_or(&[][..], Vec::as_slice);
        for event in events {
            let Some(key) = key_index.id(event.key()) else {
                continue;
            };
            let change = changes.iter().find(|change| change.key == key);
            let requires_prev = false;
            if !change.is_some_and(|change| change.matches_event(event, key_index, requires_prev)) {
                let reason = format!("a watch received {event:?}, which does not match the change");
                return Some(ObservationMismatch { key, reason });
            }
        }

        for key in changes.iter().map(|change| change.key) {
            let has_event = events
                .iter()
                .any(|event| key_index.id(event.key()) == Some(key));
            if !has_event && self.is_watched(key, revision) {
                let name = key_index.key(key);
                let reason = format!(
                    "a watch received all events of {name}, but none at revision {revision}"
                );
                return Some(ObservationMismatch { key, reason });
            }
        }

        self.find_read_mismatch(changes, key_index)
    }

    fn find_read_mismatch(
        &self,
        changes: &[KeyChange<'_>],
        key_index: &KeyIndex,
    ) -> Option<ObservationMismatch> {
        changes.iter().find_map(|change| {
            let read = self.reads.get(&(change.key, change.revision))?;
            let name = key_index.key(change.key);
            let written = change.after?;

            // A transaction can write a key more than once, and read it in between.
            let explains_read = |other: &KeyChange<'_>| {
                other.key == change.key
                    && other.after.is_some_and(|state| state.matches(name, read))
            };
            if explains_read(change) || changes.iter().any(explains_read) {
                return None;
            }

            Some(ObservationMismatch {
                key: change.key,
                reason: format!(
                    "there was {}, but a client read {read:?}",
                    written.describe(name)
                ),
            })
        })
    }

    /// Whether a watch covers all changes of this key at this revision.
    fn is_watched(&self, key: KeyId, revision: u64) -> bool {
        self.watched_ranges.iter().any(|(ids, ranges)| {
            let index = ranges.partition_point(|(_, to)| *to < revision);
            ids.contains(&key) && ranges.get(index).is_some_and(|(from, _)| *from <= revision)
        })
    }
}

/// The keys that a read or a transaction returned.
fn returned_key_values(record: &Record) -> Vec<&KeyValue> {
    match record.answer().map(|answer| &answer.reply) {
        Some(Reply::Read(kvs)) => kvs.iter().collect(),
        Some(Reply::Txn(reply)) => {
            let reads = reply.results.iter().filter_map(|result| match result {
                OpReply::Read(kvs) => Some(kvs),
                _ => None,
            });
            reads.flatten().collect()
        }
        _ => Vec::new(),
    }
}

/// Merges ranges that overlap or are adjacent.
fn merge_ranges(ranges: &mut Vec<(u64, u64)>) {
    ranges.sort_unstable();
    ranges.dedup_by(|(next_from, next_to), (_, merged_to)| {
        let should_merge = *next_from <= merged_to.saturating_add(1);
        if should_merge {
            *merged_to = (*merged_to).max(*next_to);
        }
        should_merge
    });
}

impl KeyChange<'_> {
    /// Whether an event describes this change correctly. The event may omit the previous state
    /// unless `requires_prev` is set.
    pub(crate) fn matches_event(
        &self,
        event: &Event,
        key_index: &KeyIndex,
        requires_prev: bool,
    ) -> bool {
        let name = key_index.key(self.key);
        let is_same_state = |state: Option<KeyState<'_>>, kv: Option<&KeyValue>| match (state, kv) {
            (Some(state), Some(kv)) => state.matches(name, kv),
            (None, None) => true,
            _ => false,
        };

        let matches_new_state = match event {
            Event::Put { kv, .. } => is_same_state(self.after, Some(kv)),
            Event::Delete { .. } => self.after.is_none(),
        };
        let prev = event.prev();
        let may_skip_prev = !requires_prev && prev.is_none();
        matches_new_state && (may_skip_prev || is_same_state(self.before, prev))
    }
}
