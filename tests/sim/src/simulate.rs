//! Runs many seeds, each in its own process, and summarizes their outcomes.
//!
//! A *plan* describes the run that a seed generates, and can be saved as JSON. A *planted mistake*
//! is a deliberate bug, enabled to show that the simulation detects it.

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    process::ExitCode,
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Context;

use crate::{
    mode::PlanMode,
    process::{ChildRun, PROGRAM, TIMEOUT},
    restores::Situation,
    run::Outcome,
};

/// Number of seeds if neither `--seeds` nor `--budget` is given.
const DEFAULT_SEED_COUNT: u64 = 100;
/// Real time between two lines that report progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// The arguments of `simulate`.
#[derive(Debug, clap::Args)]
pub(crate) struct SimulateArgs {
    /// Number of seeds [default: 100, or unlimited with --budget]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// First seed
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Start no further seed after this much real time. The first seed always runs
    #[arg(long, value_name = "SECONDS")]
    budget: Option<u64>,
    /// Kill a seed that has run for this much real time, and count it as failed
    #[arg(long, value_name = "SECONDS", default_value_t = TIMEOUT.as_secs())]
    timeout: u64,
    /// Number of seeds to run at the same time
    #[arg(long, default_value_t = 1)]
    jobs: usize,
    // The flags that choose the kind of plan, such as `--busy`. They form the group `kind`.
    #[command(flatten)]
    mode: PlanMode,
    /// Simulate several clusters with an archive, and an operator
    #[arg(long, conflicts_with = "kind")]
    sites: bool,
    /// Simulate lost, restored and copied disks, and recoveries
    #[arg(long, conflicts_with_all = ["kind", "sites"])]
    #[arg(value_name = "SITUATION", num_args = 0..=1, require_equals = true, default_missing_value = "any")]
    restores: Option<Situation>,
    /// Enable a planted mistake in each run, see tests/support/planted
    #[arg(long, value_name = "NAME")]
    plant: Option<String>,
    /// Folder to write the plan of each failing seed to, as MODE-SEED.json. Seeds of --sites and
    /// --restores have no plan
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

/// A seed with its outcome, or with the reason why its process could not be started.
type SeedResult = (u64, anyhow::Result<Outcome>);

impl SimulateArgs {
    /// Runs the seeds. The exit code is a failure if one of them fails.
    ///
    /// # Errors
    /// If the mistake is unknown, a run cannot be started, or a plan cannot be written.
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        if let Some(name) = &self.plant {
            // With a misspelled name every run would fail, as if it had found the mistake.
            crate::planted::find_mistake(name)?;
        }
        if let Some(dir) = &self.keep {
            fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }

        let started_at = Instant::now();
        let started_count = &AtomicU64::new(0);
        let mut summary = Summary::default();
        let collection_result = thread::scope(|scope| {
            let (sender, results) = mpsc::channel();
            for _ in 0..self.jobs.max(1) {
                let sender = sender.clone();
                scope.spawn(move || self.run_worker(started_count, started_at, &sender));
            }
            drop(sender);
            self.collect_results(results, started_at, &mut summary)
        });

        for (case, count) in &summary.case_counts {
            println!("{case}: {count}");
        }
        println!("{}", summary.format_line(started_at.elapsed()));

        collection_result?;
        Ok(if summary.failed_runs == 0 {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        })
    }

    /// Runs one seed after another, until none is left or the receiver has been dropped.
    fn run_worker(
        &self,
        started_count: &AtomicU64,
        started_at: Instant,
        results: &Sender<SeedResult>,
    ) {
        let flags = self.run_flags();
        let timeout = Duration::from_secs(self.timeout);
        while let Some(seed) = self.next_seed(started_count, started_at) {
            let outcome =
                ChildRun::spawn_seed(seed, &flags).and_then(|run| run.wait_with_timeout(timeout));
            if results.send((seed, outcome)).is_err() {
                return;
            }
        }
    }

