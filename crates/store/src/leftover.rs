//! Records that a sweep has removed from the index and the tally, but could not take out of their
//! damaged block.
//!
//! The block may become readable again, and a put that outlived its deletion would resurrect the
//! key. Each such record therefore has a marker until the block is repaired: loading skips marked
//! records, and no snapshot is sent. A marker is only a key, which the engine stores in both its
//! index and its manifest.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;
use kv_core::Revision;

use crate::{
    codec,
    engine::{Batch, Engine, EngineError},
    walk::{END, Span},
};

/// Sorts above every [`codec::Key`], so that earlier releases ignore the markers.
const PREFIX: u8 = 0x20;

/// The damage message for a block with marked records.
pub(crate) const WHY: &str = "a block that a sweep could not read";

fn key_of(at: Revision) -> Bytes {
    [&[PREFIX][..], &at.to_bytes()].concat().into()
}

pub(crate) fn mark(at: Revision, batch: &mut Batch) {
    let key = key_of(at);
    batch.put(key.clone(), codec::seal(&key, &[]));
}

/// Removes the markers of a block that is written again.
pub(crate) fn unmark(
    engine: &dyn Engine,
    span: &Span,
    batch: &mut Batch,
) -> Result<(), EngineError> {
    for at in within(engine, span)? {
        batch.delete(key_of(at));
    }
    Ok(())
}

pub(crate) fn all(engine: &dyn Engine) -> Result<BTreeSet<Revision>, EngineError> {
    within(engine, &(Revision::default()..END))
}

pub(crate) fn within(engine: &dyn Engine, span: &Span) -> Result<BTreeSet<Revision>, EngineError> {
    let mut found = BTreeSet::new();
    let [from, to] = [span.start, span.end].map(key_of);
    engine.lengths(
        (Bound::Included(&from), Bound::Excluded(&to)),
        &mut |key, _| {
            found.extend(Revision::from_bytes(&key[1..]));
        },
    )?;
    Ok(found)
}
