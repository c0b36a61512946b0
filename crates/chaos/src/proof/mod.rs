//! A continuous workload, checked in rounds: `quorate demo` runs it while its console is open.
//!
//! Each round has its own keys, so it can be checked without the earlier ones. The next round
//! begins before the previous one is checked, so that there is always load. A round is skipped if
//! the demo's user has interfered with it. [`Proof`] holds the results, which the console shows.

pub(crate) mod disturbance;

use std::time::{Duration, Instant};

use kv_client::{Client, prefix_end};
use kv_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use quorate_checkers::{Report, Settings, Verdict, check};
use serde::Serialize;
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::disturbance::Disturbance;
use crate::cluster::Endpoint;
pub use crate::gaps::Pause;
use crate::gaps::PauseDetector;
use crate::workload::{
    self, LoadConfig, Recorder, RequestMix, Workload, WorkloadRole, workload_client,
};

/// Duration of a round.
const ROUND_DURATION: Duration = Duration::from_secs(8);
/// Maximum number of rounds that wait for their checks. Without a quorum, rounds cannot finish, so
/// no new round begins once this limit is reached.
const FINISHING_ROUNDS_MAX: usize = 2;
/// Interval at which the number of operations and the latest write pause are published.
const PROGRESS_UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between two probing writes while no round can begin.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before another attempt to read who changed the keys of a round.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Number of clients, without those for watches, locks and leases.
const CLIENTS: u32 = 3;
/// Target rate of all clients together: visible, but too little to slow the machine down.
const OPERATIONS_PER_S: u32 = 40;
/// The prefix of the keys of all rounds, as in kv-node/console/checker.js. `quorate chaos` uses
/// others.
const KEY_PREFIX: &str = "chaos/demo/";

/// What the checks have found so far.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Proof {
    /// The operations that were executed.
    pub operations: u64,
    /// The operations of finished rounds, which have been checked.
    pub checked: u64,
    /// The operations of finished rounds with a check that could not decide, so a violation among
    /// them is not ruled out.
    pub undecided: u64,
    /// The first violation of a guarantee.
    pub violation: Option<String>,
    /// The latest unusually long time without an acknowledged write, which may still last.
    pub pause: Option<Pause>,
}

/// How a round has ended.
enum RoundOutcome {
    Checked(Report),
    Skipped(Disturbance),
}

/// Puts load on a cluster and checks what its clients observe, until the future is dropped. `nodes`
/// are the names of the nodes and their client URLs, `http://…`. `proof` gets the totals so far,
/// and `skip_reason` the reason whenever a round is skipped.
///
/// # Errors
/// If a client cannot be created.
pub async fn prove(
    nodes: watch::Receiver<Vec<(String, String)>>,
    proof: &watch::Sender<Proof>,
    skip_reason: &watch::Sender<Option<Disturbance>>,
) -> anyhow::Result<()> {
    let publish = |round: RoundOutcome| match round {
        RoundOutcome::Checked(report) => proof.send_modify(|proof| proof.add_report(&report)),
        RoundOutcome::Skipped(cause) => skip_reason.send_modify(|latest| *latest = Some(cause)),
    };

    // Discard a write pause that was ongoing when the previous call ended: its end is unknown.
    proof.send_modify(|proof| {
        proof.pause = proof.pause.filter(|pause| pause.ended_at_unix_ms.is_some())
    });

    let initial_nodes = nodes.borrow().clone();
    clean_up(&initial_nodes).await;
    let endpoints = watch::Sender::new(to_endpoints(&initial_nodes));
    let mut finishing_rounds = JoinSet::new();
    let pause_detector = PauseDetector::default();

    loop {
        // Wait until there is room for another round.
        while finishing_rounds.len() >= FINISHING_ROUNDS_MAX {
            let client = workload_client(&to_endpoints(&nodes.borrow()))?;
            tokio::select! {
                finished = wait_for_finished_round(&mut finishing_rounds, &pause_detector, proof) => publish(finished?),
                () = probe_with_writes(&client, &pause_detector) => {}
            }
        }

        // Start a round.
        endpoints.send_replace(to_endpoints(&nodes.borrow()));
        let load = LoadConfig {
            clients: CLIENTS,
            ops_per_s: OPERATIONS_PER_S,
            mix: RequestMix::Everything,
            seed: rand::random(),
        };
        let recorder = Recorder::with_prefix(
            KEY_PREFIX,
            WorkloadRole::DemoChecker,
            pause_detector.clone(),
        );
        let balancer_url = None;
        let workload = Workload::start(load, &endpoints.subscribe(), balancer_url, &recorder);

        // While it runs, publish its progress and the results of earlier rounds.
        let prior_operations = proof.borrow().operations;
        for _ in 0..ROUND_DURATION.as_millis() / PROGRESS_UPDATE_INTERVAL.as_millis() {
            tokio::time::sleep(PROGRESS_UPDATE_INTERVAL).await;
            proof.send_modify(|proof| {
                proof.operations = prior_operations + recorder.success_count();
                proof.pause = pause_detector.latest_pause(Instant::now()).or(proof.pause);
            });
            while let Some(round) = finishing_rounds.try_join_next() {
                publish(round??);
            }
        }

        finishing_rounds.spawn(finish_round(workload, recorder, endpoints.subscribe()));
    }
}

