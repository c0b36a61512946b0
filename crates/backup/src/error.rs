//! What identifies a backup, and why one cannot be read.

use std::io;

pub(crate) const HASH_BYTES: usize = 32;

/// The hash at the end of a backup. It also identifies the backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hash(pub [u8; HASH_BYTES]);

impl std::fmt::Display for Hash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// An I/O error.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The file is not a backup.
    #[error("it is neither a backup nor an etcd database")]
    Foreign,
    /// A newer release wrote the backup.
    #[error("it was written by a newer release: use that release")]
    Newer,
    /// The backup has changed since it was written.
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
}
