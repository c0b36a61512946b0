//! A directory in the file system.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;

use crate::blocking::{read_cached, run_blocking};
use crate::disk::{Disk, DiskFile};
use crate::format::PAGE_BYTES;
// `record_if_failed` adds an error to the recent file errors that a node reports in its status, and
// returns the result unchanged.
use crate::incidents::record_if_failed;

/// The errors of a file system that lacks an operation. The first two are equal on Linux, but not
/// on macOS.
const UNSUPPORTED_ERRORS: [Errno; 3] = [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS];
/// How much of a removed file is freed at once, and the pause after it. With the mount option
/// `discard`, the disk is notified of every freed block and does nothing else meanwhile. Freeing a
/// segment of 64 MiB at once would block it for 50 to 100 ms.
const RECLAIM_STEP_BYTES: u64 = 4 << 20;
const RECLAIM_PAUSE: Duration = Duration::from_millis(50);
/// If more removed files than this are waiting, they are freed without pauses. Otherwise a log that
/// is written very fast could fill its disk with removed segments.
const RECLAIM_BACKLOG_MAX: usize = 16;

/// A directory in the file system. Nothing else may write to it: the owner of the data directory
/// must keep other processes out.
#[derive(Debug)]
pub struct RealDisk {
    directory: PathBuf,
    is_writable: bool,
    reclaimer: Arc<SpaceReclaimer>,
}

impl RealDisk {
    /// Opens the directory at `path`, and creates it if it is missing.
    ///
    /// # Errors
    /// If it cannot be created or synced.
    pub fn new(path: impl AsRef<Path>) -> io::Result<RealDisk> {
        let directory = path.as_ref().to_path_buf();
        if !record_if_failed(&directory, "examine", directory.metadata())
            .is_ok_and(|stat| stat.is_dir())
        {
            record_if_failed(&directory, "create", fs::create_dir_all(&directory))?;
            // The new directory must survive a power cut, or acknowledged entries are lost with it.
            let parent = directory.parent().filter(|p| !p.as_os_str().is_empty());
            let parent = parent.unwrap_or(Path::new("."));
            record_if_failed(
                parent,
                "sync",
                File::open(parent).and_then(|parent| parent.sync_all()),
            )?;
        }

        Ok(RealDisk {
            directory,
            is_writable: true,
            reclaimer: Arc::default(),
        })
    }

    /// A directory whose files are opened only for reading.
    pub(crate) fn read_only(path: &Path) -> RealDisk {
        RealDisk {
            directory: path.to_path_buf(),
            is_writable: false,
            reclaimer: Arc::default(),
        }
    }

    fn open_file(&self, name: &str, options: &mut OpenOptions) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.directory.join(name);
        let file = record_if_failed(&path, "open", options.read(true).open(&path))?;
        let can_detect_deletion = self.is_writable
            && record_if_failed(&path, "examine", file.metadata())
                .is_ok_and(|metadata| metadata.nlink() > 0);

        Ok(Arc::new(RealFile {
            can_detect_deletion,
            file,
            path,
            reclaimer: Arc::clone(&self.reclaimer),
        }))
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let entries =
            fs::read_dir(&self.directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let entries = record_if_failed(&self.directory, "list", entries)?;

        // Names that are not UTF-8 do not belong to the log.
        let names = entries
            .iter()
            .filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.collect())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open_file(name, OpenOptions::new().write(true).create_new(true))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.open_file(name, OpenOptions::new().write(self.is_writable))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let from = self.directory.join(from);
        record_if_failed(&from, "rename", fs::rename(&from, self.directory.join(to)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.directory.join(name);
        record_if_failed(&path, "remove", fs::remove_file(&path))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let synced = File::open(&self.directory).and_then(|directory| directory.sync_all());
        record_if_failed(&self.directory, "sync", synced)
    }
}

/// Frees the space of removed files gradually, on a thread of its own.
#[derive(Debug, Default)]
struct SpaceReclaimer {
    queue: OnceLock<mpsc::Sender<File>>,
    /// Number of files that are not completely freed yet.
    backlog: Arc<AtomicUsize>,
}

impl SpaceReclaimer {
    /// Frees the space of a file that has been deleted and is not open anywhere else.
    fn reclaim(&self, file: File) {
        self.backlog.fetch_add(1, Ordering::Relaxed);
        // If the thread could not be started, this closes the file, which frees its space at once.
        drop(self.queue.get_or_init(|| self.spawn_thread()).send(file));
    }

