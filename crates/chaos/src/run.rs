//! Runs the load and the faults on a cluster, and checks the cluster at the end.
//!
//! The `Workload` consists of clients of the store, and `Visitors` use the web app through the
//! balancer. The diagnosis is the list of problems, or findings, in the cluster's status. A
//! `HarnessError` is a failure of this tool rather than of the cluster.

use std::cell::Cell;
use std::time::{Duration, Instant};

use kv_process::{errln, outln};
use quorate_checkers::{Check, OutsideWrites};
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::{
    capabilities::Capabilities,
    cluster::Cluster,
    cluster_loss::{self, ClusterLoss},
    diagnosis::{self, StatusPoller},
    fault::{ClusterView, Fault, InjectedFault},
    fault_timer::{FaultTimer, wait_for_answered_operations},
    final_state,
    harness_check::{HarnessError, check_from_result},
    leader_observer::{LeaderObserver, LeaderPeriod},
    outside_writes,
    scenario::{FaultOptions, Scenario},
    upgrade::FeatureChecks,
    visitors::{SiteHistory, Visitors},
    workload::{self, LoadConfig, OPERATIONS_DURING_FAULT_MIN, Recorder, Workload},
};

/// Load without faults at the beginning of a run.
const WARM_UP: Duration = Duration::from_secs(1);

/// If the diagnosis is checked, a fault lasts this much longer than the status may take to report
/// it.
const DIAGNOSIS_MARGIN: Duration = Duration::from_secs(2);

/// When the faults end.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RunLength {
    /// After this many faults.
    Rounds(u32),
    /// After the fault during which this time elapses.
    Time(Duration),
}

/// The faults of a run.
#[derive(Debug, Clone)]
pub(crate) struct Schedule {
    /// The kind of faults.
    pub(crate) scenario: Scenario,
    /// The capabilities of the cluster.
    pub(crate) capabilities: Capabilities,
    /// Options for some kinds of faults.
    pub(crate) options: FaultOptions,
    /// When the faults end.
    pub(crate) length: RunLength,
    /// The time without faults after each fault.
    pub(crate) pause: Duration,
    /// The seed of all random choices.
    pub(crate) seed: u64,
    /// Whether to check that the status reports each fault. Faults then last long enough for that.
    pub(crate) checks_diagnosis: bool,
}

/// The results of a run.
pub(crate) struct RunResults {
    /// The history.
    pub(crate) recorder: Recorder,
    /// What visitors observed, if the cluster has a balancer and web apps.
    pub(crate) site: Option<SiteHistory>,
    /// The revisions that the web apps created, if the cluster is a temporary one.
    pub(crate) outside_writes: OutsideWrites,
    /// When the clients were stopped, in nanoseconds since the run began.
    pub(crate) load_ended_ns: u64,
    /// All injected faults.
    pub(crate) faults: Vec<InjectedFault>,
    /// The leaders during the run.
    pub(crate) leader_periods: Vec<LeaderPeriod>,
    /// The results of checks on the cluster itself.
    pub(crate) checks: Vec<Check>,
    /// When the cluster was destroyed and which revision was restored, in a `lose-cluster` run.
    pub(crate) loss: Option<ClusterLoss>,
    /// Whether the user ended the run early.
    pub(crate) interrupted: bool,
    /// Whether a [`HarnessError`] ended the run.
    has_harness_error: bool,
}

