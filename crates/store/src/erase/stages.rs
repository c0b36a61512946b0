//! The stages of an erasure pass. After a restart, the pass begins again at the first stage;
//! stages that were already completed then finish quickly.
//!
//! A pass removes every trace of compacted values from the disk. It sweeps their records, replaces
//! the compression dictionaries that were trained on them, saves the key index again, and rewrites
//! the engine's files. `EraseLedger` is the stored record of what has been erased.
//!
//! A generation is one complete copy of the store's data; installing a snapshot starts a new one.
//! `run_job` has the generation's writer prepare a batch, and waits until that is in the engine.

use std::{ops::Bound, sync::Arc};

use super::dictionary_rotation;
use crate::{
    Store,
    codec::Key,
    engine::EngineError,
    erase_state::{EraseLedger, ErasePass, EraseStage},
    error::StoreFault,
    live::LiveGeneration,
    meta::MetaRecord,
    saved_index::IndexSave,
    sweep::SweepStep,
};

/// The result of one slice, a short step of an erasure pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EraseStep {
    /// There may be more to do.
    Worked,
    /// A snapshot or another thread has to finish first.
    Waiting,
    /// Nothing is due.
    Idle,
}

/// How fast the engine rewrites its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErasePace {
    /// At once, on the caller's thread.
    Foreground,
    /// In slices, during the engine's upkeep.
    Background,
}

/// Runs the stages of a pass on one generation of a store.
pub(super) struct EraseWorker<'a> {
    pub(super) store: &'a Store,
    pub(super) live: &'a Arc<LiveGeneration>,
    pub(super) pace: ErasePace,
}

