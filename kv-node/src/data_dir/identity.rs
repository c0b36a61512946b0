//! The identity of a node. It is created at the first start, stored in `<data-dir>/identity.json`,
//! and never used again after the directory is wiped.
//!
//! `incidents` records file errors for the node's status, because they can be the first sign of a
//! failing disk.

mod files;
mod sealed;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use kv_backup::{PendingRestore, RESTORE_FILE};
use kv_process::{durable, private::deny_other_users};
use kv_wal::incidents;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{last_start::LastStart, log_dir};
use crate::format::types::{Ballot, LogSummary, Member};

/// The version of the data directory's layout that this release writes, and the newest it reads.
const NEWEST_FORMAT: u32 = 1;
/// Prefixes of the names that are expected in a data directory: our own files, and what file
/// systems create.
const EXPECTED_PREFIXES: [&str; 8] = [
    "LOCK",
    "identity.",
    "revisions.",
    "wal",
    "store",
    // The directory of self-signed certificates.
    "fixtures",
    RESTORE_FILE,
    "lost+found",
];

/// Maximum number of remembered former members. Beyond it, the oldest is forgotten.
const FORMER_MEMBERS_MAX: usize = 64;

/// The database in a data directory of etcd.
const ETCD_DB_PATH: &str = "member/snap/db";

/// The contents of `identity.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    format: u32,
    /// This node's ID in Raft.
    pub node_id: u64,
    /// Whether this node has created its log. If the log is missing later, it is not replaced by an
    /// empty one.
    #[serde(default)]
    pub log_created: bool,
    /// If a client added this member before its node started (`member add`): the random number with
    /// which the node claimed the member's ID, see [`Member::claim`]. Otherwise 0.
    #[serde(default)]
    pub claim: u64,
    /// The hash of the backup from which its cluster was created, if any.
    #[serde(default)]
    pub restored: Option<String>,
    /// Whether this node was removed from its cluster. It then never starts again.
    #[serde(default)]
    pub removed: bool,
    /// Whether this node has asked to leave and has not learned the outcome yet. Earlier releases
    /// do not have this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// Whether the directory has turned out to be an older copy, such as a restored disk, which has
    /// lost votes or entries. Earlier releases do not have this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
    /// Whether this node has left its cluster. The directory can then be emptied for a new member.
    #[serde(default)]
    pub left: bool,
    /// Whether this node has asked to join and does not know yet that it was admitted. Until then,
    /// a cluster that does not know this node has not removed it: the admission may have been lost.
    #[serde(default)]
    pub joining: bool,
    /// The cluster that this node belongs to, once that is decided.
    pub cluster_id: Option<u64>,
    /// The proposal for a new cluster, with its ID and first voters, that this node agrees to.
    pub ballot: Option<Ballot>,
    /// The lowest node ID among the authors of the ballots that it has ever agreed to. It refuses
    /// ballots of authors with a higher ID, see [`crate::cluster::bootstrap::agree`].
    #[serde(default)]
    pub floor: Option<u64>,
    /// The last known members. If the store must be rebuilt, they are asked for a snapshot.
    #[serde(default)]
    pub members: BTreeMap<u64, Member>,
    /// How this node described itself when it was started last. Earlier releases do not have this
    /// field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_start: Option<LastStart>,
    /// The bytes of memory that are exempt from the quota, for a store that was filled before
    /// memory counted towards it, see `data_dir::allowance`. `None` means unlimited. Earlier
    /// releases do not have this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) quota_allowance: Option<u64>,
    /// The ID of the cluster's history and the terms of the log, see
    /// `consensus::raft::term_history`. Earlier releases do not have this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) terms: Option<LogSummary>,
    /// The peer URLs of nodes with another history that are not among `members`, see
    /// `cluster::log_survey`. Earlier releases do not have this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rival_urls: Vec<String>,
    /// The IDs of the members that this node has seen leave, the latest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) former_members: Vec<u64>,
    /// The clusters that `recover` has replaced with this node's cluster, see `cluster::fencing`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) predecessors: Vec<Predecessor>,
    /// The ID of the cluster that has replaced this node's cluster. The node then never starts
    /// again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replaced_by: Option<u64>,
    /// Whether the directory may hold writes that the cluster lacks, so that only an operator may
    /// discard it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) may_be_last_copy: bool,
    /// If members have committed conflicting logs: the voters of the side to which this node has
    /// yielded, see `consensus::raft::forks`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) outvoted_by: BTreeSet<u64>,
}

