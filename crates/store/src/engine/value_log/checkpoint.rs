//! Replaces the manifest with a checkpoint of the current entries when it is too long, is damaged,
//! or must drop deleted values.
//!
//! The entries are copied in slices while writes continue. Concurrent commits go to both manifests,
//! and so supersede entries that were already copied.
//!
//! The index maps keys to the locations of their values. It is kept in sled, and a second time in
//! the *manifest*, a log of its changes. A slot is an index entry, and the digest is a hash of all
//! entries.

use std::ops::Bound;

use bytes::Bytes;

use super::{
    Batch, EngineError, ValueLog, borrow_bound,
    digest::IndexDigest,
    manifest::Manifest,
    writer_state::{CheckpointProgress, WriterState},
};
use crate::engine::guard::to_sync_error;

/// Records of a new manifest have no digest until it describes the whole index.
const NO_DIGEST: Option<IndexDigest> = None;

impl ValueLog {
    /// Does one step of a checkpoint if one is due or in progress, and returns whether it did.
    pub(super) fn checkpoint_if_due(&self, writer: &mut WriterState) -> Result<bool, EngineError> {
        // The last step stores the writer's digest, so no write may be pending then.
        let is_last_step = writer
            .checkpoint
            .as_ref()
            .is_some_and(|checkpoint| checkpoint.cursor.is_none());
        if is_last_step {
            self.commit(writer)?;
        }

        // A manifest may grow to three times the size of the entries. The fixed allowance keeps a
        // small one from being replaced all the time.
        let manifest_allowance_bytes = self.options.index_allowance_bytes / 16;
        let bytes_max = manifest_allowance_bytes + 3 * writer.index_entry_bytes;
        let is_missing_or_too_long = writer
            .manifest
            .as_ref()
            .is_none_or(|manifest| manifest.size_bytes > bytes_max);
        let is_due =
            is_missing_or_too_long || writer.needs_checkpoint || writer.checkpoint.is_some();
        if is_due {
            self.checkpoint_step(writer)?;
        }
        Ok(is_due)
    }

    /// Writes a complete manifest if there is none. Every write and deletion requires one.
    pub(super) fn ensure_manifest(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        while writer.manifest.is_none() {
            self.checkpoint_step(writer)?;
        }
        Ok(())
    }

    /// Begins a checkpoint, copies a slice of entries to it, or finishes it. After an error, the
    /// checkpoint begins again.
    fn checkpoint_step(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        let Some(mut checkpoint) = writer.checkpoint.take() else {
            self.index_dirs.check_space(writer.index_entry_bytes)?;
            writer.checkpoint = Some(CheckpointProgress {
                manifest: Manifest::create(&*self.manifest_dir)?,
                cursor: Some(Bound::Unbounded),
                synced_bytes: 0,
            });
            return Ok(());
        };

        // There is no cursor once a slice has found no more entries.
        let Some(from) = checkpoint.cursor.take() else {
            return self.finish_checkpoint(writer, checkpoint.manifest);
        };

        let batch = self.read_next_slice(&from)?;
        checkpoint.cursor = batch
            .writes
            .last()
            .map(|(key, _)| Bound::Excluded(key.clone()));
        checkpoint.manifest.append(&batch, NO_DIGEST)?;

        // Sync in small parts, because a sync of the Raft log may have to wait for each.
        if checkpoint.manifest.size_bytes
            >= checkpoint.synced_bytes + self.options.pending_bytes_max
        {
            checkpoint.manifest.sync()?;
            checkpoint.synced_bytes = checkpoint.manifest.size_bytes;
        }
        writer.checkpoint = Some(checkpoint);
        Ok(())
    }

    /// The next entries to copy. Values that are stored in the index itself are verified.
    fn read_next_slice(&self, from: &Bound<Bytes>) -> Result<Batch, EngineError> {
        let memory_index = self.memory_index.read();
        let mut batch = Batch::default();
        for (key, location) in memory_index
            .locations
            .iter_from(borrow_bound(from))
            .take(self.options.entries_per_slice)
        {
            batch.put(
                Bytes::copy_from_slice(key),
                self.read_slot(&memory_index, key, location)?.encode(),
            );
        }
        Ok(batch)
    }

    fn finish_checkpoint(
        &self,
        writer: &mut WriterState,
        mut manifest: Manifest,
    ) -> Result<(), EngineError> {
        manifest.append(&Batch::default(), Some(writer.digest))?;
        manifest.sync()?;

        // The new manifest lacks the individual commits, so after a crash it could not bring an
        // older index up to date.
        self.sync_index()?;
        // After an error, the next start may open either manifest, so neither may change any more.
        let switched = Manifest::switch(&*self.manifest_dir).map_err(to_sync_error);
        self.guard.stop_writes_on_error(switched)?;

        writer.manifest = Some(manifest);
        writer.needs_checkpoint = false;
        self.update_index_size(writer);
        Ok(())
    }
}

/// Adds a commit to the manifest that is being written.
pub(super) fn mirror_to_new_manifest(writer: &mut WriterState, batch: &Batch) {
    if let Some(checkpoint) = &mut writer.checkpoint
        && let Err(error) = checkpoint.manifest.append(batch, NO_DIGEST)
    {
        tracing::warn!("cannot write the next manifest yet: {error}");
        writer.checkpoint = None;
    }
}
