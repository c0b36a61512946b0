//! Rewrites damaged blocks from records in memory and records fetched from peers.
//!
//! Unless a sweep has a backlog, the key index lists exactly the records that `meta::Tally` counts.
//! The new block gets exactly those records, so neither that tally nor the saved index changes.
//! Compacted records that are not swept yet are needed too. If all peers have swept them, the
//! repair waits for the local sweep, which knows whether an open snapshot still needs them.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use kv_core::{Record, Revision, internals::UnsweptWrite};

use super::Progress;
use crate::{
    StoreFault,
    codec::Key,
    job::Edit,
    leftover,
    live::Live,
    record::{self, RecordView},
    removal::put_block,
    repair_records::{RepairRecords, unpack},
    upkeep::{finish_backlog, save_whole},
    walk::{self, BlockExtent, Span, after, intact, only, overlap},
};

/// Limits on the blocks repaired in one step. All their records are held in memory, and sweeps wait
/// for the step.
const BLOCKS_MAX: usize = 512;
const STORED_BYTES_MAX: u64 = 16 << 20;
/// Keys examined per acquisition of the state's lock.
const KEYS_PER_LOCK: usize = 4096;
/// Maximum length of [`Progress::keys`].
const NAMED_KEYS_MAX: usize = 100;

/// Repairs the next damaged blocks from revision `from` on. `may_save` is false if the store's
/// format has no saved index.
pub(super) fn repair(
    live: &Live,
    from: Revision,
    copies: &RepairRecords,
    may_save: bool,
    progress: &mut Progress,
) -> Result<(), StoreFault> {
    if live.findings.lock().block_revisions().next().is_none() {
        return Ok(());
    }
    let mut upkeep = live.upkeep.lock();
    if !finish_backlog(live, &mut upkeep)? {
        return Ok(());
    }
    let (mut extents, covered) = locate(live)?;
    extents.retain(|extent| extent.span.end > from);
    let later = extents.split_off(fitting(&extents));
    progress.next = later.first().map(|extent| extent.span.start);
    let writes = writes_in(live, &extents);
    for extent in &extents {
        let [start, end] = [extent.span.start, extent.span.end]
            .map(|at| writes.partition_point(|write| write.revision() < at));
        repair_block(live, extent, &writes[start..end], copies, progress)?;
    }
    // A restart reads all blocks that are newer than the saved index, and could not load the store
    // if one were still damaged.
    let is_uncovered = writes
        .last()
        .is_some_and(|write| write.revision().main > covered);
    if may_save && is_uncovered && !progress.wanted.is_empty() {
        save_whole(live, &mut upkeep)?;
    }
    Ok(())
}

/// Returns the damaged blocks, and the revision through which the index is saved. Also merges the
/// findings into one per block.
fn locate(live: &Live) -> Result<(Vec<BlockExtent>, i64), StoreFault> {
    let findings = live.findings.clone();
    // Runs on the writer's thread, because only that thread knows where the last block ends.
    live.edit(move |edit| {
        let mut revisions = leftover::all(edit.engine)?;
        revisions.extend(findings.lock().block_revisions());
        let spans: Vec<Span> = revisions.into_iter().map(only).collect();
        let extents = walk::block_extents(edit.engine, &spans, after(edit.meta.revision))?;
        let mut findings = findings.lock();
        let Some(why) = findings.first_error().cloned() else {
            return Ok((Vec::new(), 0));
        };
        for extent in &extents {
            findings.record(extent.key(), &why);
            findings.remove_blocks(&(only(extent.span.start).end..extent.span.end));
        }
        // Findings below the first located block refer to blocks that have since been removed.
        let gone = Revision::default()
            ..extents
                .first()
                .map_or(walk::END, |extent| extent.span.start);
        findings.remove_blocks(&gone);
        leftover::unmark(edit.engine, &gone, edit.batch)?;
        Ok((extents, edit.meta.saved.map_or(0, |saved| saved.through)))
    })
}

/// The number of leading blocks that fit within the limits of one step.
fn fitting(extents: &[BlockExtent]) -> usize {
    let mut bytes = 0;
    let fits = |extent: &&BlockExtent| {
        let has_room = bytes < STORED_BYTES_MAX;
        bytes += extent.stored_bytes;
        has_room
    };
    extents.iter().take(BLOCKS_MAX).take_while(fits).count()
}

