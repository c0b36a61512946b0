//! Rewrites damaged blocks from records in memory and records fetched from peers.
//!
//! Unless a sweep has a backlog, the key index lists exactly the records that `meta::RecordTally`
//! counts. The new block gets exactly those records, so neither that tally nor the saved index
//! changes. Compacted records that are not swept yet are needed too. If all peers have swept them,
//! the repair waits for the local sweep, which knows whether an open snapshot still needs them.
//!
//! A sweep removes compacted records, first from the key index and then from their blocks; in
//! between, they are its backlog. `leftover` marks those that it could not take out of a damaged
//! block.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use kv_core::{Record, Revision, UnsweptWrite};

use super::RepairProgress;
use crate::{
    StoreFault,
    codec::Key,
    job::BatchEdit,
    leftover,
    live::LiveGeneration,
    maintenance::{drain_sweep_backlog, save_index_durably},
    record::{self, RecordView},
    removal::put_block,
    repair_records::{RepairRecords, read_block},
    walk::{
        self, BlockExtent, RevisionSpan, catch_damage, overlaps_any, revision_after,
        span_of_revision,
    },
};

/// Limits on the blocks repaired in one step. All their records are held in memory, and sweeps wait
/// for the step.
const BLOCKS_MAX: usize = 512;
const STORED_BYTES_MAX: u64 = 16 << 20;
/// Keys examined per acquisition of the state's lock.
const KEYS_PER_LOCK: usize = 4096;
/// Maximum length of [`RepairProgress::missing_keys`].
const REPORTED_KEYS_MAX: usize = 100;

/// Repairs the next damaged blocks from revision `from` on. `can_save_index` is false if the
/// store's format has no saved index.
pub(super) fn repair(
    live: &LiveGeneration,
    from: Revision,
    peer_records: &RepairRecords,
    can_save_index: bool,
    progress: &mut RepairProgress,
) -> Result<(), StoreFault> {
    if live.damage.lock().block_revisions().next().is_none() {
        return Ok(());
    }

    let mut maintenance = live.maintenance.lock();
    // If an open snapshot holds up the sweep, the key index does not tell what a block must
    // contain, so the repair has to wait for a later step.
    if !drain_sweep_backlog(live, &mut maintenance)? {
        return Ok(());
    }

    let (mut extents, saved_revision) = locate_damaged_blocks(live)?;
    extents.retain(|extent| extent.span.end > from);
    let deferred = extents.split_off(count_within_limits(&extents));
    progress.resume_from = deferred.first().map(|extent| extent.span.start);

    let writes = expected_writes(live, &extents);
    for extent in &extents {
        let start = writes.partition_point(|write| write.revision() < extent.span.start);
        let end = writes.partition_point(|write| write.revision() < extent.span.end);
        repair_block(live, extent, &writes[start..end], peer_records, progress)?;
    }

    // A restart reads all blocks that are newer than the saved index, and could not load the store
    // if one were still damaged.
    let is_newer_than_saved = writes
        .last()
        .is_some_and(|write| write.revision().main > saved_revision);
    if can_save_index && is_newer_than_saved && !progress.missing_spans.is_empty() {
        save_index_durably(live, &mut maintenance)?;
    }
    Ok(())
}

/// Returns the damaged blocks, and the revision through which the index is saved (0 if it is not).
/// A reader reports damage under the revision that it tried to read, so this also merges the
/// reports into one per block.
fn locate_damaged_blocks(live: &LiveGeneration) -> Result<(Vec<BlockExtent>, i64), StoreFault> {
    let damage = live.damage.clone();
    // Runs on the writer's thread, because only that thread knows where the last block ends.
    live.run_job(move |edit| {
        let mut revisions = leftover::list_all(edit.engine)?;
        revisions.extend(damage.lock().block_revisions());
        let spans: Vec<RevisionSpan> = revisions.into_iter().map(span_of_revision).collect();
        let extents = walk::block_extents(edit.engine, &spans, revision_after(edit.meta.revision))?;

        let mut damage = damage.lock();
        let Some(reason) = damage.first_error().cloned() else {
            return Ok((Vec::new(), 0));
        };
        // Keep one report under each block's key, and remove those under its later revisions.
        for extent in &extents {
            damage.record(extent.key(), &reason);
            let later_revisions = span_of_revision(extent.span.start).end..extent.span.end;
            damage.remove_blocks(&later_revisions);
        }

        // Reports below the first located block refer to blocks that have since been removed.
        let first_located = extents
            .first()
            .map_or(walk::REVISION_END, |extent| extent.span.start);
        let removed_span = Revision::default()..first_located;
        damage.remove_blocks(&removed_span);
        leftover::unmark(edit.engine, &removed_span, edit.batch)?;

        Ok((
            extents,
            edit.meta.saved_index.map_or(0, |saved| saved.last_revision),
        ))
    })
}

/// The number of leading blocks that fit within the limits of one step.
fn count_within_limits(extents: &[BlockExtent]) -> usize {
    let mut bytes = 0;
    let mut count = 0;
    for extent in extents.iter().take(BLOCKS_MAX) {
        if bytes >= STORED_BYTES_MAX {
            break;
        }
        bytes += extent.stored_bytes;
        count += 1;
    }
    count
}

