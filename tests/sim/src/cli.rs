//! The command line. Runs one seed, or many, each in its own process.
//!
//! A seed generates a plan: the cluster, the workload and the faults of a run. A planted mistake is
//! a deliberate bug that the simulation should find.

use std::{
    fs::{self, File},
    io::BufWriter,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::OnceLock,
    time::Duration,
};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

use anyhow::Context;
use clap::{Parser, Subcommand};
use rustix::time::{ClockId, clock_gettime};

use crate::{
    check::check_history,
    entropy,
    mode::{DEFAULT_DURATION_S, PlanMode},
    plan::Plan,
    process::{ChildRun, PROGRAM},
    restores::Situation,
    run::{Outcome, Run},
    settings::ExternalStorage,
    shrink::shrink,
    simulate::SimulateArgs,
    trace::SimulatedTime,
};

/// Simulates whole clusters of Quorate
#[derive(Debug, Parser)]
pub struct Args {
    #[command(subcommand)]
    command: SimCommand,
}

#[derive(Debug, Subcommand)]
enum SimCommand {
    /// Run many seeds and print a summary
    Simulate(SimulateArgs),
    /// Run one seed
    Run {
        #[command(flatten)]
        selection: PlanSelection,
        /// Enable a planted mistake, see tests/support/planted
        #[arg(long)]
        plant: Option<String>,
        /// Print what happens
        #[arg(long, short)]
        verbose: bool,
        /// Print the nodes' logs that match this filter, such as `debug` or `kv_node=debug`
        #[arg(long)]
        log: Option<String>,
        /// File to write the history to
        #[arg(long)]
        history: Option<PathBuf>,
        /// Print the outcome as a line of JSON
        #[arg(long)]
        json: bool,
        /// Simulate several clusters with an archive, and an operator
        #[arg(long, conflicts_with_all = ["plan", "kind", "node_flags", "standby_flags", "history"])]
        sites: bool,
        /// Simulate lost, restored and copied disks, and recoveries
        #[arg(long, conflicts_with_all = ["plan", "kind", "node_flags", "standby_flags", "history", "sites"])]
        #[arg(value_name = "SITUATION", num_args = 0..=1, require_equals = true, default_missing_value = "any")]
        restores: Option<Situation>,
    },
    /// Find the fewest faults with which a seed still fails
    Shrink {
        #[command(flatten)]
        selection: PlanSelection,
        /// File to write the remaining plan to
        #[arg(long, default_value = "failing.json")]
        out: PathBuf,
    },
    /// Run all plans in a folder, but not those in its subfolders
    Replay {
        /// The folder
        folder: PathBuf,
    },
    /// Measure how many seeds it takes to find each planted mistake
    Planted {
        /// Names of the mistakes; all by default
        names: Vec<String>,
        /// The first seed
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// Maximum number of seeds per mistake
        #[arg(long, default_value_t = 200)]
        seeds: u64,
        /// Seconds of simulated time with faults
        #[arg(long, default_value_t = DEFAULT_DURATION_S)]
        seconds: u64,
    },
    /// Print the plan of a seed
    Plan {
        /// The seed
        seed: u64,
        #[command(flatten)]
        mode: PlanMode,
    },
}

/// Selects the plan of a run.
#[derive(Debug, clap::Args)]
struct PlanSelection {
    /// The seed
    seed: u64,
    #[command(flatten)]
    mode: PlanMode,
    /// File with a plan to run instead of the seed's
    #[arg(long, conflicts_with = "kind")]
    plan: Option<PathBuf>,
    /// Further flags of every node, such as "--archive s3://bucket/a". The nodes are 10.0.0.1,
    /// 10.0.0.2 and so on
    #[arg(
        long,
        conflicts_with = "plan",
        allow_hyphen_values = true,
        value_name = "FLAGS"
    )]
    node_flags: Option<String>,
    /// Add a standby with these flags, such as "--standby-of s3://bucket/a", which must end with
    /// the same data
    #[arg(
        long,
        conflicts_with = "plan",
        allow_hyphen_values = true,
        value_name = "FLAGS"
    )]
    standby_flags: Option<String>,
}

impl PlanSelection {
    fn plan(&self) -> anyhow::Result<Plan> {
        if let Some(path) = &self.plan {
            return Ok(serde_json::from_slice(&fs::read(path)?)?);
        }

        let mut plan = self.mode.plan(self.seed);
        plan.cluster.flags = self.node_flags.clone().unwrap_or_default();
        plan.cluster.standby_flags.clone_from(&self.standby_flags);
        Ok(plan)
    }
}

/// A run that uses more CPU time than this is considered to hang.
const CPU_TIME_MAX: Duration = Duration::from_secs(600);
const HANG_EXIT_CODE: i32 = 3;

/// The message of the first panic, in a task or in the run itself.
static FIRST_PANIC: OnceLock<String> = OnceLock::new();

