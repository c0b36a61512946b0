//! The state of the membership as `GET /v1/cluster/autopilot` returns it. The leader makes the
//! report (`super::reporting`); any node can be asked for it.
//!
//! `kv_client::Autopilot` reads this JSON.

use kv_proto::internals::PlannedChange;
use serde::{Deserialize, Serialize};

/// The state of the membership. Ids are hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutopilotReport {
    /// The ID of the cluster.
    pub cluster_id: String,
    /// The leader, which made this report.
    pub leader: String,
    /// The term in which it leads.
    pub term: u64,
    /// Whether all members respond and have caught up.
    pub healthy: bool,
    /// How many more voters may fail before the quorum is lost.
    pub failure_tolerance: i64,
    /// The value of `--min-voters`.
    pub min_voters: usize,
    /// The value of `--max-voters`.
    pub max_voters: usize,
    /// How long a member must have failed before it is removed (`--reap-after`); 0 means never.
    pub reap_after_ms: u64,
    /// The members, sorted by ID.
    pub members: Vec<MemberReport>,
    /// The latest decisions of this leader, the newest first.
    pub decisions: Vec<DecisionReport>,
}

impl AutopilotReport {
    /// Converts the report into its form for clients: replaces each `is_stalled` flag with
    /// [`MemberHealth::Stalled`].
    pub(crate) fn mark_stalled_members(mut self) -> AutopilotReport {
        for member in &mut self.members {
            if std::mem::take(&mut member.is_stalled) {
                member.health = MemberHealth::Stalled;
            }
        }
        self
    }
}

/// A member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// The member's id.
    pub id: String,
    /// The member's name; empty until it has started once.
    pub name: String,
    /// The member's failure domain (`--zone`).
    pub zone: String,
    /// The member's role.
    pub role: Role,
    /// The member's health.
    pub health: MemberHealth,
    /// Whether the member is stalled. Releases without [`MemberHealth::Stalled`] could not read
    /// that variant, so between nodes its health is `catching_up`: see
    /// [`AutopilotReport::mark_stalled_members`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stalled: bool,
    /// Whether the member's history was found to have forked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_forked: bool,
    /// For how many milliseconds the member has been responding, silent or stalled, as seen by this
    /// leader.
    pub for_ms: u64,
    /// What autopilot will do with the member if nothing changes; `None` if it has no plan for it.
    pub next: Option<PlannedChange>,
}

/// The role of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The member leads.
    Leader,
    /// The member has a vote.
    Voter,
    /// The member has no vote.
    Learner,
}

/// The health of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberHealth {
    /// The member responds and has (nearly) caught up.
    Healthy,
    /// The member responds, but has not caught up yet.
    CatchingUp,
    /// The member responds, but stores nothing, so it does not count towards the quorum.
    Stalled,
    /// The member does not respond.
    Silent,
    /// A client added the member, but it has never been started.
    Unstarted,
    /// The member leads, but too few voters respond: nothing can be written.
    NoQuorum,
}

/// A decision by autopilot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecisionReport {
    /// When, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// `promote`, `replace` or `remove`.
    pub action: String,
    /// The names of the members concerned. If one replaces another, the removed member comes first.
    pub members: Vec<String>,
    /// The IDs of the members concerned.
    pub ids: Vec<String>,
    /// Why the change may have failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Why there is no report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReportError {
    /// There is no leader.
    #[error("no leader")]
    NoLeader,
    /// The leader did not return a report.
    #[error("cannot get the report from the leader: {0}")]
    Unavailable(String),
}
