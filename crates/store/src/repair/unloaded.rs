//! Handles an *unloaded* store: one whose state cannot be built, for example because a damaged
//! block is newer than the saved index.
//!
//! The directory stays locked and its data unchanged. In memory the store is empty, and rejects log
//! entries. It can still serve records to peers, load its state with the help of their records, or
//! install a snapshot, which replaces the old data only once it is durable. The caller must not run
//! these operations concurrently.
//!
//! A store is *distrusted* if the previous process found damage, and requested a full verification.
//! A *generation* is one complete copy of the store's data, and the live one is the one in use.

use std::{
    cell::RefCell,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use crate::{
    OpenError, Options, Store, StoreFault,
    directory::StoreDir,
    engine::{Engine, EngineError},
    load::{self, LoadMode},
    repair_records::RepairRecords,
    scrub::scan_for_damage,
    store::open_live_generation,
    walk::RevisionSpan,
};

/// Opens a store despite damage. After [`Store::distrust`], also verifies every value, so that all
/// damaged ones are known.
pub(crate) fn open(store_dir: StoreDir, options: Options, dir: &Path) -> Result<Store, OpenError> {
    let try_open = |store_dir: &StoreDir| {
        let durable_index = store_dir.current().durable_index;
        open_live_generation(store_dir, &options, dir, &|engine| {
            // `Quick` reads only the saved index and the later blocks, if that is possible.
            load::read_contents(engine, durable_index, LoadMode::Quick)
        })
    };

    let (mut live, stats) = match try_open(&store_dir) {
        Err(OpenError::Damaged { reason, .. }) => {
            // Substitute an empty generation in memory. The recorded fault makes it reject entries.
            let (mut live, stats) = try_open(&StoreDir::Memory)?;
            live.record_fault(StoreFault::Damaged(reason.clone()));
            live.load_error = Some(reason);
            let store = Store::new(store_dir, options, live, stats);
            // The directory's durable index does not apply to the empty generation.
            store.inner.durable_index.store(0, Ordering::Release);
            return Ok(store);
        }
        opened => opened?,
    };

    live.was_verification_requested = store_dir.is_verification_required();
    let store = Store::new(store_dir, options, live, stats);
    if was_verification_requested(&store) {
        verify_all_values(&store).map_err(|fault| OpenError::Io {
            dir: dir.to_owned(),
            reason: fault.to_string(),
        })?;
    }
    Ok(store)
}

/// Records all damaged values, and then clears the request to verify the store at the next open.
fn verify_all_values(store: &Store) -> Result<(), StoreFault> {
    let mut scan_position = Default::default();
    let bytes_max = u64::MAX;
    while scan_for_damage(store, &mut scan_position, bytes_max)? {}
    Ok(store
        .inner
        .dir
        .set_verification_required(false)
        .map_err(EngineError::from)?)
}

/// The reason why the state could not be built; `None` if the store is loaded. An unloaded store
/// must not be read.
pub fn load_error(store: &Store) -> Option<String> {
    store.live().load_error.clone()
}

/// Whether [`Store::distrust`] was called before this open.
pub fn was_verification_requested(store: &Store) -> bool {
    store.live().was_verification_requested
}

/// The result of [`load()`].
#[derive(Debug, PartialEq, Eq)]
pub enum LoadOutcome {
    /// The state is loaded. The damaged blocks have yet to be repaired.
    Loaded,
    /// The store needs the records of these spans, without their values. If the list is empty,
    /// records from peers cannot help.
    NeedsRecords(Vec<RevisionSpan>),
}

/// Retries building the state of an unloaded store, with records from peers in place of damaged
/// blocks. The stored count and checksum of all revisions verify that they are exactly the records
/// that the blocks contained.
///
/// # Errors
/// As [`Store::open`], except for damage.
pub fn load(
    store: &Store,
    dir: &Path,
    peer_records: &RepairRecords,
) -> Result<LoadOutcome, OpenError> {
    let inner = &store.inner;
    let durable_index = inner.dir.current().durable_index;
    let missing_spans = RefCell::new(Vec::new());

    let opened = open_live_generation(&inner.dir, &inner.options, dir, &|engine| {
        let mut gaps = Vec::new();
        let contents = load::read_with_peer_records(
            engine,
            durable_index,
            LoadMode::Quick,
            peer_records,
            &mut gaps,
        );
        // The engine calls this closure for each copy of its index until one loads, starting with
        // the most promising one. So the gaps that were reported first are kept.
        if missing_spans.borrow().is_empty() {
            missing_spans.replace(gaps);
        }
        contents
    });

    match opened {
        Ok((live, _)) => {
            *inner.live.write() = Arc::new(live);
            inner
                .durable_index
                .store(inner.dir.current().durable_index, Ordering::Release);
            Ok(LoadOutcome::Loaded)
        }
        Err(OpenError::Damaged { .. }) => Ok(LoadOutcome::NeedsRecords(missing_spans.take())),
        Err(error) => Err(error),
    }
}

/// Calls `read` with the engine on disk of an unloaded store, unless that belongs to another
/// cluster or its meta record is unreadable.
///
/// An engine deletes unused files once it has opened successfully, but an unloaded store must not
/// change. So `read` runs inside the callback that verifies the engine, and the callback then fails
/// on purpose. That error is returned only if `read` never ran.
pub(super) fn inspect_engine<T>(
    store: &Store,
    read: impl Fn(&dyn Engine) -> Result<T, StoreFault>,
) -> Result<T, StoreFault> {
    let result = RefCell::new(None);
    let Err(error) = store
        .inner
        .dir
        .open_live::<std::convert::Infallible>(&|engine| {
            let durable_index = 0;
            let is_same_cluster = load::load_meta(engine, durable_index)
                .is_ok_and(|meta| meta.cluster_id == store.inner.options.cluster_id);
            if is_same_cluster {
                result.replace(Some(read(engine)));
            }
            Err(EngineError::Stopped(
                "the store may belong to another cluster".into(),
            ))
        });

    result.take().unwrap_or(Err(error.into()))
}

/// After a snapshot has replaced an unloaded store, moves its files to the first free
/// `<dir>.damaged-N`. The next open would delete them. Returns that directory, or `None` if there
/// was nothing to move: the store is not on disk, is still unloaded, or has no old files.
///
/// # Errors
/// If they cannot be moved.
pub fn preserve_replaced_files(store: &Store, dir: &Path) -> io::Result<Option<PathBuf>> {
    if !matches!(store.inner.dir, StoreDir::Disk(_)) || load_error(store).is_some() {
        return Ok(None);
    }

    let live_name = format!("generation-{}", store.inner.dir.current().generation);
    let mut names = (1_u64..).map(|number| dir.with_extension(format!("damaged-{number}")));
    let target_dir = names
        .find(|name| !name.exists())
        .expect("there are enough numbers");

    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name != *live_name && name.to_string_lossy().starts_with("generation-") {
            fs::create_dir_all(&target_dir)?;
            fs::rename(dir.join(&name), target_dir.join(&name))?;
        }
    }
    Ok(target_dir.exists().then_some(target_dir))
}
