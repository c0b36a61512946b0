//! Options of a log, and what it reports about itself.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::error::OpenError;
use crate::format::{HEADER_BLOCK_BYTES, encoded_record_bytes, entry_payload_bytes};

/// Largest size of a segment in bytes; offsets within a segment have 32 bits.
pub const MAX_SEGMENT_BYTES: u64 = 1 << 30;
/// The header of a segment, and a page of records.
const MIN_SEGMENT_BYTES: u64 = 8 << 10;

/// Called after every sync with the time it took.
pub type SyncObserver = Arc<dyn Fn(Duration) + Send + Sync>;

/// Called after a request has been queued.
pub type RequestObserver = Arc<dyn Fn() + Send + Sync>;

/// Who runs the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drive {
    /// The log's own thread, named `wal`.
    Thread,
    /// The caller, through [`Wal::drive`](crate::Wal::drive). For simulations and tests, which
    /// choose when each step happens.
    Caller,
}

/// Options of a log.
#[derive(Clone)]
pub struct Options {
    /// Part of all checksums and stored in every segment, so that a segment of another node's log
    /// is rejected. Use the node's ID.
    pub log_id: u64,
    /// Size of a segment file in bytes, a multiple of 4096 up to [`MAX_SEGMENT_BYTES`]. A new value
    /// applies to new segments. An entry that does not fit gets a larger one.
    pub segment_bytes: u64,
    /// Whether to create an empty log if there is none. Otherwise opening fails with
    /// [`OpenError::Missing`], and nothing is written.
    pub create: bool,
    /// Payload bytes of recent entries kept in memory. Entries that are not yet on disk are kept
    /// even above this limit.
    pub cache_bytes: usize,
    /// Largest payload of an entry in bytes. Longer ones are rejected.
    pub max_record_bytes: usize,
    /// Limit of the queue in bytes. A request that would exceed it fails with
    /// `ErrorKind::QuotaExceeded`. Callers should watch
    /// [`Wal::queued_bytes`](crate::Wal::queued_bytes) and shed load much earlier.
    pub queue_bytes: usize,
    /// Approximate size of a batch in bytes. A request is never split between two batches.
    pub batch_bytes: usize,
    /// Delay before a write to a full disk is retried.
    pub full_retry: Duration,
    /// Who runs the writer.
    pub drive: Drive,
    /// Called by the writer after each sync; must return quickly.
    pub on_sync: Option<SyncObserver>,
    /// Called when there is something to write; must return quickly.
    pub on_request: Option<RequestObserver>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            log_id: 0,
            segment_bytes: 64 << 20,
            create: true,
            cache_bytes: 8 << 20,
            max_record_bytes: 8 << 20,
            queue_bytes: 128 << 20,
            batch_bytes: 4 << 20,
            full_retry: Duration::from_millis(250),
            drive: Drive::Thread,
            on_sync: None,
            on_request: None,
        }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("log_id", &self.log_id)
            .field("segment_bytes", &self.segment_bytes)
            .field("create", &self.create)
            .field("cache_bytes", &self.cache_bytes)
            .field("max_record_bytes", &self.max_record_bytes)
            .field("queue_bytes", &self.queue_bytes)
            .field("batch_bytes", &self.batch_bytes)
            .field("full_retry", &self.full_retry)
            .field("drive", &self.drive)
            .finish_non_exhaustive()
    }
}

impl Options {
    /// `segment_bytes` in the type of the segment header. `validate` has checked that it fits.
    pub(crate) fn segment_bytes_u32(&self) -> u32 {
        self.segment_bytes as u32
    }

    /// Pause between removals of purged segments, so that batches do not wait behind a series of
    /// them. There is none if the caller runs the writer.
    pub(crate) fn removal_pause(&self) -> Duration {
        match self.drive {
            Drive::Thread => Duration::from_millis(50),
            Drive::Caller => Duration::ZERO,
        }
    }

    /// Rejects invalid options.
    pub(crate) fn validate(&self) -> Result<(), OpenError> {
        let reject = |message: String| Err(OpenError::Options(message));

        let valid_sizes = MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES;
        if !valid_sizes.contains(&self.segment_bytes) || !self.segment_bytes.is_multiple_of(4096) {
            return reject(format!(
                "segment_bytes is {}, must be a multiple of 4096 from {MIN_SEGMENT_BYTES} to {MAX_SEGMENT_BYTES}",
                self.segment_bytes
            ));
        }

        // The bytes that a segment with a single entry needs besides the payload.
        let overhead = HEADER_BLOCK_BYTES + encoded_record_bytes(entry_payload_bytes(0));
        if self.max_record_bytes as u64 > MAX_SEGMENT_BYTES - u64::from(overhead) {
            return reject(format!(
                "an entry of max_record_bytes ({}) does not fit into a segment of {MAX_SEGMENT_BYTES} bytes",
                self.max_record_bytes
            ));
        }

        if self.batch_bytes == 0 {
            return reject("batch_bytes must not be 0".to_string());
        }
        if self.queue_bytes <= self.max_record_bytes {
            return reject(format!(
                "queue_bytes ({}) must exceed max_record_bytes ({})",
                self.queue_bytes, self.max_record_bytes
            ));
        }
        Ok(())
    }
}

/// What was found and repaired when the log was opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovery {
    /// There was no log, so an empty one was created.
    pub created: bool,
    /// Segments read.
    pub segments: usize,
    /// Complete records read, of all kinds.
    pub records: u64,
    /// Entries in the log.
    pub entries: u64,
    /// The incomplete write that was removed from the end.
    pub torn: Option<Torn>,
    /// Segments deleted because a purge had been recorded but not finished.
    pub removed_segments: usize,
    /// How long it took.
    pub duration: Duration,
}

/// An incomplete write that a crash left at the end of the log. It has been overwritten with zeros.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Torn {
    /// File name of the segment.
    pub segment: String,
    /// Byte offset at which it began.
    pub offset: u64,
    /// Its length, from `offset` to the last byte that was not zero. In a recycled segment, this
    /// includes old records from the file's earlier use.
    pub bytes: u64,
}

/// Statistics of a running log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stats {
    /// Segment files, without the spare ones, of which there are up to three.
    pub segments: usize,
    /// Bytes allocated for these files on disk.
    pub disk_bytes: u64,
    /// Entries that can be read.
    pub entries: u64,
    /// Entries made durable since the log was opened.
    pub appended_entries: u64,
    /// Batches made durable since the log was opened.
    pub batches: u64,
    /// Syncs of segment files since the log was opened.
    pub syncs: u64,
    /// How long the last sync took.
    pub last_sync: Duration,
    /// Bytes made durable since the log was opened.
    pub written_bytes: u64,
    /// Bytes that are queued or being written.
    pub queued_bytes: usize,
    /// Payload bytes in the memory cache.
    pub cached_bytes: usize,
    /// For how long the writer has been waiting for disk space.
    pub stalled_for: Option<Duration>,
    /// Whether the disk has no room for the next segment, which is allocated ahead of time. Writes
    /// to the current segment may still succeed. Also set while the writer waits for disk space.
    pub no_room_ahead: bool,
    /// Why the log no longer accepts writes.
    pub failed: Option<String>,
}
