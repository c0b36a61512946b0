//! Distributes newly registered names to open pages.
//!
//! Each instance has one watch on the store, regardless of the number of open pages, and keeps the
//! last [`RECENT_REVISIONS_MAX`] revisions. A listener, which serves one open page, repeatedly asks
//! for the names after the last revision that it has seen. It gets every name once and in order, or
//! learns that it has missed some ([`FeedItem::Missed`]) and must read the list again. There are no
//! queues for listeners: a slow one just asks later.
//!
//! Waking a listener costs a write in the web app and another in the balancer. While names arrive
//! in quick succession, listeners are therefore woken only once per [`WAKE_INTERVAL`]. All then
//! read up to the same revision, so that they can share one chunk of events.
//!
//! Any other change to the names, such as a deletion or a block, makes listeners read the list
//! again. Only the store knows which name moves up to fill a page.
//!
//! A restored store can reuse revisions. The client library resumes a watch there as if nothing
//! had happened, so the feed checks the store each time, and starts a new watch if it was replaced.

use crate::list::{LATEST_REVISION, read_version};
use crate::registry::{Registry, primary_key_of_block};
use axum::body::Bytes;
use kv_client::internals::RangePages;
use kv_client::{Client, Error, Watch, WatchItem, prefix_end};
use kv_names::{BLOCKED, BY_NAME, Entry, StoredEntry};
use kv_proto::etcdserverpb::WatchCreateRequest;
use kv_proto::mvccpb::{Event, event::EventType};
use std::collections::{HashSet, VecDeque};
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::sleep;

/// Number of revisions that are kept for slow and reconnecting listeners.
pub(crate) const RECENT_REVISIONS_MAX: usize = 512;
/// Maximum number of names in one event. An `undo` can restore thousands in one revision.
const BATCH_NAMES_MAX: usize = 20;
/// Maximum number of listeners. Further ones get status 503.
pub(crate) const LISTENERS_MAX: usize = 1024;
/// The least time between two wake-ups of the listeners, unless [`WAKE_REVISIONS`] are waiting.
const WAKE_INTERVAL: Duration = Duration::from_millis(100);
/// With this many new revisions, listeners are woken at once, so that they have time to read them
/// before they are dropped.
const WAKE_REVISIONS: usize = RECENT_REVISIONS_MAX / 4;
/// Pause before a watch that has ended or failed is started again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The names of one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NameBatch {
    /// The revision.
    pub revision: i64,
    /// At least one.
    pub entries: Vec<Entry>,
    /// The server-sent event with these names. The first listener renders it for all.
    pub event: OnceLock<String>,
}

/// The events of consecutive batches.
#[derive(Clone)]
pub(crate) struct EventChunk {
    /// Identifies the chunk. A revision could not, because a restored store can reuse revisions.
    pub first_batch: Arc<NameBatch>,
    pub last_revision: i64,
    pub events: Bytes,
}

/// The names after a revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FeedItem {
    /// No newer name has been registered yet.
    Pending,
    /// The names of the next revision. There may be more.
    Batch(Arc<NameBatch>),
    /// Some changes are not available here.
    Missed,
    /// This instance is shutting down.
    Closed,
}

/// Identifies a connection of the feed to the store. The store can only be replaced between two of
/// them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FeedConnection {
    /// How many watches have been started.
    watches: u64,
    /// How often a watch has resumed.
    resumptions: u64,
}

impl FeedConnection {
    /// Whether the watch of an earlier connection has been given up. Its revisions may then belong
    /// to another store.
    pub(crate) fn has_replaced_watch_of(self, earlier: FeedConnection) -> bool {
        earlier.watches > 0 && earlier.watches != self.watches
    }
}

/// A feed of recently registered names. This instance's watch fills it, and listeners read it.
pub struct Names {
    state: Mutex<FeedState>,
    /// Signals each change of `state` to [`Names::wake_after_changes`].
    has_changed: Notify,
    wake_ups: watch::Sender<()>,
    /// The chunk that a listener has assembled last.
    pub(crate) last_chunk: Mutex<Option<EventChunk>>,
    listener_permits: Arc<Semaphore>,
}

