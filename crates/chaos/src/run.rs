//! Runs the load and the faults on a cluster, and checks the cluster at the end.

use std::cell::Cell;
use std::time::{Duration, Instant};

use kv_process::{errln, outln};
use quorate_checkers::Check;
use quorate_checkers::internals::OutsideWrites;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::{
    abilities::Abilities,
    cluster::Cluster,
    diagnosis::{self, Diagnoses},
    fault::{Fault, Injected, View},
    final_state,
    finding::{Obstacle, finding},
    kind::{FaultOptions, Kind},
    loss::{self, Loss},
    observer::{LeaderPeriod, Observer},
    outside_writes,
    upgrade::Features,
    visitors::{SiteHistory, Visitors},
    workload::{self, Load, Recorder, Workload},
};

/// Load without faults at the beginning of a run.
const WARM_UP: Duration = Duration::from_secs(1);

/// If the diagnosis is checked, a fault lasts this much longer than the status may take to report
/// it.
const BEYOND_DIAGNOSIS: Duration = Duration::from_secs(2);

/// When the faults end.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Length {
    /// After this many faults.
    Rounds(u32),
    /// After the fault during which this time elapses.
    Time(Duration),
}

/// The faults of a run.
#[derive(Debug, Clone)]
pub(crate) struct Schedule {
    /// The kind of faults.
    pub(crate) kind: Kind,
    /// The abilities of the cluster.
    pub(crate) abilities: Abilities,
    /// Options for some kinds of faults.
    pub(crate) options: FaultOptions,
    /// When the faults end.
    pub(crate) length: Length,
    /// The time without faults after each fault.
    pub(crate) pause: Duration,
    /// The seed of all random choices.
    pub(crate) seed: u64,
    /// Whether faults last until the status must have named them, which is then checked.
    pub(crate) checks_diagnosis: bool,
}

/// The results of a run.
pub(crate) struct Run {
    /// The history.
    pub(crate) recorder: Recorder,
    /// What visitors observed, if the cluster has a balancer and web apps.
    pub(crate) site: Option<SiteHistory>,
    /// The revisions that the web apps created, if the cluster is a temporary one.
    pub(crate) outside_writes: OutsideWrites,
    /// When the clients were stopped, in nanoseconds since the run began.
    pub(crate) load_ended_ns: u64,
    /// All injected faults.
    pub(crate) faults: Vec<Injected>,
    /// The leaders during the run.
    pub(crate) reigns: Vec<LeaderPeriod>,
    /// The results of checks on the cluster itself.
    pub(crate) checks: Vec<Check>,
    /// What was left after the loss of the cluster, if the run ended with one.
    pub(crate) loss: Option<Loss>,
    /// Whether the user ended the run early.
    pub(crate) interrupted: bool,
    /// Whether an [`Obstacle`] ended the run.
    is_obstructed: bool,
}

