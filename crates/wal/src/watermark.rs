//! The watermark: a separate file that records how far the log is durable. It reveals the loss of
//! the last records, which look as if they had never been written once they have turned into zeros.
//!
//! The watermark is written only after the records that it covers are durable. It may lag behind
//! them, as it does after a power cut or after an earlier release has written the log. So it needs
//! no sync, a damaged one is ignored, and a failure to write it does not stop the log.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut};

use crate::disk::{Disk, DiskFile};

pub(crate) const FILE_NAME: &str = "watermark";
/// What is wrong with a log that ends before its watermark.
pub(crate) const LOST_END_MESSAGE: &str = "the log ends here, but later records were durable";
/// The ID of the log, the segment, the offset, and a checksum of those.
const ENCODED_BYTES: usize = 20;

/// The end of a batch that was durable.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Watermark {
    pub(crate) segment: u32,
    pub(crate) offset: u32,
}

impl Watermark {
    /// The watermark of a log whose directory has these names, if it has an intact one.
    pub(crate) fn read(disk: &dyn Disk, names: &[String], log_id: u64) -> Option<Watermark> {
        if !names.iter().any(|name| name == FILE_NAME) {
            return None;
        }

        let bytes = disk
            .open(FILE_NAME)
            .ok()?
            .read_vec_at(ENCODED_BYTES, 0)
            .ok()?;
        // Skip the log ID.
        let mut fields = &bytes[size_of::<u64>()..];
        let watermark = Watermark {
            segment: fields.get_u32_le(),
            offset: fields.get_u32_le(),
        };

        // Encoding it again verifies the log ID and the checksum.
        (watermark.encode(log_id) == bytes).then_some(watermark)
    }

    /// Whether a log that ends at this place has lost durable records.
    pub(crate) fn is_after(self, segment: u32, offset: u32) -> bool {
        (self.segment, self.offset) > (segment, offset)
    }

    fn encode(self, log_id: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(ENCODED_BYTES);
        bytes.put_u64_le(log_id);
        bytes.put_u32_le(self.segment);
        bytes.put_u32_le(self.offset);
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        bytes
    }
}

/// Keeps the watermark up to date. The log's writer calls `write` when it is due, at most once per
/// `interval`, and also immediately after a vote.
pub(crate) struct WatermarkWriter {
    log_id: u64,
    interval: Duration,
    file: Option<Arc<dyn DiskFile>>,
    pending: Option<Watermark>,
    /// The earliest time for the next write.
    next_write_at: Instant,
}

impl WatermarkWriter {
    pub(crate) fn new(log_id: u64, interval: Duration) -> WatermarkWriter {
        WatermarkWriter {
            log_id,
            interval,
            file: None,
            pending: None,
            next_write_at: Instant::now(),
        }
    }

    /// Sets the value for the next `write`, after a batch has become durable.
    pub(crate) fn advance(&mut self, watermark: Watermark) {
        self.pending = Some(watermark);
    }

    /// When the file is to be written, if it is out of date.
    pub(crate) fn due_at(&self) -> Option<Instant> {
        self.pending.map(|_| self.next_write_at)
    }

    /// Brings the file up to date. An error is only logged, because `RealDisk` already records it
    /// for the status of the node.
    pub(crate) fn write(&mut self, disk: &dyn Disk) {
        let Some(watermark) = self.pending.take() else {
            return;
        };

        self.next_write_at = Instant::now() + self.interval;
        let bytes = watermark.encode(self.log_id);
        if let Err(error) = self
            .open_or_create(disk)
            .and_then(|file| file.write_all_at(&bytes, 0))
        {
            tracing::debug!(%error, "cannot record how far the log is durable");
        }
    }

    fn open_or_create(&mut self, disk: &dyn Disk) -> io::Result<&Arc<dyn DiskFile>> {
        let opened = match self.file.take() {
            Some(file) => Ok(file),
            None => disk.open(FILE_NAME),
        };
        let file = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.create(FILE_NAME),
            opened => opened,
        };
        Ok(self.file.insert(file?))
    }
}
