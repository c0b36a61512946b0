//! A simulated store directory, in memory, that can lose power.
//!
//! The simulation distinguishes what is visible from what is durable. [`SimDir::crash`] discards
//! unsynced data: of the batches since the last sync, only the first few remain, as chosen by the
//! caller. Changes of `CURRENT` are durable at once, as on a disk. The same calls always result in
//! the same directory.
//!
//! A *generation* is one numbered instance of the storage engine, and the file `CURRENT` names the
//! live one. A *block* is an engine value with records, whose checksum `codec::unseal` verifies.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    codec::{self, Key},
    current::{CurrentGeneration, FIRST_GENERATION, NEWEST_FORMAT, StoreFormat},
    engine::{Batch, Engine, EngineError, KeyRange, MemEngine, Scan, Size},
};

/// A simulated directory. Clones share its contents. Use it with
/// [`Store::open_simulated`](crate::Store::open_simulated).
#[derive(Debug, Clone)]
pub struct SimDir {
    state: Arc<Mutex<DirState>>,
    /// The value of `DirState::boot_count` when the handle was created. A crash invalidates older
    /// handles.
    boot_count: u64,
}

#[derive(Debug)]
struct DirState {
    boot_count: u64,
    current: CurrentGeneration,
    format: StoreFormat,
    generations: BTreeMap<u64, EngineContents>,
    /// Whether the next open must verify everything, because damage was found.
    is_verification_required: bool,
    is_full: bool,
    /// Whether a write was attempted while the disk was full.
    has_failed_on_full_disk: bool,
}

/// The contents of one engine.
#[derive(Debug, Default)]
struct EngineContents {
    /// What reads see: `durable`, with the `unsynced` batches applied.
    visible: Arc<MemEngine>,
    durable: BTreeMap<Bytes, Bytes>,
    unsynced: Vec<Batch>,
}

impl Default for SimDir {
    fn default() -> SimDir {
        let is_current_format = true;
        let state = DirState {
            boot_count: 0,
            current: FIRST_GENERATION,
            format: StoreFormat::new(is_current_format),
            generations: BTreeMap::new(),
            is_verification_required: false,
            is_full: false,
            has_failed_on_full_disk: false,
        };
        SimDir {
            state: Arc::new(Mutex::new(state)),
            boot_count: 0,
        }
    }
}

impl SimDir {
    /// An empty directory.
    pub fn new() -> SimDir {
        SimDir::default()
    }

    /// An independent copy, with everything that has been written so far.
    pub fn fork(&self) -> SimDir {
        let state = self.state.lock();
        let copy = SimDir::new();
        copy.set_initial_format(state.format.version());
        copy.state.lock().current = state.current;

        for (&generation, contents) in &state.generations {
            let forked = EngineContents {
                visible: Arc::default(),
                durable: contents.durable.clone(),
                unsynced: contents.unsynced.clone(),
            };
            copy.state.lock().generations.insert(generation, forked);
        }

        // A crash that loses nothing rebuilds the visible contents.
        let kept_batches = usize::MAX;
        copy.crash(kept_batches);
        copy
    }

    /// Simulates a power cut. Of the batches written since the last sync, the first `kept_batches`
    /// remain. Open handles on the directory become invalid.
    pub fn crash(&self, kept_batches: usize) {
        let mut state = self.state.lock();
        state.boot_count += 1;

        // Only the live generation is kept, as when a store on disk is opened again.
        let current = state.current.generation;
        state.generations.retain(|number, _| *number == current);
        for contents in state.generations.values_mut() {
            contents.crash(kept_batches);
        }
    }

    /// Number of batches of the live generation that a crash could lose.
    pub fn unsynced(&self) -> usize {
        let state = self.state.lock();
        let live = state.generations.get(&state.current.generation);
        live.map_or(0, |contents| contents.unsynced.len())
    }

    /// Fills the disk, or frees its space again. As with sled, an engine that has tried to write
    /// meanwhile rejects writes until it is reopened, and unsynced data is lost then.
    pub fn set_full(&self, full: bool) {
        self.state.lock().is_full = full;
    }

    /// Whether a write was attempted while the disk was full. Reset when a store is opened.
    pub fn has_run_full(&self) -> bool {
        self.state.lock().has_failed_on_full_disk
    }

    /// Flips a bit in an intact block. `choice` selects the block, and may be any number. Returns
    /// false if there is no intact block.
    pub fn damage_block(&self, choice: usize) -> bool {
        let blocks = self.intact_block_keys();
        if blocks.is_empty() {
            return false;
        }

        self.flip_bit(&blocks[choice % blocks.len()]);
        true
    }

    /// Whether any block is damaged.
    pub fn has_damaged_block(&self) -> bool {
        !self.damaged_block_keys().is_empty()
    }

    pub(crate) fn intact_block_keys(&self) -> Vec<Bytes> {
        self.block_keys(|key, value| codec::unseal(key, value).is_ok())
    }

    pub(crate) fn damaged_block_keys(&self) -> Vec<Bytes> {
        self.block_keys(|key, value| codec::unseal(key, value).is_err())
    }

    /// The keys of the live generation's blocks whose key and value satisfy `is_wanted`.
    fn block_keys(&self, is_wanted: fn(&Bytes, &Bytes) -> bool) -> Vec<Bytes> {
        let state = self.state.lock();
        let Some(contents) = state.generations.get(&state.current.generation) else {
            return Vec::new();
        };

        contents
            .visible
            .scan((Bound::Unbounded, Bound::Unbounded))
            .flatten()
            .filter(|(key, value)| {
                matches!(Key::from_bytes(key), Ok(Key::Block(_))) && is_wanted(key, value)
            })
            .map(|(key, _)| key)
            .collect()
    }

