//! The store: open, apply, read, make durable.
//!
//! The key index and the metadata are in memory (`core.state`). Applied records pass through a
//! queue to the *engine*, the ordered key-value storage beneath the store. A *generation* is one
//! complete copy of the data. Installing a snapshot replaces the one in use, the *live* generation.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use kv_core::{
    AccessRequest, Auth, Caller, KeyRange, Level, LevelRequest, LogCommand, Outcome, Range,
    RangeResult, Revision, State, Txn,
};
use parking_lot::{Mutex, RwLock};

use crate::{
    AppliedPoint, Loaded,
    apply::{self, Applied, CurrentValues, Entry, LogEntry},
    current::NEWEST_FORMAT,
    directory::{self, StoreDir, open_error},
    engine::{Engine, EngineError, Size},
    error::{OpenError, ReadError, StoreFault},
    live::{LiveGeneration, ValueError},
    load::{self, LoadMode, StoreContents},
    options::Options,
    prefetch::{fetch_values, may_take_long, plan_txn},
    sim::SimDir,
};

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeRead {
    /// The store's revision when the read was planned.
    pub header_revision: i64,
    /// What was read.
    pub result: RangeResult,
}

/// The applied state of a node. Clones are handles to the same store. Dropping the last one writes
/// what is still in memory and closes the store.
///
/// Calls may block on the disk, unless their documentation says otherwise, so do not make them on
/// an async thread.
#[derive(Clone)]
pub struct Store {
    pub(crate) inner: Arc<StoreInner>,
}

pub(crate) struct StoreInner {
    pub(crate) options: Options,
    /// Replaced when a snapshot is installed, or when a repair loads a damaged store.
    pub(crate) live: RwLock<Arc<LiveGeneration>>,
    /// Locked while entries are applied or a snapshot is installed.
    pub(crate) apply_lock: Mutex<()>,
    /// Locked during a sync.
    sync_lock: Mutex<()>,
    pub(crate) durable_index: AtomicU64,
    /// Sweeps keep the compacted revisions from this one on, because the archive still needs them.
    pub(crate) sweep_limit: AtomicI64,
    load_stats: Loaded,
    /// Dropped last, so that everything in the directory is closed before it is unlocked.
    pub(crate) dir: StoreDir,
}

impl Store {
    /// Opens the store in a directory, which is created if it is missing. Reads the saved index and
    /// what was written since, or everything if there is none.
    ///
    /// # Errors
    /// [`OpenError`]. For [`OpenError::Damaged`], see [`Store::set_aside`].
    pub fn open(dir: &Path, options: Options) -> Result<Store, OpenError> {
        Store::open_dir(
            StoreDir::open(dir, options.sled.clone(), NEWEST_FORMAT)?,
            options,
            dir,
        )
    }

    /// Opens a store in memory. Its contents are lost when it is closed.
    ///
    /// # Errors
    /// [`OpenError::Io`] if no thread can be started.
    pub fn in_memory(options: Options) -> Result<Store, OpenError> {
        Store::open_dir(StoreDir::Memory, options, Path::new("memory"))
    }

    /// Opens the store in a simulated directory.
    ///
    /// # Errors
    /// As [`Store::open`].
    pub fn open_simulated(dir: &SimDir, options: Options) -> Result<Store, OpenError> {
        Store::open_dir(
            StoreDir::Simulated(dir.mount()),
            options,
            Path::new("simulated"),
        )
    }

    /// Loads the store in `store_dir`, with a full verification if `distrust` has requested one.
    /// `dir` only names it in messages.
    pub(crate) fn open_dir(
        store_dir: StoreDir,
        options: Options,
        dir: &Path,
    ) -> Result<Store, OpenError> {
        let durable_index = store_dir.current().durable_index;
        let mode = if store_dir.is_verification_required() {
            LoadMode::Full
        } else {
            LoadMode::Quick
        };

        let (live, load_stats) = open_live_generation(&store_dir, &options, dir, &|engine| {
            load::read_contents(engine, durable_index, mode)
        })?;

        if mode == LoadMode::Full {
            store_dir
                .set_verification_required(false)
                .map_err(|error| open_error(dir, error.into()))?;
        }
        Ok(Store::new(store_dir, options, live, load_stats))
    }

