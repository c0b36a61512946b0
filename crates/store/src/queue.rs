//! Writes that are applied but not yet in the engine.
//!
//! The log is authoritative, so an entry counts as applied once the state and this queue have it.
//! The engine gets it a little later, in large batches, because each batch costs sled a write to
//! the disk, however small it is. Until then, reads find the records here. A single thread, see
//! `writer`, takes items from the front, in order.
//!
//! The thread that applies entries, the applier, waits while more than [`QUEUED_BYTES_MAX`] are
//! queued. If the disk is full then, or the engine has failed, it gets an error and nothing is
//! applied.
//!
//! The engine is the key-value storage on disk. Its meta record holds the last applied log entry
//! (`AppliedPoint`) and the revisions. The saved index is a copy of the key index that shortens a
//! start. An `Authorship` says who wrote a revision, and when.

use std::{
    collections::VecDeque,
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kv_core::{Authorship, Effects, MetadataChange, Record, Revision};
use parking_lot::{Condvar, Mutex, RwLock};

use crate::{AppliedPoint, error::StoreFault, job::WriterJob};

/// Bytes of records and metadata beyond which an applier waits for the engine.
const QUEUED_BYTES_MAX: u64 = 8 << 20;
/// How long the writer waits for more items before it writes those it has. Waiting longer would
/// wake sled's threads less often, but the larger batches then delay requests by as much.
const BATCH_DELAY: Duration = Duration::from_millis(30);
/// Number of writes and bytes that are written without waiting for more. They also limit the size
/// of a batch, unless a single item is larger, because sled answers no reads while it applies a
/// batch.
const BATCH_WRITES: usize = 1024;
const BATCH_BYTES: u64 = 1 << 20;

/// Records in order of revision, shared with the readers.
pub type Records = Arc<[(Revision, Record)]>;

/// Something that is written atomically.
#[derive(Debug, Clone)]
pub(crate) struct QueueItem {
    pub(crate) records: Records,
    pub(crate) metadata: Vec<MetadataChange>,
    /// The authors of the item's revisions, in order.
    pub(crate) authors: Vec<Authorship>,
    pub(crate) change: StoreChange,
    pub(crate) bytes: u64,
}

/// What an item changes besides records and metadata.
#[derive(Debug, Clone)]
pub(crate) enum StoreChange {
    /// Entries were applied. The fields describe the state after the last one.
    Applied {
        point: AppliedPoint,
        revision: i64,
        compacted: i64,
        history_complete_from: i64,
    },
    /// A part of the next saved index.
    IndexPart { part: u32, keys: Bytes },
    /// All parts of the next saved index have been queued.
    IndexSaved { last_revision: i64, part_count: u32 },
    /// The compacted records at the sorted `revisions` are to be removed. If
    /// `completed_revision` is set, they are the last ones of the compaction at that revision.
    /// The authors of revisions before `keep_authors_from` may be removed with them.
    Swept {
        revisions: Vec<Revision>,
        completed_revision: Option<i64>,
        keep_authors_from: i64,
    },
    /// Other work, which has a batch of its own.
    Job(WriterJob),
}

impl QueueItem {
    pub(crate) fn new(effects: Effects, change: StoreChange) -> QueueItem {
        let Effects { records, metadata } = effects;
        let records_bytes: u64 = records.iter().map(|(_, record)| record_bytes(record)).sum();
        let metadata_bytes: u64 = metadata.iter().map(metadata_change_bytes).sum();
        let index_bytes = match &change {
            StoreChange::IndexPart { keys, .. } => keys.len() as u64,
            _ => 0,
        };

        QueueItem {
            records: records.into(),
            metadata,
            authors: Vec::new(),
            change,
            bytes: records_bytes + metadata_bytes + index_bytes,
        }
    }

    /// Number of writes that it adds to a batch. A sweep counts as none, because it has its own
    /// batch.
    fn write_count(&self) -> usize {
        self.records.len() + self.metadata.len()
    }
}

fn metadata_change_bytes(change: &MetadataChange) -> u64 {
    let value_bytes = change.value.as_ref().map_or(0, Bytes::len);
    (change.key.len() + value_bytes + size_of::<MetadataChange>()) as u64
}

fn record_bytes(record: &Record) -> u64 {
    match record {
        Record::Put(kv) => (kv.key.len() + kv.value.len() + size_of::<Record>()) as u64,
        Record::Delete { key } => (key.len() + size_of::<Record>()) as u64,
    }
}

/// The queue between appliers and the writer.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    /// The records of all queued items that have any, oldest first. They are kept apart from
    /// `state`, so that readers do not contend for its mutex.
    queued_records: RwLock<VecDeque<Records>>,
    state: Mutex<QueueState>,
    /// Signals the writer.
    work_available: Condvar,
    /// Signals threads that wait for the writer.
    writer_progressed: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    items: VecDeque<Arc<QueueItem>>,
    queued_writes: usize,
    queued_bytes: u64,
    /// Total number of items pushed, and written.
    pushed_count: u64,
    written_count: u64,
    /// The highest `written_count` that a thread has waited for.
    awaited_count: u64,
    /// When the writer stops waiting for more items; `None` while the queue is empty.
    flush_deadline: Option<Instant>,
    is_closing: bool,
    /// Set while the disk is full.
    no_space_fault: Option<StoreFault>,
    /// Set once the writer has failed permanently.
    fatal_fault: Option<StoreFault>,
}

