//! An engine in one tree of sled 0.34. It is the index of `ValueLog`, and was the whole engine in
//! stores of format 2.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs::{DirEntry, File},
    io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
// The list of recent file errors that a node reports in its status.
use kv_wal::incidents;
use parking_lot::Mutex;

use super::{
    Batch, Engine, EngineError, KeyRange, Scan, Size,
    guard::{FailureGuard, SledPanic, catch_panic, report_io_error},
    is_empty_range,
    sled_waker::SledWaker,
};
use crate::disk_space;

/// Bytes that can wait in sled's write buffers. Once there are more, the next batch first flushes
/// them to the kernel. sled itself has no limit, so a writer that is faster than the disk would
/// fill the memory.
const UNFLUSHED_BYTES_MAX: u64 = 4 << 20;

/// Bytes of batches after which everything is synced automatically. Otherwise a sync after many
/// writes could delay all other syncs on the disk for seconds, in particular those of the log.
const UNSYNCED_BYTES_MAX: u64 = 8 << 20;

/// Directory where sled stores large pages as separate files.
const BLOBS_DIR: &str = "blobs";

/// Number of files that are synced together. They have about 150 KiB each. A small number lets
/// syncs of the log run in between.
const BLOBS_PER_SYNC: usize = 8;

/// How long to wait for an earlier engine of this process to close. sled's threads keep its file
/// locked for a moment after the last handle is dropped.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Settings of sled.
#[derive(Debug, Clone)]
pub struct SledOptions {
    /// Approximate bytes of pages that sled keeps in memory. sled counts a page only after 64
    /// accesses to its shard (one of 256), so random reads can add up to 16,000 pages. Small on
    /// purpose, because values have their own cache above the engine, and their locations are in
    /// memory.
    pub cache_bytes: u64,
    /// Interval in milliseconds at which sled's own thread flushes. Only this thread reclaims the
    /// space of rewritten pages.
    pub flush_every_ms: u64,
    /// Bytes of the file system to keep free. A batch that would leave less is rejected before it
    /// reaches sled, because sled stops permanently after the first failed write.
    pub reserve_bytes: u64,
}

impl Default for SledOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 2 << 20,
            flush_every_ms: 1_000,
            reserve_bytes: 32 << 20,
        }
    }
}

/// An engine in a directory.
#[derive(Debug)]
pub struct SledEngine {
    /// `None` only during drop.
    db: Option<sled::Db>,
    /// The tree that contains everything. `None` only during drop.
    tree: Option<sled::Tree>,
    /// Wakes threads that wait for a failed write, which sled can leave blocked. `None` only during
    /// drop.
    waker: Option<SledWaker>,
    dir: PathBuf,
    /// Turns sled's panics into errors, and stops writes after a failure.
    guard: FailureGuard,
    reserve_bytes: u64,
    unflushed_bytes: AtomicU64,
    unsynced_bytes: AtomicU64,
    /// Names of the large pages that are already synced. Locked during a sync.
    synced_blobs: Mutex<BTreeSet<OsString>>,
    remove_when_dropped: AtomicBool,
}

impl SledEngine {
    /// Opens the engine in `dir`, or creates an empty one there.
    ///
    /// # Errors
    /// [`EngineError::Corrupt`] if sled rejects the files or panics on them,
    /// [`EngineError::Locked`] and [`EngineError::NotWritable`].
    pub fn open(dir: &Path, options: &SledOptions) -> Result<Self, EngineError> {
        report_io_error(dir, Self::open_sled(dir, options))
    }

    fn open_sled(dir: &Path, options: &SledOptions) -> Result<Self, EngineError> {
        remove_unfinished_snapshots(dir)?;

        let deadline = Instant::now() + CLOSE_TIMEOUT;
        let db = loop {
            let config = sled::Config::new()
                .path(dir)
                .cache_capacity(options.cache_bytes)
                .flush_every_ms(Some(options.flush_every_ms));
            let opened = catch_panic(|| config.open())
                .unwrap_or_else(|panic| Err(classify_open_panic(&panic, thread::Builder::new())));
            match opened {
                Err(EngineError::Locked(_)) if Instant::now() < deadline => {
                    thread::sleep(CLOSE_POLL_INTERVAL)
                }
                other => break other?,
            }
        };
        let tree = (*db).clone();

        // sled syncs neither its configuration file nor its directories.
        for path in [&dir.join("conf"), dir, &dir.join(BLOBS_DIR)] {
            File::open(path)?.sync_all()?;
        }

        Ok(Self {
            waker: Some(SledWaker::start(&db, dir)?),
            db: Some(db),
            tree: Some(tree),
            dir: dir.to_owned(),
            guard: FailureGuard::default(),
            reserve_bytes: options.reserve_bytes,
            unflushed_bytes: AtomicU64::new(0),
            unsynced_bytes: AtomicU64::new(0),
            synced_blobs: Mutex::default(),
            remove_when_dropped: AtomicBool::new(false),
        })
    }

