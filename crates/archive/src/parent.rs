//! The history from which a data directory was restored.
//!
//! Each restore starts a new `Lineage`.

use std::{fs, io, path::Path};

use kv_core::Lineage;
use kv_process::private;
use serde::{Deserialize, Serialize};

/// The name begins with `identity.`, because release 0.1.2 accepts any file with that prefix in a
/// data directory.
const FILE_NAME: &str = "identity.parent";

/// The lineage and the revision from which a cluster was restored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParentHistory {
    /// `None` if that is unknown, as for a backup file.
    pub lineage: Option<Lineage>,
    /// The revision that was restored.
    pub revision: i64,
    /// The highest revision that the archive had, in any timeline; 0 if that is unknown.
    #[serde(default)]
    pub issued_revision: i64,
}

impl ParentHistory {
    /// The path of the file that stores this in a data directory.
    pub fn file_path(dir: &Path) -> std::path::PathBuf {
        dir.join(FILE_NAME)
    }

    /// Stores it durably.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        // Atomic, and readable only by the owner.
        private::replace(&ParentHistory::file_path(dir), &serde_json::to_vec(self)?)
    }

    /// Reads the file in a data directory. If that fails, it returns the default, which means an
    /// unknown lineage. No keys are lost in that case.
    pub fn load(dir: &Path) -> ParentHistory {
        let result = fs::read(ParentHistory::file_path(dir))
            .and_then(|json| Ok(serde_json::from_slice(&json)?));
        result.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read {FILE_NAME}, so it is unknown which lineage this cluster was restored from");
            }
            ParentHistory::default()
        })
    }
}
