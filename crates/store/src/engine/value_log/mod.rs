//! The engine on disk: value files, and an index of them, which is itself an ordered engine.
//!
//! sled handles small pages well. A page above 128 KiB, however, becomes a file that sled may never delete,
//! and every change of a page rewrites all its values. In sled 0.34.7, ten values of 200 kB that are
//! overwritten 700 times in total leave 266 MB on disk, even after the database is reopened. So sled stores
//! only keys and the locations of values, as in WiscKey (Lu et al., FAST 2016), and the values are appended to
//! files:
//!
//! ```text
//! batch ─→ append to value files ─→ locations, pending ─→ commit: sync files, then one batch to the index
//! get ───→ locations ─→ value file
//! ```
//!
//! A lookup in sled takes longer than reading the value, so all keys and their `locations` are also in memory. The index
//! is read only when the engine opens, and for small values, which it stores itself.
//!
//! Guarantees: the index never refers to a value that a power cut can destroy, because value files are synced
//! first. A file is deleted only after an index without references to it is durable. If the process is
//! killed, all pending writes are lost together: the index contains the state after one of the batches.
//!
//! Space: [`upkeep`](Engine::upkeep) cleans files with much garbage (`clean`) and rebuilds an overgrown index
//! (`rebuild`), in small slices. When the engine opens, it determines from the index what is live in each
//! file, so nothing else has to be durable.

mod clean;
mod commit;
mod files;
mod indexes;
mod locations;
mod read;
mod rebuild;
mod slot;

