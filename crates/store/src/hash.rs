//! A hash of the history since the last compaction, which is the same on every node.
//!
//! Records are stored in blocks. The live generation is the copy of the data that the store
//! currently uses. Pinning it prevents sweeps.

use std::{
    ops::{Bound, RangeInclusive},
    sync::Arc,
};

use bytes::Bytes;
use kv_core::{Error, Revision};

use crate::{
    Store,
    block::UnpackedBlock,
    codec::Key,
    engine::Engine,
    error::{ReadError, StoreFault},
    live::{GenerationPin, LiveGeneration},
    record::RecordView,
};

/// Maximum number of attempts. Each compaction restarts the hash.
const ATTEMPTS_MAX: u32 = 10;
/// Blocks that are compared with the state under one lock.
const BLOCKS_PER_LOCK: usize = 64;
/// Limits the total size of the blocks compared under one lock, because all of them are in memory.
const BYTES_PER_LOCK: usize = 256 << 10;

/// The hash of the history from the compacted revision to a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashKv {
    /// CRC32C of all revisions and records that the compaction keeps. Differs from etcd's hash.
    pub hash: u32,
    /// The compacted revision where it starts.
    pub compacted: i64,
    /// The revision where it ends.
    pub revision: i64,
}

impl Store {
    /// Hashes the history up to a revision; 0 means the current one. Two nodes with the same
    /// compacted revision have the same hash at the same revision, however far each has swept.
    /// Reads the whole store.
    ///
    /// # Errors
    /// [`ReadError::Refused`] for a revision that is compacted or in the future;
    /// [`ReadError::Overtaken`] if compactions interrupted it too often.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        self.hash_with_retries(|current, compacted| {
            let revision = if revision == 0 { current } else { revision };
            if revision < compacted {
                return Err(Error::Compacted);
            }
            let bytes_max = u64::MAX;
            Ok(HistoryHasher::new(0..=revision, bytes_max, compacted))
        })
    }

    /// Like [`Store::hash_kv`], for the records of some revisions that the compaction keeps, even
    /// if all of those are compacted. Ends early, after a whole revision, once it has read
    /// `bytes_max` of records; [`HashKv::revision`] says where.
    ///
    /// # Errors
    /// As [`Store::hash_kv`].
    pub fn hash_slice(
        &self,
        revisions: RangeInclusive<i64>,
        bytes_max: u64,
    ) -> Result<HashKv, ReadError> {
        self.hash_with_retries(|_, compacted| {
            Ok(HistoryHasher::new(revisions.clone(), bytes_max, compacted))
        })
    }

    /// `new_hasher` gets the current and the compacted revision of each attempt.
    fn hash_with_retries(
        &self,
        new_hasher: impl Fn(i64, i64) -> Result<HistoryHasher, Error>,
    ) -> Result<HashKv, ReadError> {
        for _ in 0..ATTEMPTS_MAX {
            let live = self.live();
            match Store::try_hash(&live, &new_hasher) {
                Ok(None) => {}
                Ok(Some(hash)) => return Ok(hash),
                Err(ReadError::StoreFault(fault)) => return Err(live.record_damage(fault).into()),
                Err(error) => return Err(error),
            }
        }
        Err(ReadError::Overtaken {
            tries: ATTEMPTS_MAX,
        })
    }

    /// `None` if there was a compaction meanwhile.
    fn try_hash(
        live: &Arc<LiveGeneration>,
        new_hasher: impl Fn(i64, i64) -> Result<HistoryHasher, Error>,
    ) -> Result<Option<HashKv>, ReadError> {
        let (pin, (current, compacted, queue_position)) =
            GenerationPin::new(live.clone(), |core| {
                (
                    core.state.revision(),
                    core.state.compacted(),
                    live.queue.pushed_count(),
                )
            });

        let mut hasher = new_hasher(current, compacted)?;
        if hasher.last_revision > current {
            return Err(Error::FutureRevision.into());
        }

        // Applied records wait in a queue, and the scan sees only those that reached the engine.
        live.wait_written(queue_position)?;
        let (from, to) = hasher.block_key_range(&*live.engine)?;
        let mut blocks = Vec::with_capacity(BLOCKS_PER_LOCK);
        let mut bytes = 0;
        for pair in pin
            .live()
            .engine
            .scan((Bound::Included(&from), Bound::Included(&to)))
        {
            let (key, value) = pair.map_err(StoreFault::from)?;
            let block = UnpackedBlock::decode(&key, &value, &live.dictionaries)
                .map_err(StoreFault::from)?;
            bytes += block.plain_bytes();
            blocks.push(block);

            if blocks.len() == BLOCKS_PER_LOCK || bytes >= BYTES_PER_LOCK {
                let is_valid = hasher.add_blocks(pin.live(), &mut blocks)?;
                if !is_valid {
                    return Ok(None);
                }
                if hasher.is_past_end {
                    break;
                }
                bytes = 0;
            }
        }

        let is_valid = hasher.add_blocks(pin.live(), &mut blocks)?;
        Ok(is_valid.then(|| hasher.finish()))
    }
}

