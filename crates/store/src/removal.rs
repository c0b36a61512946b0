//! Removes the records of a sweep from their blocks, and merges blocks that have become small.
//!
//! Without merging, a store would end up with a block for each key. Only records below the
//! compacted revision move, because a scan of the history could miss a record that moves to a block
//! which it has passed. Snapshots and hashes do read such records, so they pause all sweeps.
//!
//! A *block* stores consecutive records as one value, and a *draft* is its editable form. The
//! *tallies* are totals that reveal missing records or blocks.

use std::ops::Bound;

use kv_core::Revision;
use parking_lot::Mutex;

use crate::{
    block::{Block, BlockBuilder, BlockDraft},
    codec::{Damage, Key, Layout},
    damage::DamageTracker,
    engine::{Batch, Engine},
    error::StoreFault,
    leftover,
    meta::MetaRecord,
    walk::{catch_damage, first_key},
};

/// Adds a block to a batch and to the tally.
pub(crate) fn put_block(draft: &BlockDraft, meta: &mut MetaRecord, batch: &mut Batch) {
    let (key, value) = draft.encode();
    meta.block_tally
        .add(draft.first_revision(), value.len() as u64);
    batch.put(key, value);
}

/// The removal of some records, in one batch.
pub(crate) struct RecordRemoval<'a> {
    pub(crate) engine: &'a dyn Engine,
    pub(crate) builder: &'a mut BlockBuilder,
    pub(crate) meta: &'a mut MetaRecord,
    pub(crate) batch: &'a mut Batch,
    pub(crate) damage: &'a Mutex<DamageTracker>,
}

/// The block from which records were last removed. It is held back from the batch, so that the next
/// block can be merged into it.
struct PreviousBlock {
    /// The block's key in the engine.
    first_revision: Revision,
    /// Its remaining records; `None` if there are none, or they were taken for a merge.
    draft: Option<BlockDraft>,
}

impl RecordRemoval<'_> {
    /// Removes the records of sorted revisions. It reads one block at a time, because a block can
    /// be as large as a request.
    pub(crate) fn run(mut self, mut to_remove: &[Revision]) -> Result<(), StoreFault> {
        let mut previous = None;
        while !to_remove.is_empty() {
            // `catch_damage` turns damage into the inner error, and propagates all other faults.
            let (block, draft, count) = match catch_damage(self.remove_from_block(to_remove))? {
                Ok(result) => result,
                Err(reason) => {
                    to_remove = self.skip_damaged_block(to_remove, &reason)?;
                    continue;
                }
            };

            let (removed, remaining) = to_remove.split_at(count);
            to_remove = remaining;
            for &revision in removed {
                self.meta.record_tally.remove(revision);
            }
            self.meta
                .block_tally
                .remove(block.first_revision(), block.stored_bytes());

            // If the preceding block is damaged, there is no merge.
            let target =
                catch_damage(self.take_merge_target(&draft, &mut previous))?.unwrap_or(None);
            let draft = match target {
                Some(mut target) => {
                    target.append(draft);
                    Some(target)
                }
                None if draft.is_empty() => None,
                None => Some(draft),
            };

            // A block's key is its first revision. Delete the old key unless the remaining records
            // are written under it again.
            let first_revision = block.first_revision();
            if draft
                .as_ref()
                .is_none_or(|draft| draft.first_revision() != first_revision)
            {
                self.batch.delete(Key::Block(first_revision).to_bytes());
            }
            self.flush_previous(previous.replace(PreviousBlock {
                first_revision,
                draft,
            }));
        }

        self.flush_previous(previous);
        Ok(())
    }

    /// Returns the block that contains `to_remove[0]`, a draft of it without the removed records,
    /// and their number.
    fn remove_from_block(
        &mut self,
        to_remove: &[Revision],
    ) -> Result<(Block, BlockDraft, usize), StoreFault> {
        let missing = Damage("a record to be removed is missing");
        let block = Block::find(self.engine, to_remove[0])?.ok_or(missing)?;
        let mut draft = block.to_draft(self.builder.layout())?;
        match draft.remove(to_remove, &mut self.builder.compressor)? {
            0 => Err(missing.into()),
            count => Ok((block, draft, count)),
        }
    }

    /// Handles the revisions in the damaged block that contains `to_remove[0]`: their records stay
    /// there, marked so that loading skips them. Returns the revisions of later blocks.
    fn skip_damaged_block<'r>(
        &mut self,
        to_remove: &'r [Revision],
        reason: &str,
    ) -> Result<&'r [Revision], StoreFault> {
        let [from, to] = [to_remove[0], to_remove[to_remove.len() - 1]].map(Key::encode_block_key);
        let next_block_key =
            first_key(self.engine, (Bound::Excluded(&from), Bound::Included(&to)))?;
        // The damaged block has all revisions that sort before the key of the next block.
        let count = to_remove.partition_point(|revision| {
            next_block_key.as_ref().is_none_or(|next_block_key| {
                Key::encode_block_key(*revision)[..] < next_block_key[..]
            })
        });
        let (leftovers, remaining) = to_remove.split_at(count);

        for &revision in leftovers {
            self.meta.record_tally.remove(revision);
            leftover::mark(revision, self.batch);
        }
        self.damage.lock().record_block(to_remove[0], reason);
        Ok(remaining)
    }

    fn flush_previous(&mut self, previous: Option<PreviousBlock>) {
        if let Some(draft) = previous.and_then(|previous| previous.draft) {
            put_block(&draft, self.meta, self.batch);
        }
    }

    /// Returns the block before `draft`, if `draft` should be appended to it. The caller must then
    /// write it, because it is taken out of `previous` or of the tally.
    fn take_merge_target(
        &mut self,
        draft: &BlockDraft,
        previous: &mut Option<PreviousBlock>,
    ) -> Result<Option<BlockDraft>, StoreFault> {
        // Merging joins the separately compressed frames of two blocks. The plain layout of older
        // formats has no frames.
        if self.builder.layout() == Layout::Plain || !draft.is_under_half_full() {
            return Ok(None);
        }
        let last = draft.last_revision(self.builder.compressor.dictionaries())?;
        // An empty draft has nothing to merge, and only compacted records may move.
        if last.is_none_or(|last| last.main >= self.meta.compacted) {
            return Ok(None);
        }

        let Some(preceding) =
            Block::find_last(self.engine, Bound::Excluded(draft.first_revision()))?
        else {
            return Ok(None);
        };
        // If this batch has changed the preceding block, the engine's version of it is outdated.
        if let Some(previous) = previous
            .as_mut()
            .filter(|previous| previous.first_revision == preceding.first_revision())
        {
            return Ok(previous.draft.take_if(|target| target.has_room_for(draft)));
        }

        // Merging costs an extra write of the preceding block, which pays only if that block is
        // small too.
        let target = preceding.to_draft(Layout::Frames)?;
        if !target.is_under_half_full() {
            return Ok(None);
        }
        self.meta
            .block_tally
            .remove(preceding.first_revision(), preceding.stored_bytes());
        Ok(Some(target))
    }
}
