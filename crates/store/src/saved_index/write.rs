//! Writes the saved index, and the lists of its records that sweeps have removed since.
//!
//! The saved index is a copy of the in-memory key index in the storage engine, so that a start need
//! not read all records. `codec::seal` adds a version and a checksum to a value.

use std::ops::Bound;

use bytes::Bytes;
use kv_core::{Revision, State};

use crate::{
    block::put_revision,
    codec::{self, Key, put_varint},
    compression::Compressor,
    engine::{Batch, Engine, EngineError},
    meta::{MetaRecord, SavedIndex},
};

/// Keys that are saved while the state is locked once (about 0.2 ms).
const KEYS_PER_PART: usize = 2048;

/// A copy of the key index that is being saved, part by part. Nothing may be swept meanwhile.
#[derive(Debug)]
pub(crate) struct IndexSave {
    /// The last revision that the copy contains.
    pub(crate) last_revision: i64,
    /// The number of parts so far.
    pub(crate) part_count: u32,
    /// The key at which the next part begins; `None` before the first part and after the last.
    cursor: Option<Bytes>,
}

impl IndexSave {
    pub(crate) fn new(state: &State) -> IndexSave {
        IndexSave {
            last_revision: state.revision(),
            part_count: 0,
            cursor: None,
        }
    }

    /// The number and bytes of the next part; `None` after the last one.
    pub(crate) fn next_part(&mut self, state: &State) -> Option<(u32, Bytes)> {
        if self.part_count > 0 && self.cursor.is_none() {
            return None;
        }

        let saved = state.save_keys(self.cursor.take(), self.last_revision, KEYS_PER_PART);
        self.cursor = saved.next;
        self.part_count += 1;
        Some((self.part_count - 1, saved.bytes.into()))
    }
}

/// The number of the copy that is being written. The previous one stays in use until it is
/// complete.
fn next_copy_number(meta: &MetaRecord) -> u64 {
    meta.saved_index
        .map_or(0, |saved| saved.copy_number.wrapping_add(1))
}

/// Adds a part of the next copy to a batch.
pub(crate) fn put_part(
    part: u32,
    keys: &[u8],
    compressor: &mut Compressor,
    meta: &MetaRecord,
    batch: &mut Batch,
) {
    let (coding, compressed) = compressor.compress_without_dictionary(keys);
    let mut payload = Vec::with_capacity(compressed.len() + 8);
    put_varint(&mut payload, coding.to_number());
    put_varint(&mut payload, keys.len() as u64);
    payload.extend_from_slice(&compressed);

    let copy = next_copy_number(meta);
    let key = Key::IndexPart { copy, part }.to_bytes();
    batch.put(key.clone(), codec::seal(&key, &payload));
}

/// Makes the store's summary record `meta` refer to the newly written copy. Removes the previous
/// copy, its lists of swept revisions, and the remains of interrupted saves.
pub(crate) fn publish(
    engine: &dyn Engine,
    last_revision: i64,
    part_count: u32,
    meta: &mut MetaRecord,
    batch: &mut Batch,
) -> Result<(), EngineError> {
    let copy_number = next_copy_number(meta);
    meta.saved_index = Some(SavedIndex {
        copy_number,
        part_count,
        last_revision,
    });

    let kept_keys = Key::IndexPart {
        copy: copy_number,
        part: 0,
    }..Key::IndexPart {
        copy: copy_number,
        part: part_count,
    };
    remove_index_keys(engine, batch, |key| {
        Key::from_bytes(key).is_ok_and(|key| kept_keys.contains(&key))
    })
}

/// Removes all copies.
pub(crate) fn discard(
    engine: &dyn Engine,
    meta: &mut MetaRecord,
    batch: &mut Batch,
) -> Result<(), EngineError> {
    meta.saved_index = None;
    remove_index_keys(engine, batch, |_| false)
}

fn remove_index_keys(
    engine: &dyn Engine,
    batch: &mut Batch,
    is_kept: impl Fn(&[u8]) -> bool,
) -> Result<(), EngineError> {
    let from = Key::IndexPart { copy: 0, part: 0 }.to_bytes();
    // In the engine, the keys for the authors of revisions follow those of the saved index.
    let to = Key::FIRST_AUTHORS.to_bytes();
    // Visits the keys without reading their values.
    engine.lengths(
        (Bound::Included(&from), Bound::Excluded(&to)),
        &mut |key, _| {
            if !is_kept(key) {
                batch.delete(Bytes::copy_from_slice(key));
            }
        },
    )
}

/// Stores a list of those of the sorted `swept` revisions that are in the saved index, so that a
/// start can leave them out. Returns their number.
pub(crate) fn record_swept_revisions(
    swept: &[Revision],
    meta: &MetaRecord,
    batch: &mut Batch,
) -> usize {
    let Some(saved) = meta.saved_index else {
        return 0;
    };
    let swept = &swept[..swept.partition_point(|revision| revision.main <= saved.last_revision)];

    if let Some(&first) = swept.first() {
        let mut payload = Vec::with_capacity(2 * swept.len());
        // Each revision is encoded relative to the previous one. The first is in the key.
        for pair in swept.windows(2) {
            put_revision(pair[0], pair[1], &mut payload);
        }
        let key = Key::SweptRevisions(first).to_bytes();
        batch.put(key.clone(), codec::seal(&key, &payload));
    }
    swept.len()
}
