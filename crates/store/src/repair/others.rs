//! Repairs damaged engine values other than blocks. Each is rewritten from local data or dropped,
//! so no peer is needed.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;

use super::Progress;
use crate::{
    Store, StoreFault,
    codec::{self, Key},
    engine::Engine,
    job::Edit,
    live::Live,
    meta::MetadataTally,
    upkeep::save_whole,
    walk::{self, intact},
};

pub(super) fn repair(
    store: &Store,
    live: &Live,
    progress: &mut Progress,
) -> Result<(), StoreFault> {
    let keys = live.findings.lock().non_block_keys();
    for key in keys {
        if is_damaged(&*live.engine, &key)? {
            rewrite(store, live, key.clone())?;
            if is_damaged(&*live.engine, &key)? {
                continue;
            }
            progress.repaired += 1;
        }
        live.findings.lock().remove(&key);
    }
    Ok(())
}

fn is_damaged(engine: &dyn Engine, key: &[u8]) -> Result<bool, StoreFault> {
    let read = || {
        Ok(engine
            .get(key)?
            .map(|value| codec::unseal(key, &value))
            .transpose()?)
    };
    Ok(intact(read())?.is_err())
}

/// Tries to rewrite or drop one damaged piece. `Ok` does not mean that it is repaired, so the
/// caller must verify it again.
fn rewrite(store: &Store, live: &Live, key: Bytes) -> Result<(), StoreFault> {
    match Key::from_bytes(&key) {
        // Every batch writes the meta record, so an empty edit suffices.
        Ok(Key::Meta) => live.edit(|_| Ok(())),
        Ok(Key::Dictionary(_) | Key::DictionaryPiece { .. }) => {
            let dictionaries = live.dictionaries.clone();
            live.edit(move |edit| dictionaries.repair(edit.engine, edit.batch))
        }
        Ok(Key::IndexPart { .. } | Key::Dropped(_)) if store.format_is_current() => {
            save_whole(live, &mut live.upkeep.lock())
        }
        Ok(Key::Metadata(_)) => {
            let entries = metadata_of(live);
            live.edit(move |edit| restore_metadata(edit, &entries))
        }
        Ok(Key::Authors(_) | Key::Erasure) => live.edit(move |edit| {
            // The writer may have replaced the value since it was checked.
            if is_damaged(edit.engine, &key)? {
                edit.batch.delete(key.clone());
            }
            Ok(())
        }),
        _ => Ok(()),
    }
}

/// The metadata in memory, by their keys in the engine.
fn metadata_of(live: &Live) -> BTreeMap<Bytes, Bytes> {
    let entries: Vec<_> = live.core.read().state.metadata().collect();
    let pairs = entries.iter().map(|entry| {
        let key = Key::Metadata(&entry.key().to_bytes()).to_bytes();
        (key, Bytes::copy_from_slice(&entry.to_bytes()))
    });
    pairs.collect()
}

/// Rewrites damaged metadata from `entries`, if the stored tally confirms that the entries match
/// the engine's state.
fn restore_metadata(edit: Edit<'_>, entries: &BTreeMap<Bytes, Bytes>) -> Result<(), StoreFault> {
    let mut tally = MetadataTally::default();
    let mut restored = Vec::new();
    let from = Bound::Included(Key::FIRST_METADATA.to_bytes());
    for pair in walk::pairs(edit.engine, from, Key::FIRST_BLOCK.to_bytes()) {
        let (stored, value) = pair?;
        let Key::Metadata(key) = Key::from_bytes(&stored)? else {
            continue;
        };
        if let Ok(value) = value.and_then(|value| Ok(codec::unseal(&stored, &value)?)) {
            tally.add(key, &value);
        } else if let Some(value) = entries.get(&stored) {
            tally.add(key, value);
            restored.push((stored.clone(), codec::seal(&stored, value)));
        }
    }
    if tally == edit.meta.metadata {
        restored
            .into_iter()
            .for_each(|(key, value)| edit.batch.put(key, value));
    }
    Ok(())
}
