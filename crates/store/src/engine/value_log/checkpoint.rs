//! Replaces the manifest with a checkpoint of the current entries when it is too long, is damaged,
//! or must drop deleted values.
//!
//! The entries are copied in slices while writes continue. Concurrent commits go to both manifests,
//! and so supersede entries that were already copied.

use std::ops::Bound;

use bytes::Bytes;

use super::{
    Batch, EngineError, ValueLog, as_slice,
    manifest::Manifest,
    writer_state::{Checkpoint, WriterState},
};
use crate::engine::guard::failed_sync;

impl ValueLog {
    /// Does a slice of the work; false if there is nothing to do.
    pub(super) fn checkpoint(&self, writer: &mut WriterState) -> Result<bool, EngineError> {
        if writer
            .checkpoint
            .as_ref()
            .is_some_and(|checkpoint| checkpoint.next.is_none())
        {
            self.commit(writer)?;
        }
        let bytes_max = self.options.index_bytes / 16 + 3 * writer.index_bytes;
        let is_long = writer
            .manifest
            .as_ref()
            .is_none_or(|manifest| manifest.bytes > bytes_max);
        let is_due = is_long || writer.wants_checkpoint || writer.checkpoint.is_some();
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

    /// After an error, the checkpoint begins again.
    fn checkpoint_step(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        let Some(mut checkpoint) = writer.checkpoint.take() else {
            self.indexes.check_space(writer.index_bytes)?;
            writer.checkpoint = Some(Checkpoint {
                manifest: Manifest::create(&*self.directory)?,
                next: Some(Bound::Unbounded),
                synced_bytes: 0,
            });
            return Ok(());
        };
        let Some(from) = checkpoint.next.take() else {
            return self.finish_checkpoint(writer, checkpoint.manifest);
        };
        let batch = self.entries(&from)?;
        checkpoint.next = batch
            .writes
            .last()
            .map(|(key, _)| Bound::Excluded(key.clone()));
        checkpoint.manifest.append(&batch, None)?;
        if checkpoint.manifest.bytes >= checkpoint.synced_bytes + self.options.pending_bytes {
            checkpoint.manifest.sync()?;
            checkpoint.synced_bytes = checkpoint.manifest.bytes;
        }
        writer.checkpoint = Some(checkpoint);
        Ok(())
    }

    /// The next entries, from memory. Inline values are verified.
    fn entries(&self, from: &Bound<Bytes>) -> Result<Batch, EngineError> {
        let contents = self.contents.read();
        let mut batch = Batch::default();
        for (key, location) in contents
            .locations
            .from(as_slice(from))
            .take(self.options.slice_entries)
        {
            batch.put(
                Bytes::copy_from_slice(key),
                self.slot(&contents, key, location)?.encode(),
            );
        }
        Ok(batch)
    }

    fn finish_checkpoint(
        &self,
        writer: &mut WriterState,
        mut next: Manifest,
    ) -> Result<(), EngineError> {
        next.append(&Batch::default(), Some(writer.digest))?;
        next.sync()?;
        // After a crash, the new manifest could not bring an older index up to date.
        self.sync_index()?;
        // After an error, the next start may open either manifest, so neither may change any more.
        let switched = Manifest::switch(&*self.directory).map_err(failed_sync);
        self.guard.stop_writes_on_error(switched)?;
        writer.manifest = Some(next);
        writer.wants_checkpoint = false;
        self.note_index_size(writer);
        Ok(())
    }
}

/// Adds a commit to the manifest that is being written.
pub(super) fn keep_up(writer: &mut WriterState, batch: &Batch) {
    if let Some(checkpoint) = &mut writer.checkpoint
        && let Err(error) = checkpoint.manifest.append(batch, None)
    {
        tracing::warn!("cannot write the next manifest yet: {error}");
        writer.checkpoint = None;
    }
}
