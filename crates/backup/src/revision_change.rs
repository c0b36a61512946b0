//! The file beside a restored backup that says at which revision its cluster begins.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
};

use kv_core::RevisionSkip;
use serde::{Deserialize, Serialize};

use crate::Changes;

/// The contents of [`Changes::file`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum RevisionChange {
    /// Adds a fixed number to the revision, which may be 0.
    Bump(Changes),
    /// The cluster chooses its revision. Release 0.1.5 cannot parse this, so it refuses to start
    /// instead of reusing revisions.
    Skip {
        /// What becomes of the history.
        skip: RevisionSkip,
    },
}

impl RevisionChange {
    /// Stores the change durably in a data directory. Call this before the backup is moved there.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        let mut file = File::create(Changes::file(dir))?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.sync_all()
    }

    /// Reads the change from a data directory. Without the file, the revision stays as it is.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn load(dir: &Path) -> io::Result<RevisionChange> {
        match fs::read(Changes::file(dir)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Ok(RevisionChange::Bump(Changes::default()))
            }
            Err(error) => Err(error),
        }
    }

    /// Identifies the data that results from the backup with this hash. The IDs of a cluster are
    /// derived from it, so members that were restored with different flags never form one.
    pub fn identify(&self, backup_hash: &str) -> String {
        match self {
            RevisionChange::Bump(changes) => match changes.revisions_skipped {
                0 => backup_hash.to_owned(),
                skipped => format!("{backup_hash}+{skipped}"),
            },
            RevisionChange::Skip { skip } => match skip {
                RevisionSkip::KeepHistory => format!("{backup_hash}+skip"),
                RevisionSkip::CompactHistory => format!("{backup_hash}+skip+compact"),
            },
        }
    }
}
