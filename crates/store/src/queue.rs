//! Writes that are applied but not yet in the engine.
//!
//! The log is authoritative, so an entry counts as applied once the state and this queue have it.
//! The engine gets it a little later, in large batches, because each batch costs sled a write to
//! the disk, however small it is. Until then, reads find the records here. A single thread, see
//! `writer`, takes items from the front, in order.
//!
//! An applier waits while more than [`QUEUED_BYTES_MAX`] are queued. If the disk is full then, or
//! the engine has failed, it gets an error and nothing is applied.

use std::{
    collections::VecDeque,
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kv_core::{Authorship, Effects, MetadataChange, Record, Revision};
use parking_lot::{Condvar, Mutex, RwLock};

use crate::{AppliedPoint, error::StoreFault, job::Job};

/// Bytes of records and metadata beyond which an applier waits for the engine.
const QUEUED_BYTES_MAX: u64 = 8 << 20;
/// How long the writer waits for more items before it writes those it has. Waiting longer would
/// wake sled's threads less often, but the larger batches then delay requests by as much.
const LINGER: Duration = Duration::from_millis(30);
/// Number of writes and bytes that are written without waiting for more. They also limit the size
/// of a batch, unless a single item is larger, because sled answers no reads while it applies a
/// batch.
const BATCH_WRITES: usize = 1024;
const BATCH_BYTES: u64 = 1 << 20;

/// Records in order of revision, shared with the readers.
pub type Records = Arc<[(Revision, Record)]>;

/// Something that is written atomically.
#[derive(Debug, Clone)]
pub(crate) struct Item {
    pub(crate) records: Records,
    pub(crate) metadata: Vec<MetadataChange>,
    /// The authors of the item's revisions, in order.
    pub(crate) authors: Vec<Authorship>,
    pub(crate) change: Change,
    pub(crate) bytes: u64,
}

/// How an item changes the meta record.
#[derive(Debug, Clone)]
pub(crate) enum Change {
    /// Entries were applied. The fields describe the state after the last one.
    Applied {
        point: AppliedPoint,
        revision: i64,
        compacted: i64,
    },
    /// A part of the next saved index.
    IndexPart { part: u32, keys: Bytes },
    /// All parts of the next saved index have been queued.
    IndexSaved { through: i64, parts: u32 },
    /// Garbage is to be removed, in order of revision. With `through`, no garbage is left
    /// afterwards for that compacted revision.
    Swept {
        dropped: Vec<Revision>,
        through: Option<i64>,
    },
    /// Other work, which has a batch of its own.
    Job(Job),
}

impl Item {
    pub(crate) fn new(effects: Effects, change: Change) -> Item {
        let Effects { records, metadata } = effects;
        let records_bytes: u64 = records.iter().map(|(_, record)| record_bytes(record)).sum();
        let metadata_bytes: u64 = metadata.iter().map(change_bytes).sum();
        let index_bytes = match &change {
            Change::IndexPart { keys, .. } => keys.len() as u64,
            _ => 0,
        };
        Item {
            records: records.into(),
            metadata,
            authors: Vec::new(),
            change,
            bytes: records_bytes + metadata_bytes + index_bytes,
        }
    }

    /// Number of writes that it adds to a batch. A sweep counts as none, because it has its own
    /// batch.
    fn writes(&self) -> usize {
        self.records.len() + self.metadata.len()
    }
}

fn change_bytes(change: &MetadataChange) -> u64 {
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
pub(crate) struct Queue {
    /// The records of all queued items that have any, oldest first.
    overlay: RwLock<VecDeque<Records>>,
    progress: Mutex<Progress>,
    /// Signals the writer.
    work: Condvar,
    /// Signals threads that wait for the writer.
    done: Condvar,
}

#[derive(Debug, Default)]
struct Progress {
    items: VecDeque<Arc<Item>>,
    writes: usize,
    bytes: u64,
    /// Total number of items pushed, and written.
    pushed: u64,
    written: u64,
    /// The largest number of written items that a thread waits for.
    awaited: u64,
    /// When the writer stops waiting for more items.
    due: Option<Instant>,
    closing: bool,
    /// Set while the disk is full.
    no_space: Option<StoreFault>,
    /// Set once the writer has failed for good.
    failed: Option<StoreFault>,
}

impl Progress {
    fn is_worth_a_batch(&self) -> bool {
        self.writes >= BATCH_WRITES || self.bytes >= BATCH_BYTES
    }
}

impl Queue {
    /// Waits until there is space for another item.
    ///
    /// # Errors
    /// If both the queue and the disk are full, or the writer has failed.
    pub(crate) fn admit(&self) -> Result<(), StoreFault> {
        let mut progress = self.progress.lock();
        loop {
            if let Some(fault) = &progress.failed {
                return Err(fault.clone());
            }
            if progress.bytes <= QUEUED_BYTES_MAX {
                return Ok(());
            }
            if let Some(fault) = &progress.no_space {
                return Err(fault.clone());
            }
            self.done.wait(&mut progress);
        }
    }

    /// Whether an applier may soon have to wait.
    pub(crate) fn is_filling(&self) -> bool {
        self.progress.lock().bytes > QUEUED_BYTES_MAX / 2
    }

    /// Whether an applier would have to wait.
    pub(crate) fn is_full(&self) -> bool {
        self.progress.lock().bytes > QUEUED_BYTES_MAX
    }

    /// Adds an item. Called with the state locked for writing, so that items are in the order of
    /// the state's changes.
    pub(crate) fn push(&self, item: Item) {
        if !item.records.is_empty() {
            self.overlay.write().push_back(item.records.clone());
        }
        let mut progress = self.progress.lock();
        let was_empty = progress.items.is_empty();
        progress.writes += item.writes();
        progress.bytes += item.bytes;
        progress.pushed += 1;
        progress.items.push_back(Arc::new(item));
        let now = Instant::now();
        let due = *progress.due.get_or_insert(now + LINGER);
        if progress.is_worth_a_batch() {
            progress.due = Some(now);
        }
        // Wakes the writer once for the first item, and once when it need not wait for more.
        if was_empty || (due > now && progress.due == Some(now)) {
            self.work.notify_one();
        }
    }

    /// The record of a revision, if it is queued.
    pub(crate) fn find(&self, at: Revision) -> Option<Record> {
        let overlay = self.overlay.read();
        let after = overlay.partition_point(|records| records[0].0 <= at);
        let records = &overlay[after.checked_sub(1)?];
        let place = records
            .binary_search_by_key(&at, |(revision, _)| *revision)
            .ok()?;
        Some(records[place].1.clone())
    }

    /// The queued records from a revision on. The engine has all records before the first of them.
    pub(crate) fn from(&self, at: Revision) -> Vec<Records> {
        let overlay = self.overlay.read();
        let first =
            overlay.partition_point(|records| records.last().is_some_and(|(last, _)| *last < at));
        overlay.range(first..).cloned().collect()
    }

    /// Up to `limit` queued authors of these revisions. The engine has all authors before the first
    /// of them.
    pub(crate) fn authors(&self, revisions: &RangeInclusive<i64>, limit: usize) -> Vec<Authorship> {
        let progress = self.progress.lock();
        let all = progress.items.iter().flat_map(|item| &item.authors);
        let wanted = all.filter(|one| revisions.contains(&one.revision));
        wanted.take(limit).cloned().collect()
    }

    /// Total number of items pushed, for [`Queue::wait_written`].
    pub(crate) fn pushed(&self) -> u64 {
        self.progress.lock().pushed
    }

    /// Waits until the first `items` items are in the engine.
    ///
    /// # Errors
    /// If the disk is full, or the writer has failed.
    pub(crate) fn wait_written(&self, items: u64) -> Result<(), StoreFault> {
        let mut progress = self.progress.lock();
        if progress.written < items {
            progress.awaited = progress.awaited.max(items);
            progress.due = Some(Instant::now());
            self.work.notify_one();
        }
        while progress.written < items {
            if let Some(fault) = progress.failed.as_ref().or(progress.no_space.as_ref()) {
                return Err(fault.clone());
            }
            self.done.wait(&mut progress);
        }
        Ok(())
    }

    /// Whether the first `items` items are in the engine.
    pub(crate) fn has_written(&self, items: u64) -> bool {
        self.progress.lock().written >= items
    }

    /// Total number of items in the engine, and whether others wait.
    pub(crate) fn written(&self) -> (u64, bool) {
        let progress = self.progress.lock();
        (progress.written, !progress.items.is_empty())
    }

    /// Why the writer is making no progress, if that is the case.
    pub(crate) fn fault(&self) -> Option<StoreFault> {
        let progress = self.progress.lock();
        progress
            .failed
            .clone()
            .or_else(|| progress.no_space.clone())
    }

    /// Called by the writer. Waits for work, but not longer than `until`, and returns the items of
    /// the next batch, if any. They stay queued until [`Queue::batch_written`]. Returns `None` once
    /// the queue is closed and empty.
    pub(crate) fn next_batch(&self, until: Option<Instant>) -> Option<Vec<Arc<Item>>> {
        let mut progress = self.progress.lock();
        loop {
            let now = Instant::now();
            match progress.due {
                Some(due) if progress.closing || due <= now => {
                    return Some(first_batch(&progress.items));
                }
                None if progress.closing => return None,
                _ if until.is_some_and(|until| until <= now) => return Some(Vec::new()),
                due => match due.into_iter().chain(until).min() {
                    Some(next) => drop(self.work.wait_until(&mut progress, next)),
                    None => self.work.wait(&mut progress),
                },
            }
        }
    }

    /// Called by the writer. Returns the items of the next batch, if any, without waiting for more.
    pub(crate) fn ready_batch(&self) -> Option<Vec<Arc<Item>>> {
        let progress = self.progress.lock();
        (!progress.items.is_empty()).then(|| first_batch(&progress.items))
    }

    /// Called by the writer once the first `count` items are in the engine.
    pub(crate) fn batch_written(&self, count: usize) {
        let mut progress = self.progress.lock();
        // Fewer than `count` are left if the queue was closed with `discard` meanwhile.
        let count = count.min(progress.items.len());
        let items: Vec<_> = progress.items.drain(..count).collect();
        for item in &items {
            progress.writes -= item.writes();
            progress.bytes -= item.bytes;
        }
        progress.written += count as u64;
        progress.no_space = None;
        let now = Instant::now();
        let hurry = progress.is_worth_a_batch() || progress.written < progress.awaited;
        progress.due =
            (!progress.items.is_empty()).then_some(if hurry { now } else { now + LINGER });
        drop(progress);
        let with_records = items.iter().filter(|item| !item.records.is_empty()).count();
        self.overlay.write().drain(..with_records);
        self.done.notify_all();
    }

    /// Called by the writer if the disk is full. Waits for `retry`; returns false if the queue was
    /// closed meanwhile.
    pub(crate) fn wait_for_space(&self, fault: StoreFault, retry: Duration) -> bool {
        let mut progress = self.progress.lock();
        progress.no_space = Some(fault);
        self.done.notify_all();
        let deadline = Instant::now() + retry;
        while !progress.closing && !self.work.wait_until(&mut progress, deadline).timed_out() {}
        !progress.closing
    }

    /// Called by the writer if it fails for good.
    pub(crate) fn fail(&self, fault: StoreFault) {
        self.progress.lock().failed.get_or_insert(fault);
        self.done.notify_all();
    }

    /// Closes the queue: no more items will be pushed. With `discard`, queued items are not written
    /// either.
    pub(crate) fn close(&self, discard: bool) {
        let mut progress = self.progress.lock();
        progress.closing = true;
        if discard {
            progress.items.clear();
            progress.due = None;
        }
        self.work.notify_one();
    }
}

/// The items of the next batch, at least one. A sweep has its own batch, because it looks for its
/// records in the engine.
fn first_batch(items: &VecDeque<Arc<Item>>) -> Vec<Arc<Item>> {
    let mut writes = 0;
    let mut bytes = 0;
    let mut batch: Vec<Arc<Item>> = Vec::new();
    for item in items {
        let is_alone = matches!(item.change, Change::Swept { .. } | Change::Job(_));
        writes += item.writes();
        bytes += item.bytes;
        let full = writes > BATCH_WRITES || bytes > BATCH_BYTES;
        if !batch.is_empty() && (full || is_alone) {
            break;
        }
        batch.push(item.clone());
        if is_alone {
            break;
        }
    }
    batch
}
