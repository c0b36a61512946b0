//! The queue of events from the hub to a feed.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{Event, INBOX_BYTES_MAX};

/// An event for the watch with this number.
#[derive(Debug, Clone)]
pub(super) struct Delivery {
    pub(super) watch: u64,
    pub(super) event: Arc<Event>,
}

/// The memory that a delivery takes besides its event, which is shared.
const DELIVERY_BYTES: usize = size_of::<Delivery>();

/// The memory of deliveries, including those events that `counts`.
fn memory_bytes(deliveries: &[Delivery], counts: impl Fn(&Event) -> bool) -> usize {
    let counted = deliveries.iter().filter(|delivery| counts(&delivery.event));
    size_of_val(deliveries)
        + counted
            .map(|delivery| delivery.event.bytes())
            .sum::<usize>()
}

/// The events that a feed has not taken yet.
#[derive(Debug)]
pub(super) struct Inbox {
    waiting: Mutex<Waiting>,
    arrived: Notify,
    /// Size of the events in all inboxes of the node. Each counts once, however many watches wait
    /// for it.
    total_bytes: Arc<AtomicUsize>,
}

#[derive(Debug, Default)]
struct Waiting {
    /// Events of the current publication. They are not ready yet, because a feed must not see only
    /// part of a revision.
    staged: Vec<Delivery>,
    staged_bytes: usize,
    ready: Vec<Delivery>,
    ready_bytes: usize,
    closed_from: Option<i64>,
}

/// What was taken out of an inbox.
#[derive(Debug)]
pub(super) struct Taken {
    pub(super) ready: Vec<Delivery>,
    pub(super) bytes: usize,
    /// Events from this revision on are missing, and will be until the inbox is opened again.
    pub(super) closed_from: Option<i64>,
}

impl Inbox {
    pub(super) fn new(total_bytes: Arc<AtomicUsize>) -> Inbox {
        Inbox {
            waiting: Mutex::default(),
            arrived: Notify::new(),
            total_bytes,
        }
    }

    /// Called by the hub: adds an event. Returns `true` for the first event of a publication.
    pub(super) fn stage(&self, watch: u64, event: &Arc<Event>) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.closed_from.is_some() {
            return false;
        }
        let is_repeated = waiting
            .staged
            .last()
            .is_some_and(|last| Arc::ptr_eq(&last.event, event));
        waiting.staged_bytes += DELIVERY_BYTES + if is_repeated { 0 } else { event.bytes() };
        // `commit` drops them all if they are too large, and then needs only the first one. A
        // publication can have very many events.
        if waiting.staged_bytes > INBOX_BYTES_MAX && !waiting.staged.is_empty() {
            return false;
        }
        waiting.staged.push(Delivery {
            watch,
            event: event.clone(),
        });
        waiting.staged.len() == 1
    }

    /// Called by the hub when a publication is complete. Returns `false` if its events did not fit;
    /// the inbox is then closed.
    pub(super) fn commit(&self) -> bool {
        let mut waiting = self.waiting.lock();
        let waiting = &mut *waiting;
        let bytes = std::mem::take(&mut waiting.staged_bytes);
        let full = waiting.ready_bytes + bytes > INBOX_BYTES_MAX;
        if full {
            waiting.closed_from = waiting.staged.first().map(|first| first.event.at.main);
            waiting.staged = Vec::new();
        } else {
            let added = memory_bytes(&waiting.staged, Event::enter_inbox);
            self.total_bytes.fetch_add(added, Ordering::Relaxed);
            waiting.ready_bytes += bytes;
            waiting.ready.append(&mut waiting.staged);
        }
        self.arrived.notify_one();
        !full
    }

    /// Called by the hub: the size of the events that the feed has not taken yet.
    pub(super) fn bytes(&self) -> usize {
        self.waiting.lock().ready_bytes
    }

    /// Called by the hub, not during a publication: drops all events that the feed has not taken
    /// yet, and closes the inbox from the first of them on.
    pub(super) fn clear(&self) {
        let mut waiting = self.waiting.lock();
        let Some(first) = waiting.ready.first().map(|first| first.event.at.main) else {
            return;
        };
        // If the inbox was already closed, it was from a later revision.
        waiting.closed_from = Some(first);
        self.empty(&mut waiting);
        self.arrived.notify_one();
    }

    /// Called by the hub: the inbox receives no events from this revision on.
    pub(super) fn close(&self, from: i64) {
        let mut waiting = self.waiting.lock();
        assert!(waiting.staged.is_empty(), "closed during a publication");
        waiting.closed_from.get_or_insert(from);
        self.arrived.notify_one();
    }

    /// Called by the feed, with the hub locked, when no live watch needs the missing events.
    pub(super) fn open(&self) {
        let mut waiting = self.waiting.lock();
        assert!(waiting.ready.is_empty(), "opened before it was emptied");
        waiting.closed_from = None;
    }

    /// Called by the feed: whether there is nothing to take.
    pub(super) fn is_empty(&self) -> bool {
        let waiting = self.waiting.lock();
        waiting.ready.is_empty() && waiting.closed_from.is_none()
    }

    /// Called by the feed: takes all events. A closed inbox stays closed.
    pub(super) fn take(&self) -> Taken {
        self.empty(&mut self.waiting.lock())
    }

    fn empty(&self, waiting: &mut Waiting) -> Taken {
        let freed = memory_bytes(&waiting.ready, Event::leave_inbox);
        self.total_bytes.fetch_sub(freed, Ordering::Relaxed);
        Taken {
            ready: std::mem::take(&mut waiting.ready),
            bytes: std::mem::take(&mut waiting.ready_bytes),
            closed_from: waiting.closed_from,
        }
    }

    /// Called by the feed: waits until there may be something to take.
    pub(super) async fn arrived(&self) {
        self.arrived.notified().await;
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        self.take();
    }
}
