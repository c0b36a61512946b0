//! Builds the state from an engine, when a store opens and after a snapshot was received.
//!
//! A state is returned only if the records and metadata match their tallies, and the applied index
//! is not below the durable one. The last check is needed because sled truncates its log at the
//! first record that it cannot read, and opens with what came before.
//!
//! With a saved index, most blocks are not read. Their tally still proves that none is missing,
//! which a scan would not notice.
//!
//! A damaged block is skipped, or replaced by records from peers. The tally of records then shows
//! whether the state is complete.

use std::{
    collections::BTreeSet,
    ops::Bound,
    sync::Arc,
    time::{Duration, Instant},
};

use kv_core::{MetadataEntry, RecordHead, Restorer, Revision, State};

use crate::{
    authors,
    block::Block,
    codec::{self, Damage, Key},
    compression::Dictionaries,
    damage::DamageTracker,
    engine::{Batch, Engine, EngineError, EngineSchema},
    error::StoreFault,
    leftover,
    meta::{BlockTally, Meta, MetadataTally, SavedIndex, Tally},
    options::Tuning,
    record::RecordView,
    repair_records::RepairRecords,
    saved_index::{self, Staleness, replay_ns},
    walk::{self, Span, after, intact},
};

/// The largest log index that is accepted. It leaves enough room to keep counting.
const INDEX_MAX: u64 = u64::MAX / 2;

/// What an engine on disk has to know about a store.
pub(crate) const SCHEMA: EngineSchema = EngineSchema {
    progress: applied_index,
    is_critical: |key| matches!(Key::from_bytes(key), Ok(Key::Meta | Key::Metadata(_))),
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
    /// The damaged blocks that were met.
    pub(crate) findings: DamageTracker,
    /// What the engine is to forget, see [`Contents::tidy`].
    discarded: Batch,
}

impl Contents {
    /// Deletes from the engine the data that [`read`] discarded.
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
    /// All blocks, which must be intact. The saved index is discarded, because it may be what is
    /// damaged.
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
    read_with(
        engine,
        durable_index,
        reading,
        &RepairRecords::default(),
        &mut Vec::new(),
    )
}

/// Like [`read`], with records from peers in place of damaged blocks. On failure, `gaps` has the
/// revisions that are needed.
pub(crate) fn read_with(
    engine: &dyn Engine,
    durable_index: u64,
    reading: Reading,
    copies: &RepairRecords,
    gaps: &mut Vec<Span>,
) -> Result<Contents, StoreFault> {
    let start = Instant::now();
    let mut meta = load_meta(engine, durable_index)?;
    let dictionaries = Arc::new(Dictionaries::load(engine)?);
    let source = Source {
        engine,
        meta: &meta,
        dictionaries: &dictionaries,
        leftovers: leftover::all(engine)?,
        reading,
    };
    let mut saved = meta.saved.filter(|_| reading == Reading::Quick);
    let (state, replay_ns, findings) = match source.build(saved, copies, gaps) {
        // Reading more would not close a gap.
        Err(StoreFault::Damaged(reason)) if saved.is_some() && gaps.is_empty() => {
            tracing::warn!("cannot use the saved index ({reason}), reading the whole store");
            saved = None;
            source.build(None, copies, gaps)?
        }
        built => built?,
    };
    let mut discarded = Batch::default();
    if saved.is_none() {
        meta.blocks = tally_blocks(engine)?;
        saved_index::discard(engine, &mut meta, &mut discarded)?;
        authors::drop_damaged(engine, &mut discarded)?;
    }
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
        findings,
        discarded,
    })
}

