//! Transfers leadership. etcd's own call only works on the leader, which a browser cannot choose.
//!
//! `Overview` is the part of a node that watches the whole cluster for the web console.

use std::time::Duration;

use tokio::time::Instant;

use super::{Overview, TRANSFER_RPC};
use crate::{
    cluster::{
        control::MembershipHandler,
        membership::report::{MemberHealth, Role},
    },
    consensus::raft::leader::Leader,
    node::Node,
};

/// Timeout for a transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

impl Overview {
    /// Makes a member the leader. Returns `false` if that failed: it must be a voter that has
    /// caught up, and there must be a leader whose release supports this call.
    pub(crate) async fn transfer_leadership(&self, member: u64) -> bool {
        match self.0.node.inner.leadership.current() {
            Leader::Local => transfer_local_leadership(&self.0.node, member).await,
            Leader::Remote(_, leader) => {
                let Some(url) = leader.address() else {
                    return false;
                };
                let call = self
                    .0
                    .client
                    .call::<bool>(url, TRANSFER_RPC, &member, TRANSFER_TIMEOUT);
                call.await.unwrap_or(false)
            }
            Leader::Unknown => false,
        }
    }
}

/// Transfers the leadership of this node. A leader steps down even if the other member cannot take
/// over, and then nothing can be written for a while, so the member is checked first.
pub(super) async fn transfer_local_leadership(node: &Node, member: u64) -> bool {
    let id = format!("{member:x}");
    // The autopilot knows the health of each member.
    let report = node.membership().autopilot_report();
    let mut members = report.iter().flat_map(|report| &report.members);

    match members.find(|member| member.id == id) {
        Some(target) if target.role == Role::Leader => true,
        Some(target) if target.role == Role::Voter && target.health == MemberHealth::Healthy => {
            node.transfer_leader(member, Instant::now() + TRANSFER_TIMEOUT)
                .await
        }
        _ => false,
    }
}
