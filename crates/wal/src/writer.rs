//! The writer of the log: takes a batch of requests, writes it to disk, syncs, and then calls the
//! callbacks.
//!
//! No callback reports success before the sync of its records has returned. Every step can be
//! repeated: if the disk is full, the batch is kept, and the next step writes the same bytes at the
//! same offset. After any other error, the log accepts no more writes.
//!
//! The log does not use `O_DIRECT` or `O_DSYNC`, which are not measurably faster on a disk without
//! FUA (`crates/wal/examples/floor.rs`).

mod maintenance;
mod sealing;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::disk::Disk;
use crate::error::{LogFailure, WriteError};
use crate::format::{
    HEADER_BLOCK_BYTES, INDEX_OR_SEQUENCE_MAX, LogState, PAGE_BYTES, RECORD_HEADER_BYTES,
    RecordKind, RecordPlacement, SEGMENT_NUMBER_MAX, SegmentHeader, contains_fake_record,
    encode_position, encode_record, encoded_record_bytes, entry_payload_bytes,
    segment_checksum_seed, zeros_end,
};
use crate::options::{Options, SyncObserver};
use crate::recovery::LogEnd;
use crate::segment::{Segment, SparePool};
use crate::state::{Batch, SharedState, WrittenEntry};
use crate::types::{Location, Position, Record};
use crate::watermark::WatermarkWriter;

/// Size of an encoded position: a term and an index.
const POSITION_BYTES: u32 = 16;
/// Size of a durability mark: a record without a payload, which proves that the records before it
/// were synced.
const DURABILITY_MARK_BYTES: u32 = RECORD_HEADER_BYTES;
/// Size of a write. A batch may need several writes before its sync.
const WRITE_BYTES: usize = 4 << 20;
/// The vote is written again after this many bytes. When a damaged log is salvaged, an intact
/// repetition after the damage shows that the latest vote has not been lost.
const REPEAT_VOTE_BYTES: u32 = 64 << 10;
/// Interval between warnings about a full disk.
const STALL_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// Why a log accepts no more records: see [`INDEX_OR_SEQUENCE_MAX`] and [`SEGMENT_NUMBER_MAX`].
pub(crate) const NUMBERS_EXHAUSTED_MESSAGE: &str =
    "the log has run out of segment or record numbers";

/// The result of one step of the writer, as returned by [`Wal::drive`](crate::Wal::drive).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driven {
    /// There was nothing to write.
    Idle,
    /// A batch became durable and its callbacks were called.
    Worked,
    /// The disk is full. The next step retries the batch.
    Full,
    /// The log has failed, and waiting callers have been notified.
    Failed,
}

/// The writer's view of the log: what has been written, and how much of it is durable.
pub(crate) struct Writer {
    disk: Arc<dyn Disk>,
    segment_bytes: u32,
    batch_bytes: usize,
    log_id: u64,
    disk_full_retry_delay: Duration,
    on_sync: Option<SyncObserver>,
    /// Oldest first; the last one is active.
    segments: VecDeque<Segment>,
    end: LogEnd,
    /// Offset up to which zeros have been written ahead of the records in the active segment.
    zeroed_end: u32,
    /// Offset in the active segment at which the vote was written last.
    last_vote_offset: u32,
    /// State of the log after the last encoded record.
    state: LogState,
    /// Files that are prepared to become the next segments.
    spares: SparePool,
    /// When to try again to allocate a spare, after the disk was too full for one.
    spare_retry_at: Option<Instant>,
    /// Index up to which the log is durably purged.
    purged_index: Option<u64>,
    /// Minimum time between the removals of two purged segments.
    removal_pause: Duration,
    last_removal_at: Option<Instant>,
    /// Encoded records, which are written at `end.write_offset`.
    buffer: Vec<u8>,
    /// A batch that could not be written, and is still to be retried or reported as failed.
    pending_batch: Option<BatchProgress>,
    syncs: u64,
    last_sync: Duration,
    stall_warned_at: Option<Instant>,
    /// Updates the watermark, a separate file that records how far the log is durable. `None` if
    /// the log has no such file.
    pub(crate) watermark: Option<WatermarkWriter>,
}

/// Progress of a batch.
struct BatchProgress {
    batch: Batch,
    /// Number of records already encoded.
    encoded_count: usize,
    /// The entries among them.
    entries: Vec<WrittenEntry>,
}

