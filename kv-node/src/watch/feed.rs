//! The watches of one stream, and their next notifications.
//!
//! The node's `Hub` publishes each applied revision. A *live* watch is in the hub's registry, and
//! gets its events through the feed's inbox, a queue that is closed when it overflows. A *lagging*
//! watch reads the history until it has caught up.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use kv_store::{HistoryError, StoreFault};

use super::{
    Event, FEED_WATCHES_MAX, Filter, HISTORY_LIMITS, Hub, Interest, LATE_BYTES,
    inbox::{Delivery, Inbox},
    index::Index,
    recent::EventBatch,
};
use crate::{runtime::blocking::block_in_place, telemetry::client_id::ClientId};

/// How many watches are moved per lock of the registry, because writers wait for that lock.
const WATCHES_PER_LOCK: usize = 1024;
/// Maximum number of events that are taken from the history at a time, for all watches together.
/// Many watches of a client can want the same ones, and each gets a message of its own. Can be
/// exceeded, because a revision is never split.
const HISTORY_EVENTS_MAX: usize = 1 << 16;
/// Maximum number of values that are looked up without `block_in_place`.
const INLINE_LOOKUPS_MAX: usize = 16;

/// Identifies a watch of a feed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatchKey(u64);

/// What a watch receives.
#[derive(Clone, Debug)]
pub struct WatchSpec {
    /// The keys.
    pub interest: Interest,
    /// The first revision to receive, which may be in the future; 0 for events from now on.
    pub start_revision: i64,
    /// Which events to leave out.
    pub filter: Filter,
    /// Whether to look up [`Event::previous`].
    pub previous: bool,
    /// An identifier chosen by the caller.
    pub tag: i64,
}

/// Why a watch is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddError {
    /// The feed, the client or the node has reached its maximum number of watches.
    #[error("too many watches")]
    TooMany,
}

/// A notification for a watch.
#[derive(Clone, Debug)]
pub enum Notification {
    /// Events of a watch.
    Events {
        /// The watch that receives the events.
        watch: WatchKey,
        /// The watch's [`WatchSpec::tag`].
        tag: i64,
        /// At least one event, in order.
        events: Vec<Arc<Event>>,
        /// With these events, the watch has received everything up to this revision.
        through: i64,
    },
    /// Events that a watch still needed were compacted. The watch has ended.
    Compacted {
        /// The watch that has ended.
        watch: WatchKey,
        /// The watch's [`WatchSpec::tag`].
        tag: i64,
        /// The oldest revision that can be read.
        compacted: i64,
    },
}

/// The watches of one stream. Dropping it ends them.
pub struct Feed {
    hub: Hub,
    id: u64,
    inbox: Arc<Inbox>,
    watches: HashMap<WatchKey, Watch>,
    /// The lagging watches, indexed by the keys that they watch.
    lagging: Index<WatchKey>,
    lagging_count: usize,
    /// Notifications that have not been returned yet, because previous values are still missing.
    pending: Vec<Notification>,
    /// Whether the history is read next, rather than the inbox. They take turns, so that neither
    /// live nor lagging watches starve.
    is_history_next: bool,
    /// Whether the feed does not keep up with the writes: the last notifications came from the
    /// history, or from an inbox that was filling up.
    is_late: bool,
}

struct Watch {
    spec: WatchSpec,
    client: ClientId,
    /// The ID of the watch's entry in the hub's registry, or in `lagging`.
    entry_id: u64,
    is_live: bool,
    /// The first revision that has not been delivered yet. Not updated while the watch is live.
    next_revision: i64,
    /// Whether its start revision is known not to be one that a restore has skipped.
    is_start_checked: bool,
}

impl Feed {
    pub(super) fn new(hub: Hub, id: u64, inbox: Arc<Inbox>) -> Feed {
        Feed {
            hub,
            id,
            inbox,
            watches: HashMap::new(),
            lagging: Index::default(),
            lagging_count: 0,
            pending: Vec::new(),
            is_history_next: false,
            is_late: false,
        }
    }

