//! Erases compacted values from all files of a store.
//!
//! A sweep only removes records from their blocks. Parts of them stay in dictionaries and in the
//! sample for the next one, their keys in the saved index, and all of it in the garbage of the
//! engine's files. A pass replaces each of these in turn (`stages`). That can rewrite the whole
//! store, so it happens on request, or long after a compaction for all that have followed.

mod renewal;
mod stages;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

pub use self::stages::EraseStep;
use self::stages::{Pace, Worker};
use crate::{
    Drive, Store,
    engine::EngineError,
    erasure::{Erasure, Ledger, Pass, Timing},
    error::StoreFault,
    live::Live,
};

/// Erases everything that was compacted before the call, and frees all disk space that the store
/// does not need. Returns false if a snapshot that is being read or received is in the way.
///
/// # Errors
/// [`StoreFault`] if something may be left. No data is lost.
pub fn erase(store: &Store) -> Result<bool, StoreFault> {
    let live = store.live();
    let compacted = live.core.read().state.compacted();
    let mut erasure = live.erasure.lock();
    let worker = Worker {
        store,
        live: &live,
        pace: Pace::Full,
    };
    if erasure.pass.is_none() && !is_owed(&live, compacted)? {
        if worker.has_other_generations()? {
            return Ok(false);
        }
        return free_space(store).map(|()| true);
    }
    match run_passes(&worker, &mut erasure, compacted) {
        // The pass that has failed may have freed enough.
        Err(StoreFault::NoSpace { .. }) => run_passes(&worker, &mut erasure, compacted),
        result => result,
    }
}

/// A pass for an earlier compaction is finished first. If it started over instead, frequent calls
/// could keep it from ever ending.
fn run_passes(
    worker: &Worker<'_>,
    erasure: &mut Erasure,
    compacted: i64,
) -> Result<bool, StoreFault> {
    while erasure.pass.is_some() || is_owed(worker.live, compacted)? {
        erasure.pass.get_or_insert_with(|| Pass::new(compacted));
        let is_replaced = !Arc::ptr_eq(worker.live, &worker.store.live());
        if is_replaced || worker.step(&mut erasure.pass)? == EraseStep::Waiting {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Frees the disk space of what has been swept. Unlike [`erase`], it recompresses nothing.
///
/// # Errors
/// [`StoreFault`]; no data is lost.
pub fn free_space(store: &Store) -> Result<(), StoreFault> {
    store.sync()?;
    Ok(store.live().engine.defragment()?)
}

/// Does a slice of [`erase`], if `delay` has passed since a call first noticed a compaction. `now`
/// is the time since 1970.
///
/// # Errors
/// [`StoreFault`] at the end of a pass that may have left something. The next one begins after
/// another `delay`.
pub fn erase_step(store: &Store, now: Duration, delay: Duration) -> Result<EraseStep, StoreFault> {
    let live = store.live();
    let Some(mut erasure) = live.erasure.try_lock() else {
        return Ok(EraseStep::Waiting);
    };
    // A job would wait for space in the queue, and backups behind it.
    if store.inner.home.free_bytes().map_err(EngineError::from)?
        <= store.inner.options.sled.reserve_bytes
    {
        return Ok(EraseStep::Idle);
    }
    if !erasure.has_copies && !live.dictionaries.numbers().is_empty() {
        live.edit(|edit| {
            edit.builder
                .compressor
                .dictionaries()
                .repair(edit.engine, edit.batch)
        })?;
    }
    erasure.has_copies = true;
    let compacted = live.core.read().state.compacted();
    if erasure.pass.is_none() && is_owed(&live, compacted)? {
        match Ledger::read(&*live.engine)?.timing(now.as_secs(), delay.as_secs()) {
            Timing::NoteTime => live.edit(move |edit| {
                Ledger::change(edit.engine, edit.batch, |ledger| {
                    ledger.owed_since_s = Some(now.as_secs())
                })
            })?,
            Timing::Wait => {}
            Timing::Begin => erasure.pass = Some(Pass::new(compacted)),
        }
    }
    let pace = match store.inner.options.drive {
        Drive::Thread => Pace::Background,
        Drive::Caller => Pace::Full,
    };
    Worker {
        store,
        live: &live,
        pace,
    }
    .step(&mut erasure.pass)
}

/// A pass also removes a lost dictionary, once its frames have been repaired or swept.
fn is_owed(live: &Live, compacted: i64) -> Result<bool, StoreFault> {
    let ledger = Ledger::read(&*live.engine)?;
    Ok(ledger.erased < compacted || ledger.retirement.is_some() || live.dictionaries.has_lost())
}

impl Store {
    /// See [`Store::defragment`]. It cannot wait for a snapshot, which its caller may hold, and no
    /// [`StoreFault`] describes one.
    pub(crate) fn erase_and_free(&self) -> Result<(), StoreFault> {
        if !erase(self)? {
            tracing::warn!("not all compacted values are erased yet: a snapshot is open");
            free_space(self)?;
        }
        Ok(())
    }
}
