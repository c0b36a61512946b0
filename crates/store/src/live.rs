//! An open generation: the state, the queue in front of the engine, the engine, and the cache above
//! it.
//!
//! A reader keeps the generation that it started with, so it never sees a mix of old and new data
//! after an install. Locks are taken in this order: core, queue. None is held during the engine's
//! I/O, except when a command needs a value that was not prefetched (see `prefetch`).
//!
//! The engine is the ordered key-value storage beneath the store. It holds the records in *blocks*,
//! which are compressed with `dictionaries`. *Erasure* removes the remaining traces of swept
//! records from the files.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread::JoinHandle,
};

use foldhash::fast::FixedState;
use kv_core::{
    AccessRequest, Caller, Effects, KeyRange, KeyValue, Plan, Range, Record, Revision, State,
    Values,
};
use parking_lot::Mutex;
use quick_cache::{
    Weighter,
    sync::{Cache, DefaultLifecycle},
};

use crate::{
    AppliedPoint, Drive, Options,
    block::{Block, BlockBuilder},
    compression::Dictionaries,
    damage::DamageTracker,
    directory::{Generation, StoreDir},
    engine::{Engine, EngineError},
    erase_state::EraseState,
    error::{ReadError, StoreFault},
    job::{BatchEdit, WriterJob},
    journal::MetadataJournal,
    load::StoreContents,
    queue::{QueueItem, StoreChange, WriteQueue},
    saved_index::IndexStaleness,
    state_lock::StateLock,
    sweep::{MaintenanceState, SweepState},
    writer::EngineWriter,
};

/// Data that changes together, under one lock.
#[derive(Debug)]
pub(crate) struct CoreState {
    pub(crate) state: State,
    pub(crate) applied: Option<AppliedPoint>,
    /// The latest changes of metadata, such as leases and users.
    pub(crate) journal: MetadataJournal,
    /// From this revision on, all records are still stored, with the information on who wrote them.
    /// It is at most the compacted revision.
    pub(crate) history_complete_from: i64,
}

/// Which revisions a read of the history may see.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Visibility {
    /// Only revisions that are not compacted.
    Uncompacted,
    /// Also compacted revisions whose records are all still stored.
    Unswept,
}

impl CoreState {
    pub(crate) fn oldest_revision(&self, visibility: Visibility) -> i64 {
        match visibility {
            Visibility::Uncompacted => self.state.compacted(),
            Visibility::Unswept => self.history_complete_from,
        }
    }

    /// Whether sweeps must wait, because there are compacted revisions from `sweep_limit` on that
    /// still have all their records. The archive sets the limit to keep such revisions readable.
    pub(crate) fn must_retain_compacted(&self, sweep_limit: i64) -> bool {
        self.state.compacted() > sweep_limit.max(self.history_complete_from)
    }

    /// Notes that compacted revisions may be incomplete from now on.
    pub(crate) fn mark_compacted_history_incomplete(&mut self) {
        self.history_complete_from = self.state.compacted();
    }
}

#[derive(Debug, Clone)]
struct ValueWeighter;

/// Bytes of a cached value besides its key and value: two revisions, the handles, and the cache's
/// own data.
const ENTRY_OVERHEAD_BYTES: u64 = 200;

impl Weighter<Revision, KeyValue> for ValueWeighter {
    fn weight(&self, _: &Revision, kv: &KeyValue) -> u64 {
        (kv.key.len() + kv.value.len()) as u64 + ENTRY_OVERHEAD_BYTES
    }
}

/// Who writes the queue to the engine.
enum WriterHandle {
    /// A background thread. The handle is `None` only after `drop` has taken it.
    Thread(Option<JoinHandle<()>>),
    /// Whichever thread calls `LiveGeneration::drive_writer`, as in a simulation.
    Caller(Box<Mutex<EngineWriter>>),
}

