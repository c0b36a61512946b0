//! Backups: what `Maintenance.Snapshot` streams, clients save, and new clusters start from.
//!
//! A backup is an etcd database file ([`etcd`]), so that etcd's tools can read it, and users can
//! migrate in both directions. Release 0.1 had its own format ([`legacy`]).
//!
//! A bbolt file begins with the locations of everything else, so a backup reads the store twice:
//! once to measure, once to write. The only library for the format, bbolt-rs, cannot write it as a
//! stream, and trusts the contents of the files that it maps into memory.

mod bolt;
mod digest;
mod error;
pub mod etcd;
pub mod etcd_log;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod initial_member;
pub mod legacy;
mod pending_restore;
mod revision_change;
mod supersede;
mod terms;

pub use bolt::ReadAt;
pub use error::{BackupError, Hash};
// The name of the backup that a restore leaves in a data directory for the node to load.
pub use etcd::{
    origin::BackupOrigin,
    write::{records_ending_at, write_with_origin},
};
// An initial member of the cluster that starts from a backup.
pub use initial_member::Founder;
pub use pending_restore::{BeginRestoreError, PendingRestore, RESTORE_FILE};
pub use revision_change::RevisionChange;
// Whether a newer backup is complete, and its cluster had all the writes in an older one.
pub use supersede::supersedes;
pub use terms::{LogEnd, LogTerms, Term};

use std::{
    fs::File,
    io::{self, BufReader, Read, Seek, Write},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

/// The name of the file beside [`RESTORE_FILE`] that contains [`Changes`].
const CHANGES_FILE: &str = "restore.quorate.json";

/// A backup in one of the two formats.
pub enum Backup {
    /// A database of etcd.
    Etcd(etcd::Database<File>),
    /// The format of release 0.1.
    Legacy(Box<legacy::Decoder<BufReader<File>>>),
}

impl Backup {
    /// Opens a backup.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn open(path: &Path) -> Result<Backup, BackupError> {
        Backup::of_file(File::open(path)?)
    }

    /// Like [`Backup::open`], for a file that is open already.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn of_file(mut file: File) -> Result<Backup, BackupError> {
        file.rewind()?;
        let mut magic = Vec::new();
        (&mut file)
            .take(legacy::MAGIC_PREFIX.len() as u64)
            .read_to_end(&mut magic)?;

        if magic == legacy::MAGIC_PREFIX {
            file.rewind()?;
            let decoder = legacy::Decoder::new(BufReader::new(file))?;
            return Ok(Backup::Legacy(Box::new(decoder)));
        }
        Ok(Backup::Etcd(etcd::Database::open(file)?))
    }

    /// The hash of a backup. Reads and checks all of it.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn hash_of(path: &Path) -> Result<Hash, BackupError> {
        match Backup::open(path)? {
            Backup::Etcd(database) => Ok(database.check()?.hash),
            Backup::Legacy(_) => {
                let (_manifest, hash, _bytes) = legacy::check(BufReader::new(File::open(path)?))?;
                Ok(hash)
            }
        }
    }
}

/// The format and size of a backup according to its first bytes. With this, a stream can be refused
/// before it is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Beginning {
    /// A database of etcd.
    Etcd {
        /// The length of its pages. A hash can follow them, or space that etcd has allocated ahead.
        bytes: u64,
    },
    /// The format of release 0.1, which does not announce its length.
    Legacy,
}

impl Beginning {
    /// The number of bytes that [`Beginning::of`] needs: two pages of the largest size.
    pub const BYTES: u64 = 128 << 10;

    /// Recognizes a backup by its first [`Beginning::BYTES`]. `None` if it is not a backup.
    pub fn of(bytes: &[u8]) -> Option<Beginning> {
        if bytes.starts_with(legacy::MAGIC_PREFIX) {
            return Some(Beginning::Legacy);
        }
        let bytes = bolt::declared_size_bytes(bytes).ok()?;
        Some(Beginning::Etcd { bytes })
    }
}

/// The adjustments that a node makes to a backup's data when it restores them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Changes {
    /// Added to the revision. All revisions up to the new one then count as compacted, so that a
    /// client which knows a later revision than the backup reads everything again, instead of
    /// waiting for that revision.
    pub revisions_skipped: i64,
}

impl Changes {
    /// Stores the changes durably in a data directory. Call this before the backup is moved there.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let mut file = File::create(Changes::file(dir))?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()
    }

    /// Reads the changes from a data directory. Returns the default if it has no such file.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn load(dir: &Path) -> io::Result<Changes> {
        match std::fs::read(Changes::file(dir)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Changes::default()),
            Err(error) => Err(error),
        }
    }

    /// The path of the file with the changes in a data directory.
    pub fn file(dir: &Path) -> PathBuf {
        dir.join(CHANGES_FILE)
    }
}
