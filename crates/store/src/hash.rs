//! A hash of the history since the last compaction, which is the same on every node.

use std::{
    ops::{Bound, RangeInclusive},
    sync::Arc,
};

use bytes::Bytes;
use kv_core::{Error, Revision};

use crate::{
    Store,
    block::Unpacked,
    codec::Key,
    engine::Engine,
    error::{ReadError, StoreFault},
    live::{Live, Pin},
    record::RecordView,
};

/// Maximum number of attempts. Each compaction restarts the hash.
const TRIES: u32 = 10;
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
        self.hash_with(|current, compacted| {
            let revision = if revision == 0 { current } else { revision };
            if revision < compacted {
                return Err(Error::Compacted);
            }
            Ok(Hashing::new(0..=revision, u64::MAX, compacted))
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
        self.hash_with(|_, compacted| Ok(Hashing::new(revisions.clone(), bytes_max, compacted)))
    }

    /// `begin` gets the current and the compacted revision of each attempt.
    fn hash_with(
        &self,
        begin: impl Fn(i64, i64) -> Result<Hashing, Error>,
    ) -> Result<HashKv, ReadError> {
        for _ in 0..TRIES {
            let live = self.live();
            match Store::try_hash(&live, &begin) {
                Ok(None) => {}
                Ok(Some(hash)) => return Ok(hash),
                Err(ReadError::StoreFault(fault)) => return Err(live.record_damage(fault).into()),
                Err(error) => return Err(error),
            }
        }
        Err(ReadError::Overtaken { tries: TRIES })
    }

    /// `None` if there was a compaction meanwhile.
    fn try_hash(
        live: &Arc<Live>,
        begin: impl Fn(i64, i64) -> Result<Hashing, Error>,
    ) -> Result<Option<HashKv>, ReadError> {
        let (pin, (current, compacted, items)) = Pin::new(live.clone(), |core| {
            (
                core.state.revision(),
                core.state.compacted(),
                live.queue.pushed(),
            )
        });
        let mut hash = begin(current, compacted)?;
        if hash.revision > current {
            return Err(Error::FutureRevision.into());
        }
        live.wait_written(items)?;
        let (from, to) = hash.keys(&*live.engine)?;
        let mut blocks = Vec::with_capacity(BLOCKS_PER_LOCK);
        let mut bytes = 0;
        for pair in pin
            .live()
            .engine
            .scan((Bound::Included(&from), Bound::Included(&to)))
        {
            let (key, value) = pair.map_err(StoreFault::from)?;
            let block = Unpacked::of(&key, &value, &live.dictionaries).map_err(StoreFault::from)?;
            bytes += block.bytes();
            blocks.push(block);
            if blocks.len() == BLOCKS_PER_LOCK || bytes >= BYTES_PER_LOCK {
                if !hash.add(pin.live(), &mut blocks)? {
                    return Ok(None);
                }
                if hash.is_complete {
                    break;
                }
                bytes = 0;
            }
        }
        Ok(hash.add(pin.live(), &mut blocks)?.then(|| hash.finish()))
    }
}

/// A hash that is being computed.
struct Hashing {
    hash: u32,
    compacted: i64,
    /// The first and the last revision to hash.
    from: i64,
    revision: i64,
    /// Once so many more bytes have been read, the revision reached is the last one.
    bytes_left: u64,
    /// Whether a record after the last revision has been seen.
    is_complete: bool,
}

impl Hashing {
    fn new(revisions: RangeInclusive<i64>, bytes_max: u64, compacted: i64) -> Hashing {
        Hashing {
            hash: 0,
            compacted,
            from: (*revisions.start()).max(0),
            revision: (*revisions.end()).max(0),
            bytes_left: bytes_max,
            is_complete: false,
        }
    }

    /// The keys of the first and the last block that may be needed.
    fn keys(&self, engine: &dyn Engine) -> Result<(Bytes, Bytes), StoreFault> {
        let key = |main, sub| Key::Block(Revision { main, sub }).to_bytes();
        let lowest = Key::FIRST_BLOCK.to_bytes();
        let start = key(self.from.min(self.revision), 0);
        let first = engine.last((Bound::Included(&lowest), Bound::Included(&start)))?;
        Ok((
            first.map_or(start, |(key, _)| key),
            key(self.revision, i64::MAX),
        ))
    }

    /// Counts a record as read. Returns whether it is one of the revisions to hash.
    fn admit(&mut self, at: Revision, bytes: usize) -> bool {
        self.is_complete |= at.main > self.revision;
        if self.is_complete || at.main < self.from {
            return false;
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes as u64);
        if self.bytes_left == 0 {
            self.revision = at.main;
        }
        true
    }

    fn finish(self) -> HashKv {
        HashKv {
            hash: self.hash,
            compacted: self.compacted,
            revision: self.revision,
        }
    }

    /// Adds the records of some blocks that the compaction keeps; false if there was another
    /// compaction meanwhile.
    fn add(&mut self, live: &Live, blocks: &mut Vec<Unpacked>) -> Result<bool, StoreFault> {
        let core = live.core.read();
        if core.state.compacted() != self.compacted {
            return Ok(false);
        }
        for block in blocks.drain(..) {
            for entry in block.records() {
                let (at, encoded) = entry?;
                let in_range = self.admit(at, encoded.len());
                if in_range && core.state.kept(at, RecordView::decode(encoded)?.key()) {
                    self.hash = crc32c::crc32c_append(self.hash, &at.to_bytes());
                    self.hash =
                        crc32c::crc32c_append(self.hash, &(encoded.len() as u64).to_le_bytes());
                    self.hash = crc32c::crc32c_append(self.hash, encoded);
                }
            }
        }
        Ok(true)
    }
}
