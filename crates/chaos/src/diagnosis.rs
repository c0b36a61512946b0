//! Records what `quorate status` says during a run, and compares it with the faults that were
//! injected.
//!
//! A fault's diagnosis is the list of findings during it.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::join_all;
use kv_client::internals::{ClusterReport, cluster_report};
use kv_process::words::join_with_and;
use quorate_checkers::Check;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::cluster::{Endpoint, client_config};
use crate::fault::{FaultKind, InjectedFault, StatusFinding};
use crate::harness_check::check_from_result;
use crate::workload::Recorder;

/// The status must report a lasting fault within this time, and clear the finding as quickly after
/// the fault has ended.
pub(crate) const DETECTION_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const BROKEN_LINK_CODES: &[&str] = &[
    "link-broken",
    "member-unreachable",
    "peer-port-closed",
    "cannot-connect",
];

/// Asks every node for its findings, at intervals.
pub(crate) struct StatusPoller {
    /// The findings of the latest polling round.
    latest: watch::Receiver<Vec<StatusFinding>>,
    task: JoinHandle<Vec<StatusFinding>>,
}

impl StatusPoller {
    pub(crate) fn start(
        endpoints: watch::Receiver<Vec<Endpoint>>,
        recorder: &Recorder,
    ) -> StatusPoller {
        let (sender, latest) = watch::channel(Vec::new());
        let task = tokio::spawn(poll_findings(endpoints, recorder.clone(), sender));
        StatusPoller { latest, task }
    }

    /// Waits until no node has a finding, except for disk errors that remain after one of the
    /// finished `faults` has damaged a node's files.
    pub(crate) async fn wait_until_cleared(&self, faults: &[InjectedFault]) -> anyhow::Result<()> {
        let first_remaining = |findings: &[StatusFinding]| {
            let remaining = findings
                .iter()
                .find(|finding| !is_about_injected_damage(finding, faults));
            remaining.map(|finding| finding.text.clone())
        };

        let mut latest = self.latest.clone();
        let cleared = latest.wait_for(|findings| first_remaining(findings).is_none());
        let is_cleared = tokio::time::timeout(DETECTION_TIMEOUT, cleared)
            .await
            .is_ok();

        let remaining = first_remaining(&latest.borrow());
        ensure!(
            is_cleared,
            "{} s after the fault, the status still says: {}",
            DETECTION_TIMEOUT.as_secs(),
            remaining.unwrap_or_default()
        );
        Ok(())
    }

    /// Stops polling, and returns all findings in chronological order.
    pub(crate) async fn stop(self) -> anyhow::Result<Vec<StatusFinding>> {
        drop(self.latest);
        Ok(self.task.await?)
    }
}

async fn poll_findings(
    endpoints: watch::Receiver<Vec<Endpoint>>,
    recorder: Recorder,
    latest: watch::Sender<Vec<StatusFinding>>,
) -> Vec<StatusFinding> {
    let mut all_findings = Vec::new();
    loop {
        let requests: Vec<_> = endpoints
            .borrow()
            .iter()
            .map(|endpoint| fetch_findings(endpoint.url.clone(), &recorder))
            .collect();
        // A round lasts until all requests have ended, and at least for `POLL_INTERVAL`.
        let round = async {
            let (responses, ()) =
                tokio::join!(join_all(requests), tokio::time::sleep(POLL_INTERVAL));
            responses
        };
        let responses: Vec<Option<Vec<StatusFinding>>> = tokio::select! {
            responses = round => responses,
            // `StatusPoller::stop` drops the receiver.
            () = latest.closed() => return all_findings,
        };

        let mut findings: Vec<StatusFinding> = responses.into_iter().flatten().flatten().collect();
        findings.sort_by_key(|finding| finding.at_ns);
        all_findings.extend(findings.iter().cloned());
        latest.send_replace(findings);
    }
}

/// The findings that one node reports; `None` if it does not answer.
async fn fetch_findings(url: String, recorder: &Recorder) -> Option<Vec<StatusFinding>> {
    let mut config = client_config([&url]);
    config.dial_timeout = POLL_INTERVAL;
    config.request_timeout = 3 * POLL_INTERVAL;
    let ClusterReport {
        cluster, findings, ..
    } = cluster_report(&kv_client::Client::new(config).ok()?)
        .await
        .ok()?;

    let member_names = |ids: &[String]| {
        let members = cluster
            .members
            .iter()
            .filter(|member| ids.contains(&member.id));
        members.map(|member| member.name.clone()).collect()
    };

    // The workload causes `never-compacted` even without a fault.
    let relevant = findings
        .iter()
        .filter(|finding| finding.code != "never-compacted")
        .map(|finding| StatusFinding {
            at_ns: recorder.now_ns(),
            code: finding.code.clone(),
            text: finding.problem.text.clone(),
            culprits: member_names(&finding.culprits),
            suspects: member_names(&finding.suspects),
        });
    Some(relevant.collect())
}