/// Runs a schedule. If the cluster does not recover, that is a violation in the results and not an
/// error.
///
/// # Errors
/// If the run cannot continue for another reason.
pub(crate) async fn run(
    cluster: &mut Cluster,
    schedule: &Schedule,
    load: Load,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<Run> {
    let recorder = Recorder::new();
    let before = final_state::members(cluster).await?;
    let mut features = match schedule.kind {
        Kind::Upgrade => Features::start(cluster, &recorder).await?,
        _ => None,
    };
    let form_url = cluster.frontend().form_url;
    let visitors = form_url
        .map(|url| Visitors::start(&url, load.ops_per_s, &recorder))
        .transpose()?;

    let mut outside = OutsideWrites::default();
    let records_outside = visitors.is_some() && cluster.is_own();
    let recording = outside_writes::record(cluster.endpoints(), recorder.prefix(), &mut outside);
    let injecting = inject_under_load(
        cluster,
        schedule,
        load,
        recorder.clone(),
        features.as_mut(),
        visitors.as_ref(),
        shutdown,
    );
    let outcome = tokio::select! {
        outcome = injecting => outcome,
        never = recording, if records_outside => match never {},
    };

    // Comes before any error is returned, because it removes the visitors' names.
    let site = match visitors {
        Some(visitors) => Some(visitors.finish(cluster).await?),
        None => None,
    };
    let mut run = Run {
        site,
        outside_writes: outside,
        ..outcome?
    };

    if !run.is_obstructed {
        run.checks
            .extend(final_state::check(cluster, &before).await);
        if let Some(features) = features {
            run.checks.extend(features.finish(cluster).await?);
        }
    }
    Ok(run)
}

/// Starts the store's clients, injects and undoes the faults, and stops the clients.
async fn inject_under_load(
    cluster: &mut Cluster,
    schedule: &Schedule,
    load: Load,
    recorder: Recorder,
    features: Option<&mut Features>,
    visitors: Option<&Visitors>,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<Run> {
    let balancer = cluster.frontend().client_url;
    let observer = Observer::start(cluster.endpoints(), &recorder);
    let workload = Workload::start(load, &cluster.endpoints(), balancer.as_deref(), &recorder);
    // Polling the status makes the nodes measure their requests, which would distort the figures of
    // a busy machine.
    let diagnoses =
        (schedule.kind != Kind::Busy).then(|| Diagnoses::start(cluster.endpoints(), &recorder));
    let mut no_findings = NoFindingsCheck {
        diagnoses: diagnoses.as_ref().filter(|_| schedule.checks_diagnosis),
        verdict: Ok(()),
    };

    let mut faults = Vec::new();
    let interrupted = Cell::new(false);
    let asked_to_end = async {
        shutdown.await;
        interrupted.set(true);
        outln!("Stopping after the current fault.");
        std::future::pending::<()>().await;
    };
    let came_back = tokio::select! {
        outcome = faults_in_turn(cluster, schedule, &recorder, &interrupted, features, &mut faults, &mut no_findings) => outcome,
        () = asked_to_end => Ok(()),
    };

    let is_obstructed = came_back.as_ref().is_err_and(anyhow::Error::is::<Obstacle>);
    let mut checks = vec![finding(
        "every node recovered after every fault",
        faults.len(),
        "faults",
        came_back,
    )];
    let ended = no_findings.verdict;
    if let Some(diagnoses) = diagnoses {
        diagnosis::assign(&mut faults, &diagnoses.stop().await?);
    }
    if schedule.checks_diagnosis && !is_obstructed {
        checks.push(diagnosis::check(&faults, cluster.nodes().len(), ended));
    }

    let (load_ended_ns, loss) = if is_obstructed {
        (give_up(cluster, workload, &recorder).await?, None)
    } else if schedule.kind == Kind::LoseCluster {
        let lost = loss::lose(cluster, workload, &recorder, &mut faults).await;
        let loss = lost.as_ref().ok().copied();
        checks.push(finding(
            "the cluster can be restored from the archive",
            1,
            "cluster",
            lost.map(drop),
        ));
        (loss.map_or(recorder.now_ns(), |loss| loss.at_ns), loss)
    } else {
        (
            heal(cluster, workload, visitors, &recorder, &mut checks).await?,
            None,
        )
    };
    let reigns = observer.stop().await?;

    Ok(Run {
        recorder,
        site: None,
        outside_writes: OutsideWrites::default(),
        load_ended_ns,
        faults,
        reigns,
        checks,
        loss,
        interrupted: interrupted.get(),
        is_obstructed,
    })
}

/// Ends a run whose fault has met an [`Obstacle`]. The history still counts, but the cluster is not
/// to blame for the state that it is left in. Returns when the clients were stopped.
async fn give_up(
    cluster: &mut Cluster,
    workload: Workload,
    recorder: &Recorder,
) -> anyhow::Result<u64> {
    if let Err(error) = cluster.undo_all().and(cluster.remove_guest().await) {
        errln!("Could not undo the fault: {error:#}");
    }
    let load_ended_ns = recorder.now_ns();
    workload.stop().await?;
    Ok(load_ended_ns)
}

/// Undoes all faults, and ends the workload with a read of what must not be lost. Returns when the
/// clients were stopped.
async fn heal(
    cluster: &mut Cluster,
    mut workload: Workload,
    visitors: Option<&Visitors>,
    recorder: &Recorder,
    checks: &mut Vec<Check>,
) -> anyhow::Result<u64> {
    let healed = async {
        cluster.undo_all()?;
        cluster.remove_guest().await?;
        cluster.serves().await
    };
    let healed = healed.await;
    if let Some(visitors) = visitors.filter(|_| healed.is_ok()) {
        let routed = cluster.frontend_serves().await;
        if routed.is_ok() {
            visitors.wind_down();
        }
        let web_apps = cluster.web_app_names().len();
        checks.push(finding(
            "the balancer uses every web app at the end",
            web_apps,
            "web apps",
            routed,
        ));
    }

    let load_ended_ns = recorder.now_ns();
    workload.stop_asking().await?;
    checks.push(finding(
        "every node serves requests at the end",
        cluster.nodes().len(),
        "nodes",
        healed,
    ));
    let endpoints = cluster.endpoints().borrow().clone();
    let read = workload::read_sets(&endpoints, recorder).await;
    checks.push(finding(
        "all sets can be read at the end",
        1,
        "cluster",
        read,
    ));
    workload.stop().await?;
    Ok(load_ended_ns)
}

/// Checks that there is no finding between the faults.
struct NoFindingsCheck<'a> {
    diagnoses: Option<&'a Diagnoses>,
    verdict: anyhow::Result<()>,
}

impl NoFindingsCheck<'_> {
    async fn wait(&mut self, faults: &[Injected]) {
        if let Some(diagnoses) = self.diagnoses.filter(|_| self.verdict.is_ok()) {
            self.verdict = diagnoses.until_none(faults).await;
        }
    }
}

