//! The engine on disk: value files, and an index of them, which is itself an ordered engine.
//!
//! sled handles small pages well. A page above 128 KiB, however, becomes a file that sled may never delete,
//! and every change of a page rewrites all its values. In sled 0.34.7, ten values of 200 kB that are
//! overwritten 700 times in total leave 266 MB on disk, even after the database is reopened. So sled stores
//! only keys and the locations of values, as in WiscKey (Lu et al., FAST 2016), and the values are appended to
//! files:
//!
//! ```text
//! batch ─→ append to value files ─→ pending: locations ─→ commit: sync files, then one batch to the index
//! get ───→ pending, then index ───→ value file
//! ```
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
mod rebuild;
mod slot;

use std::{
    collections::{BTreeMap, btree_map::Entry},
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
    slot::{Extent, Slot},
};
#[cfg(doc)]
use super::SledEngine;
use super::{Batch, Engine, EngineError, KeyRange, Scan, Size, SledOptions, guard::Guard, is_empty};

/// Values up to this many bytes are stored in the index. These are mostly the applied point and leases.
const INLINE_BYTES_MAX: usize = 256;
/// Maximum size on disk of an index with hardly any entries.
const INDEX_LEAST_BYTES: u64 = 256 << 10;
/// Index entries that a scan reads at a time.
const PAGE_ENTRIES: usize = 256;

/// Pause between two slices of background work …
const SLICE_PAUSE: Duration = Duration::from_millis(10);
/// … which is skipped while garbage exceeds the live bytes by more than this.
const GARBAGE_BYTES_MAX: u64 = 48 << 20;

/// Limits, which tests reduce.
#[derive(Debug, Clone)]
struct ValueLogOptions {
    /// Size from which on a value file accepts no further batch.
    file_bytes: u64,
    /// Garbage that is tolerated even if there is little live data.
    garbage_bytes: u64,
    /// Size up to which the index is not rebuilt during normal upkeep.
    index_bytes: u64,
    /// Pending writes are committed once they reach this many bytes …
    pending_bytes: u64,
    /// … or this many entries. Reads of the index wait while it applies them.
    pending_entries: usize,
    /// Index entries that a slice of background work examines. Writes wait meanwhile.
    slice_entries: usize,
}

impl Default for ValueLogOptions {
    fn default() -> Self {
        Self {
            file_bytes: 32 << 20,
            garbage_bytes: 4 << 20,
            index_bytes: 16 << 20,
            pending_bytes: 8 << 20,
            pending_entries: 4096,
            slice_entries: 1024,
        }
    }
}

/// An engine in a directory, with values in files and an index of them.
pub struct ValueLog {
    options: ValueLogOptions,
    files: Files,
    /// Writes that are not yet in the index; `None` for removed keys.
    pending: RwLock<BTreeMap<Bytes, Option<Slot>>>,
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
        let mut index_bytes = 0;
        for pair in index.scan((Bound::Unbounded, Bound::Unbounded)) {
            let (key, value) = pair?;
            index_bytes += commit::entry_bytes(&key, &value);
            if let Slot::Extent(extent) = Slot::decode(&value)? {
                let (live, end) = named.entry(extent.file).or_insert((0, 0));
                *live += extent.bytes;
                *end = extent.end().max(*end);
            }
        }
        let (files, tail) = Files::open(disk, &named, || index.sync())?;
        let index_disk_bytes = index.size()?.disk_bytes;
        let log = ValueLog {
            writer: Mutex::new(WriterState::new(tail, index_bytes)),
            options,
            files,
            pending: RwLock::default(),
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

    /// Where the value of a key is.
    fn slot(&self, key: &[u8]) -> Result<Option<Slot>, EngineError> {
        // `pending` first: an entry leaves it only once the index has it.
        let pending = self.pending.read().get(key).cloned();
        match pending {
            Some(slot) => Ok(slot),
            None => self
                .index()
                .get(key)?
                .map(|value| Slot::decode(&value))
                .transpose(),
        }
    }

    /// The value in a slot that was found for `key`; `None` if the key was removed meanwhile.
    fn value(&self, key: &[u8], mut slot: Slot) -> Result<Option<Bytes>, EngineError> {
        loop {
            let extent = match slot {
                Slot::Inline(value) => return Ok(Some(value)),
                Slot::Extent(extent) => extent,
            };
            if let Some(value) = self.files.read(extent)? {
                return Ok(Some(value));
            }
            // The file was cleaned and deleted: the value has moved, or was removed.
            slot = match self.slot(key)? {
                None => return Ok(None),
                Some(Slot::Extent(now)) if now == extent => {
                    return Err(EngineError::Corrupt(format!("{extent} is missing")));
                }
                Some(moved) => moved,
            };
        }
    }

    /// The first entries of a range, and where to continue if there may be more.
    fn page(&self, from: &Bound<Bytes>, to: &Bound<Bytes>) -> Result<Page, EngineError> {
        let range = (as_slice(from), as_slice(to));
        // Locked until both have been read, so that an entry that moves from one to the other is not missed.
        let pending = self.pending.read();
        let mut entries = BTreeMap::new();
        for pair in self.index().scan(range).take(PAGE_ENTRIES) {
            let (key, value) = pair?;
            entries.insert(key, Slot::decode(&value)?);
        }
        let last =
            (entries.len() == PAGE_ENTRIES).then(|| entries.last_key_value().map(|(key, _)| key.clone()));
        let last = last.flatten();
        let through = last.as_ref().map_or(range.1, |key| Bound::Included(&key[..]));
        for (key, slot) in pending.range::<[u8], _>((range.0, through)) {
            match slot {
                Some(slot) => entries.insert(key.clone(), slot.clone()),
                None => entries.remove(key),
            };
        }
        Ok(Page {
            entries: entries.into_iter().collect::<Vec<_>>().into_iter(),
            next: last.map(Bound::Excluded),
        })
    }
}

/// Entries that were read at once.
struct Page {
    entries: std::vec::IntoIter<(Bytes, Slot)>,
    next: Option<Bound<Bytes>>,
}

fn as_slice(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    bound.as_ref().map(|key| &key[..])
}

impl Engine for ValueLog {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        match self.slot(key)? {
            Some(slot) => self.value(key, slot),
            None => Ok(None),
        }
    }

