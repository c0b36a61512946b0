//! Members that clients have added (`member add`) and whose nodes have not started yet.
//!
//! Such a member has an ID before its node exists, and the node takes it over exactly once. It
//! claims the ID with a random number from its data directory, the leader writes the claim into the
//! membership, and only then does the node store its new ID and create a log. A node that lost its
//! data has another random number, so it cannot claim the ID again.

use std::collections::BTreeMap;

use super::{BootstrapError, agree::BootstrapStatus};
use crate::{
    cluster::control::{ControlClient, MemberRequest, MemberResponse, ProtocolRange},
    data_dir::identity::Identity,
    format::types::Member,
};

/// The member ID that was reserved for this node. It is either still unclaimed, or this node
/// claimed it and stopped before it learned of the success.
pub(super) fn find_reserved_id(
    members: &BTreeMap<u64, Member>,
    identity: &Identity,
    local_member: &Member,
) -> Option<u64> {
    // A node with a log already has its final ID.
    if identity.log_created {
        return None;
    }

    for (id, listed_member) in members {
        // Until a node adopts a member ID, its `node_id` is the random number of its claim.
        let is_reserved_for_this_node = if listed_member.is_started() {
            listed_member.claim == identity.node_id
        } else {
            listed_member.shares_url(&local_member.peer_urls)
        };
        if is_reserved_for_this_node {
            return Some(*id);
        }
    }
    None
}

/// Claims a member ID; `false` if no leader can be reached, or the member has been removed.
///
/// # Errors
/// When the cluster refuses the claim, for example because another node has the ID.
pub(super) async fn claim_id(
    client: &ControlClient,
    cluster_id: u64,
    id: u64,
    local_status: &BootstrapStatus,
    members: &BTreeMap<u64, Member>,
) -> Result<bool, BootstrapError> {
    let member = Member {
        claim: local_status.node_id,
        ..local_status.member.clone()
    };
    let supported_protocols = ProtocolRange::CURRENT;
    let request = MemberRequest {
        speaks: supported_protocols,
        cluster_id,
        node_id: id,
        member,
        // The member already exists, so the leader must not add another one.
        join: false,
        receives_heartbeats: false,
    };

    let other_members = members.iter().filter(|(other, _)| **other != id);
    let mut urls: Vec<String> = other_members
        .flat_map(|(_, member)| member.addresses().to_vec())
        .collect();

    // Ask the other members in turn. The list grows when one of them refers to the leader.
    let mut next_index = 0;
    while let Some(url) = urls.get(next_index).cloned() {
        next_index += 1;
        match client.announce_member(&url, &request).await {
            Ok(MemberResponse::Done) => return Ok(true),
            Ok(MemberResponse::Refused(reason)) => {
                return Err(BootstrapError::ClaimRefused(reason));
            }
            Ok(MemberResponse::Removed) => return Ok(false),
            Ok(MemberResponse::Leader(Some(leader))) => {
                // Each address is asked once.
                let leader_urls = leader.addresses().iter().filter(|url| !urls.contains(url));
                urls.extend(leader_urls.cloned().collect::<Vec<_>>());
            }
            Ok(MemberResponse::Leader(None) | MemberResponse::OtherCluster(_)) => {}
            Err(error) => tracing::debug!(url, %error, "cannot claim a member ID at this address"),
        }
    }
    Ok(false)
}

/// Adopts a claimed member ID. The node's random ID is kept as the proof of its claim.
pub(super) fn adopt_id(identity: &mut Identity, id: u64) {
    identity.claim = identity.node_id;
    identity.node_id = id;
}