/// A cluster that `recover` has replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Predecessor {
    pub cluster_id: u64,
    /// The member from whose data the new cluster was created. `None` if the operator has returned
    /// to data that this cluster had fenced.
    pub survivor_id: Option<u64>,
}

impl Identity {
    /// The identity of a new node.
    pub(crate) fn new(node_id: u64) -> Identity {
        Identity {
            format: NEWEST_FORMAT,
            node_id,
            log_created: false,
            claim: 0,
            restored: None,
            removed: false,
            leaving: false,
            rolled_back: false,
            left: false,
            joining: false,
            cluster_id: None,
            ballot: None,
            floor: None,
            members: BTreeMap::new(),
            last_start: None,
            quota_allowance: None,
            terms: None,
            rival_urls: Vec::new(),
            former_members: Vec::new(),
            predecessors: Vec::new(),
            replaced_by: None,
            may_be_last_copy: false,
            outvoted_by: BTreeSet::new(),
        }
    }

    /// Replaces the member list, and adds the members that are no longer in it to `former_members`.
    pub(crate) fn set_members(&mut self, members: BTreeMap<u64, Member>) {
        self.former_members.extend(self.members.keys());
        self.former_members.retain(|id| !members.contains_key(id));
        let excess = self.former_members.len().saturating_sub(FORMER_MEMBERS_MAX);
        self.former_members.drain(..excess);

        self.members = members;
    }

    /// Agrees to a ballot. The caller has checked that its author's ID is at most `floor`.
    pub(crate) fn accept_ballot(&mut self, ballot: Ballot) {
        self.floor = Some(ballot.author);
        self.ballot = Some(ballot);
    }
}

/// Why the data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DirError {
    /// Another process holds the lock.
    #[error(
        "data directory {0} is in use by another process: stop that node, or start this one with another --data-dir"
    )]
    InUse(PathBuf),
    /// The directory belongs to etcd.
    #[error(
        "{0} is an etcd data directory. Stop etcd, create a new directory from it, and start the node with that: \
         quorate snapshot restore {quoted_path} --data-dir NEW-DIR (all members of a cluster must restore the same copy)",
        quoted_path = kv_process::shell::shell_quote(.0)
    )]
    Etcd(PathBuf),
    /// `snapshot restore` or `recover` has not finished filling the directory.
    #[error(
        "data directory {0} contains an unfinished restore, so the node would start without its data: run \
         `quorate snapshot restore` or `quorate recover` again until it succeeds, or wait for it if it is still running. \
         To start without the data instead, move the directory aside"
    )]
    RestoreUnfinished(PathBuf),
    /// The directory cannot be shared, because it contains the data of a node that did not share
    /// it.
    #[error(
        "{0} contains the data of a single node: start that without --shared-data-dir, or move identity.*, wal and \
         store to {0}/node-1 first"
    )]
    HasUnsharedData(PathBuf),
    /// The directory cannot be shared, because a backup was restored into it.
    #[error(
        "{0} contains a restored backup: restore it into {0}/node-1 instead, and start that member once without \
         --shared-data-dir"
    )]
    HasRestoredBackup(PathBuf),
    /// A file operation failed.
    #[error(
        "cannot use {path} for the node's data: {} (--data-dir)",
        super::directory_error_hint(.source)
    )]
    Io {
        /// The path that cannot be used.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Written by a later release.
    #[error(
        "data directory {path} has format {found}, this release reads up to {NEWEST_FORMAT}: run a newer release on it"
    )]
    NewerFormat {
        /// The identity file.
        path: PathBuf,
        /// The format version in the file.
        found: u32,
    },
    /// The identity file is damaged.
    #[error(
        "{path} cannot be read: restore it from a backup, or remove the member, move its data directory aside, and let it join again. \
         If it is the last member, save its data: `quorate salvage DATA_DIR --to FILE`"
    )]
    Damaged {
        /// The identity file.
        path: PathBuf,
        /// The cause.
        source: serde_json::Error,
    },
    /// There is a log without its identity.
    #[error(
        "{path} contains the log of member {owner:x}, but not its identity.json: restore that from a backup, or remove the member, \
         move its data directory aside, and let it join again. If it is the last member, save its data: `quorate salvage DATA_DIR --to FILE`"
    )]
    LogWithoutIdentity {
        /// The data directory.
        path: PathBuf,
        /// The ID in the log.
        owner: u64,
    },
}

