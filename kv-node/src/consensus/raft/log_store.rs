//! openraft's log storage on top of [`kv_wal::Wal`].
//!
//! Votes, appends, truncations and purges go through the single queue of the write-ahead log, so
//! they reach the disk in the order in which openraft issued them. `append` returns before the
//! flush; the log's thread calls the callback after it.
//!
//! A restarted node applies only what the next leader reports as committed. The committed index is
//! still stored, without a separate sync, so that the node refuses a leader that lacks those
//! entries.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use futures::Stream;
use kv_wal::Wal;
use openraft::{
    EntryPayload, OptionalSend, RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::{log_protocols::LogProtocols, term_history::TermHistory};
use crate::{
    format::{
        self,
        entry::{from_wal, log_id, position, required_protocol, to_commit_mark, to_wal},
        types::{Entry, LogId, TypeConfig, Vote},
    },
    telemetry::instruments::{Instruments, Stage},
};

/// Maximum size of the entries that are read from the log at a time, in bytes.
const READ_BYTES_MAX: usize = 4 << 20;
/// Maximum size of one read for a follower that is more than one request behind, in bytes. Small,
/// because the thread that reads and sends the entries also serves clients.
const CATCH_UP_BYTES_MAX: usize = 256 << 10;
/// Maximum number of entries in a request to a follower.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 1024;

/// How far a log reaches.
#[derive(Clone, Copy, Default)]
pub(crate) struct LogExtent {
    /// The index of the last entry that has been appended.
    pub(crate) appended: u64,
    /// The index of the last entry that this node knows to be committed.
    pub(crate) committed: u64,
    /// Entries up to this index must be purged to free space, even if a follower still needs them.
    pub(crate) forced_purge_index: u64,
    /// The index of the last entry that the store had applied when the node started. Entries up to
    /// it are committed, even if `committed` is still lower.
    pub(crate) applied_at_start: u64,
    /// Some entries up to this index cannot be read, from the disk or by a member's release, so
    /// `node::maintenance::unreadable_log` purges them.
    pub(crate) unreadable_upto: Option<u64>,
    /// The versions of the protocol that the entries need.
    pub(crate) protocols: LogProtocols,
}

/// The log of one node. Clones share it.
#[derive(Clone)]
pub struct LogStore {
    wal: Wal,
    instruments: Instruments,
    /// Receives how far the log reaches.
    extent: Arc<watch::Sender<LogExtent>>,
    /// The terms of this log, with which a leader's log must agree for this node to follow it.
    history: TermHistory,
    /// The last committed entry, until the next append stores it as the log's commit mark (its
    /// record of the committed index). The log writes a mark only with its next batch, so a mark
    /// that was queued alone would stay in the queue and look like a stalled disk.
    unsaved_commit: Option<LogId>,
    /// The entries that change the membership, by index, from when they are appended until they are
    /// to be applied.
    membership_changes: Arc<Mutex<BTreeMap<u64, Entry>>>,
}

impl LogStore {
    /// Adapts an open log.
    pub fn new(wal: Wal) -> LogStore {
        LogStore::with_observers(
            wal,
            Instruments::default(),
            Arc::default(),
            TermHistory::default(),
        )
    }

    /// Adapts an open log. `instruments` receives the times at which entries are appended and
    /// synced, `extent` how far the log reaches, and `history` its terms.
    pub(crate) fn with_observers(
        wal: Wal,
        instruments: Instruments,
        extent: Arc<watch::Sender<LogExtent>>,
        history: TermHistory,
    ) -> LogStore {
        let last_index = wal.last().map_or(0, |last| last.index);
        extent.send_modify(|extent| extent.protocols.unknown_upto = last_index);

        LogStore {
            wal,
            instruments,
            extent,
            history,
            unsaved_commit: None,
            membership_changes: Arc::default(),
        }
    }

    /// Reads the entries of `range` that are in the log: up to `max_bytes`, but at least one entry.
    fn read(&self, range: std::ops::Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        self.wal
            .read(range, max_bytes)?
            .into_iter()
            .map(from_wal)
            .collect()
    }

    /// Requests a purge of entries that cannot be read for a follower. Returns the error if they
    /// may not be committed: no snapshot can replace them, so another member must lead.
    fn request_purge_of_unreadable(
        &self,
        range: std::ops::Range<u64>,
        error: io::Error,
    ) -> io::Result<()> {
        let extent = *self.extent.borrow();
        let committed = extent.committed.max(extent.applied_at_start);
        if range.start > committed {
            return Err(error);
        }

        // Skip the request and its log message if an earlier one covers the start of the range.
        if extent.unreadable_upto < Some(range.start) {
            tracing::error!(%error, "sending a snapshot instead of log entries that cannot be read: check the disk");
            let upto = Some(committed.min(range.end - 1));
            self.extent
                .send_modify(|extent| extent.unreadable_upto = extent.unreadable_upto.max(upto));
        }
        Ok(())
    }

    /// Reads all entries of `range`.
    fn read_all(&self, range: std::ops::Range<u64>) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut next = range.start;
        while next < range.end {
            let batch = self.read(next..range.end, READ_BYTES_MAX)?;
            let Some(last) = batch.last() else { break };
            next = last.log_id.index + 1;
            entries.extend(batch);
        }
        Ok(entries)
    }
}

