//! Creates segment files.
//!
//! A segment is created under the name `spare`, allocated in full, given its header, synced, and only then
//! renamed to its number. So a numbered file without a complete header is damaged.

use std::io;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile};
use crate::error::WriteError;
use crate::format::SegmentHeader;
use crate::names::{SPARE_NAME, file_name};

/// Creates and allocates a spare file. An existing one is replaced.
pub(crate) fn make_spare(disk: &dyn Disk, segment_bytes: u32) -> Result<Arc<dyn DiskFile>, WriteError> {
    remove_spare(disk).map_err(WriteError::of_write)?;
    let file = disk.create(SPARE_NAME).map_err(WriteError::of_write)?;
    if let Err(error) = file.allocate(u64::from(segment_bytes)) {
        // A partly allocated file would occupy the last free blocks of a full disk.
        if let Err(error) = remove_spare(disk) {
            tracing::warn!(%error, "cannot remove the log's spare segment");
        }
        return Err(WriteError::of_write(error));
    }
    Ok(file)
}

/// Removes the spare file if there is one. Not synced: a spare that reappears after a crash is replaced.
pub(crate) fn remove_spare(disk: &dyn Disk) -> io::Result<()> {
    match disk.remove(SPARE_NAME) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Turns the spare file into the segment that `header` describes. Can be called again after
/// [`WriteError::Full`].
pub(crate) fn activate(
    disk: &dyn Disk,
    spare: &dyn DiskFile,
    header: &SegmentHeader,
) -> Result<(), WriteError> {
    spare
        .write_all_at(&header.encode(), 0)
        .map_err(WriteError::of_write)?;
    spare.sync_data().map_err(WriteError::of_sync)?;
    disk.rename(SPARE_NAME, &file_name(header.segment))
        .map_err(WriteError::of_write)?;
    disk.sync_dir().map_err(WriteError::of_sync)
}