/// An identity in memory, which replaces the data directory in a simulation.
pub type StoredIdentity = Arc<Mutex<Option<Identity>>>;

/// A data directory locked by this process.
pub struct DataDir(Backing);

enum Backing {
    Disk {
        path: PathBuf,
        locks: Vec<File>,
    },
    Memory(StoredIdentity),
    /// The lock has been released, and another node may hold it now.
    Released(PathBuf),
}

fn released_error(path: &Path) -> DirError {
    DirError::Io {
        path: path.to_owned(),
        source: io::Error::other("the node has stopped"),
    }
}

impl DataDir {
    /// Keeps the identity in memory instead of on disk.
    pub fn in_memory(identity: StoredIdentity) -> DataDir {
        DataDir(Backing::Memory(identity))
    }

    /// Creates the directory if it is missing, locks it, and makes it private to this user.
    ///
    /// # Errors
    /// See `DirError`.
    pub fn open(path: &Path) -> Result<DataDir, DirError> {
        DataDir::check_restore_finished(path)?;
        DataDir::open_for_restore(path)
    }

    /// Checks that no restore into a directory is running, or was interrupted.
    ///
    /// # Errors
    /// [`DirError::RestoreUnfinished`], or if the directory cannot be examined.
    pub(crate) fn check_restore_finished(path: &Path) -> Result<(), DirError> {
        let path = path.to_owned();
        match incidents::record_if_failed(&path, "examine", PendingRestore::is_unfinished(&path)) {
            Ok(false) => Ok(()),
            Ok(true) => Err(DirError::RestoreUnfinished(path)),
            Err(source) => Err(DirError::Io { path, source }),
        }
    }

    /// Like [`DataDir::open`], for the command that fills the directory.
    ///
    /// # Errors
    /// See `DirError`.
    pub(crate) fn open_for_restore(path: &Path) -> Result<DataDir, DirError> {
        let io_error = |source| DirError::Io {
            path: path.to_owned(),
            source,
        };
        if DataDir::is_etcd_dir(path) && !DataDir::has_identity(path) {
            return Err(DirError::Etcd(path.to_owned()));
        }

        log_dir::create_durably(path).map_err(io_error)?;
        let lock = File::options()
            .create(true)
            .append(true)
            .open(path.join("LOCK"))
            .map_err(io_error)?;

        match lock.try_lock() {
            Ok(()) => {
                make_private(path);
                Ok(DataDir(Backing::Disk {
                    path: path.to_owned(),
                    locks: vec![lock],
                }))
            }
            Err(TryLockError::WouldBlock) => Err(DirError::InUse(path.to_owned())),
            Err(TryLockError::Error(source)) => Err(io_error(source)),
        }
    }

    /// Holds the lock of a log outside the directory (`--wal-dir`) until the directory is unlocked.
    pub(crate) fn keep_log_lock(&mut self, lock: Option<File>) {
        if let Backing::Disk { locks, .. } = &mut self.0 {
            locks.extend(lock);
        }
    }

    /// Unlocks the directory. It can be neither read nor changed through this value afterwards.
    pub(crate) fn release(&mut self) {
        if let Backing::Disk { path, .. } = &self.0 {
            self.0 = Backing::Released(path.clone());
        }
    }

