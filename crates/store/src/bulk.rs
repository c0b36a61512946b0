//! Bulk reads of values.
//!
//! Values are stored in revision order, with dozens of small ones per frame. Reading them in key
//! order would cost a system call and the decompression of a whole frame for each, so they are read
//! ahead in storage order, as far as memory allows.

use kv_core::{Error, KeyValue, Revision};

use crate::{
    Store,
    block::Block,
    error::{ReadError, StoreFault},
    live::{Live, Missing},
};

impl Store {
    /// The puts at these places, in the given order. The state has named them for a read at
    /// `revision`. About `bytes_max` of them are read at once, and the others when they are needed.
    /// None is cached. May block on the disk.
    ///
    /// # Errors
    /// [`ReadError::Refused`] if the revision has been compacted since.
    pub fn puts_at(
        &self,
        places: Vec<Revision>,
        revision: i64,
        bytes_max: usize,
    ) -> Result<impl Iterator<Item = Result<KeyValue, ReadError>> + use<>, ReadError> {
        let live = self.live();
        let first = &places[..places.len().min(bytes_max / size_of::<KeyValue>())];
        let ahead =
            read_ahead(&live, first, bytes_max).map_err(|fault| live.record_damage(fault))?;
        let read = move |at| match live.read(at, false) {
            Ok(Some(kv)) => Ok(kv),
            Ok(None) if live.core.read().state.compacted() > revision => {
                Err(Error::Compacted.into())
            }
            Ok(None) => Err(live.record_damage(Missing::Gone(at).into()).into()),
            Err(fault) => Err(live.record_damage(fault).into()),
        };
        let all = places
            .into_iter()
            .zip(ahead.into_iter().chain(std::iter::repeat(None)));
        Ok(all.map(move |(at, kv)| kv.map_or_else(|| read(at), Ok)))
    }
}

/// For each revision, its put, if the engine has it and it fits within `bytes_max`.
fn read_ahead(
    live: &Live,
    places: &[Revision],
    bytes_max: usize,
) -> Result<Vec<Option<KeyValue>>, StoreFault> {
    let mut order: Vec<usize> = (0..places.len()).collect();
    order.sort_unstable_by_key(|&position| places[position]);
    let sorted: Vec<Revision> = order.iter().map(|&position| places[position]).collect();
    let mut found = vec![None; places.len()];
    let mut done = 0;
    let mut bytes = 0;
    // The queue has the newest records, and reading those is cheap.
    while done < sorted.len() && bytes < bytes_max && live.queue.find(sorted[done]).is_none() {
        let kvs = match Block::find(&*live.engine, sorted[done])? {
            Some(block) => block.values(&sorted[done..], &live.dictionaries)?,
            None => Vec::new(),
        };
        let positions = &order[done..];
        done += kvs.len().max(1);
        for (&position, kv) in positions.iter().zip(kvs) {
            bytes += kv.key.len() + kv.value.len();
            found[position] = Some(kv);
        }
    }
    Ok(found)
}
