//! The directories `index-N`. The last one that is marked as complete is the live index.
//!
//! An index is a sled database that maps keys to their values, or to their places in the value
//! files. `record_if_failed` notes an I/O error for the node's status, and returns the result
//! unchanged.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kv_wal::incidents::record_if_failed;
use parking_lot::Mutex;

use crate::engine::{Engine, EngineError, SledEngine, SledOptions, sled_engine::check_space};

const DIR_PREFIX: &str = "index-";
/// Name of the file that marks an index as complete.
const COMPLETE_MARKER: &str = "COMPLETE";
/// Name of the file that exists while sled opens the index. If damage makes sled hang or abort
/// there, the next start finds this file and does not use the index.
const OPENING_MARKER: &str = "OPENING";
/// The free space that is required to open sled.
const FREE_BYTES_TO_OPEN: u64 = 2 << 20;

/// Creates indexes, and knows which one is live.
pub(super) trait IndexDirs: Send + Sync + 'static {
    /// Opens the live index, if there is one.
    fn open(&self) -> Result<Option<Arc<dyn Engine>>, EngineError>;

    /// Copies the live index, and opens the copy, which is not live yet. The original's files do
    /// not change. `None` if there is no index to copy.
    fn open_copy(&self) -> Result<Option<Arc<dyn Engine>>, EngineError>;

    /// Deletes the indexes that are not open. Does nothing while no live index is open.
    fn remove_unused(&self) -> Result<(), EngineError>;

    /// Creates an empty index that is not live yet.
    ///
    /// # Errors
    /// [`EngineError`]
    fn create(&self) -> Result<Arc<dyn Engine>, EngineError>;

    /// Makes the index that was created last the live one, durably. The previous one is deleted
    /// when it is dropped.
    ///
    /// # Errors
    /// [`EngineError`]
    fn switch(&self) -> Result<(), EngineError>;

    /// Returns an error if the disk has no space for `bytes` more.
    ///
    /// # Errors
    /// [`EngineError::NoSpace`]
    fn check_space(&self, bytes: u64) -> Result<(), EngineError>;
}

/// Indexes in sled.
pub(super) struct SledIndexDirs {
    dir: PathBuf,
    options: SledOptions,
    open_indexes: Mutex<OpenIndexes>,
}

#[derive(Default)]
struct OpenIndexes {
    live: Option<(Arc<SledEngine>, PathBuf)>,
    /// The previous live index, which deletes itself once its readers are done.
    retired: Option<PathBuf>,
    /// The index that was created last, until it becomes the live one.
    next: Option<(Arc<SledEngine>, PathBuf)>,
}

impl SledIndexDirs {
    pub(super) fn new(dir: &Path, options: SledOptions) -> SledIndexDirs {
        SledIndexDirs {
            dir: dir.to_owned(),
            options,
            open_indexes: Mutex::default(),
        }
    }

