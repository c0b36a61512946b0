//! The input of a diagnosis: the cluster's state and the members' evidence.

use std::collections::{BTreeMap, BTreeSet};

use kv_process::words::join_with_and;
use kv_proto::{
    cluster::{Cluster, Member},
    internals::NodeReport,
};

use crate::{
    cluster::membership::report::MemberReport,
    consensus::health::limits,
    overview::evidence::{Evidence, LinkReport, LinkState, StorageFaults},
};

pub(in crate::overview) struct DiagnosisInput<'a> {
    /// The cluster report, still without its problems and summary.
    pub cluster: &'a Cluster,
    /// The members as the leader sees them.
    pub leader_view: &'a [MemberReport],
    /// The evidence of the members that have just responded, by member ID.
    pub evidence: BTreeMap<&'a str, &'a Evidence>,
}

/// A member that has just responded, with its state and evidence.
#[derive(Clone, Copy)]
pub(super) struct ReportingMember<'a> {
    pub id: &'a str,
    pub name: &'a str,
    pub node: &'a NodeReport,
    pub evidence: &'a Evidence,
}

/// A directed link: the member `from` has probed the member `to`. Both are member IDs.
#[derive(Clone, Copy)]
pub(super) struct LinkEdge<'a> {
    pub from: &'a str,
    pub to: &'a str,
    pub link: &'a LinkReport,
}

impl LinkEdge<'_> {
    pub(super) fn is_healthy(&self) -> bool {
        self.link.state == LinkState::Healthy
    }

    /// Whether the link works again, but other links that failed with it may not have been probed
    /// since.
    pub(super) fn has_just_recovered(&self) -> bool {
        let healthy_for_ms = self.link.changed_ms_ago;
        self.is_healthy() && healthy_for_ms.is_some_and(|ms| ms < limits::LINK_RECOVERY_MS)
    }
}

impl<'a> DiagnosisInput<'a> {
    pub(super) fn member(&self, id: &str) -> Option<&'a Member> {
        self.cluster.members.iter().find(|member| member.id == id)
    }

    /// The name of a member, or its ID if it has none.
    pub(super) fn member_name<'b>(&'b self, id: &'b str) -> &'b str {
        let name = self.member(id).map(|member| &*member.name);
        name.filter(|name| !name.is_empty()).unwrap_or(id)
    }

    /// Lists members by name, as in `n1, n2 and n3`.
    pub(super) fn format_names<'b>(&self, ids: impl IntoIterator<Item = &'b str>) -> String {
        let mut names: Vec<&str> = ids.into_iter().map(|id| self.member_name(id)).collect();
        names.sort_unstable();
        names.dedup();
        join_with_and(&names)
    }

    /// The faults of a member's log and store. `node` is its last report.
    pub(super) fn storage_faults(&self, id: &str, node: &NodeReport) -> StorageFaults {
        let reported = self
            .evidence
            .get(id)
            .and_then(|evidence| evidence.storage_faults);
        // Releases up to 0.1.3 report these faults only in the texts of their failing checks.
        reported.unwrap_or_else(|| StorageFaults::from_failing_checks(&node.failing))
    }

    pub(super) fn is_voter(&self, id: &str) -> bool {
        self.member(id)
            .is_some_and(|member| member.role != "learner")
    }

    /// Whether `ids`, which must be distinct, include a majority of the voters.
    pub(super) fn is_majority<'b>(&self, ids: impl IntoIterator<Item = &'b str>) -> bool {
        ids.into_iter().filter(|id| self.is_voter(id)).count() > self.cluster.voters / 2
    }

    /// The members that have just responded with evidence, ordered by name.
    pub(super) fn reporters(&self) -> impl Iterator<Item = ReportingMember<'a>> + Clone {
        self.cluster.members.iter().filter_map(|member| {
            Some(ReportingMember {
                id: &member.id,
                name: &member.name,
                node: member.node.as_ref()?,
                evidence: self.evidence.get(&*member.id)?,
            })
        })
    }

    /// The IDs of the members that get no entries, because their release cannot read them.
    pub(super) fn held_followers(&self) -> BTreeSet<&'a str> {
        self.reporters()
            .flat_map(|reporter| &reporter.evidence.held_followers)
            .map(String::as_str)
            .collect()
    }

    /// The links of all reporters to current members. Omits unhealthy links to a member that has
    /// just started, because those reports describe its previous process.
    pub(super) fn edges(&self) -> Vec<LinkEdge<'a>> {
        let edges = self.reporters().flat_map(|reporter| {
            reporter.evidence.links.iter().map(move |link| LinkEdge {
                from: reporter.id,
                to: &link.to,
                link,
            })
        });
        let edges = edges.filter(|edge| self.member(edge.to).is_some());
        edges
            .filter(|edge| edge.is_healthy() || !self.has_just_started(edge.to))
            .collect()
    }

    fn has_just_started(&self, id: &str) -> bool {
        self.reporters().any(|reporter| {
            reporter.id == id && reporter.node.uptime_ms < limits::RECENT_RESTART_MS
        })
    }
}
