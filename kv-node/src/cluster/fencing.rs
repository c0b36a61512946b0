//! Finds out whether `recover` has replaced this node's cluster.
//!
//! Each member of a recovered cluster lists the clusters that it has replaced (its predecessors) in
//! its response to `hello`, the call that asks a node who it is. It never calls the old members.
//! Instead, they find it when they call the addresses of their own peers. So a recovery drill at
//! other addresses does not affect the production cluster.
//!
//! Even at the address of an old member, a recovered cluster does not count as a successor while
//! the member from whose data it was created (the survivor) still responds.
//!
//! A cluster of one has no peers to call. If the operator has returned to the data that it had
//! fenced, its member finds the successor at startup, at the addresses in its flags.

use std::time::Duration;

use tokio::time::timeout;

use super::{
    bootstrap::listening::PeerCaller,
    control::{ControlClient, HelloResponse},
    peer_calls::{AddressPolicy, ask_all},
};
use crate::data_dir::identity::{Identity, Predecessor};

/// Sends `hello` to the stored addresses of the other members that `should_query` selects by ID.
pub(crate) async fn query_members(
    client: &ControlClient,
    identity: &Identity,
    should_query: impl Fn(u64) -> bool,
    call_timeout: Duration,
) -> Vec<HelloResponse> {
    let caller = PeerCaller {
        cluster_id: identity.cluster_id.unwrap_or_default(),
        member_id: identity.node_id,
    };

    let members: Vec<_> = identity
        .members
        .iter()
        .filter(|(id, _)| **id != identity.node_id && should_query(**id))
        .map(|(id, member)| (*id, member.clone()))
        .collect();

    ask_all(&members, AddressPolicy::Expected, |peer| async move {
        let call = client.hello_as_member(caller, &peer.url);
        timeout(call_timeout, call).await.ok()?.ok()
    })
    .await
}

/// The ID of the cluster that has replaced this node's cluster, according to these responses.
pub(crate) fn find_successor(identity: &Identity, responses: &[HelloResponse]) -> Option<u64> {
    test_only_bug!("replaced-members-serve" => return None);
    let successor = responses.iter().find(|hello| {
        let mut predecessors = hello.predecessors.iter();
        predecessors.any(|predecessor| is_replaced(identity, predecessor, responses))
    });
    successor?.cluster_id()
}

/// Whether `predecessor` names this node's cluster, and the responses confirm that the recovery has
/// taken the place of a member.
fn is_replaced(
    identity: &Identity,
    predecessor: &Predecessor,
    responses: &[HelloResponse],
) -> bool {
    if identity.cluster_id != Some(predecessor.cluster_id) {
        return false;
    }

    match predecessor.survivor_id {
        Some(survivor_id) => is_missing(identity, survivor_id, responses),
        // The data did not come from a member of this cluster. If it has other members and all
        // of them respond, the new cluster has not replaced any.
        None => {
            let mut member_ids = identity.members.keys();
            is_only_member(identity) || member_ids.any(|id| is_missing(identity, *id, responses))
        }
    }
}

/// Whether this node's cluster has no other member.
pub(crate) fn is_only_member(identity: &Identity) -> bool {
    identity.members.len() == 1 && identity.members.contains_key(&identity.node_id)
}

/// Whether another member has not responded. A removed member is not missing: a recovery from its
/// directory says nothing about the cluster that has continued without it.
fn is_missing(identity: &Identity, member_id: u64, responses: &[HelloResponse]) -> bool {
    let has_responded = responses
        .iter()
        .any(|hello| hello.node_id() == member_id && hello.cluster_id() == identity.cluster_id);
    member_id != identity.node_id && identity.members.contains_key(&member_id) && !has_responded
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::control::LocalNode, data_dir::identity::DataDir, format::types::Member};

    const OLD_CLUSTER: u64 = 10;
    const NEW_CLUSTER: u64 = 20;

    const SURVIVOR: u64 = 1;
    const OTHER_MEMBER: u64 = 2;
    const LOCAL_MEMBER: u64 = 3;
    const REMOVED_MEMBER: u64 = 4;

    fn old_member(node_id: u64) -> Identity {
        let mut identity = Identity::new(node_id);
        identity.cluster_id = Some(OLD_CLUSTER);
        identity.members = [SURVIVOR, OTHER_MEMBER, LOCAL_MEMBER]
            .map(|id| (id, Member::default()))
            .into();
        identity
    }

    fn hello(identity: Identity) -> HelloResponse {
        let protocol_version = 1;
        LocalNode::new(
            DataDir::in_memory(Default::default()),
            identity,
            Member::default(),
            protocol_version,
        )
        .hello()
    }

    /// The response of a member of `NEW_CLUSTER`, which claims to replace `cluster_id`.
    fn hello_from_recovered(cluster_id: u64, survivor_id: impl Into<Option<u64>>) -> HelloResponse {
        let recovered_node_id = 7;
        let mut identity = Identity::new(recovered_node_id);
        identity.cluster_id = Some(NEW_CLUSTER);
        identity.predecessors = vec![Predecessor {
            cluster_id,
            survivor_id: survivor_id.into(),
        }];
        hello(identity)
    }

    #[test]
    fn a_cluster_that_was_recovered_from_a_missing_member_is_the_successor() {
        let responses = [
            hello(old_member(OTHER_MEMBER)),
            hello_from_recovered(OLD_CLUSTER, SURVIVOR),
        ];
        assert_eq!(
            find_successor(&old_member(LOCAL_MEMBER), &responses),
            Some(NEW_CLUSTER)
        );
    }

    #[test]
    fn an_only_member_is_fenced_by_a_return_to_old_data_but_not_by_its_own_copy() {
        let mut identity = old_member(LOCAL_MEMBER);
        identity.members.retain(|id, _| *id == LOCAL_MEMBER);

        for (survivor_id, expected) in [
            (None, Some(NEW_CLUSTER)),
            (Some(LOCAL_MEMBER), None),
            (Some(REMOVED_MEMBER), None),
        ] {
            let responses = [hello_from_recovered(OLD_CLUSTER, survivor_id)];
            assert_eq!(find_successor(&identity, &responses), expected);
        }
    }

    #[test]
    fn other_recoveries_fence_nobody() {
        for (case, responses) in [
            (
                "another cluster",
                vec![hello_from_recovered(OLD_CLUSTER + 1, SURVIVOR)],
            ),
            (
                "a copy of a running member",
                vec![
                    hello_from_recovered(OLD_CLUSTER, SURVIVOR),
                    hello(old_member(SURVIVOR)),
                ],
            ),
            (
                "a copy of this member",
                vec![hello_from_recovered(OLD_CLUSTER, LOCAL_MEMBER)],
            ),
            (
                // There is no survivor, and all old members respond.
                "fenced data beside a complete cluster",
                vec![
                    hello_from_recovered(OLD_CLUSTER, None),
                    hello(old_member(SURVIVOR)),
                    hello(old_member(OTHER_MEMBER)),
                ],
            ),
            (
                "a removed member",
                vec![hello_from_recovered(OLD_CLUSTER, REMOVED_MEMBER)],
            ),
        ] {
            assert_eq!(
                find_successor(&old_member(LOCAL_MEMBER), &responses),
                None,
                "{case}"
            );
        }
    }
}