    /// Whether a directory contains the data of an etcd.
    pub(crate) fn is_etcd_dir(path: &Path) -> bool {
        incidents::exists(&path.join(ETCD_DB_PATH))
    }

    /// Whether a directory contains the identity of a node.
    pub(crate) fn has_identity(path: &Path) -> bool {
        files::has_identity(path)
    }

    /// Whether a node runs on a directory.
    pub(crate) fn is_locked(path: &Path) -> bool {
        let lock = File::open(path.join("LOCK"));
        lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// The identity in a directory that is not locked, if it can be read.
    pub(crate) fn peek_identity(path: &Path) -> Option<Identity> {
        files::load(path).ok()?
    }

    /// The stored identity, if there is one.
    ///
    /// # Errors
    /// See `DirError`.
    pub(crate) fn load(&self) -> Result<Option<Identity>, DirError> {
        match &self.0 {
            Backing::Disk { path, .. } => files::load(path),
            Backing::Memory(identity) => Ok(identity.lock().clone()),
            Backing::Released(path) => Err(released_error(path)),
        }
    }

    /// Stores the identity again if one of its files is not intact. A failure is only reported,
    /// because a full disk must not keep a member from starting.
    pub(crate) fn repair_identity_files(&self, identity: &Identity) {
        if let Backing::Disk { path, .. } = &self.0
            && let Err(error) = files::repair(path, identity)
        {
            incidents::warn(
                path,
                format!("cannot store two copies of the identity: {error}"),
            );
        }
    }

    /// Checks that the directory contains no log other than that of `member`. With `None`, it must
    /// contain no log at all.
    ///
    /// # Errors
    /// If it contains the log of another member.
    pub(crate) fn check_log_owner(&self, member: Option<u64>) -> Result<(), DirError> {
        if let Backing::Disk { path, .. } = &self.0
            && let Some(owner) = files::log_owner(path).filter(|owner| Some(*owner) != member)
        {
            let path = path.clone();
            return Err(DirError::LogWithoutIdentity { path, owner });
        }
        Ok(())
    }

    /// Removes the data of a member. The identity goes last, so that a crash in between does no
    /// harm.
    ///
    /// # Errors
    /// When a file operation fails, or the data is not that of the stored identity.
    pub(crate) fn clear(&self) -> Result<(), DirError> {
        self.check_log_owner(self.load()?.map(|identity| identity.node_id))?;
        if let Backing::Disk { path, .. } = &self.0 {
            remove_log_and_store(path).map_err(|source| DirError::Io {
                path: path.clone(),
                source,
            })?;
        }
        self.remove_identity()
    }

    /// Removes the identity, and nothing else.
    ///
    /// # Errors
    /// When a file operation fails.
    pub(crate) fn remove_identity(&self) -> Result<(), DirError> {
        let path = match &self.0 {
            Backing::Disk { path, .. } => path,
            Backing::Released(path) => return Err(released_error(path)),
            // Only the identity is in memory: the simulation keeps the log and the store.
            Backing::Memory(identity) => {
                *identity.lock() = None;
                return Ok(());
            }
        };

        files::remove(path).map_err(|source| DirError::Io {
            path: path.clone(),
            source,
        })
    }

    /// Stores the identity durably: once this returns, it survives a power cut.
    ///
    /// # Errors
    /// When a file operation fails.
    pub fn save(&self, identity: &Identity) -> Result<(), DirError> {
        let dir = match &self.0 {
            Backing::Disk { path, .. } => path,
            Backing::Released(path) => return Err(released_error(path)),
            Backing::Memory(stored) => {
                *stored.lock() = Some(identity.clone());
                return Ok(());
            }
        };
        files::save(dir, identity)
    }
}

fn remove_log_and_store(dir: &Path) -> io::Result<()> {
    remove_log_files(&dir.join("wal"))?;
    match fs::remove_dir_all(dir.join("store")) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Removes the files of a log. Its directory may be the mount point of a disk, which cannot be
/// removed, and neither can `lost+found` in it.
fn remove_log_files(log: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(log) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };

    for entry in entries {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            fs::remove_file(entry.path())?;
        }
    }
    durable::sync_dir(log)
}