/// An open generation. A generation is one complete copy of the store's data: installing a snapshot
/// starts a new one.
pub(crate) struct LiveGeneration {
    pub(crate) core: StateLock<CoreState>,
    pub(crate) queue: Arc<WriteQueue>,
    /// Values by revision. The value of a revision never changes, so the cache is never stale.
    cache: Cache<Revision, KeyValue, ValueWeighter, FixedState>,
    pub(crate) dictionaries: Arc<Dictionaries>,
    /// Locked before `maintenance`.
    pub(crate) erasure: Mutex<EraseState>,
    pub(crate) maintenance: Mutex<MaintenanceState>,
    /// How outdated the saved copy of the key index is.
    pub(crate) index_staleness: Arc<IndexStaleness>,
    /// Number of [`GenerationPin`]s, which prevent sweeps. Changed with the core locked.
    pin_count: AtomicUsize,
    /// Locked last, and only briefly.
    pub(crate) damage: Arc<Mutex<DamageTracker>>,
    /// Why the generation on disk could not be loaded, in which case this is an empty placeholder
    /// for it. `None` for a normal generation.
    pub(crate) load_error: Option<String>,
    /// Whether the previous process called [`crate::Store::distrust`], which makes the next start
    /// read and verify all blocks.
    pub(crate) was_verification_requested: bool,
    writer: WriterHandle,
    pub(crate) cluster_id: Option<u64>,
    pub(crate) engine: Arc<dyn Engine>,
    /// Dropped last, so that the engine is closed before its files are removed.
    pub(crate) generation: Generation,
}

/// Expected size of a value, from which the cache derives the size of its tables.
const TYPICAL_VALUE_BYTES: u64 = 512;
/// A read bypasses the cache if it would take more than 1/N of it.
const READ_CACHE_DIVISOR: u64 = 4;
/// A page of a paginated read bypasses the cache if it would take more than 1/N of it.
const PAGE_CACHE_DIVISOR: u64 = 512;

impl LiveGeneration {
    /// Opens a generation with its loaded contents, and starts its writer.
    pub(crate) fn start(
        engine: Arc<dyn Engine>,
        generation: Generation,
        contents: StoreContents,
        dir: &StoreDir,
        options: &Options,
    ) -> Result<LiveGeneration, StoreFault> {
        let index_staleness = Arc::new(contents.index_staleness(dir.maintenance_thresholds()));
        let StoreContents {
            state,
            meta,
            history_complete_from,
            dictionaries,
            damage,
            ..
        } = contents;

        let cache_bytes = options.cache_bytes;
        let queue = Arc::new(WriteQueue::default());
        let cache_entries =
            usize::try_from(cache_bytes / TYPICAL_VALUE_BYTES).unwrap_or(usize::MAX);

        let core = CoreState {
            history_complete_from,
            state,
            applied: meta.applied.clone(),
            journal: MetadataJournal::new(meta.applied.as_ref().map_or(0, |point| point.index)),
        };
        let sweep = SweepState::new(meta.swept_revision);
        let cluster_id = meta.cluster_id;

        let builder = BlockBuilder::new(
            dir.format(),
            dictionaries.clone(),
            dir.maintenance_thresholds().sample_bytes,
        );
        let writer = EngineWriter::new(
            queue.clone(),
            engine.clone(),
            meta,
            history_complete_from,
            builder,
            index_staleness.clone(),
        );
        *writer.damage.lock() = damage;
        let damage = writer.damage.clone();
        let writer = match options.drive {
            Drive::Thread => WriterHandle::Thread(Some(writer.start().map_err(EngineError::from)?)),
            Drive::Caller => WriterHandle::Caller(Box::new(Mutex::new(writer))),
        };

        Ok(LiveGeneration {
            core: StateLock::new(core),
            queue,
            cache: Cache::with(
                cache_entries,
                cache_bytes,
                ValueWeighter,
                FixedState::default(),
                DefaultLifecycle::default(),
            ),
            dictionaries,
            erasure: Mutex::default(),
            maintenance: Mutex::new(MaintenanceState {
                sweep,
                index_save: None,
            }),
            index_staleness,
            pin_count: AtomicUsize::new(0),
            damage,
            load_error: None,
            was_verification_requested: false,
            writer,
            cluster_id,
            engine,
            generation,
        })
    }

    /// Checks the caller's permission, and selects the revisions that a range read returns, both in
    /// the same state. Returns that plan and the compacted revision of the state.
    pub(crate) fn plan_read(
        &self,
        caller: &Caller,
        range: &Range,
    ) -> Result<(Plan, i64), ReadError> {
        let core = self.core.read();
        let keys = KeyRange::new(&range.key, &range.range_end);
        core.state.authorize(caller, AccessRequest::Read(keys))?;
        Ok((core.state.plan(range)?, core.state.compacted()))
    }

