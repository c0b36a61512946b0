//! The thread that writes queued items to the engine. No other thread writes there.
//!
//! The meta record holds tallies (counts and checksums of what is stored), by which a start
//! verifies that nothing is missing. `codec::seal` adds a version and a checksum to a value.

use std::{
    collections::BTreeMap,
    io,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use bytes::Bytes;
use kv_core::Revision;
use parking_lot::Mutex;

use crate::{
    authors,
    block::BlockBuilder,
    codec::{self, Key},
    damage::DamageTracker,
    engine::{Batch, Engine, EngineError},
    error::StoreFault,
    history_start,
    job::BatchEdit,
    meta::MetaRecord,
    queue::{QueueItem, StoreChange, WriteQueue},
    removal::{RecordRemoval, put_block},
    saved_index::{self, IndexStaleness, estimate_replay_ns},
};

/// How long to wait before writing to a full disk again.
const NO_SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct EngineWriter {
    queue: Arc<WriteQueue>,
    engine: Arc<dyn Engine>,
    /// The meta record as it is in the engine.
    meta: MetaRecord,
    /// The revision from which the engine has all records and authors.
    history_complete_from: i64,
    /// Packs records into compressed blocks. It holds no records between batches.
    builder: BlockBuilder,
    /// How far the copy of the key index on disk is behind the written batches.
    index_staleness: Arc<IndexStaleness>,
    pub(crate) damage: Arc<Mutex<DamageTracker>>,
}

/// A batch that is being prepared.
struct PendingBatch {
    batch: Batch,
    /// The meta record after it.
    meta: MetaRecord,
    /// The revision from which the engine has all records and authors after it.
    history_complete_from: i64,
    /// The estimated time that the batch adds to the next start.
    replay_ns: u64,
}

impl EngineWriter {
    pub(crate) fn new(
        queue: Arc<WriteQueue>,
        engine: Arc<dyn Engine>,
        meta: MetaRecord,
        history_complete_from: i64,
        builder: BlockBuilder,
        index_staleness: Arc<IndexStaleness>,
    ) -> EngineWriter {
        EngineWriter {
            queue,
            engine,
            meta,
            history_complete_from,
            builder,
            index_staleness,
            damage: Arc::default(),
        }
    }

    /// Starts the thread. It ends when the queue is closed, or with the first failure other than a
    /// full disk.
    pub(crate) fn start(mut self) -> io::Result<JoinHandle<()>> {
        thread::Builder::new()
            .name("store-writer".into())
            .spawn(move || self.run())
    }

    /// Writes one batch without waiting for more items; false if nothing was written.
    pub(crate) fn step(&mut self) -> Result<bool, StoreFault> {
        match self.queue.try_next_batch() {
            Some(items) => self.process_batch(&items),
            None => Ok(false),
        }
    }

    /// Writes batches until the queue is closed and empty.
    pub(crate) fn run(&mut self) {
        // Waiting callers must be notified when this thread ends, even because of a failed
        // assertion.
        let exit_guard = WriterExitGuard(self.queue.clone());

        // The first maintenance is due at once, because the engine may have to rebuild its index.
        let mut next_maintenance = Some(Instant::now());
        while let Some(items) = self.queue.next_batch(next_maintenance) {
            // There are no items if only the maintenance is due.
            if !items.is_empty() {
                let was_written = matches!(self.process_batch(&items), Ok(true));
                if !was_written {
                    break;
                }
            }

            if next_maintenance.is_none_or(|due| due <= Instant::now()) {
                match self.maintain_engine() {
                    Ok(delay) => next_maintenance = delay.map(|delay| Instant::now() + delay),
                    Err(_) => break,
                }
            }
        }
        drop(exit_guard);
    }

    /// Lets the engine do background work. Returns how long to wait before the next call; `None`
    /// means until after the next batch.
    fn maintain_engine(&self) -> Result<Option<Duration>, StoreFault> {
        match self.engine.upkeep() {
            // There may be space again later. The next write reports the error.
            Err(EngineError::NoSpace { .. }) => Ok(Some(NO_SPACE_RETRY_INTERVAL)),
            result => result.map_err(|error| self.fail_permanently(error.into())),
        }
    }

    fn fail_permanently(&self, fault: StoreFault) -> StoreFault {
        tracing::error!("the store no longer accepts writes: {fault}");
        self.queue.fail(fault.clone());
        fault
    }

    /// Writes the items and removes them from the queue; false if the queue was closed while the
    /// disk was full.
    fn process_batch(&mut self, items: &[Arc<QueueItem>]) -> Result<bool, StoreFault> {
        let written = self
            .write_with_retry(items)
            .map_err(|fault| self.fail_permanently(fault))?;
        if written {
            self.queue.complete_batch(items.len());
            match self.builder.compressor.train_if_due(&*self.engine) {
                // If the disk is full, the newly trained compression dictionary is discarded.
                Ok(()) | Err(StoreFault::NoSpace { .. }) => {}
                Err(fault) => return Err(self.fail_permanently(fault)),
            }
        }
        Ok(written)
    }

    /// Writes the items in one batch; false if the queue was closed while the disk was full.
    fn write_with_retry(&mut self, items: &[Arc<QueueItem>]) -> Result<bool, StoreFault> {
        let mut has_warned = false;
        loop {
            let result = self.prepare_batch(items).and_then(|pending| {
                self.engine.batch(&pending.batch)?;
                Ok(pending)
            });

            match result {
                Ok(PendingBatch {
                    meta,
                    history_complete_from,
                    replay_ns,
                    ..
                }) => {
                    self.index_staleness
                        .record_changes(replay_ns, meta.record_tally.records);
                    self.meta = meta;
                    self.history_complete_from = history_complete_from;
                    return Ok(true);
                }
                Err(fault @ StoreFault::NoSpace { .. }) => {
                    if !has_warned {
                        tracing::warn!("the store is waiting for disk space: {fault}");
                        has_warned = true;
                    }
                    if !self
                        .queue
                        .wait_for_disk_space(fault, NO_SPACE_RETRY_INTERVAL)
                    {
                        return Ok(false);
                    }
                }
                Err(fault) => return Err(fault),
            }
        }
    }

    fn prepare_batch(&mut self, items: &[Arc<QueueItem>]) -> Result<PendingBatch, StoreFault> {
        let mut pending = PendingBatch {
            batch: Batch::default(),
            meta: self.meta.clone(),
            history_complete_from: self.history_complete_from,
            replay_ns: 0,
        };

        self.put_records(items, &mut pending);
        for item in items {
            self.apply_change(&item.change, &mut pending)?;
        }

        let PendingBatch { batch, meta, .. } = &mut pending;
        // Record who wrote each new revision.
        let new_authors = items.iter().flat_map(|item| &item.authors).cloned();
        authors::append(&*self.engine, new_authors.collect(), batch)?;

        // Only the last change of each metadata key is written.
        let changes = items.iter().flat_map(|item| &item.metadata);
        let mut metadata = BTreeMap::new();
        metadata.extend(changes.map(|change| (&change.key, &change.value)));
        for (key, value) in metadata {
            put_metadata(&*self.engine, key, value.as_ref(), meta, batch)?;
        }

        batch.put(Key::Meta.to_bytes(), meta.encode());
        self.put_history_start(&mut pending);
        Ok(pending)
    }

    /// The value exists only while compacted revisions are waiting for their sweep.
    fn put_history_start(&self, pending: &mut PendingBatch) {
        let complete_from = pending.history_complete_from;
        let was_stored = self.history_complete_from < self.meta.compacted;

        if complete_from < pending.meta.compacted {
            history_start::put(complete_from, &pending.meta, &mut pending.batch);
        } else if was_stored {
            pending.batch.delete(Key::HistoryStart.to_bytes());
        }
    }

    fn put_records(&mut self, items: &[Arc<QueueItem>], pending: &mut PendingBatch) {
        let PendingBatch { batch, meta, .. } = pending;
        for item in items.iter().filter(|item| !item.records.is_empty()) {
            let swept_count = 0;
            pending.replay_ns +=
                estimate_replay_ns(item.records.len(), item.bytes as usize, swept_count);
            for (revision, record) in item.records.iter() {
                meta.record_tally.add(*revision);
                if let Some(full_block) = self.builder.push(*revision, record) {
                    put_block(&full_block, meta, batch);
                }
            }
        }

        for draft in self.builder.finish() {
            put_block(&draft, meta, batch);
        }
    }

    fn apply_change(
        &mut self,
        change: &StoreChange,
        pending: &mut PendingBatch,
    ) -> Result<(), StoreFault> {
        let PendingBatch { batch, meta, .. } = pending;
        match change {
            StoreChange::Applied {
                point,
                revision,
                compacted,
                history_complete_from,
            } => {
                pending.history_complete_from = *history_complete_from;
                meta.revision = *revision;
                test_only_bug!("applied-point-lags" if point.index % 2 == 0 => return Ok(()));
                meta.applied = Some(point.clone());
                meta.compacted = *compacted;
            }
            // The key index is saved in parts, and `IndexSaved` follows the last one.
            StoreChange::IndexPart { part, keys } => {
                saved_index::put_part(*part, keys, &mut self.builder.compressor, meta, batch);
            }
            StoreChange::IndexSaved {
                last_revision,
                part_count,
            } => {
                saved_index::publish(&*self.engine, *last_revision, *part_count, meta, batch)?;
            }
            StoreChange::Job(job) => {
                let edit = BatchEdit {
                    engine: &*self.engine,
                    builder: &mut self.builder,
                    meta,
                    batch,
                };
                let should_write = job.0(edit);
                if !should_write {
                    // Roll back what the job has prepared.
                    self.builder.finish().for_each(drop);
                    *meta = self.meta.clone();
                    *batch = Batch::default();
                }
            }
            StoreChange::Swept {
                revisions,
                completed_revision,
                keep_authors_from,
            } => {
                pending.history_complete_from = *keep_authors_from;
                meta.swept_revision = completed_revision.unwrap_or(meta.swept_revision);
                authors::remove_compacted(&*self.engine, *keep_authors_from, batch)?;
                self.remove_records(revisions, pending)?;
            }
        }
        Ok(())
    }

    fn remove_records(
        &mut self,
        revisions: &[Revision],
        pending: &mut PendingBatch,
    ) -> Result<(), StoreFault> {
        let PendingBatch { batch, meta, .. } = pending;
        let swept_count = saved_index::record_swept_revisions(revisions, meta, batch);
        let (new_records, new_bytes) = (0, 0);
        pending.replay_ns += estimate_replay_ns(new_records, new_bytes, swept_count);

        let removal = RecordRemoval {
            damage: &self.damage,
            engine: &*self.engine,
            builder: &mut self.builder,
            meta,
            batch,
        };
        removal.run(revisions)
    }
}

/// Writes a metadata entry, or deletes it if `value` is `None`, and updates the tally.
fn put_metadata(
    engine: &dyn Engine,
    key: &[u8],
    value: Option<&Bytes>,
    meta: &mut MetaRecord,
    batch: &mut Batch,
) -> Result<(), StoreFault> {
    let engine_key = Key::Metadata(key).to_bytes();
    if let Some(old) = engine.get(&engine_key)? {
        meta.metadata_tally
            .remove(key, &codec::unseal(&engine_key, &old)?);
    }

    match value {
        Some(value) => {
            meta.metadata_tally.add(key, value);
            let sealed = codec::seal(&engine_key, value);
            batch.put(engine_key, sealed);
        }
        None => batch.delete(engine_key),
    }
    Ok(())
}

/// Fails the queue when dropped, which wakes all threads that wait for the writer.
struct WriterExitGuard(Arc<WriteQueue>);

impl Drop for WriterExitGuard {
    fn drop(&mut self) {
        self.0.fail(StoreFault::Engine(EngineError::Stopped(
            "the writer thread has ended".into(),
        )));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use kv_core::{Effects, KeyValue, Record};

    use super::*;
    use crate::{
        AppliedPoint,
        block::Block,
        current::StoreFormat,
        engine::{KeyRange, MemEngine, Scan, Size},
    };

    /// An engine whose disk can be full or broken.
    #[derive(Default)]
    struct FaultyEngine {
        inner: MemEngine,
        is_full: AtomicBool,
        is_broken: AtomicBool,
    }

    impl Engine for FaultyEngine {
        fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
            self.inner.get(key)
        }

        fn scan(&self, range: KeyRange<'_>) -> Scan<'_> {
            self.inner.scan(range)
        }

        fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError> {
            self.inner.last(range)
        }

        fn batch(&self, batch: &Batch) -> Result<(), EngineError> {
            if self.is_broken.load(Ordering::SeqCst) {
                return Err(EngineError::Io("broken".into()));
            }
            if self.is_full.load(Ordering::SeqCst) {
                return Err(EngineError::NoSpace {
                    free_bytes: 1,
                    needed_bytes: 2,
                });
            }
            self.inner.batch(batch)
        }

        fn sync(&self) -> Result<(), EngineError> {
            Ok(())
        }

        fn size(&self) -> Result<Size, EngineError> {
            self.inner.size()
        }
    }

    fn put_item(main: i64) -> QueueItem {
        let kv = KeyValue {
            key: "k".into(),
            mod_revision: main,
            ..KeyValue::default()
        };
        let point = AppliedPoint {
            index: main.cast_unsigned(),
            raft: Bytes::new(),
        };
        let change = StoreChange::Applied {
            point,
            revision: main,
            compacted: kv_core::State::NEVER_COMPACTED,
            history_complete_from: kv_core::State::NEVER_COMPACTED,
        };

        let effects = Effects {
            records: vec![(Revision { main, sub: 0 }, Record::Put(kv))],
            metadata: Vec::new(),
        };
        QueueItem::new(effects, change)
    }

    fn start_writer(engine: &Arc<FaultyEngine>) -> (Arc<WriteQueue>, JoinHandle<()>) {
        let queue = Arc::new(WriteQueue::default());
        let is_current_format = true;
        let sample_bytes = usize::MAX;
        let builder = BlockBuilder::new(
            StoreFormat::new(is_current_format),
            Arc::default(),
            sample_bytes,
        );
        let (threshold_min_ns, replay_ns, record_count) = (0, 0, 0);
        let staleness = Arc::new(IndexStaleness::new(
            threshold_min_ns,
            replay_ns,
            record_count,
        ));
        let cluster_id = None;
        let writer = EngineWriter::new(
            queue.clone(),
            engine.clone(),
            MetaRecord::empty(cluster_id),
            kv_core::State::NEVER_COMPACTED,
            builder,
            staleness,
        );

        let thread = writer.start().expect("starts");
        (queue, thread)
    }

    #[test]
    fn writes_continue_once_there_is_space_again() {
        let engine = Arc::new(FaultyEngine::default());
        engine.is_full.store(true, Ordering::SeqCst);
        let (queue, thread) = start_writer(&engine);

        queue.push(put_item(2));
        assert!(matches!(
            queue.wait_written(1),
            Err(StoreFault::NoSpace { .. })
        ));
        queue.push(put_item(3));
        assert!(
            queue.find_record(Revision { main: 2, sub: 0 }).is_some(),
            "still readable"
        );

        engine.is_full.store(false, Ordering::SeqCst);
        // Fails until the writer has retried.
        while queue.wait_written(2).is_err() {
            thread::yield_now();
        }

        assert!(queue.fault().is_none());
        assert!(
            queue.find_record(Revision { main: 2, sub: 0 }).is_none(),
            "in the engine now"
        );
        assert!(
            Block::find(&*engine, Revision { main: 3, sub: 0 })
                .expect("reads")
                .is_some()
        );

        let discard = false;
        queue.close(discard);
        thread.join().expect("ends");
    }

    #[test]
    fn a_broken_engine_stops_the_writer_and_every_caller_gets_the_error() {
        let engine = Arc::new(FaultyEngine::default());
        engine.is_broken.store(true, Ordering::SeqCst);
        let (queue, thread) = start_writer(&engine);

        queue.push(put_item(2));
        assert!(matches!(queue.wait_written(1), Err(StoreFault::Engine(_))));
        assert!(matches!(
            queue.wait_for_capacity(),
            Err(StoreFault::Engine(_))
        ));

        thread.join().expect("ends");
        let reason = queue.fault().expect("failed").to_string();
        assert!(
            reason.contains("broken"),
            "the first reason is kept: {reason}"
        );
    }

    #[test]
    fn closing_the_queue_flushes_it_unless_discarded() {
        for discard in [false, true] {
            let engine = Arc::new(FaultyEngine::default());
            // A full disk keeps the writer from writing the item before it is discarded.
            engine.is_full.store(discard, Ordering::SeqCst);
            let (queue, thread) = start_writer(&engine);

            queue.push(put_item(2));
            queue.close(discard);
            thread.join().expect("ends");

            let meta = engine.get(&Key::Meta.to_bytes()).expect("reads");
            assert_eq!(meta.is_none(), discard);
        }
    }
}
