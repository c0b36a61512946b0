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

use crate::disk::{Disk, DiskFile};
use crate::format::PAGE_BYTES;
use crate::incidents::noted;
use crate::waiting::{read_cached, waiting};

/// The errors of a file system that lacks an operation. The first two are equal on Linux, but not
/// on macOS.
const UNSUPPORTED: [Errno; 3] = [Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS];
/// How much of a removed file is freed at once, and the pause after it. With the mount option
/// `discard`, the disk is notified of every free block and does nothing else meanwhile: for 50 to
/// 100 ms after a segment of 64 MiB.
const GIVEN_BACK_BYTES: u64 = 4 << 20;
const GIVE_BACK_PAUSE: Duration = Duration::from_millis(50);
/// If more removed files than this are waiting, they are freed without pauses. Otherwise a log that
/// is written very fast could fill its disk with removed segments.
const GIVING_BACK_MAX: usize = 16;

/// A directory in the file system. Nothing else may write to it: the owner of the data directory
/// must keep other processes out.
#[derive(Debug)]
pub struct RealDisk {
    directory: PathBuf,
    is_writable: bool,
    removed: Arc<Removed>,
}

impl RealDisk {
    /// Opens the directory at `path`, and creates it if it is missing.
    ///
    /// # Errors
    /// If it cannot be created or synced.
    pub fn new(path: impl AsRef<Path>) -> io::Result<RealDisk> {
        let directory = path.as_ref().to_path_buf();
        if !noted(&directory, "examine", directory.metadata()).is_ok_and(|found| found.is_dir()) {
            noted(&directory, "create", fs::create_dir_all(&directory))?;
            // The new directory must survive a power cut, or acknowledged entries are lost with it.
            let parent = directory.parent().filter(|p| !p.as_os_str().is_empty());
            let parent = parent.unwrap_or(Path::new("."));
            noted(
                parent,
                "sync",
                File::open(parent).and_then(|parent| parent.sync_all()),
            )?;
        }
        Ok(RealDisk {
            directory,
            is_writable: true,
            removed: Arc::default(),
        })
    }

    /// A directory whose files are opened only for reading.
    pub(crate) fn read_only(path: &Path) -> RealDisk {
        RealDisk {
            directory: path.to_path_buf(),
            is_writable: false,
            removed: Arc::default(),
        }
    }

    fn file(&self, name: &str, options: &mut OpenOptions) -> io::Result<Arc<dyn DiskFile>> {
        let path = self.directory.join(name);
        let file = noted(&path, "open", options.read(true).open(&path))?;
        let metadata = || noted(&path, "examine", file.metadata());
        Ok(Arc::new(RealFile {
            had_name: self.is_writable && metadata().is_ok_and(|metadata| metadata.nlink() > 0),
            file,
            path,
            removed: Arc::clone(&self.removed),
        }))
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let entries =
            fs::read_dir(&self.directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        let entries = noted(&self.directory, "list", entries)?;
        // Names that are not UTF-8 do not belong to the log.
        let names = entries
            .iter()
            .filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.collect())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.file(name, OpenOptions::new().write(true).create_new(true))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        self.file(name, OpenOptions::new().write(self.is_writable))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let from = self.directory.join(from);
        noted(&from, "rename", fs::rename(&from, self.directory.join(to)))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.directory.join(name);
        noted(&path, "remove", fs::remove_file(&path))
    }

    fn sync_dir(&self) -> io::Result<()> {
        let synced = File::open(&self.directory).and_then(|directory| directory.sync_all());
        noted(&self.directory, "sync", synced)
    }
}

/// Removed files. A thread frees their space gradually.
#[derive(Debug, Default)]
struct Removed {
    queue: OnceLock<mpsc::Sender<File>>,
    /// Number of files that are not completely freed yet.
    waiting: Arc<AtomicUsize>,
}

impl Removed {
    /// Frees the space of a file that has been deleted and is not open anywhere else.
    fn give_back(&self, file: File) {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        // If the thread could not be started, this closes the file, which frees its space at once.
        drop(self.queue.get_or_init(|| self.start()).send(file));
    }

    fn start(&self) -> mpsc::Sender<File> {
        let (queue, files) = mpsc::channel::<File>();
        let waiting = Arc::clone(&self.waiting);
        let started = thread::Builder::new()
            .name("wal-removal".to_string())
            .spawn(move || {
                for file in files {
                    let too_many = waiting.load(Ordering::Relaxed) > GIVING_BACK_MAX;
                    shorten(
                        &file,
                        if too_many {
                            Duration::ZERO
                        } else {
                            GIVE_BACK_PAUSE
                        },
                    );
                    drop(file);
                    waiting.fetch_sub(1, Ordering::Relaxed);
                }
            });
        if let Err(error) = started {
            tracing::warn!(%error, "cannot start a thread to free removed segments gradually; deleting them at once");
        }
        queue
    }
}

/// Shortens a file in steps, until at most [`GIVEN_BACK_BYTES`] are left.
fn shorten(file: &File, pause: Duration) {
    let mut bytes = file.metadata().map_or(0, |metadata| metadata.len());
    while bytes > GIVEN_BACK_BYTES {
        bytes -= GIVEN_BACK_BYTES;
        if let Err(error) = file.set_len(bytes) {
            tracing::warn!(%error, "cannot free a removed segment gradually; deleting it at once");
            return;
        }
        thread::sleep(pause);
    }
}