use std::{
    collections::BTreeMap,
    ops::Bound,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kv_wal::{Disk, RealDisk};
use parking_lot::{Mutex, RwLock};

use self::{
    clean::Effort,
    commit::WriterState,
    files::Files,
    indexes::{Indexes, SledIndexes},
    locations::Locations,
    slot::{Extent, Location, Slot},
};
#[cfg(doc)]
use super::SledEngine;
use super::{Batch, Engine, EngineError, KeyRange, Scan, Size, SledOptions, guard::Guard};

/// Values up to this many bytes are stored in the index. These are mostly the applied point and leases.
const INLINE_BYTES_MAX: usize = 256;
/// Maximum size on disk of an index with hardly any entries.
const INDEX_LEAST_BYTES: u64 = 256 << 10;

/// Pause between two slices of background work …
const SLICE_PAUSE: Duration = Duration::from_millis(10);
/// … which is skipped while garbage exceeds the live bytes by more than this.
const GARBAGE_BYTES_MAX: u64 = 48 << 20;

/// Limits, which tests reduce.
#[derive(Debug, Clone)]
struct ValueLogOptions {
    /// See [`ValueLogOptions::file_bytes`].
    file_bytes_max: u64,
    /// Garbage that is tolerated even if there is little live data.
    garbage_bytes: u64,
    /// Size up to which the index is not rebuilt during normal upkeep.
    index_bytes: u64,
    /// Pending writes are committed once they reach this many bytes, which a sync of the log may have to wait for …
    pending_bytes: u64,
    /// … or this many entries. Reads of the index wait while it applies them, and it keeps every page that they replace.
    pending_entries: usize,
    /// Index entries that a slice of background work examines. Writes wait meanwhile.
    slice_entries: usize,
}

impl Default for ValueLogOptions {
    fn default() -> Self {
        Self {
            file_bytes_max: 32 << 20,
            garbage_bytes: 4 << 20,
            index_bytes: 16 << 20,
            pending_bytes: 2 << 20,
            pending_entries: 1024,
            slice_entries: 1024,
        }
    }
}

impl ValueLogOptions {
    /// Size from which on a value file accepts no further batch. Space is freed in whole files, so a small store has
    /// smaller ones.
    fn file_bytes(&self, live_bytes: u64) -> u64 {
        (live_bytes / 16).clamp(self.file_bytes_max / 8, self.file_bytes_max)
    }
}

/// The state after the last batch.
struct Contents {
    locations: Locations,
    /// Writes that are not yet in the index; `None` for removed keys.
    pending: BTreeMap<Bytes, Option<Slot>>,
}

/// An engine in a directory, with values in files and an index of them.
pub struct ValueLog {
    options: ValueLogOptions,
    files: Files,
    /// Changed only with `writer` locked.
    contents: RwLock<Contents>,
    index: RwLock<Arc<dyn Engine>>,
    /// Locked during writes, syncs and background work.
    writer: Mutex<WriterState>,
    guard: Guard,
    /// Size on disk of the index, and how much of it is in use, as of the last commit.
    index_disk_bytes: AtomicU64,
    index_used_bytes: AtomicU64,
    /// Dropped after the index, whose files it may remove.
    indexes: Box<dyn Indexes>,
}

impl ValueLog {
    /// Opens the engine in `dir`, or creates an empty one there.
    ///
    /// # Errors
    /// As [`SledEngine::open`], and [`EngineError::Corrupt`] if the index refers to missing values.
    pub fn open(dir: &Path, options: &SledOptions) -> Result<ValueLog, EngineError> {
        let disk = RealDisk::new(dir.join("values"))?;
        let indexes = SledIndexes::new(dir, options.clone());
        ValueLog::open_with(Arc::new(disk), Box::new(indexes), ValueLogOptions::default())
    }

    /// Opens value files and their index; both may be empty.
    ///
    /// # Errors
    /// [`EngineError::Corrupt`] if the index refers to missing values.
    fn open_with(
        disk: Arc<dyn Disk>,
        indexes: Box<dyn Indexes>,
        options: ValueLogOptions,
    ) -> Result<ValueLog, EngineError> {
        let index = indexes.open()?;
        let mut named = BTreeMap::new();
        let (mut locations, mut index_bytes) = (Locations::default(), 0);
        for pair in index.scan((Bound::Unbounded, Bound::Unbounded)) {
            let (key, value) = pair?;
            let location = Slot::decode(&value)?.location();
            locations.insert(&key, location);
            index_bytes += location.entry_bytes(&key);
            if let Location::Extent(extent) = location {
                let (live, end) = named.entry(extent.file).or_insert((0, 0));
                *live += u64::from(extent.bytes);
                *end = extent.end().max(*end);
            }
        }
        let (files, tail) = Files::open(disk, &named, || index.sync())?;
        let index_disk_bytes = index.size()?.disk_bytes;
        let log = ValueLog {
            writer: Mutex::new(WriterState::new(tail, index_bytes)),
            options,
            files,
            contents: RwLock::new(Contents {
                locations,
                pending: BTreeMap::new(),
            }),
            index: RwLock::new(index),
            guard: Guard::default(),
            index_disk_bytes: AtomicU64::new(0),
            index_used_bytes: AtomicU64::new(0),
            indexes,
        };
        log.note_index_size(index_disk_bytes, index_bytes);
        Ok(log)
    }

    fn note_index_size(&self, disk_bytes: u64, entries_bytes: u64) {
        let used_bytes = disk_bytes.min(INDEX_LEAST_BYTES + 2 * entries_bytes);
        self.index_disk_bytes.store(disk_bytes, Ordering::Relaxed);
        self.index_used_bytes.store(used_bytes, Ordering::Relaxed);
    }

    fn index(&self) -> Arc<dyn Engine> {
        self.index.read().clone()
    }
}

fn as_slice(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    bound.as_ref().map(|key| &key[..])
}

impl Engine for ValueLog {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.read_value(key)
    }

    fn scan(&self, range: KeyRange<'_>) -> Scan<'_> {
        self.read_range(range)
    }

    fn lengths(&self, range: KeyRange<'_>, visit: &mut dyn FnMut(&[u8], u64)) -> Result<(), EngineError> {
        let contents = self.contents.read();
        for (key, location) in contents.locations.range(range) {
            let (Location::Inline { bytes } | Location::Extent(Extent { bytes, .. })) = location;
            visit(key, bytes.into());
        }
        Ok(())
    }

    fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.read_pair(|locations| locations.last(range))
    }

    fn batch(&self, batch: &Batch) -> Result<(), EngineError> {
        let mut writer = self.writer.lock();
        self.guard.writable()?;
        self.indexes.check_space(batch.bytes())?;
        if self.is_full(&writer) {
            self.commit(&mut writer)?;
        }
        self.write(&mut writer, &batch.writes)
    }

    fn sync(&self) -> Result<(), EngineError> {
        let mut writer = self.writer.lock();
        self.guard.writable()?;
        self.commit(&mut writer)?;
        // Unlocked, so that others can write. The committed writes are in this index, or in a newer one that
        // was synced.
        drop(writer);
        self.index().sync()
    }

    fn size(&self) -> Result<Size, EngineError> {
        let files = self.files.size();
        Ok(Size {
            disk_bytes: files.disk_bytes + self.index_disk_bytes.load(Ordering::Relaxed),
            used_bytes: files.used_bytes + self.index_used_bytes.load(Ordering::Relaxed),
        })
    }

    fn upkeep(&self) -> Result<Option<Duration>, EngineError> {
        let mut writer = self.writer.lock();
        self.guard.writable()?;
        if writer.commit_due_in().is_some_and(|due| due.is_zero()) {
            self.commit(&mut writer)?;
        }
        if self.tidy(&mut writer, Effort::Usual)? {
            let Size {
                disk_bytes,
                used_bytes,
            } = self.files.size();
            let is_behind = disk_bytes > 2 * used_bytes + GARBAGE_BYTES_MAX;
            return Ok(Some(if is_behind { Duration::ZERO } else { SLICE_PAUSE }));
        }
        Ok(writer.commit_due_in())
    }

    fn defragment(&self) -> Result<(), EngineError> {
        let mut effort = None;
        loop {
            // Unlocked after each slice, so that writes can continue.
            let mut writer = self.writer.lock();
            self.guard.writable()?;
            let effort = match effort {
                Some(effort) => effort,
                None => {
                    self.commit(&mut writer)?;
                    let through = self.files.fills().last().map_or(0, |fill| fill.number);
                    *effort.insert(Effort::Thorough { through })
                }
            };
            if !self.tidy(&mut writer, effort)? {
                return Ok(());
            }
        }
    }
}

