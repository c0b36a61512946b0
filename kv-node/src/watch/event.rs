//! The events that watches receive.
//!
//! The watches of one client stream form a feed. Events wait in the feed's inbox until it takes
//! them.

use std::sync::{
    OnceLock,
    atomic::{AtomicUsize, Ordering},
};

use kv_core::{KeyValue, Record, Revision};
use tokio::sync::{Mutex, MutexGuard};

/// Which events a watch leaves out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Leave out puts.
    pub no_put: bool,
    /// Leave out deletions.
    pub no_delete: bool,
}

impl Filter {
    pub(super) fn accepts(self, record: &Record) -> bool {
        match record {
            Record::Put(_) => !self.no_put,
            Record::Delete { .. } => !self.no_delete,
        }
    }
}

/// One write, shared by all watches that receive it.
#[derive(Debug)]
pub struct Event {
    /// The revision of the write.
    pub at: Revision,
    /// What was written.
    pub record: Record,
    /// The key's previous value. Unset until it is looked up; it then holds `None` if there is
    /// none.
    previous: OnceLock<Option<KeyValue>>,
    lookup_lock: Mutex<()>,
    /// The encoded size without and with the previous value.
    encoded_len: [OnceLock<usize>; 2],
    /// The number of deliveries of this event that wait in inboxes.
    inbox_count: AtomicUsize,
}

/// Approximate memory use of an event, without its key and value.
const EVENT_OVERHEAD_BYTES: usize = 256;

/// The approximate memory use of the event of a record.
pub(super) fn event_bytes(record: &Record) -> usize {
    EVENT_OVERHEAD_BYTES
        + match record {
            Record::Put(kv) => kv.key.len() + kv.value.len(),
            Record::Delete { key } => key.len(),
        }
}

impl Event {
    pub(crate) fn new(at: Revision, record: Record) -> Event {
        let previous = OnceLock::new();
        // A key that was created by this revision has no previous value.
        if matches!(&record, Record::Put(kv) if kv.create_revision == at.main) {
            previous.get_or_init(|| None);
        }

        Event {
            at,
            record,
            previous,
            lookup_lock: Mutex::new(()),
            encoded_len: Default::default(),
            inbox_count: AtomicUsize::new(0),
        }
    }

    /// The key-value pair before the revision of the event. `None` if the key did not exist, if
    /// that revision was compacted, or if the watch does not request it.
    pub fn previous(&self) -> Option<&KeyValue> {
        self.previous.get()?.as_ref()
    }

    /// Whether the previous value is still to be looked up.
    pub(super) fn needs_previous_lookup(&self) -> bool {
        self.previous.get().is_none()
    }

    pub(super) fn set_previous(&self, previous: Option<KeyValue>) {
        self.previous.get_or_init(|| previous);
    }

    /// Locks the lookup of previous values for a batch that begins with this event. Feeds that
    /// receive the same events thus wait for the first one, instead of all reading the store.
    pub(super) async fn lock_previous_lookup(&self) -> MutexGuard<'_, ()> {
        self.lookup_lock.lock().await
    }

    /// The size of the event in a response. `measure` is called only once, and its result cached.
    pub(crate) fn encoded_len(
        &self,
        with_previous: bool,
        measure: impl FnOnce() -> usize,
    ) -> usize {
        let [without, with] = &self.encoded_len;
        let cached = if with_previous { with } else { without };
        *cached.get_or_init(measure)
    }

    /// Notes that the event was put into an inbox. Returns whether it was in none before.
    pub(super) fn enter_inbox(&self) -> bool {
        self.inbox_count.fetch_add(1, Ordering::AcqRel) == 0
    }

    /// Notes that the event was taken from an inbox. Returns whether it is in none now.
    pub(super) fn leave_inbox(&self) -> bool {
        self.inbox_count.fetch_sub(1, Ordering::AcqRel) == 1
    }

    /// The approximate memory use.
    pub fn bytes(&self) -> usize {
        event_bytes(&self.record)
    }
}