    /// Adds a watch. Returns the revision at which it was added.
    ///
    /// # Errors
    /// [`AddError`].
    pub fn add(&mut self, spec: WatchSpec) -> Result<(WatchKey, i64), AddError> {
        self.add_for_client(spec, ClientId::Unknown)
    }

    /// Like [`Feed::add`], and counts the watch towards a client's share.
    pub(crate) fn add_for_client(
        &mut self,
        spec: WatchSpec,
        client: ClientId,
    ) -> Result<(WatchKey, i64), AddError> {
        if self.watches.len() >= FEED_WATCHES_MAX || !self.hub.admit_watch(&client) {
            return Err(AddError::TooMany);
        }

        let mut registry = self.hub.lock_registry();
        let key = WatchKey(registry.allocate_id());
        let published = registry.published;
        let next_revision = if spec.start_revision == 0 {
            published + 1
        } else {
            spec.start_revision
        };

        let is_live = next_revision > published;
        let entry_id = if is_live {
            registry.insert(&self.inbox, key.0, next_revision, &spec)
        } else {
            registry.allocate_id()
        };
        drop(registry);

        if !is_live {
            self.lagging.insert(&spec.interest, entry_id, key);
            self.add_to_lagging_count(1);
        }
        let watch = Watch {
            is_start_checked: spec.start_revision == 0,
            spec,
            client,
            entry_id,
            is_live,
            next_revision,
        };
        self.watches.insert(key, watch);
        Ok((key, published))
    }

    /// Ends a watch. Its pending notifications are dropped.
    pub fn remove(&mut self, key: WatchKey) {
        let Some(watch) = self.watches.remove(&key) else {
            return;
        };

        if watch.is_live {
            self.hub
                .lock_registry()
                .remove(watch.entry_id, &watch.spec.interest);
        } else {
            self.lagging.remove(&watch.spec.interest, watch.entry_id);
            self.subtract_from_lagging_count(1);
        }

        self.pending
            .retain(|notification| notification.watch() != key);
        self.hub.release_watch(&watch.client);
    }

    /// The latest published revision, if the given watch has received everything up to it. Without
    /// a `watch_key`, all watches must have. `None` if a watch is lagging or has ended, or if
    /// notifications are still pending.
    pub fn progress(&self, watch_key: Option<WatchKey>) -> Option<i64> {
        // Read the revision before the inbox: everything published by then is in the inbox.
        let published = self.hub.published();
        let is_live = match watch_key {
            Some(key) => self.watches.get(&key).is_some_and(|watch| watch.is_live),
            None => self.lagging_count == 0,
        };
        (is_live && self.pending.is_empty() && self.inbox.is_empty()).then_some(published)
    }

    /// The latest published revision.
    pub fn published(&self) -> i64 {
        self.hub.published()
    }

    /// Whether the last notifications came from the history, or from an inbox that was filling up.
    pub(crate) fn is_late(&self) -> bool {
        self.is_late
    }

    /// Waits for notifications, at most one for each watch. The result can be empty, for example
    /// when a watch has just caught up. Nothing is lost if the call is cancelled.
    ///
    /// # Errors
    /// If the store cannot be read. The feed must then be dropped, but [`Feed::progress`] is still
    /// valid.
    pub async fn next(&mut self) -> Result<Vec<Notification>, StoreFault> {
        loop {
            let prefers_history = self.is_history_next && self.lagging_count > 0;
            if self.pending.is_empty() && !prefers_history {
                let had_events = self.drain_inbox();
                if had_events && self.pending.is_empty() && self.lagging_count == 0 {
                    // All events were for watches that have ended. Return, because the caller may
                    // be waiting to report progress.
                    return Ok(Vec::new());
                }
            }

            if self.pending.is_empty() && self.lagging_count > 0 {
                self.read_history().await?;
                if self.pending.is_empty() {
                    return Ok(Vec::new());
                }
            }

            if !self.pending.is_empty() {
                self.look_up_previous().await?;
                let events = self.pending.iter().map(Notification::events_count).sum();
                self.hub.record_delivered_events(events);
                return Ok(std::mem::take(&mut self.pending));
            }

            self.inbox.wait_for_events().await;
        }
    }

