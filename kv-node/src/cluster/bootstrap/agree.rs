//! How the first N nodes create one cluster, and never two. This module only makes decisions and
//! does no I/O.
//!
//! Each node knows some addresses, but no membership. One node writes a [`Ballot`]: a new cluster
//! ID and the N founders. A founder stores the ballot before it reports that it agrees. A node
//! founds the cluster once it has seen *all* N founders agree to the same ballot. Each founder can
//! then write the same first entry of the log.
//!
//! Safety: of two ballots that share a founder, at most one is ever founded.
//! 1. A node agrees to one ballot at a time, and never to one with a higher author than any ballot
//!    that it has agreed to before. The lowest author so far is its *floor*, which is stored with
//!    the ballot and kept after the ballot is dropped.
//! 2. A node drops a ballot only when the ballot is dead: one of its founders has a lower floor, or
//!    belongs to another cluster. Such a founder will never agree to the ballot. Nor can all
//!    founders have agreed to it before: consider the first founder that dropped the ballot. The
//!    founder that proved the ballot dead had not dropped it earlier, so it had never agreed to it.
//! 3. A member of a cluster does not agree to any further ballots.
//!
//! Progress, once all nodes can reach each other: the highest ballot that a node agrees to is
//! either founded, or dropped because a founder has a lower floor, or gains the agreement of a
//! founder that has no ballot. Without ballots, the node with the lowest ID writes one, and no
//! floor prevents that.
//!
//! If a founder never comes back, its ballot is never founded: the other nodes wait, and report
//! which founder is missing. This is the price of never creating two clusters.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::format::types::{Ballot, Member};

/// What a node reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootstrapStatus {
    /// The node's ID.
    pub node_id: u64,
    /// The node's name and addresses.
    pub member: Member,
    /// The cluster that the node has founded or joined.
    pub cluster_id: Option<u64>,
    /// The ballot that the node agrees to.
    pub ballot: Option<Ballot>,
    /// The lowest author of any ballot that the node has agreed to; `None` if there was none.
    pub floor: Option<u64>,
}