pub(crate) fn load_meta(engine: &dyn Engine, durable_index: u64) -> Result<Meta, StoreFault> {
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

fn tally_blocks(engine: &dyn Engine) -> Result<BlockTally, StoreFault> {
    let mut tally = BlockTally::default();
    let from = Key::FIRST_BLOCK.to_bytes();
    let to = Key::LAST_BLOCK.to_bytes();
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

/// What a state is built from.
struct Source<'a> {
    engine: &'a dyn Engine,
    meta: &'a Meta,
    dictionaries: &'a Dictionaries,
    leftovers: BTreeSet<Revision>,
    reading: Reading,
}

/// A state that is being restored, and the tally of its records.
#[derive(Default)]
struct Restoring {
    restorer: Restorer,
    tally: Tally,
    replay_ns: u64,
    findings: DamageTracker,
    /// The revisions of the damaged blocks that the saved index does not have.
    gaps: Vec<Span>,
}

impl Source<'_> {
    /// The verified state, its [`replay_ns`], and the damaged blocks.
    fn build(
        &self,
        saved: Option<SavedIndex>,
        copies: &RepairRecords,
        gaps: &mut Vec<Span>,
    ) -> Result<(State, u64, DamageTracker), StoreFault> {
        let mut restoring = self.restore(saved, copies)?;
        gaps.clone_from(&restoring.gaps);
        if restoring.tally.records > self.meta.tally.records && copies.count() > 0 {
            restoring = self.restore(saved, &self.without_swept(restoring, copies)?)?;
        }
        if restoring.tally != self.meta.tally {
            return Err(damaged(match restoring.findings.first_error() {
                Some(why) => format!("{why}, and the keys in it are unknown"),
                None => format!(
                    "its {} records do not match the tally of {}",
                    restoring.tally.records, self.meta.tally.records
                ),
            }));
        }
        if let Some(&at) = self.leftovers.first() {
            restoring.findings.record_block(at, leftover::WHY);
        }
        Ok((
            self.finish(restoring.restorer)?,
            restoring.replay_ns,
            restoring.findings,
        ))
    }

    /// Peers may have sent records that this store had swept. Guesses that these are the oldest
    /// garbage, because sweeps remove in revision order, and drops them.
    fn without_swept(
        &self,
        restoring: Restoring,
        copies: &RepairRecords,
    ) -> Result<RepairRecords, StoreFault> {
        let surplus = restoring.tally.records - self.meta.tally.records;
        let state = self.finish(restoring.restorer)?;
        let heads = restoring.gaps.into_iter().flat_map(|gap| copies.heads(gap));
        let garbage = heads.filter(
            |(at, RecordHead::Put { key, .. } | RecordHead::Delete { key })| {
                !self.leftovers.contains(at) && !state.kept(*at, key)
            },
        );
        let mut fewer = copies.clone();
        garbage
            .take(surplus as usize)
            .for_each(|(at, _)| fewer.remove(at));
        Ok(fewer)
    }

    fn restore(
        &self,
        saved: Option<SavedIndex>,
        copies: &RepairRecords,
    ) -> Result<Restoring, StoreFault> {
        let mut restoring = Restoring::default();
        if let Some(saved) = saved {
            if tally_blocks(self.engine)? != self.meta.blocks {
                return Err(Damage("the blocks do not match their tally").into());
            }
            let dropped = saved_index::read(
                self.engine,
                saved,
                &mut restoring.restorer,
                &mut restoring.tally,
            )?;
            restoring.replay_ns = replay_ns(0, 0, dropped);
        }
        let next = after(saved.map_or(-1, |saved| saved.through));
        self.push_from(next, copies, &mut restoring)?;
        Ok(restoring)
    }

    /// Adds the records from a revision on.
    fn push_from(
        &self,
        next: Revision,
        copies: &RepairRecords,
        restoring: &mut Restoring,
    ) -> Result<(), StoreFault> {
        let [lowest, own] = [Key::FIRST_BLOCK, Key::Block(next)].map(Key::to_bytes);
        let first = walk::last_key(
            self.engine,
            (Bound::Included(&lowest), Bound::Included(&own)),
        )?;
        let mut last = Revision::default();
        let mut gap = None;
        for pair in walk::pairs(
            self.engine,
            Bound::Included(first.unwrap_or(own)),
            Key::LAST_BLOCK.to_bytes(),
        ) {
            let (key, value) = pair?;
            let Key::Block(first) = Key::from_bytes(&key)? else {
                return Err(Damage("an invalid block key").into());
            };
            let verify =
                |value| Ok(Block::decode(&key, &value)?.verify(&mut last, self.dictionaries)?);
            let block = match intact(value.and_then(verify))? {
                Ok(block) => block,
                Err(why) if self.reading == Reading::Everything => return Err(damaged(why)),
                Err(why) => {
                    restoring.findings.record(key, &why);
                    gap.get_or_insert(first.max(next));
                    continue;
                }
            };
            self.fill(gap.take(), first, copies, restoring)?;
            for entry in block.records() {
                let (at, encoded) = entry?;
                if at >= next {
                    restoring.replay_ns += replay_ns(1, encoded.len(), 0);
                    self.push(at, RecordView::decode(encoded)?.head(), restoring)?;
                }
            }
        }
        self.fill(gap, after(self.meta.revision), copies, restoring)
    }

    /// Ends a run of damaged blocks, if there is one, and adds the copies of their records.
    fn fill(
        &self,
        start: Option<Revision>,
        end: Revision,
        copies: &RepairRecords,
        restoring: &mut Restoring,
    ) -> Result<(), StoreFault> {
        let Some(start) = start.filter(|start| *start < end) else {
            return Ok(());
        };
        restoring.gaps.push(start..end);
        copies
            .heads(start..end)
            .try_for_each(|(at, head)| self.push(at, head, restoring))
    }

    fn push(
        &self,
        at: Revision,
        head: RecordHead<'_>,
        restoring: &mut Restoring,
    ) -> Result<(), StoreFault> {
        if self.leftovers.contains(&at) {
            return Ok(());
        }
        restoring.tally.add(at);
        restoring.restorer.push(at, head).map_err(damaged)
    }

    fn finish(&self, mut restorer: Restorer) -> Result<State, StoreFault> {
        load_metadata(self.engine, self.meta, &mut restorer)?;
        restorer
            .finish(self.meta.revision, self.meta.compacted)
            .map_err(damaged)
    }
}

fn damaged(error: impl ToString) -> StoreFault {
    StoreFault::Damaged(error.to_string())
}

fn load_metadata(
    engine: &dyn Engine,
    meta: &Meta,
    restorer: &mut Restorer,
) -> Result<(), StoreFault> {
    let mut tally = MetadataTally::default();
    let from = Key::FIRST_METADATA.to_bytes();
    let to = Key::FIRST_BLOCK.to_bytes();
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