    /// Turns the events in the inbox into notifications. Returns whether there were any, or the
    /// inbox was closed.
    fn drain_inbox(&mut self) -> bool {
        self.is_history_next = true;
        // Read the revision before the inbox: everything published by then is in the inbox.
        let published = self.hub.published();
        let contents = self.inbox.take();
        let last_event_revision = contents.ready.last().map_or(0, |last| last.event.at.main);
        // The revision through which the events are complete. An open inbox may also have events
        // that were published after `published` was read.
        let through = match contents.first_missing_revision {
            Some(first_missing) => first_missing - 1,
            None => published.max(last_event_revision),
        };

        self.is_late = contents.bytes >= LATE_BYTES || contents.first_missing_revision.is_some();
        let had_events = !contents.ready.is_empty() || contents.first_missing_revision.is_some();
        self.group_by_watch(contents.ready, through);
        if let Some(first_missing) = contents.first_missing_revision {
            self.switch_to_history(first_missing);
        }
        had_events
    }

    /// Turns deliveries into notifications, one for each watch.
    fn group_by_watch(&mut self, deliveries: Vec<Delivery>, through: i64) {
        let mut events: BTreeMap<WatchKey, Vec<Arc<Event>>> = BTreeMap::new();
        let mut deliveries = deliveries.into_iter();
        // Consecutive deliveries for the same watch are moved together, with one lookup in the map.
        // Most streams have a single watch.
        while let Some(&Delivery { watch, .. }) = deliveries.as_slice().first() {
            let run_length = deliveries
                .as_slice()
                .iter()
                .take_while(|next| next.watch == watch)
                .count();
            let run = deliveries
                .by_ref()
                .take(run_length)
                .map(|delivery| delivery.event);
            events.entry(WatchKey(watch)).or_default().extend(run);
        }

        for (key, events) in events {
            // Remaining events of a watch that has ended are dropped.
            if let Some(watch) = self.watches.get(&key) {
                let tag = watch.spec.tag;
                self.pending.push(Notification::Events {
                    watch: key,
                    tag,
                    events,
                    through,
                });
            }
        }
    }

    /// Called when the inbox was closed: the live watches lack all events from a revision on, so
    /// they continue from the history.
    fn switch_to_history(&mut self, from: i64) {
        let hub = self.hub.clone();
        let live = self.watches.iter().filter(|(_, watch)| watch.is_live);
        let live: Vec<WatchKey> = live.map(|(key, _)| *key).collect();

        for keys in live.chunks(WATCHES_PER_LOCK) {
            let mut registry = hub.lock_registry();
            for key in keys {
                let Some(watch) = self.watches.get_mut(key) else {
                    continue;
                };
                registry.remove(watch.entry_id, &watch.spec.interest);
                watch.next_revision = watch.next_revision.max(from);
                watch.is_live = false;
                watch.entry_id = registry.allocate_id();
                self.lagging
                    .insert(&watch.spec.interest, watch.entry_id, *key);
            }
        }

        // The registry is locked, so that no publication is in progress.
        let registry = hub.lock_registry();
        self.inbox.open();
        drop(registry);
        self.add_to_lagging_count(live.len());
    }

    /// Reads the next part of the history for the lagging watches.
    async fn read_history(&mut self) -> Result<(), StoreFault> {
        self.end_watches_at_skipped_revisions().await?;

        let lagging = self.watches.values().filter(|watch| !watch.is_live);
        let Some(from) = lagging.map(|watch| watch.next_revision).min() else {
            return Ok(());
        };

        let batch = self.fetch_history(from).await;
        self.is_history_next = false;
        self.is_late = true;

        match batch {
            Ok(batch) => {
                self.deliver_history(batch);
                self.switch_to_live();
            }
            Err(HistoryError::Compacted(compacted)) => self.end_compacted_watches(compacted),
            Err(HistoryError::StoreFault(fault)) => return Err(fault),
        }
        Ok(())
    }