/// The writes that these blocks must contain according to the key index, sorted by revision.
fn writes_in(live: &Live, extents: &[BlockExtent]) -> Vec<UnsweptWrite> {
    let spans: Vec<Span> = extents.iter().map(|extent| extent.span.clone()).collect();
    let wanted = |at| overlap(&spans, &only(at));
    let mut writes = Vec::new();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        next = UnsweptWrite::collect(
            &live.core.read().state,
            &from,
            KEYS_PER_LOCK,
            wanted,
            &mut writes,
        );
    }
    writes.sort_unstable_by_key(UnsweptWrite::revision);
    writes
}

/// Rewrites one block if a matching record is available for each of `writes`. Otherwise adds the
/// missing range to `progress`.
fn repair_block(
    live: &Live,
    extent: &BlockExtent,
    writes: &[UnsweptWrite],
    copies: &RepairRecords,
    progress: &mut Progress,
) -> Result<(), StoreFault> {
    // The read error may have been transient, so try the stored block first.
    let own = intact(own_records(live, extent))?.unwrap_or_default();
    let is_intact = !own.is_empty()
        && own
            .keys()
            .copied()
            .eq(writes.iter().map(UnsweptWrite::revision));
    if is_intact && leftover::within(&*live.engine, &extent.span)?.is_empty() {
        live.findings.lock().remove_blocks(&extent.span);
        return Ok(());
    }
    let mut records = Vec::new();
    let mut missing = Vec::new();
    for write in writes {
        let at = write.revision();
        let matches = |encoded: &Bytes| {
            RecordView::decode(encoded).is_ok_and(|view| write.matches(view.head()))
        };
        let sources = [
            own.get(&at).cloned(),
            from_memory(live, write),
            copies.whole(at),
        ];
        match sources.into_iter().flatten().find(matches) {
            Some(encoded) => records.push((at, encoded)),
            None => missing.push(write),
        }
    }
    if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
        progress
            .wanted
            .push(first.revision()..only(last.revision()).end);
        let keys = missing
            .iter()
            .filter(|write| write.is_retained)
            .map(|write| write.key.clone());
        progress
            .keys
            .extend(keys.take(NAMED_KEYS_MAX - progress.keys.len()));
        return Ok(());
    }
    let old = extent.clone();
    if live.edit(move |edit| replace(edit, &old, &records))? {
        live.findings.lock().remove_blocks(&extent.span);
        progress.repaired += 1;
    }
    Ok(())
}

fn own_records(live: &Live, extent: &BlockExtent) -> Result<BTreeMap<Revision, Bytes>, StoreFault> {
    let block = unpack(&*live.engine, &live.dictionaries, extent.span.start)?;
    let records = block.iter().flat_map(|block| block.records());
    let owned =
        records.map(|entry| entry.map(|(at, encoded)| (at, Bytes::copy_from_slice(encoded))));
    Ok(owned.collect::<Result<_, _>>()?)
}

/// Encodes a record without reading its block: a deletion from the key index, or a put from the
/// value cache.
fn from_memory(live: &Live, write: &UnsweptWrite) -> Option<Bytes> {
    let record = if write.is_deletion() {
        Record::Delete {
            key: write.key.clone(),
        }
    } else {
        Record::Put(live.cached(write.revision())?)
    };
    let mut encoded = Vec::new();
    record::encode(write.revision(), &record, &mut encoded);
    Some(encoded.into())
}

/// Replaces the block `old` with `records` in one batch. Returns false if another job has changed
/// the block since it was located.
fn replace(
    edit: Edit<'_>,
    old: &BlockExtent,
    records: &[(Revision, Bytes)],
) -> Result<bool, StoreFault> {
    let key = old.key();
    let end = Key::Block(old.span.end).to_bytes();
    let mut found = Vec::new();
    let range = (Bound::Included(&key[..]), Bound::Excluded(&end[..]));
    edit.engine
        .lengths(range, &mut |other, bytes| found.push((other == key, bytes)))?;
    if found != [(true, old.stored_bytes)] {
        return Ok(false);
    }
    leftover::unmark(edit.engine, &old.span, edit.batch)?;
    edit.meta.blocks.remove(old.span.start, old.stored_bytes);
    if records.first().is_none_or(|(at, _)| *at != old.span.start) {
        edit.batch.delete(key);
    }
    for (at, encoded) in records {
        if let Some(full) = edit.builder.push_encoded(*at, encoded) {
            put_block(&full, edit.meta, edit.batch);
        }
    }
    for draft in edit.builder.finish() {
        put_block(&draft, edit.meta, edit.batch);
    }
    Ok(true)
}
