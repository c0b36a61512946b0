//! An open generation: the state, the queue in front of the engine, the engine, and the cache above
//! it.
//!
//! A reader keeps the generation that it started with, so it never sees a mix of old and new data
//! after an install. Locks are taken in this order: core, queue. None is held during the engine's
//! I/O, except when a command needs a value that was not prefetched (see `prefetch`).

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread::JoinHandle,
};

use foldhash::fast::FixedState;
use kv_core::{
    Caller, Effects, KeyRange, KeyValue, Plan, Range, Record, Request, Revision, State, Values,
};
use parking_lot::{Mutex, RwLock};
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
    job::{Edit, Job},
    journal::Journal,
    load::Contents,
    queue::{Change, Item, Queue},
    saved_index::Staleness,
    sweep::{Sweep, Upkeep},
    writer::Writer,
};

/// Data that changes together, under one lock.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) state: State,
    pub(crate) applied: Option<AppliedPoint>,
    pub(crate) journal: Journal,
    /// All records and authors from this revision on are present. It is at most the compacted
    /// revision.
    pub(crate) complete_from: i64,
}

/// Which revisions a read of the history may see.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Visibility {
    Uncompacted,
    Unswept,
}

impl Core {
    pub(crate) fn oldest_revision(&self, visibility: Visibility) -> i64 {
        match visibility {
            Visibility::Uncompacted => self.state.compacted(),
            Visibility::Unswept => self.complete_from,
        }
    }

    /// Whether a sweep would destroy complete revisions beyond its limit.
    pub(crate) fn retains(&self, sweep_limit: i64) -> bool {
        self.state.compacted() > sweep_limit.max(self.complete_from)
    }

    /// Notes that compacted revisions may be incomplete from now on.
    pub(crate) fn give_up_compacted(&mut self) {
        self.complete_from = self.state.compacted();
    }
}

#[derive(Debug, Clone)]
struct Weight;

/// Bytes of a cached value besides its key and value: two revisions, the handles, and the cache's
/// own data.
const ENTRY_OVERHEAD_BYTES: u64 = 200;

impl Weighter<Revision, KeyValue> for Weight {
    fn weight(&self, _: &Revision, kv: &KeyValue) -> u64 {
        (kv.key.len() + kv.value.len()) as u64 + ENTRY_OVERHEAD_BYTES
    }
}

/// Who writes the queue to the engine.
enum Driver {
    Thread(Option<JoinHandle<()>>),
    Caller(Box<Mutex<Writer>>),
}

pub(crate) struct Live {
    pub(crate) core: RwLock<Core>,
    pub(crate) queue: Arc<Queue>,
    /// Values by revision. The value of a revision never changes, so the cache is never stale.
    cache: Cache<Revision, KeyValue, Weight, FixedState>,
    pub(crate) dictionaries: Arc<Dictionaries>,
    /// Locked before `upkeep`.
    pub(crate) erasure: Mutex<EraseState>,
    pub(crate) upkeep: Mutex<Upkeep>,
    pub(crate) staleness: Arc<Staleness>,
    /// Number of [`Pin`]s, which prevent sweeps. Changed with the core locked.
    pins: AtomicUsize,
    /// Locked last, and only briefly.
    pub(crate) findings: Arc<Mutex<DamageTracker>>,
    /// Why this is only an empty stand-in for the generation on disk, see `repair::unloaded`.
    pub(crate) unloaded: Option<String>,
    pub(crate) was_distrusted: bool,
    writer: Driver,
    pub(crate) cluster_id: Option<u64>,
    pub(crate) engine: Arc<dyn Engine>,
    /// Dropped last, so that the engine is closed before its files are removed.
    pub(crate) generation: Generation,
}

/// Expected size of a value, from which the cache derives the size of its tables.
const TYPICAL_VALUE_BYTES: u64 = 512;
/// A read bypasses the cache if it would take more than 1/N of it.
const READ_CACHE_SHARE: u64 = 4;
/// A page of a paginated read bypasses the cache if it would take more than 1/N of it.
const PAGE_CACHE_SHARE: u64 = 512;

