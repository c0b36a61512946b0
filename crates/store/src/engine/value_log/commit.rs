//! Commits pending writes: syncs the value files, then makes one batch durable in the manifest, and writes it to the index.

use std::time::{Duration, Instant};

use super::{
    EngineError, ValueLog,
    checkpoint::{self, Checkpoint},
    clean::{Cleaning, Effort},
    digest::Digest,
    files::Tail,
    manifest::Manifest,
    rebuild::Rebuilding,
};
use crate::engine::Batch;

/// Maximum age of pending writes. If the process is killed, they are replayed from the log.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);

/// State that only the writer needs.
pub(super) struct WriterState {
    /// False while the engine is only a candidate, see `open`.
    pub(super) is_adopted: bool,
    /// Whether both copies of the index agreed at the start.
    pub(super) is_confirmed: bool,
    pub(super) tail: Tail,
    /// `None` if the file does not describe the committed state.
    pub(super) manifest: Option<Manifest>,
    /// The digest of the index after the next commit.
    pub(super) digest: Digest,
    /// Size on disk of the index.
    pub(super) sled_bytes: u64,
    pub(super) pending_bytes: u64,
    pending_since: Option<Instant>,
    /// Bytes of all index entries after the next commit, without garbage.
    pub(super) index_bytes: u64,
    /// Size on disk of the index right after its last rebuild; 0 if it was not rebuilt since the engine
    /// opened.
    pub(super) index_began_with_bytes: u64,
    pub(super) cleaning: Option<Cleaning>,
    pub(super) rebuilding: Option<Rebuilding>,
    pub(super) checkpoint: Option<Checkpoint>,
    pub(super) effort: Effort,
    /// Whether the index, or the manifest, is to be replaced whatever its size.
    pub(super) wants_rebuild: bool,
    pub(super) wants_checkpoint: bool,
}

impl WriterState {
    pub(super) fn new(tail: Tail, index_bytes: u64, digest: Digest) -> WriterState {
        WriterState {
            is_adopted: false,
            is_confirmed: false,
            tail,
            manifest: None,
            digest,
            sled_bytes: 0,
            pending_bytes: 0,
            pending_since: None,
            index_bytes,
            index_began_with_bytes: 0,
            cleaning: None,
            rebuilding: None,
            checkpoint: None,
            effort: Effort::Usual,
            wants_rebuild: false,
            wants_checkpoint: false,
        }
    }

    pub(super) fn wrote(&mut self, bytes: u64) {
        self.pending_bytes += bytes;
        self.pending_since.get_or_insert_with(Instant::now);
    }

    /// Time until the next commit is due; `None` if nothing is pending.
    pub(super) fn commit_due_in(&self) -> Option<Duration> {
        self.pending_since
            .map(|since| COMMIT_INTERVAL.saturating_sub(since.elapsed()))
    }
}

impl ValueLog {
    /// Whether there are enough pending writes for a commit.
    pub(super) fn is_full(&self, writer: &WriterState) -> bool {
        writer.pending_bytes >= self.options.pending_bytes
            || self.contents.read().pending.len() >= self.options.pending_entries
    }

    /// Commits all pending writes to the index.
    ///
    /// After [`EngineError::NoSpace`] they are still pending.
    pub(super) fn commit(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        self.ensure_manifest(writer)?;
        if writer.pending_since.is_none() {
            return Ok(());
        }
        let synced = writer.tail.sync(&self.files).map_err(failed_sync);
        self.guard.stop_writes_on_error(synced)?;
        let mut batch = Batch::default();
        for (key, slot) in &self.contents.read().pending {
            match slot {
                Some(slot) => batch.put(key.clone(), slot.encode()),
                None => batch.delete(key.clone()),
            }
        }
        self.add_to_manifest(writer, &batch)?;
        self.with_index(|index| index.batch(&batch))?;
        // Freed after the lock is released.
        let committed = std::mem::take(&mut self.contents.write().pending);
        drop(committed);
        writer.pending_bytes = 0;
        writer.pending_since = None;
        self.keep_up(writer, &batch);
        checkpoint::keep_up(writer, &batch);
        writer.sled_bytes = self.with_index(|index| index.size())?.disk_bytes;
        self.note_index_size(writer);
        Ok(())
    }

    fn add_to_manifest(&self, writer: &mut WriterState, batch: &Batch) -> Result<(), EngineError> {
        let manifest = writer.manifest.as_mut().expect("a commit begins by ensuring it");
        // The manifest already has the batch if the index had no space for it, or was behind at startup.
        if manifest.digest == Some(writer.digest) {
            return Ok(());
        }
        manifest.append(batch, Some(writer.digest))?;
        self.guard
            .stop_writes_on_error(manifest.sync().map_err(failed_sync))
    }
}

/// If the file system reports only during the sync that it is full, data was lost. As with sled, the engine
/// must then be reopened.
pub(super) fn failed_sync(error: impl Into<EngineError>) -> EngineError {
    match error.into() {
        error @ EngineError::NoSpace { .. } => EngineError::SpaceRanOut(error.to_string()),
        other => other,
    }
}
