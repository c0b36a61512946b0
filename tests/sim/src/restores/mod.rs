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
//! | members that a recovery gave up stop for good, and keep their data | `situations::recovery` |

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
use self::{clients::Answers, forks::Forks, ledger::Ledger, machines::Server, setup::Setup};
use crate::{
    net::{Host, Net},
    random::Random,
    run::Outcome,
    settings::Outside,
    trace::Trace,
    verdict::Verdict,
};

/// The time in which a fork must be reported, an intact majority must serve, and each step of the
/// operator must succeed.
const DEADLINE: Duration = Duration::from_secs(15);
/// Pause between two checks of a condition.
const POLL: Duration = Duration::from_millis(100);

/// The error describes a violation.
type Checked<T = ()> = Result<T, String>;

/// Everything in a run. It all happens in one task, so nothing is borrowed across an `await`.
struct World {
    seed: u64,
    setup: Setup,
    trace: Arc<Trace>,
    verdict: Arc<Verdict>,
    net: Arc<Net>,
    files: Box<Path>,
    random: RefCell<Random>,
    /// By host, including those that have not joined yet, and one spare machine for each voter.
    servers: Vec<RefCell<Server>>,
    /// The number of hosts in use.
    size: Cell<usize>,
    ledger: RefCell<Ledger>,
    /// The answers to the latest round of reads.
    answers: RefCell<Answers>,
    forks: RefCell<Forks>,
    /// Increases whenever the cluster may have given up a history. Images of an earlier epoch may
    /// belong to that history.
    epoch: Cell<u64>,
    power_cuts: Cell<u64>,
    counts: RefCell<BTreeMap<String, u64>>,
}

/// Runs a seed. Must be called inside the simulation's runtime.
pub(crate) async fn play(seed: u64, situation: Situation, files: &Path, shown: bool) -> Outcome {
    let world = World::new(seed, situation.for_seed(seed), files, shown);
    world.trace.say(format_args!("{:?}", world.setup));
    let ended = tokio::select! {
        biased;
        ended = Box::pin(world.operate()) => ended,
        ended = Box::pin(world.supervise()) => ended,
        ended = Box::pin(world.watch_intact_members()) => ended,
        ended = Box::pin(world.keep_reading()) => ended,
        ended = Box::pin(world.keep_writing()) => ended,
    };
    if let Err(what) = ended {
        world.verdict.violated(what);
    }
    let outcome = world.outcome();
    // Skip the slow teardown, because the process is about to exit.
    std::mem::forget(world);
    outcome
}

impl World {
    fn new(seed: u64, situation: Situation, files: &Path, shown: bool) -> World {
        let trace = Arc::new(Trace::new(shown));
        let verdict = Verdict::new(trace.clone());
        let mut random = Random::of(seed, "restores");
        let setup = Setup::draw(situation, &mut random);
        let net = Net::new(
            trace.clone(),
            Random::of(seed, "network"),
            setup.cluster.weather.clone(),
        );
        let outside = Outside::new(files.to_owned());
        let server = |host| Server::new(host, &setup, (&net, &trace, &verdict), &outside, seed);
        World {
            seed,
            servers: (0..2 * setup.voters)
                .map(server)
                .map(RefCell::new)
                .collect(),
            size: Cell::new(setup.cluster.nodes),
            files: files.into(),
            random: RefCell::new(random),
            ledger: RefCell::default(),
            answers: RefCell::default(),
            forks: RefCell::default(),
            epoch: Cell::new(0),
            power_cuts: Cell::new(0),
            counts: RefCell::default(),
            setup,
            trace,
            verdict,
            net,
        }
    }

    async fn operate(&self) -> Checked {
        self.count(&format!("situation: {}", self.setup.situation.name()));
        match self.setup.situation {
            Situation::Any | Situation::Disks => Box::pin(self.play_incidents()).await?,
            Situation::Recovery => Box::pin(self.play_recovery()).await?,
            Situation::PracticeRecovery => Box::pin(self.play_practice_recovery()).await?,
            Situation::MovedCluster => Box::pin(self.play_moved_cluster()).await?,
            Situation::EmptyFounder => Box::pin(self.play_empty_founder()).await?,
            Situation::MissedTerms => Box::pin(self.play_missed_terms()).await?,
            Situation::SecondProcess => Box::pin(self.play_second_process()).await?,
        }
        self.check_copies()
    }

    async fn play_incidents(&self) -> Checked {
        let mut foreign = self.foreign_volume().await;
        self.found().await?;
        for _ in 0..self.setup.incidents {
            self.run_normally().await?;
            if !self.incident(foreign.take()).await? {
                self.count("incidents that leave no quorum");
                break;
            }
        }
        Ok(())
    }

    fn outcome(&self) -> Outcome {
        let (trace, notes) = self.trace.hash();
        let ledger = self.ledger.borrow();
        let mut counts = self.counts.borrow().clone();
        counts.insert("snapshots".to_owned(), self.net.snapshots());
        counts.insert(
            "exception: lost writes that were only in a log".to_owned(),
            ledger.excused(),
        );
        Outcome {
            seed: self.seed,
            trace,
            notes,
            simulated_ms: self.trace.now_ns() / 1_000_000,
            operations: ledger.sent(),
            acknowledged: ledger.acknowledged(),
            faults: ledger.faults(),
            power_cuts: self.power_cuts.get(),
            counts,
            violations: self.verdict.all(),
        }
    }

    /// Notes that the run has reached a case.
    fn count(&self, case: &str) {
        self.trace.say(format_args!("counted: {case}"));
        *self.counts.borrow_mut().entry(case.to_owned()).or_default() += 1;
    }

    fn hosts(&self) -> Range<Host> {
        0..self.size.get()
    }

    fn percent(&self, percent: u64) -> bool {
        self.random.borrow_mut().percent(percent)
    }

    fn below(&self, limit: usize) -> usize {
        self.random.borrow_mut().below(limit as u64) as usize
    }

    fn pick<T: Clone>(&self, list: &[T]) -> Option<T> {
        list.get(self.below(list.len().max(1))).cloned()
    }

    async fn pause(&self, range_ms: Range<u64>) {
        let pause_ms = self.random.borrow_mut().among(range_ms);
        sleep(Duration::from_millis(pause_ms)).await;
    }
}
