//! Runs the diagnosis periodically, so that problems are logged and exported as metrics even if
//! no operator is viewing the status.
//!
//! Polling all members is the expensive part, so a node does it only once a minute, unless its own
//! state shows a fault.
//!
//! `Overview` collects each member's observations of itself and its links (its evidence). The
//! diagnosis derives findings from them: problems with a code, a remedy, and the members that cause
//! them (the culprits).

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{
    Overview,
    evidence::LinkState,
    merge::{MergedReport, merge},
    messages::{Requester, StateResponse},
    poll::PollState,
    problems::{Code, Finding},
};
use crate::{consensus::health::limits, security::tls::file_flag, telemetry::findings as metrics};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Identifies a finding: its code and its culprit's name, which is empty if it has no culprit.
type FindingKey = (Code, String);

/// The findings that are in the log and the metrics.
#[derive(Default)]
struct PublishedFindings {
    confirmed: BTreeSet<FindingKey>,
    /// Seen once. They are published if the next diagnosis has them too.
    unconfirmed: BTreeSet<FindingKey>,
}

impl Overview {
    /// Probes the links, and publishes the findings, until it is dropped.
    pub(crate) async fn run_diagnosis(self) {
        tokio::join!(self.0.links.run(), self.publish_findings());
    }

    async fn publish_findings(&self) {
        // Export every code as inactive, so that its metric exists before the first finding.
        for code in Code::ALL {
            let no_culprit = "";
            let is_active = false;
            metrics::set_finding(code.name(), no_culprit, is_active);
        }

        let mut poll_state = PollState::default();
        let mut published = PublishedFindings::default();
        let mut polled_at = None;
        self.sample_local_state();

        loop {
            let delay = if published.unconfirmed.is_empty() {
                SAMPLE_INTERVAL
            } else {
                limits::FINDING_CONFIRMATION_TIME
            };
            sleep(delay).await;

            let local_state = self.sample_local_state();
            let is_due = polled_at.is_none_or(|at: Instant| at.elapsed() >= POLL_INTERVAL);
            if is_due || !published.is_empty() || self.has_symptoms(&poll_state, local_state) {
                // A routine poll omits the request statistics, which cost time to measure.
                self.poll_members(&mut poll_state, Requester::Routine).await;
                // `merge` combines the members' responses and runs the diagnosis on them.
                published.update(&merge(
                    &self.poll_results_with_member_health(&poll_state).await,
                ));
                polled_at = Some(Instant::now());
            }
        }
    }

    /// Updates the trend (the samples of the last hour) and the certificate metrics, and returns
    /// the state of this node.
    fn sample_local_state(&self) -> StateResponse {
        let sample = self.take_sample();
        let local_state = self.state_without_request_statistics(&sample);
        self.0.trend.lock().record(sample);

        for certificate in local_state
            .evidence
            .iter()
            .flat_map(|evidence| &evidence.certificates)
        {
            // `flag` is the command-line flag that names the certificate's file.
            let flag = file_flag(&certificate.flag);
            metrics::set_certificate_expiry(flag, certificate.not_after);
        }
        local_state
    }

    /// Whether this node lacks a leader or has an unhealthy link, or its state would cause a
    /// finding together with the last responses of the other members.
    fn has_symptoms(&self, poll_state: &PollState, local_state: StateResponse) -> bool {
        let mut links = local_state
            .evidence
            .iter()
            .flat_map(|evidence| &evidence.links);
        if local_state.node.leader.is_none() || links.any(|link| link.state != LinkState::Healthy) {
            return true;
        }

        // Unlike `poll_results_with_member_health`, this never sends a request to the leader.
        let mut results = self.poll_results(poll_state);
        // Treat the last responses as current. Otherwise their age would count as silence.
        for member in &mut results.members {
            member.age = Duration::ZERO;
        }
        if let Some(member) = results
            .members
            .iter_mut()
            .find(|member| member.id == results.local_id)
        {
            member.latest = Some(local_state);
        }
        !merge(&results).findings.is_empty()
    }
}

impl PublishedFindings {
    fn is_empty(&self) -> bool {
        self.confirmed.is_empty() && self.unconfirmed.is_empty()
    }

    /// Withdraws the findings that are resolved, and publishes those seen twice in a row.
    fn update(&mut self, merged: &MergedReport) {
        let current = findings_by_key(merged);
        for (code, culprit) in self
            .confirmed
            .iter()
            .filter(|key| !current.contains_key(key))
        {
            tracing::info!(code = code.name(), culprit, "a finding is resolved");
            let is_active = false;
            metrics::set_finding(code.name(), culprit, is_active);
        }
        self.confirmed.retain(|key| current.contains_key(key));
        let members = &merged.cluster.members;
        metrics::forget_former_members(|name| members.iter().any(|member| member.name == name));

        let previously_seen = std::mem::take(&mut self.unconfirmed);
        for (key, finding) in current {
            if previously_seen.contains(&key) {
                let (code, culprit) = &key;
                log_finding(culprit, finding);
                let is_active = true;
                metrics::set_finding(code.name(), culprit, is_active);
                self.confirmed.insert(key);
            } else if !self.confirmed.contains(&key) {
                self.unconfirmed.insert(key);
            }
        }
    }
}

fn findings_by_key(
    MergedReport {
        cluster, findings, ..
    }: &MergedReport,
) -> BTreeMap<FindingKey, &Finding> {
    let mut current = BTreeMap::new();
    for finding in findings {
        if finding.culprits.is_empty() {
            current
                .entry((finding.code, String::new()))
                .or_insert(finding);
        }
        for id in &finding.culprits {
            let member = cluster.members.iter().find(|member| member.id == *id);
            let culprit = member.map_or(id, |member| &member.name).clone();
            current.entry((finding.code, culprit)).or_insert(finding);
        }
    }
    current
}

fn log_finding(culprit: &str, finding: &Finding) {
    let problem = &finding.problem;
    let remedy = format!(
        "{} {}",
        problem.fix,
        problem.command.as_deref().unwrap_or_default()
    );
    tracing::warn!(
        code = finding.code.name(),
        culprit,
        evidence = finding.evidence.join("; "),
        remedy = remedy.trim_end(),
        "finding: {}",
        problem.text
    );
}