/// Attaches to each fault the first occurrence of each finding reported during it.
pub(crate) fn attach_findings(faults: &mut [InjectedFault], findings: &[StatusFinding]) {
    for fault in faults {
        let mut seen = BTreeSet::new();
        let findings_during_fault = findings
            .iter()
            .filter(|finding| (fault.start_ns..=fault.end_ns).contains(&finding.at_ns));
        fault.diagnosis = findings_during_fault
            .filter(|finding| seen.insert((&finding.code, &finding.culprits, &finding.suspects)))
            .cloned()
            .collect();
    }
}

/// The finding codes that identify a fault, and the affected nodes (empty if all are affected).
/// `None` for transient or harmless faults.
fn expected_diagnosis(kind: &FaultKind) -> Option<(&'static [&'static str], Vec<&String>)> {
    Some(match kind {
        FaultKind::Kill(victim) => (&["member-down", "member-unreachable"], vec![&victim.node]),
        FaultKind::Pause(victim) => (&["member-hangs"], vec![&victim.node]),
        FaultKind::Disconnect(victim) => (BROKEN_LINK_CODES, vec![&victim.node]),
        FaultKind::Partition { cut_links, .. } => (
            BROKEN_LINK_CODES,
            cut_links.iter().flat_map(|(from, to)| [from, to]).collect(),
        ),
        FaultKind::Loss { .. } => (&["link-loses-packets"], Vec::new()),
        // Only a steady offset: with `strobe`, the clock jumps back and forth.
        FaultKind::Clock {
            victim,
            strobe: false,
            ..
        } => (&["clock-skew"], vec![&victim.node]),
        // `disk-slow` needs log writes of more than 0.2 s, which the fault with freezes of 100 ms
        // does not cause.
        FaultKind::SlowDisk {
            victim,
            frozen_ms: 500..,
            ..
        } => (&["disk-slow", "disk-stalled"], vec![&victim.node]),
        FaultKind::FullDisk(victim) => (&["disk-full"], vec![&victim.node]),
        _ => return None,
    })
}

/// Whether the status must report this fault, provided that it lasts long enough.
pub(crate) fn status_must_report(kind: &FaultKind) -> bool {
    expected_diagnosis(kind).is_some()
}

/// Whether a fault leaves this node healthy. In a partition, a node is healthy if it still reaches
/// a majority. `affected` comes from [`expected_diagnosis`].
fn must_not_be_blamed(
    name: &String,
    kind: &FaultKind,
    node_count: usize,
    affected: &[&String],
) -> bool {
    match kind {
        FaultKind::Partition { cut_links, .. } => {
            let links_of_node = cut_links
                .iter()
                .filter(|(from, to)| from == name || to == name);
            let unreachable_peers: BTreeSet<_> = links_of_node
                .map(|(from, to)| if from == name { to } else { from })
                .collect();
            let reachable_count = node_count - unreachable_peers.len();
            reachable_count > node_count / 2
        }
        // An empty list means that all nodes are affected.
        _ => !affected.is_empty() && !affected.contains(&name),
    }
}

/// Whether a finding reports a disk error of a node whose files one of the `faults` has damaged
/// before. That warning is correct, and lasts for an hour after the repair.
fn is_about_injected_damage(finding: &StatusFinding, faults: &[InjectedFault]) -> bool {
    if finding.code != "disk-error" {
        return false;
    }

    faults.iter().any(|injected| match &injected.fault.kind {
        FaultKind::Corrupt { victim, .. } => {
            injected.start_ns <= finding.at_ns && finding.culprits == [victim.node.as_str()]
        }
        _ => false,
    })
}