    fn scan(&self, range: KeyRange<'_>) -> Scan<'_> {
        if is_empty(&range) {
            return Box::new(std::iter::empty());
        }
        let to = range.1.map(Bytes::copy_from_slice);
        let mut page = Page {
            entries: Vec::new().into_iter(),
            next: Some(range.0.map(Bytes::copy_from_slice)),
        };
        let mut next = move || {
            loop {
                if let Some((key, slot)) = page.entries.next() {
                    if let Some(value) = self.value(&key, slot)? {
                        return Ok(Some((key, value)));
                    }
                } else if let Some(from) = page.next.take() {
                    page = self.page(&from, &to)?;
                } else {
                    return Ok(None);
                }
            }
        };
        let mut failed = false;
        Box::new(std::iter::from_fn(move || {
            let pair = if failed { Ok(None) } else { next() };
            failed |= pair.is_err();
            pair.transpose()
        }))
    }

    fn lengths(&self, range: KeyRange<'_>, visit: &mut dyn FnMut(&[u8], u64)) -> Result<(), EngineError> {
        let to = range.1.map(Bytes::copy_from_slice);
        let mut next = (!is_empty(&range)).then(|| range.0.map(Bytes::copy_from_slice));
        while let Some(from) = next {
            let page = self.page(&from, &to)?;
            page.entries.for_each(|(key, slot)| match slot {
                Slot::Inline(value) => visit(&key, value.len() as u64),
                Slot::Extent(extent) => visit(&key, extent.bytes),
            });
            next = page.next;
        }
        Ok(())
    }

    fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        if is_empty(&range) {
            return Ok(None);
        }
        loop {
            let Some((key, slot)) = self.last_entry(range)? else {
                return Ok(None);
            };
            if let Some(value) = self.value(&key, slot)? {
                return Ok(Some((key, value)));
            }
        }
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

    fn last_entry(&self, (from, mut to): KeyRange<'_>) -> Result<Option<(Bytes, Slot)>, EngineError> {
        let pending = self.pending.read();
        let mut recent = pending.range::<[u8], _>((from, to)).rev();
        let recent = recent.find_map(|(key, slot)| Some((key.clone(), slot.clone()?)));
        let index = self.index();
        let mut committed = None;
        while let Some((key, value)) = index.last((from, to))? {
            match pending.get_key_value(&key) {
                // Removed, but not yet from the index: look at the entry before it.
                Some((key, None)) => to = Bound::Excluded(key),
                _ => {
                    committed = Some((key, Slot::decode(&value)?));
                    break;
                }
            }
            if is_empty(&(from, to)) {
                break;
            }
        }
        Ok(match (recent, committed) {
            (Some(recent), Some(committed)) if committed.0 > recent.0 => Some(committed),
            (recent, committed) => recent.or(committed),
        })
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
            .append(&self.files, &values, self.options.file_bytes)?
            .into_iter();
        let mut pending = self.pending.write();
        for (key, value) in writes {
            let slot = value
                .as_ref()
                .map(|value| match is_large(&value).then(|| extents.next()).flatten() {
                    Some(extent) => Slot::Extent(extent),
                    None => Slot::Inline(value.clone()),
                });
            writer.wrote((key.len() + value.as_ref().map_or(0, Bytes::len)) as u64);
            match pending.entry(key.clone()) {
                Entry::Vacant(entry) => {
                    entry.insert(slot);
                }
                Entry::Occupied(mut entry) => {
                    if let Some(Slot::Extent(old)) = entry.insert(slot) {
                        self.files.release(old);
                    }
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
