//! Background work that the caller asks for in small steps: sweeping, and saving the key index.
//! Only one of them is under way at a time.
//!
//! A sweep removes compacted records, first from the key index and then from the storage engine.
//! Its backlog is the records that it has removed from the index, but not yet from the engine. An
//! open snapshot pins the compacted records, which pauses the sweep.
//!
//! Both work on the [`LiveGeneration`], the copy of the store's data that is currently open.

use kv_core::Effects;

use crate::{
    Store,
    error::StoreFault,
    live::LiveGeneration,
    queue::{QueueItem, StoreChange},
    saved_index::IndexSave,
    sweep::{MaintenanceState, SweepState, SweepStep},
};

/// Saving an index of this many records takes a fraction of a second.
const CHEAP_RECORDS_MAX: u64 = 1_000_000;

impl Store {
    /// Removes a slice of the garbage that a compaction left, unless a snapshot is open. Waits if
    /// the engine is behind.
    ///
    /// # Errors
    /// [`StoreFault`]; the remaining garbage is removed after the next start.
    pub fn sweep_step(&self) -> Result<SweepStep, StoreFault> {
        let live = self.live();
        let retain_from = i64::MAX;
        sweep_step_with_limit(&live, &mut live.maintenance.lock(), retain_from)
    }

    /// Saves a slice of the index of keys, if the saved one is so far behind that a start would be
    /// slow. Returns false if there is nothing to do, or if a sweep has to continue first.
    ///
    /// # Errors
    /// [`StoreFault`]; the previous saved index stays valid.
    pub fn save_index_step(&self) -> Result<bool, StoreFault> {
        let live = self.live();
        let mut maintenance = live.maintenance.lock();
        // Earlier on-disk formats have no saved index.
        if live.index_staleness.is_save_due() && self.format_is_current() {
            begin_index_save(&live, &mut maintenance);
        }
        continue_index_save(&live, &mut maintenance)
    }

    /// Saves the whole index of keys now. Returns false if the store has an earlier format, or if a
    /// sweep has to continue first.
    ///
    /// # Errors
    /// As [`Store::save_index_step`].
    pub fn save_index(&self) -> Result<bool, StoreFault> {
        let live = self.live();
        let mut maintenance = live.maintenance.lock();
        if self.format_is_current() {
            begin_index_save(&live, &mut maintenance);
        }

        let is_saving = maintenance.index_save.is_some();
        while continue_index_save(&live, &mut maintenance)? {}
        live.wait_written(live.queue.pushed_count())?;
        Ok(is_saving)
    }
}

/// Saves the index before a shutdown, unless that takes long. The next start then knows all keys,
/// even if stored records are damaged by then. If the store is already known to be damaged, the
/// index is saved however long that takes.
///
/// # Errors
/// As [`Store::save_index_step`].
pub fn save_index_if_cheap(store: &Store) -> Result<(), StoreFault> {
    let live = store.live();
    let mut maintenance = live.maintenance.lock();
    let is_cheap = live.index_staleness.is_stale_and_small(CHEAP_RECORDS_MAX)
        && !maintenance.sweep.has_backlog();
    if store.format_is_current() && (is_cheap || store.damage().is_some()) {
        save_index_durably(&live, &mut maintenance)?;
    }
    Ok(())
}

/// Saves the index through the current revision, durably, unless an open snapshot holds up a sweep.
pub(crate) fn save_index_durably(
    live: &LiveGeneration,
    maintenance: &mut MaintenanceState,
) -> Result<(), StoreFault> {
    // Finish any save that is in progress, and wait until it is in the engine, because the next
    // save searches the engine for the old parts that it must delete.
    while continue_index_save(live, maintenance)? {}
    live.wait_written(live.queue.pushed_count())?;

    drain_sweep_backlog(live, maintenance)?;
    begin_index_save(live, maintenance);
    while continue_index_save(live, maintenance)? {}
    live.sync_engine()
}

