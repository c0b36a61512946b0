//! The values that are stored or sent, as the rest of the node uses them: openraft's types with
//! this node's parameters, and the types that they contain. The other modules of `format` encode
//! them.

use std::fmt;

use bytes::Bytes;
use kv_core::{Command, Outcome};

mod attempt;
mod ballot;
mod cluster_config;
pub(crate) mod log_summary;
mod member;
mod point;
pub(crate) mod term_id;

use crate::format::{self, FormatError};
// An `Attempt` is the result of one try to propose a command.
pub use attempt::{Attempt, ProposeError};
// A proposal to bootstrap a cluster.
pub(crate) use ballot::Ballot;
// A `CopiedPosition` is a committed entry in the log of the cluster that a standby replicates.
pub(crate) use cluster_config::{AppliedClusterConfig, ClusterConfig, CopiedPosition};
pub(crate) use log_summary::{LogSummary, TermRecord};
pub use member::Member;
pub(crate) use member::MemberRole;
// `CommandDisposition` says how a committed command is handled. A `RaftPoint` is the last applied
// entry, with the membership at that entry.
pub(crate) use point::{CommandDisposition, RaftPoint};

openraft::declare_raft_types!(
    /// At most one leader per term, as in the Raft paper, so a log ID consists of a term and an
    /// index.
    pub TypeConfig:
        D = Proposal,
        R = EntryOutcome,
        NodeId = u64,
        Node = Member,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
);

/// Term and index of an entry.
pub type LogId = openraft::alias::LogIdOf<TypeConfig>;
/// A log entry.
pub(crate) type Entry = openraft::alias::EntryOf<TypeConfig>;
/// The payload of an entry.
pub(crate) type Payload = openraft::alias::PayloadOf<TypeConfig>;
/// A vote: term, candidate, and whether a quorum granted it.
pub(crate) type Vote = openraft::alias::VoteOf<TypeConfig>;
/// A membership and the id of the entry that set it.
pub type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
/// Identity of a snapshot.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;

/// A command as stored in the log. The node that receives the request encodes it once; each node
/// decodes it to apply it. The log, the network and the followers carry the bytes unchanged.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal {
    /// A frame of [`crate::format`] around a [`Command`].
    pub encoded: Bytes,
}

impl Proposal {
    /// A larger command, which only a rewrite or a raised limit produces, takes so long to decode
    /// and encode that heartbeats must not wait for it.
    pub(crate) const LARGE_BYTES: usize = 2 << 20;

    /// Encodes a command.
    ///
    /// # Errors
    /// If it exceeds the maximum frame size, which request limits prevent.
    pub fn new(command: &Command) -> Result<Proposal, FormatError> {
        Ok(Proposal {
            encoded: format::encode(command)?,
        })
    }

    /// Whether the proposal fits into a log entry, which adds one byte. Raft stops if the log
    /// refuses an entry.
    pub(crate) fn fits_in_log_entry(&self) -> bool {
        self.encoded.len() < format::MAX_ENTRY_BYTES
    }

    /// Decodes the command.
    ///
    /// # Errors
    /// If the bytes are not a command that this release knows. That is a bug, because only valid
    /// commands are proposed.
    pub fn command(&self) -> Result<Command, FormatError> {
        format::decode_command_with_origin(&self.encoded)
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.encoded.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry: an outcome for a command, `None` for Raft's own entries.
#[derive(Debug, Clone)]
pub struct EntryOutcome(pub Option<Outcome>);
