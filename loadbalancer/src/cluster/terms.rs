//! Distinguishes the served cluster, to which the balancer sends requests, from a *copy*: a
//! separate cluster that has the same cluster and member IDs. This module does no I/O.
//!
//! Each leader picks a random ID for its term, which nodes report in their health checks. A
//! successful check includes a linearizable read, and a cluster never serves such a read in an
//! earlier term again. Two terms that serve at the same time therefore belong to two clusters.
//! Different IDs alone prove nothing, because an election or a restore may lie between two checks.
//!
//! Nodes are compared with the healthy node that has been served for the longest time. Nodes that
//! report no term, such as etcd and releases up to 0.1.4, are not compared.
//!
//! A proven copy stays excluded while the served nodes are down, because a pause or a restart would
//! otherwise move all clients to it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use crate::backend::LastCheck;

/// Whether a node belongs to the served cluster.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum ClusterMembership {
    #[default]
    Undecided,
    Served,
    Copy,
}

/// When a node was seen to serve in a term.
#[derive(Debug, Clone, Copy)]
struct ObservedTerm {
    id: u64,
    /// When the first successful check in this term ended.
    first_check_ended_at: Instant,
    /// When the latest successful check in this term began.
    last_check_began_at: Instant,
}

impl ObservedTerm {
    /// Whether each term served a check that began after the other term had answered one. Then
    /// neither can have ended before the other began.
    fn overlaps(&self, other: &ObservedTerm) -> bool {
        self.last_check_began_at > other.first_check_ended_at
            && other.last_check_began_at > self.first_check_ended_at
    }
}

#[derive(Debug, Default)]
struct NodeState {
    membership: ClusterMembership,
    /// `None` if its last check has failed.
    term: Option<ObservedTerm>,
    /// Since when it has been served without a sign of a restart. After a restart, it may have
    /// other data. While this is `None`, other nodes are not compared with it.
    served_since: Option<Instant>,
}

impl NodeState {
    fn record(&mut self, check: &LastCheck) {
        // The node did not respond, or follows no leader, so it may have restarted.
        if check.term_id.is_none() {
            self.served_since = None;
        }

        self.term = match check.term_id {
            Some(id) if check.passed => {
                let same_term = self.term.filter(|term| term.id == id);
                Some(ObservedTerm {
                    id,
                    first_check_ended_at: same_term
                        .map_or(check.finished_at, |term| term.first_check_ended_at),
                    last_check_began_at: check.finished_at - check.latency,
                })
            }
            _ => None,
        };
    }
}

/// The terms of the nodes that have the served cluster's ID.
#[derive(Debug, Default)]
pub(crate) struct TermTracker {
    nodes: BTreeMap<SocketAddr, NodeState>,
}

impl TermTracker {
    /// Records a health check, and classifies the node if it has passed. `has_disjoint_members` is
    /// true if the node's member list has no member in common with that of the served cluster.
    pub(crate) fn record(
        &mut self,
        addr: SocketAddr,
        check: &LastCheck,
        has_disjoint_members: bool,
    ) {
        // A healthy node that reports no term cannot be compared.
        if check.passed && check.term_id.is_none() {
            return self.remove(addr);
        }

        let node = self.nodes.entry(addr).or_default();
        node.record(check);
        // The node has left the served cluster, so others must not be compared with it.
        if has_disjoint_members && node.membership == ClusterMembership::Served {
            node.membership = ClusterMembership::Undecided;
            node.served_since = None;
        }
        let Some(term) = node.term else { return };

        let membership = match self.served_term() {
            Some(served) if served.id == term.id => ClusterMembership::Served,
            Some(served) if served.overlaps(&term) => ClusterMembership::Copy,
            // An election may explain the other term. Later checks will tell.
            Some(_) => return,
            // In the remaining cases, there is no healthy served node to compare with.
            None if self.has_served_node() && self.shares_term_with_copy(addr, term.id) => {
                ClusterMembership::Copy
            }
            // A different member list does not prove that the node belongs to a copy.
            // `ClusterSelector` excludes such a node, and decides whether its cluster takes over.
            None if has_disjoint_members => ClusterMembership::Undecided,
            None => ClusterMembership::Served,
        };
        let is_switch_to_copy = membership == ClusterMembership::Served
            && self.is_in_other_cluster(addr)
            && !self.has_served_node();
        if is_switch_to_copy {
            tracing::warn!(backend = %addr, "switching to a cluster with the same id and another history");
        }

        let node = self.nodes.entry(addr).or_default();
        node.membership = membership;
        if membership != ClusterMembership::Served {
            node.served_since = None;
        } else if node.served_since.is_none() {
            node.served_since = Some(check.finished_at);
        }
    }

    /// Whether a node is proven to belong to another cluster.
    pub(crate) fn is_in_other_cluster(&self, addr: SocketAddr) -> bool {
        self.nodes
            .get(&addr)
            .is_some_and(|node| node.membership == ClusterMembership::Copy)
    }

    /// Whether a successful check reports another term than the served one. Later checks show
    /// whether an election explains that.
    pub(crate) fn has_conflicting_term(&self, check: &LastCheck) -> bool {
        match (check.term_id, self.served_term()) {
            (Some(id), Some(served)) => check.passed && id != served.id,
            _ => false,
        }
    }