impl EraseWorker<'_> {
    /// Does a slice of a pass, and sets `pass` to `None` once it has finished. A fault is recorded
    /// in the pass, and returned only at its end.
    pub(super) fn step(&self, pass: &mut Option<ErasePass>) -> Result<EraseStep, StoreFault> {
        let Some(current_pass) = pass else {
            return Ok(EraseStep::Idle);
        };

        match self.advance(current_pass) {
            Ok(Some(stage)) => current_pass.stage = stage,
            Ok(None) => return Ok(EraseStep::Waiting),
            Err(fault) => current_pass.fail(self.live.record_damage(fault)),
        }

        if let Some(finished_pass) = pass.take_if(|pass| pass.stage == EraseStage::Finished) {
            self.finish_pass(finished_pass)?;
        }
        Ok(EraseStep::Worked)
    }

    /// Returns the next stage; `None` if the pass has to wait.
    fn advance(&self, pass: &mut ErasePass) -> Result<Option<EraseStage>, StoreFault> {
        match pass.stage {
            EraseStage::Sweep => self.sweep(pass.compacted),
            EraseStage::TrainDictionary => self.train_dictionary(pass).map(Some),
            EraseStage::Recompress {
                from,
                last_revision,
            } => self.live.run_job(move |edit| {
                dictionary_rotation::recompress_slice(edit, from, last_revision)
            }),
            EraseStage::RetireDictionaries => {
                self.live.run_job(dictionary_rotation::retire_dictionaries)
            }
            EraseStage::BeginIndexSave => self.begin_index_save(),
            EraseStage::SaveIndex => self.save_index().map(Some),
            EraseStage::BeginFileRewrite => self.begin_file_rewrite().map(Some),
            EraseStage::RewriteFiles => self.rewrite_files(),
            EraseStage::Finished => Ok(Some(EraseStage::Finished)),
        }
    }

    /// Sweeps a slice, or moves to the next stage if the store is swept up to `compacted`. Does not
    /// wait for the sweeps of later compactions, which may never end.
    fn sweep(&self, compacted: i64) -> Result<Option<EraseStage>, StoreFault> {
        if let Some(meta) = self.live.engine.get(&Key::Meta.to_bytes())?
            && MetaRecord::decode(&meta)?.swept_revision >= compacted
        {
            return Ok(Some(EraseStage::TrainDictionary));
        }

        Ok(match self.store.sweep_step()? {
            SweepStep::Removed => Some(EraseStage::Sweep),
            // An open snapshot may contain the remaining garbage.
            SweepStep::Pinned => None,
            SweepStep::Clean => Some(EraseStage::TrainDictionary),
        })
    }

    fn train_dictionary(&self, pass: &mut ErasePass) -> Result<EraseStage, StoreFault> {
        // The retirement lists the dictionaries to replace, and is stored in the ledger.
        let retirement = dictionary_rotation::choose_retirement(self.live, pass.compacted)?;
        // The retirement may have been stored by an earlier, unfinished pass. This pass then erases
        // only up to the compacted revision of that earlier pass.
        pass.compacted = retirement.compacted;
        if retirement.dictionaries.is_empty() {
            return Ok(EraseStage::BeginIndexSave);
        }

        self.check_space_for_recompression()?;
        let sample_bytes = self.store.inner.dir.maintenance_thresholds().sample_bytes;
        dictionary_rotation::train_replacement(self.live, retirement.dictionaries, sample_bytes)
    }

    /// Checks that the disk has room for a second copy of the data, because recompression can write
    /// new blocks faster than the engine frees the old ones.
    fn check_space_for_recompression(&self) -> Result<(), StoreFault> {
        let free_bytes = self
            .store
            .inner
            .dir
            .free_bytes()
            .map_err(EngineError::from)?;
        // The engine rejects writes that would leave less than this free.
        let reserve_bytes = self.store.inner.options.sled.reserve_bytes;
        let needed_bytes = self
            .live
            .engine
            .size()?
            .used_bytes
            .saturating_add(reserve_bytes);

        if free_bytes < needed_bytes {
            return Err(StoreFault::NoSpace {
                free_bytes,
                needed_bytes,
            });
        }
        Ok(())
    }

    /// Begins to save the key index again, which replaces the saved one and the remains of
    /// interrupted saves. They can contain compacted keys. If there are none, the save is skipped.
    fn begin_index_save(&self) -> Result<Option<EraseStage>, StoreFault> {
        // The engine keys in this range hold the parts of all saved indexes.
        let from = Key::IndexPart { copy: 0, part: 0 }.to_bytes();
        let to = Key::FIRST_AUTHORS.to_bytes();
        let mut has_saved_index_parts = false;
        let range = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
        // `lengths` visits each key without reading its value.
        self.live
            .engine
            .lengths(range, &mut |_, _| has_saved_index_parts = true)?;
        if !has_saved_index_parts {
            return Ok(Some(EraseStage::BeginFileRewrite));
        }

        let mut maintenance = self.live.maintenance.lock();
        // A save cannot begin while a sweep has removed records from the key index, but not yet
        // from the engine. Continue that sweep, and try again.
        if maintenance.sweep.has_backlog() {
            drop(maintenance);
            return Ok(match self.store.sweep_step()? {
                SweepStep::Removed => Some(EraseStage::BeginIndexSave),
                SweepStep::Pinned | SweepStep::Clean => None,
            });
        }

        // A save that is in progress began after the sweep, because the two never overlap.
        if maintenance.index_save.is_none() {
            maintenance.index_save = Some(IndexSave::new(&self.live.core.read().state));
            self.live.index_staleness.reset();
        }
        Ok(Some(EraseStage::SaveIndex))
    }

    /// Saves the next part of the key index, and moves to the next stage after the last one.
    fn save_index(&self) -> Result<EraseStage, StoreFault> {
        self.store.save_index_step()?;
        if self.live.maintenance.lock().index_save.is_some() {
            return Ok(EraseStage::SaveIndex);
        }

        // The old index is garbage in the files only once the engine has all queued writes.
        self.live.wait_written(self.live.queue.pushed_count())?;
        Ok(EraseStage::BeginFileRewrite)
    }

    fn begin_file_rewrite(&self) -> Result<EraseStage, StoreFault> {
        self.store.sync()?;
        if self.pace == ErasePace::Background {
            // Run this as a job, which wakes the writer. An idle one would not notice the new work.
            self.live
                .run_job(|edit| Ok(edit.engine.begin_defragmenting()?))?;
        }
        Ok(EraseStage::RewriteFiles)
    }

    /// Defragments the engine, or checks whether its background work has finished. Returns `None`
    /// until then, and while another generation exists, whose files may have compacted values.
    fn rewrite_files(&self) -> Result<Option<EraseStage>, StoreFault> {
        if self.has_other_generations()? {
            return Ok(None);
        }

        if self.pace == ErasePace::Foreground {
            self.live.engine.defragment()?;
        } else if self.live.engine.is_defragmenting() {
            return Ok(None);
        } else if let Some(damage) = self.store.damage() {
            // The engine keeps a file if it cannot read all its live values.
            return Err(StoreFault::Damaged(damage));
        }
        Ok(Some(EraseStage::Finished))
    }

    pub(super) fn has_other_generations(&self) -> Result<bool, EngineError> {
        Ok(self.store.inner.dir.has_other_generations()?)
    }

    fn finish_pass(&self, pass: ErasePass) -> Result<(), StoreFault> {
        let erased_revision = pass.fault.is_none().then_some(pass.compacted);
        let update_result = self.live.run_job(move |edit| {
            EraseLedger::update(edit.engine, edit.batch, |ledger| {
                // Reset this even after a fault, so that the next pass waits for the whole delay.
                ledger.pending_since_s = None;
                if let Some(erased_revision) = erased_revision {
                    ledger.erased_revision = ledger.erased_revision.max(erased_revision);
                    ledger.retirement = None;
                }
            })
        });

        if let Some(fault) = pass.fault {
            return Err(fault);
        }
        update_result?;

        tracing::info!(revision = pass.compacted, "erased compacted values");
        Ok(())
    }
}
