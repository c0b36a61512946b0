//! The history from which a data directory was restored.

use std::{fs, io, path::Path};

use kv_core::internals::Lineage;
use kv_process::private;
use serde::{Deserialize, Serialize};

/// Release 0.1.2 expects any name with this beginning in a data directory.
const FILE: &str = "identity.parent";

/// What a restored cluster continues.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// `None` if that is unknown, as for a backup file.
    pub lineage: Option<Lineage>,
    /// The revision that was restored.
    pub revision: i64,
}

impl Parent {
    /// Where a data directory has it.
    pub fn file(dir: &Path) -> std::path::PathBuf {
        dir.join(FILE)
    }

    /// Stores it durably.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, dir: &Path) -> io::Result<()> {
        private::replace(&Parent::file(dir), &serde_json::to_vec(self)?)
    }

    /// The parent of a restored data directory. It is unknown if the file cannot be read, which
    /// costs no data.
    pub fn load(dir: &Path) -> Parent {
        let read = fs::read(Parent::file(dir)).and_then(|json| Ok(serde_json::from_slice(&json)?));
        read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read {FILE}, so it is unknown which lineage this cluster was restored from");
            }
            Parent::default()
        })
    }
}
