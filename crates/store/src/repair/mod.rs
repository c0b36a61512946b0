//! Repairs a damaged store while it keeps serving.
//!
//! A *piece* is one checksummed value in the engine. Most pieces are *blocks*, which hold the
//! records (puts and deletions) of consecutive revisions. The key index in memory has the key,
//! revision, version and length of every record, but not its value. The index therefore tells what
//! a damaged block must contain. The *saved index* is its copy on disk, which spares a restart from
//! reading the blocks that it covers.
//!
//! This crate does no networking, so kv-node's `node::maintenance::repair` drives these steps:
//!
//! 1. **Detect.** A read, a sweep or the scrub fails to verify a block, and records it in
//!    `damage::DamageTracker`. The node polls [`damaged_piece_count`], and runs a
//!    [`scan_for_damage`] for further damage.
//! 2. **Plan.** [`step`] lists the block's records from the key index. It rebuilds deletions from
//!    the index, and takes puts from the value cache. The remaining revisions are returned in
//!    [`RepairProgress::missing_spans`].
//! 3. **Fetch.** The node requests those revisions from a peer, which answers with
//!    [`read_for_peer`], and collects the pages in [`RepairRecords`]. A record never changes, so
//!    any member can supply it, without a leader or a quorum.
//! 4. **Rewrite.** The next [`step`] checks each record against the key index. Once it has them
//!    all, it replaces the block in one atomic batch, clears the damage report, and syncs.
//!
//! While any record is missing, the block is left untouched, and reads that need it fail. `salvage`
//! extracts the readable data offline from a store that no member can repair.
//!
//! | module | contents |
//! | --- | --- |
//! | `blocks` | steps 2 and 4 |
//! | `non_blocks` | dictionaries, metadata and other pieces, which are repaired without a peer |
//! | `unloaded` | a store whose key index cannot be built at startup |
//!
//! `store.live()` is the store's current data: its engine, key index and caches.
//! `was_verification_requested` tells whether an earlier run has asked for a full verification at
//! this start.

mod blocks;
mod non_blocks;
mod opening;
#[cfg(test)]
mod tests;
mod unloaded;

use bytes::Bytes;
use kv_core::{Command, Revision};

pub(crate) use self::unloaded::open;
pub use self::unloaded::{
    LoadOutcome, load, load_error, preserve_replaced_files, was_verification_requested,
};
use crate::{
    Store, StoreFault,
    compression::Dictionaries,
    prefetch::{check_readable, plan_prefetch_with_limit},
};
pub use crate::{
    maintenance::save_index_if_cheap,
    repair_records::{RepairPage, RepairRecords},
    scrub::{needs_damage_scan, scan_for_damage},
    walk::RevisionSpan,
};

/// The result of a [`step`].
#[derive(Debug, Default)]
pub struct RepairProgress {
    /// The number of pieces that were rewritten or dropped.
    pub repaired_count: usize,
    /// The revisions to fetch from a peer, as ascending spans.
    pub missing_spans: Vec<RevisionSpan>,
    /// A sample of the missing records' keys. Empty if all those records are compacted, in which
    /// case the sweep will remove them.
    pub missing_keys: Vec<Bytes>,
    /// The `from` of the next step, if this step reached its limit before the last damaged block.
    pub resume_from: Option<Revision>,
}

/// Repairs a limited number of blocks starting at revision `from`, and all other damaged pieces.
/// `peer_records` holds the records fetched from peers so far, and may be empty.
///
/// A piece that has become readable again is not rewritten, and no longer counts as damaged. If a
/// block stays damaged, the saved index is extended to cover it, so that the store can still be
/// opened.
///
/// # Errors
/// If the store cannot write.
pub fn step(
    store: &Store,
    from: Revision,
    peer_records: &RepairRecords,
) -> Result<RepairProgress, StoreFault> {
    let live = store.live();
    let mut progress = RepairProgress::default();

    non_blocks::repair(store, &live, &mut progress)?;
    let can_save_index = store.format_is_current();
    blocks::repair(&live, from, peer_records, can_save_index, &mut progress)?;

    if progress.repaired_count > 0 {
        live.sync_engine()?;
    }
    Ok(progress)
}

/// The number of pieces that are known to be damaged. Never blocks on the disk.
pub fn damaged_piece_count(store: &Store) -> usize {
    store.live().damage.lock().count()
}

/// Returns and clears the last disk error from which the engine recovered automatically. Never
/// blocks on the disk.
pub fn take_recovered_error(store: &Store) -> Option<String> {
    let error = store.live().engine.take_recovered_error()?;
    Some(format!("the index of the store: {error}"))
}

/// A log index that the store is known to have applied, even if it is unloaded.
pub fn known_applied_index(store: &Store) -> u64 {
    let durable_index = store.inner.dir.current().durable_index;
    store.live().applied_index().max(durable_index)
}

/// Serves a peer's repair request: reads the first page of the records in ascending `spans`. Also
/// works on an unloaded store. Without `with_values`, the records have only the lengths of their
/// values, which is enough to build a key index.
///
/// # Errors
/// If nothing can be read. Damaged blocks are left out.
pub fn read_for_peer(
    store: &Store,
    spans: &[RevisionSpan],
    with_values: bool,
) -> Result<RepairPage, StoreFault> {
    if load_error(store).is_some() {
        return unloaded::inspect_engine(store, |engine| {
            RepairPage::read(engine, &Dictionaries::load(engine)?, spans, with_values)
        });
    }

    let live = store.live();
    RepairPage::read(&*live.engine, &live.dictionaries, spans, with_values)
}

/// The revisions of the values that `command` would read if it were applied now. Never blocks on
/// the disk.
pub fn revisions_read_by(store: &Store, command: &Command) -> Vec<Revision> {
    let limit = usize::MAX;
    store.with_state(|state| plan_prefetch_with_limit(state, [command].into_iter(), limit))
}

/// Reads the values of [`revisions_read_by`] into the cache.
///
/// # Errors
/// If one of the values is damaged.
pub fn verify_values(store: &Store, revisions: &[Revision]) -> Result<(), StoreFault> {
    check_readable(&store.live(), revisions)
}