/// Runs a schedule. If the cluster does not recover, that is a violation in the results and not an
/// error.
///
/// # Errors
/// If the run cannot continue for another reason.
pub(crate) async fn run(
    cluster: &mut Cluster,
    schedule: &Schedule,
    load: LoadConfig,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<RunResults> {
    let recorder = Recorder::new();
    let initial_members = final_state::list_members(cluster).await?;
    // Checks the features that depend on the members' releases, at each stage of an upgrade.
    let mut feature_checks = match schedule.scenario {
        Scenario::Upgrade => FeatureChecks::start(cluster, &recorder).await?,
        _ => None,
    };
    let form_url = cluster.frontend().form_url;
    let visitors = form_url
        .map(|url| Visitors::start(&url, load.ops_per_s, &recorder))
        .transpose()?;

    let mut recorded_writes = OutsideWrites::default();
    // Visitors make the web apps write, and an upgrade refreshes keys, both outside the history.
    // Those revisions are recorded only in a temporary cluster, which has no other writers.
    let has_outside_writes = visitors.is_some() || schedule.scenario == Scenario::Upgrade;
    let records_outside_writes = has_outside_writes && cluster.is_temporary();
    let recording =
        outside_writes::record(cluster.endpoints(), recorder.prefix(), &mut recorded_writes);
    let injecting = inject_under_load(
        cluster,
        schedule,
        load,
        recorder.clone(),
        feature_checks.as_mut(),
        visitors.as_ref(),
        shutdown,
    );
    let outcome = tokio::select! {
        outcome = injecting => outcome,
        never = recording, if records_outside_writes => match never {},
    };

    // Finish the visitors before returning any error, because that deletes the names that they have
    // registered.
    let site = match visitors {
        Some(visitors) => Some(visitors.finish(cluster).await?),
        None => None,
    };
    let mut run = RunResults {
        site,
        outside_writes: recorded_writes,
        ..outcome?
    };

    if !run.has_harness_error {
        run.checks
            .extend(final_state::check(cluster, &initial_members).await);
        if let Some(feature_checks) = feature_checks {
            run.checks.extend(feature_checks.finish(cluster).await?);
        }
    }
    Ok(run)
}

/// Starts the store's clients, injects and undoes the faults, and stops the clients. The caller
/// fills in `site` and `outside_writes` of the results.
async fn inject_under_load(
    cluster: &mut Cluster,
    schedule: &Schedule,
    load: LoadConfig,
    recorder: Recorder,
    feature_checks: Option<&mut FeatureChecks>,
    visitors: Option<&Visitors>,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<RunResults> {
    let balancer_url = cluster.frontend().client_url;
    let leader_observer = LeaderObserver::start(cluster.endpoints(), &recorder);
    let workload = Workload::start(
        load,
        &cluster.endpoints(),
        balancer_url.as_deref(),
        &recorder,
    );
    // Polling the status makes the nodes measure their requests, which would distort the
    // measurements of the `busy` scenario.
    let status_poller = (schedule.scenario != Scenario::Busy)
        .then(|| StatusPoller::start(cluster.endpoints(), &recorder));
    let mut no_findings_check = NoFindingsCheck {
        status_poller: status_poller.as_ref().filter(|_| schedule.checks_diagnosis),
        verdict: Ok(()),
    };

    let mut faults = Vec::new();
    let interrupted = Cell::new(false);
    // Only sets the flag and never completes, so that the current fault is still undone.
    let shutdown_requested = async {
        shutdown.await;
        interrupted.set(true);
        outln!("Stopping after the current fault.");
        std::future::pending::<()>().await;
    };
    let recovery = tokio::select! {
        outcome = inject_faults(cluster, schedule, &recorder, &interrupted, feature_checks, &mut faults, &mut no_findings_check) => outcome,
        () = shutdown_requested => Ok(()),
    };

    let has_harness_error = recovery
        .as_ref()
        .is_err_and(anyhow::Error::is::<HarnessError>);
    let mut checks = vec![check_from_result(
        "every node recovered after every fault",
        faults.len(),
        "faults",
        recovery,
    )];

    let findings_cleared = no_findings_check.verdict;
    if let Some(status_poller) = status_poller {
        diagnosis::attach_findings(&mut faults, &status_poller.stop().await?);
    }
    if schedule.checks_diagnosis && !has_harness_error {
        checks.push(diagnosis::check(
            &faults,
            cluster.nodes().len(),
            findings_cleared,
        ));
    }

    // Stop the workload, in a way that depends on how the run ends.
    let checked_clusters = 1;
    let (load_ended_ns, loss) = if has_harness_error {
        (abort_run(cluster, workload, &recorder).await?, None)
    } else if schedule.scenario == Scenario::LoseCluster {
        let loss_result =
            cluster_loss::destroy_and_restore(cluster, workload, &recorder, &mut faults).await;
        let loss = loss_result.as_ref().ok().copied();
        checks.push(check_from_result(
            "the cluster can be restored from the archive",
            checked_clusters,
            "cluster",
            loss_result.map(drop),
        ));
        (loss.map_or(recorder.now_ns(), |loss| loss.at_ns), loss)
    } else {
        (
            heal_and_stop_workload(cluster, workload, visitors, &recorder, &mut checks).await?,
            None,
        )
    };
    let leader_periods = leader_observer.stop().await?;

    Ok(RunResults {
        recorder,
        site: None,
        outside_writes: OutsideWrites::default(),
        load_ended_ns,
        faults,
        leader_periods,
        checks,
        loss,
        interrupted: interrupted.get(),
        has_harness_error,
    })
}

/// Ends a run after a [`HarnessError`]. The history is still checked, but the final state of the
/// cluster is not. Returns the time at which the clients were stopped.
async fn abort_run(
    cluster: &mut Cluster,
    workload: Workload,
    recorder: &Recorder,
) -> anyhow::Result<u64> {
    if let Err(error) = cluster
        .undo_all_faults()
        .and(cluster.remove_added_servers().await)
    {
        errln!("Could not undo the fault: {error:#}");
    }
    let load_ended_ns = recorder.now_ns();
    workload.stop().await?;
    Ok(load_ended_ns)
}

/// Undoes all faults, and ends the workload with a final read that reveals lost writes. Returns the
/// time at which the clients were stopped.
async fn heal_and_stop_workload(
    cluster: &mut Cluster,
    mut workload: Workload,
    visitors: Option<&Visitors>,
    recorder: &Recorder,
    checks: &mut Vec<Check>,
) -> anyhow::Result<u64> {
    let healed = async {
        cluster.undo_all_faults()?;
        cluster.remove_added_servers().await?;
        cluster.wait_until_serving().await
    };
    let healed = healed.await;

    if let Some(visitors) = visitors
        && healed.is_ok()
    {
        let frontend_ready = cluster.wait_for_frontend().await;
        // If the site has recovered, each visitor makes one last registration and then stops.
        if frontend_ready.is_ok() {
            visitors.begin_shutdown();
        }
        let web_app_count = cluster.web_app_names().len();
        checks.push(check_from_result(
            "the balancer uses every web app at the end",
            web_app_count,
            "web apps",
            frontend_ready,
        ));
    }

    let load_ended_ns = recorder.now_ns();
    workload.stop_requests().await?;
    checks.push(check_from_result(
        "every node serves requests at the end",
        cluster.nodes().len(),
        "nodes",
        healed,
    ));

    let endpoints = cluster.endpoints().borrow().clone();
    let checked_clusters = 1;
    // Clients have added elements to sets. This read lets the checkers detect lost ones.
    let read = workload::read_sets(&endpoints, recorder).await;
    checks.push(check_from_result(
        "all sets can be read at the end",
        checked_clusters,
        "cluster",
        read,
    ));

    workload.stop().await?;
    Ok(load_ended_ns)
}

/// Checks that there is no finding between the faults.
struct NoFindingsCheck<'a> {
    /// `None` if the run does not check the diagnosis.
    status_poller: Option<&'a StatusPoller>,
    verdict: anyhow::Result<()>,
}

impl NoFindingsCheck<'_> {
    /// Waits until the findings of the finished `faults` have cleared. After the first timeout,
    /// which becomes the verdict, it no longer waits.
    async fn wait_until_cleared(&mut self, faults: &[InjectedFault]) {
        if let Some(status_poller) = self.status_poller
            && self.verdict.is_ok()
        {
            self.verdict = status_poller.wait_until_cleared(faults).await;
        }
    }
}

