//! A hash of the history since the last compaction, which is the same on every node.

use std::{ops::Bound, sync::Arc};

use kv_core::{Error, Revision};

use crate::{
    Store,
    block::Unpacked,
    codec::Key,
    error::{ReadError, StoreFault},
    live::{Live, Pin},
    record::RecordView,
};

/// Maximum number of attempts. Each compaction restarts the hash.
const TRIES: u32 = 10;
/// Blocks that are compared with the state under one lock.
const BLOCKS_PER_LOCK: usize = 64;
/// Fewer blocks if they are larger than this together: all of them are in memory.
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
    /// Hashes the history up to a revision; 0 means the current one. Two nodes with the same compacted
    /// revision have the same hash at the same revision, however far each has swept. Reads the whole store.
    ///
    /// # Errors
    /// [`ReadError::Refused`] for a revision that is compacted or in the future;
    /// [`ReadError::Overtaken`] if compactions interrupted it too often.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        for _ in 0..TRIES {
            let live = self.live();
            match Store::try_hash_kv(&live, revision) {
                Ok(None) => {}
                Ok(Some(hash)) => return Ok(hash),
                Err(ReadError::StoreFault(fault)) => return Err(live.witness(fault).into()),
                Err(error) => return Err(error),
            }
        }
        Err(ReadError::Overtaken { tries: TRIES })
    }

    /// `None` if there was a compaction meanwhile.
    fn try_hash_kv(live: &Arc<Live>, revision: i64) -> Result<Option<HashKv>, ReadError> {
        let (pin, (current, compacted, items)) = Pin::new(live.clone(), |core| {
            (core.state.revision(), core.state.compacted(), live.queue.pushed())
        });
        let revision = if revision == 0 { current } else { revision };
        if revision > current {
            return Err(Error::FutureRevision.into());
        }
        if revision < compacted {
            return Err(Error::Compacted.into());
        }
        live.wait_written(items)?;
        let mut hash = HashKv {
            hash: 0,
            compacted,
            revision,
        };
        let end = Revision {
            main: revision,
            sub: i64::MAX,
        };
        let (from, to) = (Key::FIRST_BLOCK.to_bytes(), Key::Block(end).to_bytes());
        let (mut blocks, mut bytes) = (Vec::with_capacity(BLOCKS_PER_LOCK), 0);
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
                bytes = 0;
            }
        }
        Ok(hash.add(pin.live(), &mut blocks)?.then_some(hash))
    }
}

impl HashKv {
    /// Adds the records of some blocks that the compaction keeps; false if there was another compaction
    /// meanwhile.
    fn add(&mut self, live: &Live, blocks: &mut Vec<Unpacked>) -> Result<bool, StoreFault> {
        let core = live.core.read();
        if core.state.compacted() != self.compacted {
            return Ok(false);
        }
        for block in blocks.drain(..) {
            for entry in block.records() {
                let (at, encoded) = entry?;
                let in_range = at.main <= self.revision;
                if in_range && core.state.kept(at, RecordView::decode(encoded)?.key()) {
                    self.hash = crc32c::crc32c_append(self.hash, &at.to_bytes());
                    self.hash = crc32c::crc32c_append(self.hash, &(encoded.len() as u64).to_le_bytes());
                    self.hash = crc32c::crc32c_append(self.hash, encoded);
                }
            }
        }
        Ok(true)
    }
}
