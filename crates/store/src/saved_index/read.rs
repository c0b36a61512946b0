//! Reads the saved index.

use std::{collections::HashMap, ops::Bound};

use foldhash::fast::FixedState;
use kv_core::{Restorer, Revision};

use crate::{
    block::take_revision,
    codec::{self, Damage, Key, take_varint},
    compression::{Coding, Dictionaries},
    engine::Engine,
    error::StoreFault,
    meta::{SavedIndex, Tally},
};

/// Gives `restorer` the saved writes that were not swept since, and adds them to `tally`. Returns
/// the number of the others.
pub(crate) fn read(
    engine: &dyn Engine,
    saved: SavedIndex,
    restorer: &mut Restorer,
    tally: &mut Tally,
) -> Result<usize, StoreFault> {
    let dropped = Dropped::read(engine)?;
    // Parts are compressed without one.
    let dictionaries = Dictionaries::default();
    for part in 0..saved.parts {
        let key = Key::IndexPart {
            copy: saved.copy,
            part,
        }
        .to_bytes();
        let value = engine.get(&key)?.ok_or(Damage("a part is missing"))?;
        let payload = codec::unseal(&key, &value)?;
        let mut input = &payload[..];
        let coding = Coding::from_number(take_varint(&mut input)?)?;
        let plain_bytes = usize::try_from(take_varint(&mut input)?).unwrap_or(usize::MAX);
        let keys = dictionaries.decompress(coding, &payload.slice_ref(input), plain_bytes)?;
        let keep = |at| {
            let is_kept = !dropped.contains(at);
            if is_kept {
                tally.add(at);
            }
            is_kept
        };
        let pushed = restorer.push_saved(&keys, keep);
        pushed.map_err(|error| StoreFault::Damaged(error.to_string()))?;
    }
    Ok(dropped.count)
}

/// A set of revisions. After a large compaction there are millions, mostly neighbours, so each is a
/// bit.
#[derive(Default)]
struct Dropped {
    words: HashMap<(i64, i64), u64, FixedState>,
    count: usize,
}

impl Dropped {
    fn read(engine: &dyn Engine) -> Result<Dropped, StoreFault> {
        let mut dropped = Dropped::default();
        let from = Key::Dropped(Revision::default()).to_bytes();
        let to = Key::FIRST_AUTHORS.to_bytes();
        for pair in engine.scan((Bound::Included(&from), Bound::Excluded(&to))) {
            let (key, value) = pair?;
            let Key::Dropped(mut at) = Key::from_bytes(&key)? else {
                return Err(Damage("an invalid key of swept revisions").into());
            };
            let payload = codec::unseal(&key, &value)?;
            let mut input = &payload[..];
            dropped.insert(at);
            while !input.is_empty() {
                at = take_revision(at, &mut input)?;
                dropped.insert(at);
            }
        }
        Ok(dropped)
    }

    fn place(at: Revision) -> ((i64, i64), u64) {
        ((at.main >> 6, at.sub), 1 << (at.main & 63))
    }

    fn insert(&mut self, at: Revision) {
        let (word, bit) = Dropped::place(at);
        *self.words.entry(word).or_default() |= bit;
        self.count += 1;
    }

    fn contains(&self, at: Revision) -> bool {
        let (word, bit) = Dropped::place(at);
        self.words.get(&word).is_some_and(|bits| bits & bit != 0)
    }
}
