//! The trait [`Engine`] and its types.

use std::{ops::Bound, time::Duration};

use bytes::Bytes;

/// An engine error.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// The file system is (nearly) full. Nothing was written, and the batch can be retried once
    /// there is space.
    #[error("no space left on the disk: {free_bytes} bytes free, {needed_bytes} needed")]
    NoSpace {
        /// Bytes that were available to this process.
        free_bytes: u64,
        /// Bytes that must be free for the write, including a margin that is kept free.
        needed_bytes: u64,
    },
    /// Another process, or an engine of this process that is still closing, has the directory open.
    #[error("in use by another process: {0}")]
    Locked(String),
    /// The process cannot read or write the files.
    #[error("not writable: {0}")]
    NotWritable(String),
    /// The data on disk is damaged.
    #[error("damaged: {0}")]
    Corrupt(String),
    /// The operating system reported an error. The state of the files is then unknown, so the
    /// engine must be reopened.
    #[error("input/output error: {0}")]
    Io(String),
    /// The file system became full during a write of the engine, and has space again. The engine
    /// rejects writes until it is reopened, and then continues with what it has stored.
    #[error("the disk became full during a write: {0}")]
    SpaceRanOut(String),
    /// The engine failed earlier, and must be reopened.
    #[error("stopped by an earlier failure: {0}")]
    Stopped(String),
}

/// Writes that take effect together.
#[derive(Debug, Clone, Default)]
pub struct Batch {
    /// Keys and their new values; `None` removes the key.
    pub(super) writes: Vec<(Bytes, Option<Bytes>)>,
    bytes: u64,
}

impl Batch {
    /// Sets `key` to `value`. If a batch writes a key twice, the later write wins.
    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.bytes += (key.len() + value.len()) as u64;
        self.writes.push((key, Some(value)));
    }

    /// Removes `key`, if it exists.
    pub fn delete(&mut self, key: Bytes) {
        self.bytes += key.len() as u64;
        self.writes.push((key, None));
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The writes in order; `None` removes a key.
    pub(crate) fn into_writes(self) -> Vec<(Bytes, Option<Bytes>)> {
        self.writes
    }

    /// The same writes, in batches of at most `writes_max`.
    pub(super) fn split(&self, writes_max: usize) -> impl Iterator<Item = Batch> {
        self.writes.chunks(writes_max).map(|writes| {
            let mut batch = Batch::default();
            for (key, value) in writes.iter().cloned() {
                match value {
                    Some(value) => batch.put(key, value),
                    None => batch.delete(key),
                }
            }
            batch
        })
    }

    /// Number of writes.
    pub fn len(&self) -> usize {
        self.writes.len()
    }

    /// True if there are no writes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }
}

/// A range of raw keys.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Pairs in key order. This is not a consistent view: a batch written during the scan may or may
/// not be visible.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), EngineError>> + Send + 'a>;

/// True if the bounds exclude every key. `BTreeMap` and sled panic on a lower bound above the upper
/// one.
pub(super) fn is_empty_range(range: &KeyRange<'_>) -> bool {
    match range {
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Included(from) | Bound::Excluded(from), Bound::Excluded(to))
        | (Bound::Excluded(from), Bound::Included(to)) => from >= to,
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
    }
}

/// An ordered map of bytes with atomic batches.
pub trait Engine: Send + Sync + 'static {
    /// The value of a key.
    ///
    /// # Errors
    /// [`EngineError`] if it cannot be read.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// The pairs of a range in key order. Ends at its first error.
    fn scan(&self, range: KeyRange<'_>) -> Scan<'_>;

    /// Calls `visit` with each key of a range, in order, and the length of its value. Unlike
    /// [`Engine::scan`], it should not read the values: every start calls it for all blocks.
    /// `visit` must not call the engine, whose writes may wait meanwhile.
    ///
    /// # Errors
    /// [`EngineError`] if the keys cannot be read.
    fn lengths(
        &self,
        range: KeyRange<'_>,
        visit: &mut dyn FnMut(&[u8], u64),
    ) -> Result<(), EngineError> {
        for pair in self.scan(range) {
            let (key, value) = pair?;
            visit(&key, value.len() as u64);
        }
        Ok(())
    }

    /// The last pair of a range.
    ///
    /// # Errors
    /// [`EngineError`] if it cannot be read.
    fn last(&self, range: KeyRange<'_>) -> Result<Option<(Bytes, Bytes)>, EngineError>;

    /// Applies a batch. After a crash, either all or none of its writes are recovered, and a lookup
    /// sees either all or none.
    ///
    /// # Errors
    /// After [`EngineError::NoSpace`] nothing has changed; after any other error the engine must be
    /// reopened.
    fn batch(&self, batch: &Batch) -> Result<(), EngineError>;

    /// Returns once everything written before the call survives a power cut.
    ///
    /// # Errors
    /// [`EngineError`]; writes since the last successful sync may then be lost.
    fn sync(&self) -> Result<(), EngineError>;

    /// Size on disk.
    ///
    /// # Errors
    /// [`EngineError`] if the files cannot be examined.
    fn size(&self) -> Result<Size, EngineError>;

    /// Does a little background work, such as freeing disk space. Returns when to call it again;
    /// `None` means after the next batch. Called by the writer.
    ///
    /// # Errors
    /// As [`Engine::batch`].
    fn upkeep(&self) -> Result<Option<Duration>, EngineError> {
        Ok(None)
    }

    /// Frees all disk space that is not needed, so that no file has bytes of values that were
    /// removed before. Writes continue meanwhile.
    ///
    /// # Errors
    /// As [`Engine::batch`].
    fn defragment(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Like [`Engine::defragment`], but returns at once, and later calls of [`Engine::upkeep`] do
    /// the work in steps. Not public.
    fn begin_defragmenting(&self) -> Result<(), EngineError> {
        Ok(())
    }

    /// Returns and clears the last disk error from which the engine recovered by using a second
    /// copy. Never blocks on the disk. Not public.
    fn take_recovered_error(&self) -> Option<EngineError> {
        None
    }

    /// Whether the work that [`Engine::begin_defragmenting`] started is unfinished. Not public.
    fn is_defragmenting(&self) -> bool {
        false
    }
}

/// Disk usage of an engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Size {
    /// Bytes of all files.
    pub disk_bytes: u64,
    /// Bytes in use. The rest is freed later.
    pub used_bytes: u64,
}