    pub(crate) fn new(
        store_dir: StoreDir,
        options: Options,
        live: LiveGeneration,
        load_stats: Loaded,
    ) -> Store {
        let inner = StoreInner {
            options,
            live: RwLock::new(Arc::new(live)),
            apply_lock: Mutex::new(()),
            sync_lock: Mutex::new(()),
            durable_index: AtomicU64::new(store_dir.current().durable_index),
            sweep_limit: AtomicI64::new(i64::MAX),
            load_stats,
            dir: store_dir,
        };
        Store {
            inner: Arc::new(inner),
        }
    }

    /// Renames the directory of a damaged store to the first free `<dir>.damaged-N`, so that a new
    /// store can be opened and filled. Returns the new name. The store must be closed.
    ///
    /// # Errors
    /// If it cannot be renamed.
    pub fn set_aside(dir: &Path) -> io::Result<PathBuf> {
        directory::set_aside(dir)
    }

    /// Makes the next open read and verify everything. Call it when damage was found: that open
    /// then fails with [`OpenError::Damaged`], unless the damaged part is dispensable.
    pub fn distrust(&self) {
        if let Err(error) = self.inner.dir.set_verification_required(true) {
            tracing::warn!("cannot record that the next start has to verify the store: {error}");
        }
    }

    /// Whether the store has the newest format, 4. Until then it writes only what release 0.1.1 can
    /// read: it neither compresses values nor saves its index. Never blocks on the disk.
    pub fn format_is_current(&self) -> bool {
        self.inner.dir.format().is_newest()
    }

    /// Changes to the newest format, which release 0.1.1 cannot open. Nothing is rewritten.
    ///
    /// # Errors
    /// [`StoreFault`]; the call can be repeated.
    pub fn upgrade_format(&self) -> Result<(), StoreFault> {
        Ok(self.inner.dir.upgrade()?)
    }

    pub(crate) fn live(&self) -> Arc<LiveGeneration> {
        self.inner.live.read().clone()
    }

    /// What was found when the store was opened.
    pub fn loaded(&self) -> &Loaded {
        &self.inner.load_stats
    }

    /// The last applied entry; `None` if nothing was applied. Never blocks on the disk.
    pub fn applied(&self) -> Option<AppliedPoint> {
        self.live().core.read().applied.clone()
    }

    /// The log index up to which the store survives a power cut. The log can be purged up to this
    /// index, but no further. 0 before anything is durable. Never blocks on the disk.
    pub fn durable_index(&self) -> u64 {
        self.inner.durable_index.load(Ordering::Acquire)
    }

    /// Current revision. Never blocks on the disk.
    pub fn revision(&self) -> i64 {
        self.live().core.read().state.revision()
    }

    /// The compacted revision; -1 if there was no compaction. Never blocks on the disk.
    pub fn compacted(&self) -> i64 {
        self.live().core.read().state.compacted()
    }

