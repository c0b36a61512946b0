//! The state of a node as clients and probes see it.

use kv_core::{Alarm, AlarmKind};
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};

use crate::{consensus::raft::Raft, format::types::MemberRole};

/// A member as clients see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    /// The member's ID.
    pub id: u64,
    /// The member's name; empty until it has started once.
    pub name: String,
    /// The member's URLs for peers.
    pub peer_urls: Vec<String>,
    /// The member's URLs for clients.
    pub client_urls: Vec<String>,
    /// Whether the member has no vote and was not added as a voter.
    pub is_learner: bool,
}

impl MemberInfo {
    /// The members as a node knows them, sorted by ID.
    pub(crate) fn list(raft: &Raft) -> Vec<MemberInfo> {
        let metrics = raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();

        let members = membership.nodes().map(|(id, member)| MemberInfo {
            id: *id,
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: member.client_urls.clone(),
            is_learner: !voters.contains(id) && member.role != MemberRole::Voter,
        });
        members.collect()
    }
}

/// The state of a node at a moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The leader, if known.
    pub leader: Option<u64>,
    /// Raft's term; never decreases.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_log_index: u64,
    /// Index of the last committed entry.
    pub committed_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// Whether this node has no vote.
    pub is_learner: bool,
    /// Bytes of the store on disk.
    pub db_size_bytes: u64,
    /// Bytes of the store that are in use, as the quota counts them: before compression.
    pub db_used_bytes: u64,
    /// Maximum number of bytes in use.
    pub quota_bytes: u64,
    /// The store's revision.
    pub revision: i64,
    /// Current problems, such as alarms.
    pub errors: Vec<String>,
}

impl Status {
    /// The value of etcd's `dbSize`. Tools and alerts compare it with the quota, and expect it to
    /// be at least the bytes in use. The compressed files on disk can be smaller than that.
    pub(crate) fn etcd_db_size_bytes(&self) -> u64 {
        self.db_size_bytes.max(self.db_used_bytes)
    }
}

/// A condition for being ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The name of the condition.
    pub name: &'static str,
    /// Why it is not met, if so.
    pub failure: Option<String>,
}

/// An alarm in the format of etcd's status response.
pub(crate) fn alarm_text(alarm: &Alarm) -> String {
    let kind = match alarm.kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    };
    format!("memberID:{} alarm:{kind} ", alarm.member_id)
}
