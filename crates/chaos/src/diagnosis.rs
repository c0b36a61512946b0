//! Records what `quorate status` says during a run, and compares it with the faults that were
//! injected.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::join_all;
use kv_client::internals::{ClusterReport, cluster_report};
use kv_process::words::list;
use kv_proto::diagnosis::Finding;
use quorate_checkers::Check;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::cluster::{Endpoint, config};
use crate::fault::{FaultKind, Injected, StatusFinding};
use crate::finding::finding;
use crate::workload::Recorder;

/// The status must report a lasting fault within this time, and clear the finding as quickly after
/// the fault has ended.
pub(crate) const WITHIN: Duration = Duration::from_secs(15);
const INTERVAL: Duration = Duration::from_secs(1);

const BROKEN: &[&str] = &[
    "link-broken",
    "member-unreachable",
    "peer-port-closed",
    "cannot-connect",
];

/// Asks every node for its findings, at intervals.
pub(crate) struct Diagnoses {
    /// The findings of the latest polling round.
    latest: watch::Receiver<Vec<StatusFinding>>,
    task: JoinHandle<Vec<StatusFinding>>,
}

impl Diagnoses {
    pub(crate) fn start(
        endpoints: watch::Receiver<Vec<Endpoint>>,
        recorder: &Recorder,
    ) -> Diagnoses {
        let (sender, latest) = watch::channel(Vec::new());
        let task = tokio::spawn(record(endpoints, recorder.clone(), sender));
        Diagnoses { latest, task }
    }

    /// Waits until no node has a finding, except for the warnings that the finished `faults` leave
    /// behind.
    pub(crate) async fn until_none(&self, faults: &[Injected]) -> anyhow::Result<()> {
        let first_left = |findings: &[StatusFinding]| {
            let left = findings
                .iter()
                .find(|said| !is_about_injected_damage(said, faults));
            left.map(|said| said.text.clone())
        };
        let mut latest = self.latest.clone();
        let cleared = latest.wait_for(|findings| first_left(findings).is_none());
        let is_over = tokio::time::timeout(WITHIN, cleared).await.is_ok();
        let left = first_left(&latest.borrow());
        ensure!(
            is_over,
            "{} s after the fault, the status still says: {}",
            WITHIN.as_secs(),
            left.unwrap_or_default()
        );
        Ok(())
    }

    /// Stops polling, and returns all findings in chronological order.
    pub(crate) async fn stop(self) -> anyhow::Result<Vec<StatusFinding>> {
        drop(self.latest);
        Ok(self.task.await?)
    }
}

async fn record(
    endpoints: watch::Receiver<Vec<Endpoint>>,
    recorder: Recorder,
    latest: watch::Sender<Vec<StatusFinding>>,
) -> Vec<StatusFinding> {
    let mut all = Vec::new();
    loop {
        let asked: Vec<_> = endpoints
            .borrow()
            .iter()
            .map(|it| ask(it.url.clone(), &recorder))
            .collect();
        let round = async { tokio::join!(join_all(asked), tokio::time::sleep(INTERVAL)).0 };
        let mut round: Vec<StatusFinding> = tokio::select! {
            round = round => round.into_iter().flatten().flatten().collect(),
            () = latest.closed() => return all,
        };
        round.sort_by_key(|said| said.at_ns);
        all.extend(round.iter().cloned());
        latest.send_replace(round);
    }
}

async fn ask(url: String, recorder: &Recorder) -> Option<Vec<StatusFinding>> {
    let mut config = config([&url]);
    config.dial_timeout = INTERVAL;
    config.request_timeout = 3 * INTERVAL;
    let ClusterReport {
        cluster, findings, ..
    } = cluster_report(&kv_client::Client::new(config).ok()?)
        .await
        .ok()?;
    let names = |ids: &[String]| {
        let members = cluster
            .members
            .iter()
            .filter(|member| ids.contains(&member.id));
        members.map(|member| member.name.clone()).collect()
    };
    let said = |found: &Finding| StatusFinding {
        at_ns: recorder.now_ns(),
        code: found.code.clone(),
        text: found.problem.text.clone(),
        culprits: names(&found.culprits),
        suspects: names(&found.suspects),
    };
    // The workload causes `never-compacted` even without a fault.
    Some(
        findings
            .iter()
            .filter(|found| found.code != "never-compacted")
            .map(said)
            .collect(),
    )
}

