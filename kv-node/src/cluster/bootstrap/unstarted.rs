//! Members that clients have added (`member add`) and whose nodes have not started yet.
//!
//! Such a member has an ID before its node exists, and the node takes it over exactly once. It
//! claims the ID with a random number from its data directory, the leader writes the claim into the
//! membership, and only then does the node store its new ID and create a log. A node that lost its
//! data has another random number, so it cannot claim the ID again.

use std::collections::BTreeMap;

use super::{BootstrapError, agree::BootstrapStatus};
use crate::{
    cluster::control::{ControlClient, MemberAnswer, MemberRequest, Speaks},
    data_dir::identity::Identity,
    format::types::Member,
};

/// The member ID that was reserved for this node. It is either still unclaimed, or this node
/// claimed it and stopped before it learned of the success.
pub(super) fn find(
    members: &BTreeMap<u64, Member>,
    own: &Identity,
    member: &Member,
) -> Option<u64> {
    if own.log_created {
        return None;
    }
    let is_ours = |added: &Member| {
        if added.is_started() {
            added.claim == own.node_id
        } else {
            added.shares_url(&member.peer_urls)
        }
    };
    members
        .iter()
        .find(|(_, added)| is_ours(added))
        .map(|(id, _)| *id)
}

/// Claims a member ID; `false` if there is no leader, or the ID is gone.
///
/// # Errors
/// When another node has it.
pub(super) async fn claim(
    client: &ControlClient,
    cluster_id: u64,
    id: u64,
    own: &BootstrapStatus,
    members: &BTreeMap<u64, Member>,
) -> Result<bool, BootstrapError> {
    let member = Member {
        claim: own.node_id,
        ..own.member.clone()
    };
    let request = MemberRequest {
        speaks: Speaks::OURS,
        cluster_id,
        node_id: id,
        member,
        join: false,
        receives_heartbeats: false,
    };
    let others = members.iter().filter(|(other, _)| **other != id);
    let mut urls: Vec<String> = others
        .flat_map(|(_, member)| member.addresses().to_vec())
        .collect();
    let mut asked = 0;
    while let Some(url) = urls.get(asked).cloned() {
        asked += 1;
        match client.members(&url, &request).await {
            Ok(MemberAnswer::Done) => return Ok(true),
            Ok(MemberAnswer::Refused(why)) => return Err(BootstrapError::ClaimRefused(why)),
            Ok(MemberAnswer::Removed) => return Ok(false),
            Ok(MemberAnswer::Leader(Some(leader))) => {
                // Each address is asked once.
                let leads = leader.addresses().iter().filter(|url| !urls.contains(url));
                urls.extend(leads.cloned().collect::<Vec<_>>());
            }
            Ok(MemberAnswer::Leader(None) | MemberAnswer::OtherCluster(_)) => {}
            Err(error) => tracing::debug!(url, %error, "cannot claim a member ID at this address"),
        }
    }
    Ok(false)
}

/// Adopts a claimed member ID.
pub(super) fn take(identity: &mut Identity, id: u64) {
    identity.claim = identity.node_id;
    identity.node_id = id;
}
