//! Commits pending writes: syncs the value files, then makes one batch durable in the manifest, and
//! writes it to the index.

use super::{EngineError, ValueLog, checkpoint, writer_state::WriterState};
use crate::engine::{Batch, guard::failed_sync};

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
        let manifest = writer
            .manifest
            .as_mut()
            .expect("a commit begins by ensuring it");
        // The manifest already has the batch if the index had no space for it, or was behind at
        // startup.
        if manifest.digest == Some(writer.digest) {
            return Ok(());
        }
        manifest.append(batch, Some(writer.digest))?;
        self.guard
            .stop_writes_on_error(manifest.sync().map_err(failed_sync))
    }
}
