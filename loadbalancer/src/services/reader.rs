//! Reads announcements from the store, and distinguishes those that were deleted on purpose from
//! those that the store has lost.
//!
//! The list is read from one node and then watched there. After any interruption it is read again,
//! because the store may have been restored meanwhile. These reads are linearizable. Serializable
//! reads, which need no quorum, are used only until a linearizable one succeeds, so a lagging node
//! never undoes a change.
//!
//! Announcements that a restore has lost, or that have expired and cannot be written again, are
//! retained until the store has accepted writes for [`RETENTION_GRACE`]. Until then, health checks
//! alone decide whether their instances get requests.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kv_client::internals::client_without_credentials;
use kv_client::{Client, Error, Watch, WatchItem};
use kv_proto::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use kv_proto::mvccpb::{KeyValue, event::EventType};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};

use super::expired;
use super::list::{ListUpdate, prefix_range_request};
use super::source::{AnnouncementSources, SourceNode};

/// Time that instances have to announce themselves again, once the store accepts writes.
const RETENTION_GRACE: Duration = Duration::from_secs(30);
/// Pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Pause while no node is known, or before another one is used. Requests may be waiting for the
/// list.
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a starting balancer waits for a usable node before it reads from the others.
const QUORUM_WAIT: Duration = Duration::from_millis(200);
/// Interval at which alarms are checked while announcements are retained.
const ALARM_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Store(#[from] Error),
    #[error("the node belongs to another cluster")]
    OtherCluster,
}

/// The state of the store that the list reflects.
#[derive(Clone, Copy)]
struct ListPosition {
    cluster_id: u64,
    revision: i64,
    is_linearizable: bool,
}

pub(super) struct AnnouncementReader {
    sources: AnnouncementSources,
    prefix: String,
    updates: mpsc::Sender<ListUpdate>,
    /// `None` until the first list has been sent.
    position: Mutex<Option<ListPosition>>,
    /// Whether the list may contain announcements that the store lacks.
    is_retaining: AtomicBool,
    /// Whether a failure has been logged since the list was last read.
    has_warned: AtomicBool,
}

impl AnnouncementReader {
    pub(super) fn new(
        sources: AnnouncementSources,
        prefix: String,
        updates: mpsc::Sender<ListUpdate>,
    ) -> AnnouncementReader {
        AnnouncementReader {
            sources,
            prefix,
            updates,
            position: Mutex::default(),
            is_retaining: AtomicBool::default(),
            has_warned: AtomicBool::default(),
        }
    }

    /// Sends updates until it is dropped.
    pub(super) async fn run(self) {
        tokio::join!(self.follow_any_node(), self.poll_until_linearizable_list());
    }

    /// Reads and watches one node at a time, and moves to the next when that fails or a healthier
    /// one is available. Never returns.
    async fn follow_any_node(&self) {
        let mut attempt = 0;
        loop {
            let candidates = self.sources.candidates();
            if !candidates.is_empty() {
                let source = &candidates[attempt % candidates.len()];
                attempt += 1;
                tokio::select! {
                    () = self.follow_with_backoff(&source.client) => {}
                    () = self.sources.wait_until_should_switch_from(source) => {}
                }
            }
            sleep(NODE_POLL_INTERVAL).await;
        }
    }

    async fn follow_with_backoff(&self, client: &Client) {
        let started = Instant::now();
        if let Err(error) = self.read_and_watch(client).await
            && !self.has_warned.swap(true, Relaxed)
        {
            tracing::warn!(prefix = self.prefix, %error, "cannot read the list of instances; keeping the last one");
        }
        tokio::time::sleep_until(started + RETRY_INTERVAL).await;
    }

    /// Reads the list and follows it, until the watch is interrupted.
    async fn read_and_watch(&self, client: &Client) -> Result<(), ReadError> {
        let range = prefix_range_request(&self.prefix);
        let list = client.range(range.clone()).await?;
        let header = list.header.unwrap_or_default();

        let request = WatchCreateRequest {
            key: range.key,
            range_end: range.range_end,
            start_revision: header.revision + 1,
            ..WatchCreateRequest::default()
        };
        let watch = client.watch(request).await?;
        if self.sources.is_foreign_cluster(header.cluster_id)
            || watch.header().cluster_id != header.cluster_id
        {
            return Err(ReadError::OtherCluster);
        }

        self.has_warned.store(false, Relaxed);
        let is_linearizable = true;
        self.send_list(client, list, is_linearizable).await;

        let deletion_signal = Notify::new();
        tokio::select! {
            result = self.send_events(watch, &deletion_signal) => Ok(result?),
            () = self.manage_retention(client, &deletion_signal) => Ok(()),
        }
    }

