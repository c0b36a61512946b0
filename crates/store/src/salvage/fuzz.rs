//! The fuzz target for the salvage of a damaged store.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use kv_core::Restorer;

use super::{LossReport, Salvage, SalvageError, base_state, error::Result, reader::SalvageReader};
use crate::{
    Engine, Store,
    codec::Key,
    current::FIRST_GENERATION,
    fuzz::{dir_with_pairs, options, seal_pairs, split_pairs},
    meta::MetaRecord,
};

/// Salvages a store whose engine contains these pairs, first unchanged, then with correct checksums
/// and tallies.
///
/// The parts of the input are alternately keys and values.
///
/// # Panics
/// If the salvaged records could not be restored, or if an intact store loses a key.
pub fn store_salvage(input: &[u8]) {
    let pairs = split_pairs(input);
    salvage_and_check(&pairs);
    salvage_and_check(&seal_pairs(pairs));
}

fn salvage_and_check(pairs: &[(Bytes, Bytes)]) {
    let dir = dir_with_pairs(pairs);
    let salvaged_keys = match read_engine(dir.engine(FIRST_GENERATION.generation)) {
        Ok(salvage) => {
            let is_end_certain = true;
            let losses = salvage.losses(is_end_certain);
            check_restorable(&salvage, &losses);
            Some(losses.key_count)
        }
        Err(error) => {
            assert!(matches!(error, SalvageError::Unusable(_)), "{error}");
            None
        }
    };

    // Opening may write to the engine, so it comes last.
    if let Ok(store) = Store::open_simulated(&dir, options())
        && store.damage().is_none()
    {
        assert_eq!(salvaged_keys, Some(store.keys()));
    }
}

fn read_engine(engine: Arc<dyn Engine>) -> Result<Salvage> {
    let encoded_meta = engine.get(&Key::Meta.to_bytes())?;
    let meta = encoded_meta.and_then(|encoded| MetaRecord::decode(&encoded).ok());
    let is_index_complete = true;
    let mut reader = SalvageReader::open(engine)?;
    let (state, report) = base_state::read_state(
        &mut reader,
        meta.as_ref(),
        is_index_complete,
        &mut |_, _| {},
    )?;

    // The spill file is unlinked at once, so its directory is needed only during this call.
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let call = CALLS.fetch_add(1, Ordering::Relaxed);
    let scratch = std::env::temp_dir().join(format!("quorate-fuzz-{}-{call}", std::process::id()));
    fs::create_dir(&scratch)?;
    let salvage = Salvage::new(reader, state, report, &scratch);
    fs::remove_dir(&scratch)?;
    salvage
}

/// Builds a state from what the backup would contain, as a restore does.
fn check_restorable(salvage: &Salvage, losses: &LossReport) {
    let mut restorer = Restorer::new();
    for result in salvage.records(losses.compacted) {
        let (revision, record) = result.expect("unreadable blocks are left out");
        let pushed = restorer.push(revision, record.head());
        pushed.expect("the records are valid and in order");
    }
    for entry in salvage.metadata() {
        let pushed = restorer.push_metadata(entry);
        pushed.expect("the metadata is in order");
    }
    for group in salvage.authors(losses.compacted) {
        group.expect("unreadable authors are left out");
    }

    // A backup whose whole history is incomplete ends one revision later.
    let revision = salvage.state().revision().max(losses.compacted);
    let restored = restorer.finish(revision, losses.compacted);
    let restored = restored.expect("the backup is consistent");
    assert_eq!(restored.keys(), losses.key_count);
}
