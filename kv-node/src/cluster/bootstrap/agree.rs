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
//! either founded, or dropped because a founder has a lower floor, or gains the agreement of a free
//! founder. Without ballots, the node with the lowest ID writes one, and no floor prevents that.
//!
//! If a founder never comes back, its ballot is never founded: the other nodes wait, and report for
//! whom. This is the price of never creating two clusters.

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
    fn may_follow(&self, author: u64) -> bool {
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
    Write(BTreeMap<u64, Member>),
    /// Ask these founders to agree to the ballot that is stored.
    Ask(Vec<u64>),
    /// The ballot is dead: drop it, but keep the floor.
    DropBallot,
    /// All founders agree: found the cluster.
    Found,
    /// Wait; the text says for what.
    Wait(String),
}

/// Decides the next step of a node that belongs to no cluster yet. `own` is its state, `seen` are
/// the current states of the other nodes that it can reach, and `expect` is the number of founders.
pub(crate) fn next_step(
    own: &BootstrapStatus,
    seen: &BTreeMap<u64, BootstrapStatus>,
    expect: usize,
) -> NextAction {
    assert!(
        own.cluster_id.is_none(),
        "a member of a cluster does not bootstrap"
    );
    let Some(ballot) = &own.ballot else {
        return without_ballot(own, seen, expect);
    };
    let elsewhere = |id: &u64| {
        seen.get(id)
            .and_then(|other| other.cluster_id)
            .filter(|id| *id != ballot.cluster_id)
    };
    if let Some(cluster_id) = ballot.founders.keys().find_map(elsewhere) {
        return NextAction::Join { cluster_id };
    }
    // A member of the ballot's cluster proves that all founders have agreed.
    let is_founded = |other: &BootstrapStatus| other.cluster_id == Some(ballot.cluster_id);
    if seen.values().any(is_founded) {
        return NextAction::Found;
    }
    let never_agrees = |id: &u64| {
        seen.get(id)
            .is_some_and(|other| !other.may_follow(ballot.author))
    };
    if ballot.founders.keys().any(never_agrees) {
        return NextAction::DropBallot;
    }
    let agrees = |id: &u64| {
        *id == own.node_id
            || seen
                .get(id)
                .is_some_and(|other| other.ballot.as_ref() == Some(ballot))
    };
    let missing: Vec<u64> = ballot
        .founders
        .keys()
        .filter(|id| !agrees(id))
        .copied()
        .collect();
    if missing.is_empty() {
        return NextAction::Found;
    }
    let reachable: Vec<u64> = missing
        .iter()
        .filter(|id| seen.contains_key(id))
        .copied()
        .collect();
    if reachable.is_empty() {
        let names: Vec<&str> = missing
            .iter()
            .map(|id| ballot.founders[id].name.as_str())
            .collect();
        return NextAction::Wait(format!(
            "waiting for {} to come back and agree",
            names.join(", ")
        ));
    }
    NextAction::Ask(reachable)
}

fn without_ballot(
    own: &BootstrapStatus,
    seen: &BTreeMap<u64, BootstrapStatus>,
    expect: usize,
) -> NextAction {
    if let Some(cluster_id) = seen.values().find_map(|other| other.cluster_id) {
        return NextAction::Join { cluster_id };
    }
    if let Some(founders) = seen
        .values()
        .find_map(|other| other.ballot.as_ref().map(|ballot| &ballot.founders))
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
    let mut free: BTreeMap<u64, Member> = seen
        .values()
        .map(|o| (o.node_id, o.member.clone()))
        .collect();
    free.insert(own.node_id, own.member.clone());
    if free.len() < expect {
        return NextAction::Wait(format!(
            "{} of {expect} nodes found. A new cluster needs all {expect} (--bootstrap-expect): start {} more, or scale the service to {expect}",
            free.len(),
            expect - free.len(),
        ));
    }
    let founders: BTreeMap<u64, Member> = free.into_iter().take(expect).collect();
    if founders.keys().next() == Some(&own.node_id) && own.may_follow(own.node_id) {
        NextAction::Write(founders)
    } else {
        NextAction::Wait("waiting for the ballot of the node with the lowest ID".to_owned())
    }
}

