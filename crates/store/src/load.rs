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
//!
//! A tally is a count and a checksum of a set of items. The tallies are in the `MetaRecord`, with
//! the applied index; *metadata* is something else, such as leases and users. A block is a run of
//! records that the engine stores as one value, and the saved index is a stored copy of the
//! in-memory key index.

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
    history_start, leftover,
    meta::{BlockTally, MetaRecord, MetadataTally, RecordTally, SavedIndex},
    options::MaintenanceThresholds,
    record::RecordView,
    repair_records::RepairRecords,
    saved_index::{self, IndexStaleness, estimate_replay_ns},
    walk::{self, RevisionSpan, catch_damage, revision_after},
};

/// The largest log index that is accepted. It leaves enough room to keep counting.
const LOG_INDEX_MAX: u64 = u64::MAX / 2;

/// What an engine on disk has to know about a store: how recent its contents are, and which values
/// the store cannot be opened without.
pub(crate) const ENGINE_SCHEMA: EngineSchema = EngineSchema {
    progress: applied_index,
    is_critical: |key| matches!(Key::from_bytes(key), Ok(Key::Meta | Key::Metadata(_))),
};

/// The applied log index in an engine's meta record; 0 if that record is missing or unreadable.
pub(crate) fn applied_index(engine: &dyn Engine) -> u64 {
    let durable_index = 0;
    let applied = load_meta(engine, durable_index)
        .ok()
        .and_then(|meta| meta.applied);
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
pub(crate) struct StoreContents {
    pub(crate) state: State,
    pub(crate) meta: MetaRecord,
    /// The revision from which no sweep has removed anything. At most the compacted revision.
    pub(crate) history_complete_from: i64,
    pub(crate) dictionaries: Arc<Dictionaries>,
    /// The estimated startup time spent on changes that the saved index does not cover, see
    /// [`estimate_replay_ns`].
    pub(crate) replay_ns: u64,
    pub(crate) stats: Loaded,
    /// The damaged blocks that were found.
    pub(crate) damage: DamageTracker,
    /// Pending deletions of unusable data, see [`StoreContents::delete_discarded`].
    discarded: Batch,
}

impl StoreContents {
    /// Deletes from the engine the data that [`read_contents`] discarded.
    pub(crate) fn delete_discarded(&mut self, engine: &dyn Engine) -> Result<(), StoreFault> {
        let mut batch = std::mem::take(&mut self.discarded);
        if batch.is_empty() {
            return Ok(());
        }

        batch.put(Key::Meta.to_bytes(), self.meta.encode());
        match engine.batch(&batch) {
            // A full disk only delays the cleanup: the next batch writes `meta`, and the next save
            // of the index removes the discarded one.
            Ok(()) | Err(EngineError::NoSpace { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) fn index_staleness(
        &self,
        maintenance_thresholds: MaintenanceThresholds,
    ) -> IndexStaleness {
        IndexStaleness::new(
            maintenance_thresholds.replay_ns,
            self.replay_ns,
            self.meta.record_tally.records,
        )
    }
}

/// How much of an engine is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoadMode {
    /// The saved index and the later blocks, if that is possible.
    Quick,
    /// All blocks, which must be intact. The saved index is discarded, because it may be what is
    /// damaged.
    Full,
}

/// [`read_contents`], and then [`StoreContents::delete_discarded`].
pub(crate) fn load(
    engine: &dyn Engine,
    durable_index: u64,
    mode: LoadMode,
) -> Result<StoreContents, StoreFault> {
    let mut contents = read_contents(engine, durable_index, mode)?;
    contents.delete_discarded(engine)?;
    Ok(contents)
}

/// Builds the state from an engine, and writes nothing. The state of a new engine is empty.
pub(crate) fn read_contents(
    engine: &dyn Engine,
    durable_index: u64,
    mode: LoadMode,
) -> Result<StoreContents, StoreFault> {
    read_with_peer_records(
        engine,
        durable_index,
        mode,
        &RepairRecords::default(),
        &mut Vec::new(),
    )
}

/// Like [`read_contents`], with records from peers in place of damaged blocks. On failure, `gaps`
/// has the revisions that are needed.
pub(crate) fn read_with_peer_records(
    engine: &dyn Engine,
    durable_index: u64,
    mode: LoadMode,
    peer_records: &RepairRecords,
    gaps: &mut Vec<RevisionSpan>,
) -> Result<StoreContents, StoreFault> {
    let start = Instant::now();
    let mut meta = load_meta(engine, durable_index)?;
    let dictionaries = Arc::new(Dictionaries::load(engine)?);
    let loader = StateLoader {
        engine,
        meta: &meta,
        dictionaries: &dictionaries,
        leftovers: leftover::list_all(engine)?,
        mode,
    };

    let mut saved_index = meta.saved_index.filter(|_| mode == LoadMode::Quick);
    let verified = match loader.build_state(saved_index, peer_records, gaps) {
        // The saved index may be what is damaged, so retry without it. That is pointless if there
        // are gaps, because a full read would meet the same damaged blocks.
        Err(StoreFault::Damaged(reason)) if saved_index.is_some() && gaps.is_empty() => {
            tracing::warn!("cannot use the saved index ({reason}), reading the whole store");
            saved_index = None;
            loader.build_state(None, peer_records, gaps)?
        }
        result => result?,
    };
    let VerifiedState {
        state,
        replay_ns,
        damage,
    } = verified;

    let mut discarded = Batch::default();
    // Without a usable saved index, the tally of blocks is absent or suspect and is recomputed.
    // Any remains of the index are deleted, and so are damaged lists of the revisions' authors.
    if saved_index.is_none() {
        meta.block_tally = tally_blocks(engine)?;
        saved_index::discard(engine, &mut meta, &mut discarded)?;
        authors::drop_damaged(engine, &mut discarded)?;
    }

    let stats = Loaded {
        keys: state.keys(),
        records: meta.record_tally.records,
        duration: start.elapsed(),
    };
    Ok(StoreContents {
        state,
        history_complete_from: history_start::read(engine, &meta)?,
        meta,
        dictionaries,
        replay_ns,
        stats,
        damage,
        discarded,
    })
}

/// Reads the meta record; a new engine has an empty one. Fails if its applied index is below
/// `durable_index`, so a caller passes 0 to skip that check.
pub(crate) fn load_meta(engine: &dyn Engine, durable_index: u64) -> Result<MetaRecord, StoreFault> {
    let meta = match engine.get(&Key::Meta.to_bytes())? {
        Some(value) => MetaRecord::decode(&value)?,
        None => {
            let cluster_id = None;
            MetaRecord::empty(cluster_id)
        }
    };

    let applied = meta.applied.as_ref().map_or(0, |point| point.index);
    if applied < durable_index {
        return Err(StoreFault::Damaged(format!(
            "it ends at log index {applied}, although {durable_index} had been made durable"
        )));
    }
    if applied > LOG_INDEX_MAX {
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
            // An invalid key is ignored here. `replay_blocks` reports it when it reaches the key.
            if let Ok(Key::Block(first)) = Key::from_bytes(key) {
                tally.add(first, bytes);
            }
        },
    )?;
    Ok(tally)
}

/// What a state is built from.
struct StateLoader<'a> {
    engine: &'a dyn Engine,
    meta: &'a MetaRecord,
    dictionaries: &'a Dictionaries,
    /// Swept records that are still in a damaged block, and must be skipped.
    leftovers: BTreeSet<Revision>,
    mode: LoadMode,
}

/// A state that is being restored, and the tally of its records.
#[derive(Default)]
struct PartialState {
    restorer: Restorer,
    tally: RecordTally,
    replay_ns: u64,
    damage: DamageTracker,
    /// The revisions that are in damaged blocks, and that the saved index does not cover.
    gaps: Vec<RevisionSpan>,
}

/// A state whose records match the stored tally.
struct VerifiedState {
    state: State,
    replay_ns: u64,
    damage: DamageTracker,
}

impl StateLoader<'_> {
    /// Restores the state, and verifies it against the tally. Sets `gaps` to the revisions that are
    /// in damaged blocks, even if the verification fails.
    fn build_state(
        &self,
        saved_index: Option<SavedIndex>,
        peer_records: &RepairRecords,
        gaps: &mut Vec<RevisionSpan>,
    ) -> Result<VerifiedState, StoreFault> {
        let mut partial = self.restore_records(saved_index, peer_records)?;
        gaps.clone_from(&partial.gaps);
        let has_surplus_records = partial.tally.records > self.meta.record_tally.records;
        if has_surplus_records && peer_records.count() > 0 {
            let unswept = self.without_swept_records(partial, peer_records)?;
            partial = self.restore_records(saved_index, &unswept)?;
        }

        if partial.tally != self.meta.record_tally {
            return Err(damage_fault(match partial.damage.first_error() {
                Some(reason) => format!("{reason}, and the keys in it are unknown"),
                None => format!(
                    "its {} records do not match the tally of {}",
                    partial.tally.records, self.meta.record_tally.records
                ),
            }));
        }

        // A leftover means that its block has not been repaired yet, so report the damage again.
        if let Some(&revision) = self.leftovers.first() {
            partial
                .damage
                .record_block(revision, leftover::DAMAGE_REASON);
        }
        Ok(VerifiedState {
            state: self.finish(partial.restorer)?,
            replay_ns: partial.replay_ns,
            damage: partial.damage,
        })
    }

    /// Returns `peer_records` without those that this store had already swept. The tally gives only
    /// their number. They are assumed to be the oldest compacted records, because sweeps remove
    /// records in revision order.
    fn without_swept_records(
        &self,
        partial: PartialState,
        peer_records: &RepairRecords,
    ) -> Result<RepairRecords, StoreFault> {
        let surplus = partial.tally.records - self.meta.record_tally.records;
        let state = self.finish(partial.restorer)?;
        // A record's head is the record without its value.
        let heads = partial
            .gaps
            .into_iter()
            .flat_map(|gap| peer_records.record_heads(gap));
        let garbage = heads.filter(
            |(revision, RecordHead::Put { key, .. } | RecordHead::Delete { key })| {
                let is_in_tally = !self.leftovers.contains(revision);
                let survives_compaction = state.kept(*revision, key);
                is_in_tally && !survives_compaction
            },
        );

        let mut remaining = peer_records.clone();
        for (revision, _) in garbage.take(surplus as usize) {
            remaining.remove(revision);
        }
        Ok(remaining)
    }

    /// Collects all records: those of the saved index, if one is given, and those of later blocks.
    fn restore_records(
        &self,
        saved_index: Option<SavedIndex>,
        peer_records: &RepairRecords,
    ) -> Result<PartialState, StoreFault> {
        let mut partial = PartialState::default();
        if let Some(saved_index) = saved_index {
            if tally_blocks(self.engine)? != self.meta.block_tally {
                return Err(Damage("the blocks do not match their tally").into());
            }
            let swept_count = saved_index::read(
                self.engine,
                saved_index,
                &mut partial.restorer,
                &mut partial.tally,
            )?;
            let (record_count, bytes) = (0, 0);
            partial.replay_ns = estimate_replay_ns(record_count, bytes, swept_count);
        }

        // Without a saved index, the replay starts after revision -1, and so covers all blocks.
        let start = revision_after(saved_index.map_or(-1, |saved_index| saved_index.last_revision));
        self.replay_blocks(start, peer_records, &mut partial)?;
        Ok(partial)
    }

    /// Adds the records from a revision on.
    fn replay_blocks(
        &self,
        start: Revision,
        peer_records: &RepairRecords,
        partial: &mut PartialState,
    ) -> Result<(), StoreFault> {
        // Begin with the block that contains `start`.
        let lowest_key = Key::FIRST_BLOCK.to_bytes();
        let start_key = Key::Block(start).to_bytes();
        let first_key = walk::last_key(
            self.engine,
            (Bound::Included(&lowest_key), Bound::Included(&start_key)),
        )?;

        let mut last_revision = Revision::default();
        let mut gap_start = None;
        for pair in walk::scan_past_damage(
            self.engine,
            Bound::Included(first_key.unwrap_or(start_key)),
            Key::LAST_BLOCK.to_bytes(),
        ) {
            let (key, value) = pair?;
            let Key::Block(block_start) = Key::from_bytes(&key)? else {
                return Err(Damage("an invalid block key").into());
            };

            let verified = value.and_then(|value| {
                Ok(Block::decode(&key, &value)?.verify(&mut last_revision, self.dictionaries)?)
            });
            // `catch_damage` turns damage into the inner error, and propagates all other faults.
            let block = match catch_damage(verified)? {
                Ok(block) => block,
                Err(reason) if self.mode == LoadMode::Full => return Err(damage_fault(reason)),
                Err(reason) => {
                    partial.damage.record(key, &reason);
                    gap_start.get_or_insert(block_start.max(start));
                    continue;
                }
            };

            self.fill_gap(gap_start.take(), block_start, peer_records, partial)?;
            for entry in block.records() {
                let (revision, encoded) = entry?;
                if revision >= start {
                    let (record_count, swept_count) = (1, 0);
                    partial.replay_ns +=
                        estimate_replay_ns(record_count, encoded.len(), swept_count);
                    self.push_record(revision, RecordView::decode(encoded)?.head(), partial)?;
                }
            }
        }

        self.fill_gap(
            gap_start,
            revision_after(self.meta.revision),
            peer_records,
            partial,
        )
    }

    /// Records a run of damaged blocks as a gap, and adds the records that peers have sent for it.
    /// `start` is `None` if no damaged block precedes `end`.
    fn fill_gap(
        &self,
        start: Option<Revision>,
        end: Revision,
        peer_records: &RepairRecords,
        partial: &mut PartialState,
    ) -> Result<(), StoreFault> {
        let Some(start) = start.filter(|start| *start < end) else {
            return Ok(());
        };

        partial.gaps.push(start..end);
        peer_records
            .record_heads(start..end)
            .try_for_each(|(revision, head)| self.push_record(revision, head, partial))
    }

    fn push_record(
        &self,
        revision: Revision,
        head: RecordHead<'_>,
        partial: &mut PartialState,
    ) -> Result<(), StoreFault> {
        if self.leftovers.contains(&revision) {
            return Ok(());
        }

        partial.tally.add(revision);
        partial.restorer.push(revision, head).map_err(damage_fault)
    }

    /// Adds the metadata to the restored records, and builds the state.
    fn finish(&self, mut restorer: Restorer) -> Result<State, StoreFault> {
        load_metadata(self.engine, self.meta, &mut restorer)?;
        restorer
            .finish(self.meta.revision, self.meta.compacted)
            .map_err(damage_fault)
    }
}

fn damage_fault(error: impl ToString) -> StoreFault {
    StoreFault::Damaged(error.to_string())
}

fn load_metadata(
    engine: &dyn Engine,
    meta: &MetaRecord,
    restorer: &mut Restorer,
) -> Result<(), StoreFault> {
    let mut tally = MetadataTally::default();
    let from = Key::FIRST_METADATA.to_bytes();
    let to = Key::FIRST_BLOCK.to_bytes();
    for pair in engine.scan((Bound::Included(&from), Bound::Excluded(&to))) {
        let (engine_key, value) = pair?;
        let Key::Metadata(key) = Key::from_bytes(&engine_key)? else {
            return Err(Damage("an invalid metadata key").into());
        };
        let value = codec::unseal(&engine_key, &value)?;
        tally.add(key, &value);
        let entry = MetadataEntry::from_bytes(key, &value).map_err(damage_fault)?;
        restorer.push_metadata(entry).map_err(damage_fault)?;
    }

    if tally != meta.metadata_tally {
        return Err(StoreFault::Damaged(format!(
            "its {} metadata entries do not match the tally of {}",
            tally.entries, meta.metadata_tally.entries
        )));
    }
    Ok(())
}