    pub(crate) fn remove(&mut self, addr: SocketAddr) {
        self.nodes.remove(&addr);
    }

    /// Forgets the nodes that are not in `addrs`.
    pub(crate) fn retain(&mut self, addrs: &[SocketAddr]) {
        self.nodes.retain(|addr, _| addrs.contains(addr));
    }

    /// The term of the healthy node that has been served for the longest time. `None` if there is
    /// no such node.
    fn served_term(&self) -> Option<ObservedTerm> {
        let healthy = self
            .nodes
            .values()
            .filter_map(|node| node.served_since.zip(node.term));
        healthy
            .min_by_key(|(since, _)| *since)
            .map(|(_, term)| term)
    }

    fn has_served_node(&self) -> bool {
        self.nodes
            .values()
            .any(|node| node.membership == ClusterMembership::Served)
    }

    /// Whether a node reports the same term as a node of a proven copy, which may be the node
    /// itself. False for a served node: if it follows the copy's leader, an operator has moved it
    /// there.
    fn shares_term_with_copy(&self, addr: SocketAddr, term_id: u64) -> bool {
        let copies = self
            .nodes
            .values()
            .filter(|node| node.membership == ClusterMembership::Copy);
        let mut terms = copies.filter_map(|node| node.term);
        self.nodes[&addr].membership != ClusterMembership::Served
            && terms.any(|term| term.id == term_id)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns the names of the nodes that count as copies after a series of health checks, one
    /// second apart. Each word is a node's name (`a` to `c`), followed by what happened:
    ///
    /// | word  | the node                                      |
    /// | ----- | --------------------------------------------- |
    /// | `a1`  | is ready in term 1                            |
    /// | `a1!` | reports term 1, but has no quorum             |
    /// | `a1*` | is ready in term 1, and lists other members   |
    /// | `a?`  | is ready, and reports no term                 |
    /// | `a?!` | is starting: not ready, and without a term    |
    /// | `a-`  | does not respond                              |
    /// | `ax`  | is removed from the backends                  |
    fn copies_after(checks: &str) -> String {
        let addr = |name: u8| SocketAddr::from(([127, 0, 0, 1], u16::from(name)));
        let mut terms = TermTracker::default();
        let mut finished_at = Instant::now();

        for word in checks.split(' ') {
            finished_at += Duration::from_secs(1);
            let check = LastCheck {
                passed: !word.ends_with(['!', '-']),
                summary: String::new(),
                latency: Duration::ZERO,
                finished_at,
                has_response: !word.ends_with('-'),
                answers_checks_while_busy: false,
                term_id: word[1..2].parse().ok(),
                is_leader: false,
                was_refused: false,
                service: None,
            };

            let node = addr(word.as_bytes()[0]);
            if word.ends_with('x') {
                terms.remove(node);
            } else {
                let has_disjoint_members = word.ends_with('*');
                terms.record(node, &check, has_disjoint_members);
            }
        }

        (b'a'..=b'c')
            .filter(|name| terms.is_in_other_cluster(addr(*name)))
            .map(char::from)
            .collect()
    }

    #[test]
    fn copy_is_detected_only_by_overlapping_terms() {
        for (scenario, checks, copies) in [
            ("a copy", "a1 b2 a1 b2", "b"),
            ("a copy with other members", "a1 b2* a1 b2* a- b2*", "b"),
            (
                "other members during an outage",
                "a1 a- b2* b2* a3 b2* a3 b2*",
                "b",
            ),
            ("a restore with other members", "a1 a- b2* b2*", ""),
            ("a frozen leader", "a1 b1 b2 b2 b2", ""),
            ("an election between all checks", "a1 b2 a3 b4 a5 b6", ""),
            ("a deposed leader", "a1 b1 b2 a1! b2", ""),
            ("a restore of two members", "a1 b1 c1 a2 b2 c?! a2 b2", ""),
            ("an earlier release", "a1 b? a1 b?", ""),
            ("the oldest node is wiped", "a1 b1 a?! a2 b1 a2", "a"),
            (
                "a copy appears during an outage",
                "a1 a1! b2 a3 b2 a3 b2",
                "b",
            ),
        ] {
            assert_eq!(copies_after(checks), copies, "{scenario}");
        }
    }

    #[test]
    fn a_copy_stays_excluded_until_it_joins_or_no_served_node_is_left() {
        for (scenario, checks, copies) in [
            ("a lost quorum", "a1! b2", "b"),
            ("a restart", "a?! b2 a3 b2", "b"),
            ("a restart of the copy", "b- a1! b4", "b"),
            ("the copy joins", "b- b1", ""),
            ("an earlier release replaces the copy", "b- b?", ""),
            ("the served cluster pauses", "a- b2 b2 a1 b2 a1", "b"),
            ("the copy grows during an outage", "a- c2 b2", "bc"),
            ("the served node joins the copy", "a- a2 b2", ""),
            ("the served node is removed", "ax b2", ""),
            ("the replaced cluster returns", "ax b2 a3 b2 a3", "a"),
        ] {
            // Each scenario begins with checks that prove `b` to be a copy.
            assert_eq!(
                copies_after(&format!("a1 b2 a1 b2 {checks}")),
                copies,
                "{scenario}"
            );
        }
    }
}