    /// The next events from a revision on. They include all that the lagging watches want, and may
    /// include others.
    async fn fetch_history(&self, from: i64) -> Result<EventBatch, HistoryError> {
        // Yield explicitly: if the watches want none of the events, nothing else would.
        tokio::task::coop::consume_budget().await;
        if let Some(batch) = self.hub.recent_events(from) {
            return Ok(batch);
        }

        // The semaphore is never closed.
        let _permit = self.hub.read_permits().acquire().await;
        block_in_place(|| {
            let store = self.hub.store();
            let history = store.history(
                from,
                |key: &[u8]| self.lagging.has_match(key),
                HISTORY_LIMITS,
            )?;
            // Interning shares the events that other feeds already hold.
            Ok(self.hub.intern_events(history))
        })
    }

    /// Turns events from the history into notifications for the lagging watches, and advances those
    /// watches.
    fn deliver_history(&mut self, batch: EventBatch) {
        let mut deliveries = Vec::new();
        let mut last_revision = 0;
        let mut through = batch.through;
        for event in batch.events {
            let at = event.at;
            if at.main != last_revision && deliveries.len() >= HISTORY_EVENTS_MAX {
                // Stop between revisions. The remaining events are read again by the next call.
                through = at.main - 1;
                break;
            }
            last_revision = at.main;

            self.lagging.for_each_match(event.record.key(), |key| {
                let watch = &self.watches[key];
                if at.main >= watch.next_revision && watch.spec.filter.accepts(&event.record) {
                    deliveries.push(Delivery {
                        watch: key.0,
                        event: event.clone(),
                    });
                }
            });
        }

        self.advance_lagging_to(through + 1);
        self.group_by_watch(deliveries, through);
    }

    /// Records that the lagging watches need nothing before `revision`.
    fn advance_lagging_to(&mut self, revision: i64) {
        for watch in self.watches.values_mut().filter(|watch| !watch.is_live) {
            watch.next_revision = watch.next_revision.max(revision);
        }
    }

    /// Makes those watches live that have received everything published.
    fn switch_to_live(&mut self) {
        let hub = self.hub.clone();
        let published = hub.published();
        let caught_up: Vec<WatchKey> = self
            .watches
            .iter()
            .filter(|(_, watch)| !watch.is_live && watch.next_revision > published)
            .map(|(key, _)| *key)
            .collect();

        let mut switched_count = 0;
        for keys in caught_up.chunks(WATCHES_PER_LOCK) {
            let mut registry = hub.lock_registry();
            for key in keys {
                let Some(watch) = self.watches.get_mut(key) else {
                    continue;
                };
                // More may have been published since.
                if watch.next_revision > registry.published {
                    test_only_bug!("watch-skips-at-sync" => watch.next_revision += 1);
                    self.lagging.remove(&watch.spec.interest, watch.entry_id);
                    watch.entry_id =
                        registry.insert(&self.inbox, key.0, watch.next_revision, &watch.spec);
                    watch.is_live = true;
                    switched_count += 1;
                }
            }
        }

        self.subtract_from_lagging_count(switched_count);
    }

    /// Ends the watches that need compacted events.
    fn end_compacted_watches(&mut self, compacted: i64) {
        test_only_bug!("watch-hides-compaction" => return self.advance_lagging_to(compacted));
        let compacted_watches: Vec<WatchKey> = self
            .watches
            .iter()
            .filter(|(_, watch)| !watch.is_live && watch.next_revision < compacted)
            .map(|(key, _)| *key)
            .collect();

        for key in compacted_watches {
            self.end_as_compacted(key, compacted);
        }
    }

