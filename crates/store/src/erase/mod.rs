//! Erases compacted values from all files of a store.
//!
//! The *sweep* after each compaction only removes records from their blocks. Parts of their values
//! remain in the compression dictionaries and in the training sample, their keys in the saved key
//! index, and both as garbage in the engine's files. An erase *pass* replaces each of these in turn
//! (`stages`), and records its progress in the `EraseLedger`. A pass can rewrite the whole store,
//! so it runs only on request, or after a long delay for all compactions up to then.
//!
//! A *generation* is one complete copy of the store's data. Installing a snapshot replaces the live
//! one.

mod dictionary_rotation;
mod stages;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

pub use self::stages::EraseStep;
use self::stages::{ErasePace, EraseWorker};
use crate::{
    Drive, Store,
    engine::EngineError,
    erase_state::{EraseLedger, ErasePass, EraseState, ScheduleAction},
    error::StoreFault,
    live::LiveGeneration,
};

impl Store {
    /// Erases everything that was compacted before the call, and frees all disk space that the
    /// store does not need. Returns false if a snapshot that is being read or received prevents
    /// this.
    ///
    /// # Errors
    /// [`StoreFault`] if compacted data may remain. No data is lost.
    pub fn erase(&self) -> Result<bool, StoreFault> {
        let live = self.live();
        let compacted = live.core.read().state.compacted();
        let mut erase_state = live.erasure.lock();
        let worker = EraseWorker {
            store: self,
            live: &live,
            pace: ErasePace::Foreground,
        };

        if erase_state.pass.is_none() && !needs_erase_pass(&live, compacted)? {
            // The live generation is erased, but the files of another may still have old values.
            if worker.has_other_generations()? {
                return Ok(false);
            }
            return self.reclaim_disk_space().map(|()| true);
        }

        match run_passes(&worker, &mut erase_state, compacted) {
            // Retry once, because the failed pass may itself have freed enough space.
            Err(StoreFault::NoSpace { .. }) => run_passes(&worker, &mut erase_state, compacted),
            result => result,
        }
    }

    /// Frees the disk space of what has been swept. Unlike [`Store::erase`], it recompresses
    /// nothing.
    ///
    /// # Errors
    /// [`StoreFault`]; no data is lost.
    pub fn reclaim_disk_space(&self) -> Result<(), StoreFault> {
        self.sync()?;
        Ok(self.live().engine.defragment()?)
    }

    /// Does a slice of [`Store::erase`], if `delay` has passed since a call first noticed a
    /// compaction. `now` is the time since 1970.
    ///
    /// # Errors
    /// [`StoreFault`] at the end of a pass that may not have erased everything. The next one begins
    /// after another `delay`.
    pub fn erase_step(&self, now: Duration, delay: Duration) -> Result<EraseStep, StoreFault> {
        let live = self.live();
        let Some(mut erase_state) = live.erasure.try_lock() else {
            return Ok(EraseStep::Waiting);
        };

        // Do nothing on a full disk. The closures passed to `run_job` would stay in the writer's
        // queue until there is space, and backups would wait behind them.
        let free_bytes = self.inner.dir.free_bytes().map_err(EngineError::from)?;
        if free_bytes <= self.inner.options.sled.reserve_bytes {
            return Ok(EraseStep::Idle);
        }

        // Each dictionary is stored twice, except by earlier releases. Write any missing copies.
        if !erase_state.has_dictionary_replicas && !live.dictionaries.numbers().is_empty() {
            live.run_job(|edit| {
                edit.builder
                    .compressor
                    .dictionaries()
                    .repair(edit.engine, edit.batch)
            })?;
        }
        erase_state.has_dictionary_replicas = true;

        let compacted = live.core.read().state.compacted();
        if erase_state.pass.is_none() && needs_erase_pass(&live, compacted)? {
            match EraseLedger::read(&*live.engine)?.next_action(now.as_secs(), delay.as_secs()) {
                ScheduleAction::StartDelay => live.run_job(move |edit| {
                    EraseLedger::update(edit.engine, edit.batch, |ledger| {
                        ledger.pending_since_s = Some(now.as_secs())
                    })
                })?,
                ScheduleAction::Wait => {}
                ScheduleAction::BeginPass => erase_state.pass = Some(ErasePass::new(compacted)),
            }
        }

        // `Drive` says who writes to the engine: the store's own thread, or the caller, as in a
        // simulation. At the `Background` pace, the engine rewrites its files in slices. At the
        // `Foreground` pace, it does so at once, on this thread.
        let pace = match self.inner.options.drive {
            Drive::Thread => ErasePace::Background,
            Drive::Caller => ErasePace::Foreground,
        };
        let worker = EraseWorker {
            store: self,
            live: &live,
            pace,
        };
        worker.step(&mut erase_state.pass)
    }
}

/// Runs passes until `compacted` is erased. Returns false if a pass has to wait, or if a snapshot
/// has replaced the generation. A pass for an earlier compaction is finished first. If it started
/// over instead, frequent calls could keep it from ever ending.
fn run_passes(
    worker: &EraseWorker<'_>,
    erase_state: &mut EraseState,
    compacted: i64,
) -> Result<bool, StoreFault> {
    while erase_state.pass.is_some() || needs_erase_pass(worker.live, compacted)? {
        erase_state
            .pass
            .get_or_insert_with(|| ErasePass::new(compacted));
        let is_generation_replaced = !Arc::ptr_eq(worker.live, &worker.store.live());
        if is_generation_replaced || worker.step(&mut erase_state.pass)? == EraseStep::Waiting {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a compaction has not been erased, or old dictionaries are still waiting to be deleted.
///
/// A pass is also needed to remove an unreadable dictionary, which succeeds once the data that were
/// compressed with it have been repaired or swept.
fn needs_erase_pass(live: &LiveGeneration, compacted: i64) -> Result<bool, StoreFault> {
    let ledger = EraseLedger::read(&*live.engine)?;
    Ok(ledger.erased_revision < compacted
        || ledger.retirement.is_some()
        || live.dictionaries.has_lost_dictionary())
}

impl Store {
    /// Implements [`Store::defragment`]. If a snapshot prevents erasing, this only warns and frees
    /// what it can: waiting could deadlock, because the caller may hold the snapshot, and no
    /// [`StoreFault`] describes the case.
    pub(crate) fn erase_and_free(&self) -> Result<(), StoreFault> {
        if !self.erase()? {
            tracing::warn!("not all compacted values are erased yet: a snapshot is open");
            self.reclaim_disk_space()?;
        }
        Ok(())
    }
}