    /// Deletes the directory when the engine is closed.
    pub(super) fn remove_when_dropped(&self) {
        self.remove_when_dropped.store(true, Ordering::Relaxed);
    }

    fn tree(&self) -> &sled::Tree {
        self.tree
            .as_ref()
            .expect("the tree is only taken out by drop")
    }

    /// Returns an error if the file system has no space for a batch.
    fn check_space_for_batch(&self, batch_bytes: u64) -> Result<(), EngineError> {
        // sled rewrites a page after every tenth change, which takes twice the size of the batch.
        // The factor of 4 leaves a margin.
        check_space(&self.dir, self.reserve_bytes + batch_bytes * 4)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.unflushed_bytes.store(0, Ordering::Relaxed);
        self.guarded_write(|| self.tree().flush()).map(|_bytes| ())
    }

    /// Runs a read of sled, and converts its errors and panics.
    fn guarded_read<T>(&self, call: impl FnOnce() -> sled::Result<T>) -> Result<T, EngineError> {
        self.classify_and_report_error(self.guard.run_read(call))
    }

    /// Runs a write of sled, and converts its errors and panics.
    fn guarded_write<T>(&self, call: impl FnOnce() -> sled::Result<T>) -> Result<T, EngineError> {
        self.classify_and_report_error(self.guard.run_write(call))
    }

    /// Records I/O errors for the node's status. If sled has failed on a full disk, returns
    /// [`EngineError::NoSpace`] as long as the disk is full, because reopening would not help yet.
    fn classify_and_report_error<T>(
        &self,
        result: Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        if let Err(EngineError::SpaceRanOut(_)) = result {
            check_space(&self.dir, self.reserve_bytes)?;
        }
        report_io_error(&self.dir, result)
    }

    /// Syncs large pages (above 128 KiB, a quarter of a segment). They are separate files, which
    /// sled never syncs.
    ///
    /// Writing starts for several files before the first one is synced. The file system can then
    /// make their space and names durable at once, instead of with one journal commit per file,
    /// each of which would delay the log.
    fn sync_blobs(&self) -> Result<(), EngineError> {
        let dir = self.dir.join(BLOBS_DIR);
        let mut synced = self.synced_blobs.lock();
        let mut existing = BTreeSet::new();
        let mut unsynced = Vec::new();
        for entry in std::fs::read_dir(&dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if !synced.contains(&name) {
                unsynced.push(entry.path());
            }
            existing.insert(name);
        }

        for paths in unsynced.chunks(BLOBS_PER_SYNC) {
            let files = paths
                .iter()
                .filter_map(|path| open_if_exists(path).transpose());
            let files = files.collect::<io::Result<Vec<File>>>()?;
            #[cfg(target_os = "linux")]
            for file in &files {
                // `DontNeed` starts writing dirty pages. Errors do not matter, because only the
                // sync counts.
                let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
            }
            files.iter().try_for_each(File::sync_all)?;
        }

        if !unsynced.is_empty() {
            File::open(&dir)?.sync_all()?;
        }
        *synced = existing;
        Ok(())
    }
}

/// The error for a panic of sled while it opens. sled also panics if it cannot start its thread,
/// which must not pass for damage. Starting `probe` tells the two causes apart.
fn classify_open_panic(panic: &SledPanic, probe: thread::Builder) -> EngineError {
    match probe.spawn(|| ()) {
        Ok(_) => EngineError::Corrupt(panic.to_string()),
        Err(error) => EngineError::Io(format!("cannot start a thread: {error}")),
    }
}

/// sled leaves a `.generating` file if the disk is full or the process dies while it opens, and
/// then mistakes it for its snapshot (sled#1527).
fn remove_unfinished_snapshots(dir: &Path) -> io::Result<()> {
    if !dir.try_exists()? {
        return Ok(());
    }

    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "generating")
        {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Frees the memory of the pages that a batch has replaced, about 3 kB for each write.
///
/// sled uses epoch-based reclamation, which frees a bounded amount of garbage per call into sled. A
/// batch counts as one call, so the memory of an index that is rarely read would grow without
/// bound.
fn free_replaced_pages(write_count: usize) {
    // Each round frees up to 512 objects that were replaced at least two rounds before, so it takes
    // three rounds to free anything. One more round per 32 writes is enough to free 16 objects per
    // write.
    for _ in 0..3 + write_count / 32 {
        sled::crossbeam_pin().flush();
    }
}

/// Returns an error if less than `needed_bytes` are free.
pub(super) fn check_space(dir: &Path, needed_bytes: u64) -> Result<(), EngineError> {
    let free_bytes = incidents::record_if_failed(dir, "examine", disk_space::free_bytes(dir))?;
    if free_bytes < needed_bytes {
        return Err(EngineError::NoSpace {
            free_bytes,
            needed_bytes,
        });
    }
    Ok(())
}

/// Total size of the files in a directory.
fn dir_size_bytes(dir: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        bytes += file_size_bytes(&entry?)?;
    }
    Ok(bytes)
}

