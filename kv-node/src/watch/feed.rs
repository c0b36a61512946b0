//! The watches of one stream, and their next notifications.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use kv_store::{HistoryError, StoreFault};

use super::{
    Event, FEED_WATCHES_MAX, Filter, HISTORY_LIMITS, Hub, Interest, LATE_BYTES,
    inbox::{Delivery, Inbox},
    index::Index,
    recent::Past,
};
use crate::runtime::blocking::block_in_place;

/// How many watches are moved per lock of the board, because writers wait for that lock.
const BOARD_BATCH: usize = 1024;
/// Maximum number of events that are taken from the history at a time, for all watches together.
/// Many watches of a client can want the same ones, and each gets a message of its own. Can be
/// exceeded, because a revision is never split.
const HISTORY_EVENTS_MAX: usize = 1 << 16;
/// Maximum number of values that are looked up without `block_in_place`.
const VALUES_INLINE_MAX: usize = 16;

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
    /// The feed or the node has reached its maximum number of watches.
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
    number: u64,
    inbox: Arc<Inbox>,
    watches: HashMap<WatchKey, Watch>,
    /// The watches that are behind, by key.
    behind: Index<WatchKey>,
    behind_count: usize,
    /// Notifications that have not been returned yet, because previous values are still missing.
    found: Vec<Notification>,
    /// Whether to read history before the inbox.
    history_first: bool,
    /// Whether the last notifications came from the history, or from an inbox that was filling up.
    is_late: bool,
}

struct Watch {
    spec: WatchSpec,
    /// The watch's number on the hub's board, or in `behind`.
    number: u64,
    is_live: bool,
    /// The first revision that has not been delivered yet. Not updated while the watch is live.
    next: i64,
}

impl Feed {
    pub(super) fn new(hub: Hub, number: u64, inbox: Arc<Inbox>) -> Feed {
        Feed {
            hub,
            number,
            inbox,
            watches: HashMap::new(),
            behind: Index::default(),
            behind_count: 0,
            found: Vec::new(),
            history_first: false,
            is_late: false,
        }
    }

    /// Adds a watch. Returns the revision at which it was added.
    ///
    /// # Errors
    /// [`AddError`].
    pub fn add(&mut self, spec: WatchSpec) -> Result<(WatchKey, i64), AddError> {
        if self.watches.len() >= FEED_WATCHES_MAX || !self.hub.admit_watch() {
            return Err(AddError::TooMany);
        }
        let mut board = self.hub.board();
        let key = WatchKey(board.number());
        let published = board.published;
        let next = if spec.start_revision == 0 {
            published + 1
        } else {
            spec.start_revision
        };
        let is_live = next > published;
        let number = if is_live {
            board.insert(&self.inbox, key.0, next, &spec)
        } else {
            board.number()
        };
        drop(board);
        if !is_live {
            self.behind.insert(&spec.interest, number, key);
            self.count_behind(1, 0);
        }
        let watch = Watch {
            spec,
            number,
            is_live,
            next,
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
            self.hub.board().remove(watch.number, &watch.spec.interest);
        } else {
            self.behind.remove(&watch.spec.interest, watch.number);
            self.count_behind(0, 1);
        }
        self.found
            .retain(|notification| notification.watch() != key);
        self.hub.release_watch();
    }

    /// The latest published revision, if one watch, or all watches, have received everything up to
    /// it. `None` if notifications are still pending.
    pub fn progress(&self, of: Option<WatchKey>) -> Option<i64> {
        // Read the revision before the inbox: everything published by then is in the inbox.
        let published = self.hub.published();
        let is_live = match of {
            Some(key) => self.watches.get(&key).is_some_and(|watch| watch.is_live),
            None => self.behind_count == 0,
        };
        (is_live && self.found.is_empty() && self.inbox.is_empty()).then_some(published)
    }

    /// The latest published revision.
    pub fn published(&self) -> i64 {
        self.hub.published()
    }

