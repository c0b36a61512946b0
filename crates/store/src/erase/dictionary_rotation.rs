//! Replaces a store's compression dictionaries, which can contain parts of compacted values.
//!
//! Once the sweep has removed the compacted records, a new dictionary is trained. A *walk* then
//! recompresses all blocks in short slices, and finally the old dictionaries are *retired*, which
//! deletes them. The `EraseLedger` stores which ones are to be retired.
//!
//! A dictionary is deleted only after the walk has read every block that existed when the writer
//! stopped using it. If a block cannot be read, all dictionaries are kept, because the error may be
//! transient. The position of the walk is not stored: after a restart, perhaps with an earlier
//! release, any block may use the old dictionaries again.
//!
//! The steps run as *jobs*: closures that prepare one batch on the writer's thread of the open
//! store (`LiveGeneration`). On a full disk, each job may run several times.

use std::{
    collections::{BTreeSet, BinaryHeap},
    ops::Bound,
};

use bytes::Bytes;
use kv_core::Revision;

use crate::{
    block::Block,
    codec::{Damage, Key},
    compression::TrainingSample,
    engine::{Batch, Engine},
    erase_state::{DictionaryRetirement, EraseLedger, EraseStage},
    error::StoreFault,
    job::BatchEdit,
    leftover,
    live::LiveGeneration,
    removal::put_block,
};

/// Maximum number of blocks that contribute to the training sample.
const SAMPLE_BLOCKS_MAX: usize = 1024;
/// Bytes that a slice reads or recompresses, while the engine gets no other writes (a few
/// milliseconds).
const SLICE_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 1 << 20 };

/// Chooses the dictionaries to retire, and stores the choice in the ledger. These are all of them,
/// unless an unfinished pass has stored its own choice. The compaction must have been swept.
pub(super) fn choose_retirement(
    live: &LiveGeneration,
    compacted: i64,
) -> Result<DictionaryRetirement, StoreFault> {
    live.run_job(move |edit| {
        // Leftovers are compacted records that a sweep could not remove from a damaged block.
        if !leftover::list_all(edit.engine)?.is_empty() {
            return Err(Damage(leftover::DAMAGE_REASON).into());
        }

        let compressor = &mut edit.builder.compressor;
        compressor.discard_sample();
        let full_retirement = DictionaryRetirement {
            compacted,
            dictionaries: compressor.dictionaries().numbers(),
        };
        EraseLedger::update(edit.engine, edit.batch, |ledger| {
            ledger.retirement.get_or_insert(full_retirement).clone()
        })
    })
}

/// Switches to a dictionary that is trained on blocks from all over the store. If it compresses
/// some of them badly, the compressor trains further ones during the walk.
pub(super) fn train_replacement(
    live: &LiveGeneration,
    retiring: BTreeSet<u32>,
    sample_bytes: usize,
) -> Result<EraseStage, StoreFault> {
    // Listing the keys locks the engine's index. It runs in a job, on the writer's thread, because
    // otherwise the writer would wait for that lock, and readers would queue up behind it.
    let keys = live.run_job(|edit| sample_block_keys(edit.engine))?;

    let mut sample = TrainingSample::default();
    for (position, key) in keys.iter().enumerate() {
        // The missing bytes of the sample are divided evenly among the remaining blocks.
        let share_bytes = sample_bytes
            .saturating_sub(sample.bytes())
            .div_ceil(keys.len() - position);
        if share_bytes > 0
            && let Some(value) = live.engine.get(key)?
        {
            Block::decode(key, &value)?.add_to_sample(
                &mut sample,
                share_bytes,
                &live.dictionaries,
            )?;
        }
    }

    live.run_job(move |edit| {
        edit.builder
            .compressor
            .begin_retiring(edit.engine, &retiring, &sample)?;
        Ok(EraseStage::Recompress {
            from: Revision::default(),
            last_revision: edit.meta.revision,
        })
    })
}

/// A pseudo-random sample of the blocks: the keys with the lowest hashes, ordered by hash.
fn sample_block_keys(engine: &dyn Engine) -> Result<Vec<Bytes>, StoreFault> {
    let from = Key::FIRST_BLOCK.to_bytes();
    let to = Key::LAST_BLOCK.to_bytes();
    let mut chosen = BinaryHeap::<(u32, Bytes)>::new();
    // Visits each key without reading its value.
    engine.lengths(
        (Bound::Included(&from), Bound::Included(&to)),
        &mut |key, _| {
            let hash = crc32c::crc32c(key);
            if chosen.len() == SAMPLE_BLOCKS_MAX
                && chosen.peek().is_some_and(|(highest, _)| hash < *highest)
            {
                chosen.pop();
            }
            if chosen.len() < SAMPLE_BLOCKS_MAX {
                chosen.push((hash, Bytes::copy_from_slice(key)));
            }
        },
    )?;

    Ok(chosen
        .into_sorted_vec()
        .into_iter()
        .map(|(_, key)| key)
        .collect())
}

/// Recompresses a slice of the walk, and returns the next stage; `None` while a snapshot is open.
pub(super) fn recompress_slice(
    edit: BatchEdit<'_>,
    from: Revision,
    last_revision: i64,
) -> Result<Option<EraseStage>, StoreFault> {
    let BatchEdit {
        engine,
        builder,
        meta,
        batch,
        ..
    } = edit;
    if builder.compressor.dictionaries().is_pinned() {
        return Ok(None);
    }

    // Start with the block that now contains `from`: since the last slice, a sweep may have merged
    // it into an earlier block.
    let first_key = Key::encode_block_key(
        Block::find(engine, from)?.map_or(from, |block| block.first_revision()),
    );
    let last_key = Key::encode_block_key(Revision {
        main: last_revision,
        sub: i64::MAX,
    });

    let mut processed_bytes = 0;
    for pair in engine.scan((Bound::Included(&first_key), Bound::Included(&last_key))) {
        let (key, value) = pair?;
        let block = Block::decode(&key, &value)?;
        if processed_bytes >= SLICE_BYTES {
            return Ok(Some(EraseStage::Recompress {
                from: block.first_revision(),
                last_revision,
            }));
        }

        processed_bytes += block.stored_bytes();
        if let Some(draft) = block.recompress(&mut builder.compressor)? {
            processed_bytes += block.plain_bytes() as u64;
            // Take the old block out of the store's totals. `put_block` adds the new one.
            meta.block_tally
                .remove(block.first_revision(), block.stored_bytes());
            put_block(&draft, meta, batch);
        }
    }
    Ok(Some(EraseStage::RetireDictionaries))
}

/// Removes the old dictionaries after a complete walk, and returns the next stage; `None` while a
/// snapshot is open. Batches are recovered in order, so this one never survives a crash without
/// those of the walk.
pub(super) fn retire_dictionaries(edit: BatchEdit<'_>) -> Result<Option<EraseStage>, StoreFault> {
    let BatchEdit {
        engine, builder, ..
    } = edit;
    if builder.compressor.dictionaries().is_pinned() {
        return Ok(None);
    }

    // Use a separate batch, because the job's batch is written only after this function returns.
    // `finish_retiring` writes this one itself, and so can free the dictionaries' numbers in memory
    // after the write has succeeded.
    let mut batch = Batch::default();
    EraseLedger::update(engine, &mut batch, |ledger| {
        if let Some(retirement) = &mut ledger.retirement {
            retirement.dictionaries.clear();
        }
    })?;

    builder.compressor.finish_retiring(engine, batch)?;
    Ok(Some(EraseStage::BeginIndexSave))
}
