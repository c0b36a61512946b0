//! How far a store has applied the log.

use kv_store::Store;

use super::{LogId, SnapshotMeta, StoredMembership};
use crate::format;

/// The last applied entry and the membership at that point. Stored in the same batch as the data.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct RaftPoint {
    /// `None` before the first entry.
    pub last_applied: Option<LogId>,
    /// The last applied membership.
    pub membership: StoredMembership,
}

impl RaftPoint {
    /// Reads the point from a store. Returns the default if the store is empty.
    ///
    /// # Errors
    /// If it cannot be decoded, because the store has an unknown version or is damaged.
    pub(crate) fn of(store: &Store) -> Result<RaftPoint, format::FormatError> {
        let applied = store.applied();
        RaftPoint::decode(applied.as_ref().map_or(&[], |applied| &applied.raft))
    }

    /// Decodes a stored point; the default one if nothing was applied.
    pub(crate) fn decode(stored: &[u8]) -> Result<RaftPoint, format::FormatError> {
        match stored {
            [] => Ok(RaftPoint::default()),
            stored => format::decode(stored),
        }
    }

    /// openraft's metadata for a snapshot taken at this point.
    pub(crate) fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
        }
    }
}