impl QueueState {
    fn has_full_batch(&self) -> bool {
        self.queued_writes >= BATCH_WRITES || self.queued_bytes >= BATCH_BYTES
    }
}

impl WriteQueue {
    /// Waits until there is space for another item.
    ///
    /// # Errors
    /// If both the queue and the disk are full, or the writer has failed.
    pub(crate) fn wait_for_capacity(&self) -> Result<(), StoreFault> {
        let mut state = self.state.lock();
        loop {
            if let Some(fault) = &state.fatal_fault {
                return Err(fault.clone());
            }
            if state.queued_bytes <= QUEUED_BYTES_MAX {
                return Ok(());
            }
            if let Some(fault) = &state.no_space_fault {
                return Err(fault.clone());
            }
            self.writer_progressed.wait(&mut state);
        }
    }

    /// Whether an applier may soon have to wait.
    pub(crate) fn is_half_full(&self) -> bool {
        self.state.lock().queued_bytes > QUEUED_BYTES_MAX / 2
    }

    /// Whether an applier would have to wait.
    pub(crate) fn is_full(&self) -> bool {
        self.state.lock().queued_bytes > QUEUED_BYTES_MAX
    }

    /// Adds an item. A caller that changes the store's in-memory state pushes while it holds that
    /// state's write lock, so that items are in the order of the changes.
    pub(crate) fn push(&self, item: QueueItem) {
        if !item.records.is_empty() {
            self.queued_records.write().push_back(item.records.clone());
        }

        let mut state = self.state.lock();
        let was_empty = state.items.is_empty();
        state.queued_writes += item.write_count();
        state.queued_bytes += item.bytes;
        state.pushed_count += 1;
        state.items.push_back(Arc::new(item));

        let now = Instant::now();
        let flush_deadline = *state.flush_deadline.get_or_insert(now + BATCH_DELAY);
        if state.has_full_batch() {
            state.flush_deadline = Some(now);
        }
        // Wakes the writer once for the first item, and once when it need not wait for more.
        let has_become_due = flush_deadline > now && state.flush_deadline == Some(now);
        if was_empty || has_become_due {
            self.work_available.notify_one();
        }
    }

    /// The record of a revision, if it is queued.
    pub(crate) fn find_record(&self, revision: Revision) -> Option<Record> {
        let queued_records = self.queued_records.read();
        // Only the last item that starts at or before the revision can contain it.
        let end = queued_records.partition_point(|records| {
            let (first_revision, _) = &records[0];
            *first_revision <= revision
        });
        let records = &queued_records[end.checked_sub(1)?];

        let position = records
            .binary_search_by_key(&revision, |(queued, _)| *queued)
            .ok()?;
        let (_, record) = &records[position];
        Some(record.clone())
    }

    /// The queued records from a revision on. The engine has all records before the first of them.
    pub(crate) fn records_from(&self, revision: Revision) -> Vec<Records> {
        let queued_records = self.queued_records.read();
        let first = queued_records
            .partition_point(|records| records.last().is_some_and(|(last, _)| *last < revision));
        queued_records.range(first..).cloned().collect()
    }

    /// Up to `limit` queued authors of these revisions. The engine has all authors before the first
    /// of them.
    pub(crate) fn authors(&self, revisions: &RangeInclusive<i64>, limit: usize) -> Vec<Authorship> {
        let state = self.state.lock();
        state
            .items
            .iter()
            .flat_map(|item| &item.authors)
            .filter(|authorship| revisions.contains(&authorship.revision))
            .take(limit)
            .cloned()
            .collect()
    }

    /// Total number of items pushed, for [`WriteQueue::wait_written`].
    pub(crate) fn pushed_count(&self) -> u64 {
        self.state.lock().pushed_count
    }

    /// Waits until the first `item_count` items are in the engine.
    ///
    /// # Errors
    /// If the disk is full, or the writer has failed.
    pub(crate) fn wait_written(&self, item_count: u64) -> Result<(), StoreFault> {
        let mut state = self.state.lock();
        if state.written_count < item_count {
            state.awaited_count = state.awaited_count.max(item_count);
            state.flush_deadline = Some(Instant::now());
            self.work_available.notify_one();
        }

        while state.written_count < item_count {
            if let Some(fault) = state.fatal_fault.as_ref().or(state.no_space_fault.as_ref()) {
                return Err(fault.clone());
            }
            self.writer_progressed.wait(&mut state);
        }
        Ok(())
    }

    /// Whether the first `item_count` items are in the engine.
    pub(crate) fn has_written(&self, item_count: u64) -> bool {
        self.state.lock().written_count >= item_count
    }