struct RealFile {
    file: File,
    /// Under which it was opened.
    path: PathBuf,
    /// Whether the file had a link when it was opened for writing. Some file systems do not count
    /// links.
    had_name: bool,
    removed: Arc<Removed>,
}

impl RealFile {
    fn metadata(&self) -> io::Result<fs::Metadata> {
        noted(&self.path, "examine", self.file.metadata())
    }

    /// The number of its names. Once somebody has asked for the times of a file as well, Linux
    /// updates its inode with the next write.
    fn links(&self) -> io::Result<u64> {
        #[cfg(target_os = "linux")]
        {
            use rustix::fs::{AtFlags, StatxFlags, statx};
            match statx(&self.file, c"", AtFlags::EMPTY_PATH, StatxFlags::NLINK) {
                Ok(found) if found.stx_mask & StatxFlags::NLINK.bits() != 0 => {
                    return Ok(found.stx_nlink.into());
                }
                // An old kernel, or a sandbox.
                Ok(_) | Err(Errno::NOSYS | Errno::PERM) => {}
                Err(error) => return noted(&self.path, "examine", Err(error.into())),
            }
        }
        Ok(self.metadata()?.nlink())
    }
}

impl Drop for RealFile {
    fn drop(&mut self) {
        let is_removed = self
            .metadata()
            .is_ok_and(|metadata| metadata.nlink() == 0 && metadata.len() > GIVEN_BACK_BYTES);
        if self.had_name
            && is_removed
            && let Ok(file) = self.file.try_clone()
        {
            self.removed.give_back(file);
        }
    }
}

impl DiskFile for RealFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        noted(&self.path, "read", self.file.read_exact_at(buffer, offset))
    }

    /// Values and entries are read with this, also on threads that serve requests.
    fn read_vec_at(&self, bytes: usize, offset: u64) -> io::Result<Vec<u8>> {
        let mut buffer = vec![0; bytes];
        if !read_cached(&self.file, &mut buffer, offset) {
            waiting(|| self.read_exact_at(&mut buffer, offset))?;
        }
        Ok(buffer)
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        noted(&self.path, "write", self.file.write_all_at(data, offset))
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let allocated = loop {
            match fallocate(&self.file, FallocateFlags::empty(), 0, size) {
                Err(Errno::INTR) => {}
                // If the file system cannot allocate space, the file is sparse, and only a write
                // notices a full disk.
                Err(error) if UNSUPPORTED.contains(&error) => break self.file.set_len(size),
                done => break done.map_err(io::Error::from),
            }
        };
        noted(&self.path, "extend", allocated).inspect_err(|_| {
            // The allocated part occupies the last free blocks of a full disk.
            if let Err(error) = self.file.set_len(0) {
                tracing::warn!(%error, "cannot free a partly allocated segment");
            }
        })
    }

    fn clear(&self, range: Range<u64>) -> io::Result<()> {
        // Page by page: Linux caches a larger write as one unit, which each record would then make
        // dirty as a whole.
        const ZEROS: &[u8] = &[0; PAGE_BYTES as usize];
        let mut offset = range.start;
        while offset < range.end {
            let end = (offset + 1)
                .next_multiple_of(ZEROS.len() as u64)
                .min(range.end);
            self.write_all_at(&ZEROS[..(end - offset) as usize], offset)?;
            offset = end;
        }
        Ok(())
    }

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
        noted(&self.path, "sync", self.file.sync_data())?;
        // A deleted file is lost when this process ends, and acknowledged entries with it.
        if self.had_name && self.links()? == 0 {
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

    const BYTES: u64 = 4 * GIVEN_BACK_BYTES + 1;

    /// Whether an open file in `dir` has no links once it is deleted. On fuse-overlayfs, a storage
    /// driver of Docker and Podman, it keeps one.
    fn reports_deletions(dir: &Path) -> bool {
        let need = quorate_needs::Need {
            what: "a file system that reports the deletion of an open file",
            cure: "set TMPDIR to a directory on ext4, XFS or tmpfs",
        };
        let path = dir.join("probe");
        let file = File::create(&path).unwrap();
        fs::remove_file(&path).unwrap();
        need.is_met(file.metadata().unwrap().nlink() == 0)
    }

    #[test]
    fn a_file_that_was_deleted_is_not_durable() {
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
    fn a_read_into_a_new_buffer_is_exact() {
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
        file.allocate(BYTES).unwrap();
        file.write_all_at(b"end", BYTES - 3).unwrap();
        let room = File::open(dir.path().join("segment")).unwrap();
        let reader = Arc::clone(&file);
        disk.remove("segment").unwrap();
        drop(file);
        let mut end = [0; 3];
        reader.read_exact_at(&mut end, BYTES - 3).unwrap();
        assert_eq!(&end, b"end");
        if !reports_deletions(dir.path()) {
            return;
        }
        drop(reader);
        let until = Instant::now() + Duration::from_secs(30);
        while room.metadata().unwrap().len() > GIVEN_BACK_BYTES {
            assert!(Instant::now() < until, "{:?}", room.metadata());
            thread::sleep(GIVE_BACK_PAUSE);
        }
    }

    #[test]
    fn a_file_that_has_a_name_keeps_its_room() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        disk.create("segment").unwrap().allocate(BYTES).unwrap();
        assert!(disk.removed.queue.get().is_none());
        assert_eq!(disk.open("segment").unwrap().size().unwrap(), BYTES);
    }
}