/// Attaches to each fault the first occurrence of each finding reported during it.
pub(crate) fn assign(faults: &mut [Injected], all: &[StatusFinding]) {
    for fault in faults {
        let mut seen = BTreeSet::new();
        let during = all
            .iter()
            .filter(|said| (fault.start_ns..=fault.end_ns).contains(&said.at_ns));
        fault.diagnosis = during
            .filter(|said| seen.insert((&said.code, &said.culprits, &said.suspects)))
            .cloned()
            .collect();
    }
}

/// The finding codes that identify a fault, and the affected nodes (empty if all are affected).
/// `None` for transient or harmless faults.
fn expected(what: &FaultKind) -> Option<(&'static [&'static str], Vec<&String>)> {
    Some(match what {
        FaultKind::Kill(victim) => (&["member-down", "member-unreachable"], vec![&victim.node]),
        FaultKind::Pause(victim) => (&["member-hangs"], vec![&victim.node]),
        FaultKind::Disconnect(victim) => (BROKEN, vec![&victim.node]),
        FaultKind::Partition { silences, .. } => (
            BROKEN,
            silences.iter().flat_map(|(from, to)| [from, to]).collect(),
        ),
        FaultKind::Loss { .. } => (&["link-loses-packets"], Vec::new()),
        FaultKind::Clock {
            victim,
            strobe: false,
            ..
        } => (&["clock-skew"], vec![&victim.node]),
        FaultKind::SlowDisk {
            victim,
            frozen_ms: 500..,
            ..
        } => (&["disk-slow", "disk-stalled"], vec![&victim.node]),
        FaultKind::FullDisk(victim) => (&["disk-full"], vec![&victim.node]),
        _ => return None,
    })
}

/// Whether there is something that the status must say about this fault, if it lasts.
pub(crate) fn has_diagnosis(what: &FaultKind) -> bool {
    expected(what).is_some()
}

/// Whether the status must not blame this node. In a partition, that holds only for nodes that
/// still reach a majority.
fn is_healthy(name: &String, what: &FaultKind, nodes: usize, at: &[&String]) -> bool {
    match what {
        FaultKind::Partition { silences, .. } => {
            let others = silences
                .iter()
                .filter(|(from, to)| from == name || to == name);
            let others: BTreeSet<_> = others
                .map(|(from, to)| if from == name { to } else { from })
                .collect();
            nodes - others.len() > nodes / 2
        }
        _ => !at.is_empty() && !at.contains(&name),
    }
}

/// Whether a finding reports a disk error of a node whose files one of the `faults` has damaged
/// before. That warning is correct, and lasts for an hour after the repair.
fn is_about_injected_damage(said: &StatusFinding, faults: &[Injected]) -> bool {
    let explains_it = |fault: &Injected| match &fault.fault.what {
        FaultKind::Corrupt { victim, .. } => {
            fault.start_ns <= said.at_ns && said.culprits == [victim.node.as_str()]
        }
        _ => false,
    };
    said.code == "disk-error" && faults.iter().any(explains_it)
}

