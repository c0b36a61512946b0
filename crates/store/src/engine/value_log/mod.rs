//! The engine on disk: value files, and an index of them, which is itself an ordered engine.
//!
//! sled handles small pages well. A page above 128 KiB, however, becomes a file that sled may never
//! delete, and every change of a page rewrites all its values. In sled 0.34.7, ten values of 200 kB
//! that are overwritten 700 times in total leave 266 MB on disk, even after the database is
//! reopened. So sled stores only keys and the locations of values, as in WiscKey (Lu et al., FAST
//! 2016), and the values are appended to files:
//!
//! ```text
//! batch ─→ append to value files ─→ locations, pending ─→ commit: sync files, then one batch
//!                                                         to the manifest and the index
//! get ───→ locations ─→ value file
//! ```
//!
//! A lookup in sled takes longer than reading the value, so all keys and their `locations` are also
//! in memory. The index is read only when the engine opens, and for small values, which it stores
//! itself.
//!
//! sled does not survive every power cut, full disk or wrong bit, so it never has the only copy:
//! each of its batches is first made durable in the `manifest`. Either is rebuilt from the other
//! (`open`, `fallback`).
//!
//! Guarantees: neither refers to a value that a power cut can destroy, because value files are
//! synced first. A file is deleted only after both are durable without references to it. If the
//! process is killed, all pending writes are lost together: the engine opens with the state after
//! one of the batches.
//!
//! Space: [`Engine::upkeep`] cleans files with much garbage (`clean`), and replaces an
//! overgrown index (`rebuild`) or manifest (`checkpoint`), in small slices. When the engine opens,
//! it determines from the index what is live in each file, so nothing else has to be durable.

mod checkpoint;
mod clean;
mod commit;
mod digest;
mod fallback;
mod files;
mod image;
mod indexes;
mod locations;
mod manifest;
mod open;
mod options;
mod read;
mod rebuild;
pub(super) mod salvage;
mod sled_bits;
mod slot;
mod writer_state;

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kv_wal::Disk;
use parking_lot::{Mutex, MutexGuard, RwLock};

pub(crate) use self::options::EngineSchema;
use self::{
    digest::IndexDigest,
    files::ValueFiles,
    indexes::IndexDirs,
    locations::LocationMap,
    options::ValueLogOptions,
    slot::{Extent, Location, Slot},
    writer_state::{CleaningMode, WriterState},
};
use super::{Batch, Engine, EngineError, KeyRange, Scan, Size, SledOptions, guard::FailureGuard};

/// Maximum size on disk of an index with hardly any entries.
const EMPTY_INDEX_BYTES_MAX: u64 = 256 << 10;

/// Pause between two slices of background work.
const SLICE_PAUSE: Duration = Duration::from_millis(10);
/// Background work does not pause while garbage exceeds the live bytes by more than this.
const EXCESS_GARBAGE_BYTES_MAX: u64 = 48 << 20;

/// The in-memory state after the last batch.
struct MemoryIndex {
    locations: LocationMap,
    /// Writes that are not yet in the index; `None` for removed keys.
    pending: BTreeMap<Bytes, Option<Slot>>,
}

impl MemoryIndex {
    /// Returns the previous location of the key, and the new one.
    ///
    /// A `Slot` is an index entry: a small value itself, or its byte range (`Extent`) in a value
    /// file. `digest` is a checksum over all index entries.
    fn add_pending_write(
        &mut self,
        key: Bytes,
        slot: Option<Slot>,
        digest: &mut IndexDigest,
    ) -> [Option<Location>; 2] {
        let new = slot.as_ref().map(Slot::location);
        let old = match new {
            Some(location) => self.locations.insert(&key, location),
            None => self.locations.remove(&key),
        };

        digest.replace(&key, old, new);
        self.pending.insert(key, slot);
        [old, new]
    }
}