/// The half-open form of a range of indexes.
fn to_half_open(range: &impl RangeBounds<u64>) -> std::ops::Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(&index) => index,
        Bound::Excluded(&index) => index + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&index) => index + 1,
        Bound::Excluded(&index) => index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

/// Calls `start` to queue an operation of the log, and waits until the operation reports through
/// the given callback that it is durable.
///
/// # Errors
/// When the log has failed or stopped.
pub(crate) async fn wait_until_durable(
    start: impl FnOnce(Box<dyn FnOnce(io::Result<()>) + Send>),
) -> io::Result<()> {
    let (sender, receiver) = oneshot::channel();
    start(Box::new(move |result| {
        // The receiver is gone only when the node is stopping.
        let _ = sender.send(result);
    }));
    receiver
        .await
        .map_err(|_| io::Error::other("the write-ahead log has stopped"))?
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.read_all(to_half_open(&range))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let lag_entries = self
            .wal
            .last()
            .map_or(0, |last| last.index.saturating_sub(start));
        let max_bytes = if lag_entries > APPEND_ENTRIES_MAX {
            CATCH_UP_BYTES_MAX
        } else {
            READ_BYTES_MAX
        };

        let entries = match self.read(start..end, max_bytes) {
            Ok(entries) => entries,
            Err(error) => {
                return self
                    .request_purge_of_unreadable(start..end, error)
                    .map(|()| Vec::new());
            }
        };

        // Return nothing if the first entries have just been purged. openraft would send the rest,
        // and the follower's log refuses a gap, which ends its process.
        let is_contiguous = entries
            .first()
            .is_none_or(|first| first.log_id.index == start);
        Ok(if is_contiguous { entries } else { Vec::new() })
    }

    /// Returns blank entries with the right IDs. openraft calls this only for the state machine,
    /// and first collects the whole stream, which can be a backlog of any size. So the state
    /// machine reads the payloads itself, one batch at a time.
    ///
    /// Membership changes that were appended since the node started keep their payload, because
    /// openraft copies it into the response to their proposer.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let range = to_half_open(&range);
        let first_unpurged = self.wal.purged().map_or(0, |purged| purged.index + 1);
        let end = self.wal.last().map_or(0, |last| last.index + 1);

        // Take out the membership changes before the end of the range, and keep the later ones.
        let mut changes = self.membership_changes.lock();
        let later = changes.split_off(&range.end);
        let mut changes_to_apply = std::mem::replace(&mut *changes, later);
        drop(changes);

        let indexes = range.start..range.end.min(end);
        futures::stream::iter(indexes.map(move |index| {
            let logged_position = self.wal.position(index).filter(|_| index >= first_unpurged);
            let Some(logged_position) = logged_position else {
                return Err(io::Error::other(format!(
                    "the log entry {index} is purged, but not applied"
                )));
            };
            let log_id = log_id(logged_position);

            // A change may have been truncated, and replaced by another entry.
            let change = changes_to_apply
                .remove(&log_id.index)
                .filter(|entry| entry.log_id == log_id);
            let payload = change.map_or(EntryPayload::Blank, |entry| entry.payload);
            Ok(Entry { log_id, payload })
        }))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self
            .wal
            .vote()
            .map(|bytes| format::decode(&bytes))
            .transpose()?)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: self.wal.purged().map(log_id),
            last_log_id: self.wal.last().map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.history.record_vote(vote);
        let vote = format::encode(vote)?;
        wait_until_durable(|done| self.wal.save_vote(vote, done)).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut entries = entries
            .into_iter()
            .inspect(|entry| {
                if matches!(entry.payload, EntryPayload::Membership(_)) {
                    self.membership_changes
                        .lock()
                        .insert(entry.log_id.index, entry.clone());
                }
            })
            .map(|entry| to_wal(&entry))
            .collect::<io::Result<Vec<_>>>()?;
        // This can also add the random ID of a new term to that term's first entry.
        self.history.record_appended(&mut entries);

        if let Some(committed) = self.unsaved_commit.take() {
            // If the log refuses to save this commit position, it keeps an older one, whose entries
            // are still committed. If the log has failed, the append below reports the error.
            let _ = self
                .wal
                .save_committed(to_commit_mark(position(&committed)));
        }

        test_only_bug!("flushed-early" => return append_with_early_ack(&self.wal, entries, callback));
        let last_index = entries.last().map_or(0, |entry| entry.position.index);
        let mut protocols = LogProtocols::default();
        for entry in &entries {
            protocols.record(entry.position.index, required_protocol(entry));
        }

        self.instruments.record_stage(Stage::Appended, last_index);
        let instruments = self.instruments.clone();
        self.wal.append(entries, move |result| {
            instruments.record_stage(Stage::Synced, last_index);
            callback.io_completed(result);
        });
        self.extent.send_modify(|extent| {
            extent.appended = last_index;
            extent.protocols.merge(&protocols);
        });
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(committed) = &committed {
            self.history.record_committed(committed.index);
        }
        self.unsaved_commit = committed;

        let committed = committed.map_or(0, |id| id.index);
        self.extent
            .send_modify(|extent| extent.committed = committed);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let last = last_log_id.map(|id| id.index);
        self.history
            .record_truncation(last_log_id.as_ref().map(position))?;
        self.extent
            .send_modify(|extent| extent.protocols.truncate_after(last.unwrap_or(0)));
        wait_until_durable(|done| self.wal.truncate_after(last, done)).await
    }

    /// Does not wait for the disk: after a power failure, the log may still contain purged entries,
    /// which is harmless. If the log has failed, the next append returns the error.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        // A snapshot replaces entries that were never in this log.
        if self.wal.last().is_none_or(|last| last.index < log_id.index) {
            self.extent
                .send_modify(|extent| extent.protocols.unknown_upto = log_id.index);
        }

        self.wal.purge(position(&log_id), |_| {});
        Ok(())
    }
}

/// A deliberate bug that the simulation must detect: reports entries as flushed before they are.
#[cfg(feature = "planted")]
fn append_with_early_ack(
    wal: &Wal,
    entries: Vec<kv_wal::Entry>,
    callback: IOFlushed<TypeConfig>,
) -> io::Result<()> {
    wal.append(entries, |_| {});
    callback.io_completed(Ok(()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use kv_wal::{Options, Position, sim::SimDisk};

    use super::*;

    #[tokio::test]
    async fn applying_a_range_that_is_entirely_purged_fails() {
        let (wal, _) = Wal::open(Arc::new(SimDisk::new()), Options::default()).unwrap();
        let entries = (1..=3).map(|index| kv_wal::Entry {
            position: Position::new(1, index),
            payload: "command".into(),
        });
        wal.append(entries.collect(), |_| {});
        wal.purge(Position::new(1, 2), |_| {});
        let mut log = LogStore::new(wal);

        for (range, expected) in [(1..3, &[false, false][..]), (3..4, &[true])] {
            let results = log.entries_stream(range).await.map(|entry| entry.is_ok());
            assert_eq!(results.collect::<Vec<_>>().await, expected);
        }
    }
}