/// Waits until a round has finished, which requires a quorum. Meanwhile, it publishes the latest
/// write pause.
async fn wait_for_finished_round(
    finishing_rounds: &mut JoinSet<anyhow::Result<RoundOutcome>>,
    pause_detector: &PauseDetector,
    proof: &watch::Sender<Proof>,
) -> anyhow::Result<RoundOutcome> {
    loop {
        let finished =
            tokio::time::timeout(PROGRESS_UPDATE_INTERVAL, finishing_rounds.join_next()).await;
        proof.send_modify(|proof| {
            proof.pause = pause_detector.latest_pause(Instant::now()).or(proof.pause)
        });
        if let Ok(Some(round)) = finished {
            return round?;
        }
    }
}

/// Writes a key repeatedly, so that the measured write pause ends as soon as the cluster accepts
/// writes, even if no new round has begun yet.
async fn probe_with_writes(client: &Client, pause_detector: &PauseDetector) {
    let request = PutRequest {
        key: format!("{KEY_PREFIX}pulse").into(),
        ..PutRequest::default()
    };
    loop {
        if client.put(request.clone()).await.is_ok() {
            pause_detector.record_write(Instant::now());
        }
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

fn to_endpoints(nodes: &[(String, String)]) -> Vec<Endpoint> {
    nodes
        .iter()
        .map(|(name, url)| Endpoint {
            name: name.clone(),
            url: url.clone(),
        })
        .collect()
}

/// Ends a round, checks it, and deletes its keys.
async fn finish_round(
    mut workload: Workload,
    recorder: Recorder,
    endpoints: watch::Receiver<Vec<Endpoint>>,
) -> anyhow::Result<RoundOutcome> {
    workload.stop_requests().await?;
    // The final read of the sets, to which clients have added elements, lets the checkers detect
    // lost writes. It is repeated until the cluster has a quorum.
    let nodes = endpoints.borrow().clone();
    while workload::read_sets(&nodes, &recorder).await.is_err() {}
    let recorder = workload.stop().await?;

    let prefix = recorder.prefix().to_owned();
    let round = check_round(&workload_client(&nodes)?, recorder).await?;

    // A failure is harmless: no later round uses these keys.
    let _ = delete_prefix(&nodes, prefix).await;
    Ok(round)
}

/// Checks a round that has ended, unless another client has interfered with it.
async fn check_round(client: &Client, recorder: Recorder) -> anyhow::Result<RoundOutcome> {
    let prefix = recorder.prefix().to_owned();
    let history = recorder.into_history();
    loop {
        match disturbance::find(client, &prefix, &history).await {
            Ok(Some(cause)) => return Ok(RoundOutcome::Skipped(cause)),
            Ok(None) => break,
            // The verdict waits until there is a quorum again.
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }

    let settings = Settings {
        // A round is too short for the usual minimum number of operations.
        operations_min: 0,
        // Allow revisions that are not in the history, because other clients write as well.
        strangers: true,
        ..Settings::default()
    };
    let report = tokio::task::spawn_blocking(move || check(&history, &settings)).await?;
    Ok(RoundOutcome::Checked(report))
}

/// Deletes the keys of rounds that were not finished, now or in an earlier demo with the same data.
/// Must not be called while [`prove`] runs a round.
pub async fn clean_up(nodes: &[(String, String)]) {
    // Without a quorum, the keys stay until the next call.
    let _ = delete_prefix(&to_endpoints(nodes), KEY_PREFIX.to_owned()).await;
}

async fn delete_prefix(nodes: &[Endpoint], prefix: String) -> anyhow::Result<()> {
    let request = DeleteRangeRequest {
        range_end: prefix_end(prefix.as_bytes()),
        key: prefix.into(),
        ..DeleteRangeRequest::default()
    };
    workload_client(nodes)?.delete_range(request).await?;
    Ok(())
}

impl Proof {
    fn add_report(&mut self, report: &Report) {
        let is_undecided = report
            .checks
            .iter()
            .any(|check| matches!(check.verdict, Verdict::Undecided { .. }));
        if is_undecided {
            self.undecided += report.operations;
        } else {
            self.checked += report.operations;
        }

        let violation = report.checks.iter().find_map(|check| match &check.verdict {
            Verdict::Violation { explanation } => Some(format!("{}: {explanation}", check.checker)),
            Verdict::Ok | Verdict::Undecided { .. } => None,
        });
        self.violation = self.violation.take().or(violation);
    }
}

#[cfg(test)]
mod tests {
    use quorate_checkers::Check;

    use super::*;

    #[test]
    fn proof_keeps_first_violation_and_counts_undecided_operations_separately() {
        let report = |verdict| Report {
            operations: 100,
            failed: 1,
            unknown: 2,
            checks: vec![Check {
                checker: "no write is lost".to_owned(),
                checked: 7,
                of: "keys".to_owned(),
                verdict,
            }],
        };

        let mut proof = Proof::default();
        proof.add_report(&report(Verdict::Ok));
        proof.add_report(&report(Verdict::Violation {
            explanation: "e7 is missing".to_owned(),
        }));
        proof.add_report(&report(Verdict::Ok));
        proof.add_report(&report(Verdict::Undecided {
            why: "too many possible orders".to_owned(),
        }));

        assert_eq!((proof.checked, proof.undecided), (300, 100));
        assert_eq!(
            proof.violation.as_deref(),
            Some("no write is lost: e7 is missing")
        );
    }
}