/// An engine in a directory, with values in files and an index of them.
pub struct ValueLog {
    options: ValueLogOptions,
    files: ValueFiles,
    /// The directory that contains the manifest.
    manifest_dir: Arc<dyn Disk>,
    /// Changed only with `writer` locked.
    memory_index: RwLock<MemoryIndex>,
    /// The committed entries: in sled, or in memory until a missing or damaged index is rebuilt.
    index: RwLock<Arc<dyn Engine>>,
    is_index_damaged: AtomicBool,
    /// An error from which the engine has recovered, see [`Engine::take_recovered_error`].
    recovered_error: Mutex<Option<EngineError>>,
    /// Locked during writes, syncs and background work.
    writer: Mutex<WriterState>,
    /// Rejects further writes after a failure.
    guard: FailureGuard,
    /// Size on disk of the index and the manifest, and how much of it is in use, as of the last
    /// commit.
    index_disk_bytes: AtomicU64,
    index_used_bytes: AtomicU64,
    /// Dropped after the index, whose files it may remove.
    index_dirs: Arc<dyn IndexDirs>,
}

fn borrow_bound(bound: &Bound<Bytes>) -> Bound<&[u8]> {
    bound.as_ref().map(|key| &key[..])
}

impl Engine for ValueLog {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        // If the index turns out to be damaged, `with_index_fallback` replaces it and retries once.
        self.with_index_fallback(|| self.read_value(key))
    }

    fn scan(&self, range: KeyRange<'_>) -> Scan<'_> {
        self.read_range(range)
    }

    fn lengths(
        &self,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8], u64),
    ) -> Result<(), EngineError> {
        let memory_index = self.memory_index.read();
        for (key, location) in memory_index.locations.range(range) {
            visit(key, location.value_bytes().into());
        }
        Ok(())
    }

    fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        self.read_pair(|locations| locations.last(range))
    }

    fn batch(&self, batch: &Batch) -> Result<(), EngineError> {
        self.with_index_fallback(|| {
            let mut writer = self.lock_writer()?;
            self.index_dirs.check_space(batch.bytes())?;
            if self.should_commit(&writer) {
                self.commit(&mut writer)?;
            }
            self.stage_writes(&mut writer, &batch.writes)
        })
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.with_index_fallback(|| {
            self.commit(&mut *self.lock_writer()?)?;
            // Sync without the writer lock, so that others can write. The committed writes are in
            // this index, or in a newer one that was synced.
            self.sync_index()
        })
    }

    fn size(&self) -> Result<Size, EngineError> {
        let files_size = self.files.size();
        Ok(Size {
            disk_bytes: files_size.disk_bytes + self.index_disk_bytes.load(Ordering::Relaxed),
            used_bytes: files_size.used_bytes + self.index_used_bytes.load(Ordering::Relaxed),
        })
    }

    fn upkeep(&self) -> Result<Option<Duration>, EngineError> {
        let has_worked = self.with_index_fallback(|| self.run_upkeep_slice())?;
        if !has_worked {
            return Ok(self.writer.lock().time_until_commit());
        }

        let size = self.files.size();
        let garbage_bytes = size.disk_bytes.saturating_sub(size.used_bytes);
        let is_cleaning_behind = garbage_bytes > size.used_bytes + EXCESS_GARBAGE_BYTES_MAX;
        Ok(Some(if is_cleaning_behind {
            Duration::ZERO
        } else {
            SLICE_PAUSE
        }))
    }

    fn defragment(&self) -> Result<(), EngineError> {
        self.begin_defragmenting()?;
        // Unlocked after each slice, so that writes can continue.
        while self.is_defragmenting() {
            self.with_index_fallback(|| self.run_upkeep_slice())?;
        }

        // A damaged value file could not be cleaned, and still contains garbage.
        self.files.check_readable()
    }

    fn begin_defragmenting(&self) -> Result<(), EngineError> {
        self.with_index_fallback(|| {
            let mut writer = self.lock_writer()?;
            self.remove_unused(&mut writer)?;
            self.files.clear_unreadable_flags();

            let last_file = self.files.usages().last().map_or(0, |file| file.number);
            writer.cleaning_mode = CleaningMode::Defragment { last_file };

            // The index and the manifest retain deleted inline values, and so may their partly
            // built replacements. So start both replacements again.
            writer.rebuild = None;
            writer.needs_rebuild = true;
            writer.checkpoint = None;
            writer.needs_checkpoint = true;
            Ok(())
        })
    }

    fn take_recovered_error(&self) -> Option<EngineError> {
        self.recovered_error.lock().take()
    }

    fn is_defragmenting(&self) -> bool {
        let writer = self.writer.lock();
        writer.cleaning_mode != CleaningMode::Normal
            || writer.needs_rebuild
            || writer.needs_checkpoint
    }
}

