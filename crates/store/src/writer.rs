//! The thread that writes queued items to the engine. No other thread writes there.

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
    job::Edit,
    meta::Meta,
    queue::{Change, Item, Queue},
    removal::{Removal, put_block},
    saved_index::{self, Staleness, replay_ns},
};

/// The metric with the duration of writing a batch, which has etcd's name.
pub const COMMIT_DURATION: &str = "etcd_disk_backend_commit_duration_seconds";
/// How long to wait before writing to a full disk again.
const SPACE_RETRY: Duration = Duration::from_millis(250);

pub(crate) struct Writer {
    queue: Arc<Queue>,
    engine: Arc<dyn Engine>,
    /// The meta record as it is in the engine.
    meta: Meta,
    /// Empty between batches.
    builder: BlockBuilder,
    staleness: Arc<Staleness>,
    pub(crate) findings: Arc<Mutex<DamageTracker>>,
}

/// A batch that is being prepared.
struct Prepared {
    batch: Batch,
    /// The meta record after it.
    meta: Meta,
    replay_ns: u64,
}

impl Writer {
    pub(crate) fn new(
        queue: Arc<Queue>,
        engine: Arc<dyn Engine>,
        meta: Meta,
        builder: BlockBuilder,
        staleness: Arc<Staleness>,
    ) -> Writer {
        Writer {
            queue,
            engine,
            meta,
            builder,
            staleness,
            findings: Arc::default(),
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
        match self.queue.ready_batch() {
            Some(items) => self.take(&items),
            None => Ok(false),
        }
    }

    /// Writes batches until the queue is closed and empty.
    pub(crate) fn run(&mut self) {
        // Waiting callers must be notified when this thread ends, even because of a failed
        // assertion.
        let last_word = LastWord(self.queue.clone());
        // The engine may have to rebuild its index.
        let mut upkeep_due = Some(Instant::now());
        while let Some(items) = self.queue.next_batch(upkeep_due) {
            if !items.is_empty() && !matches!(self.take(&items), Ok(true)) {
                break;
            }
            if upkeep_due.is_none_or(|due| due <= Instant::now()) {
                match self.upkeep() {
                    Ok(pause) => upkeep_due = pause.map(|pause| Instant::now() + pause),
                    Err(_) => break,
                }
            }
        }
        drop(last_word);
    }

    /// Lets the engine do background work. Returns how long to wait before the next call.
    fn upkeep(&self) -> Result<Option<Duration>, StoreFault> {
        match self.engine.upkeep() {
            // There may be space again later. The next write reports the error.
            Err(EngineError::NoSpace { .. }) => Ok(Some(SPACE_RETRY)),
            result => result.map_err(|error| self.give_up(error.into())),
        }
    }

    fn give_up(&self, fault: StoreFault) -> StoreFault {
        tracing::error!("the store no longer accepts writes: {fault}");
        self.queue.fail(fault.clone());
        fault
    }

    /// Writes the items and removes them from the queue; false if the queue was closed while the
    /// disk was full.
    fn take(&mut self, items: &[Arc<Item>]) -> Result<bool, StoreFault> {
        let written = self.write(items).map_err(|fault| self.give_up(fault))?;
        if written {
            self.queue.batch_written(items.len());
            match self.builder.compressor.train_if_due(&*self.engine) {
                // If the disk is full, the dictionary is discarded.
                Ok(()) | Err(StoreFault::NoSpace { .. }) => {}
                Err(fault) => return Err(self.give_up(fault)),
            }
        }
        Ok(written)
    }

    /// Writes the items in one batch; false if the queue was closed while the disk was full.
    fn write(&mut self, items: &[Arc<Item>]) -> Result<bool, StoreFault> {
        let mut warned = false;
        loop {
            let written = self.prepare(items).and_then(|prepared| {
                let began = Instant::now();
                self.engine.batch(&prepared.batch)?;
                metrics::histogram!(COMMIT_DURATION).record(began.elapsed());
                Ok(prepared)
            });
            match written {
                Ok(Prepared {
                    meta, replay_ns, ..
                }) => {
                    self.staleness.add(replay_ns, meta.tally.records);
                    self.meta = meta;
                    return Ok(true);
                }
                Err(fault @ StoreFault::NoSpace { .. }) => {
                    if !warned {
                        tracing::warn!("the store is waiting for disk space: {fault}");
                        warned = true;
                    }
                    if !self.queue.wait_for_space(fault, SPACE_RETRY) {
                        return Ok(false);
                    }
                }
                Err(fault) => return Err(fault),
            }
        }
    }

    fn prepare(&mut self, items: &[Arc<Item>]) -> Result<Prepared, StoreFault> {
        let mut prepared = Prepared {
            batch: Batch::default(),
            meta: self.meta.clone(),
            replay_ns: 0,
        };
        self.put_records(items, &mut prepared);
        for item in items {
            self.change(&item.change, &mut prepared)?;
        }
        let Prepared { batch, meta, .. } = &mut prepared;
        let new = items.iter().flat_map(|item| &item.authors).cloned();
        authors::append(&*self.engine, new.collect(), batch)?;
        let changes = items.iter().flat_map(|item| &item.metadata);
        let mut metadata = BTreeMap::new();
        metadata.extend(changes.map(|change| (&change.key, &change.value)));
        for (key, value) in metadata {
            put_metadata(&*self.engine, key, value.as_ref(), meta, batch)?;
        }
        batch.put(Key::Meta.to_bytes(), meta.encode());
        Ok(prepared)
    }

    fn put_records(&mut self, items: &[Arc<Item>], prepared: &mut Prepared) {
        let Prepared { batch, meta, .. } = prepared;
        for item in items.iter().filter(|item| !item.records.is_empty()) {
            prepared.replay_ns += replay_ns(item.records.len(), item.bytes as usize, 0);
            for (at, record) in item.records.iter() {
                meta.tally.add(*at);
                if let Some(full) = self.builder.push(*at, record) {
                    put_block(&full, meta, batch);
                }
            }
        }
        self.builder
            .finish()
            .for_each(|draft| put_block(&draft, meta, batch));
    }

    fn change(&mut self, change: &Change, prepared: &mut Prepared) -> Result<(), StoreFault> {
        let Prepared { batch, meta, .. } = prepared;
        match change {
            Change::Applied {
                point,
                revision,
                compacted,
            } => {
                meta.revision = *revision;
                planted!("applied-point-lags" if point.index % 2 == 0 => return Ok(()));
                meta.applied = Some(point.clone());
                meta.compacted = *compacted;
            }
            Change::IndexPart { part, keys } => {
                saved_index::put_part(*part, keys, &mut self.builder.compressor, meta, batch);
            }
            Change::IndexSaved { through, parts } => {
                saved_index::publish(&*self.engine, *through, *parts, meta, batch)?;
            }
            Change::Job(job) => {
                let edit = Edit {
                    engine: &*self.engine,
                    builder: &mut self.builder,
                    meta,
                    batch,
                };
                if !job.0(edit) {
                    self.builder.finish().for_each(drop);
                    *meta = self.meta.clone();
                    *batch = Batch::default();
                }
            }
            Change::Swept { dropped, through } => {
                meta.swept = through.unwrap_or(meta.swept);
                authors::sweep(&*self.engine, meta.compacted, batch)?;
                self.remove(dropped, prepared)?;
            }
        }
        Ok(())
    }

    fn remove(&mut self, dropped: &[Revision], prepared: &mut Prepared) -> Result<(), StoreFault> {
        let Prepared { batch, meta, .. } = prepared;
        prepared.replay_ns += replay_ns(0, 0, saved_index::note_dropped(dropped, meta, batch));
        let removal = Removal {
            findings: &self.findings,
            engine: &*self.engine,
            builder: &mut self.builder,
            meta,
            batch,
        };
        removal.run(dropped)
    }
}

/// Writes a metadata entry and updates the tally.
fn put_metadata(
    engine: &dyn Engine,
    key: &[u8],
    value: Option<&Bytes>,
    meta: &mut Meta,
    batch: &mut Batch,
) -> Result<(), StoreFault> {
    let stored = Key::Metadata(key).to_bytes();
    if let Some(old) = engine.get(&stored)? {
        meta.metadata.remove(key, &codec::unseal(&stored, &old)?);
    }
    match value {
        Some(value) => {
            meta.metadata.add(key, value);
            let sealed = codec::seal(&stored, value);
            batch.put(stored, sealed);
        }
        None => batch.delete(stored),
    }
    Ok(())
}

struct LastWord(Arc<Queue>);

impl Drop for LastWord {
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
    struct Moody {
        inner: MemEngine,
        full: AtomicBool,
        broken: AtomicBool,
    }

