//! Builds the state from an engine, when a store opens and after a snapshot was received.
//!
//! A state is returned only if every checksum that was read matches, the records and metadata match their tallies, and the
//! applied index is not below the durable one. The last check is needed because sled truncates its log at the
//! first record that it cannot read, and opens with what came before.
//!
//! With a saved index, most blocks are not read. Their tally still proves that none is missing, which a scan would not notice.

use std::{
    ops::Bound,
    sync::Arc,
    time::{Duration, Instant},
};

use kv_core::{MetadataEntry, Restorer, Revision, State};

use crate::{
    authors,
    block::Block,
    codec::{self, Damage, Key},
    compression::Dictionaries,
    engine::{Batch, Engine, EngineError, Schema},
    error::StoreFault,
    meta::{BlockTally, Meta, MetadataTally, SavedIndex, Tally},
    options::Tuning,
    record::RecordView,
    saved_index::{self, Staleness, replay_ns},
};

/// The largest log index that is accepted. It leaves enough room to keep counting.
const INDEX_MAX: u64 = u64::MAX / 2;

/// What an engine on disk has to know about a store.
pub(crate) const SCHEMA: Schema = Schema {
    progress: applied_index,
    is_vital: |key| matches!(Key::from_bytes(key), Ok(Key::Meta | Key::Metadata(_))),
};

/// The last log index that an engine claims to have; 0 if it does not say.
pub(crate) fn applied_index(engine: &dyn Engine) -> u64 {
    let applied = load_meta(engine, 0).ok().and_then(|meta| meta.applied);
    applied.map_or(0, |point| point.index)
}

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

/// What an engine contains.
pub(crate) struct Contents {
    pub(crate) state: State,
    pub(crate) meta: Meta,
    pub(crate) dictionaries: Arc<Dictionaries>,
    /// The time that a current saved index would have spared, see [`replay_ns`].
    pub(crate) replay_ns: u64,
    pub(crate) loaded: Loaded,
    /// What the engine is to forget, see [`Contents::tidy`].
    discarded: Batch,
}

