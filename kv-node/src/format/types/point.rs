//! How far a store has applied the log.

use bytes::Bytes;
use kv_core::{Error, LogCommand, Response, StandbyError};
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
    /// The encoded [`super::ClusterConfig`]; empty if there is none. It is written with every
    /// batch, and rarely changes.
    pub cluster_config: Bytes,
}

/// How a committed command is handled.
pub(crate) enum CommandDisposition<'a> {
    /// The store applies the command.
    Apply(LogCommand<'a>),
    /// The command is already finished, with this result.
    Done(Result<Response, Error>),
}

impl RaftPoint {
    /// Reads the point from a store. Returns the default if the store is empty.
    ///
    /// # Errors
    /// If it cannot be decoded, because the store has an unknown version or is damaged.
    pub(crate) fn from_store(store: &Store) -> Result<RaftPoint, format::FormatError> {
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

    /// Carries out an amendment: a compare-and-swap of `cluster_config` (the archive, encryption
    /// and standby settings), with an optional command for the store. Other commands pass
    /// unchanged.
    pub(crate) fn apply_amendment<'a>(
        &mut self,
        log_command: LogCommand<'a>,
    ) -> CommandDisposition<'a> {
        let LogCommand::Amend(amendment) = log_command else {
            return CommandDisposition::Apply(log_command);
        };
        if amendment.expected != self.cluster_config {
            // Another amendment came first. The error is the same as for competing promotions.
            return CommandDisposition::Done(Err(StandbyError::OtherCutover.into()));
        }

        self.cluster_config = amendment.cluster_config;
        match amendment.command {
            Some(command) => CommandDisposition::Apply(LogCommand::Plain(command)),
            // Amendments have no response of their own, so they use `Standby`, which has no data.
            None => CommandDisposition::Done(Ok(Response::Standby)),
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
