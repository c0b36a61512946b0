//! Finds out whether `recover` has replaced this node's cluster.
//!
//! All members of a recovered cluster name its predecessors in their response to `hello`. They
//! never call the old members: those ask at the addresses of their own peers. A recovery drill runs
//! at other addresses, so the production cluster never hears of it. Even at the address of an old
//! member, a recovered cluster is no successor while the member from whose data it was created (the
//! survivor) still responds.
//!
//! `hello` is the call that asks a node who it is. The field `seen` of the response has that node's
//! own member and cluster IDs.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::{
    bootstrap::listening::PeerCaller,
    control::{ControlClient, HelloResponse},
};
use crate::data_dir::identity::{Identity, Predecessor};

/// Asks who runs at the stored addresses of the other members that `is_wanted` selects by ID.
pub(crate) async fn query_members(
    client: &ControlClient,
    identity: &Identity,
    is_wanted: impl Fn(u64) -> bool,
    call_timeout: Duration,
) -> Vec<HelloResponse> {
    let caller = PeerCaller {
        cluster_id: identity.cluster_id.unwrap_or_default(),
        member_id: identity.node_id,
    };

    let mut calls = Vec::new();
    for (&id, member) in &identity.members {
        if let Some(url) = member.address()
            && id != identity.node_id
            && is_wanted(id)
        {
            calls.push(timeout(call_timeout, client.hello_as_member(caller, url)));
        }
    }

    // Drop the calls that have timed out or failed.
    join_all(calls)
        .await
        .into_iter()
        .flatten()
        .flatten()
        .collect()
}

/// The ID of the cluster that has replaced this node's cluster, according to these responses.
pub(crate) fn find_successor(identity: &Identity, responses: &[HelloResponse]) -> Option<u64> {
    test_only_bug!("replaced-members-serve" => return None);
    let successor = responses.iter().find(|hello| {
        let mut predecessors = hello.predecessors.iter();
        predecessors.any(|predecessor| is_replaced(identity, predecessor, responses))
    });
    successor?.seen.cluster_id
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
        // The data did not come from a member of this cluster. If all members respond, the new
        // cluster has taken nobody's place.
        None => identity
            .members
            .keys()
            .any(|id| is_missing(identity, *id, responses)),
    }
}

/// Whether another member has not responded. A removed member is not missing: a recovery from its
/// directory says nothing about the cluster that has moved on.
fn is_missing(identity: &Identity, member_id: u64, responses: &[HelloResponse]) -> bool {
    let has_responded = responses.iter().any(|hello| {
        hello.seen.node_id == member_id && hello.seen.cluster_id == identity.cluster_id
    });
    member_id != identity.node_id && identity.members.contains_key(&member_id) && !has_responded
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{cluster::control::LocalNode, data_dir::identity::DataDir, format::types::Member};

    const OLD_CLUSTER: u64 = 10;
    const NEW_CLUSTER: u64 = 20;

    fn old_member(node_id: u64) -> Identity {
        let mut identity = Identity::new(node_id);
        identity.cluster_id = Some(OLD_CLUSTER);
        identity.members = (1..=3).map(|id| (id, Member::default())).collect();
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
        let responses = [hello(old_member(2)), hello_from_recovered(OLD_CLUSTER, 1)];
        assert_eq!(
            find_successor(&old_member(3), &responses),
            Some(NEW_CLUSTER)
        );
    }

    #[test]
    fn other_recoveries_fence_nobody() {
        for (case, responses) in [
            (
                "another cluster",
                vec![hello_from_recovered(OLD_CLUSTER + 1, 1)],
            ),
            (
                "a copy of a running member",
                vec![hello_from_recovered(OLD_CLUSTER, 1), hello(old_member(1))],
            ),
            (
                "a copy of this member",
                vec![hello_from_recovered(OLD_CLUSTER, 3)],
            ),
            (
                "fenced data beside a complete cluster",
                vec![
                    hello_from_recovered(OLD_CLUSTER, None),
                    hello(old_member(1)),
                    hello(old_member(2)),
                ],
            ),
            (
                "a removed member",
                vec![hello_from_recovered(OLD_CLUSTER, 4)],
            ),
        ] {
            assert_eq!(find_successor(&old_member(3), &responses), None, "{case}");
        }
    }
}
