//! Copies the index into a new sled database, if it is only in memory or its files have become too
//! large. sled reuses free space, but hardly ever returns it to the file system.
//!
//! The index maps keys to values or their locations in the value files.

use std::{ops::Bound, sync::Arc};

use bytes::Bytes;

use super::{
    EngineError, ValueLog, borrow_bound,
    writer_state::{RebuildProgress, WriterState},
};
use crate::engine::{Batch, Engine, guard::to_sync_error};

impl ValueLog {
    /// Begins a rebuild if one is due, copies the next entries, or finishes it. Returns false if
    /// there is nothing to do.
    pub(super) fn rebuild_step(&self, writer: &mut WriterState) -> Result<bool, EngineError> {
        match writer.rebuild.take() {
            None if !writer.needs_rebuild && !self.is_index_too_large(writer) => return Ok(false),
            None => self.begin_rebuild(writer)?,
            Some(RebuildProgress {
                index,
                cursor: Some(from),
            }) => {
                let cursor = self.copy_entries(&*index, &from)?;
                writer.rebuild = Some(RebuildProgress { index, cursor });
            }
            Some(RebuildProgress {
                index,
                cursor: None,
            }) => self.finish_rebuild(writer, index)?,
        }
        Ok(true)
    }

    /// Makes a completely copied index the live one.
    fn finish_rebuild(
        &self,
        writer: &mut WriterState,
        index: Arc<dyn Engine>,
    ) -> Result<(), EngineError> {
        index.sync()?;
        // Read the size now, because nothing may fail between the switch below and the use of the
        // new index.
        let disk_bytes = index.size()?.disk_bytes;

        // After an error, the next start may open either index, so neither may change any more.
        // `to_sync_error` turns a full disk into an error that requires reopening the engine.
        let switched = self.index_dirs.switch().map_err(to_sync_error);
        self.guard.stop_writes_on_error(switched)?;

        writer.sled_disk_bytes_after_rebuild = disk_bytes;
        writer.sled_disk_bytes = disk_bytes;
        writer.needs_rebuild = false;
        self.update_index_size(writer);

        // Closing the old index deletes its files, for which readers should not wait.
        let old = std::mem::replace(&mut *self.index.write(), index);
        drop(old);
        self.index_dirs.remove_unused()
    }

    pub(super) fn begin_rebuild(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        // Require space for the whole index, estimated at twice the size of its entries. Otherwise,
        // on a nearly full disk, an index would be created and abandoned with every attempt.
        self.index_dirs.check_space(2 * writer.index_entry_bytes)?;
        writer.rebuild = Some(RebuildProgress {
            index: self.index_dirs.create()?,
            cursor: Some(Bound::Unbounded),
        });
        Ok(())
    }

    /// Whether a rebuild would free space. Even a healthy sled takes up to five times the size of
    /// its entries. The files must also have doubled since the last rebuild.
    fn is_index_too_large(&self, writer: &WriterState) -> bool {
        writer.sled_disk_bytes > self.options.index_allowance_bytes + 5 * writer.index_entry_bytes
            && writer.sled_disk_bytes / 2 > writer.sled_disk_bytes_after_rebuild
    }

    /// Copies a slice of the live index. Returns where to continue; `None` at its end.
    fn copy_entries(
        &self,
        new_index: &dyn Engine,
        from: &Bound<Bytes>,
    ) -> Result<Option<Bound<Bytes>>, EngineError> {
        let limit = self.options.entries_per_slice;
        let mut batch = Batch::default();
        let mut last_key = None;
        let pairs: Vec<_> = self.with_index(|index| {
            index
                .scan((borrow_bound(from), Bound::Unbounded))
                .take(limit)
                .collect()
        })?;

        for (key, value) in pairs {
            last_key = Some(key.clone());
            batch.put(key, value);
        }
        new_index.batch(&batch)?;

        if batch.len() < limit {
            return Ok(None);
        }
        Ok(last_key.map(Bound::Excluded))
    }

    /// Applies a batch of the live index to the one that is being built.
    pub(super) fn mirror_to_new_index(&self, writer: &mut WriterState, batch: &Batch) {
        let Some(rebuilding) = &writer.rebuild else {
            return;
        };
        if let Err(error) = self.write_to_index(&*rebuilding.index, batch) {
            tracing::warn!("cannot rebuild the index yet: {error}");
            // Writes continue, but an I/O error is shown in the node's status.
            self.record_recovered_error(error);
            writer.rebuild = None;
        }
    }
}
