//! Records what `quorate status` says during a run, and compares it with the faults that were injected.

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
use crate::fault::{Injected, Said, What};
use crate::finding::finding;
use crate::workload::Recorder;

/// A fault that lasts longer must be named within this time, and its finding must go as quickly.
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
    /// Those of the latest round.
    latest: watch::Receiver<Vec<Said>>,
    task: JoinHandle<Vec<Said>>,
}

impl Diagnoses {
    pub(crate) fn start(endpoints: watch::Receiver<Vec<Endpoint>>, recorder: &Recorder) -> Diagnoses {
        let (sender, latest) = watch::channel(Vec::new());
        let task = tokio::spawn(record(endpoints, recorder.clone(), sender));
        Diagnoses { latest, task }
    }

    /// Waits until no node has a finding.
    pub(crate) async fn until_none(&self) -> anyhow::Result<()> {
        let mut latest = self.latest.clone();
        let is_over = tokio::time::timeout(WITHIN, latest.wait_for(Vec::is_empty))
            .await
            .is_ok();
        let left = latest.borrow().first().map(|said| said.text.clone());
        ensure!(
            is_over,
            "{} s after the fault, the status still says: {}",
            WITHIN.as_secs(),
            left.unwrap_or_default()
        );
        Ok(())
    }

    /// Everything that was said, in the order of time.
    pub(crate) async fn stop(self) -> anyhow::Result<Vec<Said>> {
        drop(self.latest);
        Ok(self.task.await?)
    }
}

async fn record(
    endpoints: watch::Receiver<Vec<Endpoint>>,
    recorder: Recorder,
    latest: watch::Sender<Vec<Said>>,
) -> Vec<Said> {
    let mut all = Vec::new();
    loop {
        let asked: Vec<_> = endpoints
            .borrow()
            .iter()
            .map(|it| ask(it.url.clone(), &recorder))
            .collect();
        let round = async { tokio::join!(join_all(asked), tokio::time::sleep(INTERVAL)).0 };
        let mut round: Vec<Said> = tokio::select! {
            round = round => round.into_iter().flatten().flatten().collect(),
            () = latest.closed() => return all,
        };
        round.sort_by_key(|said| said.at_ns);
        all.extend(round.iter().cloned());
        latest.send_replace(round);
    }
}

async fn ask(url: String, recorder: &Recorder) -> Option<Vec<Said>> {
    let mut config = config([&url]);
    config.dial_timeout = INTERVAL;
    config.request_timeout = 3 * INTERVAL;
    let ClusterReport {
        cluster, findings, ..
    } = cluster_report(&kv_client::Client::new(config).ok()?).await.ok()?;
    let names = |ids: &[String]| {
        let members = cluster.members.iter().filter(|member| ids.contains(&member.id));
        members.map(|member| member.name.clone()).collect()
    };
    let said = |found: &Finding| Said {
        at_ns: recorder.now_ns(),
        code: found.code.clone(),
        text: found.problem.text.clone(),
        culprits: names(&found.culprits),
        suspects: names(&found.suspects),
    };
    // The load causes that one, and not a fault.
    Some(
        findings
            .iter()
            .filter(|found| found.code != "never-compacted")
            .map(said)
            .collect(),
    )
}

/// Gives each fault the first of each finding that came up during it.
pub(crate) fn assign(faults: &mut [Injected], all: &[Said]) {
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

/// The codes that name a fault, and the nodes that it is at: none if it is at all of them. `None` for what does not last, or does no harm.
fn expected(what: &What) -> Option<(&'static [&'static str], Vec<&String>)> {
    Some(match what {
        What::Kill(victim) => (&["member-down", "member-unreachable"], vec![&victim.node]),
        What::Pause(victim) => (&["member-hangs"], vec![&victim.node]),
        What::Disconnect(victim) => (BROKEN, vec![&victim.node]),
        What::Partition { silences, .. } => (
            BROKEN,
            silences.iter().flat_map(|(from, to)| [from, to]).collect(),
        ),
        What::Loss { .. } => (&["link-loses-packets"], Vec::new()),
        What::Clock {
            victim,
            strobe: false,
            ..
        } => (&["clock-skew"], vec![&victim.node]),
        What::SlowDisk {
            victim,
            frozen_ms: 500..,
            ..
        } => (&["disk-slow", "disk-stalled"], vec![&victim.node]),
        What::FullDisk(victim) => (&["disk-full"], vec![&victim.node]),
        _ => return None,
    })
}

/// Whether there is something that the status must say about this fault, if it lasts.
pub(crate) fn has_diagnosis(what: &What) -> bool {
    expected(what).is_some()
}

/// In a partition, each side is as sound as the other, unless it is a majority.
fn is_sound(name: &String, what: &What, nodes: usize, at: &[&String]) -> bool {
    match what {
        What::Partition { silences, .. } => {
            let others = silences.iter().filter(|(from, to)| from == name || to == name);
            let others: BTreeSet<_> = others
                .map(|(from, to)| if from == name { to } else { from })
                .collect();
            nodes - others.len() > nodes / 2
        }
        _ => !at.is_empty() && !at.contains(&name),
    }
}

fn judge(fault: &Injected, nodes: usize) -> anyhow::Result<()> {
    let Some((codes, at)) = expected(&fault.fault.what) else {
        return Ok(());
    };
    let names_it = |said: &&Said| {
        let mut named = said.culprits.iter().chain(&said.suspects);
        let is_there = match fault.fault.what {
            What::Partition { .. } | What::Loss { .. } => {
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
    for said in &fault.diagnosis {
        let sound = said
            .culprits
            .iter()
            .filter(|name| is_sound(name, &fault.fault.what, nodes, &at));
        let sound: Vec<&String> = sound.collect();
        ensure!(sound.is_empty(), "it blames {}: {}", list(&sound), said.text);
    }
    Ok(())
}

/// The check of a run whose faults have lasted. `ended` says whether the findings of each have gone with it.
pub(crate) fn check(faults: &[Injected], nodes: usize, ended: anyhow::Result<()>) -> Check {
    let judged = |fault: &Injected| judge(fault, nodes).with_context(|| fault.words.clone());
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
    use crate::fault::{Fault, Victim};

    #[test]
    fn a_diagnosis_must_be_right_and_in_time() {
        let verdict = |findings: &[(u64, &str, &str)]| {
            let said = |(second, code, culprit): &(u64, &str, &str)| Said {
                at_ns: second * 1_000_000_000,
                code: (*code).to_owned(),
                text: String::new(),
                culprits: vec![(*culprit).to_owned()],
                suspects: Vec::new(),
            };
            let victim = Victim {
                node: "n1".to_owned(),
                leads: true,
            };
            let fault = Injected {
                fault: Fault {
                    what: What::Pause(victim),
                    hold_ms: 20_000,
                },
                words: String::new(),
                start_ns: 0,
                end_ns: u64::MAX,
                elections: None,
                diagnosis: findings.iter().map(said).collect(),
            };
            judge(&fault, 3)
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default()
        };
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