    /// Whether the watches were lagging behind the writes when they got their last notifications.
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
            if self.found.is_empty()
                && !(self.history_first && self.behind_count > 0)
                && self.drain_inbox()
                && self.found.is_empty()
                && self.behind_count == 0
            {
                // All events were for watches that have ended. Return, because the caller may be
                // waiting to report progress.
                return Ok(Vec::new());
            }
            if self.found.is_empty() && self.behind_count > 0 {
                self.read_history().await?;
                if self.found.is_empty() {
                    return Ok(Vec::new());
                }
            }
            if !self.found.is_empty() {
                self.look_up_previous().await?;
                let events = self.found.iter().map(Notification::events_count).sum();
                self.hub.count_events(events);
                return Ok(std::mem::take(&mut self.found));
            }
            self.inbox.arrived().await;
        }
    }

    /// Turns the events in the inbox into notifications. Returns whether there were any.
    fn drain_inbox(&mut self) -> bool {
        self.history_first = true;
        // Read the revision before the inbox: everything published by then is in the inbox.
        let published = self.hub.published();
        let taken = self.inbox.take();
        let last = taken.ready.last().map_or(0, |last| last.event.at.main);
        let through = match taken.closed_from {
            Some(from) => from - 1,
            None => published.max(last),
        };
        self.is_late = taken.bytes >= LATE_BYTES || taken.closed_from.is_some();
        let had_any = !taken.ready.is_empty() || taken.closed_from.is_some();
        self.group_by_watch(taken.ready, through);
        if let Some(from) = taken.closed_from {
            self.fall_behind(from);
        }
        had_any
    }

    /// Turns deliveries into notifications, one for each watch.
    fn group_by_watch(&mut self, deliveries: Vec<Delivery>, through: i64) {
        let mut events: BTreeMap<WatchKey, Vec<Arc<Event>>> = BTreeMap::new();
        let mut deliveries = deliveries.into_iter();
        // Most streams have a single watch, which is then looked up only once.
        while let Some(&Delivery { watch, .. }) = deliveries.as_slice().first() {
            let same = deliveries
                .as_slice()
                .iter()
                .take_while(|next| next.watch == watch)
                .count();
            let same = deliveries
                .by_ref()
                .take(same)
                .map(|delivery| delivery.event);
            events.entry(WatchKey(watch)).or_default().extend(same);
        }
        for (key, events) in events {
            // Remaining events of a watch that has ended are dropped.
            if let Some(watch) = self.watches.get(&key) {
                let tag = watch.spec.tag;
                self.found.push(Notification::Events {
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
    fn fall_behind(&mut self, from: i64) {
        let hub = self.hub.clone();
        let live = self.watches.iter().filter(|(_, watch)| watch.is_live);
        let live: Vec<WatchKey> = live.map(|(key, _)| *key).collect();
        for keys in live.chunks(BOARD_BATCH) {
            let mut board = hub.board();
            for key in keys {
                let Some(watch) = self.watches.get_mut(key) else {
                    continue;
                };
                board.remove(watch.number, &watch.spec.interest);
                watch.next = watch.next.max(from);
                watch.is_live = false;
                watch.number = board.number();
                self.behind.insert(&watch.spec.interest, watch.number, *key);
            }
        }
        // The board is locked, so that no publication is in progress.
        let board = hub.board();
        self.inbox.open();
        drop(board);
        self.count_behind(live.len(), 0);
    }

    /// Reads the next part of the history for the watches that are behind.
    async fn read_history(&mut self) -> Result<(), StoreFault> {
        let behind = self.watches.values().filter(|watch| !watch.is_live);
        let Some(from) = behind.map(|watch| watch.next).min() else {
            return Ok(());
        };
        let past = self.past(from).await;
        self.history_first = false;
        self.is_late = true;
        match past {
            Ok(past) => {
                self.take_history(past);
                self.go_live();
            }
            Err(HistoryError::Compacted(compacted)) => self.end_compacted(compacted),
            Err(HistoryError::StoreFault(fault)) => return Err(fault),
        }
        Ok(())
    }

    /// Events from a revision on, including all that the watches that are behind want.
    async fn past(&self, from: i64) -> Result<Past, HistoryError> {
        // Yield explicitly: if the watches want none of the events, nothing else would.
        tokio::task::coop::consume_budget().await;
        if let Some(past) = self.hub.recent(from) {
            return Ok(past);
        }
        // The semaphore is never closed.
        let _permit = self.hub.reads().acquire().await;
        let wanted = |key: &[u8]| self.behind.any(key);
        block_in_place(|| {
            Ok(self
                .hub
                .share(self.hub.store().history(from, wanted, HISTORY_LIMITS)?))
        })
    }

    fn take_history(&mut self, past: Past) {
        let mut deliveries = Vec::new();
        let mut last = 0;
        let mut through = past.through;
        for event in past.events {
            let at = event.at;
            if at.main != last && deliveries.len() >= HISTORY_EVENTS_MAX {
                // The rest is read again.
                through = at.main - 1;
                break;
            }
            last = at.main;
            self.behind.each(event.record.key(), |key| {
                let watch = &self.watches[key];
                if at.main >= watch.next && watch.spec.filter.passes(&event.record) {
                    deliveries.push(Delivery {
                        watch: key.0,
                        event: event.clone(),
                    });
                }
            });
        }
        self.skip_to(through + 1);
        self.group_by_watch(deliveries, through);
    }

    /// Notes that the watches that are behind need nothing before `next`.
    fn skip_to(&mut self, next: i64) {
        for watch in self.watches.values_mut().filter(|watch| !watch.is_live) {
            watch.next = watch.next.max(next);
        }
    }

    /// Makes those watches live that have received everything published.
    fn go_live(&mut self) {
        let hub = self.hub.clone();
        let published = hub.published();
        let ready = |(_, watch): &(&WatchKey, &Watch)| !watch.is_live && watch.next > published;
        let ready: Vec<WatchKey> = self
            .watches
            .iter()
            .filter(ready)
            .map(|(key, _)| *key)
            .collect();
        let mut gone_live = 0;
        for keys in ready.chunks(BOARD_BATCH) {
            let mut board = hub.board();
            for key in keys {
                let Some(watch) = self.watches.get_mut(key) else {
                    continue;
                };
                // More may have been published since.
                if watch.next > board.published {
                    planted!("watch-skips-at-sync" => watch.next += 1);
                    self.behind.remove(&watch.spec.interest, watch.number);
                    watch.number = board.insert(&self.inbox, key.0, watch.next, &watch.spec);
                    watch.is_live = true;
                    gone_live += 1;
                }
            }
        }
        self.count_behind(0, gone_live);
    }

    /// Ends the watches that need compacted events.
    fn end_compacted(&mut self, compacted: i64) {
        planted!("watch-hides-compaction" => return self.skip_to(compacted));
        let lost = |(_, watch): &(&WatchKey, &Watch)| !watch.is_live && watch.next < compacted;
        let lost: Vec<WatchKey> = self
            .watches
            .iter()
            .filter(lost)
            .map(|(key, _)| *key)
            .collect();
        for key in lost {
            let tag = self.watches[&key].spec.tag;
            self.remove(key);
            self.found.push(Notification::Compacted {
                watch: key,
                tag,
                compacted,
            });
        }
    }

    /// Looks up the previous values for the watches that request them.
    async fn look_up_previous(&mut self) -> Result<(), StoreFault> {
        let asked = self
            .found
            .iter()
            .filter_map(|notification| match notification {
                Notification::Events { watch, events, .. } if self.watches[watch].spec.previous => {
                    Some(events)
                }
                _ => None,
            });
        let mut lacking: Vec<_> = asked
            .flatten()
            .filter(|event| event.lacks_previous())
            .cloned()
            .collect();
        // Many watches may have got the same event.
        lacking.sort_unstable_by_key(|event| event.at);
        lacking.dedup_by_key(|event| event.at);
        // Other feeds have been woken by the same events, and run while this one reads the store.
        while let Some(first) = lacking.first().cloned() {
            let _turn = first.turn_to_look_up().await;
            lacking.retain(|event| event.lacks_previous());
            if first.lacks_previous() {
                return self.read_previous(&lacking).await;
            }
        }
        Ok(())
    }

    async fn read_previous(&self, events: &[Arc<Event>]) -> Result<(), StoreFault> {
        let _permit = self.hub.reads().acquire().await;
        let writes = events
            .iter()
            .map(|event| (&event.record.key()[..], event.at.main));
        let look_up = || self.hub.store().previous(writes);
        // `block_in_place` costs about as much as looking up a few values.
        let values = if events.len() > VALUES_INLINE_MAX {
            block_in_place(look_up)
        } else {
            look_up()
        }?;
        for (event, previous) in events.iter().zip(values) {
            event.set_previous(previous);
        }
        Ok(())
    }

    fn count_behind(&mut self, more: usize, fewer: usize) {
        self.behind_count = self.behind_count + more - fewer;
        self.hub.count_behind(more, fewer);
    }
}

impl Notification {
    /// The watch that the notification is for.
    pub fn watch(&self) -> WatchKey {
        match self {
            Notification::Events { watch, .. } | Notification::Compacted { watch, .. } => *watch,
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
        self.found.clear();
        let keys: Vec<WatchKey> = self.watches.keys().copied().collect();
        keys.into_iter().for_each(|key| self.remove(key));
        self.hub.close_feed(self.number);
    }
}
