//! The latest events, for watches that are behind.
//!
//! Watches often fall behind together, and each would read and decode the same part of the store.
//! Keeping events costs memory and time too, so they are only kept while somebody needs them: from
//! when an inbox overflows, until the whole space has been filled without a read.

use std::{collections::VecDeque, sync::Arc};

use kv_core::{Record, Revision};

use super::event::{Event, bytes_of};

/// Maximum size of the latest events that are kept for watches that are behind, in bytes.
const RECENT_BYTES_MAX: usize = 16 << 20;
/// A read ends with the revision that reaches this many bytes.
const PAST_BYTES: usize = 1 << 20;

/// A part of the history.
#[derive(Debug)]
pub(super) struct Past {
    pub(super) events: Vec<Arc<Event>>,
    /// The last revision that it covers.
    pub(super) through: i64,
}

/// All events from some revision up to the last published one.
#[derive(Debug, Default)]
pub(super) struct Recent {
    events: VecDeque<Arc<Event>>,
    bytes: usize,
    /// How many more bytes of events are accepted, unless somebody asks for more.
    wanted_bytes: usize,
}

impl Recent {
    /// Asks to keep the next events.
    pub(super) fn want(&mut self) {
        self.wanted_bytes = RECENT_BYTES_MAX;
    }

    /// Adds a publication. `delivered` has the events that exist already for some of its records,
    /// in the same order.
    pub(super) fn add(&mut self, records: &[(Revision, Record)], delivered: Vec<Arc<Event>>) {
        let bytes = records.iter().map(|(_, record)| bytes_of(record)).sum();
        let Some(wanted_bytes) = self.wanted_bytes.checked_sub(bytes) else {
            *self = Recent::default();
            return;
        };
        self.wanted_bytes = wanted_bytes;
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

    /// Some whole revisions from `from` on; `None` if that revision is not here.
    pub(super) fn read(&mut self, from: i64) -> Option<Past> {
        if !(self.events.front()?.at.main..=self.events.back()?.at.main).contains(&from) {
            return None;
        }
        self.want();
        let first = self.events.partition_point(|event| event.at.main < from);
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut through = from;
        for event in self.events.range(first..) {
            if event.at.main != through && bytes >= PAST_BYTES {
                break;
            }
            through = event.at.main;
            bytes += event.bytes();
            events.push(event.clone());
        }
        Some(Past { events, through })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// Publishes revisions of three events, of which 16 fill the space.
    fn publish(recent: &mut Recent, revisions: impl IntoIterator<Item = i64>) {
        let key = Bytes::from(vec![0; RECENT_BYTES_MAX / 50]);
        for main in revisions {
            let record = |sub| (Revision { main, sub }, Record::Delete { key: key.clone() });
            recent.add(&[0, 1, 2].map(record), Vec::new());
        }
    }

    #[test]
    fn events_are_kept_only_while_somebody_reads() {
        let mut recent = Recent::default();
        publish(&mut recent, 1..=2);
        assert!(recent.read(2).is_none());
        recent.want();
        publish(&mut recent, 3..=18);
        assert!(recent.read(2).is_none() && recent.read(19).is_none());
        assert_eq!(recent.read(3).unwrap().events[0].at.main, 3);
        publish(&mut recent, 19..=35);
        assert!(recent.events.is_empty());
    }

    #[test]
    fn revisions_are_dropped_and_read_whole() {
        let mut recent = Recent::default();
        for main in 1..=20 {
            recent.want();
            publish(&mut recent, [main]);
        }
        assert!(recent.read(4).is_none());
        let past = recent.read(5).unwrap();
        let read: Vec<_> = past.events.iter().map(|event| event.at.main).collect();
        assert_eq!((read, past.through), (vec![5, 5, 5, 6, 6, 6], 6));
    }
}
