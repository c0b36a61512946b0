//! A data directory that `snapshot restore` or `recover` is filling.
//!
//! The file that becomes the backup is created first, under a temporary name, and renamed last.
//! While it has that name, it marks the directory as unfinished: a node refuses the directory, and
//! either command may start over in it.

use std::{
    fs::{self, DirBuilder, File, TryLockError},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{self, Path, PathBuf},
};

/// The name of the backup file in a data directory that is to be restored from it.
pub const RESTORE_FILE: &str = "restore.quorate";
/// The temporary name of the backup. Earlier releases used the same one, so their interrupted
/// restores are recognized too.
const PART: &str = "restore.quorate.part";
/// The top directory of an empty volume often contains this.
const LOST_AND_FOUND: &str = "lost+found";
/// Prefixes of the names of all files that an attempt creates.
const LEFTOVERS: [&str; 3] = ["restore.quorate.", "identity.", "LOCK"];

/// Why a directory cannot be filled.
#[derive(Debug, thiserror::Error)]
pub enum BeginError {
    /// The directory contains something other than the files of an unfinished attempt.
    #[error("it is not empty")]
    NotEmpty,
    /// Another attempt is running.
    #[error("another process is restoring into it")]
    InUse,
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A locked, unfinished data directory. If this is dropped, the directory stays marked, and the
/// space of the backup is freed.
#[derive(Debug)]
pub struct Unfinished {
    dir: PathBuf,
    part: File,
    /// The directories that did not exist, innermost first.
    created: Vec<PathBuf>,
    /// Whether an earlier attempt had marked the directory.
    is_retry: bool,
    /// Whether the mark still exists.
    is_marked: bool,
}

impl Unfinished {
    /// Whether a directory is unfinished. One with a store is not: an earlier release ignores the
    /// mark, and may have served from it since.
    ///
    /// # Errors
    /// When the directory cannot be examined.
    pub fn is_marked(dir: &Path) -> io::Result<bool> {
        Ok(dir.join(PART).try_exists()? && !dir.join("store").try_exists()?)
    }

    /// Creates a directory if it is missing, and marks it durably. Removes what an unfinished
    /// attempt has left there.
    ///
    /// # Errors
    /// [`BeginError`].
    pub fn begin(dir: &Path) -> Result<Unfinished, BeginError> {
        let dir = path::absolute(dir)?;
        let missing = dir.ancestors().take_while(|dir| !dir.exists());
        let created = missing.map(Path::to_owned).collect();
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        let is_retry = is_retry(&dir)?;
        let part = lock_part(&dir, is_retry)?;
        let unfinished = Unfinished {
            dir,
            part,
            created,
            is_retry,
            is_marked: true,
        };
        unfinished.clear()?;
        unfinished.sync_dirs()?;
        Ok(unfinished)
    }

    /// The file for the backup. It is empty at first, and open for reading and writing.
    pub fn file(&self) -> &File {
        &self.part
    }

    /// The path of [`Unfinished::file`].
    pub fn path(&self) -> PathBuf {
        self.dir.join(PART)
    }

    /// Gives the backup its final name, which removes the mark. The contents of all other files
    /// must be durable.
    ///
    /// # Errors
    /// When a file operation fails.
    pub fn finish(mut self) -> io::Result<()> {
        self.part.sync_all()?;
        // The backup must not appear without the files beside it.
        sync_dir(&self.dir)?;
        fs::rename(self.path(), self.dir.join(RESTORE_FILE))?;
        self.is_marked = false;
        sync_dir(&self.dir)
    }

    /// Leaves the directory as it was found: missing, empty, or marked by an earlier attempt.
    /// Returns whether the mark is gone.
    pub fn withdraw(mut self) -> bool {
        if self.is_retry || self.clear().is_err() {
            return false;
        }
        // If this fails, the directory stays marked, which is safe.
        self.is_marked = fs::remove_file(self.path()).is_err();
        for dir in &self.created {
            let _ = fs::remove_dir(dir);
        }
        !self.is_marked
    }

    /// Removes all that an attempt has written, except the mark.
    fn clear(&self) -> io::Result<()> {
        self.part.set_len(0)?;
        names(&self.dir)?
            .iter()
            .filter(|name| *name != PART && is_leftover(name))
            .try_for_each(|name| fs::remove_file(self.dir.join(name)))
    }

    fn sync_dirs(&self) -> io::Result<()> {
        sync_dir(&self.dir)?;
        let mut parents = self.created.iter().filter_map(|dir| dir.parent());
        parents.try_for_each(|parent| match sync_dir(parent) {
            // A user may be allowed to create a directory, but not to read its parent.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            synced => synced,
        })
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if self.is_marked {
            // A partial backup could keep the disk full. The next attempt removes what remains.
            let _ = self.clear();
        }
    }
}

/// Whether a directory contains the files of an unfinished attempt, and not nothing.
fn is_retry(dir: &Path) -> Result<bool, BeginError> {
    let mut names = names(dir)?;
    names.retain(|name| name != LOST_AND_FOUND);
    let is_marked = names.iter().any(|name| name == PART);
    if names.is_empty() || (is_marked && names.iter().all(|name| is_leftover(name))) {
        return Ok(is_marked);
    }
    Err(BeginError::NotEmpty)
}

/// Opens the mark, or creates it, and keeps other attempts out.
fn lock_part(dir: &Path, exists: bool) -> Result<File, BeginError> {
    let path = dir.join(PART);
    // The owner of the directory must not make root write to another file.
    if exists && !path.symlink_metadata()?.is_file() {
        return Err(BeginError::NotEmpty);
    }
    let part = File::options()
        .read(true)
        .write(true)
        .create_new(!exists)
        .mode(0o600)
        .open(&path)?;
    // Some file systems have no locks.
    if matches!(part.try_lock(), Err(TryLockError::WouldBlock)) {
        return Err(BeginError::InUse);
    }
    // The attempt that held the lock may have finished since the file was opened.
    match path.symlink_metadata() {
        Ok(named) if named.ino() == part.metadata()?.ino() => Ok(part),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Err(BeginError::InUse),
    }
}

fn is_leftover(name: &str) -> bool {
    LEFTOVERS.iter().any(|prefix| name.starts_with(prefix))
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}
