//! Work that the writer does after a batch: recycles purged segments, allocates and clears space
//! ahead, and writes the mark and the watermark that prove the batch durable.
//!
//! The watermark is a separate file that says how far the log is durable. Spares are files that are
//! kept ready to become segments.

use std::time::Instant;

use parking_lot::Mutex;

use super::Writer;
use crate::error::WriteError;
use crate::format::{
    HEADER_BLOCK_BYTES, RecordKind, RecordPlacement, encode_record, encoded_bytes,
    segment_checksum_seed,
};
use crate::recovery::is_oldest_segment_purged;
use crate::state::SharedState;
use crate::types::Record;
use crate::watermark::{Watermark, WatermarkWriter};

/// How much of a segment is cleared at once. The next sync has to wait for this write, so it must
/// be small.
const CLEAR_BYTES: u32 = 256 << 10;

impl Writer {
    /// Runs the maintenance after a batch. The durability mark is skipped if requests are waiting,
    /// because the records of the next batch prove the same.
    pub(super) fn run_maintenance(&mut self, shared: &Mutex<SharedState>) -> std::io::Result<()> {
        self.remove_purged(shared)?;
        self.allocate_ahead(shared)?;
        self.clear_ahead();
        self.write_watermark_if_due();

        if shared.lock().has_work() {
            return Ok(());
        }
        self.write_durability_mark()
    }

    /// Frees space after a write has found the disk full. On a copy-on-write file system, even
    /// overwriting a recycled spare needs free space, so those are deleted. A purged segment is
    /// then removed without the usual pause. If it becomes a spare, the next call deletes it.
    pub(super) fn reclaim_space(&mut self, shared: &Mutex<SharedState>) -> std::io::Result<()> {
        self.spares.remove_recycled(self.disk.as_ref())?;
        self.last_removal_at = None;
        self.remove_purged(shared)
    }

    /// Recycles or deletes segments whose entries are all purged, with a pause between them: the
    /// file system needs milliseconds for each, and a batch that arrives meanwhile has to wait.
    pub(super) fn remove_purged(&mut self, shared: &Mutex<SharedState>) -> std::io::Result<()> {
        while self.removal_due_at().is_some_and(|at| at <= Instant::now()) {
            let oldest = &self.segments[0];
            // From here on, no new reader gets the file.
            shared.lock().files.remove(&oldest.number);
            self.spares.recycle(self.disk.as_ref(), oldest)?;
            self.segments.pop_front();
            self.last_removal_at = Some(Instant::now());
            self.update_counters(&mut shared.lock().counters);
        }
        Ok(())
    }

    /// When there is something to do without a request.
    pub(crate) fn maintenance_due_at(&self) -> Option<Instant> {
        let watermark = self.watermark.as_ref().and_then(WatermarkWriter::due_at);
        self.removal_due_at().into_iter().chain(watermark).min()
    }

    /// Called once `records` are durable. A lost vote harms other members too, so the watermark
    /// covers it before it is acknowledged.
    pub(super) fn advance_watermark(&mut self, records: &[Record]) {
        let watermark = Watermark {
            segment: self.active_segment().number,
            offset: self.end.durable,
        };
        if records.is_empty() {
            return;
        }
        let Some(watermark_writer) = &mut self.watermark else {
            return;
        };

        watermark_writer.advance(watermark);
        if records
            .iter()
            .any(|record| matches!(record, Record::Vote(_)))
        {
            watermark_writer.write(self.disk.as_ref());
        }
    }

    pub(super) fn write_watermark_if_due(&mut self) {
        if let Some(watermark_writer) = &mut self.watermark
            && watermark_writer
                .due_at()
                .is_some_and(|at| at <= Instant::now())
        {
            watermark_writer.write(self.disk.as_ref());
        }
    }

    /// When the next purged segment can be removed, if there is one.
    fn removal_due_at(&self) -> Option<Instant> {
        if !is_oldest_segment_purged(&self.segments, self.purged_index) {
            return None;
        }

        Some(match self.last_removal_at {
            Some(removed_at) => removed_at + self.removal_pause,
            None => Instant::now(),
        })
    }