impl Contents {
    /// Removes what [`read`] has done without.
    pub(crate) fn tidy(&mut self, engine: &dyn Engine) -> Result<(), StoreFault> {
        let mut batch = std::mem::take(&mut self.discarded);
        if batch.is_empty() {
            return Ok(());
        }
        batch.put(Key::Meta.to_bytes(), self.meta.encode());
        match engine.batch(&batch) {
            // The next batch writes `meta`, and the next copy removes the parts.
            Ok(()) | Err(EngineError::NoSpace { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn staleness(&self, tuning: Tuning) -> Staleness {
        Staleness::new(tuning.replay_ns, self.replay_ns, self.meta.tally.records)
    }
}

/// How much of an engine is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reading {
    /// The saved index and the later blocks, if that is possible.
    Quick,
    /// All blocks. The saved index is discarded, because it may be what is damaged.
    Everything,
}

/// [`read`], and then [`Contents::tidy`].
pub(crate) fn load(
    engine: &dyn Engine,
    durable_index: u64,
    reading: Reading,
) -> Result<Contents, StoreFault> {
    let mut contents = read(engine, durable_index, reading)?;
    contents.tidy(engine)?;
    Ok(contents)
}

/// Builds the state from an engine, and writes nothing. The state of a new engine is empty.
pub(crate) fn read(
    engine: &dyn Engine,
    durable_index: u64,
    reading: Reading,
) -> Result<Contents, StoreFault> {
    let start = Instant::now();
    let mut meta = load_meta(engine, durable_index)?;
    let dictionaries = Arc::new(Dictionaries::load(engine)?);
    let mut discarded = Batch::default();
    let saved = meta.saved.filter(|_| reading == Reading::Quick);
    let (state, replay_ns) = match saved.map(|saved| from_saved_index(engine, &meta, saved, &dictionaries)) {
        Some(Ok(found)) => found,
        Some(Err(StoreFault::Damaged(reason))) => {
            tracing::warn!("cannot use the saved index ({reason}), reading the whole store");
            from_blocks(engine, &mut meta, &dictionaries, &mut discarded)?
        }
        Some(Err(fault)) => return Err(fault),
        None => from_blocks(engine, &mut meta, &dictionaries, &mut discarded)?,
    };
    let loaded = Loaded {
        keys: state.keys(),
        records: meta.tally.records,
        duration: start.elapsed(),
    };
    Ok(Contents {
        state,
        meta,
        dictionaries,
        replay_ns,
        loaded,
        discarded,
    })
}

fn load_meta(engine: &dyn Engine, durable_index: u64) -> Result<Meta, StoreFault> {
    let meta = match engine.get(&Key::Meta.to_bytes())? {
        Some(value) => Meta::decode(&value)?,
        None => Meta::empty(None),
    };
    let applied = meta.applied.as_ref().map_or(0, |point| point.index);
    if applied < durable_index {
        return Err(StoreFault::Damaged(format!(
            "it ends at log index {applied}, although {durable_index} had been made durable"
        )));
    }
    if applied > INDEX_MAX {
        return Err(Damage("an implausibly large log index").into());
    }
    Ok(meta)
}

fn from_saved_index(
    engine: &dyn Engine,
    meta: &Meta,
    saved: SavedIndex,
    dictionaries: &Dictionaries,
) -> Result<(State, u64), StoreFault> {
    if tally_blocks(engine)? != meta.blocks {
        return Err(Damage("the blocks do not match their tally").into());
    }
    let mut restoring = Restoring::default();
    let dropped = saved_index::read(engine, saved, &mut restoring.restorer, &mut restoring.tally)?;
    let replay_ns = restoring.push_after(engine, saved.through, dictionaries)? + replay_ns(0, 0, dropped);
    Ok((restoring.finish(engine, meta)?, replay_ns))
}

/// Reads every block, and makes `meta` and `batch` forget the saved index, and authors that are damaged.
fn from_blocks(
    engine: &dyn Engine,
    meta: &mut Meta,
    dictionaries: &Dictionaries,
    batch: &mut Batch,
) -> Result<(State, u64), StoreFault> {
    let mut restoring = Restoring::default();
    let replay_ns = restoring.push_after(engine, -1, dictionaries)?;
    let state = restoring.finish(engine, meta)?;
    meta.blocks = tally_blocks(engine)?;
    saved_index::discard(engine, meta, batch)?;
    authors::drop_damaged(engine, batch)?;
    Ok((state, replay_ns))
}

fn tally_blocks(engine: &dyn Engine) -> Result<BlockTally, StoreFault> {
    let mut tally = BlockTally::default();
    let (from, to) = (Key::FIRST_BLOCK.to_bytes(), Key::LAST_BLOCK.to_bytes());
    engine.lengths(
        (Bound::Included(&from), Bound::Included(&to)),
        &mut |key, bytes| {
            // Any other key makes a scan of the blocks fail.
            if let Ok(Key::Block(first)) = Key::from_bytes(key) {
                tally.add(first, bytes);
            }
        },
    )?;
    Ok(tally)
}

/// A state in the making, and the tally of its records.
#[derive(Default)]
struct Restoring {
    restorer: Restorer,
    tally: Tally,
}

impl Restoring {
    /// Adds the records after a revision. Returns their [`replay_ns`].
    fn push_after(
        &mut self,
        engine: &dyn Engine,
        main: i64,
        dictionaries: &Dictionaries,
    ) -> Result<u64, StoreFault> {
        let next = Revision {
            main: main.saturating_add(1),
            sub: 0,
        };
        let first = Block::find(engine, next)?.map_or(next, |block| block.first());
        let (from, to) = (Key::Block(first).to_bytes(), Key::LAST_BLOCK.to_bytes());
        let (mut last, mut records, mut bytes) = (Revision::default(), 0, 0);
        for pair in engine.scan((Bound::Included(&from), Bound::Included(&to))) {
            let (key, value) = pair?;
            for entry in Block::decode(&key, &value)?
                .verify(&mut last, dictionaries)?
                .records()
            {
                let (at, encoded) = entry?;
                if at >= next {
                    (records, bytes) = (records + 1, bytes + encoded.len());
                    self.tally.add(at);
                    let head = RecordView::decode(encoded)?.head();
                    self.restorer.push(at, head).map_err(damaged)?;
                }
            }
        }
        Ok(replay_ns(records, bytes, 0))
    }

    fn finish(mut self, engine: &dyn Engine, meta: &Meta) -> Result<State, StoreFault> {
        if self.tally != meta.tally {
            return Err(StoreFault::Damaged(format!(
                "its {} records do not match the tally of {}",
                self.tally.records, meta.tally.records
            )));
        }
        load_metadata(engine, meta, &mut self.restorer)?;
        self.restorer
            .finish(meta.revision, meta.compacted)
            .map_err(damaged)
    }
}

fn damaged(error: impl ToString) -> StoreFault {
    StoreFault::Damaged(error.to_string())
}

fn load_metadata(engine: &dyn Engine, meta: &Meta, restorer: &mut Restorer) -> Result<(), StoreFault> {
    let mut tally = MetadataTally::default();
    let (from, to) = (Key::FIRST_METADATA.to_bytes(), Key::FIRST_BLOCK.to_bytes());
    for pair in engine.scan((Bound::Included(&from), Bound::Excluded(&to))) {
        let (stored, value) = pair?;
        let Key::Metadata(key) = Key::from_bytes(&stored)? else {
            return Err(Damage("an invalid metadata key").into());
        };
        let value = codec::unseal(&stored, &value)?;
        tally.add(key, &value);
        let entry = MetadataEntry::from_bytes(key, &value).map_err(damaged)?;
        restorer.push_metadata(entry).map_err(damaged)?;
    }
    if tally != meta.metadata {
        return Err(StoreFault::Damaged(format!(
            "its {} metadata entries do not match the tally of {}",
            tally.entries, meta.metadata.entries
        )));
    }
    Ok(())
}