    fn spawn_thread(&self) -> mpsc::Sender<File> {
        let (queue, files) = mpsc::channel::<File>();
        let backlog = Arc::clone(&self.backlog);
        let started = thread::Builder::new()
            .name("wal-removal".to_string())
            .spawn(move || {
                for file in files {
                    let pause = if backlog.load(Ordering::Relaxed) > RECLAIM_BACKLOG_MAX {
                        Duration::ZERO
                    } else {
                        RECLAIM_PAUSE
                    };
                    truncate_gradually(&file, pause);
                    drop(file);
                    backlog.fetch_sub(1, Ordering::Relaxed);
                }
            });

        if let Err(error) = started {
            tracing::warn!(%error, "cannot start a thread to free removed segments gradually; deleting them at once");
        }
        queue
    }
}

/// Shortens a file in steps, until at most [`RECLAIM_STEP_BYTES`] are left.
fn truncate_gradually(file: &File, pause: Duration) {
    let mut bytes = file.metadata().map_or(0, |metadata| metadata.len());
    while bytes > RECLAIM_STEP_BYTES {
        bytes -= RECLAIM_STEP_BYTES;
        if let Err(error) = file.set_len(bytes) {
            tracing::warn!(%error, "cannot free a removed segment gradually; deleting it at once");
            return;
        }
        thread::sleep(pause);
    }
}

struct RealFile {
    file: File,
    /// The path under which the file was opened.
    path: PathBuf,
    /// Whether a link count of zero shows that the file has been deleted. Some file systems always
    /// report zero, so the count is checked when the file is opened. `false` for a read-only file.
    can_detect_deletion: bool,
    reclaimer: Arc<SpaceReclaimer>,
}

impl RealFile {
    fn metadata(&self) -> io::Result<fs::Metadata> {
        record_if_failed(&self.path, "examine", self.file.metadata())
    }