/// Size of a file; 0 if it is something else or no longer exists.
fn file_size_bytes(entry: &DirEntry) -> io::Result<u64> {
    match entry.metadata() {
        Ok(metadata) if metadata.is_file() => Ok(metadata.len()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(0),
    }
}

/// Opens a file; `None` if it was removed meanwhile, because a newer version replaced it.
fn open_if_exists(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

impl Engine for SledEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = self.guarded_read(|| self.tree().get(key))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan(&self, range: KeyRange<'_>) -> Scan<'_> {
        if is_empty_range(&range) {
            return Box::new(std::iter::empty());
        }

        let mut pairs = Some(self.tree().range::<&[u8], _>(range));
        Box::new(std::iter::from_fn(move || {
            let next = self.guarded_read(|| pairs.as_mut().and_then(Iterator::next).transpose());
            match next {
                Ok(Some((key, value))) => Some(Ok((
                    Bytes::copy_from_slice(&key),
                    Bytes::copy_from_slice(&value),
                ))),
                Ok(None) => None,
                // Return the error once, and then end the scan.
                Err(error) => pairs.take().map(|_| Err(error)),
            }
        }))
    }

    fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        if is_empty_range(&range) {
            return Ok(None);
        }

        let last =
            self.guarded_read(|| self.tree().range::<&[u8], _>(range).next_back().transpose())?;
        Ok(last.map(|(key, value)| (Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value))))
    }

    fn batch(&self, batch: &Batch) -> Result<(), EngineError> {
        self.check_space_for_batch(batch.bytes())?;

        let unsynced_before = self
            .unsynced_bytes
            .fetch_add(batch.bytes(), Ordering::Relaxed);
        if unsynced_before > UNSYNCED_BYTES_MAX {
            self.sync()?;
        }
        let unflushed_before = self
            .unflushed_bytes
            .fetch_add(batch.bytes(), Ordering::Relaxed);
        if unflushed_before > UNFLUSHED_BYTES_MAX {
            self.flush()?;
        }

        let mut writes = sled::Batch::default();
        for (key, value) in &batch.writes {
            match value {
                Some(value) => writes.insert(&key[..], &value[..]),
                None => writes.remove(&key[..]),
            }
        }

        self.guarded_write(|| {
            self.tree().apply_batch(writes)?;
            free_replaced_pages(batch.len());
            Ok(())
        })
    }

    /// sled's own flush uses `sync_file_range`, which neither writes metadata nor flushes the
    /// disk's cache. So the file is also synced through a separate handle.
    fn sync(&self) -> Result<(), EngineError> {
        self.unsynced_bytes.store(0, Ordering::Relaxed);
        self.flush()?;

        let synced = self.sync_blobs().and_then(|()| {
            File::open(self.dir.join("db"))?.sync_all()?;
            Ok(())
        });
        self.guard
            .stop_writes_on_error(report_io_error(&self.dir, synced))
    }

    fn size(&self) -> Result<Size, EngineError> {
        let measure = |dir: &Path| incidents::record_if_failed(dir, "list", dir_size_bytes(dir));
        let bytes = measure(&self.dir)? + measure(&self.dir.join(BLOBS_DIR))?;
        Ok(Size {
            disk_bytes: bytes,
            used_bytes: bytes,
        })
    }
}

impl Drop for SledEngine {
    fn drop(&mut self) {
        // sled flushes when its last handle is dropped, and panics on an error.
        let db = self.db.take();
        let tree = self.tree.take();
        let closed = catch_panic(|| {
            drop((tree, db));
            Ok(())
        });

        let stopped = self.waker.take().map_or(Ok(()), SledWaker::stop);
        if let Err(panic) = closed.and(stopped) {
            incidents::warn(&self.dir, format!("cannot close an index: {panic}"));
        }

        if self.remove_when_dropped.load(Ordering::Relaxed)
            && let Err(error) = std::fs::remove_dir_all(&self.dir)
        {
            // The next open removes the remaining files.
            incidents::warn(&self.dir, format!("cannot remove an old index: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_while_opening_is_damage_only_if_threads_can_start() {
        let panic = catch_panic::<()>(|| panic!("sled gives up")).unwrap_err();
        let error = classify_open_panic(&panic, thread::Builder::new());
        assert!(matches!(error, EngineError::Corrupt(_)), "{error}");

        let impossible_thread = thread::Builder::new().stack_size(usize::MAX / 4);
        let error = classify_open_panic(&panic, impossible_thread);
        assert!(matches!(error, EngineError::Io(_)), "{error}");
    }
}