/// Sweeps until index and engine have the same records; false if an open snapshot prevents it.
/// Collects no further garbage, because the archive may still need that of a later compaction.
pub(crate) fn drain_sweep_backlog(
    live: &LiveGeneration,
    maintenance: &mut MaintenanceState,
) -> Result<bool, StoreFault> {
    let sweep = &mut maintenance.sweep;
    if sweep.has_backlog() {
        sweep.finish_scan();
    }

    while sweep.has_backlog() {
        live.wait_for_capacity()?;
        if remove_backlog_slice(live, sweep)? == SweepStep::Pinned {
            return Ok(false);
        }
    }
    Ok(true)
}

fn enqueue(live: &LiveGeneration, change: StoreChange) {
    live.queue.push(QueueItem::new(Effects::default(), change));
}

/// Does one step of a sweep. Returns `Clean` if there is nothing to sweep, and `Removed` after any
/// progress. Returns `Pinned` while a snapshot is open, or if the step would collect garbage of
/// compacted revisions from `retain_from` on that are still complete, which the archive may need.
pub(crate) fn sweep_step_with_limit(
    live: &LiveGeneration,
    maintenance: &mut MaintenanceState,
    retain_from: i64,
) -> Result<SweepStep, StoreFault> {
    live.wait_for_capacity()?;
    if !maintenance.sweep.is_due(&live.core.read().state) {
        return Ok(SweepStep::Clean);
    }
    // Nothing may be swept while the index is being saved, so this step advances the save instead.
    if continue_index_save(live, maintenance)? {
        return Ok(SweepStep::Removed);
    }

    // First remove the garbage from the key index.
    let sweep = &mut maintenance.sweep;
    if sweep.is_scanning() {
        let mut core = live.core.write();
        if live.is_pinned() || core.must_retain_compacted(retain_from) {
            return Ok(SweepStep::Pinned);
        }
        core.mark_compacted_history_incomplete();
        sweep.scan(&mut core.state);
        drop(core);
        if !sweep.try_finish_scan() {
            return Ok(SweepStep::Removed);
        }
    }

    // Then remove it from the engine.
    remove_backlog_slice(live, sweep)
}

/// Removes a slice of the backlog from the engine, unless a snapshot is open. This leaves the
/// revisions that were compacted after the scan complete.
fn remove_backlog_slice(
    live: &LiveGeneration,
    sweep: &mut SweepState,
) -> Result<SweepStep, StoreFault> {
    let revisions = {
        // Snapshots are pinned under this lock too. So either the check below sees the pin, or the
        // snapshot waits until the removal that is queued here has been written.
        let core = live.core.write();
        if live.is_pinned() {
            return Ok(SweepStep::Pinned);
        }
        // `completed_revision` is the compacted revision, if this slice completes its sweep.
        let (revisions, completed_revision) = sweep.next_slice();
        enqueue(
            live,
            StoreChange::Swept {
                revisions: revisions.clone(),
                completed_revision,
                keep_authors_from: core.history_complete_from,
            },
        );
        revisions
    };

    live.evict_from_cache(&revisions);
    // Sweeps no faster than the engine writes, so that the backlog does not just move into the
    // queue.
    live.wait_written(live.queue.pushed_count())?;
    Ok(SweepStep::Removed)
}

/// The saved index must list exactly the engine's records, so saving cannot begin while a sweep has
/// a backlog.
fn begin_index_save(live: &LiveGeneration, maintenance: &mut MaintenanceState) {
    if maintenance.index_save.is_none() && !maintenance.sweep.has_backlog() {
        maintenance.index_save = Some(IndexSave::new(&live.core.read().state));
        live.index_staleness.reset();
    }
}

/// Continues saving the index; false if no save is in progress.
fn continue_index_save(
    live: &LiveGeneration,
    maintenance: &mut MaintenanceState,
) -> Result<bool, StoreFault> {
    let Some(index_save) = &mut maintenance.index_save else {
        return Ok(false);
    };

    live.wait_for_capacity()?;
    let part = index_save.next_part(&live.core.read().state);
    // The save is queued after all writes that its parts reflect, so a crash cannot keep the saved
    // index and lose those writes.
    match part {
        Some((part, keys)) => enqueue(live, StoreChange::IndexPart { part, keys }),
        None => {
            enqueue(
                live,
                StoreChange::IndexSaved {
                    last_revision: index_save.last_revision,
                    part_count: index_save.part_count,
                },
            );
            maintenance.index_save = None;
        }
    }
    Ok(true)
}
