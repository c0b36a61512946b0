//! The latest events, for watches that are behind.
//!
//! Watches often fall behind together, and each would read and decode the same part of the store.
//! Keeping events costs memory and time too, so they are only kept while a watch needs them: from
//! when a watch's queue of new events overflows, until `RECENT_BYTES_MAX` bytes of events have been
//! added without a read.

use std::{collections::VecDeque, sync::Arc};

use kv_core::{Record, Revision};

use super::event::{Event, event_bytes};

/// Maximum size of the latest events that are kept for watches that are behind, in bytes.
const RECENT_BYTES_MAX: usize = 16 << 20;
/// A read ends with the revision that reaches this many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// A part of the history.
#[derive(Debug)]
pub(super) struct EventBatch {
    pub(super) events: Vec<Arc<Event>>,
    /// The last revision that it covers.
    pub(super) through: i64,
}

/// All events from some revision up to the last published one.
#[derive(Debug, Default)]
pub(super) struct RecentEvents {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
    /// How many more bytes of events are accepted before `renew_budget` has to be called again.
    budget_bytes: usize,
}

impl RecentEvents {
    /// Keeps the next `RECENT_BYTES_MAX` bytes of events, because a watch is behind.
    pub(super) fn renew_budget(&mut self) {
        self.budget_bytes = RECENT_BYTES_MAX;
    }

    /// Adds newly applied records. `delivered` holds the events that were already created for some
    /// of them and sent to watches, in the same order. These are shared rather than created again.
    pub(super) fn add(&mut self, records: &[(Revision, Record)], delivered: Vec<Arc<Event>>) {
        let bytes = records.iter().map(|(_, record)| event_bytes(record)).sum();
        // Events that exceed the budget are not kept; it is renewed only when a watch is behind.
        // The older events are dropped as well, because the kept events must reach up to the last
        // published revision.
        let Some(budget_bytes) = self.budget_bytes.checked_sub(bytes) else {
            *self = RecentEvents::default();
            return;
        };
        self.budget_bytes = budget_bytes;
        self.bytes += bytes;

        let mut delivered = delivered.into_iter().peekable();
        self.events.extend(records.iter().map(|(at, record)| {
            let event = delivered.next_if(|event| event.at == *at);
            event.unwrap_or_else(|| Arc::new(Event::new(*at, record.clone())))
        }));

        while self.bytes > RECENT_BYTES_MAX {
            self.drop_oldest_revision();
        }
    }

    fn drop_oldest_revision(&mut self) {
        let oldest = self.events[0].at.main;
        let count = self.events.partition_point(|event| event.at.main == oldest);
        let dropped = self.events.drain(..count);
        self.bytes -= dropped.map(|event| event.bytes()).sum::<usize>();
    }

    /// Returns about `BATCH_BYTES` of events, in whole revisions, starting at revision `from`.
    /// Returns `None` if that revision is not kept.
    pub(super) fn read(&mut self, from: i64) -> Option<EventBatch> {
        let oldest = self.events.front()?.at.main;
        let newest = self.events.back()?.at.main;
        if !(oldest..=newest).contains(&from) {
            return None;
        }
        self.renew_budget();

        let first = self.events.partition_point(|event| event.at.main < from);
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut through = from;
        for event in self.events.range(first..) {
            let starts_new_revision = event.at.main != through;
            if starts_new_revision && bytes >= BATCH_BYTES {
                break;
            }
            through = event.at.main;
            bytes += event.bytes();
            events.push(event.clone());
        }
        Some(EventBatch { events, through })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// Publishes revisions of three events each. 16 such revisions fit in `RECENT_BYTES_MAX`.
    fn publish(recent: &mut RecentEvents, revisions: impl IntoIterator<Item = i64>) {
        let key = Bytes::from(vec![0; RECENT_BYTES_MAX / 50]);
        for main in revisions {
            let record = |sub| (Revision { main, sub }, Record::Delete { key: key.clone() });
            recent.add(&[0, 1, 2].map(record), Vec::new());
        }
    }

    #[test]
    fn events_are_kept_only_while_somebody_reads() {
        let mut recent = RecentEvents::default();
        publish(&mut recent, 1..=2);
        assert!(recent.read(2).is_none());

        recent.renew_budget();
        publish(&mut recent, 3..=18);
        assert!(recent.read(2).is_none() && recent.read(19).is_none());
        assert_eq!(recent.read(3).unwrap().events[0].at.main, 3);

        // 17 revisions without a read exceed the budget.
        publish(&mut recent, 19..=35);
        assert!(recent.events.is_empty());
    }

    #[test]
    fn revisions_are_dropped_and_read_whole() {
        let mut recent = RecentEvents::default();
        for main in 1..=20 {
            recent.renew_budget();
            publish(&mut recent, [main]);
        }

        // The last 16 revisions are kept. A read reaches `BATCH_BYTES` in its second revision.
        assert!(recent.read(4).is_none());
        let batch = recent.read(5).unwrap();
        let read: Vec<_> = batch.events.iter().map(|event| event.at.main).collect();
        assert_eq!((read, batch.through), (vec![5, 5, 5, 6, 6, 6], 6));
    }
}