    impl Engine for Moody {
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
            if self.broken.load(Ordering::SeqCst) {
                return Err(EngineError::Io("broken".into()));
            }
            if self.full.load(Ordering::SeqCst) {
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

    fn item(main: i64) -> Item {
        let kv = KeyValue {
            key: "k".into(),
            mod_revision: main,
            ..KeyValue::default()
        };
        let point = AppliedPoint {
            index: main.cast_unsigned(),
            raft: Bytes::new(),
        };
        let change = Change::Applied {
            point,
            revision: main,
            compacted: -1,
        };
        let effects = Effects {
            records: vec![(Revision { main, sub: 0 }, Record::Put(kv))],
            metadata: Vec::new(),
        };
        Item::new(effects, change)
    }

    fn start(engine: &Arc<Moody>) -> (Arc<Queue>, JoinHandle<()>) {
        let queue = Arc::new(Queue::default());
        let builder = BlockBuilder::new(StoreFormat::new(true), Arc::default(), usize::MAX);
        let staleness = Arc::new(Staleness::new(0, 0, 0));
        let writer = Writer::new(
            queue.clone(),
            engine.clone(),
            Meta::empty(None),
            builder,
            staleness,
        );
        let thread = writer.start().expect("starts");
        (queue, thread)
    }

    #[test]
    fn writes_continue_once_there_is_space_again() {
        let engine = Arc::new(Moody::default());
        engine.full.store(true, Ordering::SeqCst);
        let (queue, thread) = start(&engine);
        queue.push(item(2));
        assert!(matches!(
            queue.wait_written(1),
            Err(StoreFault::NoSpace { .. })
        ));
        queue.push(item(3));
        assert!(
            queue.find(Revision { main: 2, sub: 0 }).is_some(),
            "still readable"
        );
        engine.full.store(false, Ordering::SeqCst);
        // Fails until the writer has retried.
        while queue.wait_written(2).is_err() {
            thread::yield_now();
        }
        assert!(queue.fault().is_none());
        assert!(
            queue.find(Revision { main: 2, sub: 0 }).is_none(),
            "in the engine now"
        );
        assert!(
            Block::find(&*engine, Revision { main: 3, sub: 0 })
                .expect("reads")
                .is_some()
        );
        queue.close(false);
        thread.join().expect("ends");
    }

    #[test]
    fn a_broken_engine_stops_the_writer_and_every_caller_gets_the_error() {
        let engine = Arc::new(Moody::default());
        engine.broken.store(true, Ordering::SeqCst);
        let (queue, thread) = start(&engine);
        queue.push(item(2));
        assert!(matches!(queue.wait_written(1), Err(StoreFault::Engine(_))));
        assert!(matches!(queue.admit(), Err(StoreFault::Engine(_))));
        thread.join().expect("ends");
        let reason = queue.fault().expect("failed").to_string();
        assert!(
            reason.contains("broken"),
            "the first reason is kept: {reason}"
        );
    }

    #[test]
    fn what_is_queued_is_written_before_it_closes_unless_discarded() {
        for discard in [false, true] {
            let engine = Arc::new(Moody::default());
            engine.full.store(discard, Ordering::SeqCst);
            let (queue, thread) = start(&engine);
            queue.push(item(2));
            queue.close(discard);
            thread.join().expect("ends");
            let meta = engine.get(&Key::Meta.to_bytes()).expect("reads");
            assert_eq!(meta.is_none(), discard);
        }
    }
}
