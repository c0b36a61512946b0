//! Everything that a diagnosis is made from.

use std::collections::BTreeMap;

use kv_process::words::list;
use kv_proto::cluster::{Cluster, Member, Node};

use crate::{
    cluster::membership::report::MemberReport,
    consensus::health::limits,
    overview::evidence::{Evidence, Link, LinkState, StorageFaults},
};

pub(in crate::overview) struct Case<'a> {
    /// Without problems and summary.
    pub cluster: &'a Cluster,
    /// The members as the leader sees them.
    pub seen: &'a [MemberReport],
    /// That of the members which have just responded, by their IDs.
    pub evidence: BTreeMap<&'a str, &'a Evidence>,
}

/// A member that has just responded, and what it has said.
#[derive(Clone, Copy)]
pub(super) struct Witness<'a> {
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

    /// `n1, n2 and n3`
    pub(super) fn names<'b>(&self, ids: impl IntoIterator<Item = &'b str>) -> String {
        let mut names: Vec<&str> = ids.into_iter().map(|id| self.name(id)).collect();
        names.sort_unstable();
        names.dedup();
        list(&names)
    }

    /// The faults of a member's log and store. `node` is its last report.
    pub(super) fn storage_faults(&self, id: &str, node: &Node) -> StorageFaults {
        let reported = self.evidence.get(id).and_then(|evidence| evidence.storage_faults);
        reported.unwrap_or_else(|| StorageFaults::of_earlier_release(&node.failing))
    }

    pub(super) fn votes(&self, id: &str) -> bool {
        self.member(id).is_some_and(|member| member.role != "learner")
    }

    /// Whether these different members include a majority of the voters.
    pub(super) fn is_majority<'b>(&self, ids: impl IntoIterator<Item = &'b str>) -> bool {
        ids.into_iter().filter(|id| self.votes(id)).count() > self.cluster.voters / 2
    }

    /// In the order of their names.
    pub(super) fn witnesses(&self) -> impl Iterator<Item = Witness<'a>> + Clone {
        self.cluster.members.iter().filter_map(|member| {
            Some(Witness {
                id: &member.id,
                name: &member.name,
                node: member.node.as_ref()?,
                evidence: self.evidence.get(&*member.id)?,
            })
        })
    }

    /// The links of all witnesses.
    pub(super) fn edges(&self) -> Vec<Edge<'a>> {
        let is_new = |id: &str| {
            self.witnesses()
                .any(|it| it.id == id && it.node.uptime_ms < limits::RESTARTED_MS)
        };
        let edges = self.witnesses().flat_map(|witness| {
            witness.evidence.links.iter().map(move |link| Edge {
                from: witness.id,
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
