//! Work that the writer does after a batch: recycles purged segments, allocates and clears space
//! ahead, and writes the mark and the watermark that prove the batch durable.

use std::time::Instant;

use parking_lot::Mutex;

use super::Writer;
use crate::error::WriteError;
use crate::format::{HEADER_BLOCK_BYTES, Kind, Placement, encode, encoded_bytes, segment_seed};
use crate::recovery::is_oldest_purged;
use crate::state::State;
use crate::types::Record;
use crate::watermark::{Keeper, Watermark};

/// How much of a segment is cleared at once. The next sync has to wait for this write, so it must
/// be small.
const CLEAR_BYTES: u32 = 256 << 10;

impl Writer {
    /// Runs the upkeep after a batch. The mark is skipped if requests are waiting.
    pub(super) fn tidy(&mut self, shared: &Mutex<State>) -> std::io::Result<()> {
        self.remove_purged(shared)?;
        self.allocate_ahead(shared)?;
        self.clear_ahead();
        self.write_watermark_if_due();
        if shared.lock().has_work() {
            return Ok(());
        }
        self.mark()
    }

    /// Frees what it can of a full disk. The spares did not help, as on a copy-on-write file
    /// system, so their space is freed. A purged segment needs no pause now: it becomes the next
    /// spare, or is deleted the next time.
    pub(super) fn make_room(&mut self, shared: &Mutex<State>) -> std::io::Result<()> {
        self.spares.release(self.disk.as_ref())?;
        self.removed_at = None;
        self.remove_purged(shared)
    }

    /// Recycles or deletes segments whose entries are all purged, with a pause between them: the
    /// file system needs milliseconds for each, and a batch that arrives meanwhile has to wait.
    pub(super) fn remove_purged(&mut self, shared: &Mutex<State>) -> std::io::Result<()> {
        while self.removal_due().is_some_and(|at| at <= Instant::now()) {
            let oldest = &self.segments[0];
            // From here on, no new reader gets the file.
            shared.lock().files.remove(&oldest.number);
            self.spares.recycle(self.disk.as_ref(), oldest)?;
            self.segments.pop_front();
            self.removed_at = Some(Instant::now());
            self.publish(&mut shared.lock().counters);
        }
        Ok(())
    }

    /// When there is something to do without a request.
    pub(crate) fn upkeep_due(&self) -> Option<Instant> {
        let watermark = self.watermark.as_ref().and_then(Keeper::due);
        self.removal_due().into_iter().chain(watermark).min()
    }

    /// Called once `records` are durable. A lost vote harms other members too, so the watermark
    /// covers it before it is acknowledged.
    pub(super) fn advance_watermark(&mut self, records: &[Record]) {
        let watermark = Watermark {
            segment: self.active().number,
            offset: self.end.durable,
        };
        let Some(keeper) = self.watermark.as_mut().filter(|_| !records.is_empty()) else {
            return;
        };
        keeper.advance(watermark);
        if records
            .iter()
            .any(|record| matches!(record, Record::Vote(_)))
        {
            keeper.write(self.disk.as_ref());
        }
    }

    pub(super) fn write_watermark_if_due(&mut self) {
        if let Some(keeper) = &mut self.watermark
            && keeper.due().is_some_and(|at| at <= Instant::now())
        {
            keeper.write(self.disk.as_ref());
        }
    }

    /// When the next purged segment can be removed, if there is one.
    fn removal_due(&self) -> Option<Instant> {
        let due = || {
            self.removed_at
                .map_or_else(Instant::now, |at| at + self.removal_pause)
        };
        is_oldest_purged(&self.segments, self.purged).then(due)
    }

    /// Allocates the next segment once the active one is half full, so that a full disk is noticed
    /// here and not in the middle of a batch.
    fn allocate_ahead(&mut self, shared: &Mutex<State>) -> std::io::Result<()> {
        let early = self.end.written < self.active().bytes / 2;
        if !early && self.spares.is_empty() {
            if self.spare_retry_at.is_some_and(|at| Instant::now() < at) {
                return Ok(());
            }
            match self.spares.provide(self.disk.as_ref(), self.segment_bytes) {
                Ok(()) => {}
                Err(WriteError::Full(error)) => {
                    self.spare_retry_at = Some(Instant::now() + self.full_retry);
                    let known = std::mem::replace(&mut shared.lock().counters.no_room_ahead, true);
                    if !known {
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

    /// Clears the next part of a new segment once the previous one is half used. Errors are
    /// ignored: a write to the same part would report them.
    fn clear_ahead(&mut self) {
        let written = self.end.written;
        let bytes = self.active().bytes;
        let from = self.cleared.max(written);
        if !self.active().is_recycled && from < bytes && from - written < CLEAR_BYTES / 2 {
            self.cleared = from.saturating_add(CLEAR_BYTES).min(bytes);
            let range = u64::from(from)..u64::from(self.cleared);
            if let Err(error) = self.active().file.clear(range) {
                tracing::debug!(%error, "cannot clear the next part of the log's segment");
            }
        }
    }

    /// Writes a durability mark after the last batch: a record that proves that the batch is
    /// durable. It is not synced. If a crash loses it, only the proof is lost.
    pub(crate) fn mark(&mut self) -> std::io::Result<()> {
        let room = self.active().bytes - self.end.written;
        let nothing_to_prove = self.end.marked || self.end.written == HEADER_BLOCK_BYTES;
        if nothing_to_prove || self.end.durable < self.end.written || room < encoded_bytes(0) {
            return Ok(());
        }
        let placement = Placement {
            seed: segment_seed(self.log_id, self.active().number),
            offset: self.end.written,
            durable: self.end.durable,
            sequence: self.state.next_sequence,
        };
        let mut record = Vec::with_capacity(encoded_bytes(0) as usize);
        encode(&mut record, placement, Kind::Durable, &[]);
        match self
            .active()
            .file
            .write_all_at(&record, u64::from(self.end.written))
            .map_err(WriteError::of_write)
        {
            Ok(()) => {
                self.end.written += record.len() as u32;
                self.end.marked = true;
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
    pub(crate) fn seal(&mut self) -> std::io::Result<()> {
        if let Some(keeper) = &mut self.watermark {
            keeper.write(self.disk.as_ref());
        }
        self.mark()?;
        self.sync().map_err(|error| match error {
            WriteError::Full(error) | WriteError::Fatal(error) => error,
        })?;
        self.spares.release(self.disk.as_ref())
    }
}