    /// The existing index directories and their numbers, the oldest first.
    fn list_dirs(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let mut dirs = Vec::new();
        let entries = fs::read_dir(&self.dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in record_if_failed(&self.dir, "list", entries)? {
            let name = entry.file_name();
            if let Some(number) = name
                .to_str()
                .and_then(|name| name.strip_prefix(DIR_PREFIX)?.parse().ok())
            {
                dirs.push((number, entry.path()));
            }
        }

        dirs.sort();
        Ok(dirs)
    }

    /// The last index that is marked as complete.
    fn find_live_dir(&self) -> io::Result<Option<(u64, PathBuf)>> {
        for (number, dir) in self.list_dirs()?.into_iter().rev() {
            if record_if_failed(&dir, "examine", dir.join(COMPLETE_MARKER).try_exists())? {
                return Ok(Some((number, dir)));
            }
        }
        Ok(None)
    }

    /// Opens the next index in a new directory, after `populate` has put its files there.
    fn create_with(
        &self,
        populate: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Arc<dyn Engine>, EngineError> {
        let mut open_indexes = self.open_indexes.lock();
        let last_number = self.list_dirs()?.last().map_or(0, |(number, _)| *number);
        open_indexes.discard_next();

        let dir = self.dir.join(format!("{DIR_PREFIX}{}", last_number + 1));
        record_if_failed(&dir, "create", fs::create_dir(&dir))?;
        let opened = record_if_failed(&dir, "fill", populate(&dir))
            .map_err(EngineError::from)
            .and_then(|()| SledEngine::open(&dir, &self.options));
        // After an error, remove the directory. If that fails too, `remove_unused` does it later.
        let next = Arc::new(opened.inspect_err(|_| drop(remove_index_dir(&dir)))?);

        open_indexes.next = Some((next.clone(), dir));
        Ok(next)
    }

    fn mark_complete(&self, dir: &Path) -> io::Result<()> {
        File::create(dir.join(COMPLETE_MARKER))?.sync_all()?;
        File::open(dir)?.sync_all()?;
        File::open(&self.dir)?.sync_all()
    }
}

impl OpenIndexes {
    fn discard_next(&mut self) {
        if let Some((next, _)) = self.next.take() {
            next.remove_when_dropped();
        }
    }
}

impl Drop for OpenIndexes {
    fn drop(&mut self) {
        self.discard_next();
    }
}

fn remove_index_dir(dir: &Path) -> io::Result<()> {
    record_if_failed(dir, "remove", fs::remove_dir_all(dir))
}

/// Copies sled's files durably.
fn copy_index_dir(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let name = entry.file_name();
        let target = to.join(&name);
        if entry.file_type()?.is_dir() {
            fs::create_dir(&target)?;
            copy_index_dir(&entry.path(), &target)?;
        } else if name != COMPLETE_MARKER && name != OPENING_MARKER {
            // `fs::copy` also sets the mode, which some mounts refuse.
            let mut copied = File::create(target)?;
            io::copy(&mut File::open(entry.path())?, &mut copied)?;
            copied.sync_all()?;
        }
    }
    Ok(())
}

impl IndexDirs for SledIndexDirs {
    fn open(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        let Some((_, dir)) = self.find_live_dir()? else {
            return Ok(None);
        };

        // sled writes when it opens.
        check_space(&dir, FREE_BYTES_TO_OPEN)?;

        let marker = dir.join(OPENING_MARKER);
        let opened = match record_if_failed(&marker, "create", File::create_new(&marker)) {
            Ok(_) => SledEngine::open(&dir, &self.options),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Err(
                EngineError::Stopped("the last start ended while sled opened its files".into()),
            ),
            Err(error) => return Err(error.into()),
        };
        record_if_failed(&marker, "remove", fs::remove_file(&marker))?;

        let live = Arc::new(opened?);
        self.open_indexes.lock().live = Some((live.clone(), dir));
        Ok(Some(live))
    }

    fn open_copy(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        let dirs = self.list_dirs()?;
        // If no index has the `COMPLETE` marker, the marker was lost. The oldest index is then the
        // live one, and any other is an unfinished copy of it.
        let Some((live_number, original)) = self.find_live_dir()?.or_else(|| dirs.first().cloned())
        else {
            return Ok(None);
        };

        // Keep the first index after the live one, which may come from a rebuild. Further ones are
        // copies made by starts that were killed, and must not fill the disk.
        for (_, dir) in dirs
            .iter()
            .filter(|(number, _)| *number > live_number)
            .skip(1)
        {
            remove_index_dir(dir)?;
        }

        self.create_with(|dir| copy_index_dir(&original, dir))
            .map(Some)
    }

    fn remove_unused(&self) -> Result<(), EngineError> {
        let open_indexes = self.open_indexes.lock();
        let Some((_, live_dir)) = &open_indexes.live else {
            return Ok(());
        };

        let used_dirs = [
            Some(live_dir),
            open_indexes.next.as_ref().map(|(_, dir)| dir),
            open_indexes.retired.as_ref(),
        ];
        for (_, dir) in self.list_dirs()? {
            if !used_dirs.contains(&Some(&dir)) {
                remove_index_dir(&dir)?;
            }
        }
        Ok(())
    }

    fn create(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.create_with(|_| Ok(()))
    }

    fn switch(&self) -> Result<(), EngineError> {
        let mut open_indexes = self.open_indexes.lock();
        let Some((next, dir)) = open_indexes.next.take() else {
            return Err(EngineError::Stopped(
                "there is no index to switch to".into(),
            ));
        };

        record_if_failed(&dir, "complete", self.mark_complete(&dir))?;
        if let Some((old, dir)) = open_indexes.live.replace((next, dir)) {
            open_indexes.retired = Some(dir);
            old.remove_when_dropped();
        }
        Ok(())
    }

    fn check_space(&self, bytes: u64) -> Result<(), EngineError> {
        // The reserve is disk space that must stay free.
        check_space(&self.dir, self.options.reserve_bytes + bytes)
    }
}
