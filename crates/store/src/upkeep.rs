//! Background work that the caller asks for in small steps: sweeping, and saving the index. Only
//! one of them is under way at a time.

use kv_core::Effects;

use crate::{
    Store,
    error::StoreFault,
    live::Live,
    queue::{Change, Item},
    saved_index::Saving,
    sweep::{SweepStep, Upkeep},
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
        sweep_step(&live, &mut live.upkeep.lock())
    }

    /// Saves a slice of the index of keys, if the saved one is so far behind that a start would be
    /// slow. Returns false if there is nothing to do, or if a sweep has to continue first.
    ///
    /// # Errors
    /// [`StoreFault`]; the previous saved index stays valid.
    pub fn save_index_step(&self) -> Result<bool, StoreFault> {
        let live = self.live();
        let mut upkeep = live.upkeep.lock();
        if live.staleness.is_due() && self.format_is_current() {
            begin_saving(&live, &mut upkeep);
        }
        save_step(&live, &mut upkeep)
    }

    /// Saves the whole index of keys now. Returns false if the store has an earlier format, or if a
    /// sweep has to continue first.
    ///
    /// # Errors
    /// As [`Store::save_index_step`].
    pub fn save_index(&self) -> Result<bool, StoreFault> {
        let live = self.live();
        let mut upkeep = live.upkeep.lock();
        if self.format_is_current() {
            begin_saving(&live, &mut upkeep);
        }
        let is_saving = upkeep.saving.is_some();
        while save_step(&live, &mut upkeep)? {}
        live.wait_written(live.queue.pushed())?;
        Ok(is_saving)
    }
}

/// Saves the index before a stop, unless that takes long. The next start then knows all keys,
/// whichever block is damaged by then.
///
/// # Errors
/// As [`Store::save_index_step`].
pub fn save_index_if_cheap(store: &Store) -> Result<(), StoreFault> {
    let live = store.live();
    let mut upkeep = live.upkeep.lock();
    let is_cheap =
        live.staleness.is_behind_within(CHEAP_RECORDS_MAX) && !upkeep.sweep.has_backlog();
    if store.format_is_current() && (is_cheap || store.damage().is_some()) {
        save_whole(&live, &mut upkeep)?;
    }
    Ok(())
}

/// Saves the index through the current revision, durably, unless an open snapshot holds up a sweep.
pub(crate) fn save_whole(live: &Live, upkeep: &mut Upkeep) -> Result<(), StoreFault> {
    while save_step(live, upkeep)? {}
    // The next copy must not be published in the same batch.
    live.wait_written(live.queue.pushed())?;
    finish_backlog(live, upkeep)?;
    begin_saving(live, upkeep);
    while save_step(live, upkeep)? {}
    live.sync_engine()
}

/// Sweeps until index and engine have the same records; false if an open snapshot prevents it.
pub(crate) fn finish_backlog(live: &Live, upkeep: &mut Upkeep) -> Result<bool, StoreFault> {
    while upkeep.sweep.has_backlog() && sweep_step(live, upkeep)? == SweepStep::Removed {}
    Ok(!upkeep.sweep.has_backlog())
}

fn push(live: &Live, change: Change) {
    live.queue.push(Item::new(Effects::default(), change));
}

fn sweep_step(live: &Live, upkeep: &mut Upkeep) -> Result<SweepStep, StoreFault> {
    sweep_step_within(live, upkeep, i64::MAX)
}

/// Sweeps a slice, unless revisions after `limit` are compacted and still complete.
pub(crate) fn sweep_step_within(
    live: &Live,
    upkeep: &mut Upkeep,
    limit: i64,
) -> Result<SweepStep, StoreFault> {
    live.admit()?;
    if !upkeep.sweep.is_due(&live.core.read().state) {
        return Ok(SweepStep::Clean);
    }
    if save_step(live, upkeep)? {
        return Ok(SweepStep::Removed);
    }
    let sweep = &mut upkeep.sweep;
    if sweep.is_scanning() {
        let mut core = live.core.write();
        if live.is_pinned() || core.retains(limit) {
            return Ok(SweepStep::Pinned);
        }
        core.give_up_compacted();
        sweep.scan(&mut core.state);
        drop(core);
        if !sweep.end_scan() {
            return Ok(SweepStep::Removed);
        }
    }
    let dropped = {
        // Checked with the state locked, as when a pin is set: a later pin waits for what is queued
        // here.
        let mut core = live.core.write();
        if live.is_pinned() || core.retains(limit) {
            return Ok(SweepStep::Pinned);
        }
        core.give_up_compacted();
        let (dropped, through) = sweep.slice();
        push(
            live,
            Change::Swept {
                dropped: dropped.clone(),
                through,
            },
        );
        dropped
    };
    live.forget(&dropped);
    // Sweeps no faster than the engine writes, so that the backlog does not just move into the
    // queue.
    live.wait_written(live.queue.pushed())?;
    Ok(SweepStep::Removed)
}

/// The saved index must list exactly the engine's records, so saving cannot begin while a sweep has
/// a backlog.
fn begin_saving(live: &Live, upkeep: &mut Upkeep) {
    if upkeep.saving.is_none() && !upkeep.sweep.has_backlog() {
        upkeep.saving = Some(Saving::new(&live.core.read().state));
        live.staleness.reset();
    }
}

/// Continues saving the index; false if no save is in progress.
fn save_step(live: &Live, upkeep: &mut Upkeep) -> Result<bool, StoreFault> {
    let Some(saving) = &mut upkeep.saving else {
        return Ok(false);
    };
    live.admit()?;
    let part = saving.next_part(&live.core.read().state);
    // Queued after all writes that the parts have seen, so no crash keeps the copy without them.
    match part {
        Some((part, keys)) => push(live, Change::IndexPart { part, keys }),
        None => {
            let through = saving.through;
            let parts = saving.parts;
            push(live, Change::IndexSaved { through, parts });
            upkeep.saving = None;
        }
    }
    Ok(true)
}
