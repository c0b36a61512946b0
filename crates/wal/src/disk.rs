//! The log's interface to the disk: the operations that it needs on a directory and its files.
//!
//! Implemented by [`RealDisk`](crate::RealDisk) and [`SimDisk`](crate::sim::SimDisk). After a
//! crash, the guarantees are those of POSIX and Linux: data is durable after `sync_data` of its
//! file, a name after `sync_dir` of the directory, and nothing else is.

use std::io;
use std::ops::Range;
use std::sync::Arc;

/// A directory that belongs to one log.
pub trait Disk: Send + Sync + 'static {
    /// Names of all files in it, in any order.
    ///
    /// # Errors
    /// Any I/O error.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates an empty file.
    ///
    /// # Errors
    /// `AlreadyExists`, or any other I/O error.
    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens a file for reading and writing. Callers never open a file that is already open.
    ///
    /// # Errors
    /// `NotFound`, or any other I/O error.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Renames a file, and replaces any file that has the new name.
    ///
    /// # Errors
    /// `NotFound`, or any other I/O error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles can still be read. The space may be freed only some time after
    /// the last handle is closed.
    ///
    /// # Errors
    /// `NotFound`, or any other I/O error.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all creations, renames and removals durable.
    ///
    /// # Errors
    /// Any I/O error. It is then unknown which names are durable.
    fn sync_dir(&self) -> io::Result<()>;
}

/// An open file, shared between the writer and readers.
pub trait DiskFile: Send + Sync + 'static {
    /// Size in bytes.
    ///
    /// # Errors
    /// Any I/O error.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` from `offset`.
    ///
    /// # Errors
    /// `UnexpectedEof` past the end, or any other I/O error.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Reads `length` bytes from `offset` into a new buffer.
    ///
    /// # Errors
    /// As [`DiskFile::read_exact_at`].
    fn read_vec_at(&self, length: usize, offset: u64) -> io::Result<Vec<u8>> {
        let mut buffer = vec![0; length];
        self.read_exact_at(&mut buffer, offset)?;
        Ok(buffer)
    }

    /// Writes all of `data` at `offset`. After an error any part of it may have been written.
    ///
    /// # Errors
    /// `StorageFull`, or any other I/O error.
    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Extends the file with zeros to `size` bytes, and reserves the space if the file system
    /// supports it.
    ///
    /// # Errors
    /// `StorageFull`, or any other I/O error. The file may keep the space allocated so far.
    fn allocate(&self, size: u64) -> io::Result<()>;

    /// Writes zeros to a range that is allocated but was never written, and so already reads as
    /// zeros. The file system then marks its blocks as written. Later writes to the range change no
    /// such metadata, so their syncs need not wait for the journal.
    ///
    /// # Errors
    /// Any I/O error.
    fn clear(&self, range: Range<u64>) -> io::Result<()>;

    /// Advises the system to drop its cached copy of the file from `offset` on, before that part is
    /// overwritten. The kernel may cache a file in units of megabytes, and would treat a whole unit
    /// as changed by every small write.
    fn evict_from(&self, _offset: u64) {}

    /// Makes data and size durable.
    ///
    /// # Errors
    /// Any I/O error. It is then unknown which writes since the last sync are durable.
    fn sync_data(&self) -> io::Result<()>;
}
