//! Saves the index, and what sweeps remove from it.

use std::ops::Bound;

use bytes::Bytes;
use kv_core::{Revision, State};

use crate::{
    block::put_revision,
    codec::{self, Key, put_varint},
    compression::Compressor,
    engine::{Batch, Engine, EngineError},
    meta::{Meta, SavedIndex},
};

/// Keys that are saved while the state is locked once (about 0.2 ms).
const KEYS_PER_PART: usize = 2048;

/// A copy in progress. Nothing may be swept while it exists.
#[derive(Debug)]
pub(crate) struct Saving {
    pub(crate) through: i64,
    /// The number of parts so far.
    pub(crate) parts: u32,
    cursor: Option<Bytes>,
}

impl Saving {
    pub(crate) fn new(state: &State) -> Saving {
        Saving {
            through: state.revision(),
            parts: 0,
            cursor: None,
        }
    }

    /// The number and bytes of the next part; `None` after the last one.
    pub(crate) fn next_part(&mut self, state: &State) -> Option<(u32, Bytes)> {
        if self.parts > 0 && self.cursor.is_none() {
            return None;
        }
        let saved = state.save_keys(self.cursor.take(), self.through, KEYS_PER_PART);
        self.cursor = saved.next;
        self.parts += 1;
        Some((self.parts - 1, saved.bytes.into()))
    }
}

/// The number of the copy that is being written. The previous one stays in use until it is
/// complete.
fn next_copy(meta: &Meta) -> u64 {
    meta.saved.map_or(0, |saved| saved.copy.wrapping_add(1))
}

/// Adds a part of the next copy to a batch.
pub(crate) fn put_part(
    part: u32,
    keys: &[u8],
    compressor: &mut Compressor,
    meta: &Meta,
    batch: &mut Batch,
) {
    let (coding, stored) = compressor.compress(keys);
    let mut payload = Vec::with_capacity(stored.len() + 8);
    put_varint(&mut payload, coding.to_number());
    put_varint(&mut payload, keys.len() as u64);
    payload.extend_from_slice(&stored);
    let copy = next_copy(meta);
    let key = Key::IndexPart { copy, part }.to_bytes();
    batch.put(key.clone(), codec::seal(&key, &payload));
}

/// Switches to the next copy, and removes everything else: the previous one, and the remains of
/// interrupted ones.
pub(crate) fn publish(
    engine: &dyn Engine,
    through: i64,
    parts: u32,
    meta: &mut Meta,
    batch: &mut Batch,
) -> Result<(), EngineError> {
    let copy = next_copy(meta);
    meta.saved = Some(SavedIndex {
        copy,
        parts,
        through,
    });
    let kept = Key::IndexPart { copy, part: 0 }..Key::IndexPart { copy, part: parts };
    remove(engine, batch, |key| {
        Key::from_bytes(key).is_ok_and(|key| kept.contains(&key))
    })
}

/// Removes all copies.
pub(crate) fn discard(
    engine: &dyn Engine,
    meta: &mut Meta,
    batch: &mut Batch,
) -> Result<(), EngineError> {
    meta.saved = None;
    remove(engine, batch, |_| false)
}

fn remove(
    engine: &dyn Engine,
    batch: &mut Batch,
    is_kept: impl Fn(&[u8]) -> bool,
) -> Result<(), EngineError> {
    let from = Key::IndexPart { copy: 0, part: 0 }.to_bytes();
    let to = Key::FIRST_AUTHORS.to_bytes();
    engine.lengths(
        (Bound::Included(&from), Bound::Excluded(&to)),
        &mut |key, _| {
            if !is_kept(key) {
                batch.delete(Bytes::copy_from_slice(key));
            }
        },
    )
}

/// Notes in the batch of a sweep which of its sorted revisions the saved index has. Returns their
/// number.
pub(crate) fn note_dropped(dropped: &[Revision], meta: &Meta, batch: &mut Batch) -> usize {
    let Some(saved) = meta.saved else { return 0 };
    let dropped = &dropped[..dropped.partition_point(|at| at.main <= saved.through)];
    if let Some(&first) = dropped.first() {
        let mut payload = Vec::with_capacity(2 * dropped.len());
        dropped
            .windows(2)
            .for_each(|two| put_revision(two[0], two[1], &mut payload));
        let key = Key::Dropped(first).to_bytes();
        batch.put(key.clone(), codec::seal(&key, &payload));
    }
    dropped.len()
}