/// All names after `start_revision`, which is set once the watch has started.
#[derive(Default)]
struct FeedState {
    start_revision: Option<i64>,
    connection: FeedConnection,
    recent_batches: VecDeque<Arc<NameBatch>>,
    /// The primary keys of the blocked names, which an undo or an import can still write.
    blocked: HashSet<Bytes>,
    revisions_since_wake_up: usize,
    /// The newest revision with names at the time of the last wake-up.
    woken_revision: i64,
    is_closed: bool,
}

impl Default for Names {
    fn default() -> Names {
        Names {
            state: Mutex::default(),
            has_changed: Notify::new(),
            wake_ups: watch::Sender::new(()),
            last_chunk: Mutex::default(),
            listener_permits: Arc::new(Semaphore::new(LISTENERS_MAX)),
        }
    }
}

impl Names {
    /// Follows the store until `stop` resolves. Then all listeners get [`FeedItem::Closed`].
    pub(crate) async fn watch_store(
        self: Arc<Self>,
        client: Client,
        stop: impl Future<Output = ()> + Send,
    ) {
        let watch_loop = async {
            loop {
                if let Err(error) = self.watch_once(&client).await {
                    tracing::debug!(%error, "cannot watch the names; trying again");
                }
                sleep(RETRY_DELAY).await;
            }
        };

        tokio::select! {
            () = watch_loop => {}
            () = self.wake_after_changes() => {}
            () = stop => {}
        }
        self.update_state(|state| state.is_closed = true);
        self.wake_listeners();
    }

    /// Wakes the listeners at once after a quiet period, and otherwise once per [`WAKE_INTERVAL`].
    async fn wake_after_changes(&self) {
        loop {
            self.has_changed.notified().await;
            self.wake_listeners();
            sleep(WAKE_INTERVAL).await;
        }
    }

    fn wake_listeners(&self) {
        let mut state = self.lock_state();
        state.revisions_since_wake_up = 0;
        state.woken_revision = state.recent_batches.back().map_or(0, |last| last.revision);
        drop(state);
        self.wake_ups.send_replace(());
    }

