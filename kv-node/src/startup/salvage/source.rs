//! Finds the stores and the log, and locks them against nodes without creating a file.
//!
//! The stores and the log are the input of `quorate salvage`.

use std::{
    cmp::Reverse,
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use kv_backup::{PendingRestore, RESTORE_FILE};
use kv_wal::{OpenError, SalvagedLog, log_id, salvage_with_id};

use super::{error::Error, progress::Progress};
use crate::data_dir::{
    identity::{DataDir, Identity},
    log_dir::LOG_DIR,
};

/// A node releases its data directory a moment before its store has closed.
const STORE_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const STORE_LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The stores and the log that were found in a node's directory.
pub(crate) struct SalvageSource {
    dir: PathBuf,
    /// Whether the given path is a store rather than a data directory.
    pub(super) is_store: bool,
    /// The store directories, newest first.
    pub(super) stores: Vec<PathBuf>,
    log_dir: Option<PathBuf>,
    pub(crate) identity: Option<Identity>,
    _locks: Vec<File>,
}

impl SalvageSource {
    /// Finds and locks the stores and the log. `path` is a data directory, or one of its stores; in
    /// the second case, the log beside it is used, but no other store. `wal_dir` overrides the
    /// location of the log.
    pub(crate) fn lock(path: &Path, wal_dir: Option<&Path>) -> Result<SalvageSource, Error> {
        let read_error = |error| Error::Read(path.to_owned(), error);
        let dir = path.canonicalize().map_err(read_error)?;
        let mut names = list_file_names(&dir).map_err(read_error)?;

        // Only the directory of a store has these entries.
        let is_store = names
            .iter()
            .any(|name| name == "CURRENT" || name.starts_with("generation-"));
        names.retain(|name| store_sequence_number(name).is_some());
        names.sort_by_key(|name| Reverse(store_sequence_number(name)));
        let stores = if is_store {
            vec![dir.clone()]
        } else {
            names.iter().map(|name| dir.join(name)).collect()
        };

        let data_dir = match dir.parent() {
            Some(parent) if is_store => parent,
            _ => dir.as_path(),
        };
        let log_dir = match wal_dir {
            Some(wal_dir) => Some(
                resolve_log_dir(wal_dir).map_err(|error| Error::Read(wal_dir.to_owned(), error))?,
            ),
            None => data_dir.join(LOG_DIR).canonicalize().ok(),
        };
        if stores.is_empty() && log_dir.is_none() {
            return Err(Error::NoData(path.to_owned()));
        }

        let mut locks = Vec::from_iter(try_lock_file(&data_dir.join("LOCK"), data_dir)?);
        for store in &stores {
            locks.extend(lock_store(store)?);
        }
        if let Some(log_dir) = &log_dir {
            locks.extend(try_lock_file(log_dir, log_dir)?);
        }

        Ok(SalvageSource {
            identity: DataDir::peek_identity(data_dir),
            dir,
            is_store,
            stores,
            log_dir,
            _locks: locks,
        })
    }

    /// Whether a canonical path is inside the directories being salvaged.
    pub(super) fn contains(&self, path: &Path) -> bool {
        self.log_dir
            .iter()
            .chain([&self.dir])
            .any(|dir| path.starts_with(dir))
    }

    /// Reads the intact parts of the log. `None` if there is no log.
    pub(crate) fn read_log(&self, progress: &mut Progress) -> Result<Option<SalvagedLog>, Error> {
        let Some(dir) = &self.log_dir else {
            return Ok(None);
        };
        progress.print_line(format_args!("Reading {}", dir.display()));

        let member = self.identity.as_ref().map(|identity| identity.node_id);
        // The ID of a log is that of the member that has written it. It is taken from the identity
        // if no segment header can be read.
        let owner = log_id(dir).or(member).unwrap_or(0);
        if let Some(member) = member
            && member != owner
        {
            return Err(Error::ForeignLog {
                dir: dir.clone(),
                owner,
                member,
            });
        }

        match salvage_with_id(dir, owner) {
            Err(OpenError::Missing) => Ok(None),
            result => result.map(Some).map_err(Error::Log),
        }
    }
}

/// The error for a directory that has no data because a restore into it was interrupted, or because
/// no node has loaded the restored backup yet. `None` if neither is the case.
pub(crate) fn pending_restore_error(dir: &Path) -> Option<Error> {
    if PendingRestore::is_unfinished(dir).ok()? {
        return Some(Error::UnfinishedRestore(dir.to_owned()));
    }
    let backup = dir.join(RESTORE_FILE);
    backup.exists().then_some(Error::BackupNotLoaded(backup))
}

fn list_file_names(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Orders store directories by age: `store` is the newest, and `store.damaged-N` was moved aside
/// later if N is higher. `None` for other names.
fn store_sequence_number(name: &str) -> Option<u64> {
    match name {
        "store" => Some(u64::MAX),
        _ => name.strip_prefix("store.damaged-")?.parse().ok(),
    }
}

/// Finds the log directory, given either the node's `--wal-dir` or the log directory itself.
fn resolve_log_dir(wal_dir: &Path) -> io::Result<PathBuf> {
    // A node keeps its log in this subdirectory of `--wal-dir`.
    wal_dir
        .join("quorate")
        .canonicalize()
        .or_else(|_| wal_dir.canonicalize())
}

fn lock_store(store: &Path) -> Result<Option<File>, Error> {
    let deadline = Instant::now() + STORE_LOCK_TIMEOUT;
    loop {
        match try_lock_file(&store.join("LOCK"), store) {
            Err(Error::InUse(_)) if Instant::now() < deadline => {
                thread::sleep(STORE_LOCK_POLL_INTERVAL)
            }
            result => return result,
        }
    }
}

/// Takes a lock that a running node would hold. `None` if the file cannot be opened: a running node
/// would have created it.
fn try_lock_file(path: &Path, guarded_dir: &Path) -> Result<Option<File>, Error> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(Error::Read(path.to_owned(), error));
        }
        Err(_) => return Ok(None),
    };

    // NFS grants only shared locks to readers, and none on directories.
    let result = match file.try_lock() {
        Err(TryLockError::Error(_)) => file.try_lock_shared(),
        result => result,
    };
    match result {
        Err(TryLockError::WouldBlock) => Err(Error::InUse(guarded_dir.to_owned())),
        // A file system that supports neither kind of lock does not prevent the salvage.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(file)),
    }
}
