//! Markers for leftover records: those that a sweep has removed from the key index and the tally,
//! but could not remove from their block, because the block is damaged.
//!
//! The block may become readable again, and a put that outlived its deletion would resurrect the
//! key. Each such record therefore has a marker until the block is repaired: loading skips marked
//! records, and no snapshot is sent. A marker has an empty value, so the engine keeps it in both
//! sled and the manifest.
//!
//! A *block* is an engine value with several records, and the *tally* is a running total against
//! which the stored records are checked. `codec::seal` adds a checksum to a value.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;
use kv_core::Revision;

use crate::{
    codec,
    engine::{Batch, Engine, EngineError},
    walk::{REVISION_END, RevisionSpan},
};

/// Sorts above every [`codec::Key`], so that earlier releases ignore the markers.
const MARKER_PREFIX: u8 = 0x20;

/// The damage message for a block with marked records.
pub(crate) const DAMAGE_REASON: &str = "a block that a sweep could not read";

fn marker_key(revision: Revision) -> Bytes {
    [&[MARKER_PREFIX][..], &revision.to_bytes()].concat().into()
}

/// Marks the record of a revision as swept.
pub(crate) fn mark(revision: Revision, batch: &mut Batch) {
    let key = marker_key(revision);
    batch.put(key.clone(), codec::seal(&key, &[]));
}

/// Removes the markers of a block that is written again.
pub(crate) fn unmark(
    engine: &dyn Engine,
    span: &RevisionSpan,
    batch: &mut Batch,
) -> Result<(), EngineError> {
    for revision in list_in_span(engine, span)? {
        batch.delete(marker_key(revision));
    }
    Ok(())
}

/// Returns the revisions of all marked records.
pub(crate) fn list_all(engine: &dyn Engine) -> Result<BTreeSet<Revision>, EngineError> {
    let all_revisions = Revision::default()..REVISION_END;
    list_in_span(engine, &all_revisions)
}

/// Returns the revisions of the marked records in a span.
pub(crate) fn list_in_span(
    engine: &dyn Engine,
    span: &RevisionSpan,
) -> Result<BTreeSet<Revision>, EngineError> {
    let mut revisions = BTreeSet::new();
    let [from, to] = [span.start, span.end].map(marker_key);
    // Visits each key with the length of its value, without reading the value.
    engine.lengths(
        (Bound::Included(&from), Bound::Excluded(&to)),
        &mut |key, _| {
            let after_prefix = &key[1..];
            revisions.extend(Revision::from_bytes(after_prefix));
        },
    )?;
    Ok(revisions)
}
