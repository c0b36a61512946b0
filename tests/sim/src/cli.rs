//! The command line. Runs one seed, or many, each in its own process.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::BufWriter,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::OnceLock,
    time::{Duration, Instant},
};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

use anyhow::Context;
use clap::{Parser, Subcommand};
use rustix::time::{ClockId, clock_gettime};

use crate::{
    check::check,
    entropy,
    plan::Plan,
    process::ChildRun,
    run::{Outcome, Run},
    settings::Outside,
    shrink::shrink,
    trace::SimulatedTime,
};

/// Simulates whole clusters of Quorate
#[derive(Debug, Parser)]
pub struct Args {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Run many seeds and print a summary
    Simulate {
        /// Number of seeds
        #[arg(long, default_value_t = 100)]
        seeds: u64,
        /// First seed
        #[arg(long, default_value_t = 0)]
        from: u64,
        /// Seconds of simulated time with faults, per seed
        #[arg(long, default_value_t = DURATION_S)]
        seconds: u64,
        /// Number of seeds to run at the same time
        #[arg(long, default_value_t = 1)]
        jobs: usize,
        /// Simulate several clusters with an archive, and an operator
        #[arg(long)]
        sites: bool,
        /// Check that a sound majority serves while faults last
        #[arg(long, conflicts_with = "sites")]
        outage: bool,
    },
    /// Run one seed
    Run {
        #[command(flatten)]
        choice: Choice,
        /// Enable a planted mistake, see tests/planted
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
        #[arg(long, conflicts_with_all = ["plan", "busy", "operators", "damage", "outage", "node_flags", "standby_flags", "history"])]
        sites: bool,
    },
    /// Find the fewest faults with which a seed still fails
    Shrink {
        #[command(flatten)]
        choice: Choice,
        /// File to write the remaining plan to
        #[arg(long, default_value = "failing.json")]
        out: PathBuf,
    },
    /// Run all plans in a folder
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
        #[arg(long, default_value_t = DURATION_S)]
        seconds: u64,
    },
    /// Print the plan of a seed
    Plan {
        /// The seed
        seed: u64,
        /// Seconds of simulated time with faults
        #[arg(long, default_value_t = DURATION_S)]
        seconds: u64,
    },
}

/// Selects the plan of a run.
#[derive(Debug, clap::Args)]
struct Choice {
    /// The seed
    seed: u64,
    /// Seconds of simulated time with faults
    #[arg(long, default_value_t = DURATION_S)]
    seconds: u64,
    /// File with a plan to run instead of the seed's
    #[arg(long)]
    plan: Option<PathBuf>,
    /// Simulate a busy machine, on which no leader may be replaced
    #[arg(long, conflicts_with = "plan")]
    busy: bool,
    /// Add clients that import, undo and revert
    #[arg(long, conflicts_with_all = ["plan", "busy"])]
    operators: bool,
    /// Also flip bits in the stores, which the nodes must repair
    #[arg(long, conflicts_with_all = ["plan", "busy", "operators"])]
    damage: bool,
    /// Check that a sound majority serves while faults last
    #[arg(long, conflicts_with_all = ["plan", "busy", "operators", "damage"])]
    outage: bool,
    /// Further flags of every node, such as "--archive s3://bucket/a". The nodes are 10.0.0.1, 10.0.0.2 and so on
    #[arg(
        long,
        conflicts_with = "plan",
        allow_hyphen_values = true,
        value_name = "FLAGS"
    )]
    node_flags: Option<String>,
    /// Add a standby with these flags, such as "--standby-of s3://bucket/a", which must end with the same data
    #[arg(
        long,
        conflicts_with = "plan",
        allow_hyphen_values = true,
        value_name = "FLAGS"
    )]
    standby_flags: Option<String>,
}

impl Choice {
    fn plan(&self) -> anyhow::Result<Plan> {
        let mut plan = match &self.plan {
            Some(path) => return Ok(serde_json::from_slice(&fs::read(path)?)?),
            None if self.outage => Plan::of_outage(self.seed),
            None if self.busy => Plan::busy(self.seed, self.seconds),
            None if self.operators => Plan::of(self.seed, self.seconds).with_operators(),
            None if self.damage => Plan::of(self.seed, self.seconds).with_damage(),
            None => Plan::of(self.seed, self.seconds),
        };
        plan.cluster.flags = self.node_flags.clone().unwrap_or_default();
        plan.cluster.standby_flags.clone_from(&self.standby_flags);
        Ok(plan)
    }
}

/// How to start this program from the repository.
const PROGRAM: &str = "cargo run --release -p quorate-sim --";

/// With this duration, ten thousand seeds simulate a thousand hours.
const DURATION_S: u64 = 360;

/// Limit for the CPU time of a run. A run that takes longer hangs.
const RUN_MAX: Duration = Duration::from_secs(600);

/// The message of the first panic, in a task or in the run itself.
static PANIC: OnceLock<String> = OnceLock::new();

