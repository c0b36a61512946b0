//! The full disk sweep: runs all cases, and prints a line for each and a summary.
//!
//! A case either corrupts a file, or injects a fault at a `FaultPoint`: the nth operation of one
//! kind on one kind of file, during a `Phase` of the node's activity such as its start.
//! `sweep_env_var("X")` reads the variable `QUORATE_SWEEP_X`.

use std::cell::RefCell;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_harness::{Fault, FaultPoint};
use regex::Regex;

use super::damage::{self, CorruptionCase, NodeState};
use super::phase::Phase;
use super::prepared::SweepFixture;
use super::summary::Summary;
use super::{CaseResult, Outcome, operations, seeded_random, sweep_env_var};

enum CaseKind {
    Operation(Phase, FaultPoint),
    Damage(CorruptionCase),
}

struct Case {
    cluster_size: usize,
    /// Such as `3/Start`: a row of the summary.
    group: String,
    kind: CaseKind,
}

impl Case {
    fn name(&self) -> String {
        match &self.kind {
            CaseKind::Operation(_, point) => format!("{} {point}", self.group),
            CaseKind::Damage(damage) => format!("{} {damage}", self.group),
        }
    }

    /// Orders the cases so that a sweep that is cut short has covered as many kinds of operations
    /// as possible. Repetitions of an operation come later, and those of reads much later.
    fn sort_key(&self) -> (usize, usize) {
        // Kills apply only to operations that change files.
        let changes_files = |point: &FaultPoint| Fault::Kill.applies_to(&point.operation);
        let rank = match &self.kind {
            CaseKind::Operation(_, point) if changes_files(point) => point.nth,
            CaseKind::Operation(_, point) => point.nth.pow(3),
            CaseKind::Damage(_) => 1,
        };
        (rank, seeded_random(self.name()))
    }

    async fn run(&self, fixture: &mut SweepFixture) -> CaseResult<Outcome> {
        match &self.kind {
            CaseKind::Operation(phase, point) => {
                // The second fault hits the next start, which has about this many operations.
                // Only I/O errors also apply to reads.
                let startup_operation_count = if point.fault == Fault::Io { 200 } else { 30 };
                let (any_operation, any_file) = ("*", "*");
                let second_fault = FaultPoint::new(
                    point.fault,
                    any_operation,
                    any_file,
                    1 + seeded_random(self.name()) % startup_operation_count,
                );
                // `None` selects the default waits, which are short because a fault may never
                // occur.
                let grace_period = None;
                Box::pin(operations::run(
                    fixture,
                    *phase,
                    point,
                    &second_fault,
                    grace_period,
                ))
                .await
            }
            CaseKind::Damage(damage) => Box::pin(damage::run(fixture, damage)).await,
        }
    }
}

/// The regular expression in a variable of the sweep. The default matches everything.
fn filter_pattern(name: &str) -> Regex {
    sweep_env_var(name).unwrap_or_else(|| Regex::new("").unwrap())
}

async fn list_cases(fixture: &mut SweepFixture) -> Vec<Case> {
    let cluster_size = fixture.sweep_cluster.all_nodes().len();
    let group_filter = filter_pattern("GROUPS");
    let mut cases = Vec::new();

    for phase in Phase::all(cluster_size) {
        let group = format!("{cluster_size}/{phase:?}");
        if group_filter.is_match(&group) {
            let points = Box::pin(operations::discover_fault_points(fixture, phase))
                .await
                .expect(&group);
            assert!(!points.is_empty(), "{group} has no file operation");
            println!("{group} has {} points", points.len());
            cases.extend(points.into_iter().map(|point| Case {
                cluster_size,
                group: group.clone(),
                kind: CaseKind::Operation(phase, point),
            }));
        }
    }

    for node_state in [NodeState::Stopped, NodeState::Killed, NodeState::Running] {
        let group = format!("{cluster_size}/Damage{node_state:?}");
        if group_filter.is_match(&group) {
            let damages = damage::list_cases(fixture, node_state).await.expect(&group);
            cases.extend(damages.into_iter().map(|damage| Case {
                cluster_size,
                group: group.clone(),
                kind: CaseKind::Damage(damage),
            }));
        }
    }
    cases
}

/// The state shared by the concurrent jobs, each of which runs cases on clusters of its own.
struct Sweep {
    /// The cases that have not run yet. The next one is at the end.
    pending: RefCell<Vec<Case>>,
    summary: RefCell<Summary>,
    /// No case starts after this time. With `None`, all cases run.
    deadline: Option<Instant>,
}

impl Sweep {
    async fn run_cases(&self, mut fixtures: [SweepFixture; 2]) {
        while self
            .deadline
            .is_none_or(|deadline| Instant::now() < deadline)
        {
            let Some(case) = self.pending.borrow_mut().pop() else {
                return;
            };
            let [single_node, three_nodes] = &mut fixtures;
            let fixture = if case.cluster_size > 1 {
                three_nodes
            } else {
                single_node
            };
            let result = case.run(fixture).await;
            fixture
                .sweep_cluster
                .kill(&fixture.sweep_cluster.all_nodes());

            let outcome = result
                .as_ref()
                .map_or("FAILED".to_owned(), |outcome| format!("{outcome:?}"));
            println!(
                "[{} left] {}: {outcome}",
                self.pending.borrow().len(),
                case.name()
            );
            if let Err(error) = &result {
                let log_path = Path::new(env!("CARGO_TARGET_TMPDIR"))
                    .join(format!("sweep-{:x}.log", seeded_random(case.name())));
                std::fs::write(
                    &log_path,
                    format!("{}: {error}\n{}", case.name(), fixture.sweep_cluster.logs()),
                )
                .unwrap();
                println!("    {error}\n    {}", log_path.display());
            }

            self.summary
                .borrow_mut()
                .add(&case.group, case.name(), result.ok());
        }
    }
}

#[tokio::test]
#[ignore = "takes hours"]
async fn every_case() {
    let cluster_sizes = [1, 3];
    let mut fixtures_per_job: Vec<_> = (0..sweep_env_var("JOBS").unwrap_or(4))
        .map(|_| cluster_sizes.map(SweepFixture::new))
        .collect();

    let mut pending = Vec::new();
    for fixture in &mut fixtures_per_job[0] {
        pending.extend(list_cases(fixture).await);
    }
    let case_filter = filter_pattern("CASES");
    pending.retain(|case| case_filter.is_match(&case.name()));
    pending.sort_by_cached_key(|case| std::cmp::Reverse(case.sort_key()));
    assert!(!pending.is_empty(), "no case matches");

    let sweep = Sweep {
        pending: pending.into(),
        summary: RefCell::default(),
        deadline: sweep_env_var("SECONDS")
            .map(|seconds| Instant::now() + Duration::from_secs(seconds)),
    };
    futures::future::join_all(
        fixtures_per_job
            .into_iter()
            .map(|fixtures| sweep.run_cases(fixtures)),
    )
    .await;

    let summary = sweep.summary.take();
    println!("{summary}; {} not run", sweep.pending.take().len());
    assert_eq!(summary.failures(), [""; 0]);
}