/// Makes a data directory private. An earlier release, or the user who created it, may have left it
/// readable.
fn make_private(path: &Path) {
    let path_shown = path.display();
    // Entries with other names do not belong to the node, and keep their permissions.
    let was_accessible = deny_other_users(path, |name| {
        EXPECTED_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
    });
    match was_accessible {
        Ok(false) => {}
        Ok(true) => {
            tracing::info!(
                "other users of this machine can no longer read data directory {path_shown}"
            )
        }
        // An I/O error points to a failing disk, not to a wrong owner.
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error()) => {
            incidents::warn(
                path,
                format!("cannot check who may read the data directory: {error}"),
            );
        }
        Err(error) => tracing::warn!(
            "other users of this machine can read data directory {path_shown}, which contains the secret for all \
             tokens ({error}): make the user that runs the node its owner"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_persists_and_the_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path()).unwrap();
        assert_eq!(data_dir.load().unwrap(), None);

        let identity = Identity {
            cluster_id: Some(7),
            ..Identity::new(42)
        };
        data_dir.save(&identity).unwrap();
        assert!(matches!(DataDir::open(dir.path()), Err(DirError::InUse(_))));

        drop(data_dir);
        assert_eq!(
            DataDir::open(dir.path()).unwrap().load().unwrap(),
            Some(identity)
        );
    }

    #[test]
    fn released_dir_rejects_changes_and_can_be_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let mut earlier = DataDir::open(dir.path()).unwrap();
        earlier.release();

        let next = DataDir::open(dir.path()).unwrap();
        next.save(&Identity::new(2)).unwrap();

        assert!(earlier.save(&Identity::new(1)).is_err());
        assert!(earlier.clear().is_err());
        assert_eq!(next.load().unwrap(), Some(Identity::new(2)));
    }

    #[test]
    fn removing_the_identity_keeps_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path()).unwrap();
        fs::create_dir(dir.path().join("wal")).unwrap();
        data_dir.save(&Identity::new(42)).unwrap();

        data_dir.remove_identity().unwrap();

        let has_log = dir.path().join("wal").exists();
        assert_eq!((data_dir.load().unwrap(), has_log), (None, true));
    }

    #[test]
    fn a_log_on_a_disk_of_its_own_can_be_cleared() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path()).unwrap();
        data_dir.save(&Identity::new(42)).unwrap();
        let log = dir.path().join("wal");
        fs::create_dir_all(log.join("lost+found")).unwrap();
        fs::write(log.join("segment"), "").unwrap();

        data_dir.clear().unwrap();

        assert_eq!(data_dir.load().unwrap(), None);
        assert!(log.join("lost+found").is_dir() && !log.join("segment").exists());
    }

    #[test]
    fn etcd_dir_is_rejected_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("member/snap")).unwrap();
        fs::write(dir.path().join(ETCD_DB_PATH), "").unwrap();

        assert!(matches!(DataDir::open(dir.path()), Err(DirError::Etcd(_))));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_file_of_another_user_is_not_called_a_directory() {
        let error = DirError::Io {
            path: "d/identity.json".into(),
            source: io::ErrorKind::PermissionDenied.into(),
        };
        let message = error.to_string();
        assert!(
            message.starts_with("cannot use d/identity.json"),
            "{message}"
        );
        assert!(message.contains("chown -R"), "{message}");
    }

    #[test]
    fn newer_format_and_damaged_file_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(dir.path()).unwrap();

        fs::write(
            dir.path().join("identity.json"),
            r#"{"format": 9, "what": "ever"}"#,
        )
        .unwrap();
        let error = data_dir.load().unwrap_err().to_string();
        assert!(
            error.contains("has format 9") && error.contains("newer release"),
            "{error}"
        );

        fs::write(dir.path().join("identity.json"), "{").unwrap();
        let error = data_dir.load().unwrap_err().to_string();
        assert!(error.contains("identity.json cannot be read"), "{error}");
    }
}
