//! Reads everything from an engine, when a store opens and after a snapshot was received.
//!
//! A state is returned only if every checksum matches, the records and metadata match their tallies, and the
//! applied index is not below the durable one. The last check is needed because sled truncates its log at the
//! first record that it cannot read, and opens with what came before.

use std::{
    ops::Bound,
    time::{Duration, Instant},
};

use kv_core::{MetadataEntry, Restorer, Revision, State};

use crate::{
    block::Block,
    codec::{self, Damage, Key},
    engine::{Engine, EngineError},
    meta::{Meta, MetadataTally, Tally},
    record::RecordView,
};

/// The largest log index that is accepted. It leaves enough room to keep counting.
const INDEX_MAX: u64 = u64::MAX / 2;

/// What was found when the store was opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loaded {
    /// Number of keys.
    pub keys: usize,
    /// Number of records, including superseded ones.
    pub records: u64,
    /// How long reading took.
    pub duration: Duration,
}

/// Why no state could be read from an engine.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("{0}")]
    Damaged(String),
}

impl From<Damage> for LoadError {
    fn from(damage: Damage) -> Self {
        LoadError::Damaged(damage.to_string())
    }
}

/// Builds the state from an engine. The state of a new engine is empty.
pub(crate) fn load(engine: &dyn Engine, durable_index: u64) -> Result<(State, Meta, Loaded), LoadError> {
    let start = Instant::now();
    let meta = match engine.get(&Key::Meta.to_bytes())? {
        Some(value) => Meta::decode(&value)?,
        None => Meta::empty(None),
    };
    let applied = meta.applied.as_ref().map_or(0, |point| point.index);
    if applied < durable_index {
        return Err(LoadError::Damaged(format!(
            "it ends at log index {applied}, although {durable_index} had been made durable"
        )));
    }
    if applied > INDEX_MAX {
        return Err(Damage("an implausibly large log index").into());
    }
    let mut restorer = Restorer::new();
    let mut tally = Tally::default();
    let mut last = Revision::default();
    let (from, to) = (Key::FIRST_BLOCK.to_bytes(), Key::LAST_BLOCK.to_bytes());
    for pair in engine.scan((Bound::Included(&from), Bound::Included(&to))) {
        let (key, value) = pair?;
        let block = Block::decode(&key, &value)?;
        // A record is looked up in the last block that starts at or before it. So every block must start
        // after all earlier records, and must not be empty.
        if block.key() <= Key::Block(last) {
            return Err(Damage("a block that starts before the end of the previous one").into());
        }
        if block.is_empty() {
            return Err(Damage("a block without records").into());
        }
        for entry in block.records() {
            let (at, encoded) = entry?;
            last = at;
            tally.add(at);
            restorer
                .push(at, RecordView::decode(encoded)?.head())
                .map_err(|error| LoadError::Damaged(error.to_string()))?;
        }
    }
    if tally != meta.tally {
        return Err(LoadError::Damaged(format!(
            "its {} records do not match the tally of {}",
            tally.records, meta.tally.records
        )));
    }
    load_metadata(engine, &meta, &mut restorer)?;
    let state = restorer
        .finish(meta.revision, meta.compacted)
        .map_err(|error| LoadError::Damaged(error.to_string()))?;
    let loaded = Loaded {
        keys: state.keys(),
        records: tally.records,
        duration: start.elapsed(),
    };
    Ok((state, meta, loaded))
}

fn load_metadata(engine: &dyn Engine, meta: &Meta, restorer: &mut Restorer) -> Result<(), LoadError> {
    let mut tally = MetadataTally::default();
    let (from, to) = (Key::FIRST_METADATA.to_bytes(), Key::FIRST_BLOCK.to_bytes());
    for pair in engine.scan((Bound::Included(&from), Bound::Excluded(&to))) {
        let (stored, value) = pair?;
        let Key::Metadata(key) = Key::from_bytes(&stored)? else {
            return Err(Damage("an invalid metadata key").into());
        };
        let value = codec::unseal(&stored, &value)?;
        tally.add(key, &value);
        let entry =
            MetadataEntry::from_bytes(key, &value).map_err(|error| LoadError::Damaged(error.to_string()))?;
        restorer
            .push_metadata(entry)
            .map_err(|error| LoadError::Damaged(error.to_string()))?;
    }
    if tally != meta.metadata {
        return Err(LoadError::Damaged(format!(
            "its {} metadata entries do not match the tally of {}",
            tally.entries, meta.metadata.entries
        )));
    }
    Ok(())
}
