//! The input of a diagnosis: the cluster's state and the members' evidence.

use std::collections::BTreeMap;

use kv_process::words::list;
use kv_proto::cluster::{Cluster, Member, Node};

use crate::{
    cluster::membership::report::MemberReport,
    consensus::health::limits,
    overview::evidence::{Evidence, Link, LinkState, StorageFaults},
};

pub(in crate::overview) struct Case<'a> {
    /// The cluster report, still without its problems and summary.
    pub cluster: &'a Cluster,
    /// The members as the leader sees them.
    pub seen: &'a [MemberReport],
    /// The evidence of the members that have just responded, by member ID.
    pub evidence: BTreeMap<&'a str, &'a Evidence>,
}

/// A member that has just responded, with its state and evidence.
#[derive(Clone, Copy)]
pub(super) struct Reporter<'a> {
    pub id: &'a str,
    pub name: &'a str,
    pub node: &'a Node,
    pub evidence: &'a Evidence,
}

/// A link, and the member that has probed it.
#[derive(Clone, Copy)]
pub(super) struct Edge<'a> {
    pub from: &'a str,
    pub to: &'a str,
    pub link: &'a Link,
}

impl Edge<'_> {
    pub(super) fn is_healthy(&self) -> bool {
        self.link.state == LinkState::Healthy
    }
}

impl<'a> Case<'a> {
    pub(super) fn member(&self, id: &str) -> Option<&'a Member> {
        self.cluster.members.iter().find(|member| member.id == id)
    }

    /// The name of a member, or its ID if it has none.
    pub(super) fn name<'b>(&'b self, id: &'b str) -> &'b str {
        let name = self.member(id).map(|member| &*member.name);
        name.filter(|name| !name.is_empty()).unwrap_or(id)
    }

    /// Lists members by name, as in `n1, n2 and n3`.
    pub(super) fn names<'b>(&self, ids: impl IntoIterator<Item = &'b str>) -> String {
        let mut names: Vec<&str> = ids.into_iter().map(|id| self.name(id)).collect();
        names.sort_unstable();
        names.dedup();
        list(&names)
    }

    /// The faults of a member's log and store. `node` is its last report.
    pub(super) fn storage_faults(&self, id: &str, node: &Node) -> StorageFaults {
        let reported = self
            .evidence
            .get(id)
            .and_then(|evidence| evidence.storage_faults);
        reported.unwrap_or_else(|| StorageFaults::of_earlier_release(&node.failing))
    }

    pub(super) fn votes(&self, id: &str) -> bool {
        self.member(id)
            .is_some_and(|member| member.role != "learner")
    }

    /// Whether these different members include a majority of the voters.
    pub(super) fn is_majority<'b>(&self, ids: impl IntoIterator<Item = &'b str>) -> bool {
        ids.into_iter().filter(|id| self.votes(id)).count() > self.cluster.voters / 2
    }

    /// The members that have just responded with evidence, ordered by name.
    pub(super) fn reporters(&self) -> impl Iterator<Item = Reporter<'a>> + Clone {
        self.cluster.members.iter().filter_map(|member| {
            Some(Reporter {
                id: &member.id,
                name: &member.name,
                node: member.node.as_ref()?,
                evidence: self.evidence.get(&*member.id)?,
            })
        })
    }

    /// The links of all reporters.
    pub(super) fn edges(&self) -> Vec<Edge<'a>> {
        let is_new = |id: &str| {
            self.reporters()
                .any(|it| it.id == id && it.node.uptime_ms < limits::RESTARTED_MS)
        };
        let edges = self.reporters().flat_map(|reporter| {
            reporter.evidence.links.iter().map(move |link| Edge {
                from: reporter.id,
                to: &link.to,
                link,
            })
        });
        let edges = edges.filter(|edge| self.member(edge.to).is_some());
        edges
            .filter(|edge| edge.is_healthy() || !is_new(edge.to))
            .collect()
    }
}
