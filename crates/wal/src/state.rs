//! The log as callers see it, and the queue of requests.
//!
//! A request updates the log and is queued under the same lock, so that both happen in the same
//! order. The writer takes batches from the front of the queue.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::cache::TailCache;
use crate::disk::DiskFile;
use crate::error::LogFailure;
use crate::index::{Durability, LogIndex};
use crate::types::{Callback, Location, Record};

/// Bytes that a record counts in the queue in addition to its payload.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// A request in the queue.
struct QueuedRequest {
    records: Vec<Record>,
    bytes: usize,
    /// `None` for a committed mark (a record of how far Raft has committed the log). No caller
    /// waits for such a mark, and it is written with the next request.
    callback: Option<Callback>,
}

/// Records that the writer makes durable with one sync.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) records: Vec<Record>,
    pub(crate) callbacks: Vec<Callback>,
    pub(crate) bytes: usize,
}

/// An entry of a batch, and where it was written.
pub(crate) struct WrittenEntry {
    pub(crate) index: u64,
    /// See [`SharedState::issue_ticket`].
    pub(crate) ticket: u64,
    pub(crate) location: Location,
}

/// Statistics that the writer updates.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counters {
    pub(crate) segments: usize,
    pub(crate) has_sealed_segments: bool,
    pub(crate) disk_bytes: u64,
    pub(crate) appended_entries: u64,
    pub(crate) batches: u64,
    pub(crate) syncs: u64,
    pub(crate) last_sync: Duration,
    /// Whether the disk is too full to allocate the next segment.
    pub(crate) lacks_space_for_next_segment: bool,
}

/// The log as callers see it.
pub(crate) struct SharedState {
    pub(crate) index: LogIndex,
    pub(crate) cache: TailCache,
    pub(crate) vote: Option<Bytes>,
    pub(crate) committed: Option<Bytes>,
    /// Open segments by number, for readers.
    pub(crate) files: BTreeMap<u32, Arc<dyn DiskFile>>,
    pub(crate) counters: Counters,
    pub(crate) is_closing: bool,
    /// Since when the writer has been waiting for disk space. `None` if it is not waiting.
    pub(crate) stalled_since: Option<Instant>,
    failure: Option<LogFailure>,
    queue: VecDeque<QueuedRequest>,
    queued_bytes: usize,
    /// Bytes made durable since the log was opened.
    pub(crate) written_bytes: u64,
    /// Number of queued requests with a callback.
    pending_callbacks: usize,
    last_ticket: u64,
}

impl SharedState {
    /// Creates the state, with an empty queue.
    pub(crate) fn new(index: LogIndex, cache: TailCache) -> SharedState {
        SharedState {
            index,
            cache,
            vote: None,
            committed: None,
            files: BTreeMap::new(),
            counters: Counters::default(),
            is_closing: false,
            stalled_since: None,
            failure: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
            written_bytes: 0,
            pending_callbacks: 0,
            last_ticket: 1,
        }
    }

    /// Bytes in the queue and in the batch being written.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Why the log no longer accepts writes.
    pub(crate) fn failure(&self) -> Option<&LogFailure> {
        self.failure.as_ref()
    }

    /// Makes the log reject all further writes. Only the first failure is kept.
    pub(crate) fn fail(&mut self, failure: LogFailure) {
        self.failure.get_or_insert(failure);
    }