    /// Passes on the events of the watch, and notifies `deletion_signal` of deletions. Any other
    /// item, such as an interruption, ends it, so that the list is read again.
    async fn send_events(&self, mut watch: Watch, deletion_signal: &Notify) -> Result<(), Error> {
        while let Some(WatchItem::Events { events, revision }) = watch.next().await.transpose()? {
            if let Some(position) = &mut *self.position.lock() {
                position.revision = revision;
            }

            let has_deletion = events
                .iter()
                .any(|event| event.r#type() == EventType::Delete);
            self.send(ListUpdate::Events(events)).await;
            if has_deletion {
                deletion_signal.notify_one();
            }
        }
        Ok(())
    }

    /// Retains what expires during an alarm, and ends the retention after [`RETENTION_GRACE`].
    /// Never returns. It runs beside the watch, so that its requests never delay an event.
    async fn manage_retention(&self, client: &Client, deletion_signal: &Notify) {
        let mut writable_since = Instant::now();
        // Whether keys may have expired since the history was last searched for them.
        let mut needs_history_search = true;

        loop {
            match expired::has_alarm(client).await {
                Ok(true) => {
                    writable_since = Instant::now();
                    if needs_history_search && self.try_retain_expired(client).await {
                        needs_history_search = false;
                    }
                }
                // The store is unavailable, so instances cannot announce themselves either.
                Err(error) if !error.is_refusal() => writable_since = Instant::now(),
                // A refusal, such as a missing permission, is permanent, so it counts as no alarm.
                Ok(false) | Err(_) => needs_history_search = false,
            }

            if self.is_retaining.load(Relaxed) && writable_since.elapsed() >= RETENTION_GRACE {
                self.send(ListUpdate::EndRetention).await;
                self.is_retaining.store(false, Relaxed);
            }

            tokio::select! {
                () = deletion_signal.notified() => needs_history_search = true,
                () = sleep(ALARM_INTERVAL), if needs_history_search || self.is_retaining.load(Relaxed) => {}
            }
        }
    }

    /// Finds the expired announcements and retains them. Returns false if that should be retried,
    /// which is pointless after a refusal such as a missing permission.
    async fn try_retain_expired(&self, client: &Client) -> bool {
        match self.find_expired(client).await {
            Ok(kvs) => {
                self.is_retaining.fetch_or(!kvs.is_empty(), Relaxed);
                self.send(ListUpdate::Expired(kvs)).await;
                true
            }
            Err(error) => error.is_refusal(),
        }
    }

    async fn find_expired(&self, client: &Client) -> Result<Vec<KeyValue>, Error> {
        let found = expired::find_expired_since_last_put(client, &self.prefix).await;
        found.inspect_err(
            |error| tracing::debug!(%error, "cannot search the history for expired announcements"),
        )
    }

    /// Polls all nodes with serializable reads and uses the newest list, until `follow_any_node`
    /// has sent a linearizable one.
    async fn poll_until_linearizable_list(&self) {
        sleep(QUORUM_WAIT).await;

        while self
            .position
            .lock()
            .is_none_or(|position| !position.is_linearizable)
        {
            let candidates = self.sources.candidates();
            // A usable node has a quorum, so `follow_any_node` will get a linearizable list.
            if candidates.is_empty() || self.sources.has_usable_node() {
                sleep(NODE_POLL_INTERVAL).await;
                continue;
            }

            let reads: FuturesUnordered<_> = candidates
                .iter()
                .map(|source| self.read_serializable(source))
                .collect();
            // Counting drives all reads to completion.
            reads.count().await;
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn read_serializable(&self, source: &SourceNode) {
        let request = RangeRequest {
            serializable: true,
            ..prefix_range_request(&self.prefix)
        };

        // A login would need a quorum.
        let client = client_without_credentials(&source.client);
        let is_linearizable = false;
        match client.range(request).await {
            Ok(list) => self.send_list(&client, list, is_linearizable).await,
            Err(error) => {
                tracing::debug!(%error, "cannot read the list of instances without a quorum")
            }
        }
    }

    /// Sends a complete list, unless the current one is newer or more reliable.
    async fn send_list(&self, client: &Client, list: RangeResponse, is_linearizable: bool) {
        let header = list.header.unwrap_or_default();
        let new = ListPosition {
            cluster_id: header.cluster_id,
            revision: header.revision,
            is_linearizable,
        };
        let current = *self.position.lock();
        if !new.should_replace(current, self.sources.cluster_id()) {
            return;
        }

        let mut expired = Vec::new();
        if new.needs_reset(current) {
            expired = self.find_expired(client).await.unwrap_or_default();
        }

        // Reserve room in the channel first. With no `await` between recording the position and
        // sending the list, the position always belongs to the last list that was sent.
        let Ok(permit) = self.updates.reserve().await else {
            return;
        };
        if let Some(update) = self.advance_position(new, list.kvs, expired) {
            permit.send(update);
        }
    }

    /// Records the position of a list, and returns the update to send for it. `None` if another
    /// node has supplied a newer or more reliable list meanwhile.
    fn advance_position(
        &self,
        new: ListPosition,
        kvs: Vec<KeyValue>,
        expired: Vec<KeyValue>,
    ) -> Option<ListUpdate> {
        let mut position = self.position.lock();
        if !new.should_replace(*position, self.sources.cluster_id()) {
            return None;
        }
        if !new.is_linearizable {
            tracing::info!(
                prefix = self.prefix,
                revision = new.revision,
                "no node is ready: using a list of instances that may be outdated"
            );
        }

        let old = position.replace(new);
        if new.needs_reset(old) {
            self.is_retaining.store(!expired.is_empty(), Relaxed);
            Some(ListUpdate::Reset { kvs, expired })
        } else if old.is_some_and(|old| new.is_restore_of(old)) {
            self.is_retaining.store(true, Relaxed);
            // Unlike `All`, `Restored` retains the missing instances that had a lease.
            Some(ListUpdate::Restored(kvs))
        } else {
            Some(ListUpdate::All(kvs))
        }
    }

    async fn send(&self, update: ListUpdate) {
        // The receiver ends only together with the reader.
        let _ = self.updates.send(update).await;
    }
}

impl ListPosition {
    /// Whether a list at this position should replace the known one. `served_cluster` is `None` if
    /// the balancer has not chosen a cluster.
    fn should_replace(self, current: Option<ListPosition>, served_cluster: Option<u64>) -> bool {
        if served_cluster.is_some_and(|id| id != self.cluster_id) {
            return false;
        }

        match current {
            None => true,
            // A linearizable list always wins, even with a lower revision, as after a restore.
            Some(current) if self.is_linearizable || current.is_linearizable => {
                self.is_linearizable
            }
            Some(current) if current.cluster_id == self.cluster_id => {
                self.revision > current.revision
            }
            // The revisions of two clusters cannot be compared. Switch only to the served one.
            Some(_) => served_cluster.is_some(),
        }
    }

    /// Whether the retained announcements must be rebuilt from the store's history, because the
    /// balancer has so far read only without a quorum. Such a list may have come from a lagging
    /// node, or from a node of another cluster, so nothing is carried over from it.
    fn needs_reset(self, old: Option<ListPosition>) -> bool {
        match old {
            Some(old) => !old.is_linearizable,
            None => !self.is_linearizable,
        }
    }

    fn is_restore_of(self, old: ListPosition) -> bool {
        self.cluster_id != old.cluster_id || self.revision < old.revision
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serializable(cluster_id: u64, revision: i64) -> ListPosition {
        ListPosition {
            cluster_id,
            revision,
            is_linearizable: false,
        }
    }

    fn linearizable(cluster_id: u64, revision: i64) -> ListPosition {
        ListPosition {
            cluster_id,
            revision,
            is_linearizable: true,
        }
    }

    #[test]
    fn a_list_is_never_replaced_by_a_stale_or_foreign_one() {
        // The last argument is the id of the cluster that the balancer serves, if it has chosen
        // one.
        assert!(serializable(1, 5).should_replace(None, None));
        assert!(serializable(1, 6).should_replace(Some(serializable(1, 5)), None));
        assert!(!serializable(1, 4).should_replace(Some(serializable(1, 5)), None));
        assert!(!serializable(1, 9).should_replace(Some(linearizable(1, 5)), Some(1)));
        assert!(linearizable(1, 2).should_replace(Some(serializable(1, 5)), Some(1)));

        // A list from another cluster is accepted only if that is the served one.
        assert!(!serializable(2, 9).should_replace(Some(serializable(1, 5)), None));
        assert!(!linearizable(2, 9).should_replace(None, Some(1)));
        assert!(serializable(2, 1).should_replace(Some(serializable(1, 5)), Some(2)));
    }

    #[test]
    fn a_restore_changes_the_cluster_or_lowers_the_revision() {
        assert!(linearizable(2, 9).is_restore_of(linearizable(1, 5)));
        assert!(linearizable(1, 4).is_restore_of(linearizable(1, 5)));
        assert!(!linearizable(1, 5).is_restore_of(linearizable(1, 5)));
    }
}
