//! The stages of an erasure pass. After a restart, the pass begins again at the first stage;
//! completed stages have little left to do.

use std::{ops::Bound, sync::Arc};

use super::renewal;
use crate::{
    Store,
    codec::Key,
    engine::EngineError,
    erasure::{Ledger, Pass, Stage},
    error::StoreFault,
    live::Live,
    meta::Meta,
    saved_index::Saving,
    sweep::SweepStep,
};

/// The result of a slice of erasing.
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
pub(super) enum Pace {
    Full,
    Background,
}

pub(super) struct Worker<'a> {
    pub(super) store: &'a Store,
    pub(super) live: &'a Arc<Live>,
    pub(super) pace: Pace,
}

impl Worker<'_> {
    /// Does a slice of a pass, and removes the pass at its end. Only then is a fault returned.
    pub(super) fn step(&self, pass: &mut Option<Pass>) -> Result<EraseStep, StoreFault> {
        let Some(current) = pass else {
            return Ok(EraseStep::Idle);
        };
        match self.advance(current) {
            Ok(Some(stage)) => current.stage = stage,
            Ok(None) => return Ok(EraseStep::Waiting),
            Err(fault) => current.fail(self.live.record_damage(fault)),
        }
        if let Some(ended) = pass.take_if(|pass| pass.stage == Stage::End) {
            self.end(ended)?;
        }
        Ok(EraseStep::Worked)
    }

    /// Returns the next stage; `None` if the pass has to wait.
    fn advance(&self, pass: &mut Pass) -> Result<Option<Stage>, StoreFault> {
        match pass.stage {
            Stage::Sweep => self.sweep(pass.compacted),
            Stage::Learn => self.learn(pass).map(Some),
            Stage::Recompress { from, through } => self
                .live
                .edit(move |edit| renewal::recompress(edit, from, through)),
            Stage::Retire => self.live.edit(renewal::retire),
            Stage::BeginIndex => self.begin_index(),
            Stage::SaveIndex => self.save_index().map(Some),
            Stage::BeginFiles => self.begin_files().map(Some),
            Stage::RewriteFiles => self.rewrite_files(),
            Stage::End => Ok(Some(Stage::End)),
        }
    }

    /// Does not wait for the sweeps of later compactions, which may never end.
    fn sweep(&self, compacted: i64) -> Result<Option<Stage>, StoreFault> {
        if let Some(meta) = self.live.engine.get(&Key::Meta.to_bytes())?
            && Meta::decode(&meta)?.swept >= compacted
        {
            return Ok(Some(Stage::Learn));
        }
        Ok(match self.store.sweep_step()? {
            SweepStep::Removed => Some(Stage::Sweep),
            SweepStep::Pinned => None,
            SweepStep::Clean => Some(Stage::Learn),
        })
    }

    fn learn(&self, pass: &mut Pass) -> Result<Stage, StoreFault> {
        let retirement = renewal::choose(self.live, pass.compacted)?;
        pass.compacted = retirement.compacted;
        if retirement.dictionaries.is_empty() {
            return Ok(Stage::BeginIndex);
        }
        self.check_space()?;
        let sample_bytes = self.store.inner.home.tuning().sample_bytes;
        renewal::learn(self.live, retirement.dictionaries, sample_bytes)
    }

    /// Recompressing can be faster than the engine frees the old blocks, and must not fill the
    /// disk.
    fn check_space(&self) -> Result<(), StoreFault> {
        let free_bytes = self
            .store
            .inner
            .home
            .free_bytes()
            .map_err(EngineError::from)?;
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

    /// A new copy replaces the saved index, and the remains of interrupted ones.
    fn begin_index(&self) -> Result<Option<Stage>, StoreFault> {
        let from = Key::IndexPart { copy: 0, part: 0 }.to_bytes();
        let to = Key::FIRST_AUTHORS.to_bytes();
        let mut has_parts = false;
        let range = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
        self.live
            .engine
            .lengths(range, &mut |_, _| has_parts = true)?;
        if !has_parts {
            return Ok(Some(Stage::BeginFiles));
        }
        let mut upkeep = self.live.upkeep.lock();
        if upkeep.sweep.has_backlog() {
            drop(upkeep);
            return Ok(
                (self.store.sweep_step()? == SweepStep::Removed).then_some(Stage::BeginIndex)
            );
        }
        // A save that is in progress began after the sweep, because the two never overlap.
        if upkeep.saving.is_none() {
            upkeep.saving = Some(Saving::new(&self.live.core.read().state));
            self.live.staleness.reset();
        }
        Ok(Some(Stage::SaveIndex))
    }

    fn save_index(&self) -> Result<Stage, StoreFault> {
        self.store.save_index_step()?;
        if self.live.upkeep.lock().saving.is_some() {
            return Ok(Stage::SaveIndex);
        }
        self.live.wait_written(self.live.queue.pushed())?;
        Ok(Stage::BeginFiles)
    }

    fn begin_files(&self) -> Result<Stage, StoreFault> {
        self.store.sync()?;
        if self.pace == Pace::Background {
            // In a job, because an idle writer would not notice the work.
            self.live
                .edit(|edit| Ok(edit.engine.begin_defragmenting()?))?;
        }
        Ok(Stage::RewriteFiles)
    }

    fn rewrite_files(&self) -> Result<Option<Stage>, StoreFault> {
        if self.has_other_generations()? {
            return Ok(None);
        }
        if self.pace == Pace::Full {
            self.live.engine.defragment()?;
        } else if self.live.engine.is_defragmenting() {
            return Ok(None);
        } else if let Some(damage) = self.store.damage() {
            // The engine keeps a file if it cannot read all its live values.
            return Err(StoreFault::Damaged(damage));
        }
        Ok(Some(Stage::End))
    }

    pub(super) fn has_other_generations(&self) -> Result<bool, EngineError> {
        Ok(self.store.inner.home.has_other_generations()?)
    }

    fn end(&self, pass: Pass) -> Result<(), StoreFault> {
        let erased = pass.obstacle.is_none().then_some(pass.compacted);
        let noted = self.live.edit(move |edit| {
            Ledger::change(edit.engine, edit.batch, |ledger| {
                ledger.owed_since_s = None;
                if let Some(erased) = erased {
                    ledger.erased = ledger.erased.max(erased);
                    ledger.retirement = None;
                }
            })
        });
        pass.obstacle.map_or(noted, Err)?;
        tracing::info!(revision = pass.compacted, "erased compacted values");
        Ok(())
    }
}