    /// Ends the lagging watches that start at a revision which a restore has skipped. Their clients
    /// have seen writes that this cluster lacks, and must read everything again.
    async fn end_watches_at_skipped_revisions(&mut self) -> Result<(), StoreFault> {
        let hub = self.hub.clone();
        if !hub.store().may_have_skipped() {
            return Ok(());
        }

        // Watches that resume together mostly have the same start, which is looked up only once.
        let mut unchecked: BTreeMap<i64, Vec<WatchKey>> = BTreeMap::new();
        for (key, watch) in &self.watches {
            let start = watch.spec.start_revision;
            if !watch.is_live && !watch.is_start_checked && start <= hub.published() {
                unchecked.entry(start).or_default().push(*key);
            }
        }

        for (start, keys) in unchecked {
            // The semaphore is never closed.
            let _permit = hub.read_permits().acquire().await;
            let end = block_in_place(|| hub.store().end_of_skip_for_watch(start))?;
            for key in keys {
                if let Some(end) = end {
                    self.end_as_compacted(key, end);
                } else if let Some(watch) = self.watches.get_mut(&key) {
                    watch.is_start_checked = true;
                }
            }
        }
        Ok(())
    }

    fn end_as_compacted(&mut self, key: WatchKey, compacted: i64) {
        let tag = self.watches[&key].spec.tag;
        self.remove(key);
        self.pending.push(Notification::Compacted {
            watch: key,
            tag,
            compacted,
        });
    }

    /// Looks up the previous values for the watches that request them.
    async fn look_up_previous(&mut self) -> Result<(), StoreFault> {
        let requested = self
            .pending
            .iter()
            .filter_map(|notification| match notification {
                Notification::Events { watch, events, .. } if self.watches[watch].spec.previous => {
                    Some(events)
                }
                _ => None,
            });
        let mut unresolved: Vec<_> = requested
            .flatten()
            .filter(|event| event.needs_previous_lookup())
            .cloned()
            .collect();

        // Many watches may have got the same event.
        unresolved.sort_unstable_by_key(|event| event.at);
        unresolved.dedup_by_key(|event| event.at);

        // Other feeds have been woken by the same events, and may look up the same values. Wait for
        // the lock of the first event, and then read only what is still missing.
        while let Some(first) = unresolved.first().cloned() {
            let _guard = first.lock_previous_lookup().await;
            unresolved.retain(|event| event.needs_previous_lookup());
            if first.needs_previous_lookup() {
                return self.read_previous(&unresolved).await;
            }
        }
        Ok(())
    }

    async fn read_previous(&self, events: &[Arc<Event>]) -> Result<(), StoreFault> {
        let _permit = self.hub.read_permits().acquire().await;
        let writes = events
            .iter()
            .map(|event| (&event.record.key()[..], event.at.main));
        let look_up = || self.hub.store().previous(writes);
        // `block_in_place` costs about as much as looking up a few values.
        let values = if events.len() > INLINE_LOOKUPS_MAX {
            block_in_place(look_up)
        } else {
            look_up()
        }?;

        for (event, previous) in events.iter().zip(values) {
            event.set_previous(previous);
        }
        Ok(())
    }

    fn add_to_lagging_count(&mut self, count: usize) {
        self.lagging_count += count;
        self.hub.add_to_lagging_count(count);
    }

    fn subtract_from_lagging_count(&mut self, count: usize) {
        self.lagging_count -= count;
        self.hub.subtract_from_lagging_count(count);
    }
}

impl Notification {
    /// The watch that the notification is for.
    pub fn watch(&self) -> WatchKey {
        match self {
            Notification::Events { watch, .. } | Notification::Compacted { watch, .. } => *watch,
        }
    }

    /// The revision of its last event.
    pub(crate) fn last_revision(&self) -> Option<i64> {
        match self {
            Notification::Events { events, .. } => events.last().map(|event| event.at.main),
            Notification::Compacted { .. } => None,
        }
    }

    fn events_count(&self) -> usize {
        match self {
            Notification::Events { events, .. } => events.len(),
            Notification::Compacted { .. } => 0,
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.pending.clear();
        let keys: Vec<WatchKey> = self.watches.keys().copied().collect();
        keys.into_iter().for_each(|key| self.remove(key));
        self.hub.close_feed(self.id);
    }
}