impl Live {
    pub(crate) fn start(
        engine: Arc<dyn Engine>,
        generation: Generation,
        contents: Contents,
        home: &StoreDir,
        options: &Options,
    ) -> Result<Live, StoreFault> {
        let staleness = Arc::new(contents.staleness(home.tuning()));
        let Contents {
            state,
            meta,
            dictionaries,
            findings,
            ..
        } = contents;
        let cache_bytes = options.cache_bytes;
        let queue = Arc::new(Queue::default());
        let entries = usize::try_from(cache_bytes / TYPICAL_VALUE_BYTES).unwrap_or(usize::MAX);
        let core = Core {
            complete_from: state.compacted(),
            state,
            applied: meta.applied.clone(),
            journal: Journal::new(meta.applied.as_ref().map_or(0, |point| point.index)),
        };
        let sweep = Sweep::new(meta.swept);
        let cluster_id = meta.cluster_id;
        let builder = BlockBuilder::new(
            home.format(),
            dictionaries.clone(),
            home.tuning().sample_bytes,
        );
        let writer = Writer::new(
            queue.clone(),
            engine.clone(),
            meta,
            builder,
            staleness.clone(),
        );
        *writer.findings.lock() = findings;
        let findings = writer.findings.clone();
        let writer = match options.drive {
            Drive::Thread => Driver::Thread(Some(writer.start().map_err(EngineError::from)?)),
            Drive::Caller => Driver::Caller(Box::new(Mutex::new(writer))),
        };
        Ok(Live {
            core: RwLock::new(core),
            queue,
            cache: Cache::with(
                entries,
                cache_bytes,
                Weight,
                FixedState::default(),
                DefaultLifecycle::default(),
            ),
            dictionaries,
            erasure: Mutex::default(),
            upkeep: Mutex::new(Upkeep {
                sweep,
                saving: None,
            }),
            staleness,
            pins: AtomicUsize::new(0),
            findings,
            unloaded: None,
            was_distrusted: false,
            writer,
            cluster_id,
            engine,
            generation,
        })
    }

    /// Plans a read for a caller, whose permission is checked in the same state. Also returns its
    /// compacted revision.
    pub(crate) fn plan(&self, caller: &Caller, range: &Range) -> Result<(Plan, i64), ReadError> {
        let core = self.core.read();
        let keys = KeyRange::new(&range.key, &range.range_end);
        core.state.authorize(caller, Request::Read(keys))?;
        Ok((core.state.plan(range)?, core.state.compacted()))
    }

    /// The value of a revision; `None` if there is none, or it was removed.
    pub(crate) fn value(&self, at: Revision) -> Result<Option<KeyValue>, StoreFault> {
        self.read(at, true)
    }

    /// The values for a plan. Those of a long list bypass the cache: they would only replace the
    /// values that are read often.
    pub(crate) fn values_for(&self, plan: &Plan) -> PlanValues<'_> {
        let share = if plan.more() {
            PAGE_CACHE_SHARE
        } else {
            READ_CACHE_SHARE
        };
        PlanValues {
            live: self,
            is_cached: plan.memory_bytes() as u64 <= self.cache.capacity() / share,
        }
    }

    /// Like [`Live::value`]. A value from the engine is added to the cache only if `is_cached`.
    pub(crate) fn read(
        &self,
        at: Revision,
        is_cached: bool,
    ) -> Result<Option<KeyValue>, StoreFault> {
        // The queue first: a record leaves it only once the engine has it.
        match self.queue.find(at) {
            Some(Record::Put(kv)) => return Ok(Some(kv)),
            Some(Record::Delete { .. }) => return Ok(None),
            None => {}
        }
        if let Some(kv) = self.cache.get(&at) {
            return Ok(Some(kv));
        }
        self.read_stored(at, is_cached).inspect_err(|fault| {
            if let StoreFault::Damaged(why) = fault {
                self.findings.lock().record_block(at, why);
            }
        })
    }

    pub(crate) fn cached(&self, at: Revision) -> Option<KeyValue> {
        self.cache.peek(&at)
    }

    fn read_stored(&self, at: Revision, is_cached: bool) -> Result<Option<KeyValue>, StoreFault> {
        let Some(block) = Block::find(&*self.engine, at)? else {
            return Ok(None);
        };
        let kv = block.read_value(at, &self.dictionaries)?;
        if is_cached && let Some(kv) = &kv {
            self.cache.insert(at, kv.clone());
        }
        Ok(kv)
    }

    /// Writes one batch to the engine, unless the writer has its own thread; false if nothing was
    /// written.
    pub(crate) fn drive(&self) -> Result<bool, StoreFault> {
        match &self.writer {
            Driver::Thread(_) => Ok(false),
            Driver::Caller(writer) => writer.lock().step(),
        }
    }

    /// Lets [`crate::Store::trouble`] report a fault after which the store must be reopened. The
    /// writer may only notice it later.
    pub(crate) fn note(&self, fault: StoreFault) -> StoreFault {
        if !matches!(fault, StoreFault::NoSpace { .. }) {
            self.queue.fail(fault.clone());
        }
        fault
    }

    /// Waits until the first `items` items are in the engine.
    ///
    /// # Errors
    /// If the disk is full, or the writer has failed.
    pub(crate) fn wait_written(&self, items: u64) -> Result<(), StoreFault> {
        while !self.queue.has_written(items) && self.drive()? {}
        self.queue.wait_written(items)
    }

    /// Makes everything durable that is queued, even if no entry has been applied since the last
    /// sync.
    pub(crate) fn sync_engine(&self) -> Result<(), StoreFault> {
        self.wait_written(self.queue.pushed())?;
        self.engine.sync().map_err(|error| self.note(error.into()))
    }

    /// Lets `work` prepare a batch, and waits until that is in the engine. If `work` fails, nothing
    /// is written, and the store continues. On a full disk this returns early, and `work` runs
    /// again until there is space.
    pub(crate) fn edit<T: Send + 'static>(
        &self,
        work: impl Fn(Edit<'_>) -> Result<T, StoreFault> + Send + Sync + 'static,
    ) -> Result<T, StoreFault> {
        // Otherwise jobs would pile up on a full disk.
        self.queue.fault().map_or(Ok(()), Err)?;
        let result = Arc::new(Mutex::new(None));
        let shared = result.clone();
        let job = Job(Arc::new(move |edit| {
            shared.lock().insert(work(edit)).is_ok()
        }));
        self.queue
            .push(Item::new(Effects::default(), Change::Job(job)));
        self.wait_written(self.queue.pushed())?;
        result
            .lock()
            .take()
            .expect("a job has run before its batch is written")
    }

    /// Waits until there is space for another item.
    ///
    /// # Errors
    /// If both the queue and the disk are full, or the writer has failed.
    pub(crate) fn admit(&self) -> Result<(), StoreFault> {
        while self.queue.is_full() && self.drive()? {}
        self.queue.admit()
    }

    pub(crate) fn forget(&self, dropped: &[Revision]) {
        for at in dropped {
            self.cache.remove(at);
        }
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.pins.load(Ordering::SeqCst) > 0
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.core
            .read()
            .applied
            .as_ref()
            .map_or(0, |point| point.index)
    }
}