/// Checks the findings during `fault`, which is one of `all` faults of the run.
fn judge(fault: &Injected, all: &[Injected], nodes: usize) -> anyhow::Result<()> {
    let Some((codes, at)) = expected(&fault.fault.what) else {
        return Ok(());
    };
    let names_it = |said: &&StatusFinding| {
        let mut named = said.culprits.iter().chain(&said.suspects);
        let is_there = match fault.fault.what {
            FaultKind::Partition { .. } | FaultKind::Loss { .. } => {
                named.all(|name| at.is_empty() || at.contains(&name))
            }
            _ => said.culprits.iter().eq(at.iter().copied()),
        };
        codes.contains(&&*said.code) && is_there
    };
    let first = fault.diagnosis.iter().find(names_it);
    let after = Duration::from_nanos(
        first
            .with_context(|| format!("it finds no {}", codes.join(" or ")))?
            .at_ns
            - fault.start_ns,
    );
    ensure!(
        after <= WITHIN,
        "it names the fault only after {:.1} s",
        after.as_secs_f64()
    );
    for said in fault
        .diagnosis
        .iter()
        .filter(|said| !is_about_injected_damage(said, all))
    {
        let healthy = said
            .culprits
            .iter()
            .filter(|name| is_healthy(name, &fault.fault.what, nodes, &at));
        let healthy: Vec<&String> = healthy.collect();
        ensure!(
            healthy.is_empty(),
            "it blames {}: {}",
            list(&healthy),
            said.text
        );
    }
    Ok(())
}

/// Checks the findings against the injected faults. `ended` says whether the findings were cleared
/// after each fault.
pub(crate) fn check(faults: &[Injected], nodes: usize, ended: anyhow::Result<()>) -> Check {
    let judged =
        |fault: &Injected| judge(fault, faults, nodes).with_context(|| fault.words.clone());
    finding(
        "the status names each fault in time, blames no healthy node, and has no finding without a fault",
        faults
            .iter()
            .filter(|fault| has_diagnosis(&fault.fault.what))
            .count(),
        "faults",
        faults.iter().try_for_each(judged).and(ended),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Part;
    use crate::fault::{Fault, Victim};

    const SECOND_NS: u64 = 1_000_000_000;

    fn victim(node: &str) -> Victim {
        Victim {
            node: node.to_owned(),
            leads: false,
        }
    }

    fn injected(what: FaultKind, second: u64) -> Injected {
        Injected {
            fault: Fault {
                what,
                hold_ms: 20_000,
            },
            words: String::new(),
            start_ns: second * SECOND_NS,
            end_ns: u64::MAX,
            elections: None,
            diagnosis: Vec::new(),
        }
    }

    /// The violation in a pause of n1, if any. Each finding has its second, its code and its
    /// culprit.
    fn verdict_beside(others: &[Injected], findings: &[(u64, &str, &str)]) -> String {
        let said = |(second, code, culprit): &(u64, &str, &str)| StatusFinding {
            at_ns: second * SECOND_NS,
            code: (*code).to_owned(),
            text: String::new(),
            culprits: vec![(*culprit).to_owned()],
            suspects: Vec::new(),
        };
        let mut pause = injected(FaultKind::Pause(victim("n1")), 0);
        pause.diagnosis = findings.iter().map(said).collect();
        let violation = judge(&pause, others, 3).err();
        violation.map(|error| error.to_string()).unwrap_or_default()
    }

    #[test]
    fn only_a_damaged_node_may_keep_a_warning_and_only_about_its_disk() {
        let verdict = |damaged_at, code, culprit| {
            let damage = FaultKind::Corrupt {
                victim: victim("n2"),
                part: Part::Log,
                bits: 1,
                seed: 0,
            };
            let findings = [(9, "member-hangs", "n1"), (9, code, culprit)];
            verdict_beside(&[injected(damage, damaged_at)], &findings)
        };
        assert_eq!(verdict(0, "disk-error", "n2"), "");
        assert_eq!(verdict(0, "disk-error", "n3"), "it blames n3: ");
        assert_eq!(verdict(0, "store-damaged", "n2"), "it blames n2: ");
        assert_eq!(verdict(30, "disk-error", "n2"), "it blames n2: ");
    }

    #[test]
    fn a_diagnosis_must_be_right_and_in_time() {
        let verdict = |findings: &[(u64, &str, &str)]| verdict_beside(&[], findings);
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
