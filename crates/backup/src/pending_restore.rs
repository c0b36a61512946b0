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

use kv_process::durable::sync_dir;

/// The name of the backup file in a data directory that is to be restored from it.
pub const RESTORE_FILE: &str = "restore.quorate";
/// The temporary name of the backup. Earlier releases used the same one, so their interrupted
/// restores are recognized too.
const PARTIAL_FILE: &str = "restore.quorate.part";
/// The top directory of an empty volume often contains this.
const LOST_AND_FOUND: &str = "lost+found";
/// Prefixes of the names of all files that an attempt creates.
const ATTEMPT_FILE_PREFIXES: [&str; 3] = ["restore.quorate.", "identity.", "LOCK"];

/// Why a directory cannot be filled.
#[derive(Debug, thiserror::Error)]
pub enum BeginRestoreError {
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

/// A locked, unfinished data directory. If this is dropped, the directory stays unfinished, and
/// the space of the backup is freed.
#[derive(Debug)]
pub struct PendingRestore {
    dir: PathBuf,
    partial_file: File,
    /// The directories that did not exist, innermost first.
    created_dirs: Vec<PathBuf>,
    /// Whether the partial file was left by an earlier attempt.
    is_retry: bool,
    has_partial_file: bool,
}

impl PendingRestore {
    /// Whether a directory is unfinished. One that already has a `store` is not: an earlier release
    /// ignores the partial file, and may have served from the directory since.
    ///
    /// # Errors
    /// When the directory cannot be examined.
    pub fn is_unfinished(dir: &Path) -> io::Result<bool> {
        Ok(dir.join(PARTIAL_FILE).try_exists()? && !dir.join("store").try_exists()?)
    }

    /// Creates a directory if it is missing, and durably creates the partial file in it. Removes
    /// the files of an earlier, unfinished attempt.
    ///
    /// # Errors
    /// [`BeginRestoreError`].
    pub fn begin(dir: &Path) -> Result<PendingRestore, BeginRestoreError> {
        let dir = path::absolute(dir)?;
        let missing = dir.ancestors().take_while(|dir| !dir.exists());
        let created_dirs = missing.map(Path::to_owned).collect();
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;

        let is_retry = has_unfinished_attempt(&dir)?;
        let partial_file = lock_partial_file(&dir, is_retry)?;
        let restore = PendingRestore {
            dir,
            partial_file,
            created_dirs,
            is_retry,
            has_partial_file: true,
        };

        restore.remove_files_of_attempt()?;
        restore.sync_dirs()?;
        Ok(restore)
    }

    /// The file for the backup. It is empty at first, and open for reading and writing.
    pub fn file(&self) -> &File {
        &self.partial_file
    }

    /// The path of [`PendingRestore::file`].
    pub fn path(&self) -> PathBuf {
        self.dir.join(PARTIAL_FILE)
    }

    /// Gives the backup its final name, which finishes the directory. The contents of all other
    /// files must be durable.
    ///
    /// # Errors
    /// When a file operation fails.
    pub fn finish(mut self) -> io::Result<()> {
        self.partial_file.sync_all()?;
        // The backup must not appear without the files beside it.
        sync_dir(&self.dir)?;
        fs::rename(self.path(), self.dir.join(RESTORE_FILE))?;
        self.has_partial_file = false;
        sync_dir(&self.dir)
    }

    /// Leaves the directory as it was found: missing, empty, or unfinished after an earlier
    /// attempt. Returns whether the partial file is gone.
    pub fn abort(mut self) -> bool {
        if self.is_retry || self.remove_files_of_attempt().is_err() {
            return false;
        }

        // If this fails, the directory stays unfinished, which is safe.
        self.has_partial_file = fs::remove_file(self.path()).is_err();
        for dir in &self.created_dirs {
            let _ = fs::remove_dir(dir);
        }
        !self.has_partial_file
    }

    /// Empties the partial file, and removes all other files that an attempt has written.
    fn remove_files_of_attempt(&self) -> io::Result<()> {
        self.partial_file.set_len(0)?;
        for name in list_file_names(&self.dir)? {
            if name != PARTIAL_FILE && is_file_of_attempt(&name) {
                fs::remove_file(self.dir.join(name))?;
            }
        }
        Ok(())
    }

    fn sync_dirs(&self) -> io::Result<()> {
        sync_dir(&self.dir)?;
        for parent in self.created_dirs.iter().filter_map(|dir| dir.parent()) {
            match sync_dir(parent) {
                // A user may be allowed to create a directory, but not to read its parent.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                result => result?,
            }
        }
        Ok(())
    }
}

impl Drop for PendingRestore {
    fn drop(&mut self) {
        if self.has_partial_file {
            // A partial backup could keep the disk full. The next attempt removes what remains.
            let _ = self.remove_files_of_attempt();
        }
    }
}

/// Whether a directory contains the files of an unfinished attempt. Fails if it has others.
fn has_unfinished_attempt(dir: &Path) -> Result<bool, BeginRestoreError> {
    let mut names = list_file_names(dir)?;
    names.retain(|name| name != LOST_AND_FOUND);
    let has_partial_file = names.iter().any(|name| name == PARTIAL_FILE);
    if names.is_empty() || (has_partial_file && names.iter().all(|name| is_file_of_attempt(name))) {
        return Ok(has_partial_file);
    }
    Err(BeginRestoreError::NotEmpty)
}

/// Opens or creates the partial file, and locks it to keep other attempts out.
fn lock_partial_file(dir: &Path, exists: bool) -> Result<File, BeginRestoreError> {
    let path = dir.join(PARTIAL_FILE);
    // Refuse a symbolic link, with which the owner of the directory could make root write to
    // another file.
    if exists && !path.symlink_metadata()?.is_file() {
        return Err(BeginRestoreError::NotEmpty);
    }

    let file = File::options()
        .read(true)
        .write(true)
        .create_new(!exists)
        .mode(0o600)
        .open(&path)?;
    // Other errors are ignored, because some file systems have no locks.
    if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
        return Err(BeginRestoreError::InUse);
    }

    // The attempt that held the lock may have finished since the file was opened.
    match path.symlink_metadata() {
        Ok(metadata) if metadata.ino() == file.metadata()?.ino() => Ok(file),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Err(BeginRestoreError::InUse),
    }
}

fn is_file_of_attempt(name: &str) -> bool {
    ATTEMPT_FILE_PREFIXES
        .iter()
        .any(|prefix| name.starts_with(prefix))
}

fn list_file_names(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}
