//! One cluster whose members lose their disks, or get earlier images of them, and start in any
//! order.
//!
//! A run alternates between normal operation, in which images are taken, and an `incident`. An
//! `operator` then replaces the members that do not serve. The run ends early if no quorum is left.
//!
//! About half of the seeds play one of the `situations` instead, in which a second cluster or a
//! false fork could arise.
//!
//! | check | module |
//! | --- | --- |
//! | members that answer linearizable reads at the same time agree | `clients` |
//! | no node destroys the last copy of an acknowledged write | `ledger` |
//! | nothing is lost if a member with all acknowledged writes is reachable when the others start | `incident`, `ledger` |
//! | the status reports a fork, and its commands lead to a healthy cluster | `forks`, `operator` |
//! | an outvoted side does not serve when it loses contact with the other side | `forks` |
//! | an intact majority serves, and is never called forked | `majority` |
//! | members that `quorate recover` has replaced stop permanently, and keep their data | `situations::recovery` |
//!
//! The losing side of a fork is outvoted. A founder is an initial member of the cluster, and a
//! foreign volume holds the data of another cluster.

mod clients;
mod contents;
mod forks;
mod incident;
mod ledger;
mod machines;
mod majority;
mod operator;
mod setup;
mod situations;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    ops::Range,
    path::Path,
    sync::Arc,
    time::Duration,
};

use tokio::time::sleep;

pub(crate) use self::setup::Situation;
use self::{
    clients::ReadResponses, forks::ForkTracker, ledger::Ledger, machines::Server, setup::Setup,
};
use crate::{
    net::{Host, Net},
    random::Random,
    run::Outcome,
    settings::ExternalStorage,
    trace::Trace,
    verdict::Verdict,
};

/// The time in which a fork must be reported, an intact majority must serve, and each step of the
/// operator must succeed.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The error describes a violation.
type CheckResult<T = ()> = Result<T, String>;

/// Everything in a run. It all happens in one task, so nothing is borrowed across an `await`.
struct World {
    seed: u64,
    setup: Setup,
    trace: Arc<Trace>,
    /// Collects the violations.
    verdict: Arc<Verdict>,
    net: Arc<Net>,
    temp_dir: Box<Path>,
    random: RefCell<Random>,
    /// The machines, indexed by host. They include those that have not joined yet, and one spare
    /// machine for each voter.
    servers: Vec<RefCell<Server>>,
    /// The number of hosts in use.
    host_count: Cell<usize>,
    /// Tracks which acknowledged writes must still exist.
    ledger: RefCell<Ledger>,
    /// The answers to the latest round of reads.
    read_responses: RefCell<ReadResponses>,
    forks: RefCell<ForkTracker>,
    /// Increases whenever the cluster may have given up a history. Images of an earlier epoch may
    /// belong to that history.
    epoch: Cell<u64>,
    power_cut_count: Cell<u64>,
    /// How often the run has reached each case that `record_coverage` names.
    coverage_counts: RefCell<BTreeMap<String, u64>>,
}

/// Runs a seed. Must be called inside the simulation's runtime.
pub(crate) async fn run(
    seed: u64,
    situation: Situation,
    temp_dir: &Path,
    is_verbose: bool,
) -> Outcome {
    // `for_seed` replaces `Situation::Any` with one that the seed chooses.
    let world = World::new(seed, situation.for_seed(seed), temp_dir, is_verbose);
    world.trace.log(format_args!("{:?}", world.setup));

    let result = tokio::select! {
        biased;
        result = Box::pin(world.run_situation()) => result,
        result = Box::pin(world.restart_exited_nodes()) => result,
        result = Box::pin(world.watch_intact_members()) => result,
        result = Box::pin(world.keep_reading()) => result,
        result = Box::pin(world.keep_writing()) => result,
    };
    if let Err(violation) = result {
        world.verdict.add_violation(violation);
    }

    let outcome = world.outcome();
    // Skip the slow teardown, because the process is about to exit.
    std::mem::forget(world);
    outcome
}

