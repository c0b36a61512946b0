//! Publishes applied writes to all watches of a node.
//!
//! A `Feed` holds the watches of one stream, and an `Interest` is the key range of a watch. A watch
//! is either *live*, and the hub puts its events into the feed's `Inbox`, or *lagging*, and the
//! feed reads them from the history. If an inbox is closed or cleared, its watches become lagging.

use std::{
    cmp::Reverse,
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering},
    },
};

use kv_core::{Record, Revision};
use kv_store::{History, Store};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::{
    AddError, CONCURRENT_READS_MAX, EncodingTurns, Event, FEEDS_MAX, Feed, Filter,
    INBOXES_BYTES_MAX, Interest, Subscription, WatchPriority, WatchSpec,
    accounts::Accounts,
    holders::WatchCounts,
    inbox::Inbox,
    index::Index,
    interned::EventInterner,
    recent::{EventBatch, RecentEvents},
};
use crate::telemetry::client_id::ClientId;

/// The hub of a node. Clones share it.
#[derive(Clone)]
pub struct Hub {
    shared: Arc<HubInner>,
}

struct HubInner {
    store: Store,
    registry: Mutex<WatchRegistry>,
    /// A copy of `registry.published` that can be read without the lock.
    published: AtomicI64,
    /// Limits how many feeds read from the store at the same time.
    read_permits: Semaphore,
    interner: Mutex<EventInterner>,
    priority: Arc<WatchPriority>,
    encoding_turns: EncodingTurns,
    inboxes_bytes: Arc<AtomicUsize>,
    counters: Counters,
    watch_counts: Mutex<WatchCounts>,
    accounts: Accounts,
}

#[derive(Default)]
struct Counters {
    /// The total of `watch_counts`, which can be read without the lock.
    watches: AtomicUsize,
    lagging_watches: AtomicUsize,
    delivered_events: AtomicU64,
    /// How often an inbox was full, or was cleared to free memory.
    inbox_overflows: AtomicU64,
}

/// The state that must not change while records are being published.
pub(super) struct WatchRegistry {
    live: Index<LiveWatch>,
    feeds: HashMap<u64, Arc<Inbox>>,
    /// All events up to this revision are in the inboxes.
    pub(super) published: i64,
    /// The latest events, from which lagging watches catch up without reading the store.
    recent: RecentEvents,
    last_id: u64,
    /// Inboxes that received events from the current call of `Hub::publish`.
    inboxes_to_commit: Vec<Arc<Inbox>>,
}

/// A live watch.
#[derive(Debug)]
struct LiveWatch {
    inbox: Arc<Inbox>,
    /// The number in the `WatchKey` by which the feed knows the watch.
    watch: u64,
    /// The first revision to deliver. The watch already has earlier events, or does not want them.
    first_revision: i64,
    filter: Filter,
}

/// Counts for the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HubStats {
    /// Watch streams of clients, and subscriptions inside the node.
    pub feeds: usize,
    /// Open watches, including internal ones.
    pub watches: usize,
    /// Lagging watches, which currently read the history.
    pub behind: usize,
    /// Size of the events waiting in inboxes, in bytes.
    pub waiting_bytes: usize,
    /// Events delivered to watches since the node started.
    pub events: u64,
    /// How often the reader of a feed was too slow since the node started.
    pub fell_behind: u64,
}

impl Hub {
    /// Creates the hub of a store. No entries may be applied at the same time.
    pub fn new(store: Store) -> Hub {
        let published = store.revision();
        let registry = WatchRegistry {
            live: Index::default(),
            feeds: HashMap::new(),
            published,
            recent: RecentEvents::default(),
            last_id: 0,
            inboxes_to_commit: Vec::new(),
        };

        Hub {
            shared: Arc::new(HubInner {
                accounts: Accounts::new(store.clone()),
                store,
                registry: Mutex::new(registry),
                published: AtomicI64::new(published),
                read_permits: Semaphore::new(CONCURRENT_READS_MAX),
                interner: Mutex::default(),
                priority: Arc::default(),
                encoding_turns: EncodingTurns::default(),
                inboxes_bytes: Arc::default(),
                counters: Counters::default(),
                watch_counts: Mutex::default(),
            }),
        }
    }

    /// Called by the state machine with all records that were applied since the last call, before
    /// their writers get a response.
    pub fn publish(&self, records: &[(Revision, Record)]) {
        let (Some((first, _)), Some((last, _))) = (records.first(), records.last()) else {
            return;
        };
        let mut registry = self.shared.registry.lock();
        assert!(
            first.main > registry.published,
            "{first:?} is published twice"
        );

        let mut delivered = Vec::new();
        if !registry.live.is_empty() {
            let mut overflow_count = registry.deliver(records, &mut delivered);
            if self.shared.inboxes_bytes.load(Ordering::Relaxed) > INBOXES_BYTES_MAX {
                overflow_count += registry.clear_fullest_inboxes(&self.shared.inboxes_bytes);
            }
            if overflow_count > 0 {
                self.shared
                    .counters
                    .inbox_overflows
                    .fetch_add(overflow_count, Ordering::Relaxed);
                // Keep the next events in memory for the watches that have fallen behind.
                registry.recent.renew_budget();
            }
        }

        registry.recent.add(records, delivered);
        self.set_published(&mut registry, last.main);
    }

