//! The queue of events from the hub to a feed.
//!
//! The *hub* distributes a node's events, and a *feed* is the set of watches of one client stream.
//! A *publication* is one batch of applied revisions that the hub distributes.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Event, INBOX_BYTES_MAX};

/// An event for one watch.
#[derive(Debug, Clone)]
pub(super) struct Delivery {
    /// The number in the watch's `WatchKey`.
    pub(super) watch: u64,
    pub(super) event: Arc<Event>,
}

/// The memory that a delivery takes besides its event, which is shared.
const DELIVERY_BYTES: usize = size_of::<Delivery>();

/// Updates the inbox count of each event, and returns by how many bytes the total of all inboxes
/// changes. An event is shared, so its size counts only if `update_count` returns `true`: when it
/// enters its first inbox, or leaves its last one.
fn update_inbox_counts(deliveries: &[Delivery], update_count: impl Fn(&Event) -> bool) -> usize {
    let counted = deliveries
        .iter()
        .filter(|delivery| update_count(&delivery.event));
    let event_bytes: usize = counted.map(|delivery| delivery.event.bytes()).sum();
    size_of_val(deliveries) + event_bytes
}

/// The events that a feed has not taken yet.
#[derive(Debug)]
pub(super) struct Inbox {
    state: Mutex<InboxState>,
    notify: Notify,
    /// Size of the events in all inboxes of the node. Each counts once, however many watches wait
    /// for it.
    total_bytes: Arc<AtomicUsize>,
}

#[derive(Debug, Default)]
struct InboxState {
    /// Events of the current publication. They are not ready yet, because a feed must not see only
    /// part of a revision.
    staged: Vec<Delivery>,
    staged_bytes: usize,
    ready: Vec<Delivery>,
    ready_bytes: usize,
    /// The first revision whose events the inbox has refused or dropped. `None` while it is open.
    first_missing_revision: Option<i64>,
}

/// What was taken out of an inbox.
#[derive(Debug)]
pub(super) struct InboxContents {
    pub(super) ready: Vec<Delivery>,
    pub(super) bytes: usize,
    /// Events from this revision on are missing, and will be until the inbox is opened again.
    pub(super) first_missing_revision: Option<i64>,
}

impl Inbox {
    pub(super) fn new(total_bytes: Arc<AtomicUsize>) -> Inbox {
        Inbox {
            state: Mutex::default(),
            notify: Notify::new(),
            total_bytes,
        }
    }

    /// Called by the hub: adds an event, unless the inbox is closed or full. Returns `true` for the
    /// first event of a publication, after which the hub must call `commit`.
    pub(super) fn stage(&self, watch: u64, event: &Arc<Event>) -> bool {
        let mut state = self.state.lock();
        if state.first_missing_revision.is_some() {
            return false;
        }

        // An event that goes to several watches of this feed takes its memory only once.
        let is_repeated = state
            .staged
            .last()
            .is_some_and(|last| Arc::ptr_eq(&last.event, event));
        state.staged_bytes += DELIVERY_BYTES + if is_repeated { 0 } else { event.bytes() };
        // A publication can have very many events. Once they exceed the limit, `commit` will drop
        // them all, and needs only the first one to know from which revision on events are missing.
        if state.staged_bytes > INBOX_BYTES_MAX && !state.staged.is_empty() {
            return false;
        }

        state.staged.push(Delivery {
            watch,
            event: event.clone(),
        });
        state.staged.len() == 1
    }

    /// Called by the hub when a publication is complete. Returns `false` if its events did not fit;
    /// the inbox is then closed.
    pub(super) fn commit(&self) -> bool {
        let mut state = self.state.lock();
        let state = &mut *state;
        let bytes = std::mem::take(&mut state.staged_bytes);

        let is_full = state.ready_bytes + bytes > INBOX_BYTES_MAX;
        if is_full {
            state.first_missing_revision = state.staged.first().map(|first| first.event.at.main);
            state.staged = Vec::new();
        } else {
            let added_bytes = update_inbox_counts(&state.staged, Event::enter_inbox);
            self.total_bytes.fetch_add(added_bytes, Ordering::Relaxed);
            state.ready_bytes += bytes;
            state.ready.append(&mut state.staged);
        }

        self.notify.notify_one();
        !is_full
    }

    /// Called by the hub: the size of the events that the feed has not taken yet.
    pub(super) fn bytes(&self) -> usize {
        self.state.lock().ready_bytes
    }

    /// Called by the hub, not during a publication: drops all events that the feed has not taken
    /// yet, and closes the inbox from the first of them on.
    pub(super) fn clear(&self) {
        let mut state = self.state.lock();
        let Some(first) = state.ready.first().map(|first| first.event.at.main) else {
            return;
        };

        // If `first_missing_revision` is already set, it is later than `first`, so it can be
        // overwritten.
        state.first_missing_revision = Some(first);
        self.drain(&mut state);
        self.notify.notify_one();
    }

    /// Called by the hub: the inbox receives no events from this revision on.
    pub(super) fn close(&self, from: i64) {
        let mut state = self.state.lock();
        assert!(state.staged.is_empty(), "closed during a publication");
        state.first_missing_revision.get_or_insert(from);
        self.notify.notify_one();
    }

    /// Called by the feed, with the hub locked, when no live watch needs the missing events.
    pub(super) fn open(&self) {
        let mut state = self.state.lock();
        assert!(state.ready.is_empty(), "opened before it was emptied");
        state.first_missing_revision = None;
    }

    /// Called by the feed: whether there is nothing to take.
    pub(super) fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.ready.is_empty() && state.first_missing_revision.is_none()
    }

    /// Called by the feed: takes all events. A closed inbox stays closed.
    pub(super) fn take(&self) -> InboxContents {
        self.drain(&mut self.state.lock())
    }

    fn drain(&self, state: &mut InboxState) -> InboxContents {
        let freed_bytes = update_inbox_counts(&state.ready, Event::leave_inbox);
        self.total_bytes.fetch_sub(freed_bytes, Ordering::Relaxed);
        InboxContents {
            ready: std::mem::take(&mut state.ready),
            bytes: std::mem::take(&mut state.ready_bytes),
            first_missing_revision: state.first_missing_revision,
        }
    }

    /// Called by the feed: waits until there may be something to take.
    pub(super) async fn wait_for_events(&self) {
        self.notify.notified().await;
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.take();
    }
}