    /// Checks whether a request with this many payload bytes can be accepted.
    pub(crate) fn check_can_enqueue(&self, bytes: usize, limit: usize) -> io::Result<()> {
        if let Some(failure) = &self.failure {
            return Err(failure.to_io_error());
        }
        if self.is_closing {
            return Err(closed_error());
        }
        if self.queued_bytes + bytes > limit {
            let text = format!(
                "the log's queue is full: {} of {limit} bytes are queued",
                self.queued_bytes
            );
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, text));
        }
        Ok(())
    }

    /// Returns a new serial number, which identifies an entry until it is on disk. The index alone
    /// would not do, because a truncation lets another entry reuse it.
    pub(crate) fn issue_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    /// Adds a request that has passed `check_can_enqueue`.
    pub(crate) fn enqueue(&mut self, records: Vec<Record>, callback: Option<Callback>) {
        let bytes = records.iter().map(queue_cost_bytes).sum();
        let is_committed_mark = callback.is_none();
        let ends_with_committed_mark = self
            .queue
            .back()
            .is_some_and(|back| back.callback.is_none());
        if is_committed_mark && ends_with_committed_mark {
            // A newer committed mark replaces one that is still queued.
            let replaced = self.queue.pop_back();
            self.queued_bytes -= replaced.map_or(0, |request| request.bytes);
        }

        if callback.is_some() {
            self.pending_callbacks += 1;
        }
        self.queued_bytes += bytes;
        self.queue.push_back(QueuedRequest {
            records,
            bytes,
            callback,
        });
    }

    /// Whether a caller is waiting for a queued request. A committed mark alone starts no batch.
    pub(crate) fn has_work(&self) -> bool {
        self.pending_callbacks > 0
    }

    /// Takes the next batch: whole requests until `limit` bytes are reached. A committed mark
    /// alone forms a batch only if `is_draining`, that is, while the log is being closed.
    pub(crate) fn take_batch(&mut self, limit: usize, is_draining: bool) -> Option<Batch> {
        let is_batch_due = self.has_work() || (is_draining && !self.queue.is_empty());
        if !is_batch_due {
            return None;
        }

        let mut batch = Batch::default();
        let mut committed = None;
        while batch.bytes < limit
            && let Some(request) = self.queue.pop_front()
        {
            if request.callback.is_some() {
                self.pending_callbacks -= 1;
            }
            batch.bytes += request.bytes;
            batch.callbacks.extend(request.callback);
            for record in request.records {
                match record {
                    // Only the newest mark counts. It is written last, after all entries that it
                    // may refer to.
                    Record::Committed(_) => committed = Some(record),
                    record => batch.records.push(record),
                }
            }
        }

        batch.records.extend(committed);
        Some(batch)
    }

    /// Removes the bytes of a batch that could not be written from the queue.
    pub(crate) fn discard_batch(&mut self, bytes: usize) {
        self.queued_bytes -= bytes;
        self.shrink_cache();
    }

    /// Records that a batch is durable: its entries can be read from disk, and its bytes have left
    /// the queue.
    pub(crate) fn mark_durable(&mut self, entries: &[WrittenEntry], bytes: usize) {
        for entry in entries {
            self.index
                .mark_durable(entry.index, entry.ticket, entry.location);
        }

        self.queued_bytes -= bytes;
        self.written_bytes += bytes as u64;
        self.shrink_cache();
    }

    /// Shrinks the cache to its limit. Only entries that are on disk may be evicted.
    pub(crate) fn shrink_cache(&mut self) {
        let index = &self.index;
        self.cache.evict(|entry_index| {
            matches!(index.durability(entry_index), Some(Durability::OnDisk(_)))
        });
    }

    /// Empties the queue and returns its callbacks in order.
    pub(crate) fn drain_callbacks(&mut self) -> Vec<Callback> {
        self.pending_callbacks = 0;
        let mut callbacks = Vec::new();
        for request in self.queue.drain(..) {
            self.queued_bytes -= request.bytes;
            callbacks.extend(request.callback);
        }
        callbacks
    }
}

/// The error of all requests after `close`.
pub(crate) fn closed_error() -> io::Error {
    io::Error::new(io::ErrorKind::NotConnected, "the log is closed")
}

fn queue_cost_bytes(record: &Record) -> usize {
    RECORD_OVERHEAD_BYTES
        + match record {
            Record::Entry { entry, .. } => entry.payload.len(),
            Record::Vote(bytes) | Record::Committed(bytes) => bytes.len(),
            Record::Truncate(_) | Record::Purge(_) => 0,
        }
}