/// A hash that is being computed.
struct HistoryHasher {
    hash: u32,
    compacted: i64,
    /// The first and the last revision to hash.
    first_revision: i64,
    last_revision: i64,
    /// Bytes of records that may still be read. At 0, the hash ends with the revision being read.
    bytes_left: u64,
    /// Whether a record after the last revision has been seen.
    is_past_end: bool,
}

impl HistoryHasher {
    fn new(revisions: RangeInclusive<i64>, bytes_max: u64, compacted: i64) -> HistoryHasher {
        HistoryHasher {
            hash: 0,
            compacted,
            first_revision: (*revisions.start()).max(0),
            last_revision: (*revisions.end()).max(0),
            bytes_left: bytes_max,
            is_past_end: false,
        }
    }

    /// The keys of the first and the last block that may be needed.
    fn block_key_range(&self, engine: &dyn Engine) -> Result<(Bytes, Bytes), StoreFault> {
        let key = |main, sub| Key::Block(Revision { main, sub }).to_bytes();
        let lowest_key = Key::FIRST_BLOCK.to_bytes();
        // The minimum keeps the two keys in order if the range of revisions is empty.
        let start = key(self.first_revision.min(self.last_revision), 0);
        // A block's key is its first revision, so `start` is in the last block at or before it.
        let first_block = engine.last((Bound::Included(&lowest_key), Bound::Included(&start)))?;
        Ok((
            first_block.map_or(start, |(key, _)| key),
            key(self.last_revision, i64::MAX),
        ))
    }

    /// Counts a record as read. Returns whether it is one of the revisions to hash.
    fn visit_record(&mut self, revision: Revision, bytes: usize) -> bool {
        self.is_past_end |= revision.main > self.last_revision;
        if self.is_past_end || revision.main < self.first_revision {
            return false;
        }

        self.bytes_left = self.bytes_left.saturating_sub(bytes as u64);
        if self.bytes_left == 0 {
            self.last_revision = revision.main;
        }
        true
    }

    fn finish(self) -> HashKv {
        HashKv {
            hash: self.hash,
            compacted: self.compacted,
            revision: self.last_revision,
        }
    }

    /// Empties `blocks`, and hashes those of their records that the compaction keeps. Returns false
    /// if there was another compaction meanwhile, which invalidates the hash.
    fn add_blocks(
        &mut self,
        live: &LiveGeneration,
        blocks: &mut Vec<UnpackedBlock>,
    ) -> Result<bool, StoreFault> {
        let core = live.core.read();
        if core.state.compacted() != self.compacted {
            return Ok(false);
        }

        for block in blocks.drain(..) {
            for entry in block.records() {
                let (revision, encoded) = entry?;
                let in_range = self.visit_record(revision, encoded.len());
                if !in_range {
                    continue;
                }

                let key = RecordView::decode(encoded)?.key();
                let survives_compaction = core.state.kept(revision, key);
                if survives_compaction {
                    self.hash = crc32c::crc32c_append(self.hash, &revision.to_bytes());
                    self.hash =
                        crc32c::crc32c_append(self.hash, &(encoded.len() as u64).to_le_bytes());
                    self.hash = crc32c::crc32c_append(self.hash, encoded);
                }
            }
        }
        Ok(true)
    }
}