/// The writes that these blocks must contain according to the key index, sorted by revision.
fn expected_writes(live: &LiveGeneration, extents: &[BlockExtent]) -> Vec<UnsweptWrite> {
    let spans: Vec<RevisionSpan> = extents.iter().map(|extent| extent.span.clone()).collect();

    let mut writes = Vec::new();
    // Each call continues at the key `from`, appends the stored writes in `spans`, and returns the
    // next key to examine.
    let mut cursor = Some(Bytes::new());
    while let Some(from) = cursor {
        cursor = UnsweptWrite::collect(
            &live.core.read().state,
            &from,
            KEYS_PER_LOCK,
            |revision| overlaps_any(&spans, &span_of_revision(revision)),
            &mut writes,
        );
    }

    writes.sort_unstable_by_key(UnsweptWrite::revision);
    writes
}

/// Rewrites one block if a matching record is available for each of `writes`. Otherwise adds the
/// missing range to `progress`.
fn repair_block(
    live: &LiveGeneration,
    extent: &BlockExtent,
    writes: &[UnsweptWrite],
    peer_records: &RepairRecords,
    progress: &mut RepairProgress,
) -> Result<(), StoreFault> {
    // The read error may have been transient, so try the stored block first. If it is still
    // damaged, there are no local records.
    let local_records = catch_damage(read_local_records(live, extent))?.unwrap_or_default();
    let is_intact = !local_records.is_empty()
        && local_records
            .keys()
            .copied()
            .eq(writes.iter().map(UnsweptWrite::revision));
    // A block with leftovers is rewritten even if it is intact, which removes their markers.
    if is_intact && leftover::list_in_span(&*live.engine, &extent.span)?.is_empty() {
        live.damage.lock().remove_blocks(&extent.span);
        return Ok(());
    }

    let mut records = Vec::new();
    let mut missing = Vec::new();
    for write in writes {
        let revision = write.revision();
        let sources = [
            local_records.get(&revision).cloned(),
            encode_from_memory(live, write),
            // `None` if the peer has not sent the record, or has omitted its value.
            peer_records.complete_record(revision),
        ];
        let matching = sources.into_iter().flatten().find(|encoded| {
            RecordView::decode(encoded).is_ok_and(|view| write.matches(view.head()))
        });
        match matching {
            Some(encoded) => records.push((revision, encoded)),
            None => missing.push(write),
        }
    }

    if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
        let after_last = span_of_revision(last.revision()).end;
        progress.missing_spans.push(first.revision()..after_last);
        // Compacted writes are not reported, because the sweep will remove them.
        let keys = missing
            .iter()
            .filter(|write| write.is_retained)
            .map(|write| write.key.clone());
        progress
            .missing_keys
            .extend(keys.take(REPORTED_KEYS_MAX - progress.missing_keys.len()));
        return Ok(());
    }

    let old = extent.clone();
    if live.run_job(move |edit| replace_block(edit, &old, &records))? {
        live.damage.lock().remove_blocks(&extent.span);
        progress.repaired_count += 1;
    }
    Ok(())
}

fn read_local_records(
    live: &LiveGeneration,
    extent: &BlockExtent,
) -> Result<BTreeMap<Revision, Bytes>, StoreFault> {
    let block = read_block(&*live.engine, &live.dictionaries, extent.span.start)?;
    let records = block.iter().flat_map(|block| block.records());
    let owned = records
        .map(|entry| entry.map(|(revision, encoded)| (revision, Bytes::copy_from_slice(encoded))));
    Ok(owned.collect::<Result<_, _>>()?)
}

/// Encodes a record without reading its block: a deletion from the key index, or a put from the
/// value cache.
fn encode_from_memory(live: &LiveGeneration, write: &UnsweptWrite) -> Option<Bytes> {
    let record = if write.is_deletion() {
        Record::Delete {
            key: write.key.clone(),
        }
    } else {
        Record::Put(live.cached_value(write.revision())?)
    };

    let mut encoded = Vec::new();
    record::encode(write.revision(), &record, &mut encoded);
    Some(encoded.into())
}

/// Replaces the block `old` with `records` in one batch. Returns false if another job has changed
/// the block since it was located.
fn replace_block(
    edit: BatchEdit<'_>,
    old: &BlockExtent,
    records: &[(Revision, Bytes)],
) -> Result<bool, StoreFault> {
    let key = old.key();
    let end = Key::Block(old.span.end).to_bytes();
    let range = (Bound::Included(&key[..]), Bound::Excluded(&end[..]));

    // The range must still hold exactly one block, with the same key and size.
    let mut block_count = 0;
    let mut has_old_block = false;
    edit.engine.lengths(range, &mut |stored_key, bytes| {
        block_count += 1;
        has_old_block |= stored_key == key && bytes == old.stored_bytes;
    })?;
    if block_count != 1 || !has_old_block {
        return Ok(false);
    }

    leftover::unmark(edit.engine, &old.span, edit.batch)?;
    edit.meta
        .block_tally
        .remove(old.span.start, old.stored_bytes);
    // A block's key is its first revision. Delete the old key unless a new block overwrites it.
    if records
        .first()
        .is_none_or(|(revision, _)| *revision != old.span.start)
    {
        edit.batch.delete(key);
    }

    for (revision, encoded) in records {
        if let Some(full_block) = edit.builder.push_encoded(*revision, encoded) {
            put_block(&full_block, edit.meta, edit.batch);
        }
    }
    for draft in edit.builder.finish() {
        put_block(&draft, edit.meta, edit.batch);
    }
    Ok(true)
}
