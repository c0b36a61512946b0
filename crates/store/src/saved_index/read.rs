//! Reads the saved index.
//!
//! The saved index is a copy of the in-memory key index, from which a `Restorer` rebuilds the state
//! without reading all records. The revisions swept since the save are listed under
//! `Key::SweptRevisions`. A *tally* is a count and a sum over stored items, which reveals missing
//! or extra ones.

use std::{collections::HashMap, ops::Bound};

use foldhash::fast::FixedState;
use kv_core::{Restorer, Revision};

use crate::{
    block::take_revision,
    codec::{self, Damage, Key, take_varint},
    compression::{Coding, Dictionaries},
    engine::Engine,
    error::StoreFault,
    meta::{RecordTally, SavedIndex},
};

/// Adds the writes of the saved index to `restorer` and `tally`, except those that were swept after
/// the save. Returns the number of swept writes.
pub(crate) fn read(
    engine: &dyn Engine,
    saved: SavedIndex,
    restorer: &mut Restorer,
    tally: &mut RecordTally,
) -> Result<usize, StoreFault> {
    let swept = SweptRevisions::read(engine)?;
    // Parts are compressed without a dictionary.
    let dictionaries = Dictionaries::default();

    for part in 0..saved.part_count {
        let key = Key::IndexPart {
            // Each save of the index writes its parts under a new copy number.
            copy: saved.copy_number,
            part,
        }
        .to_bytes();
        let value = engine.get(&key)?.ok_or(Damage("a part is missing"))?;
        // Verifies and removes the checksum.
        let payload = codec::unseal(&key, &value)?;

        let mut input = &payload[..];
        let coding = Coding::from_number(take_varint(&mut input)?)?;
        let plain_bytes = usize::try_from(take_varint(&mut input)?).unwrap_or(usize::MAX);
        let keys = dictionaries.decompress(coding, &payload.slice_ref(input), plain_bytes)?;

        let pushed = restorer.push_saved(&keys, |revision| {
            let is_kept = !swept.contains(revision);
            if is_kept {
                tally.add(revision);
            }
            is_kept
        });
        pushed.map_err(|error| StoreFault::Damaged(error.to_string()))?;
    }
    Ok(swept.count)
}

/// The revisions that were swept after the save. After a large compaction there are millions,
/// mostly consecutive, so they are stored in bitmaps.
#[derive(Default)]
struct SweptRevisions {
    /// Bitmaps of 64 consecutive main revisions, by `main / 64` and sub-revision.
    bitmaps: HashMap<(i64, i64), u64, FixedState>,
    count: usize,
}

impl SweptRevisions {
    fn read(engine: &dyn Engine) -> Result<SweptRevisions, StoreFault> {
        let mut swept = SweptRevisions::default();
        let from = Key::SweptRevisions(Revision::default()).to_bytes();
        // The next kind of key in the engine's order.
        let to = Key::FIRST_AUTHORS.to_bytes();
        for pair in engine.scan((Bound::Included(&from), Bound::Excluded(&to))) {
            let (key, value) = pair?;
            let Key::SweptRevisions(mut revision) = Key::from_bytes(&key)? else {
                return Err(Damage("an invalid key of swept revisions").into());
            };

            let payload = codec::unseal(&key, &value)?;
            let mut input = &payload[..];
            // The first revision is in the key. Each further one is relative to the previous one.
            swept.insert(revision);
            while !input.is_empty() {
                revision = take_revision(revision, &mut input)?;
                swept.insert(revision);
            }
        }
        Ok(swept)
    }

    /// The key of a revision's bitmap, and the mask of its bit.
    fn bitmap_key_and_mask(revision: Revision) -> ((i64, i64), u64) {
        let bitmap_key = (revision.main.div_euclid(64), revision.sub);
        (bitmap_key, 1 << revision.main.rem_euclid(64))
    }

    fn insert(&mut self, revision: Revision) {
        let (bitmap_key, mask) = SweptRevisions::bitmap_key_and_mask(revision);
        *self.bitmaps.entry(bitmap_key).or_default() |= mask;
        self.count += 1;
    }

    fn contains(&self, revision: Revision) -> bool {
        let (bitmap_key, mask) = SweptRevisions::bitmap_key_and_mask(revision);
        self.bitmaps
            .get(&bitmap_key)
            .is_some_and(|bits| bits & mask != 0)
    }
}
