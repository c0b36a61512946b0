//! Lets feeds share the events that they read from the store, so that many watches that stall in
//! the same part of the history hold it only once.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use kv_core::{Record, Revision};

use super::Event;

/// Entries of dropped events are not removed from a table that is smaller than this.
const PRUNED_MIN: usize = 1024;

/// The events from the store that are in use.
#[derive(Debug, Default)]
pub(super) struct Interned {
    events: BTreeMap<Revision, Weak<Event>>,
    /// The size of the table after it was last pruned.
    pruned: usize,
}

impl Interned {
    /// The event of a record.
    pub(super) fn event(&mut self, at: Revision, record: Record) -> Arc<Event> {
        if self.events.len() >= PRUNED_MIN.max(2 * self.pruned) {
            self.events.retain(|_, event| event.strong_count() > 0);
            self.pruned = self.events.len();
        }
        let known = self.events.entry(at).or_default();
        known.upgrade().unwrap_or_else(|| {
            let event = Arc::new(Event::new(at, record));
            *known = Arc::downgrade(&event);
            event
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_in_use_are_shared_and_others_forgotten() {
        let mut interned = Interned::default();
        let mut event = |main| {
            interned.event(
                Revision { main, sub: 0 },
                Record::Delete { key: "a".into() },
            )
        };
        let held = event(1);
        (2..5_000).for_each(|main| drop(event(main)));
        assert!(Arc::ptr_eq(&held, &event(1)));
        assert!(interned.events.len() <= PRUNED_MIN);
    }
}
