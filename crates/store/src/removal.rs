//! Removes the records of a sweep from their blocks, and merges blocks that have become small.
//!
//! Without merging, a store would end up with a block for each key. Only records below the
//! compacted revision move, because a scan of the history could miss a record that moves to a block
//! which it has passed. Snapshots and hashes keep sweeps from running.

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
    meta::Meta,
    walk::{first_key, intact},
};

/// Adds a block to a batch and to the tally.
pub(crate) fn put_block(draft: &BlockDraft, meta: &mut Meta, batch: &mut Batch) {
    let (key, value) = draft.seal();
    meta.blocks.add(draft.first_revision(), value.len() as u64);
    batch.put(key, value);
}

/// The removal of some records, in one batch.
pub(crate) struct Removal<'a> {
    pub(crate) engine: &'a dyn Engine,
    pub(crate) builder: &'a mut BlockBuilder,
    pub(crate) meta: &'a mut Meta,
    pub(crate) batch: &'a mut Batch,
    pub(crate) findings: &'a Mutex<DamageTracker>,
}

/// The last block that lost records.
struct Previous {
    /// The block's key in the engine.
    first: Revision,
    /// The block that has the rest of its records, unless none is left. It is not in the batch yet.
    draft: Option<BlockDraft>,
}

impl Removal<'_> {
    /// Removes the records of sorted revisions, a block at a time: each can be as large as a
    /// request.
    pub(crate) fn run(mut self, mut dropped: &[Revision]) -> Result<(), StoreFault> {
        let mut previous = None;
        while !dropped.is_empty() {
            let (block, draft, count) = match intact(self.remove_from_block(dropped))? {
                Ok(thinned) => thinned,
                Err(why) => {
                    dropped = self.leave(dropped, &why)?;
                    continue;
                }
            };
            let gone;
            (gone, dropped) = dropped.split_at(count);
            gone.iter().for_each(|&at| self.meta.tally.remove(at));
            self.meta
                .blocks
                .remove(block.first_revision(), block.stored_bytes());
            // A damaged neighbour is left alone.
            let host = intact(self.host(&draft, &mut previous))?.unwrap_or(None);
            let draft = match host {
                Some(mut host) => {
                    host.append(draft);
                    Some(host)
                }
                None => Some(draft).filter(|draft| !draft.is_empty()),
            };
            let first = block.first_revision();
            if draft
                .as_ref()
                .is_none_or(|draft| draft.first_revision() != first)
            {
                self.batch.delete(Key::Block(first).to_bytes());
            }
            self.put(previous.replace(Previous { first, draft }));
        }
        self.put(previous);
        Ok(())
    }

    /// Returns the block that contains `dropped[0]`, a draft of it without the dropped records, and
    /// the number of records removed.
    fn remove_from_block(
        &mut self,
        dropped: &[Revision],
    ) -> Result<(Block, BlockDraft, usize), StoreFault> {
        let missing = Damage("a record to be removed is missing");
        let block = Block::find(self.engine, dropped[0])?.ok_or(missing)?;
        let mut draft = block.to_draft(self.builder.layout())?;
        match draft.remove(dropped, &mut self.builder.compressor)? {
            0 => Err(missing.into()),
            count => Ok((block, draft, count)),
        }
    }

    /// Leaves the first revisions in their damaged block, see `leftover`. Returns those of later
    /// blocks.
    fn leave<'r>(
        &mut self,
        dropped: &'r [Revision],
        why: &str,
    ) -> Result<&'r [Revision], StoreFault> {
        let [from, to] = [dropped[0], dropped[dropped.len() - 1]].map(Key::encode_block_key);
        let next = first_key(self.engine, (Bound::Excluded(&from), Bound::Included(&to)))?;
        let is_here = |at: &Revision| {
            next.as_ref()
                .is_none_or(|next| Key::encode_block_key(*at)[..] < next[..])
        };
        let (left, later) = dropped.split_at(dropped.partition_point(is_here));
        for &at in left {
            self.meta.tally.remove(at);
            leftover::mark(at, self.batch);
        }
        self.findings.lock().record_block(dropped[0], why);
        Ok(later)
    }

    fn put(&mut self, previous: Option<Previous>) {
        if let Some(draft) = previous.and_then(|previous| previous.draft) {
            put_block(&draft, self.meta, self.batch);
        }
    }

    /// The block before `draft`, if the two should become one.
    fn host(
        &mut self,
        draft: &BlockDraft,
        previous: &mut Option<Previous>,
    ) -> Result<Option<BlockDraft>, StoreFault> {
        if self.builder.layout() == Layout::Plain || !draft.is_small() {
            return Ok(None);
        }
        let last = draft.last_revision(self.builder.compressor.dictionaries())?;
        if last.is_none_or(|last| last.main >= self.meta.compacted) {
            return Ok(None);
        }
        let Some(before) = Block::find_last(self.engine, Bound::Excluded(draft.first_revision()))?
        else {
            return Ok(None);
        };
        if let Some(previous) = previous
            .as_mut()
            .filter(|previous| previous.first == before.first_revision())
        {
            return Ok(previous.draft.take_if(|host| host.has_room_for(draft)));
        }
        // Merging costs an extra write of the previous block, which pays only if that block is
        // small too.
        let host = before.to_draft(Layout::Frames)?;
        if !host.is_small() {
            return Ok(None);
        }
        self.meta
            .blocks
            .remove(before.first_revision(), before.stored_bytes());
        Ok(Some(host))
    }
}