    /// Watches the keys of blocked and registered names, until the watch ends or fails, or the
    /// store is replaced.
    async fn watch_once(&self, client: &Client) -> Result<(), Error> {
        let mut watch = client
            .watch(WatchCreateRequest {
                key: BLOCKED.into(),
                range_end: prefix_end(BY_NAME.as_bytes()),
                ..WatchCreateRequest::default()
            })
            .await?;
        // The watch then repeats the changes that this read has already seen, which does no harm.
        let blocked = read_blocked(client).await?;
        self.lock_state().blocked = blocked;
        self.reset_to_revision(watch.created_revision());
        let cluster_id = watch.header().cluster_id;

        while let Some(item) = watch.next().await {
            match item? {
                WatchItem::Events { events, .. } => self.apply_events(&events),
                WatchItem::Resumed { .. } => {
                    if is_store_replaced(client, &watch, cluster_id).await {
                        tracing::info!("the store was restored or replaced; open pages reload");
                        break;
                    }
                    self.update_state(|state| state.connection.resumptions += 1);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Drops the recent names, because a new watch delivers only those after this revision.
    pub(crate) fn reset_to_revision(&self, revision: i64) {
        self.update_state(|state| {
            state.reset(revision);
            state.connection.watches += 1;
        });
    }

    /// The current connection to the store, or the last one.
    pub(crate) fn connection(&self) -> FeedConnection {
        self.lock_state().connection
    }

    /// Adds events. They must contain whole revisions, in order.
    pub(crate) fn apply_events(&self, events: &[Event]) {
        self.update_state(|state| {
            for event in events {
                let Some(kv) = &event.kv else { continue };
                if kv.key.starts_with(BLOCKED.as_bytes()) {
                    let key = primary_key_of_block(&kv.key);
                    match event.r#type() {
                        EventType::Put => state.blocked.insert(key),
                        EventType::Delete => state.blocked.remove(&key),
                    };
                }
                // Skip the remaining events of a revision that caused a reset. Listeners see those
                // changes when they reload the list of names.
                if state
                    .start_revision
                    .is_some_and(|start_revision| start_revision >= kv.mod_revision)
                {
                    continue;
                }

                let is_new_key = event.r#type() == EventType::Put && kv.version == 1;
                // Decoding fails for a block, and for a value that is not the entry of its key.
                match StoredEntry::from_primary_kv(kv) {
                    Some(stored) if is_new_key && !state.blocked.contains(&kv.key) => {
                        state.add(kv.mod_revision, stored.entry);
                    }
                    _ => state.reset(kv.mod_revision),
                }
            }
        });

        if self.lock_state().revisions_since_wake_up >= WAKE_REVISIONS {
            self.wake_listeners();
        }
    }

    fn update_state(&self, change: impl FnOnce(&mut FeedState)) {
        change(&mut self.lock_state());
        self.has_changed.notify_one();
    }

    fn lock_state(&self) -> MutexGuard<'_, FeedState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the names that follow a revision.
    fn next_item_after(&self, after: i64) -> FeedItem {
        let state = self.lock_state();
        match state.start_revision {
            _ if state.is_closed => FeedItem::Closed,
            None => FeedItem::Pending,
            Some(start_revision) if after < start_revision => FeedItem::Missed,
            Some(_) => {
                let index = state
                    .recent_batches
                    .partition_point(|batch| batch.revision <= after);
                match state.recent_batches.get(index) {
                    Some(batch) => FeedItem::Batch(Arc::clone(batch)),
                    None => FeedItem::Pending,
                }
            }
        }
    }

    /// Like [`Names::next_item_after`], but a batch is pending until a wake-up has covered it.
    pub(crate) fn next_due_item_after(&self, after: i64) -> FeedItem {
        match self.next_item_after(after) {
            FeedItem::Batch(batch) if batch.revision > self.lock_state().woken_revision => {
                FeedItem::Pending
            }
            item => item,
        }
    }

    /// Signals that the result of [`Names::next_due_item_after`] may have changed. Subscribe before
    /// calling that.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.wake_ups.subscribe()
    }

    /// Reserves a slot for a listener. `None` if there are too many.
    pub(crate) fn try_reserve_listener(&self) -> Option<OwnedSemaphorePermit> {
        self.listener_permits.clone().try_acquire_owned().ok()
    }
}

/// The primary keys of all blocked names.
async fn read_blocked(client: &Client) -> Result<HashSet<Bytes>, Error> {
    let mut blocked = HashSet::new();
    let mut pages = RangePages::new(client, BLOCKED.as_bytes(), LATEST_REVISION);
    while let Some(page) = pages.next().await? {
        blocked.extend(page.kvs.iter().map(|kv| primary_key_of_block(&kv.key)));
    }
    Ok(blocked)
}

/// Whether a watch has resumed on another cluster than the one with `cluster_id`, or on one that
/// has lost revisions.
async fn is_store_replaced(client: &Client, watch: &Watch, cluster_id: u64) -> bool {
    let header = watch.header();
    let last_revision = watch.next_revision() - 1;
    if header.cluster_id != cluster_id {
        return true;
    }
    if header.revision >= last_revision {
        return false;
    }

    // The node may only be lagging, which a linearizable read rules out.
    let registry = Registry::new(client.clone());
    loop {
        match read_version(&registry).await {
            Ok(version) => return version.revision() < last_revision,
            Err(error) if error.is_outage() => sleep(RETRY_DELAY).await,
            // A new watch is safe in any case.
            Err(_) => return true,
        }
    }
}

impl FeedState {
    /// Makes the listeners that have not seen this revision read the list again.
    fn reset(&mut self, revision: i64) {
        self.start_revision = Some(revision);
        self.recent_batches.clear();
    }

    /// Appends a new name. Listeners read the list again instead if its revision has more than
    /// `BATCH_NAMES_MAX` names.
    fn add(&mut self, revision: i64, entry: Entry) {
        match self.recent_batches.back_mut() {
            Some(last) if last.revision == revision => Arc::make_mut(last).entries.push(entry),
            last => {
                assert!(
                    last.is_none_or(|last| last.revision < revision),
                    "a watch returns revisions in order"
                );
                self.revisions_since_wake_up += 1;
                self.recent_batches.push_back(Arc::new(NameBatch {
                    revision,
                    entries: vec![entry],
                    event: OnceLock::new(),
                }));
            }
        }

        if self
            .recent_batches
            .back()
            .is_some_and(|last| last.entries.len() > BATCH_NAMES_MAX)
        {
            self.reset(revision);
        }

        if self.recent_batches.len() > RECENT_REVISIONS_MAX
            && let Some(oldest) = self.recent_batches.pop_front()
        {
            self.start_revision = Some(oldest.revision);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;
    use kv_names::{Name, name_key};
    use kv_proto::mvccpb::KeyValue;
    use proptest::prelude::*;
    use tokio::time::Instant;

    fn put_event(revision: i64, name: &str) -> Event {
        let name = Name::parse(name).expect("a name");
        let (host, id) = ("web", 1);
        let stored = StoredEntry::new(&name, Timestamp::UNIX_EPOCH, host, id);
        let kv = KeyValue {
            key: name_key(name.display_name()).into(),
            value: stored.encode().into(),
            version: 1,
            mod_revision: revision,
            ..KeyValue::default()
        };
        Event {
            r#type: EventType::Put.into(),
            kv: Some(kv),
            prev_kv: None,
        }
    }

    /// Returns the revision and name of each entry after a revision, and the first item that is not
    /// a batch.
    fn read_all(names: &Names, mut after: i64) -> (Vec<(i64, String)>, FeedItem) {
        let mut delivered = Vec::new();
        loop {
            match names.next_item_after(after) {
                FeedItem::Batch(batch) => {
                    after = batch.revision;
                    delivered.extend(
                        batch
                            .entries
                            .iter()
                            .map(|entry| (after, entry.name.clone())),
                    );
                }
                end => return (delivered, end),
            }
        }
    }

    #[test]
    fn listener_receives_the_names_after_its_revision() {
        let names = Names::default();
        assert_eq!(names.next_item_after(7), FeedItem::Pending, "not known yet");

        names.reset_to_revision(10);
        assert_eq!(names.next_item_after(9), FeedItem::Missed);
        assert_eq!(names.next_item_after(10), FeedItem::Pending);

        names.apply_events(&[
            put_event(12, "Ada"),
            put_event(12, "Grace"),
            put_event(15, "Barbara"),
        ]);
        let all = [(12, "Ada"), (12, "Grace"), (15, "Barbara")]
            .map(|(revision, name)| (revision, name.to_owned()));
        assert_eq!(read_all(&names, 10), (all.to_vec(), FeedItem::Pending));
        assert_eq!(read_all(&names, 12), (all[2..].to_vec(), FeedItem::Pending));

        // The listener has seen a later revision on another instance.
        assert_eq!(names.next_item_after(99), FeedItem::Pending);

        names.reset_to_revision(20);
        assert_eq!(
            names.next_item_after(15),
            FeedItem::Missed,
            "history was lost"
        );

        names.update_state(|state| state.is_closed = true);
        assert_eq!(names.next_item_after(20), FeedItem::Closed);
    }

    #[test]
    fn after_other_changes_a_listener_reads_the_list_again() {
        let modified_put = |change: fn(&mut KeyValue)| {
            let mut event = put_event(2, "Ada");
            change(event.kv.as_mut().unwrap());
            vec![event]
        };
        let deleted = Event {
            r#type: EventType::Delete.into(),
            ..put_event(2, "Ada")
        };

        // A value that is not an entry, an entry under the wrong key, an overwritten key, a
        // deletion, and too many names in one revision.
        for events in [
            modified_put(|kv| kv.value = "nonsense".into()),
            modified_put(|kv| kv.key = name_key("a copy").into()),
            modified_put(|kv| kv.version = 2),
            vec![put_event(2, "Alan"), deleted, put_event(2, "Barbara")],
            (0..2 * BATCH_NAMES_MAX)
                .map(|n| put_event(2, &format!("n{n}")))
                .collect(),
        ] {
            let names = Names::default();
            names.reset_to_revision(1);
            names.apply_events(&events);
            names.apply_events(&[put_event(3, "Grace")]);

            assert_eq!(names.next_item_after(1), FeedItem::Missed);
            assert_eq!(
                read_all(&names, 2),
                (vec![(3, "Grace".to_owned())], FeedItem::Pending)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn names_in_quick_succession_share_a_wake_up() {
        let names = Arc::new(Names::default());
        let mut wake_ups = names.subscribe();
        let waker = Arc::clone(&names);
        tokio::spawn(async move { waker.wake_after_changes().await });
        let started = Instant::now();

        names.reset_to_revision(0);
        wake_ups.changed().await.unwrap();
        assert_eq!(started.elapsed(), Duration::ZERO);

        names.apply_events(&[put_event(1, "Ada")]);
        names.apply_events(&[put_event(2, "Grace")]);
        wake_ups.changed().await.unwrap();
        assert_eq!(started.elapsed(), WAKE_INTERVAL);

        sleep(10 * WAKE_INTERVAL).await;
        assert!(!wake_ups.has_changed().unwrap());
    }

    #[test]
    fn names_are_due_only_after_a_wake_up() {
        let names = Names::default();
        names.reset_to_revision(0);
        names.apply_events(&[put_event(1, "Ada")]);
        names.wake_listeners();
        names.apply_events(&[put_event(2, "Grace")]);
        assert!(matches!(names.next_due_item_after(0), FeedItem::Batch(_)));
        assert_eq!(names.next_due_item_after(1), FeedItem::Pending);

        names.wake_listeners();
        assert!(matches!(names.next_due_item_after(1), FeedItem::Batch(_)));
    }

    #[test]
    fn a_burst_wakes_listeners_before_they_miss_names() {
        let names = Names::default();
        names.reset_to_revision(0);
        let mut wake_ups = names.subscribe();
        let last_revision = 4 * RECENT_REVISIONS_MAX as i64;

        let mut last_seen = 0;
        for revision in 1..=last_revision {
            names.apply_events(&[put_event(revision, &format!("n{revision}"))]);
            if wake_ups.has_changed().unwrap() {
                wake_ups.mark_unchanged();
                let (delivered, end) = read_all(&names, last_seen);
                assert_eq!((delivered.len(), end), (WAKE_REVISIONS, FeedItem::Pending));
                last_seen = revision;
            }
        }
        assert_eq!(last_seen, last_revision);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// A listener gets every name exactly once or learns that it has missed some, no matter
        /// when it asks.
        #[test]
        fn every_name_is_delivered_exactly_once(steps in prop::collection::vec((1_i64..3, 0_u8..4), 1..2000)) {
            let names = Names::default();
            names.reset_to_revision(0);
            let mut revision = 0;
            let mut received = Vec::new();
            let mut written = Vec::new();
            let mut last_seen = 0;

            for (increment, poll_choice) in steps {
                revision += increment;
                names.apply_events(&[put_event(revision, &format!("n{revision}"))]);
                written.push(revision);
                // The listener asks after a quarter of the steps.
                if poll_choice == 0 {
                    match read_all(&names, last_seen) {
                        (delivered, FeedItem::Pending) => received.extend(delivered.into_iter().map(|(revision, _)| revision)),
                        // A listener misses names only if it is too far behind. It then gets them
                        // from the list.
                        (delivered, end) => {
                            prop_assert!(delivered.is_empty() && end == FeedItem::Missed);
                            let missed = written.iter().filter(|revision| **revision > last_seen);
                            prop_assert!(missed.clone().count() > RECENT_REVISIONS_MAX);
                            received.extend(missed);
                        }
                    }
                    last_seen = revision;
                }
            }

            written.retain(|revision| *revision <= last_seen);
            prop_assert_eq!(received, written);
        }
    }
}
