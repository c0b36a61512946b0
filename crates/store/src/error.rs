//! Errors of the store, by operation.

use std::path::PathBuf;

use crate::{codec::Damage, engine::EngineError};

/// A failure of this node, which says nothing about the request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreFault {
    /// The disk is (nearly) full. The call had no effect, and can be retried once there is space.
    /// Reads still work.
    #[error("no space left on the disk: {free_bytes} bytes free, {needed_bytes} needed")]
    NoSpace {
        /// Bytes that were free.
        free_bytes: u64,
        // The reserve is the space that the store always leaves free on its file system.
        /// Bytes that must be free, including the reserve.
        needed_bytes: u64,
    },
    /// The stored data is damaged. A node repairs it. Otherwise the store must be closed, set aside
    /// with [`crate::Store::set_aside`], and rebuilt from the log or a peer.
    #[error("the store is damaged: {0}")]
    Damaged(String),
    /// The engine failed. The store must be closed and reopened; missing entries are then replayed
    /// from the log.
    #[error("the storage engine failed: {0}")]
    Engine(EngineError),
}

impl From<EngineError> for StoreFault {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::NoSpace {
                free_bytes,
                needed_bytes,
            } => StoreFault::NoSpace {
                free_bytes,
                needed_bytes,
            },
            EngineError::Corrupt(reason) => StoreFault::Damaged(reason),
            other => StoreFault::Engine(other),
        }
    }
}

impl From<Damage> for StoreFault {
    fn from(damage: Damage) -> Self {
        StoreFault::Damaged(damage.to_string())
    }
}

/// An error while reading.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    /// Rejected by the data model, with the same result on every node.
    #[error(transparent)]
    Refused(#[from] kv_core::Error),
    /// This node failed.
    #[error(transparent)]
    StoreFault(#[from] StoreFault),
    /// Compactions interrupted a long read several times. It can be retried.
    #[error("the read was interrupted by compactions {tries} times: try again")]
    Overtaken {
        /// Number of attempts.
        tries: u32,
    },
}

/// An error while opening a store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has it open.
    #[error("{} is in use by another process: stop that process, or choose another data directory", dir.display())]
    Locked {
        /// The directory of the store.
        dir: PathBuf,
    },
    /// The store was written by a newer version.
    #[error(
        "{} was written by a newer version (store format {found}, this one reads up to {known}): use the \
         newer version, or, if the other members have a quorum, move the data directory aside and let the node copy their data",
        dir.display()
    )]
    NewerVersion {
        /// The directory of the store.
        dir: PathBuf,
        /// The format found.
        found: u32,
        /// The newest format that this version reads.
        known: u32,
    },
    /// The process has no write access.
    #[error("{} is not writable ({reason}): grant this user write access", dir.display())]
    NotWritable {
        /// The directory of the store.
        dir: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
    /// The store belongs to another cluster.
    #[error(
        "{} belongs to cluster {found:016x}, not to {expected:016x}: choose another data directory",
        dir.display()
    )]
    OtherCluster {
        /// The directory of the store.
        dir: PathBuf,
        /// The cluster it belongs to.
        found: u64,
        /// The cluster of this node.
        expected: u64,
    },
    /// Stored data is damaged or missing. The store must be set aside and rebuilt.
    #[error("{} is damaged ({reason}): `quorate salvage DATA_DIR --to FILE` saves what can be read", dir.display())]
    Damaged {
        /// The directory of the store.
        dir: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The disk is full.
    #[error("no space left for {} ({free_bytes} bytes free): free some space and start again", dir.display())]
    NoSpace {
        /// The directory of the store.
        dir: PathBuf,
        /// Bytes that were free.
        free_bytes: u64,
    },
    /// An operating system error that does not indicate damaged data.
    #[error("cannot open {}: {reason}", dir.display())]
    Io {
        /// The directory of the store.
        dir: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
}

/// An error while installing a snapshot. The store is unchanged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum SnapshotError {
    /// The received data is corrupted, incomplete or out of order. The snapshot must be requested
    /// again.
    #[error("the snapshot is damaged: {0}")]
    Damaged(String),
    /// This version does not support the format of the snapshot.
    #[error("the snapshot has format {found}, this version reads {known}")]
    Format {
        /// The snapshot's format.
        found: u32,
        /// The format of this version.
        known: u32,
    },
    /// The snapshot belongs to another cluster.
    #[error("the snapshot belongs to cluster {found:016x}, this store to {expected:016x}")]
    OtherCluster {
        /// The cluster it belongs to.
        found: u64,
        /// The cluster of this store.
        expected: u64,
    },
    /// The store has already applied later entries.
    #[error("the snapshot ends at log index {snapshot}, but {applied} is already applied")]
    Stale {
        /// The last index in the snapshot.
        snapshot: u64,
        /// The last index applied.
        applied: u64,
    },
    /// This node failed.
    #[error(transparent)]
    StoreFault(#[from] StoreFault),
}

impl From<EngineError> for SnapshotError {
    fn from(error: EngineError) -> Self {
        SnapshotError::StoreFault(error.into())
    }
}
