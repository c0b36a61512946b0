//! Creates segment files, and recycles them.
//!
//! A segment begins as a spare: a file of full size that is either newly allocated or a purged
//! segment. It is given its header, synced, and only then renamed to its number. So a numbered file
//! without a complete header is damaged. Spares are deleted when the log is opened, so a crash may
//! leave them in any state.
//!
//! A sync of blocks that were never written also waits for the file system's journal, so a new
//! segment is cleared (filled with zeros) ahead of the records, which doubles the bytes written. A
//! recycled one needs no clearing. Its old records stay in the file, but their checksums are those
//! of another segment.

use std::io;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile};
use crate::error::WriteError;
use crate::format::{HEADER_BLOCK_BYTES, SegmentHeader, zeros_end};
use crate::names::{SPARE_NAMES, file_name};

/// An open segment.
pub(crate) struct Segment {
    pub(crate) number: u32,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) bytes: u32,
    /// Largest index of any entry ever written to it, except that sealing lowers it to the end of
    /// the log. The segment can be deleted once the log is purged up to there. `None` if it has no
    /// entries.
    pub(crate) max_index: Option<u64>,
    /// Whether the file was another segment before, and so may still contain old records.
    pub(crate) is_recycled: bool,
    /// Whether a client's payload in it [looks like a record](crate::format::contains_fake_record).
    /// If the file were recycled, recovery could take these bytes for a record that follows damage,
    /// and refuse to open the log.
    pub(crate) has_fake_record: bool,
    /// Whether its contents are to be erased, so that the file must not be recycled.
    pub(crate) is_sealed: bool,
}

struct SpareFile {
    file: Arc<dyn DiskFile>,
    bytes: u32,
    is_recycled: bool,
}

/// The files that are ready to become segments.
pub(crate) struct SparePool {
    segment_bytes: u32,
    /// In the order of [`SPARE_NAMES`]. The last one is used first.
    ready: Vec<SpareFile>,
}

impl SparePool {
    /// An empty pool for segments of this size.
    pub(crate) fn new(segment_bytes: u32) -> SparePool {
        SparePool {
            segment_bytes,
            ready: Vec::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    /// Creates and allocates a spare of this size, unless the next one is large enough.
    pub(crate) fn ensure_available(
        &mut self,
        disk: &dyn Disk,
        bytes: u32,
    ) -> Result<(), WriteError> {
        if self.ready.last().is_some_and(|spare| spare.bytes >= bytes) {
            return Ok(());
        }

        self.remove_recycled(disk).map_err(WriteError::from_write)?;
        // At most one spare is left: a newly allocated one, which always has the first name. It is
        // replaced by a file of the required size.
        self.ready.clear();
        let name = SPARE_NAMES[0];
        remove_spare(disk, name).map_err(WriteError::from_write)?;

        let file = disk.create(name).map_err(WriteError::from_write)?;
        if let Err(error) = file.allocate(u64::from(bytes)) {
            // A partly allocated file would occupy the last free blocks of a full disk.
            if let Err(error) = remove_spare(disk, name) {
                tracing::warn!(%error, "cannot remove the log's spare segment");
            }
            return Err(WriteError::from_write(error));
        }

        self.ready.push(SpareFile {
            file,
            bytes,
            is_recycled: false,
        });
        Ok(())
    }

    /// Keeps a purged segment as a spare. Deletes it instead if the pool is full, if it is sealed,
    /// has another size or a fake record, or if a reader still has it open and expects its entries
    /// there.
    pub(crate) fn recycle(&mut self, disk: &dyn Disk, segment: &Segment) -> io::Result<()> {
        let has_readers = Arc::strong_count(&segment.file) > 1;
        let is_reusable =
            segment.bytes == self.segment_bytes && !segment.has_fake_record && !has_readers;
        if !is_reusable || segment.is_sealed || self.ready.len() >= SPARE_NAMES.len() {
            return remove_segment(disk, segment.number);
        }

        let name = SPARE_NAMES[self.ready.len()];
        let renamed = disk.rename(&file_name(segment.number), name);
        match renamed.map_err(WriteError::from_write) {
            Ok(()) => {}
            // A rename can fail on a full disk. Deleting the file frees space instead.
            Err(WriteError::Full(_)) => return remove_segment(disk, segment.number),
            Err(WriteError::Fatal(error)) => return Err(error),
        }
        // The rename must be durable before the file is reused. Otherwise, after a crash, the file
        // could have its old segment name but the header of a new segment.
        disk.sync_dir()?;

        // Drops the whole file from the page cache before it is overwritten.
        segment.file.evict_from(0);
        self.ready.push(SpareFile {
            file: Arc::clone(&segment.file),
            bytes: segment.bytes,
            is_recycled: true,
        });
        Ok(())
    }

    /// Deletes the recycled spares, to free their space.
    pub(crate) fn remove_recycled(&mut self, disk: &dyn Disk) -> io::Result<()> {
        while self.ready.pop_if(|spare| spare.is_recycled).is_some() {
            let popped_index = self.ready.len();
            remove_spare(disk, SPARE_NAMES[popped_index])?;
        }
        Ok(())
    }

    /// Turns a spare, which is created if necessary, into the segment that `header` describes. The
    /// spare determines `is_recycled`, and may be larger. Can be called again after
    /// [`WriteError::Full`].
    pub(crate) fn create_segment(
        &mut self,
        disk: &dyn Disk,
        mut header: SegmentHeader,
    ) -> Result<Segment, WriteError> {
        self.ensure_available(disk, header.segment_bytes)?;
        let last = self.ready.len() - 1;
        let SpareFile {
            file,
            bytes,
            is_recycled,
        } = &self.ready[last];
        header.segment_bytes = *bytes;
        header.is_recycled = *is_recycled;

        let mut header_bytes = header.encode();
        if header.is_recycled {
            // A page of zeros must follow the header, so that the old records do not seem to
            // continue the log.
            header_bytes.resize(zeros_end(HEADER_BLOCK_BYTES) as usize, 0);
        }
        file.write_all_at(&header_bytes, 0)
            .map_err(WriteError::from_write)?;
        // Unlike a failed write, a failed sync is fatal even if the disk is only full.
        file.sync_data().map_err(WriteError::from_sync)?;

        disk.rename(SPARE_NAMES[last], &file_name(header.segment))
            .map_err(WriteError::from_write)?;
        disk.sync_dir().map_err(WriteError::from_sync)?;

        Ok(Segment {
            number: header.segment,
            file: self.ready.remove(last).file,
            bytes: header.segment_bytes,
            max_index: None,
            has_fake_record: false,
            is_sealed: false,
            is_recycled: header.is_recycled,
        })
    }
}

/// Removes a spare if it exists. Not synced: a spare that reappears after a crash is removed again.
pub(crate) fn remove_spare(disk: &dyn Disk, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Deletes a segment. The removal is durable before the next one begins, so that a crash leaves no
/// gap in the numbers.
pub(crate) fn remove_segment(disk: &dyn Disk, number: u32) -> io::Result<()> {
    disk.remove(&file_name(number))?;
    disk.sync_dir()
}
