//! Repairs damaged engine values other than blocks. Each is rewritten from local data or dropped,
//! so no peer is needed.
//!
//! The engine is the ordered key-value storage beneath the store, and *blocks* are its values that
//! hold the records. `codec::seal` adds a checksum to a value, and `codec::unseal` verifies and
//! removes it. A *tally* is a count and a sum over stored items, which reveals missing or extra
//! ones. `run_job` lets the store's writer prepare a batch, and waits until that is written.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;

use super::RepairProgress;
use crate::{
    Store, StoreFault,
    codec::{self, Key},
    engine::Engine,
    job::BatchEdit,
    live::LiveGeneration,
    maintenance::save_index_durably,
    meta::MetadataTally,
    walk::{self, catch_damage},
};

/// Repairs the values that are recorded as damaged. Those that are still damaged afterwards stay
/// recorded, so that the next call tries again.
pub(super) fn repair(
    store: &Store,
    live: &LiveGeneration,
    progress: &mut RepairProgress,
) -> Result<(), StoreFault> {
    let keys = live.damage.lock().non_block_keys();
    for key in keys {
        if is_damaged(&*live.engine, &key)? {
            rewrite(store, live, key.clone())?;
            if is_damaged(&*live.engine, &key)? {
                continue;
            }
            progress.repaired_count += 1;
        }
        live.damage.lock().remove(&key);
    }
    Ok(())
}

fn is_damaged(engine: &dyn Engine, key: &[u8]) -> Result<bool, StoreFault> {
    // The inner error is damage, and the outer one is any other fault.
    Ok(catch_damage(verify_value(engine, key))?.is_err())
}

/// Verifies the checksum of a key's value, if it has one.
fn verify_value(engine: &dyn Engine, key: &[u8]) -> Result<(), StoreFault> {
    if let Some(value) = engine.get(key)? {
        codec::unseal(key, &value)?;
    }
    Ok(())
}

/// Tries to rewrite or drop one damaged value. `Ok` does not mean that it is repaired, so the
/// caller must verify it again.
fn rewrite(store: &Store, live: &LiveGeneration, key: Bytes) -> Result<(), StoreFault> {
    match Key::from_bytes(&key) {
        // Every batch writes the store's summary record, so an empty job suffices.
        Ok(Key::Meta) => live.run_job(|_| Ok(())),
        Ok(Key::Dictionary(_) | Key::DictionaryPiece { .. }) => {
            let dictionaries = live.dictionaries.clone();
            live.run_job(move |edit| dictionaries.repair(edit.engine, edit.batch))
        }
        // The saved key index, and the list of revisions that were removed since it was saved.
        // A store that still has an older format does not save its index.
        Ok(Key::IndexPart { .. } | Key::SweptRevisions(_)) if store.format_is_current() => {
            save_index_durably(live, &mut live.maintenance.lock())
        }
        Ok(Key::Metadata(_)) => {
            let entries = in_memory_metadata(live);
            live.run_job(move |edit| restore_metadata(edit, &entries))
        }
        // These say who wrote each revision, and how far compacted values have been swept and
        // erased. The store works without them.
        Ok(Key::Authors(_) | Key::Erasure | Key::HistoryStart) => live.run_job(move |edit| {
            // The writer may have replaced the value since it was checked.
            if is_damaged(edit.engine, &key)? {
                edit.batch.delete(key.clone());
            }
            Ok(())
        }),
        // Any other value cannot be rebuilt from local data, and stays damaged.
        _ => Ok(()),
    }
}

/// The encoded metadata entries (leases, users and so on) of the in-memory state, by engine key.
fn in_memory_metadata(live: &LiveGeneration) -> BTreeMap<Bytes, Bytes> {
    let entries: Vec<_> = live.core.read().state.metadata().collect();
    let pairs = entries.iter().map(|entry| {
        let key = Key::Metadata(&entry.key().to_bytes()).to_bytes();
        (key, Bytes::copy_from_slice(&entry.to_bytes()))
    });
    pairs.collect()
}

/// Rewrites damaged metadata from `entries`, if the stored tally confirms that these are the values
/// that were lost. They may not be, because the in-memory state can be ahead of the engine.
fn restore_metadata(
    edit: BatchEdit<'_>,
    entries: &BTreeMap<Bytes, Bytes>,
) -> Result<(), StoreFault> {
    let mut tally = MetadataTally::default();
    let mut restored = Vec::new();
    let from = Bound::Included(Key::FIRST_METADATA.to_bytes());
    for pair in walk::scan_past_damage(edit.engine, from, Key::FIRST_BLOCK.to_bytes()) {
        let (engine_key, value) = pair?;
        // The end of the scan is inclusive, so the last key can be that of a block.
        let Key::Metadata(key) = Key::from_bytes(&engine_key)? else {
            continue;
        };

        if let Ok(value) = value.and_then(|value| Ok(codec::unseal(&engine_key, &value)?)) {
            tally.add(key, &value);
        } else if let Some(value) = entries.get(&engine_key) {
            tally.add(key, value);
            restored.push((engine_key.clone(), codec::seal(&engine_key, value)));
        }
    }

    if tally == edit.meta.metadata_tally {
        for (key, value) in restored {
            edit.batch.put(key, value);
        }
    }
    Ok(())
}
