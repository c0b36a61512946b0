//! Network partitions.

use kv_process::words::join_with_and;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::fault::{ClusterView, FaultKind};

/// Minimum number of nodes for a ring. With fewer, all nodes are neighbours.
pub(crate) const RING_NODES_MIN: usize = 4;

/// The shape of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum PartitionShape {
    /// The leader, alone or in a minority, cut off from all others
    Symmetric,
    /// The others do not hear the leader, or it does not hear them
    OneWay,
    /// Two halves with one node between them that is connected to both
    Bridge,
    /// Each node is connected to only two others
    Ring,
}

impl PartitionShape {
    /// A random shape that is possible with this number of nodes.
    pub(crate) fn choose(node_count: usize, rng: &mut StdRng) -> PartitionShape {
        let shapes = [
            PartitionShape::Symmetric,
            PartitionShape::OneWay,
            PartitionShape::Bridge,
            PartitionShape::Ring,
        ];
        // A small cluster gets any shape except the last one, the ring.
        let possible = if node_count < RING_NODES_MIN {
            &shapes[..3]
        } else {
            &shapes[..]
        };
        possible
            .choose(rng)
            .copied()
            .unwrap_or(PartitionShape::Symmetric)
    }

    /// A partition of this shape.
    pub(crate) fn build_fault(self, view: &ClusterView, rng: &mut StdRng) -> FaultKind {
        let mut others: Vec<String> = view
            .nodes
            .iter()
            .filter(|node| **node != view.leader)
            .cloned()
            .collect();
        others.shuffle(rng);
        let leader = view.leader.clone();
        // The size of the largest group that has fewer than half of the nodes.
        let minority_size = (view.nodes.len() - 1) / 2;

        let (description, cut_links) = match self {
            PartitionShape::Symmetric => {
                // The isolated group has a random size, and one of its nodes is the leader.
                let isolated_followers = rng.random_range(1..=minority_size.max(1)) - 1;
                let isolated: Vec<String> =
                    others.drain(..isolated_followers).chain([leader]).collect();
                (
                    format!("{} isolated from the others", join_with_and(&isolated)),
                    two_way_links(&isolated, &others),
                )
            }
            // A coin toss decides the direction.
            PartitionShape::OneWay if rng.random() => {
                let description = format!("packets from {leader} (leader) to the others lost");
                (description, one_way_links(&[leader], &others))
            }
            PartitionShape::OneWay => {
                let description = format!("packets from the others to {leader} (leader) lost");
                (description, one_way_links(&others, &[leader]))
            }
            PartitionShape::Bridge => {
                let bridge = others.pop().unwrap_or_default();
                // The leader's side has `minority_size` nodes, including the leader.
                let isolated: Vec<String> =
                    others.drain(..minority_size - 1).chain([leader]).collect();
                let description = format!(
                    "{} isolated from {}, with {bridge} connected to both,",
                    join_with_and(&isolated),
                    join_with_and(&others)
                );
                (description, two_way_links(&isolated, &others))
            }
            PartitionShape::Ring => {
                let ring: Vec<String> = others.into_iter().chain([leader]).collect();
                (
                    format!("nodes only connected in a ring of {}", ring.join(", ")),
                    non_adjacent_links(&ring),
                )
            }
        };

        FaultKind::Partition {
            shape: description,
            cut_links,
        }
    }
}

fn one_way_links(from: &[String], to: &[String]) -> Vec<(String, String)> {
    let pairs = from
        .iter()
        .flat_map(|from| to.iter().map(move |to| (from.clone(), to.clone())));
    pairs.collect()
}

fn two_way_links(group: &[String], others: &[String]) -> Vec<(String, String)> {
    [one_way_links(group, others), one_way_links(others, group)].concat()
}

/// All pairs of nodes that are not neighbours in the ring.
fn non_adjacent_links(ring: &[String]) -> Vec<(String, String)> {
    let count = ring.len();
    let mut pairs = Vec::new();
    for (from_index, from) in ring.iter().enumerate() {
        for (to_index, to) in ring.iter().enumerate() {
            let is_adjacent =
                (from_index + 1) % count == to_index || (to_index + 1) % count == from_index;
            if from_index != to_index && !is_adjacent {
                pairs.push((from.clone(), to.clone()));
            }
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng as _;

    use super::*;

    fn choose_cut_links(
        shape: PartitionShape,
        nodes: usize,
        seed: u64,
    ) -> BTreeSet<(String, String)> {
        let view = ClusterView {
            web_apps: Vec::new(),
            nodes: (1..=nodes).map(|i| format!("n{i}")).collect(),
            leader: "n1".to_owned(),
        };
        match shape.build_fault(&view, &mut StdRng::seed_from_u64(seed)) {
            FaultKind::Partition { cut_links, .. } => cut_links.into_iter().collect(),
            other => panic!("{other:?}"),
        }
    }

    /// The number of nodes with which a node can communicate in both directions.
    fn connected_peer_count(
        cut_links: &BTreeSet<(String, String)>,
        nodes: usize,
        node: &str,
    ) -> usize {
        let others = (1..=nodes)
            .map(|i| format!("n{i}"))
            .filter(|other| other != node);
        let is_cut = |from: &str, to: &str| cut_links.contains(&(from.to_owned(), to.to_owned()));
        others
            .filter(|other| !is_cut(node, other) && !is_cut(other, node))
            .count()
    }

    #[test]
    fn symmetric_partition_leaves_the_leader_in_a_minority() {
        for seed in 0..50 {
            for nodes in 3..=7 {
                let cut_links = choose_cut_links(PartitionShape::Symmetric, nodes, seed);
                // `side` is the number of nodes on the side of the leader, n1. Each of them is cut
                // off from each node of the majority in both directions.
                let side = connected_peer_count(&cut_links, nodes, "n1") + 1;
                assert!(side * 2 < nodes, "{side} of {nodes}");
                assert_eq!(cut_links.len(), 2 * side * (nodes - side));
            }
        }
    }

    #[test]
    fn bridge_partition_has_one_fully_connected_node() {
        for seed in 0..50 {
            for nodes in 3..=7 {
                let cut_links = choose_cut_links(PartitionShape::Bridge, nodes, seed);
                let fully_connected = (1..=nodes).filter(|i| {
                    connected_peer_count(&cut_links, nodes, &format!("n{i}")) == nodes - 1
                });
                assert_eq!(fully_connected.count(), 1, "{cut_links:?}");
            }
        }
    }

    #[test]
    fn ring_partition_leaves_each_node_two_neighbours() {
        for nodes in RING_NODES_MIN..=7 {
            let seed = 1;
            let cut_links = choose_cut_links(PartitionShape::Ring, nodes, seed);
            for i in 1..=nodes {
                assert_eq!(connected_peer_count(&cut_links, nodes, &format!("n{i}")), 2);
            }
        }
    }

    #[test]
    fn one_way_partition_keeps_the_reverse_links() {
        for seed in 0..10 {
            let nodes = 3;
            let cut_links = choose_cut_links(PartitionShape::OneWay, nodes, seed);
            assert_eq!(cut_links.len(), 2);
            assert!(
                cut_links
                    .iter()
                    .all(|(from, to)| !cut_links.contains(&(to.clone(), from.clone())))
            );
        }
    }
}
