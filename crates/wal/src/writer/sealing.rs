//! Erases entries from the files of the log.
//!
//! A purge alone leaves them in the active segment, in recycled spares, and behind the records of
//! recycled segments. *Sealing* deletes those spares, continues the log in a newly allocated file,
//! and marks all earlier segments, so that they are deleted instead of recycled once they are
//! purged.
//!
//! On disk, this is an ordinary change of segment. The marks are only in memory, so an erasure that
//! a restart interrupts has to begin again.

use std::io;

use parking_lot::Mutex;

use super::Writer;
use crate::error::WriteError;
use crate::state::SharedState;

impl Writer {
    /// Seals all segments, between two batches. Returns the last index that has been written.
    pub(crate) fn seal_segments(&mut self, shared: &Mutex<SharedState>) -> io::Result<Option<u64>> {
        let (request_bytes, queue_bytes_max) = (0, usize::MAX);
        shared
            .lock()
            .check_can_enqueue(request_bytes, queue_bytes_max)?;
        // Only a full disk leaves a batch half written.
        if self.pending_batch.is_some() {
            return Err(io::ErrorKind::StorageFull.into());
        }

        match self.rotate_to_new_file() {
            Ok(()) => {}
            // Unlike a batch, this is not retried: writes continue in the active segment.
            Err(WriteError::Full(error)) => return Err(error),
            Err(WriteError::Fatal(error)) => {
                self.fail(shared, &error);
                return Err(error);
            }
        }

        let last_index = self.state.last.map(|last| last.index);
        for segment in self.segments.iter_mut().rev().skip(1) {
            segment.is_sealed = true;
            // Entries beyond the end were truncated. An idle log would never be purged that far.
            segment.max_index = segment.max_index.min(last_index);
        }
        self.update_counters(&mut shared.lock().counters);
        Ok(last_index)
    }

    /// The new segment's sync of the directory also makes the removal of the spares durable.
    fn rotate_to_new_file(&mut self) -> Result<(), WriteError> {
        self.spares
            .remove_recycled(self.disk.as_ref())
            .map_err(WriteError::Fatal)?;

        let record_bytes = 0;
        self.rotate_segment(record_bytes)
    }
}
