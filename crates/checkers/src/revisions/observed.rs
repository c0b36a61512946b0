//! What clients saw of changes. A watch event contains the new state of its key, and possibly the
//! previous one. For a range of revisions that a watch covers completely, the absence of an event
//! shows that nothing changed. This helps to explain revisions of which clients saw nothing else.
//!
//! A read also shows a change: the state that a key got at its `mod_revision`. Comparing it at that
//! revision exposes a missing write at once. At the revision of the read, the search would first
//! try every explanation of the revisions in between.

use std::collections::HashMap;
use std::ops::Range;

use super::store::{Change, Value};
use crate::history::{Event, KeyValue, OpReply, Record, Reply};
use crate::names::{Id, Names};
use crate::session::whole;

/// The events of all watches in a history, and the results of its reads.
#[derive(Default)]
pub(super) struct Observed<'a> {
    /// By revision, one event for each change, with the previous state of the key if any watch
    /// received it.
    events: HashMap<u64, Vec<&'a Event>>,
    /// The ranges of revisions in which watches received all changes of these keys: sorted and
    /// without overlaps.
    whole: HashMap<Range<Id>, Vec<(u64, u64)>>,
    /// The states that reads returned, by key and `mod_revision`.
    reads: HashMap<(Id, u64), &'a KeyValue>,
}

/// A contradiction between what clients saw and the changes of a revision.
pub(super) struct Contradiction {
    /// The affected key.
    pub(super) key: Id,
    /// What the clients saw.
    pub(super) why: String,
}

impl<'a> Observed<'a> {
    pub(super) fn of(history: &'a [Record], names: &Names) -> Observed<'a> {
        let mut observed = Observed::default();
        for record in history {
            for kv in read_by(record) {
                if let Some(key) = names.id(&kv.key) {
                    observed.reads.insert((key, kv.mod_revision), kv);
                }
            }
            if let Some(Reply::Watch { responses, .. }) =
                record.answer().map(|answer| &answer.reply)
            {
                let events = responses.iter().flat_map(|response| &response.events);
                events.for_each(|event| observed.add(event));
            }
        }
        for (ids, from, to) in whole(history, names) {
            observed.whole.entry(ids).or_default().push((from, to));
        }
        observed.whole.values_mut().for_each(join);
        observed
    }

    fn add(&mut self, event: &'a Event) {
        let events = self.events.entry(event.revision()).or_default();
        match events.iter_mut().find(|known| known.key() == event.key()) {
            None => events.push(event),
            Some(known) if known.prev().is_none() => *known = event,
            Some(_) => {}
        }
    }

    /// Finds an event or a read that contradicts the changes of a revision, or a change without the
    /// expected event.
    pub(super) fn contradiction(
        &self,
        revision: u64,
        changes: &[Change<'_>],
        names: &Names,
    ) -> Option<Contradiction> {
        let events = self.events.get(&revision).map_or(&[][..], Vec::as_slice);
        let unfit = events.iter().find_map(|event| {
            let key = names.id(event.key())?;
            let change = changes.iter().find(|change| change.key == key);
            let fits = change.is_some_and(|change| change.matches_event(event, names, false));
            let why = || format!("a watch received {event:?}, which does not match the change");
            (!fits).then(|| Contradiction { key, why: why() })
        });
        let unheard = || {
            let has_event = |key: Id| {
                events
                    .iter()
                    .any(|event| names.id(event.key()) == Some(key))
            };
            let mut changed = changes.iter().map(|change| change.key);
            let key = changed.find(|key| !has_event(*key) && self.is_whole(*key, revision))?;
            let name = names.name(key);
            let why =
                format!("a watch received all events of {name}, but none at revision {revision}");
            Some(Contradiction { key, why })
        };
        unfit
            .or_else(unheard)
            .or_else(|| self.contradicting_read(changes, names))
    }

    fn contradicting_read(&self, changes: &[Change<'_>], names: &Names) -> Option<Contradiction> {
        changes.iter().find_map(|change| {
            let read = self.reads.get(&(change.key, change.revision))?;
            let name = names.name(change.key);
            let written = change.after?;

            // A transaction can write a key more than once, and read it in between.
            let explains_read = |other: &Change<'_>| {
                other.key == change.key && other.after.is_some_and(|value| value.is(name, read))
            };
            if explains_read(change) || changes.iter().any(explains_read) {
                return None;
            }
            Some(Contradiction {
                key: change.key,
                why: format!(
                    "there was {}, but a client read {read:?}",
                    written.describe(name)
                ),
            })
        })
    }

    /// Whether a watch covers all changes of this key at this revision.
    fn is_whole(&self, key: Id, revision: u64) -> bool {
        self.whole.iter().any(|(ids, parts)| {
            let part = parts.partition_point(|(_, to)| *to < revision);
            ids.contains(&key) && parts.get(part).is_some_and(|(from, _)| *from <= revision)
        })
    }
}

/// The keys that a read or a transaction returned.
fn read_by(record: &Record) -> Vec<&KeyValue> {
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
fn join(parts: &mut Vec<(u64, u64)>) {
    parts.sort_unstable();
    parts.dedup_by(|next, last| {
        let touches = next.0 <= last.1.saturating_add(1);
        if touches {
            last.1 = last.1.max(next.1);
        }
        touches
    });
}

impl Change<'_> {
    /// Whether an event describes this change correctly. The event may omit the previous state
    /// unless `with_prev` is set.
    pub(crate) fn matches_event(&self, event: &Event, names: &Names, with_prev: bool) -> bool {
        let name = names.name(self.key);
        let same = |value: Option<Value<'_>>, kv: Option<&KeyValue>| match (value, kv) {
            (Some(value), Some(kv)) => value.is(name, kv),
            (None, None) => true,
            _ => false,
        };
        let now = match event {
            Event::Put { kv, .. } => same(self.after, Some(kv)),
            Event::Delete { .. } => self.after.is_none(),
        };
        let prev = event.prev();
        now && (same(self.before, prev) || (!with_prev && prev.is_none()))
    }
}
