//! Runs the diagnosis periodically, to keep the log and the metrics current while no client
//! watches.
//!
//! Polling all members is the expensive part, so a node does it only once a minute, unless its own
//! state shows a fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{
    Overview,
    asking::Memory,
    evidence::LinkState,
    merge::{Merged, merge},
    messages::{Asker, StateResponse},
    problems::{Code, Finding},
};
use crate::{consensus::health::limits, telemetry::findings as metrics};

const INTERVAL: Duration = Duration::from_secs(5);
const ASKING_INTERVAL: Duration = Duration::from_secs(60);

/// What tells findings apart: the code, and the name of a culprit or nothing.
type Key = (Code, String);

/// The findings that are in the log and the metrics.
#[derive(Default)]
struct Published {
    confirmed: BTreeSet<Key>,
    new: BTreeSet<Key>,
}

impl Overview {
    /// Probes the links, and publishes the findings, until it is dropped.
    pub(crate) async fn diagnose(self) {
        tokio::join!(self.0.links.run(), self.publish_findings());
    }

    async fn publish_findings(&self) {
        Code::ALL
            .iter()
            .for_each(|code| metrics::found(code.name(), "", false));
        let mut memory = Memory::default();
        let mut published = Published::default();
        let mut asked_at = None;
        self.observe();
        loop {
            sleep(if published.new.is_empty() {
                INTERVAL
            } else {
                limits::FINDING_CONFIRMED
            })
            .await;
            let own = self.observe();
            let is_due = asked_at.is_none_or(|at: Instant| at.elapsed() >= ASKING_INTERVAL);
            if is_due || !published.is_empty() || self.has_symptoms(&memory, own) {
                self.ask_all(&mut memory, Asker::Routine).await;
                published.update(&merge(&self.gather(&memory).await));
                asked_at = Some(Instant::now());
            }
        }
    }

    fn observe(&self) -> StateResponse {
        let now = self.sample();
        let own = self.own_at(&now);
        self.0.trend.lock().record(now);
        for certificate in own
            .evidence
            .iter()
            .flat_map(|evidence| &evidence.certificates)
        {
            metrics::expiry(&certificate.flag, certificate.not_after);
        }
        own
    }

    /// Whether there would be a finding if the other members still said what they did last.
    fn has_symptoms(&self, memory: &Memory, own: StateResponse) -> bool {
        let mut links = own.evidence.iter().flat_map(|evidence| &evidence.links);
        if own.node.leader.is_none() || links.any(|link| link.state != LinkState::Healthy) {
            return true;
        }
        let mut gathered = self.gathered(memory);
        for known in &mut gathered.members {
            known.age = Duration::ZERO;
        }
        if let Some(known) = gathered
            .members
            .iter_mut()
            .find(|known| known.id == gathered.own)
        {
            known.latest = Some(own);
        }
        !merge(&gathered).findings.is_empty()
    }
}

impl Published {
    fn is_empty(&self) -> bool {
        self.confirmed.is_empty() && self.new.is_empty()
    }

    fn update(&mut self, merged: &Merged) {
        let found = by_key(merged);
        for (code, culprit) in self.confirmed.iter().filter(|key| !found.contains_key(key)) {
            tracing::info!(code = code.name(), culprit, "a finding is resolved");
            metrics::found(code.name(), culprit, false);
        }
        self.confirmed.retain(|key| found.contains_key(key));
        let before = std::mem::take(&mut self.new);
        for (key, finding) in found {
            if before.contains(&key) {
                log(&key.1, finding);
                metrics::found(key.0.name(), &key.1, true);
                self.confirmed.insert(key);
            } else if !self.confirmed.contains(&key) {
                self.new.insert(key);
            }
        }
    }
}

fn by_key(
    Merged {
        cluster, findings, ..
    }: &Merged,
) -> BTreeMap<Key, &Finding> {
    let name = |id: &String| {
        let member = cluster.members.iter().find(|member| member.id == *id);
        member.map_or(id, |member| &member.name).clone()
    };
    let mut found = BTreeMap::new();
    for finding in findings {
        let nobody = finding.culprits.is_empty().then(String::new);
        for culprit in finding.culprits.iter().map(name).chain(nobody) {
            found.entry((finding.code, culprit)).or_insert(finding);
        }
    }
    found
}

fn log(culprit: &str, finding: &Finding) {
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
