//! Why a store cannot be restored.

use crate::{MetadataKey, Revision};

/// Why the contents of a store are not a valid state. The store is damaged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// Records must come in the order of their revisions, each once.
    #[error("record {at:?} comes after record {last:?}")]
    OutOfOrder {
        /// The previous record.
        last: Revision,
        /// The invalid record.
        at: Revision,
    },
    /// No command can have written such a record.
    #[error("record {at:?} is impossible: created at {create_revision}, version {version}")]
    Impossible {
        /// The invalid record.
        at: Revision,
        /// The record's creation revision.
        create_revision: i64,
        /// The record's version.
        version: i64,
    },
    /// There is a record above the stored current revision.
    #[error("record {at:?} is above the stored revision {revision}")]
    AboveRevision {
        /// The last record.
        at: Revision,
        /// The stored revision.
        revision: i64,
    },
    /// The stored revision or compacted revision is out of range, or the latter is the greater.
    #[error("stored revision {revision} and compacted revision {compacted} are impossible")]
    ImpossibleNumbers {
        /// The stored revision.
        revision: i64,
        /// The stored compacted revision.
        compacted: i64,
    },
    /// Metadata entries must come in the order of their keys, each once.
    #[error("metadata entry {at:?} is out of order")]
    MetadataOutOfOrder {
        /// The invalid entry.
        at: MetadataKey,
    },
    /// A key is attached to a lease without a metadata entry.
    #[error("a key is attached to lease {lease}, which is missing")]
    UnknownLease {
        /// The lease.
        lease: i64,
    },
}
