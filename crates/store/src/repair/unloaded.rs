//! Handles an *unloaded* store: one whose state cannot be built, for example because a damaged
//! block is newer than the saved index.
//!
//! The directory stays locked and its data unchanged. In memory the store is empty, and rejects log
//! entries. It can still serve records to peers, load its state with the help of their records, or
//! install a snapshot, which replaces the old data only once it is durable. The caller must not run
//! these operations concurrently.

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
    load::{self, Reading},
    repair_records::RepairRecords,
    scrub::search,
    store::open_live,
    walk::Span,
};

/// Opens a store despite damage. After [`Store::distrust`], also verifies every value, so that all
/// damaged pieces are known.
pub(crate) fn open(home: StoreDir, options: Options, dir: &Path) -> Result<Store, OpenError> {
    let read = |home: &StoreDir| {
        let durable = home.current().durable_index;
        open_live(home, &options, dir, &|engine| {
            load::read(engine, durable, Reading::Quick)
        })
    };
    let (mut live, loaded) = match read(&home) {
        Err(OpenError::Damaged { reason, .. }) => {
            let (mut live, loaded) = read(&StoreDir::Memory)?;
            live.note(StoreFault::Damaged(reason.clone()));
            live.unloaded = Some(reason);
            let store = Store::new(home, options, live, loaded);
            store.inner.durable.store(0, Ordering::Release);
            return Ok(store);
        }
        opened => opened?,
    };
    live.was_distrusted = home.is_verification_required();
    let store = Store::new(home, options, live, loaded);
    if was_distrusted(&store) {
        verify(&store).map_err(|fault| OpenError::Io {
            dir: dir.to_owned(),
            reason: fault.to_string(),
        })?;
    }
    Ok(store)
}

fn verify(store: &Store) -> Result<(), StoreFault> {
    let mut scrub = Default::default();
    while search(store, &mut scrub, u64::MAX)? {}
    Ok(store
        .inner
        .home
        .set_verification_required(false)
        .map_err(EngineError::from)?)
}

/// The reason why the state could not be built; `None` if the store is loaded. An unloaded store
/// must not be read.
pub fn unloaded(store: &Store) -> Option<String> {
    store.live().unloaded.clone()
}

/// Whether [`Store::distrust`] was called before this open.
pub fn was_distrusted(store: &Store) -> bool {
    store.live().was_distrusted
}

/// The result of [`load()`].
#[derive(Debug, PartialEq, Eq)]
pub enum Loading {
    /// The state is loaded. The damaged blocks have yet to be repaired.
    Done,
    /// The store needs the records of these spans, without their values. If the list is empty,
    /// records from peers cannot help.
    Lacks(Vec<Span>),
}

/// Retries building the state of an [`unloaded`] store, with records from peers in place of damaged
/// blocks. The stored tally verifies that they are exactly the records that the blocks contained.
///
/// # Errors
/// As [`Store::open`], except for damage.
pub fn load(store: &Store, dir: &Path, copies: &RepairRecords) -> Result<Loading, OpenError> {
    let inner = &store.inner;
    let durable = inner.home.current().durable_index;
    let lacking = RefCell::new(Vec::new());
    let read = |engine: &dyn Engine| {
        let mut gaps = Vec::new();
        let contents = load::read_with(engine, durable, Reading::Quick, copies, &mut gaps);
        // Keep the first gaps reported, because the engine tries the most promising copy of its
        // index first.
        if lacking.borrow().is_empty() {
            lacking.replace(gaps);
        }
        contents
    };
    match open_live(&inner.home, &inner.options, dir, &read) {
        Ok((live, _)) => {
            *inner.live.write() = Arc::new(live);
            inner
                .durable
                .store(inner.home.current().durable_index, Ordering::Release);
            Ok(Loading::Done)
        }
        Err(OpenError::Damaged { .. }) => Ok(Loading::Lacks(lacking.take())),
        Err(error) => Err(error),
    }
}

/// Reads from the engine inside its verification callback, and then fails the verification, so that
/// the engine deletes nothing.
pub(super) fn inspect<T>(
    store: &Store,
    read: impl Fn(&dyn Engine) -> Result<T, StoreFault>,
) -> Result<T, StoreFault> {
    let seen = RefCell::new(None);
    let Err(error) = store
        .inner
        .home
        .open_live::<std::convert::Infallible>(&|engine| {
            if load::load_meta(engine, 0)
                .is_ok_and(|meta| meta.cluster_id == store.inner.options.cluster_id)
            {
                seen.replace(Some(read(engine)));
            }
            Err(EngineError::Stopped(
                "the store may belong to another cluster".into(),
            ))
        });
    seen.take().unwrap_or(Err(error.into()))
}

/// After a snapshot has replaced an [`unloaded`] store, moves its files to the first free
/// `<dir>.damaged-N`. The next open would delete them.
///
/// # Errors
/// If they cannot be moved.
pub fn keep_replaced(store: &Store, dir: &Path) -> io::Result<Option<PathBuf>> {
    if !matches!(store.inner.home, StoreDir::Disk(_)) || unloaded(store).is_some() {
        return Ok(None);
    }
    let live = format!("generation-{}", store.inner.home.current().generation);
    let mut names = (1_u64..).map(|number| dir.with_extension(format!("damaged-{number}")));
    let aside = names
        .find(|name| !name.exists())
        .expect("there are enough numbers");
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name != *live && name.to_string_lossy().starts_with("generation-") {
            fs::create_dir_all(&aside)?;
            fs::rename(dir.join(&name), aside.join(&name))?;
        }
    }
    Ok(aside.exists().then_some(aside))
}
