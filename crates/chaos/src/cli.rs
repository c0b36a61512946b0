//! The command line, and the steps of a run.
//!
//! The frontend consists of the balancer and the web apps. Visitors are simulated browsers that
//! register names through the web apps' form, and `site` holds what they observed. Outside writes
//! come from clients that the history does not record, such as the web apps. Capabilities say which
//! kinds of faults a cluster allows.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::future::{BoxFuture, LocalBoxFuture};
use kv_client::LoginArgs;
use kv_process::{errln, outln};
use quorate_checkers::history::{self, Record};
use quorate_checkers::{Check, Fault as CheckedFault, Settings, Verdict};

use crate::{
    capabilities::{Capabilities, PartitionSupport},
    cluster::{
        Build, Cluster, ClusterConfig, Software, current_binary, is_on_memory_file_system,
        set_login,
    },
    fault::InjectedFault,
    fault_timer::OPERATIONS_PER_FAULT_MIN,
    minio::Minio,
    partition::{PartitionShape, RING_NODES_MIN},
    report::{self, Conclusion, RunInfo, RunSummary},
    restore,
    run::{self, RunLength, Schedule},
    sandbox,
    scenario::{FaultOptions, Scenario},
    stability::StabilityStats,
    visitors::{self, SiteHistory, VisitorStats},
    workload::{LoadConfig, OPERATIONS_DURING_FAULT_MIN, RequestMix, is_key_operation},
};

/// Exit code of an inconclusive run.
const UNDECIDED_EXIT_CODE: u8 = 2;
/// Log entries between two purges during upgrades, so few that an empty node needs a snapshot.
const UPGRADE_SNAPSHOT_COUNT: u64 = 200;
/// Default duration of a soak, in seconds.
const SOAK_DEFAULT_S: u64 = 60;
/// Default duration of the fault `busy`, in seconds.
const BUSY_DEFAULT_S: u64 = 40;
/// The parent directory of runs without `--out`.
const RUNS_DIR: &str = "quorate-chaos";
/// The context of setup errors, which tells the user that the run never began.
const NO_FAULT_INJECTED: &str = "no fault was injected";

/// Arguments of `quorate chaos`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The fault to inject
    #[arg(value_enum, required_unless_present = "again")]
    fault: Option<Scenario>,
    /// Check the history of an earlier run again, in its directory, instead of starting a new run
    #[arg(long, value_name = "DIR", exclusive = true)]
    again: Option<PathBuf>,
    /// How many times to inject it
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..), conflicts_with = "seconds")]
    rounds: u32,
    /// How long to run, instead of a number of times; by default, soak runs for 60 s, and busy for
    /// 40 s
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// Seed of every random choice; by default a new one each time
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// For partitions: how the nodes are cut off from each other; by default any shape
    #[arg(long, value_enum)]
    shape: Option<PartitionShape>,
    /// Number of nodes [default: 3, or 5 for a ring]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(3..=7))]
    nodes: Option<u16>,
    /// Inject faults into the cluster that Docker Compose runs in this directory, instead of a new
    /// one
    #[arg(long, conflicts_with_all = ["nodes", "shape", "binary", "keep_data"])]
    compose: bool,
    /// Inject faults into the running `quorate demo` whose data is in DIR; the demo restarts its
    /// nodes automatically
    #[arg(long, value_name = "DIR", num_args = 0..=1, require_equals = true, default_missing_value = "./quorate-data", conflicts_with_all = ["compose", "nodes", "shape", "binary", "keep_data"])]
    demo: Option<PathBuf>,
    /// Test only the storage nodes, without the balancer and the web apps
    #[arg(long)]
    nodes_only: bool,
    /// Run the nodes with another build of quorate; except in an upgrade, also the balancer and the
    /// web apps
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// For busy: number of spinning threads per processor
    #[arg(long, value_name = "N", default_value_t = 4)]
    spinning: usize,
    /// Lower the nodes' priority by this much, so that other processes take precedence
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u8).range(..=19))]
    nice: u8,
    /// For busy: repeat the run with this etcd binary afterwards, and compare
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,
    /// For lose-cluster: the MinIO binary, which is run as the archive's S3 server
    #[arg(long, value_name = "FILE", required_if_eq("fault", "lose-cluster"))]
    minio: Option<PathBuf>,
    /// For lose-cluster: milliseconds of acknowledged writes that the restored cluster may lack
    #[arg(long, value_name = "MS", default_value_t = 2_000)]
    lack: u64,
    /// Number of concurrent clients, besides those that watch, lock and hold leases [default: 12,
    /// or 64 on a busy machine]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(3..))]
    clients: Option<u32>,
    /// Operations per second, all clients together
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Milliseconds of load without faults after each fault
    #[arg(long, value_name = "MS", default_value_t = 1_500)]
    pause: u64,
    /// Let each fault last 17 s, and check that `quorate status` reports it within 15 s, blames no
    /// healthy node, and has no findings afterwards
    #[arg(long, conflicts_with_all = ["compose", "demo", "binary"])]
    diagnosis: bool,
    /// Directory for the history, faults, logs, verdict and report; by default a new directory
    /// below ./quorate-chaos
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Also keep the nodes' data
    #[arg(long)]
    keep_data: bool,
    /// Allow data on a file system in memory, although the run then does not test disks
    #[arg(long)]
    allow_ram: bool,
    /// For --compose and --demo: a user with the root role.
    #[command(flatten)]
    login: LoginArgs,
}