    /// Syncs the live generation, and flips the last bit of one of its values.
    pub(crate) fn flip_bit(&self, key: &Bytes) {
        let state = &mut *self.state.lock();
        let contents = state
            .generations
            .entry(state.current.generation)
            .or_default();
        contents.sync(contents.unsynced.len());

        let mut value = contents.durable[key].to_vec();
        *value.last_mut().expect("a value has an envelope") ^= 1;

        let mut batch = Batch::default();
        batch.put(key.clone(), value.clone().into());
        contents
            .visible
            .batch(&batch)
            .expect("memory does not fail");
        contents.durable.insert(key.clone(), value.into());
    }

    /// Returns a handle through which a store opens the directory. The next crash invalidates it.
    pub(crate) fn mount(&self) -> SimDir {
        // Reopening after a write to a full disk loses the unsynced batches, as with sled.
        if std::mem::take(&mut self.state.lock().has_failed_on_full_disk) {
            let kept_batches = 0;
            self.crash(kept_batches);
        }

        let boot_count = self.state.lock().boot_count;
        SimDir {
            state: self.state.clone(),
            boot_count,
        }
    }

    /// Sets the format, unless there is a store already.
    pub(crate) fn set_initial_format(&self, format: u32) {
        let mut state = self.state.lock();
        if state.generations.is_empty() {
            state.format = StoreFormat::new(format == NEWEST_FORMAT);
        }
    }

    pub(crate) fn format(&self) -> StoreFormat {
        self.state.lock().format.clone()
    }

    pub(crate) fn current(&self) -> CurrentGeneration {
        self.state.lock().current
    }

    pub(crate) fn set_current(&self, current: CurrentGeneration) -> Result<(), EngineError> {
        let mut state = self.state.lock();
        state.check_not_crashed_since(self.boot_count)?;
        state.current = current;
        Ok(())
    }

    pub(crate) fn is_verification_required(&self) -> bool {
        self.state.lock().is_verification_required
    }

    pub(crate) fn set_verification_required(&self, is_required: bool) {
        self.state.lock().is_verification_required = is_required;
    }

    pub(crate) fn next_generation(&self) -> u64 {
        let state = self.state.lock();
        let last = state.generations.keys().next_back().copied().unwrap_or(0);
        last.max(state.current.generation) + 1
    }

    /// Opens the engine of the live generation. As with sled, this already needs free space.
    pub(crate) fn open_live(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.state.lock().check_space()?;
        Ok(self.engine(self.current().generation))
    }

    pub(crate) fn engine(&self, generation: u64) -> Arc<dyn Engine> {
        let mut state = self.state.lock();
        let contents = state.generations.entry(generation).or_default();
        Arc::new(SimEngine {
            visible: contents.visible.clone(),
            dir: self.clone(),
            generation,
        })
    }
}

impl DirState {
    /// Fails if the disk is full. As with sled, it then keeps failing until the store is reopened,
    /// even if there is space again.
    fn check_space(&mut self) -> Result<(), EngineError> {
        self.has_failed_on_full_disk |= self.is_full;
        match (self.is_full, self.has_failed_on_full_disk) {
            (true, _) => Err(EngineError::NoSpace {
                free_bytes: 0,
                needed_bytes: 1,
            }),
            (false, true) => Err(EngineError::SpaceRanOut("simulated".into())),
            (false, false) => Ok(()),
        }
    }

    /// Fails for a handle from before the last crash, whose process would no longer be running.
    fn check_not_crashed_since(&self, boot_count: u64) -> Result<(), EngineError> {
        if boot_count == self.boot_count {
            Ok(())
        } else {
            Err(EngineError::Stopped("the power is off".into()))
        }
    }
}

impl EngineContents {
    /// Makes this many of the oldest unsynced batches durable.
    fn sync(&mut self, batch_count: usize) {
        for batch in self.unsynced.drain(..batch_count) {
            for (key, value) in batch.into_writes() {
                match value {
                    Some(value) => self.durable.insert(key, value),
                    None => self.durable.remove(&key),
                };
            }
        }
    }

    fn crash(&mut self, kept_batches: usize) {
        self.sync(kept_batches.min(self.unsynced.len()));
        self.unsynced.clear();
        self.visible = Arc::new(MemEngine::from_pairs(self.durable.clone()));
    }
}

/// An engine in a simulated directory.
struct SimEngine {
    visible: Arc<MemEngine>,
    dir: SimDir,
    generation: u64,
}

impl SimEngine {
    fn with_contents<T>(
        &self,
        change: impl FnOnce(&mut EngineContents) -> T,
    ) -> Result<T, EngineError> {
        let mut state = self.dir.state.lock();
        state.check_not_crashed_since(self.dir.boot_count)?;
        Ok(change(
            state.generations.entry(self.generation).or_default(),
        ))
    }
}

impl Engine for SimEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.visible.get(key)
    }

    fn scan(&self, range: KeyRange<'_>) -> Scan<'_> {
        self.visible.scan(range)
    }

    fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.visible.last(range)
    }

    fn batch(&self, batch: &Batch) -> Result<(), EngineError> {
        self.dir.state.lock().check_space()?;
        self.with_contents(|contents| contents.unsynced.push(batch.clone()))?;
        self.visible.batch(batch)
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.with_contents(|contents| contents.sync(contents.unsynced.len()))
    }

    fn size(&self) -> Result<Size, EngineError> {
        self.visible.size()
    }
}