impl World {
    fn new(seed: u64, situation: Situation, temp_dir: &Path, is_verbose: bool) -> World {
        let trace = Arc::new(Trace::new(is_verbose));
        let verdict = Verdict::new(trace.clone());
        let mut random = Random::for_purpose(seed, "restores");
        let setup = Setup::draw(situation, &mut random);
        let net = Net::new(
            trace.clone(),
            Random::for_purpose(seed, "network"),
            // The delay and packet loss of the network.
            setup.cluster.weather.clone(),
        );
        let storage = ExternalStorage::new(temp_dir.to_owned());

        World {
            seed,
            servers: (0..2 * setup.voters)
                .map(|host| Server::new(host, &setup, &net, &trace, &verdict, &storage, seed))
                .map(RefCell::new)
                .collect(),
            host_count: Cell::new(setup.cluster.nodes),
            temp_dir: temp_dir.into(),
            random: RefCell::new(random),
            ledger: RefCell::default(),
            read_responses: RefCell::default(),
            forks: RefCell::default(),
            epoch: Cell::new(0),
            power_cut_count: Cell::new(0),
            coverage_counts: RefCell::default(),
            setup,
            trace,
            verdict,
            net,
        }
    }

    async fn run_situation(&self) -> CheckResult {
        self.record_coverage(&format!("situation: {}", self.setup.situation.name()));
        match self.setup.situation {
            Situation::Any | Situation::Disks => Box::pin(self.run_incidents()).await?,
            Situation::Recovery => Box::pin(self.run_recovery()).await?,
            Situation::PracticeRecovery => Box::pin(self.run_practice_recovery()).await?,
            Situation::MovedCluster => Box::pin(self.run_moved_cluster()).await?,
            Situation::EmptyFounder => Box::pin(self.run_empty_founder()).await?,
            Situation::MissedTerms => Box::pin(self.run_missed_terms()).await?,
            Situation::SecondProcess => Box::pin(self.run_second_process()).await?,
        }
        self.check_no_last_copy_destroyed()
    }

    async fn run_incidents(&self) -> CheckResult {
        let mut foreign = self.create_foreign_volume().await;
        self.bootstrap().await?;

        for _ in 0..self.setup.incidents {
            self.run_normal_operation().await?;
            // Only the first incident gets the foreign volume.
            let has_quorum = self.run_incident(foreign.take()).await?;
            if !has_quorum {
                self.record_coverage("incidents that leave no quorum");
                break;
            }
        }
        Ok(())
    }

    fn outcome(&self) -> Outcome {
        let (trace_hash, event_count) = self.trace.hash_and_event_count();
        let ledger = self.ledger.borrow();
        let mut counts = self.coverage_counts.borrow().clone();
        counts.insert("snapshots".to_owned(), self.net.snapshot_count());
        counts.insert(
            "exception: lost writes that were only in a log".to_owned(),
            ledger.tolerated_loss_count(),
        );

        Outcome {
            seed: self.seed,
            trace: trace_hash,
            notes: event_count,
            simulated_ms: self.trace.now_ns() / 1_000_000,
            operations: ledger.sent_count(),
            acknowledged: ledger.acknowledged_count(),
            faults: ledger.fault_count(),
            power_cuts: self.power_cut_count.get(),
            counts,
            violations: self.verdict.violations(),
        }
    }

    /// Counts that the run has reached a named case, to show which cases the seeds cover.
    fn record_coverage(&self, case: &str) {
        self.trace.log(format_args!("counted: {case}"));
        *self
            .coverage_counts
            .borrow_mut()
            .entry(case.to_owned())
            .or_default() += 1;
    }

    fn hosts(&self) -> Range<Host> {
        0..self.host_count.get()
    }

    fn chance_percent(&self, percent: u64) -> bool {
        self.random.borrow_mut().chance_percent(percent)
    }

    fn random_below(&self, limit: usize) -> usize {
        self.random.borrow_mut().below(limit as u64) as usize
    }

    /// A random element, or `None` if the list is empty.
    fn pick_random<T: Clone>(&self, list: &[T]) -> Option<T> {
        list.get(self.random_below(list.len().max(1))).cloned()
    }

    async fn sleep_random_ms(&self, range_ms: Range<u64>) {
        let pause_ms = self.random.borrow_mut().in_range(range_ms);
        sleep(Duration::from_millis(pause_ms)).await;
    }
}
