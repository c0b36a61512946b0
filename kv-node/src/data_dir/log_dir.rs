//! Keeps the log outside the data directory (`--wal-dir`).
//!
//! `wal` in the data directory then is a symbolic link, so the data directory alone still leads to
//! everything: for `recover`, for a start without the flag, and for earlier releases. The log gets
//! a subdirectory, because it deletes files, and the directory that the operator names may hold
//! others, such as the log of an etcd.
//!
//! `record_if_failed` and `exists` note I/O errors for the node's status, as signs of a failing
//! disk. `private` creates files and directories that only this user can access.

use std::{
    ffi::OsString,
    fs::{self, File, TryLockError},
    io,
    os::unix::{
        ffi::OsStringExt,
        fs::{MetadataExt, symlink},
    },
    path::{self, Path, PathBuf},
};

use kv_process::{durable, private};
use kv_wal::incidents::{exists, record_if_failed};

/// The log in a data directory, or the link to it.
pub(crate) const LOG_DIR: &str = "wal";
/// The log below `--wal-dir`.
pub(super) const SUBDIRECTORY: &str = "quorate";

/// The file beside such a log that names its data directory.
const OWNER_FILE: &str = "data-dir";

/// Why a node cannot tell which log is its own. Nothing has been changed.
#[derive(Debug, thiserror::Error)]
pub enum LogDirError {
    /// The log is not where `--wal-dir` says.
    #[error(
        "--wal-dir: the log of this node is in {actual}, not in {expected}. Start without the flag, or move the first directory so that it becomes the second"
    )]
    WrongLocation {
        /// Where the log is.
        actual: PathBuf,
        /// Where the flag says it is.
        expected: PathBuf,
    },
    /// The log may have been copied, and only one copy is current.
    #[error(
        "--wal-dir: there are two logs, in {0} and in {1}. This node has used the first: move one of them aside"
    )]
    TwoLogs(PathBuf, PathBuf),
    /// There is a log, but the data directory has never had one.
    #[error(
        "--wal-dir: {0} contains a log, but the data directory is new. If the data directory has a disk of its own, mount \
         that. If this is to be a new member, or a restored one, move {0} aside"
    )]
    UnexpectedLog(PathBuf),
    /// Another data directory, which has used the log last, still leads to it.
    #[error(
        "this data directory is a copy of {0}, and both lead to the same log. To run the copy, replace its link wal by a copy of the \
         log. If it replaces the original permanently, delete the link wal there"
    )]
    OwnedByOtherDir(PathBuf),
    /// The link leads nowhere.
    #[error(
        "the log of this node is missing from {0}, and with it the votes and entries that it acknowledged. Mount its disk, or \
         say where it is now with --wal-dir. If it is lost, remove the member, move its data directory aside, and let it join again"
    )]
    Missing(PathBuf),
    /// Another process holds the lock.
    #[error("the log in {0} is in use by another process: every node needs a --wal-dir of its own")]
    InUse(PathBuf),
    /// A file operation failed.
    #[error(
        "{path} cannot be used for the log: {} (--wal-dir)",
        super::directory_error_hint(.source)
    )]
    Io {
        /// The path that cannot be used.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

fn io_error_at(path: &Path) -> impl Fn(io::Error) -> LogDirError {
    move |source| LogDirError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Makes `wal` in a locked data directory lead to the log below `wal_dir`, or checks that it leads
/// somewhere. Returns the lock on the log, or `None` if the log is inside the data directory and
/// needs none.
///
/// # Errors
/// See [`LogDirError`].
pub(crate) fn set_up(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    has_created_log: bool,
) -> Result<Option<File>, LogDirError> {
    let link_path = data_dir.join(LOG_DIR);
    if let Some(wal_dir) = wal_dir {
        let wal_dir = path::absolute(wal_dir).map_err(io_error_at(wal_dir))?;
        let target_dir = wal_dir.join(SUBDIRECTORY);
        // A directory inside `wal` is on the log's disk already.
        let is_inside_link = wal_dir.ancestors().any(|dir| is_same_path(dir, &link_path));
        if !is_inside_link && !is_same_path(&link_path, &target_dir) {
            let lock = link_to_wal_dir(&link_path, &target_dir, has_created_log)?;
            record_owner(data_dir)?;
            return Ok(Some(lock));
        }
    }

    match fs::read_link(&link_path) {
        Ok(target) if !link_path.exists() => Err(LogDirError::Missing(target)),
        // Only a directory that `--wal-dir` has created gets an owner file. Any other link was made
        // by the operator.
        Ok(target) if target.ends_with(SUBDIRECTORY) => {
            let log_lock = lock(data_dir)?;
            record_owner(data_dir)?;
            Ok(log_lock)
        }
        _ => lock(data_dir),
    }
}

/// Records that a locked log belongs to this data directory. A node that is started on a copy of
/// the directory must not write to the log of the original.
fn record_owner(data_dir: &Path) -> Result<(), LogDirError> {
    let canonical_dir = data_dir.canonicalize().map_err(io_error_at(data_dir))?;
    let file = canonical_dir.join(LOG_DIR).join(OWNER_FILE);
    match fs::read(&file).map(|path| PathBuf::from(OsString::from_vec(path))) {
        Ok(owner) if is_same_dir(&owner, &canonical_dir) => Ok(()),
        // The recorded owner is another directory, whose link still leads to this log.
        Ok(owner) if is_same_dir(&owner.join(LOG_DIR), &canonical_dir.join(LOG_DIR)) => {
            Err(LogDirError::OwnedByOtherDir(owner))
        }
        _ => private::replace(&file, canonical_dir.as_os_str().as_encoded_bytes())
            .map_err(io_error_at(&file)),
    }
}

/// Whether two paths lead to one directory, also through different mounts.
fn is_same_dir(first: &Path, second: &Path) -> bool {
    let file_id = |path: &Path| {
        let metadata = record_if_failed(path, "examine", path.metadata()).ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    file_id(first).is_some_and(|first| Some(first) == file_id(second))
}

/// Locks a log outside its data directory. The lock of the data directory does not cover it,
/// because a copy of that directory contains the same link. Returns `None` if `wal` is not a link,
/// or leads nowhere.
///
/// # Errors
/// If another process has the lock, or the log cannot be read.
pub(crate) fn lock(data_dir: &Path) -> Result<Option<File>, LogDirError> {
    let link_path = data_dir.join(LOG_DIR);
    match link_path.canonicalize() {
        Ok(target) if is_link(&link_path) => lock_dir(&target).map(Some),
        _ => Ok(None),
    }
}

fn is_link(path: &Path) -> bool {
    record_if_failed(path, "examine", path.symlink_metadata())
        .is_ok_and(|metadata| metadata.is_symlink())
}

fn lock_dir(dir: &Path) -> Result<File, LogDirError> {
    let lock = File::open(dir).map_err(io_error_at(dir))?;
    match lock.try_lock() {
        Err(TryLockError::WouldBlock) => Err(LogDirError::InUse(dir.to_owned())),
        // NFS cannot lock directories. The lock of the data directory still keeps a second start of
        // this node out.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(lock),
    }
}

/// Replaces `link_path` by a link to `target_dir`, if that abandons no log and adopts none by
/// mistake, and returns the lock on the target. The log's member ID is checked when it is opened.
fn link_to_wal_dir(
    link_path: &Path,
    target_dir: &Path,
    has_created_log: bool,
) -> Result<File, LogDirError> {
    let current_dir = fs::read_link(link_path).unwrap_or_else(|_| link_path.to_owned());
    let is_log_at_link = contains_log(link_path)?;
    let is_log_at_target = contains_log(target_dir)?;
    match (is_log_at_link, is_log_at_target, has_created_log) {
        (true, true, _) => return Err(LogDirError::TwoLogs(current_dir, target_dir.to_owned())),
        (true, false, _) => {
            let target_dir = target_dir.to_owned();
            return Err(LogDirError::WrongLocation {
                actual: current_dir,
                expected: target_dir,
            });
        }
        (false, true, false) => {
            // If another node is running on that log, `InUse` is the more helpful error.
            lock_dir(target_dir)?;
            return Err(LogDirError::UnexpectedLog(target_dir.to_owned()));
        }
        (false, false, true) => return Err(LogDirError::Missing(target_dir.to_owned())),
        // The operator has moved the log to the target, or the node has no log yet.
        (false, true, true) | (false, false, false) => {}
    }

    create_durably(target_dir).map_err(io_error_at(target_dir))?;
    let lock = lock_dir(target_dir)?;
    replace_with_link(link_path, target_dir).map_err(io_error_at(link_path))?;
    Ok(lock)
}

/// Whether two paths are equal once they are resolved. Unlike with [`is_same_dir`], neither has to
/// exist.
fn is_same_path(first: &Path, second: &Path) -> bool {
    let resolved = |path: &Path| path.canonicalize().or_else(|_| path::absolute(path)).ok();
    resolved(first).is_some_and(|first| Some(first) == resolved(second))
}

fn contains_log(dir: &Path) -> Result<bool, LogDirError> {
    let mut entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        entries => entries.map_err(io_error_at(dir))?.flatten(),
    };
    Ok(entries.any(|entry| {
        entry
            .path()
            .extension()
            .is_some_and(|extension| extension == "wal")
    }))
}

/// Creates a directory durably. If a power failure removed it, acknowledged entries would be lost.
pub(super) fn create_durably(dir: &Path) -> io::Result<()> {
    let dir = &path::absolute(dir)?;
    let missing_count = dir.ancestors().take_while(|dir| !exists(dir)).count();
    private::create_dir(dir)?;

    // Sync the parent of each directory that was just created.
    let mut parents = dir.ancestors().skip(1).take(missing_count);
    parents.try_for_each(durable::sync_dir_if_readable)
}

/// Replaces `link_path` with a link to `target`. A crash midway leaves `link_path` missing, and the
/// next start retries.
fn replace_with_link(link_path: &Path, target: &Path) -> io::Result<()> {
    if link_path.is_symlink() {
        fs::remove_file(link_path)?;
    } else if link_path.exists() {
        fs::remove_dir(link_path)?;
    }

    symlink(target, link_path)?;
    durable::sync_parent(link_path)
}
