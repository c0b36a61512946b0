//! Errors of standby replication.

use kv_archive::ArchiveError;

use crate::node::cluster_config::ConfigChangeError;

/// Why a replication step has failed. The messages appear in the status.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicationError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Source(#[from] kv_client::Error),
    #[error(transparent)]
    NotApplied(#[from] ConfigChangeError),
    #[error(transparent)]
    Backup(#[from] kv_backup::BackupError),
    #[error(transparent)]
    Store(#[from] kv_store::StoreFault),
    #[error(transparent)]
    Read(#[from] kv_store::ReadError),
    #[error(
        "the source has another history than this cluster, which keeps its data. If the source has lost its own, promote this cluster \
         with --force; otherwise check --standby-of, or stop all members, move their data directories aside, and start them again"
    )]
    SourceHasOtherHistory,
    #[error("the source has restarted with an older log, so its history is compared again")]
    SourceLogChanged,
    #[error(
        "the source has the same ID as this cluster: give the standby another --initial-cluster-token"
    )]
    SameClusterId,
    #[error("the source is at revision {0}, which is behind this cluster")]
    SourceBehind(i64),
    #[error(
        "both clusters are empty, and each is the standby of the other: move the data directories of the primary aside, and start it without --standby-of"
    )]
    BothClustersEmpty,
    #[error("both clusters accept writes: one that already has data does not become a standby")]
    TwoPrimaries,
    #[error("its changes cannot be read: run the same release")]
    UnreadableChanges,
    #[error("the source has sent an outdated or incomplete backup")]
    UnusableBackup,
    #[error("it waits for a full backup to arrive in the archive")]
    NoBackupInArchive,
    #[error("the primary has not written to this archive yet")]
    NoTimeline,
    #[error(
        "timelines {0} and {1} of the archive belong to different lineages that both continued: move the directory of the one that is not needed out of the archive"
    )]
    ConflictingTimelines(u32, u32),
    #[error("another cluster has replaced the primary by force")]
    PrimaryReplacedByForce,
    #[error("it needs space to go back to its last complete state: raise --quota-backend-bytes")]
    NoSpaceForFallback,
}

impl ReplicationError {
    /// Whether retrying is pointless until an operator or the source changes something.
    pub(super) fn is_permanent(&self) -> bool {
        // `Key` means that the archive's encryption key is invalid, missing or wrong.
        use ArchiveError::{Damaged, Key};
        matches!(
            self,
            Self::Archive(Key(_) | Damaged { .. })
                | Self::SourceHasOtherHistory
                | Self::UnreadableChanges
                | Self::NoBackupInArchive
                | Self::NoTimeline
                | Self::PrimaryReplacedByForce
        )
    }
}

impl From<std::io::Error> for ReplicationError {
    fn from(error: std::io::Error) -> ReplicationError {
        ArchiveError::from(error).into()
    }
}