    /// Total number of items written to the engine, and whether more are queued.
    pub(crate) fn write_progress(&self) -> (u64, bool) {
        let state = self.state.lock();
        (state.written_count, !state.items.is_empty())
    }

    /// Why the writer is making no progress, if that is the case.
    pub(crate) fn fault(&self) -> Option<StoreFault> {
        let state = self.state.lock();
        state
            .fatal_fault
            .clone()
            .or_else(|| state.no_space_fault.clone())
    }

    /// Called by the writer. Waits for work, but not longer than `wait_deadline`, and returns the
    /// items of the next batch, if any. They stay queued until [`WriteQueue::complete_batch`].
    /// Returns `None` once the queue is closed and empty. Without a `wait_deadline`, it waits
    /// indefinitely.
    pub(crate) fn next_batch(&self, wait_deadline: Option<Instant>) -> Option<Vec<Arc<QueueItem>>> {
        let mut state = self.state.lock();
        loop {
            let now = Instant::now();
            match state.flush_deadline {
                Some(flush_deadline) if state.is_closing || flush_deadline <= now => {
                    return Some(first_batch(&state.items));
                }
                None if state.is_closing => return None,
                _ if wait_deadline.is_some_and(|wait_deadline| wait_deadline <= now) => {
                    return Some(Vec::new());
                }
                // Sleep until the earlier of the two deadlines, or until there is new work.
                flush_deadline => match flush_deadline.into_iter().chain(wait_deadline).min() {
                    Some(earliest) => drop(self.work_available.wait_until(&mut state, earliest)),
                    None => self.work_available.wait(&mut state),
                },
            }
        }
    }

    /// Called by the writer. Returns the items of the next batch, if any, without waiting for more.
    pub(crate) fn try_next_batch(&self) -> Option<Vec<Arc<QueueItem>>> {
        let state = self.state.lock();
        (!state.items.is_empty()).then(|| first_batch(&state.items))
    }

    /// Called by the writer once the first `count` items are in the engine.
    pub(crate) fn complete_batch(&self, count: usize) {
        let mut state = self.state.lock();
        // Fewer than `count` are left if the queue was closed with `discard` meanwhile.
        let count = count.min(state.items.len());
        let items: Vec<_> = state.items.drain(..count).collect();
        for item in &items {
            state.queued_writes -= item.write_count();
            state.queued_bytes -= item.bytes;
        }

        state.written_count += count as u64;
        state.no_space_fault = None;
        let now = Instant::now();
        state.flush_deadline = if state.items.is_empty() {
            None
        } else if state.has_full_batch() || state.written_count < state.awaited_count {
            Some(now)
        } else {
            Some(now + BATCH_DELAY)
        };
        drop(state);

        let items_with_records = items.iter().filter(|item| !item.records.is_empty()).count();
        self.queued_records.write().drain(..items_with_records);
        self.writer_progressed.notify_all();
    }

    /// Called by the writer if the disk is full. Waits for `retry_interval`; returns false if the
    /// queue was closed meanwhile.
    pub(crate) fn wait_for_disk_space(&self, fault: StoreFault, retry_interval: Duration) -> bool {
        let mut state = self.state.lock();
        state.no_space_fault = Some(fault);
        self.writer_progressed.notify_all();

        let deadline = Instant::now() + retry_interval;
        // New items also signal `work_available`, but must not cut the wait short.
        while !state.is_closing
            && !self
                .work_available
                .wait_until(&mut state, deadline)
                .timed_out()
        {}
        !state.is_closing
    }

    /// Records a fault that lasts until the store is reopened, and wakes all threads that wait for
    /// the writer. Only the first such fault is kept.
    pub(crate) fn fail(&self, fault: StoreFault) {
        self.state.lock().fatal_fault.get_or_insert(fault);
        self.writer_progressed.notify_all();
    }

    /// Closes the queue: no more items will be pushed. With `discard`, queued items are not written
    /// either.
    pub(crate) fn close(&self, discard: bool) {
        let mut state = self.state.lock();
        state.is_closing = true;
        if discard {
            state.items.clear();
            state.flush_deadline = None;
        }
        self.work_available.notify_one();
    }
}

/// The items of the next batch, at least one. A sweep or a job has its own batch, because it reads
/// the engine and must find all earlier writes there.
fn first_batch(items: &VecDeque<Arc<QueueItem>>) -> Vec<Arc<QueueItem>> {
    let mut writes = 0;
    let mut bytes = 0;
    let mut batch: Vec<Arc<QueueItem>> = Vec::new();
    for item in items {
        let needs_own_batch =
            matches!(item.change, StoreChange::Swept { .. } | StoreChange::Job(_));
        writes += item.write_count();
        bytes += item.bytes;
        let is_full = writes > BATCH_WRITES || bytes > BATCH_BYTES;
        if !batch.is_empty() && (is_full || needs_own_batch) {
            break;
        }

        batch.push(item.clone());
        if needs_own_batch {
            break;
        }
    }
    batch
}
