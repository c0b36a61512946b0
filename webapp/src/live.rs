//! Distributes newly registered names to open pages.
//!
//! Each instance has one watch on the store, regardless of the number of open pages, and keeps the
//! last [`RECENT_MAX`] revisions. A listener repeatedly asks for the names after the last revision
//! that it has seen. It gets every name once and in order, or learns that it has missed some
//! ([`Next::Missed`]) and must read the list again. There are no queues for listeners: a slow one
//! just asks later.
//!
//! Any other change to the names, such as a deletion, also makes listeners read the list again.
//! Only the store knows which name moves up to fill a page.

use crate::entry::{Entry, StoredEntry};
use crate::keys::{BY_NAME, prefix_end};
use kv_client::{Client, Error, WatchItem};
use kv_proto::etcdserverpb::WatchCreateRequest;
use kv_proto::mvccpb::{Event, event::EventType};
use std::collections::VecDeque;
use std::future::Future;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::sleep;

/// Number of revisions that are kept for slow and reconnecting listeners.
pub(crate) const RECENT_MAX: usize = 512;
/// Maximum number of names in one event. An `undo` can restore thousands in one revision.
const BATCH_MAX: usize = 20;
/// Maximum number of listeners. Further ones get status 503.
pub(crate) const LISTENERS_MAX: usize = 1024;
/// Pause before a watch that has ended or failed is started again.
const PAUSE: Duration = Duration::from_millis(500);

/// The names of one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Batch {
    /// The revision.
    pub revision: i64,
    /// At least one.
    pub entries: Vec<Entry>,
}

/// The names after a revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Next {
    /// No newer name has been registered yet.
    Nothing,
    /// The names of the next revision. There may be more.
    Batch(Arc<Batch>),
    /// Some changes are not available here.
    Missed,
    /// This instance is shutting down.
    End,
}

/// The names that the watch of this instance has returned.
pub struct Names {
    known: Mutex<Known>,
    changed: watch::Sender<u64>,
    listeners: Arc<Semaphore>,
}

/// All names after the revision `floor`, which is set once the watch has started.
#[derive(Default)]
struct Known {
    floor: Option<i64>,
    recent: VecDeque<Arc<Batch>>,
    ended: bool,
}

impl Default for Names {
    fn default() -> Names {
        Names {
            known: Mutex::default(),
            changed: watch::Sender::new(0),
            listeners: Arc::new(Semaphore::new(LISTENERS_MAX)),
        }
    }
}

impl Names {
    /// Follows the store until `stop` resolves. Then all listeners get [`Next::End`].
    pub(crate) async fn follow(
        self: Arc<Self>,
        client: Client,
        stop: impl Future<Output = ()> + Send,
    ) {
        let following = async {
            loop {
                if let Err(error) = self.follow_once(&client).await {
                    tracing::debug!(%error, "cannot watch the names; trying again");
                }
                sleep(PAUSE).await;
            }
        };
        tokio::select! { () = following => {}, () = stop => {} }
        self.change(|known| known.ended = true);
    }

    async fn follow_once(&self, client: &Client) -> Result<(), Error> {
        let mut watch = client
            .watch(WatchCreateRequest {
                key: BY_NAME.into(),
                range_end: prefix_end(BY_NAME).into(),
                ..WatchCreateRequest::default()
            })
            .await?;
        self.begin(watch.created_revision());
        while let Some(item) = watch.next().await {
            if let WatchItem::Events { events, .. } = item? {
                self.take(&events);
            }
        }
        Ok(())
    }

    /// Starts or restarts after a revision.
    pub(crate) fn begin(&self, revision: i64) {
        self.change(|known| known.restart(revision));
    }

    /// Adds events. They must contain whole revisions, in order.
    pub(crate) fn take(&self, events: &[Event]) {
        self.change(|known| {
            for event in events {
                let Some(kv) = &event.kv else { continue };
                if known.floor.is_some_and(|floor| floor >= kv.mod_revision) {
                    continue;
                }
                let is_new = event.r#type() == EventType::Put && kv.version == 1;
                match StoredEntry::of_own_key(kv) {
                    Some(stored) if is_new => known.add(kv.mod_revision, stored.entry),
                    _ => known.restart(kv.mod_revision),
                }
            }
        });
    }

    fn change(&self, change: impl FnOnce(&mut Known)) {
        change(&mut self.known.lock().unwrap_or_else(PoisonError::into_inner));
        self.changed.send_modify(|changes| *changes += 1);
    }

    /// Returns the names that follow a revision.
    pub(crate) fn next(&self, after: i64) -> Next {
        let known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        match known.floor {
            _ if known.ended => Next::End,
            None => Next::Nothing,
            Some(floor) if after < floor => Next::Missed,
            Some(_) => {
                let at = known
                    .recent
                    .partition_point(|batch| batch.revision <= after);
                known
                    .recent
                    .get(at)
                    .cloned()
                    .map_or(Next::Nothing, Next::Batch)
            }
        }
    }