/// Starts a cluster, injects the faults, and reports the result. `shutdown` ends the run early,
/// after the current fault; the faults up to then are still checked. If the run cannot be
/// completed, prints the error and returns the exit code of an inconclusive run.
pub fn run(args: Args, shutdown: BoxFuture<'_, ()>) -> LocalBoxFuture<'_, ExitCode> {
    Box::pin(run_to_exit_code(args, shutdown))
}

async fn run_to_exit_code(args: Args, shutdown: BoxFuture<'_, ()>) -> ExitCode {
    let conclusion = match (&args.again, args.fault) {
        (Some(dir), _) => recheck_history(dir),
        (None, Some(fault)) => run_scenario(fault, &args, shutdown).await,
        (None, None) => unreachable!("clap requires one of them"),
    };

    match conclusion {
        Ok(conclusion) => ExitCode::from(conclusion.exit_code()),
        Err(error) => {
            errln!("error: {error:#}\nUNDECIDED: the run could not be completed.");
            ExitCode::from(UNDECIDED_EXIT_CODE)
        }
    }
}

/// Checks the history of an earlier run.
fn recheck_history(dir: &Path) -> anyhow::Result<Conclusion> {
    let open = |name: &str| {
        let path = dir.join(name);
        File::open(&path).with_context(|| format!("cannot open {}", path.display()))
    };

    let settings: Settings = serde_json::from_reader(BufReader::new(open(report::SETTINGS_FILE)?))
        .with_context(|| format!("cannot parse {}", report::SETTINGS_FILE))?;
    let history = history::read(BufReader::new(open(report::HISTORY_FILE)?))?;
    let outside_writes =
        report::read_if_present(dir, report::OUTSIDE_WRITES_FILE)?.unwrap_or_default();
    let mut history_report =
        quorate_checkers::check_with_outside_writes(&history, &settings, &outside_writes);

    match report::read_if_present::<SiteHistory>(dir, report::VISITORS_FILE)? {
        Some(site) => {
            let no_fault_starts_ns = &[];
            outln!("{}", VisitorStats::new(&site, no_fault_starts_ns));
            // The checks of the form come first in the report.
            history_report.checks.splice(..0, visitors::check(&site));
        }
        None => outln!("The form was not tested: the run had no visitors."),
    }

    outln!("{history_report}");
    Ok(Conclusion::from_checks(&history_report.checks))
}

/// Sets up a cluster, injects faults under load, checks the history, and writes the report.
async fn run_scenario(
    fault: Scenario,
    args: &Args,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<Conclusion> {
    ensure!(
        args.etcd.is_none() || fault == Scenario::Busy,
        "--etcd can only be used with the busy fault"
    );

    let capabilities = prepare_capabilities(fault, args)?;
    let started = jiff::Timestamp::now();
    let seed = args.seed.unwrap_or_else(rand::random);
    let dir = create_run_dir(args, started)?;
    let mut cluster = set_up_cluster(args, capabilities, &dir).await?;
    set_up_frontend(&mut cluster, fault, args, &dir)
        .await
        .context(NO_FAULT_INJECTED)?;
    let capabilities = add_frontend_capabilities(capabilities, fault, &cluster)?;

    let name = fault.name();
    let nodes = cluster.nodes().len();
    outln!("{name} on {nodes} nodes, seed {seed}, in {}", dir.display());

    let schedule = build_schedule(fault, args, capabilities, seed);
    let load = build_load(fault, args, seed);

    let mut shutdown = pin!(shutdown);
    let demo_ended = cluster.wait_for_demo_exit();
    let outcome = tokio::select! {
        outcome = run::run(&mut cluster, &schedule, load, shutdown.as_mut()) => outcome,
        () = demo_ended => bail!("the demo was stopped"),
    };
    // The logs matter most if the run has ended with an error.
    if let Err(error) = cluster.save_container_logs() {
        errln!("Could not save the logs of the containers: {error:#}");
    }
    let run = outcome?;

    let is_user_cluster = !cluster.is_temporary();
    let prefix = run.recorder.prefix();
    if is_user_cluster && let Err(error) = cluster.delete_workload_keys(prefix).await {
        errln!("Could not delete the keys of this run, {prefix}…, from the cluster: {error:#}");
    }
    let no_form_reason = cluster.frontend().no_form_reason;
    cluster.shut_down().await?;

    let history = run.recorder.into_history();
    // Only `busy` yields statistics on stability. Quorate's come first, and then etcd's.
    let mut stability = Vec::from_iter(StabilityStats::from_run("Quorate", &run.faults, &history));
    if let Some(etcd) = &args.etcd
        && !run.interrupted
    {
        match measure_etcd(etcd, args, &dir, &schedule, load, shutdown).await {
            Ok(stats) => stability.push(stats),
            Err(error) => errln!("The comparison with etcd failed: {error:#}"),
        }
    }

    outln!("checking {} operations …", history.len());
    let is_upgrade = args.fault == Some(Scenario::Upgrade);
    let has_other_writers = is_user_cluster || run.site.is_some() || is_upgrade;
    let settings = Settings {
        // Skips the read-your-writes check: older releases acknowledge a write before they apply it
        // locally.
        older_release: is_upgrade,
        ..checker_settings(&run.faults, has_other_writers)
    };
    let history_report =
        quorate_checkers::check_with_outside_writes(&history, &settings, &run.outside_writes);
    let mut harness_checks = run.site.as_ref().map(visitors::check).unwrap_or_default();
    harness_checks.extend(run.checks);
    harness_checks.push(check_load_coverage(&run.faults, &history, run.interrupted));
    // Only `lose-cluster` may lose acknowledged writes, and only those of this last period.
    let tolerated_loss = Duration::from_millis(args.lack);
    harness_checks.extend(run.loss.map(|loss| loss.check(&history, tolerated_loss)));
    harness_checks.extend(stability.first().map(check_no_elections));

    let info = RunInfo {
        title: format!("quorate chaos {name}"),
        started,
        seed,
        nodes,
        load_ended_ns: run.load_ended_ns,
        faults: run.faults,
        leader_periods: run.leader_periods,
        stability,
        harness_checks,
        site: run.site,
        no_form_reason,
    };
    let summary = RunSummary::new(info, &history, history_report);

    report::write(&dir, &summary, &settings, &history, &run.outside_writes)?;
    remove_node_data(args, &dir)?;
    summary.print();
    outln!("Report: {}", dir.join("report.html").display());
    Ok(summary.conclusion())
}

/// Chooses the capabilities, and enters the sandbox if they need it.
fn prepare_capabilities(fault: Scenario, args: &Args) -> anyhow::Result<Capabilities> {
    let (capabilities, skip_reasons) = choose_capabilities(fault, args)?;
    if capabilities.partitioning == PartitionSupport::Packets || capabilities.can_inject_disk_faults
    {
        // Dropping packets and injecting disk faults need private network and mount namespaces, so
        // this restarts the program in such namespaces.
        sandbox::enter()?;
    }
    for reason in skip_reasons {
        outln!("skipping some faults: {reason}");
    }
    Ok(capabilities)
}

fn build_schedule(fault: Scenario, args: &Args, capabilities: Capabilities, seed: u64) -> Schedule {
    Schedule {
        scenario: fault,
        capabilities,
        options: FaultOptions {
            shape: args.shape,
            spinning: args.spinning,
            busy_ms: 1_000 * args.seconds.unwrap_or(BUSY_DEFAULT_S),
        },
        length: run_length(fault, args),
        pause: Duration::from_millis(args.pause),
        seed,
        checks_diagnosis: args.diagnosis,
    }
}

fn build_load(fault: Scenario, args: &Args, seed: u64) -> LoadConfig {
    let (default_clients, mix) = match fault {
        Scenario::Busy => (64, RequestMix::Writes),
        // The set workload checks that every added element is kept, but this fault loses writes.
        Scenario::LoseCluster => (12, RequestMix::WithoutSets),
        _ => (12, RequestMix::Everything),
    };

    LoadConfig {
        clients: args.clients.unwrap_or(default_clients),
        ops_per_s: args.rate,
        mix,
        seed,
    }
}

/// Runs the same schedule and load on etcd. The history is only measured, not checked.
async fn measure_etcd(
    etcd: &Path,
    args: &Args,
    dir: &Path,
    schedule: &Schedule,
    load: LoadConfig,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<StabilityStats> {
    outln!("repeating the run with {}", etcd.display());
    let dir = dir.join("etcd");
    create_data_dir(&dir)?;

    let config = ClusterConfig {
        nodes: node_count(args)?,
        dir: dir.clone(),
        capabilities: schedule.capabilities,
        binary: etcd.to_owned(),
        software: Software::Etcd,
        nice: args.nice,
        snapshot_count: None,
        archive: None,
    };
    let mut cluster = Cluster::start(config).await.context("etcd did not start")?;

    let run = run::run(&mut cluster, schedule, load, shutdown).await?;
    cluster.shut_down().await?;
    remove_node_data(args, &dir)?;

    let history = run.recorder.into_history();
    // Without statistics, the fault did not take place. A failed check may say why.
    StabilityStats::from_run("etcd", &run.faults, &history).with_context(|| {
        let violation = run
            .checks
            .into_iter()
            .find_map(|check| match check.verdict {
                Verdict::Violation { explanation } => Some(explanation),
                Verdict::Ok | Verdict::Undecided { .. } => None,
            });
        violation.unwrap_or_else(|| "the machine was not busy".to_owned())
    })
}

/// Removes the nodes' data after a run, unless `--keep-data` is set.
fn remove_node_data(args: &Args, dir: &Path) -> anyhow::Result<()> {
    let data = dir.join("data");
    if args.keep_data {
        return Ok(());
    }
    std::fs::remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))
}

/// Starts or finds the cluster for the faults, and waits until it serves requests.
async fn set_up_cluster(
    args: &Args,
    capabilities: Capabilities,
    dir: &Path,
) -> anyhow::Result<Cluster> {
    if args.compose || args.demo.is_some() {
        set_login(&args.login)?;
    }
    if args.compose {
        return Cluster::attach_to_compose(dir)
            .await
            .context(NO_FAULT_INJECTED);
    }
    if let Some(data) = &args.demo {
        return Cluster::attach_to_demo(data, dir)
            .await
            .context(NO_FAULT_INJECTED);
    }

    if is_on_memory_file_system(dir)? {
        ensure!(
            args.allow_ram,
            "{} is in memory: choose a directory on a disk with --out, or use --allow-ram",
            dir.display()
        );
        outln!("The data is in memory (--allow-ram), so this run does not test disks.");
    }

    let is_upgrade = args.fault == Some(Scenario::Upgrade);
    ensure!(
        !is_upgrade || args.binary.is_some(),
        "an upgrade needs a build to start with: specify it with --binary"
    );

    let archive = match &args.minio {
        Some(minio) if args.fault == Some(Scenario::LoseCluster) => {
            Some(Minio::start(minio, &dir.join("data/minio"), &dir.join("minio.log")).await?)
        }
        _ => None,
    };

    let config = ClusterConfig {
        archive,
        nodes: node_count(args)?,
        dir: dir.to_owned(),
        capabilities,
        binary: args.binary.clone().map_or_else(current_binary, Ok)?,
        software: Software::Quorate,
        nice: args.nice,
        snapshot_count: is_upgrade.then_some(UPGRADE_SNAPSHOT_COUNT),
    };
    Cluster::start(config)
        .await
        .context("the cluster did not start")
}

/// Includes the balancer and the web apps in the run, or records why it has none.
async fn set_up_frontend(
    cluster: &mut Cluster,
    fault: Scenario,
    args: &Args,
    dir: &Path,
) -> anyhow::Result<()> {
    match fault {
        _ if args.nodes_only => cluster.omit_frontend("--nodes-only is set"),
        Scenario::Busy => cluster.omit_frontend("busy measures only the nodes"),
        Scenario::LoseCluster => {
            cluster.omit_frontend("lose-cluster is expected to lose the latest writes")
        }
        // In an upgrade, `--binary` applies only to the nodes.
        Scenario::Upgrade => cluster.include_frontend(Build::Current, dir).await?,
        _ => cluster.include_frontend(Build::Initial, dir).await?,
    }
    Ok(())
}

/// Adds the cluster's balancer and web apps to its capabilities, and checks that they suffice for
/// the fault.
fn add_frontend_capabilities(
    capabilities: Capabilities,
    fault: Scenario,
    cluster: &Cluster,
) -> anyhow::Result<Capabilities> {
    let frontend = cluster.frontend();
    let capabilities = Capabilities {
        has_balancer: frontend.client_url.is_some(),
        web_apps: cluster.web_app_names().len(),
        ..capabilities
    };

    let reason = frontend
        .no_form_reason
        .as_deref()
        .unwrap_or("the cluster has only one web app");
    ensure!(
        capabilities.includes(fault.required_capabilities()),
        "{} is not possible: {reason}",
        fault.name()
    );
    if fault == Scenario::Soak
        && !capabilities.includes(Scenario::KillWebapp.required_capabilities())
    {
        outln!("skipping some faults: {reason}");
    }
    Ok(capabilities)
}

/// The capabilities that the cluster should have: those that the fault needs, or for a soak, all
/// that are possible. Also returns why the others are not possible.
fn choose_capabilities(
    fault: Scenario,
    args: &Args,
) -> anyhow::Result<(Capabilities, Vec<String>)> {
    // Whether there are a balancer and web apps is known only once the cluster runs.
    let required = Capabilities {
        has_balancer: false,
        web_apps: 0,
        ..fault.required_capabilities()
    };

    if args.compose {
        let compose_capabilities = Capabilities {
            partitioning: PartitionSupport::Nodes,
            can_change_members: true,
            ..Capabilities::default()
        };
        ensure!(
            compose_capabilities.includes(required),
            "{} is not supported with --compose",
            fault.name()
        );
        return Ok((compose_capabilities, Vec::new()));
    }

    if args.demo.is_some() {
        let demo_capabilities = Capabilities {
            can_change_members: true,
            ..Capabilities::default()
        };
        ensure!(
            demo_capabilities.includes(required),
            "{} is not supported with --demo",
            fault.name()
        );
        return Ok((demo_capabilities, Vec::new()));
    }

    let (possible, skip_reasons) = sandbox::detect_capabilities();
    if fault == Scenario::Soak {
        return Ok((possible, skip_reasons));
    }

    ensure!(possible.includes(required), "{}", skip_reasons.join("; "));
    // A temporary cluster makes every kind of partition by dropping packets.
    let partitioning = match required.partitioning {
        PartitionSupport::Unsupported => PartitionSupport::Unsupported,
        PartitionSupport::Nodes | PartitionSupport::Packets => PartitionSupport::Packets,
    };
    Ok((
        Capabilities {
            partitioning,
            ..required
        },
        Vec::new(),
    ))
}

fn node_count(args: &Args) -> anyhow::Result<u16> {
    let is_ring = args.shape == Some(PartitionShape::Ring);
    let nodes = args.nodes.unwrap_or(if is_ring { 5 } else { 3 });

    ensure!(
        !is_ring || usize::from(nodes) >= RING_NODES_MIN,
        "a ring needs at least {RING_NODES_MIN} nodes: use --nodes 5"
    );
    ensure!(
        args.fault != Some(Scenario::RestoreDisks) || nodes >= restore::NODES_MIN,
        "restore-disks needs at least {} nodes: use --nodes 3",
        restore::NODES_MIN
    );
    Ok(nodes)
}

/// Creates the directory of the run.
fn create_run_dir(args: &Args, started: jiff::Timestamp) -> anyhow::Result<PathBuf> {
    let dir = args.out.clone().unwrap_or_else(|| {
        let name = format!(
            "{}-{}",
            started.strftime("%Y%m%d-%H%M%S"),
            std::process::id()
        );
        Path::new(RUNS_DIR).join(name)
    });
    create_data_dir(&dir)?;
    dir.canonicalize()
        .with_context(|| format!("cannot find {}", dir.display()))
}

fn create_data_dir(dir: &Path) -> anyhow::Result<()> {
    let data = dir.join("data");
    std::fs::create_dir_all(&data).with_context(|| format!("cannot create {}", data.display()))?;

    let is_empty = std::fs::read_dir(&data)?.next().is_none();
    ensure!(
        is_empty,
        "{} is not empty: choose another --out",
        data.display()
    );
    Ok(())
}

fn run_length(fault: Scenario, args: &Args) -> RunLength {
    match (args.seconds, fault) {
        // An upgrade can happen only once. For `busy`, `--seconds` is the length of its one round.
        (_, Scenario::Upgrade | Scenario::Busy) => RunLength::Rounds(1),
        (Some(seconds), _) => RunLength::Time(Duration::from_secs(seconds)),
        (None, Scenario::Soak) => RunLength::Time(Duration::from_secs(SOAK_DEFAULT_S)),
        (None, _) => RunLength::Rounds(args.rounds),
    }
}

fn checker_settings(faults: &[InjectedFault], has_other_writers: bool) -> Settings {
    let fault_periods = faults.iter().map(|fault| CheckedFault {
        what: fault.description.clone(),
        start_ns: fault.start_ns,
        end_ns: fault.end_ns,
    });

    Settings {
        operations_min: OPERATIONS_PER_FAULT_MIN * faults.len().max(1) as u64,
        faults: fault_periods.collect(),
        strangers: has_other_writers,
        ..Settings::default()
    }
}

/// Checks that the cluster kept its leader, because no node failed.
fn check_no_elections(stats: &StabilityStats) -> Check {
    let elections = stats.elections;
    let elections_started = elections.terms;
    let verdict = match elections_started {
        0 => Verdict::Ok,
        _ => Verdict::Violation {
            explanation: format!(
                "{elections} in {:.0} s, although no node had failed",
                stats.seconds
            ),
        },
    };

    Check {
        checker: "there was no election while the machine was busy".to_owned(),
        checked: 1,
        of: "cluster".to_owned(),
        verdict,
    }
}

/// Checks that the run is meaningful: at least one fault, and enough operations on keys during each
/// fault.
fn check_load_coverage(faults: &[InjectedFault], history: &[Record], interrupted: bool) -> Check {
    let verdict = load_coverage_verdict(faults, history);
    let description = if interrupted {
        "there was enough load during every fault until the run was interrupted"
    } else {
        "there was enough load during every fault"
    };

    Check {
        checker: description.to_owned(),
        checked: faults.len() as u64,
        of: "faults".to_owned(),
        verdict,
    }
}

fn load_coverage_verdict(faults: &[InjectedFault], history: &[Record]) -> Verdict {
    if faults.is_empty() {
        return Verdict::Undecided {
            why: "no fault was injected".to_owned(),
        };
    }

    for fault in faults {
        let span = fault.start_ns..fault.end_ns;
        let operations = history
            .iter()
            .filter(|record| span.contains(&record.start_ns) && is_key_operation(&record.request))
            .count();
        if operations < OPERATIONS_DURING_FAULT_MIN {
            let why = format!(
                "only {operations} operations on keys started during \"{}\"; the minimum is {OPERATIONS_DURING_FAULT_MIN}",
                fault.description
            );
            return Verdict::Undecided { why };
        }
    }
    Verdict::Ok
}
