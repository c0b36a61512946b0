//! Work that the writer does after a batch.
//!
//! It keeps spare files ready to become segments, either by recycling purged segments or by
//! allocating new files, and fills new space with zeros. It also records that the batch is durable,
//! both with a durability mark in the log and in a separate file, the watermark.

use std::time::Instant;

use parking_lot::Mutex;

use super::{DURABILITY_MARK_BYTES, Writer};
use crate::error::WriteError;
use crate::format::{
    HEADER_BLOCK_BYTES, RecordKind, RecordPlacement, encode_record, segment_checksum_seed,
};
use crate::recovery::is_oldest_segment_purged;
use crate::state::SharedState;
use crate::types::Record;
use crate::watermark::{Watermark, WatermarkWriter};

/// How much of a segment is filled with zeros at once. The next sync has to wait for this write, so
/// it must be small.
const ZERO_FILL_BYTES: u32 = 256 << 10;
/// No zeros follow a batch of this size. Each such batch would need new ones, so its sync would
/// wait for the journal anyway.
const LARGE_BATCH_BYTES: usize = ZERO_FILL_BYTES as usize / 2;

impl Writer {
    /// Runs the maintenance after a batch. The durability mark is skipped if requests are waiting,
    /// because the records of the next batch prove the same.
    pub(super) fn run_maintenance(
        &mut self,
        shared: &Mutex<SharedState>,
        batch_bytes: usize,
    ) -> std::io::Result<()> {
        self.remove_purged_segments(shared)?;
        self.allocate_ahead(shared)?;
        if batch_bytes < LARGE_BATCH_BYTES {
            self.zero_fill_ahead();
        }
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
        self.remove_purged_segments(shared)
    }

    /// Recycles or deletes segments whose entries are all purged, with a pause between them: the
    /// file system needs milliseconds for each, and a batch that arrives meanwhile has to wait.
    pub(super) fn remove_purged_segments(
        &mut self,
        shared: &Mutex<SharedState>,
    ) -> std::io::Result<()> {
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
        let watermark_due_at = self.watermark.as_ref().and_then(WatermarkWriter::due_at);
        self.removal_due_at()
            .into_iter()
            .chain(watermark_due_at)
            .min()
    }

    /// Moves the watermark past `records`, which have become durable. If they include a vote, the
    /// file is written at once: a member that lost its vote unnoticed could vote twice in a term.
    pub(super) fn advance_watermark(&mut self, records: &[Record]) {
        let watermark = Watermark {
            segment: self.active_segment().number,
            offset: self.end.durable_offset,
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
        let is_half_full = self.end.write_offset >= self.active_segment().bytes / 2;
        if is_half_full && self.spares.is_empty() {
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
                    let was_reported = std::mem::replace(
                        &mut shared.lock().counters.lacks_space_for_next_segment,
                        true,
                    );
                    if !was_reported {
                        tracing::warn!(%error, "no space for the next segment of the log");
                    }
                    return Ok(());
                }
                Err(WriteError::Fatal(error)) => return Err(error),
            }
        }

        self.spare_retry_at = None;
        shared.lock().counters.lacks_space_for_next_segment = false;
        Ok(())
    }

    /// Writes zeros ahead of the records in a newly allocated segment. A sync of blocks that were
    /// never written would otherwise have to wait for the file system's journal. Errors are
    /// ignored: a write to the same part would report them.
    fn zero_fill_ahead(&mut self) {
        let segment_bytes = self.active_segment().bytes;
        let start = self.zeroed_end.max(self.end.write_offset);
        let zeroed_bytes_ahead = start - self.end.write_offset;
        let needs_more_zeros = start < segment_bytes && zeroed_bytes_ahead < ZERO_FILL_BYTES / 2;
        if needs_more_zeros && !self.active_segment().is_recycled {
            self.zeroed_end = start.saturating_add(ZERO_FILL_BYTES).min(segment_bytes);
            let range = u64::from(start)..u64::from(self.zeroed_end);
            if let Err(error) = self.active_segment().file.clear(range) {
                tracing::debug!(%error, "cannot clear the next part of the log's segment");
            }
        }
    }

    /// Writes a durability mark after the last batch: a record that proves that the batch is
    /// durable. It is not synced. If a crash loses it, only the proof is lost.
    pub(crate) fn write_durability_mark(&mut self) -> std::io::Result<()> {
        let free_bytes = self.active_segment().bytes - self.end.write_offset;
        let is_segment_empty = self.end.write_offset == HEADER_BLOCK_BYTES;
        let is_mark_needed = !self.end.has_durability_mark && !is_segment_empty;
        let has_unsynced_records = self.end.durable_offset < self.end.write_offset;
        if !is_mark_needed || has_unsynced_records || free_bytes < DURABILITY_MARK_BYTES {
            return Ok(());
        }

        let placement = RecordPlacement {
            seed: segment_checksum_seed(self.log_id, self.active_segment().number),
            offset: self.end.write_offset,
            durable: self.end.durable_offset,
            sequence: self.state.next_sequence,
        };
        let mut record = Vec::with_capacity(DURABILITY_MARK_BYTES as usize);
        encode_record(&mut record, placement, RecordKind::Durable, &[]);

        match self
            .active_segment()
            .file
            .write_all_at(&record, u64::from(self.end.write_offset))
            .map_err(WriteError::from_write)
        {
            Ok(()) => {
                self.end.write_offset += record.len() as u32;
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
    /// recycled spares, because after a downgrade an earlier release would not delete them.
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