    /// Signals that the result of [`Names::next`] may have changed. Subscribe before calling that.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Reserves a slot for a listener. `None` if there are too many.
    pub(crate) fn listen(&self) -> Option<OwnedSemaphorePermit> {
        self.listeners.clone().try_acquire_owned().ok()
    }
}

impl Known {
    /// Makes the listeners that have not seen this revision read the list again.
    fn restart(&mut self, revision: i64) {
        self.floor = Some(revision);
        self.recent.clear();
    }

    fn add(&mut self, revision: i64, entry: Entry) {
        match self.recent.back_mut() {
            Some(last) if last.revision == revision => Arc::make_mut(last).entries.push(entry),
            last => {
                assert!(
                    last.is_none_or(|last| last.revision < revision),
                    "a watch returns revisions in order"
                );
                let entries = vec![entry];
                self.recent.push_back(Arc::new(Batch { revision, entries }));
            }
        }
        if self
            .recent
            .back()
            .is_some_and(|last| last.entries.len() > BATCH_MAX)
        {
            self.restart(revision);
        }
        if self.recent.len() > RECENT_MAX
            && let Some(oldest) = self.recent.pop_front()
        {
            self.floor = Some(oldest.revision);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::name_key;
    use crate::name::Name;
    use chrono::DateTime;
    use kv_proto::mvccpb::KeyValue;
    use proptest::prelude::*;

    fn put(revision: i64, name: &str) -> Event {
        let name = Name::parse(name).expect("a name");
        let stored = StoredEntry::new(&name, DateTime::UNIX_EPOCH, "web", 1);
        let kv = KeyValue {
            key: name_key(name.shown()).into(),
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

    /// Reads everything after a revision: returns the revisions and names, and the final result.
    fn read_all(names: &Names, mut after: i64) -> (Vec<(i64, String)>, Next) {
        let mut delivered = Vec::new();
        loop {
            match names.next(after) {
                Next::Batch(batch) => {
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
    fn a_listener_hears_what_came_after() {
        let names = Names::default();
        assert_eq!(names.next(7), Next::Nothing, "not known yet");
        names.begin(10);
        assert_eq!(names.next(9), Next::Missed);
        assert_eq!(names.next(10), Next::Nothing);
        names.take(&[put(12, "Ada"), put(12, "Grace"), put(15, "Barbara")]);
        let all =
            [(12, "Ada"), (12, "Grace"), (15, "Barbara")].map(|(at, name)| (at, name.to_owned()));
        assert_eq!(read_all(&names, 10), (all.to_vec(), Next::Nothing));
        assert_eq!(read_all(&names, 12), (all[2..].to_vec(), Next::Nothing));
        // The listener has seen a later revision on another instance.
        assert_eq!(names.next(99), Next::Nothing);
        names.begin(20);
        assert_eq!(names.next(15), Next::Missed, "history was lost");
        names.change(|known| known.ended = true);
        assert_eq!(names.next(20), Next::End);
    }

    #[test]
    fn after_other_changes_a_listener_reads_the_list_again() {
        let changed = |change: fn(&mut KeyValue)| {
            let mut event = put(2, "Ada");
            change(event.kv.as_mut().unwrap());
            vec![event]
        };
        let deleted = Event {
            r#type: EventType::Delete.into(),
            ..put(2, "Ada")
        };
        for events in [
            changed(|kv| kv.value = "nonsense".into()),
            changed(|kv| kv.key = name_key("a copy").into()),
            changed(|kv| kv.version = 2),
            vec![put(2, "Alan"), deleted, put(2, "Barbara")],
            (0..2 * BATCH_MAX)
                .map(|n| put(2, &format!("n{n}")))
                .collect(),
        ] {
            let names = Names::default();
            names.begin(1);
            names.take(&events);
            names.take(&[put(3, "Grace")]);
            assert_eq!(names.next(1), Next::Missed);
            assert_eq!(
                read_all(&names, 2),
                (vec![(3, "Grace".to_owned())], Next::Nothing)
            );
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// A listener gets every name exactly once or learns that it has missed some, no matter
        /// when it asks.
        #[test]
        fn every_name_is_delivered_exactly_once(steps in prop::collection::vec((1_i64..3, 0_u8..4), 1..2000)) {
            let names = Names::default();
            names.begin(0);
            let mut revision = 0;
            let mut heard = Vec::new();
            let mut written = Vec::new();
            let mut after = 0;
            for (by, listens) in steps {
                revision += by;
                names.take(&[put(revision, &format!("n{revision}"))]);
                written.push(revision);
                if listens == 0 {
                    match read_all(&names, after) {
                        (delivered, Next::Nothing) => heard.extend(delivered.into_iter().map(|(revision, _)| revision)),
                        (delivered, end) => {
                            prop_assert!(delivered.is_empty() && end == Next::Missed);
                            let missed = written.iter().filter(|revision| **revision > after);
                            prop_assert!(missed.clone().count() > RECENT_MAX);
                            heard.extend(missed);
                        }
                    }
                    after = revision;
                }
            }
            written.retain(|revision| *revision <= after);
            prop_assert_eq!(heard, written);
        }
    }
}
