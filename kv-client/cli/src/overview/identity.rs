//! Decides which endpoints belong to the same cluster. No I/O.
//!
//! The cluster ID is not enough: a cluster that starts again on empty or restored disks has the
//! same one. Leaders, members and the ID of the revision history can all change within one cluster,
//! so differences in them prove nothing. Two rules do tell clusters apart:
//!
//! - Each leader draws a random ID for its term, and one cluster has only one leader in a term.
//! - Once a leader is elected, no member of its cluster serves a linearizable read in an earlier
//!   term.

use std::collections::BTreeMap;

use kv_process::words::join_with_and;
use kv_proto::diagnosis::Finding;

const REMEDY: &str = "Give clients and balancers the endpoints of only one cluster. If there should be only one, stop the other's nodes, \
                   and keep their data: see \"Two clusters\" in the manual.";

/// What an endpoint has said about its cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct EndpointIdentity {
    pub(super) endpoint: String,
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
    pub(super) has_leader: bool,
    pub(super) is_standby: bool,
    /// The ID of each term in its log. Empty for etcd, and for releases before 0.1.4.
    pub(super) term_ids: BTreeMap<u64, u64>,
    /// The term in which it has served a linearizable read, after all endpoints had reported their
    /// `term_ids`.
    pub(super) serving_term: Option<u64>,
}

impl EndpointIdentity {
    pub(super) fn last_term(&self) -> Option<u64> {
        self.term_ids.keys().next_back().copied()
    }

    fn conflicts_with(&self, other: &EndpointIdentity) -> bool {
        self.cluster_id != other.cluster_id
            || self.has_different_leader_in_any_term(other)
            || self.is_serving_earlier_term(other)
            || other.is_serving_earlier_term(self)
    }

    fn has_different_leader_in_any_term(&self, other: &EndpointIdentity) -> bool {
        self.term_ids.iter().any(|(term, id)| {
            other
                .term_ids
                .get(term)
                .is_some_and(|other_id| other_id != id)
        })
    }

    /// Whether this endpoint has served a linearizable read in a term before the last of `other`.
    fn is_serving_earlier_term(&self, other: &EndpointIdentity) -> bool {
        self.serving_term.is_some() && self.serving_term < other.last_term()
    }
}

/// Groups the endpoints by cluster. If there are several, returns the problem for `status` to
/// report.
pub(super) fn detect_multiple_clusters<'a>(
    identities: impl IntoIterator<Item = &'a EndpointIdentity>,
) -> Option<Finding> {
    let mut clusters: Vec<Vec<&EndpointIdentity>> = Vec::new();
    for identity in identities {
        let matching_cluster = clusters
            .iter_mut()
            .find(|cluster| !cluster.iter().any(|other| identity.conflicts_with(other)));
        match matching_cluster {
            Some(cluster) => cluster.push(identity),
            None => clusters.push(vec![identity]),
        }
    }
    if clusters.len() < 2 {
        return None;
    }

    let mut finding = Finding::default();
    finding.code = "clusters-differ".to_owned();
    finding.problem.severity = "error".to_owned();
    finding.problem.text = format!(
        "The endpoints belong to {} different clusters",
        clusters.len()
    );
    finding.problem.fix = REMEDY.to_owned();
    finding.evidence = clusters
        .iter()
        .map(|cluster| describe_cluster(cluster, &clusters))
        .collect();
    Some(finding)
}

/// A line such as `a:2379 and b:2379: cluster 5f, at revision 12, with a leader`.
fn describe_cluster(
    cluster: &[&EndpointIdentity],
    all_clusters: &[Vec<&EndpointIdentity>],
) -> String {
    let endpoints: Vec<String> = cluster
        .iter()
        .map(|identity| identity.endpoint.clone())
        .collect();
    let revision = cluster
        .iter()
        .map(|identity| identity.revision)
        .max()
        .unwrap_or(0);

    let id = cluster[0].cluster_id;
    let is_id_shared = all_clusters
        .iter()
        .filter(|other| other[0].cluster_id == id)
        .count()
        > 1;
    let shared_id_note = if is_id_shared {
        " (same ID, separate history)"
    } else {
        ""
    };

    let state = if cluster.iter().any(|identity| identity.is_standby) {
        "a standby"
    } else if cluster.iter().any(|identity| identity.has_leader) {
        "with a leader"
    } else {
        "without a leader"
    };

    format!(
        "{}: cluster {id:x}{shared_id_note}, at revision {revision}, {state}",
        join_with_and(&endpoints)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_SERVING_TERM: Option<u64> = None;

    fn member(term_ids: &[(u64, u64)], serving_term: Option<u64>) -> EndpointIdentity {
        EndpointIdentity {
            term_ids: term_ids.iter().copied().collect(),
            serving_term,
            ..EndpointIdentity::default()
        }
    }

    #[test]
    fn only_evidence_separates_endpoints_with_the_same_cluster_id() {
        // Each pair is a term and its ID.
        let current = member(&[(2, 7), (4, 8)], NO_SERVING_TERM);
        for (case, other, is_separate) in [
            ("a new member", member(&[], NO_SERVING_TERM), false),
            (
                "a lagging member",
                member(&[(1, 6)], NO_SERVING_TERM),
                false,
            ),
            (
                "a deposed leader",
                member(&[(2, 7), (3, 9)], NO_SERVING_TERM),
                false,
            ),
            (
                "asked before an election",
                member(&[(2, 7)], Some(4)),
                false,
            ),
            // Restarted on empty disks, it has drawn another ID for term 2.
            ("a wiped twin", member(&[(2, 9)], NO_SERVING_TERM), true),
            // It still serves reads in term 2, although `current` has reached term 4.
            ("the original of a copy", member(&[(2, 7)], Some(2)), true),
        ] {
            assert_eq!(
                detect_multiple_clusters([&current, &other]).is_some(),
                is_separate,
                "{case}"
            );
            assert_eq!(
                detect_multiple_clusters([&other, &current]).is_some(),
                is_separate,
                "{case}"
            );
        }
    }

    #[test]
    fn the_finding_lists_the_endpoints_of_each_cluster() {
        let identities =
            [("a", 1), ("b", 2), ("c", 1)].map(|(endpoint, cluster_id)| EndpointIdentity {
                endpoint: endpoint.to_owned(),
                cluster_id,
                revision: 5,
                has_leader: true,
                is_standby: cluster_id == 2,
                ..EndpointIdentity::default()
            });

        assert_eq!(
            detect_multiple_clusters(&identities).unwrap().evidence,
            [
                "a and c: cluster 1, at revision 5, with a leader",
                "b: cluster 2, at revision 5, a standby"
            ]
        );
    }
}