    /// Claims the next consecutive seed, unless `--seeds` or `--budget` has been reached.
    fn next_seed(&self, started_count: &AtomicU64, started_at: Instant) -> Option<u64> {
        let seeds_default = if self.budget.is_some() {
            u64::MAX
        } else {
            DEFAULT_SEED_COUNT
        };
        let seeds = self.seeds.unwrap_or(seeds_default);
        let is_budget_spent = self
            .budget
            .is_some_and(|budget| started_at.elapsed().as_secs() >= budget);
        // The first seed runs even if the budget is spent.
        let limit = if is_budget_spent { 1 } else { seeds };

        // The count before the increment is the offset from the first seed.
        let offset = started_count.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| {
            (count < limit).then(|| count + 1)
        });
        self.from.checked_add(offset.ok()?)
    }

    /// Adds outcomes to the summary until all workers have ended, and reports failures and
    /// progress.
    fn collect_results(
        &self,
        results: Receiver<SeedResult>,
        started_at: Instant,
        summary: &mut Summary,
    ) -> anyhow::Result<()> {
        let mut reported_at = started_at;
        loop {
            match results.recv_timeout(PROGRESS_INTERVAL.saturating_sub(reported_at.elapsed())) {
                Ok((seed, outcome)) => {
                    let outcome = outcome?;
                    summary.add(&outcome);
                    if let Some(violation) = outcome.violations.first() {
                        self.report_failure(seed, violation)?;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    println!("progress: {}", summary.format_line(started_at.elapsed()));
                    reported_at = Instant::now();
                }
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
        }
    }

    /// Prints how to repeat a failed seed. With `--keep`, also saves its plan, if it has one.
    fn report_failure(&self, seed: u64, violation: &str) -> anyhow::Result<()> {
        let flags = self.run_flags().join(" ");
        println!("seed {seed}: {violation}\n  repeat with: {PROGRAM} run {seed} {flags} --verbose");

        if let Some(dir) = &self.keep
            && !self.sites
            && self.restores.is_none()
        {
            let path = dir.join(format!("{}-{seed}.json", self.mode.name()));
            let plan = self.mode.plan(seed).to_json()?;
            fs::write(&path, plan).with_context(|| format!("cannot write {}", path.display()))?;
            println!("  plan: {}", path.display());
        }
        Ok(())
    }

    /// The flags of the `run` subcommand, which each child process executes.
    fn run_flags(&self) -> Vec<String> {
        let mut flags = if self.sites {
            vec!["--sites".to_owned()]
        } else if let Some(situation) = self.restores {
            vec![format!("--restores={}", situation.name())]
        } else {
            self.mode.flags()
        };
        flags.extend(self.plant.iter().map(|name| format!("--plant={name}")));
        flags
    }
}

/// The combined results of many runs.
#[derive(Default)]
struct Summary {
    runs: u64,
    failed_runs: u64,
    simulated_ms: u64,
    operations: u64,
    acknowledged_operations: u64,
    faults: u64,
    power_cuts: u64,
    /// How often the runs have reached certain cases, such as a rejection by a quota, by name.
    case_counts: BTreeMap<String, u64>,
}

impl Summary {
    fn add(&mut self, outcome: &Outcome) {
        self.runs += 1;
        if !outcome.violations.is_empty() {
            self.failed_runs += 1;
        }
        self.simulated_ms += outcome.simulated_ms;
        self.operations += outcome.operations;
        self.acknowledged_operations += outcome.acknowledged;
        self.faults += outcome.faults;
        self.power_cuts += outcome.power_cuts;
        for (case, count) in &outcome.counts {
            *self.case_counts.entry(case.clone()).or_default() += count;
        }
    }

    /// Scripts read the beginning of this line: "N seeds, M failed".
    fn format_line(&self, elapsed: Duration) -> String {
        let hours = self.simulated_ms as f64 / 3_600_000.0;
        format!(
            "{} seeds, {} failed; {:.1} hours simulated in {:.0} s ({:.0} times real time); {} operations, {} acknowledged; {} faults, \
             {} power cuts",
            self.runs,
            self.failed_runs,
            hours,
            elapsed.as_secs_f64(),
            hours * 3600.0 / elapsed.as_secs_f64(),
            self.operations,
            self.acknowledged_operations,
            self.faults,
            self.power_cuts,
        )
    }
}
