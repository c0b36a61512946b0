//! Finds the stores and the log, and locks them against nodes without creating a file.

use std::{
    cmp::Reverse,
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use kv_backup::{RESTORE_FILE, internals::PendingRestore};
use kv_wal::{
    OpenError,
    internals::{SalvagedLog, log_id, salvage_with_id},
};

use super::{error::Error, progress::Progress};
use crate::data_dir::{
    identity::{DataDir, Identity},
    log_dir::LOG,
};

/// A node releases its data directory a moment before its store has closed.
const CLOSING_WAIT_MAX: Duration = Duration::from_secs(5);
const CLOSING_POLL: Duration = Duration::from_millis(5);

/// The stores and the log that were found in a node's directory.
pub(crate) struct Site {
    dir: PathBuf,
    /// Whether the given path is a store rather than a data directory.
    pub(super) is_store: bool,
    /// The store directories, newest first.
    pub(super) stores: Vec<PathBuf>,
    log: Option<PathBuf>,
    pub(crate) identity: Option<Identity>,
    _locks: Vec<File>,
}

impl Site {
    /// `path` is a data directory, or one of its stores. Then the log beside it is used, but no
    /// other store.
    pub(crate) fn lock(path: &Path, wal_dir: Option<&Path>) -> Result<Site, Error> {
        let unreadable = |error| Error::Read(path.to_owned(), error);
        let dir = path.canonicalize().map_err(unreadable)?;
        let mut names = names_in(&dir).map_err(unreadable)?;
        let is_store = names
            .iter()
            .any(|name| name == "CURRENT" || name.starts_with("generation-"));
        names.retain(|name| recency(name).is_some());
        names.sort_by_key(|name| Reverse(recency(name)));
        let stores = if is_store {
            vec![dir.clone()]
        } else {
            names.iter().map(|name| dir.join(name)).collect()
        };
        let data_dir = dir.parent().filter(|_| is_store).unwrap_or(&dir);
        let log = match wal_dir {
            Some(wal_dir) => {
                Some(log_in(wal_dir).map_err(|error| Error::Read(wal_dir.to_owned(), error))?)
            }
            None => data_dir.join(LOG).canonicalize().ok(),
        };
        if stores.is_empty() && log.is_none() {
            return Err(Error::NoData(path.to_owned()));
        }
        let mut locks = Vec::from_iter(lock(&data_dir.join("LOCK"), data_dir)?);
        for store in &stores {
            locks.extend(lock_store(store)?);
        }
        if let Some(log) = &log {
            locks.extend(lock(log, log)?);
        }
        Ok(Site {
            identity: DataDir::peek(data_dir),
            dir,
            is_store,
            stores,
            log,
            _locks: locks,
        })
    }

    /// Whether a canonical path is inside the directories being salvaged.
    pub(super) fn contains(&self, path: &Path) -> bool {
        self.log
            .iter()
            .chain([&self.dir])
            .any(|dir| path.starts_with(dir))
    }

    /// `None` if there is no log.
    pub(crate) fn read_log(&self, progress: &mut Progress) -> Result<Option<SalvagedLog>, Error> {
        let Some(dir) = &self.log else {
            return Ok(None);
        };
        progress.say(format_args!("Reading {}", dir.display()));
        let member = self.identity.as_ref().map(|identity| identity.node_id);
        let owner = log_id(dir).or(member).unwrap_or(0);
        if let Some(member) = member.filter(|member| *member != owner) {
            return Err(Error::ForeignLog {
                dir: dir.clone(),
                owner,
                member,
            });
        }
        match salvage_with_id(dir, owner) {
            Err(OpenError::Missing) => Ok(None),
            read => read.map(Some).map_err(Error::Log),
        }
    }
}

/// Explains a directory without data, if a restore into it has not been completed by a node's first
/// start.
pub(crate) fn pending_restore(dir: &Path) -> Option<Error> {
    if PendingRestore::is_marked(dir).ok()? {
        return Some(Error::Unfinished(dir.to_owned()));
    }
    let backup = dir.join(RESTORE_FILE);
    backup.exists().then_some(Error::NotLoaded(backup))
}

fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    fs::read_dir(dir)?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Higher for a later store; `None` for other names.
fn recency(name: &str) -> Option<u64> {
    match name {
        "store" => Some(u64::MAX),
        _ => name.strip_prefix("store.damaged-")?.parse().ok(),
    }
}

/// Finds the log directory, given either the node's `--wal-dir` or the log directory itself.
fn log_in(wal_dir: &Path) -> io::Result<PathBuf> {
    wal_dir
        .join("quorate")
        .canonicalize()
        .or_else(|_| wal_dir.canonicalize())
}

fn lock_store(store: &Path) -> Result<Option<File>, Error> {
    let deadline = Instant::now() + CLOSING_WAIT_MAX;
    loop {
        match lock(&store.join("LOCK"), store) {
            Err(Error::InUse(_)) if Instant::now() < deadline => thread::sleep(CLOSING_POLL),
            locked => return locked,
        }
    }
}

/// Takes a lock that a node would hold. A running one has created the file.
fn lock(path: &Path, owner: &Path) -> Result<Option<File>, Error> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(Error::Read(path.to_owned(), error));
        }
        Err(_) => return Ok(None),
    };
    // NFS grants only shared locks to readers, and none on directories.
    let locked = match file.try_lock() {
        Err(TryLockError::Error(_)) => file.try_lock_shared(),
        locked => locked,
    };
    match locked {
        Err(TryLockError::WouldBlock) => Err(Error::InUse(owner.to_owned())),
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(file)),
    }
}