impl BootstrapStatus {
    /// Whether the node's floor lets it agree to a ballot of `author`. The floor never rises, so a
    /// refusal is final.
    fn floor_allows(&self, author: u64) -> bool {
        self.floor.is_none_or(|floor| author <= floor)
    }
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NextAction {
    /// There is a cluster: join it.
    Join {
        /// The ID of the cluster.
        cluster_id: u64,
    },
    /// Store this ballot, then ask its founders to agree.
    WriteBallot(BTreeMap<u64, Member>),
    /// Ask these founders to agree to the ballot that is stored.
    RequestAgreement(Vec<u64>),
    /// The ballot is dead: drop it, but keep the floor.
    DropBallot,
    /// All founders agree: found the cluster.
    CreateCluster,
    /// Wait; the text says for what.
    Wait(String),
}

/// Decides the next step of a node that belongs to no cluster yet. `local` is its state, `peers`
/// are the current states of the other nodes that it can reach, and `founder_count` is the number
/// of founders.
pub(crate) fn next_action(
    local: &BootstrapStatus,
    peers: &BTreeMap<u64, BootstrapStatus>,
    founder_count: usize,
) -> NextAction {
    assert!(
        local.cluster_id.is_none(),
        "a member of a cluster does not bootstrap"
    );

    let Some(ballot) = &local.ballot else {
        return next_action_without_ballot(local, peers, founder_count);
    };

    // A founder that belongs to another cluster will never agree.
    for id in ballot.founders.keys() {
        if let Some(peer) = peers.get(id)
            && let Some(cluster_id) = peer.cluster_id
            && cluster_id != ballot.cluster_id
        {
            return NextAction::Join { cluster_id };
        }
    }

    // A member of the ballot's cluster proves that all founders have agreed.
    if peers
        .values()
        .any(|peer| peer.cluster_id == Some(ballot.cluster_id))
    {
        return NextAction::CreateCluster;
    }

    let mut reachable_founders = ballot.founders.keys().filter_map(|id| peers.get(id));
    if reachable_founders.any(|peer| !peer.floor_allows(ballot.author)) {
        return NextAction::DropBallot;
    }

    let mut pending_founders: Vec<u64> = Vec::new();
    for id in ballot.founders.keys() {
        let has_agreed = *id == local.node_id
            || peers
                .get(id)
                .is_some_and(|peer| peer.ballot.as_ref() == Some(ballot));
        if !has_agreed {
            pending_founders.push(*id);
        }
    }
    if pending_founders.is_empty() {
        return NextAction::CreateCluster;
    }

    let reachable: Vec<u64> = pending_founders
        .iter()
        .filter(|id| peers.contains_key(id))
        .copied()
        .collect();
    if reachable.is_empty() {
        let names: Vec<&str> = pending_founders
            .iter()
            .map(|id| ballot.founders[id].name.as_str())
            .collect();
        return NextAction::Wait(format!(
            "waiting for {} to come back and agree",
            names.join(", ")
        ));
    }
    NextAction::RequestAgreement(reachable)
}

fn next_action_without_ballot(
    local: &BootstrapStatus,
    peers: &BTreeMap<u64, BootstrapStatus>,
    founder_count: usize,
) -> NextAction {
    if let Some(cluster_id) = peers.values().find_map(|peer| peer.cluster_id) {
        return NextAction::Join { cluster_id };
    }

    if let Some(founders) = peers
        .values()
        .find_map(|peer| peer.ballot.as_ref().map(|ballot| &ballot.founders))
    {
        let names: Vec<&str> = founders
            .values()
            .map(|founder| founder.name.as_str())
            .collect();
        return NextAction::Wait(format!(
            "waiting for {} to create a cluster",
            names.join(", ")
        ));
    }

    let mut candidates: BTreeMap<u64, Member> = peers
        .values()
        .map(|peer| (peer.node_id, peer.member.clone()))
        .collect();
    candidates.insert(local.node_id, local.member.clone());
    if candidates.len() < founder_count {
        return NextAction::Wait(format!(
            "{} of {founder_count} nodes found. A new cluster needs all {founder_count} (--bootstrap-expect): start {} more, or scale the service to {founder_count}",
            candidates.len(),
            founder_count - candidates.len(),
        ));
    }

    let founders: BTreeMap<u64, Member> = candidates.into_iter().take(founder_count).collect();
    let has_lowest_id = founders.keys().next() == Some(&local.node_id);
    if has_lowest_id && local.floor_allows(local.node_id) {
        NextAction::WriteBallot(founders)
    } else {
        NextAction::Wait("waiting for the ballot of the node with the lowest ID".to_owned())
    }
}

/// Like [`next_action`], for a node that an operator has told to create the cluster. The other
/// nodes may be unable to write a ballot, so this one does not leave that to a lower ID.
pub(crate) fn next_action_as_initiator(
    local: &BootstrapStatus,
    peers: &BTreeMap<u64, BootstrapStatus>,
    founder_count: usize,
) -> NextAction {
    let is_undecided = |node: &BootstrapStatus| node.cluster_id.is_none() && node.ballot.is_none();
    let may_write_ballot = is_undecided(local)
        && peers.values().all(is_undecided)
        && peers.len() + 1 >= founder_count
        && local.floor_allows(local.node_id);
    if !may_write_ballot {
        return next_action(local, peers, founder_count);
    }

    let founders = std::iter::once(local)
        .chain(peers.values())
        .take(founder_count);
    NextAction::WriteBallot(
        founders
            .map(|node| (node.node_id, node.member.clone()))
            .collect(),
    )
}

/// Whether a node in the state `local` may agree to `proposed` now. The caller stores the ballot
/// and the floor before it answers.
pub(crate) fn may_agree(local: &BootstrapStatus, proposed: &Ballot) -> bool {
    local.cluster_id.is_none()
        && proposed.founders.contains_key(&local.node_id)
        && local.floor_allows(proposed.author)
        && local
            .ballot
            .as_ref()
            .is_none_or(|current| current == proposed)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FOUNDER_COUNT: usize = 3;

    fn member(id: u64) -> Member {
        Member {
            name: format!("n{id}"),
            ..Member::default()
        }
    }

    fn new_node(id: u64) -> BootstrapStatus {
        BootstrapStatus {
            node_id: id,
            member: member(id),
            cluster_id: None,
            ballot: None,
            floor: None,
        }
    }

    fn accept_ballot(node: &mut BootstrapStatus, ballot: Ballot) {
        node.floor = Some(ballot.author);
        node.ballot = Some(ballot);
    }

    /// Runs one step of a node, which can reach the `reachable` nodes.
    fn run_step(
        nodes: &mut BTreeMap<u64, BootstrapStatus>,
        id: u64,
        reachable: &[u64],
        founder_count: usize,
        last_cluster_id: &mut u64,
    ) {
        let local = nodes[&id].clone();
        if local.cluster_id.is_some() {
            return;
        }

        let peers = reachable
            .iter()
            .filter(|peer| **peer != id)
            .map(|peer| (*peer, nodes[peer].clone()));
        let peers: BTreeMap<u64, BootstrapStatus> = peers.collect();

        match next_action(&local, &peers, founder_count) {
            NextAction::Join { cluster_id } => {
                let local = nodes.get_mut(&id).unwrap();
                local.cluster_id = Some(cluster_id);
                local.ballot = None;
            }
            NextAction::WriteBallot(founders) => {
                *last_cluster_id += 1;
                let ballot = Ballot {
                    author: id,
                    cluster_id: *last_cluster_id,
                    founders,
                };
                accept_ballot(nodes.get_mut(&id).unwrap(), ballot);
            }
            NextAction::RequestAgreement(ids) => {
                for peer in ids {
                    let proposed = local.ballot.clone().unwrap();
                    let peer = nodes.get_mut(&peer).unwrap();
                    if may_agree(peer, &proposed) {
                        accept_ballot(peer, proposed);
                    }
                }
            }
            NextAction::DropBallot => nodes.get_mut(&id).unwrap().ballot = None,
            NextAction::CreateCluster => {
                let local = nodes.get_mut(&id).unwrap();
                local.cluster_id = local.ballot.as_ref().map(|ballot| ballot.cluster_id);
            }
            NextAction::Wait(_) => {}
        }
    }

    // In these tests, each of the `steps` is the node that acts and the nodes that it can reach.
    proptest! {
        /// Nodes act in any order, and each can reach any subset of the others. All nodes in a
        /// cluster are in the same one.
        #[test]
        fn never_creates_two_clusters(
            steps in prop::collection::vec((0u64..6, prop::collection::vec(0u64..6, 0..6)), 0..120),
            founder_count in 2usize..4,
        ) {
            // If half of the nodes were enough, two halves that never see each other could each
            // create a cluster. Users must set --bootstrap-expect to more than that.
            let node_count = (2 * founder_count - 1) as u64;
            let mut nodes: BTreeMap<u64, BootstrapStatus> = (0..node_count).map(|id| (id, new_node(id))).collect();
            let mut last_cluster_id = 100;

            for (id, reachable) in steps {
                let reachable: Vec<u64> = reachable.into_iter().map(|peer| peer % node_count).collect();
                run_step(&mut nodes, id % node_count, &reachable, founder_count, &mut last_cluster_id);
                let clusters: std::collections::BTreeSet<u64> =
                    nodes.values().filter_map(|node| node.cluster_id).collect();
                prop_assert!(clusters.len() <= 1, "{nodes:?}");
            }
        }

        /// Once one founder has seen that all agree, the others can rely on it, even if one of them
        /// is gone.
        #[test]
        fn remaining_founders_join_a_cluster_that_one_has_created(stopped_id in 0u64..3) {
            let mut nodes: BTreeMap<u64, BootstrapStatus> = (0..3).map(|id| (id, new_node(id))).collect();
            let all_ids = vec![0, 1, 2];
            let mut last_cluster_id = 100;
            // Run until exactly one founder has created the cluster.
            while nodes.values().all(|node| node.cluster_id.is_none()) {
                for id in &all_ids {
                    run_step(&mut nodes, *id, &all_ids, FOUNDER_COUNT, &mut last_cluster_id);
                    if nodes[id].cluster_id.is_some() {
                        break;
                    }
                }
            }

            // Stop another founder. One step must bring the remaining one into the cluster.
            let remaining: Vec<u64> = all_ids.into_iter().filter(|id| *id != stopped_id).collect();
            prop_assume!(remaining.iter().any(|id| nodes[id].cluster_id.is_some()));
            for id in &remaining {
                run_step(&mut nodes, *id, &remaining, FOUNDER_COUNT, &mut last_cluster_id);
            }

            prop_assert!(remaining.iter().all(|id| nodes[id].cluster_id.is_some()), "{nodes:?}");
        }

        /// Once all nodes can reach each other, they end up in one cluster, no matter what happened
        /// before.
        #[test]
        fn always_ends_in_one_cluster_when_all_are_reachable(
            steps in prop::collection::vec((0u64..5, prop::collection::vec(0u64..5, 0..5)), 0..60),
        ) {
            let mut nodes: BTreeMap<u64, BootstrapStatus> = (0..5).map(|id| (id, new_node(id))).collect();
            let mut last_cluster_id = 100;
            for (id, reachable) in steps {
                run_step(&mut nodes, id, &reachable, FOUNDER_COUNT, &mut last_cluster_id);
            }

            let all_ids: Vec<u64> = nodes.keys().copied().collect();
            let rounds_to_converge = 20;
            for _ in 0..rounds_to_converge {
                for id in &all_ids {
                    run_step(&mut nodes, *id, &all_ids, FOUNDER_COUNT, &mut last_cluster_id);
                }
            }

            let clusters: std::collections::BTreeSet<_> = nodes.values().map(|node| node.cluster_id).collect();
            prop_assert_eq!(clusters.len(), 1, "{:?}", nodes);
            prop_assert!(nodes.values().all(|node| node.cluster_id.is_some()));
        }
    }
}
