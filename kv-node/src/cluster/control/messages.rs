//! The messages of the control calls.
//!
//! Control calls are the JSON requests that nodes exchange outside Raft, for example to join a
//! cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    cluster::{
        bootstrap::agree::BootstrapStatus,
        membership::rules::{Change, Changed, Refusal},
    },
    consensus::raft::term_history::TermHistory,
    data_dir::identity::Predecessor,
    format::{
        protocol::{PROTOCOL, PROTOCOL_MIN},
        types::{LogSummary, Member},
    },
};

/// The protocol versions that a node supports. Release 0.1.0 supported a single version and did not
/// send the oldest one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtocolRange {
    /// The newest version that the node supports.
    #[serde(default = "first_protocol")]
    pub protocol: u32,
    /// The oldest version that the node supports.
    #[serde(default = "first_protocol")]
    pub protocol_min: u32,
}

fn first_protocol() -> u32 {
    1
}

impl ProtocolRange {
    /// This release.
    pub const CURRENT: ProtocolRange = ProtocolRange {
        protocol: PROTOCOL,
        protocol_min: PROTOCOL_MIN,
    };

    /// Whether this release supports any of these versions.
    pub fn is_compatible(self) -> bool {
        self.protocol >= PROTOCOL_MIN && self.protocol_min <= PROTOCOL
    }
}

impl std::fmt::Display for ProtocolRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} to {}", self.protocol_min, self.protocol)
    }
}

/// A node's response when asked who it is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct HelloResponse {
    /// The protocol versions that it supports.
    #[serde(flatten)]
    pub speaks: ProtocolRange,
    /// A random number chosen by each process. It distinguishes processes that use the same data.
    pub instance: u64,
    /// The node's own ID, name, addresses and cluster. The field name is part of the wire format.
    pub seen: BootstrapStatus,
    /// The hash of the backup that its cluster was created from, if any.
    #[serde(default)]
    pub restored: Option<String>,
    /// The members of its cluster, as far as the node knows.
    pub members: BTreeMap<u64, Member>,
    /// The clusters that `recover` has replaced with its cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) predecessors: Vec<Predecessor>,
}

impl HelloResponse {
    /// The ID of the node that responded.
    pub(crate) fn node_id(&self) -> u64 {
        self.seen.node_id
    }

    /// The cluster of the node that responded; `None` if it has not created or joined one yet.
    pub(crate) fn cluster_id(&self) -> Option<u64> {
        self.seen.cluster_id
    }

    /// The name and addresses of the node that responded.
    pub(crate) fn member(&self) -> &Member {
        &self.seen.member
    }

    pub(crate) fn bootstrap_status(&self) -> &BootstrapStatus {
        &self.seen
    }

    pub(crate) fn supported_protocols(&self) -> ProtocolRange {
        self.speaks
    }

    pub(crate) fn restored_backup_hash(&self) -> Option<&str> {
        self.restored.as_deref()
    }
}

/// A request together with the summary of its sender's log, which lists the log's latest terms.
/// Releases before 0.1.4 neither send nor read the summary.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RequestWithLogSummary<Req> {
    #[serde(flatten)]
    pub request: Req,
    /// `None` if the sender runs such a release, or has not opened its log yet.
    #[serde(default)]
    pub log: Option<LogSummary>,
}

impl<Req> RequestWithLogSummary<Req> {
    pub(crate) fn new(history: &TermHistory, request: Req) -> RequestWithLogSummary<Req> {
        let log = history.summary();
        RequestWithLogSummary { request, log }
    }
}

/// Asks the leader to admit a node, or to update its addresses.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MemberRequest {
    /// The protocol versions that the node supports.
    #[serde(flatten)]
    pub speaks: ProtocolRange,
    /// The cluster that the request is for.
    pub cluster_id: u64,
    /// The node's ID.
    pub node_id: u64,
    /// The node's name and addresses.
    pub member: Member,
    /// Whether to add the node if it is not a member yet.
    pub join: bool,
    /// Whether the leader's heartbeats for this member reach the node. Always `false` from releases
    /// before 0.1.5, which do not send the field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub receives_heartbeats: bool,
}

/// The answer to a [`MemberRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum MemberResponse {
    /// The node is a member, with this name and these addresses.
    Done,
    /// Ask this member instead, which leads; `None` if there is no leader at the moment.
    Leader(Option<Member>),
    /// The node that responded has reused the address of a member, and belongs to the cluster with
    /// this ID.
    OtherCluster(u64),
    /// The request was refused, for this reason.
    Refused(String),
    /// The node is not a member and does not ask to become one, so it was removed.
    Removed,
}

/// Asks the leader to change the membership for a client.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ChangeRequest {
    /// The cluster that the request is for.
    pub cluster_id: u64,
    /// The requested change.
    pub change: Change,
}

/// The answer to a [`ChangeRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ChangeResponse {
    /// The change was made. Contains the ID of the member concerned, and the resulting members.
    Done(Changed),
    /// The change is not allowed. Nothing has changed.
    Refused(Refusal),
    /// The node that responded does not lead, or has no quorum. Nothing has changed.
    NotLeader,
    /// The change may have been made, or may still be.
    Unknown,
}