/// Injects faults one after another until the schedule ends or the user interrupts it, and adds
/// them to `faults`. `feature_checks` exist only in an upgrade.
async fn inject_faults(
    cluster: &mut Cluster,
    schedule: &Schedule,
    recorder: &Recorder,
    interrupted: &Cell<bool>,
    mut feature_checks: Option<&mut FeatureChecks>,
    faults: &mut Vec<InjectedFault>,
    no_findings_check: &mut NoFindingsCheck<'_>,
) -> anyhow::Result<()> {
    let mut rng = StdRng::seed_from_u64(schedule.seed);
    let started = Instant::now();
    tokio::time::sleep(WARM_UP).await;

    loop {
        no_findings_check.wait_until_cleared(faults).await;
        match schedule.length {
            RunLength::Rounds(rounds) if faults.len() >= rounds as usize => break,
            RunLength::Time(time) if started.elapsed() >= time => break,
            RunLength::Rounds(_) | RunLength::Time(_) if interrupted.get() => break,
            RunLength::Rounds(_) | RunLength::Time(_) => {}
        }

        let view = ClusterView {
            nodes: cluster.node_names(),
            web_apps: cluster.web_app_names(),
            leader: cluster.leader().await?,
        };
        let mut fault = schedule.scenario.choose_fault(
            &view,
            schedule.capabilities,
            schedule.options,
            &mut rng,
        );
        if !cluster.is_temporary() {
            // A user's own nodes must not be removed, so such a fault uses an added node instead.
            let round = faults.len();
            fault = fault.adapt_to_user_cluster(view.nodes.len(), round);
        }
        if schedule.checks_diagnosis && diagnosis::status_must_report(&fault.kind) {
            fault.hold_ms = (diagnosis::DETECTION_TIMEOUT + DIAGNOSIS_MARGIN).as_millis() as u64;
        }

        inject_fault(
            cluster,
            fault,
            recorder,
            interrupted,
            feature_checks.as_deref_mut(),
            faults,
        )
        .await?;
        tokio::time::sleep(schedule.pause).await;
    }

    wait_for_answered_operations(|| recorder.success_count(), faults.len()).await;
    Ok(())
}