    /// The number of hard links. Avoids a full `stat`: once the times of a file have been queried,
    /// Linux updates its inode with the next write.
    fn link_count(&self) -> io::Result<u64> {
        #[cfg(target_os = "linux")]
        {
            use rustix::fs::{AtFlags, StatxFlags, statx};
            match statx(&self.file, c"", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
                Ok(stat) if stat.stx_mask & StatxFlags::NLINK.bits() != 0 => {
                    return Ok(stat.stx_nlink.into());
                }
                // An old kernel or a sandbox may not support `statx`, so fall back to a full
                // `stat`.
                Ok(_) | Err(Errno::NOSYS | Errno::PERM) => {}
                Err(error) => return record_if_failed(&self.path, "examine", Err(error.into())),
            }
        }

        Ok(self.metadata()?.nlink())
    }
}

impl Drop for RealFile {
    fn drop(&mut self) {
        // Closing the last handle of a removed file frees all of its space at once. A second handle
        // keeps a large file open, so that the reclaimer can shrink it in steps.
        let is_removed_and_large = self
            .metadata()
            .is_ok_and(|metadata| metadata.nlink() == 0 && metadata.len() > RECLAIM_STEP_BYTES);
        if self.can_detect_deletion
            && is_removed_and_large
            && let Ok(file) = self.file.try_clone()
        {
            self.reclaimer.reclaim(file);
        }
    }
}

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        record_if_failed(&self.path, "read", self.file.read_exact_at(buffer, offset))
    }

    /// Threads that serve requests call this, so a read that misses the page cache goes through
    /// `run_blocking`.
    fn read_vec_at(&self, bytes: usize, offset: u64) -> io::Result<Vec<u8>> {
        let mut buffer = vec![0; bytes];
        if !read_cached(&self.file, &mut buffer, offset) {
            run_blocking(|| self.read_exact_at(&mut buffer, offset))?;
        }
        Ok(buffer)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        record_if_failed(&self.path, "write", self.file.write_all_at(data, offset))
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let allocated = loop {
            match fallocate(&self.file, FallocateFlags::empty(), 0, size) {
                Err(Errno::INTR) => {}
                // If the file system cannot allocate space, the file is sparse, and only a write
                // notices a full disk.
                Err(error) if UNSUPPORTED_ERRORS.contains(&error) => break self.file.set_len(size),
                result => break result.map_err(io::Error::from),
            }
        };

        record_if_failed(&self.path, "extend", allocated).inspect_err(|_| {
            // Release what was allocated, or it would occupy the last free blocks of a full disk.
            if let Err(error) = self.file.set_len(0) {
                tracing::warn!(%error, "cannot free a partly allocated segment");
            }
        })
    }

    fn clear(&self, range: Range<u64>) -> io::Result<()> {
        // The zeros are written page by page. Linux caches a larger write as one unit, and each
        // record written into it later would mark the whole unit dirty.
        const ZEROS: &[u8] = &[0; PAGE_BYTES as usize];
        let mut offset = range.start;
        while offset < range.end {
            let next_page_start = (offset + 1).next_multiple_of(ZEROS.len() as u64);
            let end = next_page_start.min(range.end);
            self.write_all_at(&ZEROS[..(end - offset) as usize], offset)?;
            offset = end;
        }
        Ok(())
    }

    /// Drops the file from the page cache, from `offset` to its end.
    #[cfg(target_os = "linux")]
    fn evict_from(&self, offset: u64) {
        if let Err(error) =
            rustix::fs::fadvise(&self.file, offset, None, rustix::fs::Advice::DontNeed)
        {
            tracing::debug!(%error, "cannot drop a segment from the page cache");
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        // On macOS, `fsync` leaves the data in the drive's cache. The standard library uses
        // `F_FULLFSYNC` there, here and in `sync_all`, which is why clippy.toml forbids other ways
        // to sync.
        record_if_failed(&self.path, "sync", self.file.sync_data())?;

        // A deleted file is lost when this process ends, and acknowledged entries with it.
        if self.can_detect_deletion && self.link_count()? == 0 {
            return Err(io::Error::new(
                ErrorKind::NotFound,
                "the file has been deleted",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    const FILE_BYTES: u64 = 4 * RECLAIM_STEP_BYTES + 1;

    /// Whether an open file in `dir` has no links once it is deleted. On fuse-overlayfs, a storage
    /// driver of Docker and Podman, it keeps one. The test then skips the checks that depend on it.
    fn reports_deletions(dir: &Path) -> bool {
        let need = quorate_needs::Need {
            what: "a file system that reports the deletion of an open file",
            how_to_get: "set TMPDIR to a directory on ext4, XFS or tmpfs",
        };

        let path = dir.join("probe");
        let file = File::create(&path).unwrap();
        fs::remove_file(&path).unwrap();
        need.is_met(file.metadata().unwrap().nlink() == 0)
    }

    #[test]
    fn sync_of_a_deleted_file_fails() {
        let dir = tempfile::tempdir().unwrap();
        if !reports_deletions(dir.path()) {
            return;
        }

        let file = RealDisk::new(dir.path())
            .unwrap()
            .create("segment")
            .unwrap();
        file.write_all_at(b"entry", 0).unwrap();
        file.sync_data().unwrap();

        fs::remove_file(dir.path().join("segment")).unwrap();
        assert_eq!(file.sync_data().unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn read_vec_at_returns_the_exact_range_or_fails() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk::new(dir.path()).unwrap().create("values").unwrap();
        file.write_all_at(b"a value", 0).unwrap();

        assert_eq!(file.read_vec_at(3, 2).unwrap(), b"val");
        assert_eq!(
            file.read_vec_at(6, 2).unwrap_err().kind(),
            ErrorKind::UnexpectedEof
        );
    }

    #[test]
    fn a_removed_file_is_freed_after_its_last_reader() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        let file = disk.create("segment").unwrap();
        file.allocate(FILE_BYTES).unwrap();
        file.write_all_at(b"end", FILE_BYTES - 3).unwrap();
        let probe = File::open(dir.path().join("segment")).unwrap();
        let reader = Arc::clone(&file);

        disk.remove("segment").unwrap();
        drop(file);
        let mut end = [0; 3];
        reader.read_exact_at(&mut end, FILE_BYTES - 3).unwrap();
        assert_eq!(&end, b"end");

        if !reports_deletions(dir.path()) {
            return;
        }

        drop(reader);
        let deadline = Instant::now() + Duration::from_secs(30);
        while probe.metadata().unwrap().len() > RECLAIM_STEP_BYTES {
            assert!(Instant::now() < deadline, "{:?}", probe.metadata());
            thread::sleep(RECLAIM_PAUSE);
        }
    }

    #[test]
    fn linked_file_is_not_truncated_on_close() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        disk.create("segment")
            .unwrap()
            .allocate(FILE_BYTES)
            .unwrap();

        assert!(disk.reclaimer.queue.get().is_none());
        assert_eq!(disk.open("segment").unwrap().size().unwrap(), FILE_BYTES);
    }
}
