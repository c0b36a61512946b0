//! Stores the revision from which the history is complete, while that is below the compacted one.
//!
//! A sweep removes compacted records in the order of their keys, so the records themselves do not
//! show whether one has begun. The value is written in the same batch as the compaction or the
//! sweep that changes it, and is therefore correct after any crash.
//!
//! ```text
//! Key::HistoryStart   revision varint, fingerprint of the meta record u64 LE
//! ```
//!
//! Earlier releases ignore the value, and sweep without updating it. So it is valid only with the
//! meta record of its own batch, and every batch writes it again.

use bytes::BufMut;

use crate::{
    codec::{self, Key, put_varint, take_varint},
    engine::{Batch, Engine},
    error::StoreFault,
    meta::MetaRecord,
};

/// Adds the revision to the batch that writes `meta`.
pub(crate) fn put(complete_from: i64, meta: &MetaRecord, batch: &mut Batch) {
    let mut payload = Vec::new();
    put_varint(&mut payload, complete_from.cast_unsigned());
    payload.put_u64_le(meta.history_fingerprint());

    let key = Key::HistoryStart.to_bytes();
    batch.put(key.clone(), codec::seal(&key, &payload));
}

/// The revision from which the engine has all records and authors. That is the compacted revision
/// if the value is missing, damaged or outdated.
pub(crate) fn read(engine: &dyn Engine, meta: &MetaRecord) -> Result<i64, StoreFault> {
    match try_read(engine, meta) {
        Ok(Some(complete_from)) => Ok(complete_from.min(meta.compacted)),
        Ok(None) | Err(StoreFault::Damaged(_)) => Ok(meta.compacted),
        Err(fault) => Err(fault),
    }
}

fn try_read(engine: &dyn Engine, meta: &MetaRecord) -> Result<Option<i64>, StoreFault> {
    let key = Key::HistoryStart.to_bytes();
    let Some(value) = engine.get(&key)? else {
        return Ok(None);
    };

    let payload = codec::unseal(&key, &value)?;
    let mut input = &payload[..];
    let complete_from = take_varint(&mut input)?.cast_signed();
    let is_current = input == meta.history_fingerprint().to_le_bytes();
    Ok(is_current.then_some(complete_from))
}

#[cfg(test)]
mod tests {
    use kv_core::Revision;

    use super::*;
    use crate::engine::MemEngine;

    #[test]
    fn value_is_ignored_once_an_earlier_release_has_swept_or_compacted() {
        let cluster_id = None;
        let mut meta = MetaRecord::empty(cluster_id);
        let record = Revision { main: 7, sub: 0 };
        meta.record_tally.add(record);
        meta.compacted = 9;

        let engine = MemEngine::default();
        let mut batch = Batch::default();
        put(5, &meta, &mut batch);
        engine.batch(&batch).unwrap();
        assert_eq!(read(&engine, &meta).unwrap(), 5);

        let mut partly_swept = meta.clone();
        partly_swept.record_tally.remove(record);
        let mut swept_without_garbage = meta.clone();
        swept_without_garbage.swept_revision = 9;
        let mut compacted_again = meta.clone();
        compacted_again.compacted = 12;
        for later in [partly_swept, swept_without_garbage, compacted_again] {
            assert_eq!(read(&engine, &later).unwrap(), later.compacted);
        }
    }
}
