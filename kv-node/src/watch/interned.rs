//! Lets feeds share the events that they read from the store, so that many watches that stall in
//! the same part of the history hold it only once.
//!
//! A feed delivers the events of the watches on one client stream.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use kv_core::{Record, Revision};

use super::Event;

/// Entries of dropped events are not removed from a table that is smaller than this.
const PRUNE_LEN_MIN: usize = 1024;

/// The events from the store that are in use.
#[derive(Debug, Default)]
pub(super) struct EventInterner {
    events: BTreeMap<Revision, Weak<Event>>,
    /// The size of the table after it was last pruned.
    len_after_prune: usize,
}

impl EventInterner {
    /// Returns the event at this revision if a feed still holds it, and otherwise creates it.
    pub(super) fn intern(&mut self, at: Revision, record: Record) -> Arc<Event> {
        // Pruning only when the table has doubled keeps the cost per call constant on average.
        if self.events.len() >= PRUNE_LEN_MIN.max(2 * self.len_after_prune) {
            self.events.retain(|_, event| event.strong_count() > 0);
            self.len_after_prune = self.events.len();
        }

        let entry = self.events.entry(at).or_default();
        entry.upgrade().unwrap_or_else(|| {
            let event = Arc::new(Event::new(at, record));
            *entry = Arc::downgrade(&event);
            event
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_in_use_are_shared_and_dropped_ones_are_pruned() {
        let mut interner = EventInterner::default();
        let mut event = |main| {
            interner.intern(
                Revision { main, sub: 0 },
                Record::Delete { key: "a".into() },
            )
        };

        let event_in_use = event(1);
        (2..5_000).for_each(|main| drop(event(main)));
        assert!(Arc::ptr_eq(&event_in_use, &event(1)));
        assert!(interner.events.len() <= PRUNE_LEN_MIN);
    }
}
