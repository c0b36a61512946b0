//! Bulk reads of values.
//!
//! Values are stored in revision order, with dozens of small ones per frame. Reading them in key
//! order would cost a system call and the decompression of a whole frame for each, so they are read
//! ahead in storage order, as far as memory allows.
//!
//! A frame is the unit of compression within a block of records. `LiveGeneration` is the store's
//! current data: its engine (the storage on disk), and a queue of records not yet written to it.

use kv_core::{Error, KeyValue, Revision};

use crate::{
    Store,
    block::Block,
    error::{ReadError, StoreFault},
    live::{LiveGeneration, ValueError},
};

impl Store {
    /// The puts at `put_revisions`, in the given order, which the key index has returned for a read
    /// at `revision`. About `bytes_max` bytes of them are read up front, and the others when they
    /// are needed. They are not added to the cache. May block on the disk.
    ///
    /// # Errors
    /// [`ReadError::Refused`] if the revision has been compacted since.
    pub fn puts_at(
        &self,
        put_revisions: Vec<Revision>,
        revision: i64,
        bytes_max: usize,
    ) -> Result<impl Iterator<Item = Result<KeyValue, ReadError>> + use<>, ReadError> {
        let live = self.live();
        // The list of results takes memory too, even if all keys and values are tiny.
        let prefetch_count = put_revisions.len().min(bytes_max / size_of::<KeyValue>());
        let prefetched = prefetch_puts(&live, &put_revisions[..prefetch_count], bytes_max)
            .map_err(|fault| live.record_damage(fault))?;

        let prefetched = prefetched.into_iter().chain(std::iter::repeat(None));
        let puts = put_revisions.into_iter().zip(prefetched);
        Ok(puts.map(move |(put_revision, kv)| match kv {
            Some(kv) => Ok(kv),
            None => read_uncached(&live, put_revision, revision),
        }))
    }
}

/// Reads one put for a read at `read_revision`, without adding it to the cache.
fn read_uncached(
    live: &LiveGeneration,
    put_revision: Revision,
    read_revision: i64,
) -> Result<KeyValue, ReadError> {
    let should_cache = false;
    match live.read_value(put_revision, should_cache) {
        Ok(Some(kv)) => Ok(kv),
        Ok(None) if live.core.read().state.compacted() > read_revision => {
            Err(Error::Compacted.into())
        }
        // The key index has this revision and it is not compacted, so the store is damaged.
        Ok(None) => Err(live
            .record_damage(ValueError::NotFound(put_revision).into())
            .into()),
        Err(fault) => Err(live.record_damage(fault).into()),
    }
}

/// For each revision, its put, if the engine has it and it fits within `bytes_max`.
fn prefetch_puts(
    live: &LiveGeneration,
    put_revisions: &[Revision],
    bytes_max: usize,
) -> Result<Vec<Option<KeyValue>>, StoreFault> {
    let mut positions_by_revision: Vec<usize> = (0..put_revisions.len()).collect();
    positions_by_revision.sort_unstable_by_key(|&position| put_revisions[position]);
    let sorted_revisions: Vec<Revision> = positions_by_revision
        .iter()
        .map(|&position| put_revisions[position])
        .collect();

    let mut values = vec![None; put_revisions.len()];
    let mut next_index = 0;
    let mut bytes_read = 0;
    while next_index < sorted_revisions.len() && bytes_read < bytes_max {
        // Stop at the first revision that is still queued: it and all later ones are cheap to read
        // from memory.
        if live
            .queue
            .find_record(sorted_revisions[next_index])
            .is_some()
        {
            break;
        }

        let kvs = match Block::find(&*live.engine, sorted_revisions[next_index])? {
            Some(block) => {
                block.read_values(&sorted_revisions[next_index..], &live.dictionaries)?
            }
            None => Vec::new(),
        };

        let positions = &positions_by_revision[next_index..];
        // Skip a revision that the block does not have.
        next_index += kvs.len().max(1);
        for (&position, kv) in positions.iter().zip(kvs) {
            bytes_read += kv.key.len() + kv.value.len();
            values[position] = Some(kv);
        }
    }
    Ok(values)
}
