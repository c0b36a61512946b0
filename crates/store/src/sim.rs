//! A simulated store directory, in memory, that can lose power.
//!
//! The simulation distinguishes what is visible from what is durable. [`SimDir::crash`] discards
//! unsynced data: of the batches since the last sync, only the first few remain, as chosen by the
//! caller. Changes of `CURRENT` are durable at once, as on a disk. The same calls always result in
//! the same directory.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    codec::{self, Key},
    current::{CurrentGeneration, FIRST_GENERATION, FORMAT, StoreFormat},
    engine::{Batch, Engine, EngineError, KeyRange, MemEngine, Scan, Size},
};

/// A simulated directory. Clones share its contents. Use it with
/// [`Store::open_simulated`](crate::Store::open_simulated).
#[derive(Debug, Clone)]
pub struct SimDir {
    world: Arc<Mutex<World>>,
    /// The value of `World::boot` when the handle was created. A crash invalidates older handles.
    boot: u64,
}

#[derive(Debug)]
struct World {
    boot: u64,
    current: CurrentGeneration,
    format: StoreFormat,
    generations: BTreeMap<u64, EngineContents>,
    is_distrusted: bool,
    is_full: bool,
    /// Whether a write was attempted while it was full.
    ran_full: bool,
}

/// The contents of one engine.
#[derive(Debug, Default)]
struct EngineContents {
    visible: Arc<MemEngine>,
    durable: BTreeMap<Bytes, Bytes>,
    unsynced: Vec<Batch>,
}

