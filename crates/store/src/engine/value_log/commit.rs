//! Commits pending writes: syncs the value files, then makes one batch durable in the manifest, and
//! writes it to the index.
//!
//! The index, a sled database, maps each key to a slot: the location of its value, or a small value
//! itself. The manifest is a second copy, from which the index can be rebuilt, and a checkpoint
//! builds a new manifest. The digest is a hash of all entries of the index.

use std::time::Instant;

use super::{EngineError, ValueLog, checkpoint, writer_state::WriterState};
use crate::engine::{Batch, COMMIT_DURATION, Engine, guard::to_sync_error};

impl ValueLog {
    /// Whether there are enough pending writes for a commit.
    pub(super) fn should_commit(&self, writer: &WriterState) -> bool {
        writer.pending_bytes >= self.options.pending_bytes_max
            || self.memory_index.read().pending.len() >= self.options.pending_entries_max
    }

    /// Commits all pending writes to the index.
    ///
    /// After [`EngineError::NoSpace`] they are still pending.
    pub(super) fn commit(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        self.ensure_manifest(writer)?;
        let has_pending_writes = writer.pending_since.is_some();
        if !has_pending_writes {
            return Ok(());
        }

        let started_at = Instant::now();
        let synced = writer.appender.sync(&self.files).map_err(to_sync_error);
        self.guard.stop_writes_on_error(synced)?;

        let mut batch = Batch::default();
        for (key, slot) in &self.memory_index.read().pending {
            match slot {
                Some(slot) => batch.put(key.clone(), slot.encode()),
                None => batch.delete(key.clone()),
            }
        }
        self.add_to_manifest(writer, &batch)?;
        self.with_index(|index| self.write_to_index(index, &batch))?;
        metrics::histogram!(COMMIT_DURATION).record(started_at.elapsed());

        // Take the map out first, so that it is freed after the lock is released.
        let committed = std::mem::take(&mut self.memory_index.write().pending);
        drop(committed);
        writer.pending_bytes = 0;
        writer.pending_since = None;

        // An index or a manifest that is being built needs the batch too.
        self.mirror_to_new_index(writer, &batch);
        checkpoint::mirror_to_new_manifest(writer, &batch);
        writer.sled_disk_bytes = self.with_index(|index| index.size())?.disk_bytes;
        // Recompute the reported size of the index from those of sled and the manifest.
        self.update_index_size(writer);
        Ok(())
    }

    /// Writes a commit, whose keys are in order, to an index. sled applies the writes of a batch in
    /// random order, which is three times slower once their pages exceed its cache. It also answers
    /// no reads meanwhile, and keeps every page that it replaces.
    ///
    /// After a crash between two batches, the index matches no digest of the manifest, and is
    /// rebuilt from it.
    pub(super) fn write_to_index(
        &self,
        index: &dyn Engine,
        commit: &Batch,
    ) -> Result<(), EngineError> {
        let mut batches = commit.split(self.options.index_batch_entries_max);
        batches.try_for_each(|batch| index.batch(&batch))
    }

    fn add_to_manifest(&self, writer: &mut WriterState, batch: &Batch) -> Result<(), EngineError> {
        let manifest = writer
            .manifest
            .as_mut()
            .expect("a commit begins by ensuring it");
        // Equal digests mean that the manifest already has the batch. That happens if an earlier
        // commit failed because sled had no space, or if sled was behind the manifest at startup.
        if manifest.digest == Some(writer.digest) {
            return Ok(());
        }

        manifest.append(batch, Some(writer.digest))?;
        self.guard
            .stop_writes_on_error(manifest.sync().map_err(to_sync_error))
    }
}
