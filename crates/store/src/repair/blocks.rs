//! Writes damaged blocks again.
//!
//! Unless a sweep has a backlog, the index has exactly the records that the tally counts. A new block gets exactly those, so neither
//! that tally nor the saved index changes. That includes garbage: if all peers have swept it, the repair waits for our own sweep,
//! which knows whether an open snapshot still needs it.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;
use kv_core::{Record, Revision, internals::Unswept};

use super::Progress;
use crate::{
    StoreFault,
    codec::Key,
    copies::{Copies, unpack},
    job::Edit,
    leftover,
    live::Live,
    record::{self, RecordView},
    removal::put_block,
    upkeep::{finish_backlog, save_whole},
    walk::{self, Place, Span, after, intact, only, overlap},
};

/// Limits of the blocks of a step. All their records are in memory, and sweeps wait meanwhile.
const BLOCKS_MAX: usize = 512;
const STORED_BYTES_MAX: u64 = 16 << 20;
/// Keys that are examined while the state is locked once.
const KEYS_PER_LOCK: usize = 4096;
/// Keys in [`Progress::keys`].
const NAMED_KEYS_MAX: usize = 100;

pub(super) fn repair(
    live: &Live,
    from: Revision,
    copies: &Copies,
    may_save: bool,
    progress: &mut Progress,
) -> Result<(), StoreFault> {
    if live.findings.lock().blocks().next().is_none() {
        return Ok(());
    }
    let mut upkeep = live.upkeep.lock();
    if !finish_backlog(live, &mut upkeep)? {
        return Ok(());
    }
    let (mut places, covered) = locate(live)?;
    places.retain(|place| place.span.end > from);
    let later = places.split_off(fitting(&places));
    progress.next = later.first().map(|place| place.span.start);
    let writes = writes_in(live, &places);
    for place in &places {
        let [start, end] =
            [place.span.start, place.span.end].map(|at| writes.partition_point(|write| write.at() < at));
        repair_block(live, place, &writes[start..end], copies, progress)?;
    }
    let is_uncovered = writes.last().is_some_and(|write| write.at().main > covered);
    if may_save && is_uncovered && !progress.wanted.is_empty() {
        save_whole(live, &mut upkeep)?;
    }
    Ok(())
}

/// The damaged blocks, which are then listed once each, and the revision through which the index is saved.
fn locate(live: &Live) -> Result<(Vec<Place>, i64), StoreFault> {
    let findings = live.findings.clone();
    // On the writer's thread, because only there is the end of the last block known.
    live.edit(move |edit| {
        let mut revisions = leftover::all(edit.engine)?;
        revisions.extend(findings.lock().blocks());
        let spans: Vec<Span> = revisions.into_iter().map(only).collect();
        let places = walk::places(edit.engine, &spans, after(edit.meta.revision))?;
        let mut findings = findings.lock();
        let Some(why) = findings.first().cloned() else {
            return Ok((Vec::new(), 0));
        };
        for place in &places {
            findings.note(place.key(), &why);
            findings.forget_blocks(&(only(place.span.start).end..place.span.end));
        }
        // Blocks before the first one have been removed since.
        let gone = Revision::default()..places.first().map_or(walk::END, |place| place.span.start);
        findings.forget_blocks(&gone);
        leftover::unmark(edit.engine, &gone, edit.batch)?;
        Ok((places, edit.meta.saved.map_or(0, |saved| saved.through)))
    })
}

/// How many of these blocks a step takes.
fn fitting(places: &[Place]) -> usize {
    let mut bytes = 0;
    let fits = |place: &&Place| {
        let has_room = bytes < STORED_BYTES_MAX;
        bytes += place.stored_bytes;
        has_room
    };
    places.iter().take(BLOCKS_MAX).take_while(fits).count()
}

/// What the index has in these blocks, by revision.
fn writes_in(live: &Live, places: &[Place]) -> Vec<Unswept> {
    let spans: Vec<Span> = places.iter().map(|place| place.span.clone()).collect();
    let wanted = |at| overlap(&spans, &only(at));
    let mut writes = Vec::new();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        next = Unswept::collect(&live.core.read().state, &from, KEYS_PER_LOCK, wanted, &mut writes);
    }
    writes.sort_unstable_by_key(Unswept::at);
    writes
}

fn repair_block(
    live: &Live,
    place: &Place,
    writes: &[Unswept],
    copies: &Copies,
    progress: &mut Progress,
) -> Result<(), StoreFault> {
    let own = intact(own_records(live, place))?.unwrap_or_default();
    let reads_well = !own.is_empty() && own.keys().copied().eq(writes.iter().map(Unswept::at));
    if reads_well && leftover::within(&*live.engine, &place.span)?.is_empty() {
        live.findings.lock().forget_blocks(&place.span);
        return Ok(());
    }
    let mut records = Vec::new();
    let mut missing = Vec::new();
    for write in writes {
        let at = write.at();
        let matches =
            |encoded: &Bytes| RecordView::decode(encoded).is_ok_and(|view| write.matches(view.head()));
        let sources = [own.get(&at).cloned(), from_memory(live, write), copies.whole(at)];
        match sources.into_iter().flatten().find(matches) {
            Some(encoded) => records.push((at, encoded)),
            None => missing.push(write),
        }
    }
    if let (Some(first), Some(last)) = (missing.first(), missing.last()) {
        progress.wanted.push(first.at()..only(last.at()).end);
        let keys = missing
            .iter()
            .filter(|write| write.is_kept)
            .map(|write| write.key.clone());
        progress
            .keys
            .extend(keys.take(NAMED_KEYS_MAX - progress.keys.len()));
        return Ok(());
    }
    let old = place.clone();
    if live.edit(move |edit| replace(edit, &old, &records))? {
        live.findings.lock().forget_blocks(&place.span);
        progress.repaired += 1;
    }
    Ok(())
}

fn own_records(live: &Live, place: &Place) -> Result<BTreeMap<Revision, Bytes>, StoreFault> {
    let block = unpack(&*live.engine, &live.dictionaries, place.span.start)?;
    let records = block.iter().flat_map(|block| block.records());
    let owned = records.map(|entry| entry.map(|(at, encoded)| (at, Bytes::copy_from_slice(encoded))));
    Ok(owned.collect::<Result<_, _>>()?)
}

/// The encoded record of a deletion, or of a put that is in the cache.
fn from_memory(live: &Live, write: &Unswept) -> Option<Bytes> {
    let record = if write.is_deletion() {
        Record::Delete {
            key: write.key.clone(),
        }
    } else {
        Record::Put(live.cached(write.at())?)
    };
    let mut encoded = Vec::new();
    record::encode(write.at(), &record, &mut encoded);
    Some(encoded.into())
}

/// Replaces a block; false if another job has changed it meanwhile.
fn replace(edit: Edit<'_>, old: &Place, records: &[(Revision, Bytes)]) -> Result<bool, StoreFault> {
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