    /// Allocates the next segment once the active one is half full, so that a full disk is noticed
    /// here and not in the middle of a batch.
    fn allocate_ahead(&mut self, shared: &Mutex<SharedState>) -> std::io::Result<()> {
        let is_less_than_half_full = self.end.written < self.active_segment().bytes / 2;
        if !is_less_than_half_full && self.spares.is_empty() {
            if self.spare_retry_at.is_some_and(|at| Instant::now() < at) {
                return Ok(());
            }
            match self
                .spares
                .ensure_available(self.disk.as_ref(), self.segment_bytes)
            {
                Ok(()) => {}
                Err(WriteError::Full(error)) => {
                    self.spare_retry_at = Some(Instant::now() + self.disk_full_retry_delay);
                    let was_reported =
                        std::mem::replace(&mut shared.lock().counters.no_room_ahead, true);
                    if !was_reported {
                        tracing::warn!(%error, "no space for the next segment of the log");
                    }
                    return Ok(());
                }
                Err(WriteError::Fatal(error)) => return Err(error),
            }
        }

        self.spare_retry_at = None;
        shared.lock().counters.no_room_ahead = false;
        Ok(())
    }

    /// Writes zeros ahead of the records in a newly allocated segment, once less than half of
    /// `CLEAR_BYTES` is left of them, so that syncs need not wait for the file system's journal.
    /// Errors are ignored: a write to the same part would report them.
    fn clear_ahead(&mut self) {
        let written = self.end.written;
        let bytes = self.active_segment().bytes;
        let from = self.cleared_end.max(written);
        if !self.active_segment().is_recycled && from < bytes && from - written < CLEAR_BYTES / 2 {
            self.cleared_end = from.saturating_add(CLEAR_BYTES).min(bytes);
            let range = u64::from(from)..u64::from(self.cleared_end);
            if let Err(error) = self.active_segment().file.clear(range) {
                tracing::debug!(%error, "cannot clear the next part of the log's segment");
            }
        }
    }

    /// Writes a durability mark after the last batch: a record that proves that the batch is
    /// durable. It is not synced. If a crash loses it, only the proof is lost.
    pub(crate) fn write_durability_mark(&mut self) -> std::io::Result<()> {
        let free_bytes = self.active_segment().bytes - self.end.written;
        let nothing_to_prove =
            self.end.has_durability_mark || self.end.written == HEADER_BLOCK_BYTES;
        // The mark is also skipped if some records are not synced yet, or if it does not fit.
        if nothing_to_prove || self.end.durable < self.end.written || free_bytes < encoded_bytes(0)
        {
            return Ok(());
        }

        let placement = RecordPlacement {
            seed: segment_checksum_seed(self.log_id, self.active_segment().number),
            offset: self.end.written,
            durable: self.end.durable,
            sequence: self.state.next_sequence,
        };
        let mut record = Vec::with_capacity(encoded_bytes(0) as usize);
        encode_record(&mut record, placement, RecordKind::Durable, &[]);

        match self
            .active_segment()
            .file
            .write_all_at(&record, u64::from(self.end.written))
            .map_err(WriteError::from_write)
        {
            Ok(()) => {
                self.end.written += record.len() as u32;
                self.end.has_durability_mark = true;
                self.state.next_sequence += 1;
                Ok(())
            }
            // The next record is at least as long, so it overwrites a partly written mark.
            Err(WriteError::Full(_)) => Ok(()),
            Err(WriteError::Fatal(error)) => Err(error),
        }
    }

    /// Writes a last durability mark and syncs it, when the log is closed. Also deletes the
    /// recycled spares, which an earlier release would leave in place.
    pub(crate) fn close(&mut self) -> std::io::Result<()> {
        if let Some(watermark_writer) = &mut self.watermark {
            watermark_writer.write(self.disk.as_ref());
        }

        self.write_durability_mark()?;
        self.sync().map_err(|error| match error {
            WriteError::Full(error) | WriteError::Fatal(error) => error,
        })?;

        self.spares.remove_recycled(self.disk.as_ref())
    }
}