/// Injects and undoes one fault, and records it in `faults`.
async fn inject_fault(
    cluster: &mut Cluster,
    fault: Fault,
    recorder: &Recorder,
    interrupted: &Cell<bool>,
    feature_checks: Option<&mut FeatureChecks>,
    faults: &mut Vec<InjectedFault>,
) -> anyhow::Result<()> {
    let description = fault.to_string();
    outln!("{:>7.1} s  {description}", recorder.now_ns() as f64 / 1e9);

    let start_ns = recorder.now_ns();
    // Added before the fault is injected, so that the report also shows a fault that fails.
    faults.push(InjectedFault {
        fault: fault.clone(),
        description,
        start_ns,
        end_ns: start_ns,
        elections: None,
        diagnosis: Vec::new(),
    });

    let timer = FaultTimer::new(Duration::from_millis(fault.hold_ms), {
        let recorder = recorder.clone();
        move || recorder.key_operations_since(start_ns) >= OPERATIONS_DURING_FAULT_MIN
    });
    let result = fault
        .run(cluster, &timer, interrupted, feature_checks)
        .await;
    if let Some(last) = faults.last_mut() {
        last.end_ns = recorder.now_ns();
        if let Ok(effects) = &result {
            last.elections = effects.elections;
            if let Some(note) = &effects.note {
                outln!("           {note}");
                last.description += &format!(": {note}");
            }
        }
    }
    result.map(drop)
}