    /// Calls `read` with the state, which contains leases and all other metadata. Never blocks on
    /// the disk. Nothing is applied while `read` runs, so it must be short.
    pub fn with_state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.live().core.read().state)
    }

    /// Number of keys. Never blocks on the disk.
    pub fn keys(&self) -> usize {
        self.live().core.read().state.keys()
    }

    /// Bytes of keys and values that have not been swept, including superseded ones. Quotas limit
    /// this number. It can differ between nodes at the same index. Never blocks on the disk.
    pub fn live_bytes(&self) -> u64 {
        self.live().core.read().state.live_bytes()
    }

    /// Size of the store on disk. Never blocks on the disk.
    ///
    /// # Errors
    /// If the files cannot be examined.
    pub fn size(&self) -> Result<Size, StoreFault> {
        Ok(self.live().engine.size()?)
    }

    /// Erases compacted values from all files, and frees all disk space that the store does not
    /// need. Reads and writes continue meanwhile. What an open snapshot needs stays, with a warning
    /// in the log.
    ///
    /// # Errors
    /// [`StoreFault`]; no data is lost.
    pub fn defragment(&self) -> Result<(), StoreFault> {
        self.erase_and_free()
    }

    /// Why the store cannot write to the engine, if that is the case: a full disk, after which it
    /// continues automatically, or a failure, after which the store must be reopened. Never blocks
    /// on the disk.
    pub fn trouble(&self) -> Option<StoreFault> {
        self.live().queue.fault()
    }

    /// Applies committed entries, which must directly follow the last applied one (the very first
    /// entry has index 0 or 1). Entries without a command are Raft's own. `raft` is Raft's encoded
    /// state after the last entry, which the store keeps without interpreting it.
    ///
    /// Returns the outcomes and the written records. Reads see the effects from now on. The effects
    /// survive a crash of the process about a second later, or more if the engine is behind, and a
    /// power cut after [`Store::sync`]. Until then, the log must keep the entries.
    ///
    /// # Errors
    /// After [`StoreFault::NoSpace`] nothing was applied, and the call can be repeated. The same
    /// holds for damage that [`Store::trouble`] does not report. After any other fault the store
    /// must be reopened.
    ///
    /// # Panics
    /// If two threads apply at once, or if the entries do not follow the last applied one: either
    /// would make this node's state differ from that of the others.
    pub fn apply(&self, entries: &[Entry], raft: Bytes) -> Result<Applied, StoreFault> {
        let entries: Vec<_> = entries
            .iter()
            .map(|(index, command)| (*index, command.clone().map(LogCommand::Plain)))
            .collect();
        let applied = self.apply_entries(&entries, raft);
        // Callers of this method cannot repair a store, so the next open has to tell them to
        // rebuild it.
        if matches!(applied, Err(StoreFault::Damaged(_))) {
            self.distrust();
        }
        applied
    }

    /// Like [`Store::apply`], for every kind of log entry, and for a caller that repairs damage.
    ///
    /// # Errors
    /// As [`Store::apply`].
    pub fn apply_entries(
        &self,
        entries: &[LogEntry<'_>],
        raft: Bytes,
    ) -> Result<Applied, StoreFault> {
        let apply_guard = self.inner.apply_lock.try_lock();
        assert!(apply_guard.is_some(), "two threads apply entries at once");
        apply::apply(&self.live(), entries, raft)
    }

    /// Whether [`Store::apply`] may take long, because of the commands or because much is queued
    /// for the engine. Never blocks on the disk.
    pub fn apply_may_block(&self, entries: &[LogEntry<'_>]) -> bool {
        // `commands` omits the large revisions that a standby copies, which always take long.
        let has_large_copy = entries
            .iter()
            .any(|(_, command)| matches!(command, Some(LogCommand::CopyLarge { .. })));
        let mut commands = apply::commands(entries);
        has_large_copy
            || self.live().queue.is_half_full()
            || self.with_state(|state| commands.any(|command| may_take_long(state, command)))
    }

    /// Calls `read` with the users and roles while the state is locked. Never blocks on the disk.
    pub fn auth<T>(&self, read: impl FnOnce(&Auth) -> T) -> T {
        read(self.live().core.read().state.auth())
    }

    /// Checks in the current state whether the caller has permission for a request. Never blocks on
    /// the disk.
    ///
    /// # Errors
    /// The reason, if permission is denied.
    pub fn authorize(
        &self,
        caller: &Caller,
        request: AccessRequest<'_>,
    ) -> Result<(), kv_core::Error> {
        self.live().core.read().state.authorize(caller, request)
    }

    /// Reads keys at a revision. Does not wait for writers.
    ///
    /// # Errors
    /// [`ReadError::Refused`] for a revision that is compacted or in the future.
    pub fn range(&self, range: &Range) -> Result<RangeRead, ReadError> {
        // `Caller::Node` has all permissions.
        self.range_by(&Caller::Node, range)
    }

    /// Like [`Store::range`], for a caller. The permission check and the read use the same state,
    /// so nothing that was written after a permission was revoked is visible.
    ///
    /// # Errors
    /// As [`Store::range`], and if the caller lacks permission.
    pub fn range_by(&self, caller: &Caller, range: &Range) -> Result<RangeRead, ReadError> {
        self.range_if(caller, range, |_| Ok(()))
    }

    /// Like [`Store::range_by`], if `admit` accepts the number of bytes that the result will take
    /// in memory. It is asked before any value is read, and again if a compaction makes the read
    /// start over.
    ///
    /// # Errors
    /// As [`Store::range_by`], and that of `admit`.
    pub fn range_if<E: From<ReadError>>(
        &self,
        caller: &Caller,
        range: &Range,
        mut admit: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<RangeRead, E> {
        loop {
            let live = self.live();
            let (plan, compacted) = live.plan_read(caller, range)?;
            admit(plan.memory_bytes())?;

            let header_revision = plan.header_revision;
            let values = live.values_for_plan(&plan);
            // The closure serves a read of keys only from the key index.
            match plan.finish_with(|lookup| live.core.read().state.look_up(lookup), &values) {
                Ok(result) => {
                    return Ok(RangeRead {
                        header_revision,
                        result,
                    });
                }
                // A compaction removed a value after the read was planned: plan it again.
                Err(ValueError::NotFound(_)) if live.core.read().state.compacted() > compacted => {}
                Err(error) => {
                    return Err(ReadError::from(live.record_damage(error.into())).into());
                }
            }
        }
    }

    /// Lists one level of a hierarchy of keys, like the entries of a directory. The caller must be
    /// allowed to read all keys with the prefix. Returns the current revision and the listing. In
    /// the request, revision 0 means the current one.
    ///
    /// # Errors
    /// As [`State::level`], and if the caller lacks permission.
    pub fn level_by(
        &self,
        caller: &Caller,
        request: &LevelRequest<'_>,
    ) -> Result<(i64, Level), kv_core::Error> {
        let live = self.live();
        let core = live.core.read();

        let (key, range_end) = match request.prefix {
            // As in etcd, a zero byte as both key and range end means all keys.
            [] => (Bytes::from_static(&[0]), Bytes::from_static(&[0])),
            prefix => (Bytes::copy_from_slice(prefix), kv_core::prefix_end(prefix)),
        };
        core.state
            .authorize(caller, AccessRequest::Read(KeyRange::new(&key, &range_end)))?;

        let current = core.state.revision();
        let revision = if request.revision == 0 {
            current
        } else {
            request.revision
        };
        let level = core.state.level(&LevelRequest {
            revision,
            ..*request
        })?;
        Ok((current, level))
    }

    /// Executes a read-only transaction. Its values are prefetched, so that the state is not locked
    /// while the disk is read, except for values that `prefetch` does not cover.
    ///
    /// # Errors
    /// [`ReadError::StoreFault`]; errors of the data model are in the outcome.
    ///
    /// # Panics
    /// If the transaction is not [`Txn::is_read_only`].
    pub fn read_txn(&self, txn: &Txn) -> Result<Outcome, ReadError> {
        self.read_txn_by(&Caller::Node, txn)
    }

    /// Like [`Store::read_txn`], for a caller. The permission check and the reads use the same
    /// state.
    ///
    /// # Errors
    /// As [`Store::read_txn`], and if the caller lacks permission.
    ///
    /// # Panics
    /// As [`Store::read_txn`].
    pub fn read_txn_by(&self, caller: &Caller, txn: &Txn) -> Result<Outcome, ReadError> {
        self.read_txn_if(caller, txn, |_| Ok(()))
    }

    /// Like [`Store::read_txn_by`], if `admit` accepts the number of bytes that the comparisons and
    /// both branches take in memory. It is asked before any value is read.
    ///
    /// # Errors
    /// As [`Store::read_txn_by`], and that of `admit`.
    ///
    /// # Panics
    /// As [`Store::read_txn`].
    pub fn read_txn_if<E: From<ReadError>>(
        &self,
        caller: &Caller,
        txn: &Txn,
        admit: impl FnOnce(usize) -> Result<(), E>,
    ) -> Result<Outcome, E> {
        let live = self.live();
        let (revisions, bytes) = {
            let core = live.core.read();
            core.state
                .authorize(caller, AccessRequest::Txn(txn))
                .map_err(ReadError::from)?;
            plan_txn(&core.state, txn)
        };

        admit(bytes)?;
        Ok(read_planned_txn(&live, caller, txn, revisions)?)
    }

    /// With [`Drive::Caller`](crate::Drive::Caller), writes one batch of applied entries to the
    /// engine; false if nothing was written. Waits while the disk is full.
    ///
    /// # Errors
    /// [`StoreFault`], after which the store must be reopened.
    pub fn drive(&self) -> Result<bool, StoreFault> {
        self.live().drive_writer()
    }

    /// Makes everything applied before the call durable against a power cut, and returns the
    /// durable index.
    ///
    /// # Errors
    /// [`StoreFault`]; the durable index stays the same.
    pub fn sync(&self) -> Result<u64, StoreFault> {
        let _sync_guard = self.inner.sync_lock.lock();
        let live = self.live();
        let (pushed_count, index) = {
            let core = live.core.read();
            (
                live.queue.pushed_count(),
                core.applied.as_ref().map_or(0, |point| point.index),
            )
        };
        if index <= self.durable_index() {
            return Ok(self.durable_index());
        }

        live.wait_written(pushed_count)?;
        test_only_bug!("purge-beyond-durable" =>
            return Ok(crate::planted::mark_durable_unsynced(&self.inner.durable_index, index)));
        live.engine
            .sync()
            .map_err(|error| live.record_fault(error.into()))?;

        self.inner.dir.record_durable(&live.generation, index)?;
        self.inner.durable_index.fetch_max(index, Ordering::AcqRel);
        Ok(self.durable_index())
    }
}

/// Opens the live generation, if `read` can build its state.
pub(crate) fn open_live_generation(
    store_dir: &StoreDir,
    options: &Options,
    dir: &Path,
    read: &dyn Fn(&dyn Engine) -> Result<StoreContents, StoreFault>,
) -> Result<(LiveGeneration, Loaded), OpenError> {
    let (engine, generation, mut contents) = store_dir
        .open_live(&|engine| read(engine).map_err(into_engine_error))
        .map_err(|error| open_error(dir, error))?;
    contents
        .delete_discarded(&*engine)
        .map_err(|fault| open_error(dir, into_engine_error(fault)))?;

    let meta = &mut contents.meta;
    let load_stats = contents.stats.clone();
    if let (Some(found), Some(expected)) = (meta.cluster_id, options.cluster_id)
        && found != expected
    {
        return Err(OpenError::OtherCluster {
            dir: dir.to_owned(),
            found,
            expected,
        });
    }
    meta.cluster_id = meta.cluster_id.or(options.cluster_id);

    if !matches!(store_dir, StoreDir::Memory) {
        tracing::info!(
            dir = %dir.display(),
            keys = load_stats.keys,
            records = load_stats.records,
            revision = meta.revision,
            duration_ms = load_stats.duration.as_millis(),
            "store open"
        );
    }

    let live = LiveGeneration::start(engine, generation, contents, store_dir, options).map_err(
        |fault| OpenError::Io {
            dir: dir.to_owned(),
            reason: fault.to_string(),
        },
    )?;
    Ok((live, load_stats))
}

fn into_engine_error(fault: StoreFault) -> EngineError {
    match fault {
        StoreFault::Engine(error) => error,
        StoreFault::Damaged(reason) => EngineError::Corrupt(reason),
        StoreFault::NoSpace {
            free_bytes,
            needed_bytes,
        } => EngineError::NoSpace {
            free_bytes,
            needed_bytes,
        },
    }
}

/// Executes a read-only transaction after prefetching these revisions. The permissions may have
/// changed since it was planned.
fn read_planned_txn(
    live: &LiveGeneration,
    caller: &Caller,
    txn: &Txn,
    revisions: Vec<Revision>,
) -> Result<Outcome, ReadError> {
    let fetched = fetch_values(live, revisions).map_err(|fault| live.record_damage(fault))?;

    let core = live.core.read();
    core.state.authorize(caller, AccessRequest::Txn(txn))?;
    let values = CurrentValues {
        live,
        prefetched: &fetched,
        // A read-only transaction writes nothing.
        written: &[],
    };
    Ok(core
        .state
        .read_txn(&values, txn)
        .map_err(|error| live.record_damage(error.into()))?)
}