    /// Called by the state machine when the store's contents were replaced, such as by a snapshot,
    /// so that it has reached `revision` without publishing the events. Closes all inboxes, so that
    /// the watches continue from the history.
    pub fn replaced(&self, revision: i64) {
        self.accounts().record_users_replaced();

        let mut registry = self.shared.registry.lock();
        let from = registry.published + 1;
        registry.feeds.values().for_each(|inbox| inbox.close(from));
        registry.recent = RecentEvents::default();
        self.set_published(&mut registry, revision);
    }

    fn set_published(&self, registry: &mut WatchRegistry, revision: i64) {
        assert!(revision >= registry.published, "revisions never decrease");
        registry.published = revision;
        self.shared.published.store(revision, Ordering::Release);
    }

    /// All events up to this revision have been delivered to the live watches.
    pub fn published(&self) -> i64 {
        self.shared.published.load(Ordering::Acquire)
    }

    /// Creates a feed without watches. Returns `None` if there are too many feeds.
    pub fn feed(&self) -> Option<Feed> {
        let inbox = Arc::new(Inbox::new(self.shared.inboxes_bytes.clone()));
        let mut registry = self.lock_registry();
        if registry.feeds.len() >= FEEDS_MAX {
            return None;
        }

        let id = registry.allocate_id();
        registry.feeds.insert(id, inbox.clone());
        drop(registry);
        Some(Feed::new(self.clone(), id, inbox))
    }

    /// Watches keys from inside the node, from `start_revision` on, or from now on if it is 0.
    ///
    /// # Errors
    /// [`AddError`].
    pub fn subscribe(
        &self,
        interest: Interest,
        start_revision: i64,
    ) -> Result<Subscription, AddError> {
        self.subscribe_for_client(interest, start_revision, ClientId::Unknown)
    }

    /// Like [`Hub::subscribe`], and counts the watch towards a client's share.
    pub(crate) fn subscribe_for_client(
        &self,
        interest: Interest,
        start_revision: i64,
        client: ClientId,
    ) -> Result<Subscription, AddError> {
        let mut feed = self.feed().ok_or(AddError::TooMany)?;
        let spec = WatchSpec {
            interest,
            start_revision,
            filter: Filter::default(),
            // Whether to look up the previous value for each event.
            previous: false,
            tag: 0,
        };
        feed.add_for_client(spec, client)?;
        Ok(Subscription::new(feed))
    }

    /// Counts for the metrics.
    pub fn stats(&self) -> HubStats {
        let counters = &self.shared.counters;
        HubStats {
            feeds: self.shared.registry.lock().feeds.len(),
            watches: counters.watches.load(Ordering::Relaxed),
            behind: counters.lagging_watches.load(Ordering::Relaxed),
            waiting_bytes: self.shared.inboxes_bytes.load(Ordering::Relaxed),
            events: counters.delivered_events.load(Ordering::Relaxed),
            fell_behind: counters.inbox_overflows.load(Ordering::Relaxed),
        }
    }

    /// How many watches each client has on this node, the largest number first.
    pub(crate) fn watch_holders(&self) -> Vec<(ClientId, u64)> {
        self.shared.watch_counts.lock().largest_first()
    }

    /// Tells watches about changes of users and roles.
    pub(crate) fn accounts(&self) -> &Accounts {
        &self.shared.accounts
    }

    /// Whether any watch is open.
    pub(crate) fn has_watches(&self) -> bool {
        self.shared.counters.watches.load(Ordering::Relaxed) > 0
    }

    /// Makes new writes yield while watches do not keep up because this node is too slow.
    pub(crate) fn priority(&self) -> &Arc<WatchPriority> {
        &self.shared.priority
    }

    /// Where a stream waits before it encodes something large as JSON.
    pub(crate) fn encoding_turns(&self) -> &EncodingTurns {
        &self.shared.encoding_turns
    }

    /// The next events from a revision on, of all keys, if they are in memory.
    pub(super) fn recent_events(&self, from: i64) -> Option<EventBatch> {
        // Reads up to the compacted revision must go to the store. Even at that revision, events in
        // memory may still have previous values that the compaction has removed.
        if from <= self.store().compacted() {
            return None;
        }
        self.lock_registry().recent.read(from)
    }