    /// The value of a revision; `None` if there is none, or it was removed.
    pub(crate) fn get_value(&self, revision: Revision) -> Result<Option<KeyValue>, StoreFault> {
        let should_cache = true;
        self.read_value(revision, should_cache)
    }

    /// Returns the source of the values for a planned range read. The values of a large read bypass
    /// the cache, where they would only evict values that are read often.
    pub(crate) fn values_for_plan(&self, plan: &Plan) -> PlanValues<'_> {
        let has_more_pages = plan.more();
        let divisor = if has_more_pages {
            PAGE_CACHE_DIVISOR
        } else {
            READ_CACHE_DIVISOR
        };
        PlanValues {
            live: self,
            should_cache: plan.memory_bytes() as u64 <= self.cache.capacity() / divisor,
        }
    }

    /// Like [`LiveGeneration::get_value`]. A value from the engine is added to the cache only if
    /// `should_cache`.
    pub(crate) fn read_value(
        &self,
        revision: Revision,
        should_cache: bool,
    ) -> Result<Option<KeyValue>, StoreFault> {
        // The queue first: a record leaves it only once the engine has it.
        match self.queue.find_record(revision) {
            Some(Record::Put(kv)) => return Ok(Some(kv)),
            Some(Record::Delete { .. }) => return Ok(None),
            None => {}
        }

        if let Some(kv) = self.cache.get(&revision) {
            return Ok(Some(kv));
        }

        self.read_from_engine(revision, should_cache)
            .inspect_err(|fault| {
                if let StoreFault::Damaged(reason) = fault {
                    self.damage.lock().record_block(revision, reason);
                }
            })
    }

    pub(crate) fn cached_value(&self, revision: Revision) -> Option<KeyValue> {
        self.cache.peek(&revision)
    }

    fn read_from_engine(
        &self,
        revision: Revision,
        should_cache: bool,
    ) -> Result<Option<KeyValue>, StoreFault> {
        let Some(block) = Block::find(&*self.engine, revision)? else {
            return Ok(None);
        };

        let kv = block.read_value(revision, &self.dictionaries)?;
        if should_cache && let Some(kv) = &kv {
            self.cache.insert(revision, kv.clone());
        }
        Ok(kv)
    }

    /// Writes one batch to the engine, unless the writer has its own thread; false if nothing was
    /// written.
    pub(crate) fn drive_writer(&self) -> Result<bool, StoreFault> {
        match &self.writer {
            WriterHandle::Thread(_) => Ok(false),
            WriterHandle::Caller(writer) => writer.lock().step(),
        }
    }

    /// Marks the store as failed, so that its health check, [`crate::Store::trouble`], reports the
    /// fault before the writer runs into it. Returns the fault.
    pub(crate) fn record_fault(&self, fault: StoreFault) -> StoreFault {
        // A full disk is not fatal: the writer retries until there is space.
        if !matches!(fault, StoreFault::NoSpace { .. }) {
            self.queue.fail(fault.clone());
        }
        fault
    }

    /// Waits until the first `item_count` items that were ever queued are in the engine.
    ///
    /// # Errors
    /// If the disk is full, or the writer has failed.
    pub(crate) fn wait_written(&self, item_count: u64) -> Result<(), StoreFault> {
        while !self.queue.has_written(item_count) && self.drive_writer()? {}
        self.queue.wait_written(item_count)
    }

    /// Makes everything durable that is queued, even if no entry has been applied since the last
    /// sync.
    pub(crate) fn sync_engine(&self) -> Result<(), StoreFault> {
        self.wait_written(self.queue.pushed_count())?;
        self.engine
            .sync()
            .map_err(|error| self.record_fault(error.into()))
    }

    /// Has the writer call `prepare` to fill a batch, and waits until that batch is in the engine.
    /// If `prepare` fails, nothing is written, and the store stays usable. On a full disk this
    /// returns an error, but the job stays queued, and the writer retries it until there is space.
    pub(crate) fn run_job<T: Send + 'static>(
        &self,
        prepare: impl Fn(BatchEdit<'_>) -> Result<T, StoreFault> + Send + Sync + 'static,
    ) -> Result<T, StoreFault> {
        // Otherwise jobs would pile up on a full disk.
        if let Some(fault) = self.queue.fault() {
            return Err(fault);
        }

        let result = Arc::new(Mutex::new(None));
        let result_slot = result.clone();
        let job = WriterJob(Arc::new(move |edit| {
            // The batch is written only if `prepare` succeeded.
            result_slot.lock().insert(prepare(edit)).is_ok()
        }));
        self.queue
            .push(QueueItem::new(Effects::default(), StoreChange::Job(job)));

        self.wait_written(self.queue.pushed_count())?;
        result
            .lock()
            .take()
            .expect("a job has run before its batch is written")
    }

    /// Waits until there is space for another item.
    ///
    /// # Errors
    /// If both the queue and the disk are full, or the writer has failed.
    pub(crate) fn wait_for_capacity(&self) -> Result<(), StoreFault> {
        while self.queue.is_full() && self.drive_writer()? {}
        self.queue.wait_for_capacity()
    }

    pub(crate) fn evict_from_cache(&self, revisions: &[Revision]) {
        for revision in revisions {
            self.cache.remove(revision);
        }
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.pin_count.load(Ordering::SeqCst) > 0
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.core
            .read()
            .applied
            .as_ref()
            .map_or(0, |point| point.index)
    }
}