impl Args {
    /// Executes the command. The exit code is a failure if a run fails.
    ///
    /// # Errors
    /// If a run cannot be started.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        match self.what {
            What::Simulate {
                seeds,
                from,
                seconds,
                jobs,
                sites,
                outage,
            } => {
                let kind = match (sites, outage) {
                    (true, _) => "--sites".to_owned(),
                    (_, true) => "--outage".to_owned(),
                    _ => format!("--seconds={seconds}"),
                };
                simulate(from, seeds, &kind, jobs)
            }
            What::Run {
                choice,
                plant,
                verbose,
                log,
                history,
                json,
                sites,
            } => {
                if let Some(name) = plant {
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
                let outcome = match sites {
                    true => in_simulation(choice.seed, async |files| {
                        Box::pin(crate::sites::play(choice.seed, files, verbose)).await
                    })?,
                    false => one(choice.plan()?, verbose, history.as_deref())?,
                };
                report(&outcome, json)
            }
            What::Shrink { choice, out } => {
                let plan = shrink(choice.plan()?, &out)?;
                let (seed, faults, out) = (plan.seed, plan.faults.len(), out.display());
                println!("{faults} faults remain; repeat with: {PROGRAM} run {seed} --verbose --plan {out}");
                Ok(ExitCode::SUCCESS)
            }
            What::Replay { folder } => replay(&folder),
            What::Planted {
                names,
                from,
                seeds,
                seconds,
            } => crate::planted::find(&names, from, seeds, seconds),
            What::Plan { seed, seconds } => {
                println!("{}", serde_json::to_string_pretty(&Plan::of(seed, seconds))?);
                Ok(ExitCode::SUCCESS)
            }
        }
    }
}

/// Runs `play` in simulated time, with a temporary folder. Can only be called once per process.
fn in_simulation(seed: u64, play: impl AsyncFnOnce(&Path) -> Outcome) -> anyhow::Result<Outcome> {
    // Before the seed, which would give runs at the same time the same name.
    let files = tempfile::tempdir()?;
    entropy::seed(seed);
    let default = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        // Only the first one is reported, because it can cause others.
        let _ = PANIC.set(info.to_string());
        default(info);
    }));
    std::thread::spawn(|| {
        // On a busy machine, much more time may pass.
        while Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).is_ok_and(|used| used < RUN_MAX) {
            std::thread::sleep(Duration::from_secs(1));
        }
        eprintln!("the run hangs: tasks keep running, but simulated time does not advance");
        std::process::exit(3);
    });
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()?;
    let mut outcome =
        catch_unwind(AssertUnwindSafe(|| runtime.block_on(play(files.path())))).unwrap_or_default();
    if let Some(panic) = PANIC.get() {
        outcome.violations.insert(0, panic.replace('\n', " "));
    }
    // Dropping the runtime would take longer than ending the process.
    std::mem::forget(runtime);
    Ok(outcome)
}

/// Runs a plan in this process.
fn one(plan: Plan, verbose: bool, history_path: Option<&Path>) -> anyhow::Result<Outcome> {
    let has_strangers = plan.has_strangers();
    let mut history = Vec::new();
    let mut outcome = in_simulation(plan.seed, async |files| {
        let outside = Outside::new(files.to_owned());
        let (outcome, records) = Box::pin(Run::new(plan, &outside, verbose).play()).await;
        history = records;
        outcome
    })?;
    if !history.is_empty() {
        check(&mut outcome, &history, has_strangers);
    }
    if let Some(path) = history_path {
        let mut file = BufWriter::new(File::create(path)?);
        for record in &history {
            quorate_checkers::history::write(&mut file, record)?;
        }
    }
    Ok(outcome)
}

fn report(outcome: &Outcome, json: bool) -> anyhow::Result<ExitCode> {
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
fn replay(folder: &Path) -> anyhow::Result<ExitCode> {
    let mut plans: Vec<PathBuf> = fs::read_dir(folder)
        .with_context(|| format!("cannot read {}", folder.display()))?
        .map(|entry| Ok(entry?.path()))
        .collect::<std::io::Result<_>>()?;
    plans.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
    plans.sort();
    let mut failed = 0;
    for path in &plans {
        if let Some(first) = ChildRun::of_plan(path)?.outcome()?.violations.first() {
            failed += 1;
            println!("{}: {first}", path.display());
        }
    }
    println!("{} plans, {failed} failed", plans.len());
    Ok(if failed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// The combined results of many runs.
#[derive(Default)]
struct Sum {
    runs: u64,
    failed: Vec<u64>,
    simulated_ms: u64,
    operations: u64,
    acknowledged: u64,
    faults: u64,
    power_cuts: u64,
}

/// `kind` is a flag of `run`.
fn simulate(from: u64, seeds: u64, kind: &str, jobs: usize) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let mut sum = Sum::default();
    let mut under_way = VecDeque::new();
    let mut next = from..from + seeds;
    loop {
        while under_way.len() < jobs.max(1)
            && let Some(seed) = next.next()
        {
            under_way.push_back((seed, ChildRun::of_kind(seed, kind)?));
        }
        let Some((seed, process)) = under_way.pop_front() else {
            break;
        };
        sum.add(seed, kind, &process.outcome()?);
        if sum.runs.is_multiple_of(1000) {
            println!("{}", sum.line(began.elapsed()));
        }
    }
    println!("{}", sum.line(began.elapsed()));
    Ok(if sum.failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

impl Sum {
    fn add(&mut self, seed: u64, kind: &str, outcome: &Outcome) {
        self.runs += 1;
        self.simulated_ms += outcome.simulated_ms;
        self.operations += outcome.operations;
        self.acknowledged += outcome.acknowledged;
        self.faults += outcome.faults;
        self.power_cuts += outcome.power_cuts;
        if let Some(first) = outcome.violations.first() {
            println!("seed {seed}: {first}\n  repeat with: {PROGRAM} run {seed} {kind} --verbose");
            self.failed.push(seed);
        }
    }

    fn line(&self, took: Duration) -> String {
        let hours = self.simulated_ms as f64 / 3_600_000.0;
        format!(
            "{} seeds, {} failed; {:.1} hours simulated in {:.0} s ({:.0} times real time); {} operations, {} acknowledged; {} faults, \
             {} power cuts",
            self.runs,
            self.failed.len(),
            hours,
            took.as_secs_f64(),
            hours * 3600.0 / took.as_secs_f64(),
            self.operations,
            self.acknowledged,
            self.faults,
            self.power_cuts,
        )
    }
}
