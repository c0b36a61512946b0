//! Reads the values of an engine one by one, so that a damaged one does not hide the next.

use std::{collections::BTreeSet, ops::Bound, sync::Arc};

use bytes::Bytes;
use kv_core::{Authorship, Record, Revision};

use super::{
    correction::correct,
    error::{Result, tolerate},
};
use crate::{
    Batch, Engine, MemEngine,
    block::Block,
    codec::{self, Damage, Key},
    compression::Dictionaries,
    leftover,
    meta::BlockTally,
    record::RecordView,
};

const MISSING: Damage = Damage("a value is missing");

/// Something that was read, and whether a wrong bit had to be corrected for it.
pub(super) struct Read<T> {
    pub(super) content: T,
    pub(super) is_corrected: bool,
}

/// An engine, and the keys that it has.
pub(super) struct Stored {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) dictionaries: Read<Dictionaries>,
    pub(super) blocks: Vec<Revision>,
    pub(super) block_tally: BlockTally,
    pub(super) metadata: Vec<Bytes>,
    pub(super) author_groups: Vec<u64>,
    leftovers: BTreeSet<Revision>,
}

impl Stored {
    pub(super) fn list(engine: Arc<dyn Engine>) -> Result<Stored> {
        let mut stored = Stored {
            engine: engine.clone(),
            dictionaries: Read {
                content: Dictionaries::load(&*engine)?,
                is_corrected: false,
            },
            blocks: Vec::new(),
            block_tally: BlockTally::default(),
            metadata: Vec::new(),
            author_groups: Vec::new(),
            leftovers: leftover::all(&*engine)?,
        };
        let mut dictionaries = Vec::new();
        let everything = (Bound::Unbounded, Bound::Unbounded);
        engine.lengths(everything, &mut |key, bytes| match Key::from_bytes(key) {
            Ok(Key::Block(first)) => {
                stored.blocks.push(first);
                stored.block_tally.add(first, bytes);
            }
            Ok(Key::Dictionary(number)) => dictionaries.push(number),
            Ok(Key::Metadata(key)) => stored.metadata.push(Bytes::copy_from_slice(key)),
            Ok(Key::Authors(group)) => stored.author_groups.push(group),
            _ => {}
        })?;
        stored.correct_dictionaries(&dictionaries)?;
        Ok(stored)
    }

    /// Releases before 0.1.3 keep only one copy of each.
    fn correct_dictionaries(&mut self, numbers: &[u32]) -> Result<()> {
        let mut batch = Batch::default();
        for &number in numbers {
            let key = Key::Dictionary(number).to_bytes();
            if let Ok(intact) = self.dictionaries.content.get(number) {
                batch.put(key.clone(), codec::seal(&key, &intact));
            } else if let Some(read) = tolerate(self.sealed(&key))? {
                self.dictionaries.is_corrected |= read.is_corrected;
                batch.put(key, read.content);
            }
        }
        if !self.dictionaries.is_corrected {
            return Ok(());
        }
        let readable = MemEngine::default();
        readable.batch(&batch)?;
        self.dictionaries.content = Dictionaries::load(&readable)?;
        Ok(())
    }

    /// A value with a valid envelope.
    fn sealed(&self, key: &[u8]) -> Result<Read<Bytes>> {
        let value = self.engine.get(key)?.ok_or(MISSING)?;
        Ok(match codec::unseal(key, &value) {
            Ok(_) => Read {
                content: value,
                is_corrected: false,
            },
            Err(damage) => Read {
                content: correct(key, &value).ok_or(damage)?,
                is_corrected: true,
            },
        })
    }

    /// The payload of an intact value.
    pub(super) fn payload(&self, key: Key<'_>) -> Result<Bytes> {
        let key = key.to_bytes();
        Ok(codec::unseal(
            &key,
            &self.engine.get(&key)?.ok_or(MISSING)?,
        )?)
    }

    /// The records of a block.
    pub(super) fn block(&self, first: Revision) -> Result<Read<Vec<(Revision, Record)>>> {
        let key = Key::Block(first).to_bytes();
        let Read {
            content,
            is_corrected,
        } = self.sealed(&key)?;
        let unpacked = Block::decode(&key, &content)?
            .verify(&mut Revision::default(), &self.dictionaries.content)?;
        let mut content = Vec::new();
        for entry in unpacked.records() {
            let (at, encoded) = entry?;
            if !self.leftovers.contains(&at) {
                content.push((at, RecordView::decode(encoded)?.to_record(at)));
            }
        }
        Ok(Read {
            content,
            is_corrected,
        })
    }

    /// The place in `blocks` of the one that would have a revision.
    pub(super) fn place_of(&self, at: Revision) -> usize {
        self.blocks
            .partition_point(|first| *first <= at)
            .saturating_sub(1)
    }

    pub(super) fn record(&self, at: Revision) -> Result<Record> {
        let first = self.blocks.get(self.place_of(at)).ok_or(MISSING)?;
        let mut records = self.block(*first)?.content.into_iter();
        Ok(records
            .find(|(revision, _)| *revision == at)
            .ok_or(MISSING)?
            .1)
    }

    pub(super) fn authors(&self, group: u64) -> Result<Vec<Authorship>> {
        let payload = self.payload(Key::Authors(group))?;
        Ok(Authorship::decode(&payload).ok_or(Damage("invalid authors"))?)
    }
}