impl Default for SimDir {
    fn default() -> SimDir {
        let world = World {
            boot: 0,
            current: FIRST_GENERATION,
            format: StoreFormat::new(true),
            generations: BTreeMap::new(),
            is_distrusted: false,
            is_full: false,
            ran_full: false,
        };
        SimDir {
            world: Arc::new(Mutex::new(world)),
            boot: 0,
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
        let world = self.world.lock();
        let copy = SimDir::new();
        let contents = |files: &EngineContents| EngineContents {
            visible: Arc::default(),
            durable: files.durable.clone(),
            unsynced: files.unsynced.clone(),
        };
        let generations = world.generations.iter();
        copy.create_in(world.format.version());
        copy.world.lock().current = world.current;
        copy.world.lock().generations = generations
            .map(|(number, files)| (*number, contents(files)))
            .collect();
        copy.crash(usize::MAX);
        copy
    }

    /// Simulates a power cut. Of the batches written since the last sync, the first `kept` remain.
    /// Open handles on the directory become invalid.
    pub fn crash(&self, kept: usize) {
        let mut world = self.world.lock();
        world.boot += 1;
        let current = world.current.generation;
        world.generations.retain(|number, _| *number == current);
        for files in world.generations.values_mut() {
            files.crash(kept);
        }
    }

    /// Number of batches of the live generation that a crash could lose.
    pub fn unsynced(&self) -> usize {
        let world = self.world.lock();
        let live = world.generations.get(&world.current.generation);
        live.map_or(0, |files| files.unsynced.len())
    }

    /// Fills the disk, or frees its space again. As with sled, an engine that has tried to write
    /// meanwhile rejects writes until it is reopened, and unsynced data is lost then.
    pub fn set_full(&self, full: bool) {
        self.world.lock().is_full = full;
    }

    /// Whether a write was attempted while the disk was full. Reset when a store is opened.
    pub fn has_run_full(&self) -> bool {
        self.world.lock().ran_full
    }

    /// The keys of the live generation's intact or damaged blocks.
    pub(crate) fn blocks(&self, intact: bool) -> Vec<Bytes> {
        let world = self.world.lock();
        let Some(files) = world.generations.get(&world.current.generation) else {
            return Vec::new();
        };
        let is_wanted = |(key, value): &(Bytes, Bytes)| {
            matches!(Key::from_bytes(key), Ok(Key::Block(_)))
                && codec::unseal(key, value).is_ok() == intact
        };
        let pairs = files
            .visible
            .scan((Bound::Unbounded, Bound::Unbounded))
            .flatten();
        pairs.filter(is_wanted).map(|(key, _)| key).collect()
    }

    /// Syncs the live generation, and flips the last bit of one of its values.
    pub(crate) fn flip(&self, key: &Bytes) {
        let world = &mut *self.world.lock();
        let files = world
            .generations
            .entry(world.current.generation)
            .or_default();
        files.sync(files.unsynced.len());
        let mut value = files.durable[key].to_vec();
        *value.last_mut().expect("a value has an envelope") ^= 1;
        let mut batch = Batch::default();
        batch.put(key.clone(), value.clone().into());
        files.visible.batch(&batch).expect("memory does not fail");
        files.durable.insert(key.clone(), value.into());
    }

    /// A handle that the next crash invalidates.
    pub(crate) fn mount(&self) -> SimDir {
        if std::mem::take(&mut self.world.lock().ran_full) {
            self.crash(0);
        }
        let boot = self.world.lock().boot;
        SimDir {
            world: self.world.clone(),
            boot,
        }
    }

    /// Sets the format, unless there is a store already.
    pub(crate) fn create_in(&self, format: u32) {
        let mut world = self.world.lock();
        if world.generations.is_empty() {
            world.format = StoreFormat::new(format == FORMAT);
        }
    }

    pub(crate) fn format(&self) -> StoreFormat {
        self.world.lock().format.clone()
    }

    pub(crate) fn current(&self) -> CurrentGeneration {
        self.world.lock().current
    }

    pub(crate) fn set_current(&self, current: CurrentGeneration) -> Result<(), EngineError> {
        let mut world = self.world.lock();
        world.powered(self.boot)?;
        world.current = current;
        Ok(())
    }

    pub(crate) fn is_distrusted(&self) -> bool {
        self.world.lock().is_distrusted
    }

    pub(crate) fn set_distrusted(&self, distrusted: bool) {
        self.world.lock().is_distrusted = distrusted;
    }

    pub(crate) fn next_generation(&self) -> u64 {
        let world = self.world.lock();
        let last = world.generations.keys().next_back().copied().unwrap_or(0);
        last.max(world.current.generation) + 1
    }

    /// Opens the engine of the live generation. As with sled, this already needs free space.
    pub(crate) fn open_live(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.world.lock().has_room()?;
        Ok(self.engine(self.current().generation))
    }

    pub(crate) fn engine(&self, generation: u64) -> Arc<dyn Engine> {
        let mut world = self.world.lock();
        let files = world.generations.entry(generation).or_default();
        Arc::new(SimEngine {
            visible: files.visible.clone(),
            dir: self.clone(),
            generation,
        })
    }
}

impl World {
    fn has_room(&mut self) -> Result<(), EngineError> {
        self.ran_full |= self.is_full;
        match (self.is_full, self.ran_full) {
            (true, _) => Err(EngineError::NoSpace {
                free_bytes: 0,
                needed_bytes: 1,
            }),
            (false, true) => Err(EngineError::SpaceRanOut("simulated".into())),
            (false, false) => Ok(()),
        }
    }

    fn powered(&self, boot: u64) -> Result<(), EngineError> {
        if boot == self.boot {
            Ok(())
        } else {
            Err(EngineError::Stopped("the power is off".into()))
        }
    }
}

impl EngineContents {
    fn sync(&mut self, batches: usize) {
        for batch in self.unsynced.drain(..batches) {
            for (key, value) in batch.into_writes() {
                match value {
                    Some(value) => self.durable.insert(key, value),
                    None => self.durable.remove(&key),
                };
            }
        }
    }

    fn crash(&mut self, kept: usize) {
        self.sync(kept.min(self.unsynced.len()));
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
    fn files<T>(&self, change: impl FnOnce(&mut EngineContents) -> T) -> Result<T, EngineError> {
        let mut world = self.dir.world.lock();
        world.powered(self.dir.boot)?;
        Ok(change(
            world.generations.entry(self.generation).or_default(),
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
        self.dir.world.lock().has_room()?;
        self.files(|files| files.unsynced.push(batch.clone()))?;
        self.visible.batch(batch)
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.files(|files| files.sync(files.unsynced.len()))
    }

    fn size(&self) -> Result<Size, EngineError> {
        self.visible.size()
    }
}
