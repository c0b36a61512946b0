//! Why a node does not start, or cannot continue.

use std::{error::Error, io, path::PathBuf};

use kv_store::OpenError;
use kv_tls::TlsError;
use tokio::task::JoinError;

use crate::{
    api::server::ListenError,
    cli::ConfigError,
    cluster::bootstrap::BootstrapError,
    data_dir::{identity::DirError, log_dir::LogDirError, storage::StorageError},
    node::{REMOVED_MESSAGE, maintenance::backup::RestoreError},
    security::{auth::JwtError, tls::SelfSignedError},
};

/// Why a node does not start, or cannot continue. The messages of its sources give the details.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The flags are invalid. Nothing has been written.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// `--initial-cluster` does not list this node as it is configured. Nothing has been written.
    #[error(transparent)]
    NotListed(BootstrapError),
    /// A certificate or a key cannot be read.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The node cannot create its own certificate.
    #[error(transparent)]
    SelfSigned(#[from] SelfSignedError),
    /// This URL uses TLS, and there is no certificate.
    #[error("{0} needs a certificate")]
    NoCertificate(String),
    /// The keys for tokens cannot be used.
    #[error("--auth-token")]
    Token(#[from] JwtError),
    /// The audit log cannot be opened.
    #[error("--audit-log: cannot open {}", .0.display())]
    Audit(PathBuf, #[source] io::Error),
    /// A port cannot be opened.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// The log is not where it should be.
    #[error(transparent)]
    LogDir(#[from] LogDirError),
    /// This identity file does not belong to the log beside it.
    #[error(
        "{} contains no cluster ID, but there is a log beside it: restore this file from a backup, or move the data directory aside \
         and start the node with --join",
        .0.display()
    )]
    IdentityLost(PathBuf),
    /// The member was removed from its cluster.
    #[error("{REMOVED_MESSAGE}")]
    Removed,
    /// The member with this ID has lost votes or entries that other members have seen.
    #[error(
        "the data directory is an older copy (a restored disk or virtual machine), or the end of its log is lost. This member \
         may have forgotten votes and writes, so it must not continue: run `quorate member remove {0:x}`, move the directory aside, \
         run `quorate member add`, and start the node with the settings that this prints, which include \
         --initial-cluster-state existing. With --join, only move the directory aside, and keep the settings. If the other \
         members have no quorum, run `quorate recover` on the one with the newest data"
    )]
    RolledBack(u64),
    /// The log or the store cannot be used.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The backup in the data directory cannot be restored.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The node cannot become a member.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// Raft does not start.
    #[error(transparent)]
    Raft(Box<dyn Error + Send + Sync>),
    /// Raft does not accept the first entry of the log.
    #[error("cannot create the cluster")]
    Initialize(#[source] Box<dyn Error + Send + Sync>),
    /// A task has panicked, or the runtime is stopping.
    #[error(transparent)]
    Task(#[from] JoinError),
    /// The node ran, and had to stop for this reason.
    #[error("the node cannot continue: {0}")]
    Failed(String),
    /// `recover` has replaced the member's cluster with the cluster that has this ID.
    #[error(
        "this member's cluster was replaced: `quorate recover` has created cluster {0:x} in its place. The data directory is kept, \
         and may contain writes that the new cluster lacks (see \"When lost members return\" in the manual). Move it aside, and let \
         the node join the new cluster with --join, or with `quorate member add`"
    )]
    Replaced(u64),
}

impl RunError {
    /// Whether the command line is at fault, so that a restart cannot help.
    pub fn is_usage(&self) -> bool {
        matches!(self, RunError::Config(_) | RunError::NotListed(_))
    }

    /// Whether an I/O error other than a full disk has occurred in the log or the store, or while a
    /// damaged store was moved aside.
    pub(super) fn is_disk_failure(&self) -> bool {
        let RunError::Storage(error) = self else {
            return false;
        };

        let is_io_error = matches!(
            error,
            StorageError::LogDisk(_)
                | StorageError::Log(kv_wal::OpenError::Io { .. })
                | StorageError::Store(OpenError::Io { .. })
                | StorageError::SetAside(_)
        );
        is_io_error && !self.is_disk_full()
    }

    /// Whether the node could start if there were more space on its disk.
    pub(super) fn is_disk_full(&self) -> bool {
        let causes = std::iter::successors(self.source(), |&error| error.source());
        let mut io_errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
        matches!(
            self,
            RunError::Storage(StorageError::Store(OpenError::NoSpace { .. }))
        ) || io_errors.any(|error| error.kind() == io::ErrorKind::StorageFull)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A transparent variant would hide the system's error from `source`.
    #[test]
    fn a_full_disk_is_recognized_in_every_layer() {
        let errors_of_kind = |kind: io::ErrorKind| -> [RunError; 7] {
            let dir_error = || DirError::Io {
                path: "d".into(),
                source: kind.into(),
            };
            let log_error = kv_wal::OpenError::Io {
                what: "d".into(),
                source: kind.into(),
            };
            [
                dir_error().into(),
                BootstrapError::from(dir_error()).into(),
                StorageError::from(log_error).into(),
                StorageError::LogDisk(kind.into()).into(),
                StorageError::SetAside(kind.into()).into(),
                RestoreError::File("d".into(), kind.into()).into(),
                SelfSignedError::Create("d".into(), kind.into()).into(),
            ]
        };
        let store_error = OpenError::NoSpace {
            dir: "d".into(),
            free_bytes: 0,
        };

        assert!(RunError::from(StorageError::from(store_error)).is_disk_full());
        for error in errors_of_kind(io::ErrorKind::StorageFull) {
            assert!(error.is_disk_full(), "{error:?}");
        }
        for error in errors_of_kind(io::ErrorKind::PermissionDenied) {
            assert!(!error.is_disk_full(), "{error:?}");
        }
    }
}