/// Checks the findings during `fault`, which is one of `all_faults`.
fn check_fault_findings(
    fault: &InjectedFault,
    all_faults: &[InjectedFault],
    node_count: usize,
) -> anyhow::Result<()> {
    let Some((codes, affected)) = expected_diagnosis(&fault.fault.kind) else {
        return Ok(());
    };

    // The status must report the fault in time.
    let first_match = fault.diagnosis.iter().find(|finding| {
        let mut named_nodes = finding.culprits.iter().chain(&finding.suspects);
        // For a partition or packet loss, a finding may name any of the affected nodes. For other
        // faults, it must blame exactly the victim.
        let names_affected_nodes = match fault.fault.kind {
            FaultKind::Partition { .. } | FaultKind::Loss { .. } => {
                named_nodes.all(|name| affected.is_empty() || affected.contains(&name))
            }
            _ => finding.culprits.iter().eq(affected.iter().copied()),
        };
        codes.contains(&finding.code.as_str()) && names_affected_nodes
    });
    let first_match = first_match.with_context(|| format!("it finds no {}", codes.join(" or ")))?;
    let delay = Duration::from_nanos(first_match.at_ns - fault.start_ns);
    ensure!(
        delay <= DETECTION_TIMEOUT,
        "it names the fault only after {:.1} s",
        delay.as_secs_f64()
    );

    // It must not blame a healthy node.
    for finding in fault
        .diagnosis
        .iter()
        .filter(|finding| !is_about_injected_damage(finding, all_faults))
    {
        let healthy = finding
            .culprits
            .iter()
            .filter(|name| must_not_be_blamed(name, &fault.fault.kind, node_count, &affected));
        let healthy: Vec<&String> = healthy.collect();
        ensure!(
            healthy.is_empty(),
            "it blames {}: {}",
            join_with_and(&healthy),
            finding.text
        );
    }
    Ok(())
}

/// Checks the findings against the injected faults. `clearing_result` is an error if a finding
/// remained after its fault had ended.
pub(crate) fn check(
    faults: &[InjectedFault],
    node_count: usize,
    clearing_result: anyhow::Result<()>,
) -> Check {
    let diagnosed = faults.iter().try_for_each(|fault| {
        check_fault_findings(fault, faults, node_count).with_context(|| fault.description.clone())
    });

    check_from_result(
        "the status names each fault in time, blames no healthy node, and has no finding without a fault",
        faults
            .iter()
            .filter(|fault| status_must_report(&fault.fault.kind))
            .count(),
        "faults",
        diagnosed.and(clearing_result),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::DataPart;
    use crate::fault::{Fault, Victim};

    const SECOND_NS: u64 = 1_000_000_000;

    fn victim(node: &str) -> Victim {
        Victim {
            node: node.to_owned(),
            leads: false,
        }
    }

    fn injected(kind: FaultKind, start_second: u64) -> InjectedFault {
        InjectedFault {
            fault: Fault {
                kind,
                hold_ms: 20_000,
            },
            description: String::new(),
            start_ns: start_second * SECOND_NS,
            end_ns: u64::MAX,
            elections: None,
            diagnosis: Vec::new(),
        }
    }

    /// Checks `findings` against a pause of n1 that starts at second 0. Returns the violation, or
    /// an empty string. A finding is a tuple of its time in seconds, its code and its culprit.
    fn pause_violation(other_faults: &[InjectedFault], findings: &[(u64, &str, &str)]) -> String {
        let diagnosis = findings
            .iter()
            .map(|(second, code, culprit)| StatusFinding {
                at_ns: second * SECOND_NS,
                code: (*code).to_owned(),
                text: String::new(),
                culprits: vec![(*culprit).to_owned()],
                suspects: Vec::new(),
            });
        let mut pause = injected(FaultKind::Pause(victim("n1")), 0);
        pause.diagnosis = diagnosis.collect();

        let node_count = 3;
        let violation = check_fault_findings(&pause, other_faults, node_count).err();
        violation.map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn disk_error_is_tolerated_only_for_a_previously_corrupted_node() {
        let verdict = |damage_second, code, culprit| {
            let damage = FaultKind::Corrupt {
                victim: victim("n2"),
                part: DataPart::Log,
                bits: 1,
                seed: 0,
            };
            let findings = [(9, "member-hangs", "n1"), (9, code, culprit)];
            pause_violation(&[injected(damage, damage_second)], &findings)
        };

        assert_eq!(verdict(0, "disk-error", "n2"), "");
        assert_eq!(verdict(0, "disk-error", "n3"), "it blames n3: ");
        assert_eq!(verdict(0, "store-damaged", "n2"), "it blames n2: ");
        assert_eq!(verdict(30, "disk-error", "n2"), "it blames n2: ");
    }

    #[test]
    fn wrong_or_late_diagnosis_is_a_violation() {
        let verdict = |findings: &[(u64, &str, &str)]| pause_violation(&[], findings);

        assert_eq!(verdict(&[(9, "member-hangs", "n1")]), "");
        assert_eq!(
            verdict(&[(9, "member-hangs", "n2"), (9, "disk-slow", "n1")]),
            "it finds no member-hangs"
        );
        assert_eq!(
            verdict(&[(16, "member-hangs", "n1")]),
            "it names the fault only after 16.0 s"
        );
        assert_eq!(
            verdict(&[(9, "member-hangs", "n1"), (9, "disk-slow", "n2")]),
            "it blames n2: "
        );
    }
}