impl Drop for ValueLog {
    fn drop(&mut self) {
        if self.guard.writable().is_ok()
            && let Err(error) = self.commit(&mut self.writer.lock())
        {
            tracing::warn!("cannot commit the last writes, which will be replayed from the log: {error}");
        }
    }
}

impl ValueLog {
    /// Does a slice of background work; false if there is nothing to do.
    fn tidy(&self, writer: &mut WriterState, effort: Effort) -> Result<bool, EngineError> {
        Ok(self.clean(writer, effort)? || self.rebuild(writer, effort)?)
    }

    /// Appends values to the files and records their locations.
    fn write(&self, writer: &mut WriterState, writes: &[(Bytes, Option<Bytes>)]) -> Result<(), EngineError> {
        let is_large = |value: &&Bytes| value.len() > INLINE_BYTES_MAX;
        let values: Vec<&Bytes> = writes
            .iter()
            .filter_map(|(_, value)| value.as_ref())
            .filter(is_large)
            .collect();
        let mut extents = writer
            .tail
            .append(&self.files, &values, &self.options)?
            .into_iter();
        let mut contents = self.contents.write();
        for (key, value) in writes {
            let slot = value
                .as_ref()
                .map(|value| match is_large(&value).then(|| extents.next()).flatten() {
                    Some(extent) => Slot::Extent(extent),
                    None => Slot::Inline(value.clone()),
                });
            writer.wrote((key.len() + value.as_ref().map_or(0, Bytes::len)) as u64);
            let previous = match slot.as_ref().map(Slot::location) {
                Some(location) => {
                    writer.index_bytes += location.entry_bytes(key);
                    contents.locations.insert(key, location)
                }
                None => contents.locations.remove(key),
            };
            writer.index_bytes -= previous.map_or(0, |previous| previous.entry_bytes(key));
            if let Some(Location::Extent(extent)) = previous {
                self.files.release(extent);
            }
            contents.pending.insert(key.clone(), slot);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
