//! Reads the values of an engine one by one, so that a damaged one does not hide the next.
//!
//! A salvage creates a backup from the readable parts of a damaged store. A block is a value with
//! the records of a range of revisions. Each value is sealed: wrapped in an envelope with a
//! checksum.

use std::{collections::BTreeSet, ops::Bound, sync::Arc};

use bytes::Bytes;
use kv_core::{Authorship, Record, Revision};

use super::{
    correction::correct_flipped_bit,
    error::{Result, ignore_damage},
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

const MISSING_VALUE: Damage = Damage("a value is missing");

/// Something that was read, and whether a wrong bit had to be corrected for it.
pub(super) struct MaybeCorrected<T> {
    pub(super) content: T,
    pub(super) is_corrected: bool,
}

/// An engine, and the keys that it has.
pub(super) struct SalvageReader {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) dictionaries: MaybeCorrected<Dictionaries>,
    /// The first revision of each block, in order.
    pub(super) block_starts: Vec<Revision>,
    /// A sum over the keys and lengths of all blocks, which detects missing and outdated ones.
    pub(super) block_tally: BlockTally,
    pub(super) metadata_keys: Vec<Bytes>,
    /// The numbers of the stored groups of authors. A group is one value, which records who wrote
    /// each revision in a range, and when.
    pub(super) author_groups: Vec<u64>,
    /// Compacted records that are still in a damaged block, and must be skipped.
    leftovers: BTreeSet<Revision>,
}

impl SalvageReader {
    pub(super) fn open(engine: Arc<dyn Engine>) -> Result<SalvageReader> {
        let mut reader = SalvageReader {
            engine: engine.clone(),
            dictionaries: MaybeCorrected {
                content: Dictionaries::load(&*engine)?,
                is_corrected: false,
            },
            block_starts: Vec::new(),
            block_tally: BlockTally::default(),
            metadata_keys: Vec::new(),
            author_groups: Vec::new(),
            leftovers: leftover::list_all(&*engine)?,
        };

        let mut dictionary_numbers = Vec::new();
        let all_keys = (Bound::Unbounded, Bound::Unbounded);
        // Visits each key with the length of its value, without reading the value.
        engine.lengths(all_keys, &mut |key, bytes| match Key::from_bytes(key) {
            Ok(Key::Block(first)) => {
                reader.block_starts.push(first);
                reader.block_tally.add(first, bytes);
            }
            Ok(Key::Dictionary(number)) => dictionary_numbers.push(number),
            Ok(Key::Metadata(key)) => reader.metadata_keys.push(Bytes::copy_from_slice(key)),
            Ok(Key::Authors(group)) => reader.author_groups.push(group),
            _ => {}
        })?;

        reader.correct_dictionaries(&dictionary_numbers)?;
        Ok(reader)
    }

    /// Corrects flipped bits in the compression dictionaries. Releases before 0.1.3 keep only one
    /// copy of each.
    fn correct_dictionaries(&mut self, numbers: &[u32]) -> Result<()> {
        let mut batch = Batch::default();
        for &number in numbers {
            let key = Key::Dictionary(number).to_bytes();
            if let Ok(intact) = self.dictionaries.content.get(number) {
                batch.put(key.clone(), codec::seal(&key, &intact));
            } else if let Some(sealed) = ignore_damage(self.read_sealed(&key))? {
                self.dictionaries.is_corrected |= sealed.is_corrected;
                batch.put(key, sealed.content);
            }
        }
        if !self.dictionaries.is_corrected {
            return Ok(());
        }

        // Dictionaries are loaded from an engine, and the damaged store must not be modified.
        let corrected_engine = MemEngine::default();
        corrected_engine.batch(&batch)?;
        self.dictionaries.content = Dictionaries::load(&corrected_engine)?;
        Ok(())
    }

    /// Reads a value with its checksum envelope, and corrects a flipped bit if necessary.
    fn read_sealed(&self, key: &[u8]) -> Result<MaybeCorrected<Bytes>> {
        let value = self.engine.get(key)?.ok_or(MISSING_VALUE)?;
        Ok(match codec::unseal(key, &value) {
            Ok(_) => MaybeCorrected {
                content: value,
                is_corrected: false,
            },
            Err(damage) => MaybeCorrected {
                content: correct_flipped_bit(key, &value).ok_or(damage)?,
                is_corrected: true,
            },
        })
    }

    /// The payload of an intact value.
    pub(super) fn read_payload(&self, key: Key<'_>) -> Result<Bytes> {
        let key = key.to_bytes();
        let value = self.engine.get(&key)?.ok_or(MISSING_VALUE)?;
        Ok(codec::unseal(&key, &value)?)
    }

    /// The records of the block that starts at the revision `first`.
    pub(super) fn read_block(
        &self,
        first: Revision,
    ) -> Result<MaybeCorrected<Vec<(Revision, Record)>>> {
        let key = Key::Block(first).to_bytes();
        let MaybeCorrected {
            content,
            is_corrected,
        } = self.read_sealed(&key)?;
        // `verify` checks that the revisions ascend from this one on, and decompresses the block.
        let mut last_revision = Revision::default();
        let unpacked = Block::decode(&key, &content)?
            .verify(&mut last_revision, &self.dictionaries.content)?;

        let mut content = Vec::new();
        for entry in unpacked.records() {
            let (revision, encoded) = entry?;
            if !self.leftovers.contains(&revision) {
                content.push((revision, RecordView::decode(encoded)?.to_record(revision)));
            }
        }
        Ok(MaybeCorrected {
            content,
            is_corrected,
        })
    }

    /// The position in `block_starts` of the block that would contain a revision.
    pub(super) fn block_position(&self, revision: Revision) -> usize {
        self.block_starts
            .partition_point(|first| *first <= revision)
            .saturating_sub(1)
    }

    pub(super) fn read_record(&self, revision: Revision) -> Result<Record> {
        let first = self
            .block_starts
            .get(self.block_position(revision))
            .ok_or(MISSING_VALUE)?;
        let mut records = self.read_block(*first)?.content.into_iter();
        let (_, record) = records
            .find(|(candidate, _)| *candidate == revision)
            .ok_or(MISSING_VALUE)?;
        Ok(record)
    }

    pub(super) fn read_authors(&self, group: u64) -> Result<Vec<Authorship>> {
        let payload = self.read_payload(Key::Authors(group))?;
        Ok(Authorship::decode(&payload).ok_or(Damage("invalid authors"))?)
    }
}