impl Drop for LiveGeneration {
    /// Writes the queued items to the engine, unless the generation is abandoned, which means that
    /// its files are about to be deleted.
    fn drop(&mut self) {
        self.queue.close(self.generation.is_abandoned());
        match &mut self.writer {
            WriterHandle::Thread(thread) => {
                if let Some(Err(_)) = thread.take().map(JoinHandle::join) {
                    tracing::error!("the store's writer thread panicked");
                }
            }
            WriterHandle::Caller(writer) => writer.get_mut().run(),
        }
    }
}

/// Why a value could not be read.
#[derive(Debug, Clone)]
pub(crate) enum ValueError {
    /// There is no record: it was compacted meanwhile, or lost.
    NotFound(Revision),
    StoreFault(StoreFault),
}

impl From<ValueError> for StoreFault {
    /// For callers that know that nothing was compacted meanwhile: a missing record is damage.
    fn from(error: ValueError) -> StoreFault {
        match error {
            ValueError::NotFound(revision) => StoreFault::Damaged(format!(
                "the record of revision {}.{} is missing",
                revision.main, revision.sub
            )),
            ValueError::StoreFault(fault) => fault,
        }
    }
}

impl Values for LiveGeneration {
    type Error = ValueError;

    fn get(&self, revision: Revision) -> Result<KeyValue, ValueError> {
        PlanValues {
            live: self,
            should_cache: true,
        }
        .get(revision)
    }
}

/// See [`LiveGeneration::values_for_plan`].
pub(crate) struct PlanValues<'a> {
    live: &'a LiveGeneration,
    should_cache: bool,
}

impl Values for PlanValues<'_> {
    type Error = ValueError;

    fn get(&self, revision: Revision) -> Result<KeyValue, ValueError> {
        match self.live.read_value(revision, self.should_cache) {
            Ok(Some(kv)) => Ok(kv),
            Ok(None) => Err(ValueError::NotFound(revision)),
            Err(fault) => Err(ValueError::StoreFault(fault)),
        }
    }
}

/// Keeps a generation open, and prevents sweeps in it.
pub(crate) struct GenerationPin(Arc<LiveGeneration>);

impl GenerationPin {
    /// Pins a generation and reads its state at the same moment.
    pub(crate) fn new<T>(
        live: Arc<LiveGeneration>,
        read: impl FnOnce(&CoreState) -> T,
    ) -> (GenerationPin, T) {
        let core = live.core.read();
        live.pin_count.fetch_add(1, Ordering::SeqCst);
        let result = read(&core);
        drop(core);
        (GenerationPin(live), result)
    }

    pub(crate) fn live(&self) -> &LiveGeneration {
        &self.0
    }
}

impl Drop for GenerationPin {
    fn drop(&mut self) {
        self.0.pin_count.fetch_sub(1, Ordering::SeqCst);
    }
}