/// Whether a node in the state `own` may agree to `asked` now. The caller stores the ballot and the
/// floor before it answers.
pub(crate) fn may_agree(own: &BootstrapStatus, asked: &Ballot) -> bool {
    own.cluster_id.is_none()
        && asked.founders.contains_key(&own.node_id)
        && own.may_follow(asked.author)
        && own.ballot.as_ref().is_none_or(|current| current == asked)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn member(id: u64) -> Member {
        Member {
            name: format!("n{id}"),
            ..Member::default()
        }
    }

    fn fresh(id: u64) -> BootstrapStatus {
        BootstrapStatus {
            node_id: id,
            member: member(id),
            cluster_id: None,
            ballot: None,
            floor: None,
        }
    }

    fn hold(node: &mut BootstrapStatus, ballot: Ballot) {
        node.floor = Some(ballot.author);
        node.ballot = Some(ballot);
    }

    /// Runs one step of a node, which can reach the `reachable` nodes.
    fn act(
        nodes: &mut BTreeMap<u64, BootstrapStatus>,
        id: u64,
        reachable: &[u64],
        expect: usize,
        next_cluster: &mut u64,
    ) {
        let own = nodes[&id].clone();
        if own.cluster_id.is_some() {
            return;
        }
        let seen = reachable
            .iter()
            .filter(|other| **other != id)
            .map(|other| (*other, nodes[other].clone()));
        let seen: BTreeMap<u64, BootstrapStatus> = seen.collect();
        match next_step(&own, &seen, expect) {
            NextAction::Join { cluster_id } => {
                let own = nodes.get_mut(&id).unwrap();
                own.cluster_id = Some(cluster_id);
                own.ballot = None;
            }
            NextAction::Write(founders) => {
                *next_cluster += 1;
                let ballot = Ballot {
                    author: id,
                    cluster_id: *next_cluster,
                    founders,
                };
                hold(nodes.get_mut(&id).unwrap(), ballot);
            }
            NextAction::Ask(ids) => {
                for other in ids {
                    let asked = own.ballot.clone().unwrap();
                    let other = nodes.get_mut(&other).unwrap();
                    if may_agree(other, &asked) {
                        hold(other, asked);
                    }
                }
            }
            NextAction::DropBallot => nodes.get_mut(&id).unwrap().ballot = None,
            NextAction::Found => {
                let own = nodes.get_mut(&id).unwrap();
                own.cluster_id = own.ballot.as_ref().map(|ballot| ballot.cluster_id);
            }
            NextAction::Wait(_) => {}
        }
    }

    proptest! {
        /// Nodes act in any order, and each can reach any subset of the others. All nodes in a
        /// cluster are in the same one.
        #[test]
        fn never_founds_two_clusters(
            steps in prop::collection::vec((0u64..6, prop::collection::vec(0u64..6, 0..6)), 0..120),
            expect in 2usize..4,
        ) {
            // If half of the nodes were enough, two halves that never see each other could each
            // create a cluster. Users must set --bootstrap-expect to more than that.
            let count = (2 * expect - 1) as u64;
            let mut nodes: BTreeMap<u64, BootstrapStatus> = (0..count).map(|id| (id, fresh(id))).collect();
            let mut next_cluster = 100;
            for (id, reachable) in steps {
                let reachable: Vec<u64> = reachable.into_iter().map(|other| other % count).collect();
                act(&mut nodes, id % count, &reachable, expect, &mut next_cluster);
                let clusters: std::collections::BTreeSet<u64> =
                    nodes.values().filter_map(|node| node.cluster_id).collect();
                prop_assert!(clusters.len() <= 1, "{nodes:?}");
            }
        }

        /// Once one founder has seen that all agree, the others can rely on it, even if one of them
        /// is gone.
        #[test]
        fn the_founding_of_one_is_known_to_all(gone in 0u64..3) {
            let mut nodes: BTreeMap<u64, BootstrapStatus> = (0..3).map(|id| (id, fresh(id))).collect();
            let everyone = vec![0, 1, 2];
            let mut next_cluster = 100;
            while nodes.values().all(|node| node.cluster_id.is_none()) {
                for id in &everyone {
                    act(&mut nodes, *id, &everyone, 3, &mut next_cluster);
                    if nodes[id].cluster_id.is_some() {
                        break;
                    }
                }
            }
            let left: Vec<u64> = everyone.into_iter().filter(|id| *id != gone).collect();
            prop_assume!(left.iter().any(|id| nodes[id].cluster_id.is_some()));
            for id in &left {
                act(&mut nodes, *id, &left, 3, &mut next_cluster);
            }
            prop_assert!(left.iter().all(|id| nodes[id].cluster_id.is_some()), "{nodes:?}");
        }

        /// Once all nodes can reach each other, they end up in one cluster, no matter what happened
        /// before.
        #[test]
        fn always_ends_in_one_cluster_when_all_are_reachable(
            steps in prop::collection::vec((0u64..5, prop::collection::vec(0u64..5, 0..5)), 0..60),
        ) {
            let mut nodes: BTreeMap<u64, BootstrapStatus> = (0..5).map(|id| (id, fresh(id))).collect();
            let mut next_cluster = 100;
            for (id, reachable) in steps {
                act(&mut nodes, id, &reachable, 3, &mut next_cluster);
            }
            let everyone: Vec<u64> = nodes.keys().copied().collect();
            for _ in 0..20 {
                for id in &everyone {
                    act(&mut nodes, *id, &everyone, 3, &mut next_cluster);
                }
            }
            let clusters: std::collections::BTreeSet<_> = nodes.values().map(|node| node.cluster_id).collect();
            prop_assert_eq!(clusters.len(), 1, "{:?}", nodes);
            prop_assert!(nodes.values().all(|node| node.cluster_id.is_some()));
        }
    }
}