impl Writer {
    /// Continues where recovery ended.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        options: &Options,
        segments: VecDeque<Segment>,
        end: LogEnd,
        state: LogState,
    ) -> Writer {
        assert!(
            !segments.is_empty(),
            "recovery creates a segment if there is none"
        );

        Writer {
            disk,
            segment_bytes: options.segment_bytes_u32(),
            batch_bytes: options.batch_bytes,
            log_id: options.log_id,
            disk_full_retry_delay: options.full_retry,
            on_sync: options.on_sync.clone(),
            segments,
            end,
            zeroed_end: 0,
            last_vote_offset: 0,
            purged_index: state.purged.map(|position| position.index),
            state,
            spares: SparePool::new(options.segment_bytes_u32()),
            spare_retry_at: None,
            removal_pause: options.removal_pause(),
            last_removal_at: None,
            buffer: Vec::new(),
            pending_batch: None,
            syncs: 0,
            last_sync: Duration::ZERO,
            stall_warned_at: None,
            watermark: None,
        }
    }

    fn active_segment(&self) -> &Segment {
        &self.segments[self.segments.len() - 1]
    }

    /// Writes one batch if there is one. `is_draining` is set while the log is being closed. A
    /// queued `Record::Committed`, for which no caller waits, is then written even on its own.
    pub(crate) fn step(&mut self, shared: &Mutex<SharedState>, is_draining: bool) -> Driven {
        if shared.lock().failure().is_some() {
            return self.fail_pending_requests(shared);
        }

        let Some(mut progress) = self
            .pending_batch
            .take()
            .or_else(|| self.take_batch(shared, is_draining))
        else {
            self.write_watermark_if_due();
            return match self.remove_purged_segments(shared) {
                Ok(()) => Driven::Idle,
                Err(error) => self.fail(shared, &error),
            };
        };

        match self.write_batch(&mut progress) {
            Ok(()) => self.complete_batch(shared, progress),
            Err(WriteError::Full(error)) => {
                self.pending_batch = Some(progress);
                self.report_stall(shared, &error);
                match self.reclaim_space(shared) {
                    Ok(()) => Driven::Full,
                    Err(error) => self.fail(shared, &error),
                }
            }
            Err(WriteError::Fatal(error)) => {
                self.pending_batch = Some(progress);
                self.fail(shared, &error)
            }
        }
    }

    /// Takes the next batch from the queue, and repeats the vote in it if that is due.
    fn take_batch(&self, shared: &Mutex<SharedState>, is_draining: bool) -> Option<BatchProgress> {
        let mut batch = shared.lock().take_batch(self.batch_bytes, is_draining)?;
        let is_vote_due = self.end.write_offset > self.last_vote_offset + REPEAT_VOTE_BYTES;
        if is_vote_due
            && !batch.records.is_empty()
            && let Some(vote) = &self.state.vote
        {
            batch.records.insert(0, Record::Vote(vote.clone()));
        }

        Some(BatchProgress {
            batch,
            encoded_count: 0,
            entries: Vec::new(),
        })
    }

    /// Writes the whole batch and syncs it. Can be called again after `Full`.
    fn write_batch(&mut self, progress: &mut BatchProgress) -> Result<(), WriteError> {
        while let Some(record) = progress.batch.records.get(progress.encoded_count) {
            let needed_bytes = self.buffer.len() as u32 + record_bytes(record);
            if needed_bytes > self.active_segment().bytes - self.end.write_offset {
                self.flush()?;
                self.rotate_segment(record_bytes(record))?;
            }

            let location = self.buffer_record(record);
            if let Record::Entry { ticket, entry } = record {
                progress.entries.push(WrittenEntry {
                    index: entry.position.index,
                    // Distinguishes the entry from one with the same index after a truncation.
                    ticket: *ticket,
                    location,
                });
            }
            progress.encoded_count += 1;

            if self.buffer.len() >= WRITE_BYTES {
                self.flush()?;
            }
        }

        self.flush()?;
        test_only_bug!("ack-before-sync" => return Ok(()));
        test_only_bug!("vote-not-synced" if crate::planted::are_votes(&progress.batch.records) => return Ok(()));
        // Requests that change nothing have no records, and need no sync.
        if progress.encoded_count > 0 {
            self.sync()?;
        }
        Ok(())
    }

    /// Adds a record to the buffer and to the writer's view of the log.
    fn buffer_record(&mut self, record: &Record) -> Location {
        let segment = self.active_segment().number;
        let offset = self.end.write_offset + self.buffer.len() as u32;
        let placement = RecordPlacement {
            seed: segment_checksum_seed(self.log_id, segment),
            offset,
            durable: self.end.durable_offset,
            sequence: self.state.next_sequence,
        };

        let mut payload_bytes = 0;
        let buffer = &mut self.buffer;
        match record {
            Record::Entry { entry, .. } => {
                encode_record(
                    buffer,
                    placement,
                    RecordKind::Entry,
                    &[&encode_position(entry.position), &entry.payload],
                );
                payload_bytes = entry.payload.len() as u32;
                self.state.last = Some(entry.position);

                let active_index = self.segments.len() - 1;
                let active = &mut self.segments[active_index];
                active.max_index = active.max_index.max(Some(entry.position.index));
                // Clients choose the payload, so a part of it may look like the start of a record.
                active.has_fake_record |= contains_fake_record(&entry.payload);
            }
            Record::Vote(vote) => {
                encode_record(buffer, placement, RecordKind::Vote, &[vote]);
                self.state.vote = Some(vote.clone());
                self.last_vote_offset = offset;
            }
            Record::Committed(committed) => {
                encode_record(buffer, placement, RecordKind::Committed, &[committed]);
                self.state.committed = Some(committed.clone());
            }
            Record::Truncate(last) => {
                let payload = last.map(encode_position);
                encode_record(
                    buffer,
                    placement,
                    RecordKind::Truncate,
                    &[payload.as_ref().map_or(&[], |bytes| &bytes[..])],
                );
                self.state.last = *last;
            }
            Record::Purge(upto) => {
                encode_record(
                    buffer,
                    placement,
                    RecordKind::Purge,
                    &[&encode_position(*upto)],
                );
                self.apply_purge(*upto);
            }
        }

        self.state.next_sequence += 1;
        self.end.has_durability_mark = false;
        Location {
            segment,
            offset,
            payload_bytes,
        }
    }

    fn apply_purge(&mut self, upto: Position) {
        self.state.purged = Some(upto);
        if self.state.last.is_none_or(|last| last.index <= upto.index) {
            self.state.last = Some(upto);
        }
    }

    /// Writes the buffer. After an error the buffer is kept, to be written at the same offset.
    fn flush(&mut self) -> Result<(), WriteError> {
        if self.buffer.is_empty() {
            return Ok(());
        }

        let records_bytes = self.buffer.len();
        let end = self.end.write_offset + records_bytes as u32;
        let result = if self.active_segment().is_recycled {
            self.write_with_zeros(end)
        } else {
            let file = &self.active_segment().file;
            file.write_all_at(&self.buffer, u64::from(self.end.write_offset))
        };
        // Remove any zeros that `write_with_zeros` has added, so that a retry sees only records.
        self.buffer.truncate(records_bytes);
        result.map_err(WriteError::from_write)?;

        self.end.write_offset = end;
        self.buffer.clear();
        self.buffer.shrink_to(WRITE_BYTES);
        Ok(())
    }

    /// Writes the buffer, whose records end at `end`, to a recycled segment. Such a segment reuses
    /// the file of a purged one, and still holds its old records.
    ///
    /// The records are followed by zeros up to a page boundary, with room for a durability mark.
    /// The zeros show recovery that the write was not torn. They also avoid a write of a partial
    /// page, for which the kernel would first read the page from the disk.
    fn write_with_zeros(&mut self, end: u32) -> std::io::Result<()> {
        let start = self.end.write_offset;
        let padded_end = zeros_end(end + DURABILITY_MARK_BYTES).min(self.active_segment().bytes);
        if padded_end > self.zeroed_end {
            self.buffer.resize((padded_end - start) as usize, 0);
        }

        // The last page is written separately, because the next batch changes it again. The kernel
        // may cache a larger write as one unit, and would then write all of it back again.
        let last_page_start = end - end % PAGE_BYTES;
        let spans_several_pages = last_page_start >= start + PAGE_BYTES;
        let split_offset = if spans_several_pages {
            last_page_start
        } else {
            start
        };
        let (head, tail) = self.buffer.split_at((split_offset - start) as usize);
        for (part, offset) in [(head, start), (tail, split_offset)] {
            if !part.is_empty() {
                self.active_segment()
                    .file
                    .write_all_at(part, u64::from(offset))?;
            }
        }

        self.zeroed_end = padded_end;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), WriteError> {
        assert!(self.buffer.is_empty(), "a sync covers everything encoded");
        if self.end.durable_offset == self.end.write_offset {
            return Ok(());
        }

        let started = Instant::now();
        self.active_segment()
            .file
            .sync_data()
            .map_err(WriteError::from_sync)?;

        self.last_sync = started.elapsed();
        self.syncs += 1;
        self.end.durable_offset = self.end.write_offset;
        if let Some(observe) = &self.on_sync {
            observe(self.last_sync);
        }
        Ok(())
    }

    /// Ends the active segment and starts the next one, which has room for a record of this size.
    fn rotate_segment(&mut self, record_bytes: u32) -> Result<(), WriteError> {
        self.sync()?;
        if self.active_segment().number >= SEGMENT_NUMBER_MAX
            || self.state.next_sequence > INDEX_OR_SEQUENCE_MAX
        {
            return Err(WriteError::Fatal(std::io::Error::other(
                NUMBERS_EXHAUSTED_MESSAGE,
            )));
        }

        let needed_bytes = (HEADER_BLOCK_BYTES + record_bytes).next_multiple_of(HEADER_BLOCK_BYTES);
        let header = SegmentHeader {
            log_id: self.log_id,
            segment: self.active_segment().number + 1,
            segment_bytes: self.segment_bytes.max(needed_bytes),
            previous_end: self.end.write_offset,
            state: self.state.clone(),
            is_recycled: false,
        };
        let segment = self.spares.create_segment(self.disk.as_ref(), header)?;
        self.segments.push_back(segment);

        self.end = LogEnd {
            write_offset: HEADER_BLOCK_BYTES,
            durable_offset: HEADER_BLOCK_BYTES,
            has_durability_mark: false,
        };
        self.zeroed_end = 0;
        self.last_vote_offset = 0;
        Ok(())
    }

    /// Completes a batch that has become durable: notifies its callers in order, and then runs the
    /// maintenance.
    fn complete_batch(&mut self, shared: &Mutex<SharedState>, progress: BatchProgress) -> Driven {
        self.stall_warned_at = None;
        self.purged_index = self.state.purged.map(|position| position.index);

        {
            let mut state = shared.lock();
            // Let readers find the segments that were started during this batch.
            for segment in self.segments.iter().rev() {
                if state.files.contains_key(&segment.number) {
                    break;
                }
                state
                    .files
                    .insert(segment.number, Arc::clone(&segment.file));
            }

            state.mark_durable(&progress.entries, progress.batch.bytes);
            state.stalled_since = None;
            state.counters.batches += 1;
            state.counters.appended_entries += progress.entries.len() as u64;
            self.update_counters(&mut state.counters);
        }

        self.advance_watermark(&progress.batch.records);
        for callback in progress.batch.callbacks {
            callback(Ok(()));
        }

        match self.run_maintenance(shared, progress.batch.bytes) {
            Ok(()) => Driven::Worked,
            Err(error) => self.fail(shared, &error),
        }
    }

    fn update_counters(&self, counters: &mut crate::state::Counters) {
        counters.segments = self.segments.len();
        // Sealed segments are always the oldest ones.
        counters.has_sealed_segments = self.segments[0].is_sealed;
        counters.disk_bytes = self
            .segments
            .iter()
            .map(|segment| u64::from(segment.bytes))
            .sum();
        counters.syncs = self.syncs;
        counters.last_sync = self.last_sync;
    }

    fn report_stall(&mut self, shared: &Mutex<SharedState>, error: &std::io::Error) {
        let now = Instant::now();
        {
            let mut state = shared.lock();
            state.stalled_since.get_or_insert(now);
            state.counters.lacks_space_for_next_segment = true;
        }

        if self
            .stall_warned_at
            .is_none_or(|at| now - at >= STALL_WARNING_INTERVAL)
        {
            self.stall_warned_at = Some(now);
            tracing::warn!(%error, "the disk is full: the log is waiting for space, and no write is acknowledged");
        }
    }

    /// Ends the log after a permanent error: nothing is retried, and all callers are notified.
    pub(crate) fn fail(&mut self, shared: &Mutex<SharedState>, error: &std::io::Error) -> Driven {
        tracing::error!(%error, "the log failed and no longer accepts writes");
        shared.lock().fail(LogFailure::new(error));
        self.fail_pending_requests(shared)
    }

    /// Notifies all waiting callers that the log has failed, oldest request first.
    pub(crate) fn fail_pending_requests(&mut self, shared: &Mutex<SharedState>) -> Driven {
        let batch = self
            .pending_batch
            .take()
            .map(|progress| progress.batch)
            .unwrap_or_default();
        let mut callbacks = batch.callbacks;
        let failure = {
            let mut state = shared.lock();
            state.discard_batch(batch.bytes);
            callbacks.extend(state.drain_callbacks());
            state.failure().cloned()
        };

        let failure = failure.unwrap_or_else(|| {
            LogFailure::from_message(std::io::ErrorKind::NotConnected, "closed")
        });
        for callback in callbacks {
            callback(Err(failure.to_io_error()));
        }
        Driven::Failed
    }
}

fn record_bytes(record: &Record) -> u32 {
    encoded_record_bytes(match record {
        Record::Entry { entry, .. } => entry_payload_bytes(entry.payload.len()),
        Record::Vote(bytes) | Record::Committed(bytes) => bytes.len() as u32,
        Record::Truncate(None) => 0,
        Record::Truncate(Some(_)) | Record::Purge(_) => POSITION_BYTES,
    })
}
