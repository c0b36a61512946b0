//! Finds forks by comparing the writes that the nodes have committed, and checks that the status
//! reports them.
//!
//! A fork can follow an *incident*, in which the simulation (`World`) replaces disks with older
//! copies. The members on the losing side are *outvoted*, and must stop serving. `record_coverage`
//! counts how often a run has reached a situation, to measure coverage.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use kv_node::Node;
use kv_proto::diagnosis::Finding;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::{
    CheckResult, STEP_TIMEOUT, World,
    clients::Membership,
    contents::{common_prefix_len, have_diverged},
    machines::links_between,
};
use crate::net::Host;

/// The code of the finding.
pub(super) const FORK_FINDING_CODE: &str = "history-forked";
/// Pause between two comparisons.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Deserialize)]
struct Status {
    problems: Vec<Finding>,
}

/// What is known about the forks of the current incident.
#[derive(Default)]
pub(super) struct ForkTracker {
    /// The hosts that must report a fork now.
    forked_hosts: BTreeSet<Host>,
    /// Since when each host has had to report a fork.
    forked_since: BTreeMap<Host, Instant>,
    /// For each host that has correctly reported the fork, that problem from its status.
    pub reported: BTreeMap<Host, Finding>,
    /// The hosts whose nodes have said that the cluster continues with another history.
    pub outvoted: BTreeSet<Host>,
}

impl ForkTracker {
    pub(super) fn unreported(&self) -> Vec<Host> {
        let hosts = self.forked_hosts.iter().copied();
        hosts
            .filter(|host| !self.reported.contains_key(host))
            .collect()
    }
}

impl World {
    /// The findings of `quorate status` at one node.
    pub(super) async fn fetch_findings(&self, host: Host) -> Option<Vec<Finding>> {
        let status: Status =
            serde_json::from_str(&self.http_get(host, "/v1/cluster").await?).ok()?;
        Some(status.problems)
    }

    /// Replaces the recorded findings with the current ones. A status includes responses from the
    /// last few seconds, so the first report of a fork can count members that have died since.
    pub(super) async fn refresh_fork_reports(&self) {
        let hosts: Vec<Host> = self.forks.borrow().reported.keys().copied().collect();
        for host in hosts {
            let findings = self.fetch_findings(host).await.unwrap_or_default();
            if let Some(finding) = findings
                .into_iter()
                .find(|finding| finding.code == FORK_FINDING_CODE)
            {
                self.forks.borrow_mut().reported.insert(host, finding);
            }
        }
    }

    /// Keeps comparing the nodes' histories, and checks that each fork is reported in time. Returns
    /// only with a violation.
    pub(super) async fn watch_forks(&self) -> CheckResult {
        loop {
            sleep(COMPARISON_INTERVAL).await;
            let fork_revisions = self.detect_forks()?;
            let unreported = self.forks.borrow().unreported();
            let checks = unreported
                .into_iter()
                .map(|host| self.check_report(host, &fork_revisions));
            join_all(checks)
                .await
                .into_iter()
                .collect::<CheckResult>()?;
        }
    }

    /// Isolates the outvoted nodes that could elect a leader from the `serving` nodes, and checks
    /// that they do not serve, not even after a crash.
    pub(super) async fn check_outvoted_side_never_serves(&self, serving: &[Host]) -> CheckResult {
        let outvoted = self.outvoted_with_quorum();
        if outvoted.is_empty() {
            return Ok(());
        }
        self.record_coverage("outvoted sides with quorums of their own");

        let links: Vec<_> = outvoted
            .iter()
            .flat_map(|host| links_between(*host, serving))
            .collect();
        self.net.cut(&links);
        if self.chance_percent(50) {
            // This also records which writes survive the crash, so that nodes are blamed only for
            // other losses.
            self.inject_destructive_faults(|| outvoted.iter().for_each(|host| self.crash(*host)))?;
            outvoted.iter().for_each(|host| self.start(*host));
        }

        self.check_none_serves(&outvoted, "an outvoted side serves again")
            .await?;
        self.net.heal(&links);
        Ok(())
    }

    /// The outvoted nodes that have a quorum of their voters among the outvoted nodes.
    fn outvoted_with_quorum(&self) -> Vec<Host> {
        let mut nodes = self.nodes();
        nodes.retain(|(_, node)| is_outvoted(node));
        let ids: BTreeSet<u64> = nodes
            .iter()
            .map(|(_, node)| node.identity().member_id)
            .collect();

        nodes.retain(|(_, node)| {
            let voters = Membership::from_node(node).voters;
            voters.intersection(&ids).count() * 2 > voters.len()
        });
        nodes.into_iter().map(|(host, _)| host).collect()
    }

    /// Records which nodes are outvoted, and which have forked from one of their members. Returns
    /// the last common revision of each pair that has forked.
    fn detect_forks(&self) -> CheckResult<BTreeSet<usize>> {
        let mut nodes = Vec::new();
        for (host, node) in self.nodes() {
            if is_outvoted(&node) && self.forks.borrow_mut().outvoted.insert(host) {
                self.record_coverage("outvoted members");
            }
            nodes.push((host, node, self.stored_writes(host)?.committed));
        }

        let mut fork_revisions = BTreeSet::new();
        let mut forks = self.forks.borrow_mut();
        forks.forked_hosts.clear();
        for (host, node, history) in &nodes {
            for (_, other, other_history) in &nodes {
                let is_same_cluster = node.identity().cluster_id == other.identity().cluster_id;
                if !is_same_cluster || !have_diverged(history, other_history) {
                    continue;
                }

                // An empty store has revision 1.
                fork_revisions.insert(1 + common_prefix_len(history, other_history));
                // A node only has to report a fork from a member that it knows.
                if node
                    .members()
                    .iter()
                    .any(|member| member.id == other.identity().member_id)
                {
                    forks.forked_hosts.insert(*host);
                    forks.forked_since.entry(*host).or_insert_with(Instant::now);
                }
            }
        }
        Ok(fork_revisions)
    }

    /// Asks a node for its status, which must report a fork after one of `fork_revisions` within
    /// `STEP_TIMEOUT` of the fork's detection.
    async fn check_report(&self, host: Host, fork_revisions: &BTreeSet<usize>) -> CheckResult {
        let findings = self.fetch_findings(host).await.unwrap_or_default();
        let correct_finding = findings.iter().find(|finding| {
            let text = &finding.problem.text;
            finding.code == FORK_FINDING_CODE
                && fork_revisions
                    .iter()
                    .any(|revision| text.contains(&format!("after revision {revision}.")))
        });

        let mut forks = self.forks.borrow_mut();
        match correct_finding {
            Some(finding) => {
                self.trace.log(format_args!(
                    "node {host} reports: {}",
                    finding.problem.text
                ));
                // Only the first report of an incident is counted.
                if forks.reported.is_empty() {
                    self.record_coverage("forks");
                }
                forks.reported.insert(host, finding.clone());
            }
            None if forks.forked_since[&host].elapsed() > STEP_TIMEOUT => {
                let texts: Vec<_> = findings
                    .iter()
                    .map(|finding| &finding.problem.text)
                    .collect();
                return Err(format!(
                    "the status of node {host} does not report the fork after revision {fork_revisions:?}: {texts:?}"
                ));
            }
            None => {}
        }
        Ok(())
    }
}

/// Whether a node reports that the cluster continues with another history than its own.
pub(super) fn is_outvoted(node: &Node) -> bool {
    let mut failures = node.checks().into_iter().filter_map(|check| check.failure);
    failures.any(|failure| failure.contains("has forked"))
}