    /// Turns records from the store into events, which other feeds may hold already.
    pub(super) fn intern_events(&self, history: History) -> EventBatch {
        let compacted = self.store().compacted();
        let mut interner = self.shared.interner.lock();
        let events = history.records.into_iter().map(|(at, record)| {
            if at.main > compacted {
                interner.intern(at, record)
            } else {
                // A shared event could have a previous value that has been compacted since.
                Arc::new(Event::new(at, record))
            }
        });

        EventBatch {
            events: events.collect(),
            through: history.through,
        }
    }

    pub(super) fn lock_registry(&self) -> MutexGuard<'_, WatchRegistry> {
        self.shared.registry.lock()
    }

    pub(super) fn store(&self) -> &Store {
        &self.shared.store
    }

    pub(super) fn read_permits(&self) -> &Semaphore {
        &self.shared.read_permits
    }

    pub(super) fn close_feed(&self, id: u64) {
        self.lock_registry().feeds.remove(&id);
    }

    /// Counts a new watch. Returns `false` if the client has too many.
    pub(super) fn admit_watch(&self, client: &ClientId) -> bool {
        let is_admitted = self.shared.watch_counts.lock().admit(client);
        if is_admitted {
            self.shared.counters.watches.fetch_add(1, Ordering::Relaxed);
        }
        is_admitted
    }

    pub(super) fn release_watch(&self, client: &ClientId) {
        self.shared.watch_counts.lock().release(client);
        self.shared.counters.watches.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn add_to_lagging_count(&self, count: usize) {
        let lagging_watches = &self.shared.counters.lagging_watches;
        lagging_watches.fetch_add(count, Ordering::Relaxed);
    }

    pub(super) fn subtract_from_lagging_count(&self, count: usize) {
        let lagging_watches = &self.shared.counters.lagging_watches;
        lagging_watches.fetch_sub(count, Ordering::Relaxed);
    }

    pub(super) fn record_delivered_events(&self, events: usize) {
        self.shared
            .counters
            .delivered_events
            .fetch_add(events as u64, Ordering::Relaxed);
    }
}

impl WatchRegistry {
    /// Returns an ID that is unique in this registry.
    pub(super) fn allocate_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Makes a watch live: it receives the events that are published from now on, starting at
    /// revision `from`. Revision `from` must not have been published yet. Returns the ID with
    /// which the watch can be removed.
    pub(super) fn insert(
        &mut self,
        inbox: &Arc<Inbox>,
        watch: u64,
        from: i64,
        spec: &WatchSpec,
    ) -> u64 {
        assert!(from > self.published, "{from} is already published");

        let id = self.allocate_id();
        let live_watch = LiveWatch {
            inbox: inbox.clone(),
            watch,
            first_revision: from,
            filter: spec.filter,
        };
        self.live.insert(&spec.interest, id, live_watch);
        id
    }

    pub(super) fn remove(&mut self, id: u64, interest: &Interest) {
        let removed = self.live.remove(interest, id);
        assert!(removed.is_some(), "a live watch is on the board");
    }

    /// Puts records into the inboxes of the matching watches, and their events into `delivered`.
    /// Returns how many inboxes were full.
    fn deliver(&mut self, records: &[(Revision, Record)], delivered: &mut Vec<Arc<Event>>) -> u64 {
        let WatchRegistry {
            live,
            inboxes_to_commit,
            ..
        } = self;
        for (at, record) in records {
            let mut event = None;
            live.for_each_match(record.key(), |live_watch| {
                if at.main >= live_watch.first_revision && live_watch.filter.accepts(record) {
                    let event =
                        event.get_or_insert_with(|| Arc::new(Event::new(*at, record.clone())));
                    // The feed sees staged events only once the inbox is committed below.
                    let is_first_event = live_watch.inbox.stage(live_watch.watch, event);
                    if is_first_event {
                        inboxes_to_commit.push(live_watch.inbox.clone());
                    }
                }
            });
            delivered.extend(event);
        }

        let mut overflow_count = 0;
        for inbox in inboxes_to_commit.drain(..) {
            let has_overflowed = !inbox.commit();
            if has_overflowed {
                overflow_count += 1;
            }
        }
        overflow_count
    }

    /// Empties the fullest inboxes until half of the space for all of them is free. Their clients
    /// are the slowest, so those that keep up are not affected. Returns how many were emptied.
    fn clear_fullest_inboxes(&self, total_bytes: &AtomicUsize) -> u64 {
        let mut inboxes: Vec<_> = self
            .feeds
            .values()
            .map(|inbox| (inbox.bytes(), inbox.clone()))
            .collect();
        inboxes.sort_unstable_by_key(|(bytes, _)| Reverse(*bytes));

        let mut emptied = 0;
        for (_, inbox) in inboxes {
            if total_bytes.load(Ordering::Relaxed) <= INBOXES_BYTES_MAX / 2 {
                break;
            }
            inbox.clear();
            emptied += 1;
        }
        emptied
    }
}