impl Args {
    /// Executes the command. The exit code is a failure if a run fails.
    ///
    /// # Errors
    /// If a run cannot be started.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self.command {
            SimCommand::Simulate(simulate) => simulate.run(),
            SimCommand::Run {
                selection,
                plant: mistake_name,
                verbose,
                log,
                history,
                json,
                sites: is_multi_site,
                restores: restore_situation,
            } => {
                if let Some(name) = mistake_name {
                    crate::planted::plant(&name)?;
                }
                if let Some(filter) = log {
                    tracing_subscriber::fmt()
                        .with_max_level(LevelFilter::TRACE)
                        .with_writer(std::io::stderr)
                        .with_timer(SimulatedTime::default())
                        .finish()
                        .with(filter.parse::<Targets>()?)
                        .init();
                }

                let seed = selection.seed;
                let outcome = if is_multi_site {
                    run_in_simulation(seed, async |temp_dir| {
                        Box::pin(crate::sites::run(seed, temp_dir, verbose)).await
                    })?
                } else if let Some(situation) = restore_situation {
                    run_in_simulation(seed, async |temp_dir| {
                        Box::pin(crate::restores::run(seed, situation, temp_dir, verbose)).await
                    })?
                } else {
                    run_plan(selection.plan()?, verbose, history.as_deref())?
                };
                print_outcome(&outcome, json)
            }
            SimCommand::Shrink { selection, out } => {
                let plan = shrink(selection.plan()?, &out)?;
                let seed = plan.seed;
                let faults = plan.faults.len();
                let out = out.display();
                println!(
                    "{faults} faults remain; repeat with: {PROGRAM} run {seed} --verbose --plan {out}"
                );
                Ok(ExitCode::SUCCESS)
            }
            SimCommand::Replay { folder } => replay(&folder),
            SimCommand::Planted {
                names,
                from,
                seeds,
                seconds,
            } => crate::planted::measure_detection(&names, from, seeds, seconds),
            SimCommand::Plan { seed, mode } => {
                print!("{}", mode.plan(seed).to_json()?);
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}

/// Runs `scenario` in simulated time, with a temporary folder. Can only be called once per process.
pub(crate) fn run_in_simulation(
    seed: u64,
    scenario: impl AsyncFnOnce(&Path) -> Outcome,
) -> anyhow::Result<Outcome> {
    // The folder is created before the seed is set. Otherwise, concurrent runs of one seed would
    // draw the same name for it.
    let temp_dir = tempfile::tempdir()?;
    entropy::set_seed(seed);

    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        // Only the first one is reported, because it can cause others.
        let _ = FIRST_PANIC.set(info.to_string());
        default_hook(info);
    }));
    std::thread::spawn(exit_at_cpu_time_limit);

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()?;
    let mut outcome = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(scenario(temp_dir.path()))
    }))
    .unwrap_or_default();
    if let Some(panic) = FIRST_PANIC.get() {
        outcome.violations.insert(0, panic.replace('\n', " "));
    }

    // Dropping the runtime would take longer than ending the process.
    std::mem::forget(runtime);
    Ok(outcome)
}

/// Ends the process once it has used [`CPU_TIME_MAX`].
fn exit_at_cpu_time_limit() {
    // The limit is on CPU time, because a run can take much more real time on a busy machine.
    while Duration::try_from(clock_gettime(ClockId::ProcessCPUTime))
        .is_ok_and(|used| used < CPU_TIME_MAX)
    {
        std::thread::sleep(Duration::from_secs(1));
    }

    eprintln!("the run hangs: tasks keep running, but simulated time does not advance");
    std::process::exit(HANG_EXIT_CODE);
}

/// Runs a plan in this process.
fn run_plan(plan: Plan, verbose: bool, history_path: Option<&Path>) -> anyhow::Result<Outcome> {
    // Some plans have clients whose writes are missing from the history.
    let has_unrecorded_writes = plan.has_unrecorded_writes();
    let mut history = Vec::new();
    let mut outcome = run_in_simulation(plan.seed, async |temp_dir| {
        let storage = ExternalStorage::new(temp_dir.to_owned());
        let (outcome, records) = Box::pin(Run::new(plan, &storage, verbose).execute()).await;
        history = records;
        outcome
    })?;

    // A run that has panicked returns no history, and already has a violation.
    if !history.is_empty() {
        check_history(&mut outcome, &history, has_unrecorded_writes);
    }

    if let Some(path) = history_path {
        let mut file = BufWriter::new(File::create(path)?);
        for record in &history {
            quorate_checkers::history::write(&mut file, record)?;
        }
    }
    Ok(outcome)
}

fn print_outcome(outcome: &Outcome, json: bool) -> anyhow::Result<ExitCode> {
    if json {
        println!("{}", serde_json::to_string(outcome)?);
    } else {
        println!("{outcome:#?}");
    }

    Ok(if outcome.violations.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Runs all plans in a folder, each of which failed in the past.
fn replay(dir: &Path) -> anyhow::Result<ExitCode> {
    let mut plans: Vec<PathBuf> = fs::read_dir(dir)
        .with_context(|| format!("cannot read {}", dir.display()))?
        .map(|entry| Ok(entry?.path()))
        .collect::<std::io::Result<_>>()?;
    plans.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "json")
    });
    plans.sort();

    let mut failed = 0;
    for path in &plans {
        if let Some(violation) = ChildRun::spawn_plan(path)?
            .wait_for_outcome()?
            .violations
            .first()
        {
            failed += 1;
            println!("{}: {violation}", path.display());
        }
    }

    println!("{} plans, {failed} failed", plans.len());
    Ok(if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
