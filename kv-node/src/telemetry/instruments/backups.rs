//! What a node reports about its scheduled backups.
//!
//! Every user can read the report, so it omits `--backup-command`, which may contain a secret.

use serde::{Deserialize, Serialize};

/// A node's backup schedule, and its latest backup.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ScheduledBackups {
    pub(crate) dir: String,
    pub(crate) interval_ms: u64,
    /// How many backups are kept.
    pub(crate) kept: usize,
    /// `None` unless the node leads, and has found or saved a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) latest: Option<LatestBackup>,
}

/// The latest backup in the directory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LatestBackup {
    /// The name of the file, without the directory.
    pub(crate) file: String,
    /// When it was saved.
    pub(crate) unix_ms: u64,
}