async fn faults_in_turn(
    cluster: &mut Cluster,
    schedule: &Schedule,
    recorder: &Recorder,
    interrupted: &Cell<bool>,
    mut features: Option<&mut Features>,
    faults: &mut Vec<Injected>,
    no_findings: &mut NoFindingsCheck<'_>,
) -> anyhow::Result<()> {
    let mut rng = StdRng::seed_from_u64(schedule.seed);
    let began = Instant::now();
    tokio::time::sleep(WARM_UP).await;
    loop {
        no_findings.wait(faults).await;
        match schedule.length {
            Length::Rounds(rounds) if faults.len() >= rounds as usize => return Ok(()),
            Length::Time(time) if began.elapsed() >= time => return Ok(()),
            Length::Rounds(_) | Length::Time(_) if interrupted.get() => return Ok(()),
            Length::Rounds(_) | Length::Time(_) => {}
        }
        let view = View {
            nodes: cluster.names(),
            web_apps: cluster.web_app_names(),
            leader: cluster.leader().await?,
        };
        let mut fault = schedule
            .kind
            .decide(&view, schedule.abilities, schedule.options, &mut rng);
        if !cluster.is_own() {
            fault = fault.sparing_members(view.nodes.len(), faults.len());
        }
        if schedule.checks_diagnosis && diagnosis::has_diagnosis(&fault.what) {
            fault.hold_ms = (diagnosis::WITHIN + BEYOND_DIAGNOSIS).as_millis() as u64;
        }
        one(
            cluster,
            fault,
            recorder,
            interrupted,
            features.as_deref_mut(),
            faults,
        )
        .await?;
        tokio::time::sleep(schedule.pause).await;
    }
}

async fn one(
    cluster: &mut Cluster,
    fault: Fault,
    recorder: &Recorder,
    interrupted: &Cell<bool>,
    features: Option<&mut Features>,
    faults: &mut Vec<Injected>,
) -> anyhow::Result<()> {
    let words = fault.to_string();
    outln!("{:>7.1} s  {words}", recorder.now_ns() as f64 / 1e9);
    let start_ns = recorder.now_ns();
    // Added before the fault is injected, so that the report also shows a fault that fails.
    faults.push(Injected {
        fault: fault.clone(),
        words,
        start_ns,
        end_ns: start_ns,
        elections: None,
        diagnosis: Vec::new(),
    });
    let done = fault.run(cluster, interrupted, features).await;
    if let Some(last) = faults.last_mut() {
        last.end_ns = recorder.now_ns();
        if let Ok(effects) = &done {
            last.elections = effects.elections;
            if let Some(note) = &effects.note {
                outln!("           {note}");
                last.words += &format!(": {note}");
            }
        }
    }
    done.map(drop)
}
