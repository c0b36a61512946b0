//! Rebuilds an index that is in memory, or overgrown: sled reuses free space, but hardly ever
//! returns it to the file system.

use std::ops::Bound;

use bytes::Bytes;

use super::{
    EngineError, ValueLog, as_slice,
    writer_state::{Rebuilding, WriterState},
};
use crate::engine::{Batch, Engine, guard::failed_sync};

impl ValueLog {
    /// Does a slice of the work; false if there is nothing to do.
    pub(super) fn rebuild(&self, writer: &mut WriterState) -> Result<bool, EngineError> {
        match writer.rebuilding.take() {
            None if !writer.wants_rebuild && !self.is_overgrown(writer) => return Ok(false),
            None => self.begin_rebuilding(writer)?,
            Some(Rebuilding {
                index,
                next: Some(from),
            }) => {
                let next = self.copy_entries(&*index, &from)?;
                writer.rebuilding = Some(Rebuilding { index, next });
            }
            Some(Rebuilding { index, next: None }) => {
                index.sync()?;
                // Before the switch: nothing may fail between it and the use of the new index.
                let disk_bytes = index.size()?.disk_bytes;
                // After an error, the next start may open either index, so neither may change any
                // more.
                let switched = self.indexes.switch().map_err(failed_sync);
                self.guard.stop_writes_on_error(switched)?;
                writer.index_began_with_bytes = disk_bytes;
                writer.sled_bytes = disk_bytes;
                writer.wants_rebuild = false;
                self.note_index_size(writer);
                // Closing the old index deletes its files, for which readers should not wait.
                let old = std::mem::replace(&mut *self.index.write(), index);
                drop(old);
                self.indexes.remove_unused()?;
            }
        }
        Ok(true)
    }

    pub(super) fn begin_rebuilding(&self, writer: &mut WriterState) -> Result<(), EngineError> {
        // Otherwise, an index would be created and given up again with every attempt.
        self.indexes.check_space(2 * writer.index_bytes)?;
        writer.rebuilding = Some(Rebuilding {
            index: self.indexes.create()?,
            next: Some(Bound::Unbounded),
        });
        Ok(())
    }

    /// sled tolerates up to five times the space that it needs. After a rebuild, the index must
    /// double in size before the next one, which would otherwise free nothing.
    fn is_overgrown(&self, writer: &WriterState) -> bool {
        writer.sled_bytes > self.options.index_bytes + 5 * writer.index_bytes
            && writer.sled_bytes / 2 > writer.index_began_with_bytes
    }

    fn copy_entries(
        &self,
        to: &dyn Engine,
        from: &Bound<Bytes>,
    ) -> Result<Option<Bound<Bytes>>, EngineError> {
        let count = self.options.slice_entries;
        let mut batch = Batch::default();
        let mut last = None;
        let pairs: Vec<_> = self.with_index(|index| {
            index
                .scan((as_slice(from), Bound::Unbounded))
                .take(count)
                .collect()
        })?;
        for (key, value) in pairs {
            last = Some(key.clone());
            batch.put(key, value);
        }
        to.batch(&batch)?;
        Ok(last.filter(|_| batch.len() == count).map(Bound::Excluded))
    }

    /// Applies a batch of the live index to the one that is being built.
    pub(super) fn keep_up(&self, writer: &mut WriterState, batch: &Batch) {
        let Some(rebuilding) = &writer.rebuilding else {
            return;
        };
        if let Err(error) = rebuilding.index.batch(batch) {
            tracing::warn!("cannot rebuild the index yet: {error}");
            self.absorb(error);
            writer.rebuilding = None;
        }
    }
}