impl Drop for Live {
    /// Writes the queued items to the engine, unless the generation is abandoned.
    fn drop(&mut self) {
        self.queue.close(self.generation.is_abandoned());
        match &mut self.writer {
            Driver::Thread(thread) => {
                if let Some(Err(_)) = thread.take().map(JoinHandle::join) {
                    tracing::error!("the store's writer thread panicked");
                }
            }
            Driver::Caller(writer) => writer.get_mut().run(),
        }
    }
}

/// Why a value could not be read.
#[derive(Debug, Clone)]
pub(crate) enum Missing {
    /// There is no record: it was compacted meanwhile, or lost.
    Gone(Revision),
    StoreFault(StoreFault),
}

impl From<Missing> for StoreFault {
    /// For callers that know that nothing was compacted meanwhile: a missing record is damage.
    fn from(missing: Missing) -> StoreFault {
        match missing {
            Missing::Gone(at) => StoreFault::Damaged(format!(
                "the record of revision {}.{} is missing",
                at.main, at.sub
            )),
            Missing::StoreFault(fault) => fault,
        }
    }
}

impl Values for Live {
    type Error = Missing;

    fn get(&self, at: Revision) -> Result<KeyValue, Missing> {
        PlanValues {
            live: self,
            is_cached: true,
        }
        .get(at)
    }
}

/// See [`Live::values_for`].
pub(crate) struct PlanValues<'a> {
    live: &'a Live,
    is_cached: bool,
}

impl Values for PlanValues<'_> {
    type Error = Missing;

    fn get(&self, at: Revision) -> Result<KeyValue, Missing> {
        match self.live.read(at, self.is_cached) {
            Ok(Some(kv)) => Ok(kv),
            Ok(None) => Err(Missing::Gone(at)),
            Err(fault) => Err(Missing::StoreFault(fault)),
        }
    }
}

/// Keeps a generation open, and prevents sweeps in it.
pub(crate) struct Pin(Arc<Live>);

impl Pin {
    /// Pins a generation and reads its state at the same moment.
    pub(crate) fn new<T>(live: Arc<Live>, read: impl FnOnce(&Core) -> T) -> (Pin, T) {
        let core = live.core.read();
        live.pins.fetch_add(1, Ordering::SeqCst);
        let seen = read(&core);
        drop(core);
        (Pin(live), seen)
    }

    pub(crate) fn live(&self) -> &Live {
        &self.0
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.0.pins.fetch_sub(1, Ordering::SeqCst);
    }
}