impl Drop for ValueLog {
    fn drop(&mut self) {
        // An engine whose state was never accepted at startup must not change any file.
        if self.writer.get_mut().may_change_files
            && self.guard.check_writable().is_ok()
            && let Err(error) = self.commit(&mut self.writer.lock())
        {
            tracing::warn!(
                "cannot commit the last writes, which will be replayed from the log: {error}"
            );
        }
    }
}

impl ValueLog {
    /// Locks the writer's state, checks that writes are allowed, and creates a manifest if there is
    /// none.
    fn lock_writer(&self) -> Result<MutexGuard<'_, WriterState>, EngineError> {
        let mut writer = self.writer.lock();
        assert!(
            writer.may_change_files,
            "a state is verified before it is changed"
        );

        self.guard.check_writable()?;
        self.ensure_manifest(&mut writer)?;
        Ok(writer)
    }

    fn update_index_size(&self, writer: &WriterState) {
        let manifest_bytes = writer
            .manifest
            .as_ref()
            .map_or(0, |manifest| manifest.size_bytes);
        let disk_bytes = writer.sled_disk_bytes + manifest_bytes;

        // The quota counts the used bytes. They exclude the manifest, so that an upgrade that adds
        // one cannot exceed the quota. Of sled's files, at most about twice the size of the entries
        // counts as used.
        let used_bytes = writer
            .sled_disk_bytes
            .min(EMPTY_INDEX_BYTES_MAX + 2 * writer.index_entry_bytes);

        self.index_disk_bytes.store(disk_bytes, Ordering::Relaxed);
        self.index_used_bytes.store(used_bytes, Ordering::Relaxed);
    }

    /// Does a slice of background work. Returns false if there is nothing to do.
    fn run_upkeep_slice(&self) -> Result<bool, EngineError> {
        let writer = &mut *self.lock_writer()?;
        if writer
            .time_until_commit()
            .is_some_and(|remaining| remaining.is_zero())
        {
            self.commit(writer)?;
        }

        // Under load, cleaning may never end, so rebuilds and checkpoints do not wait for it. If
        // they lack space while cleaning makes progress, that is no error: cleaning may free
        // enough.
        let has_cleaned = self.clean_step(writer)?;
        let result = self
            .rebuild_step(writer)
            .and_then(|has_rebuilt| Ok(has_rebuilt || self.checkpoint_if_due(writer)?));
        match result {
            Err(EngineError::NoSpace { .. }) if has_cleaned => Ok(true),
            has_worked => Ok(has_worked? || has_cleaned),
        }
    }

    /// Appends values to the files and records their locations. The writes are then pending until
    /// the next commit.
    fn stage_writes(
        &self,
        writer: &mut WriterState,
        writes: &[(Bytes, Option<Bytes>)],
    ) -> Result<(), EngineError> {
        let large_values: Vec<&Bytes> = writes
            .iter()
            .filter_map(|(key, value)| {
                value
                    .as_ref()
                    .filter(|value| !self.options.is_inline(key, value))
            })
            .collect();
        let mut extents = writer
            .appender
            .append(&self.files, &large_values, &self.options)?
            .into_iter();

        let mut memory_index = self.memory_index.write();
        for (key, value) in writes {
            let slot = value.as_ref().map(|value| {
                if self.options.is_inline(key, value) {
                    Slot::Inline(value.clone())
                } else {
                    Slot::Extent(extents.next().expect("each large value was appended"))
                }
            });

            let written_bytes = key.len() + value.as_ref().map_or(0, Bytes::len);
            writer.record_pending_write(written_bytes as u64);
            let [old, new] = memory_index.add_pending_write(key.clone(), slot, &mut writer.digest);
            writer.index_entry_bytes += new.map_or(0, |new| new.entry_bytes(key));
            writer.index_entry_bytes -= old.map_or(0, |old| old.entry_bytes(key));
            if let Some(Location::Extent(extent)) = old {
                self.files.mark_as_garbage(extent);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod damage_tests;
#[cfg(test)]
mod tests;
