//! The full disk sweep: runs all cases, and prints a line for each and a summary.

use std::cell::RefCell;
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_harness::{Fault, Point};
use regex::Regex;

use super::damage::{self, Damage, When};
use super::phase::Phase;
use super::prepared::Bench;
use super::summary::Summary;
use super::{Outcome, Verdict, draw, operations, setting};

enum Work {
    Operation(Phase, Point),
    Damage(Damage),
}

struct Case {
    size: usize,
    /// Such as `3/Start`: a row of the summary.
    group: String,
    work: Work,
}

impl Case {
    fn name(&self) -> String {
        match &self.work {
            Work::Operation(_, point) => format!("{} {point}", self.group),
            Work::Damage(damage) => format!("{} {damage}", self.group),
        }
    }

    /// Repetitions come last, above all those of reads, so that a sweep that is cut short has seen
    /// as many kinds as it could.
    fn rank(&self) -> (usize, usize) {
        let nth = match &self.work {
            Work::Operation(_, point) if Fault::Kill.applies_to(&point.operation) => point.nth,
            Work::Operation(_, point) => point.nth.pow(3),
            Work::Damage(_) => 1,
        };
        (nth, draw(self.name()))
    }

    async fn run(&self, bench: &mut Bench) -> Verdict<Outcome> {
        match &self.work {
            Work::Operation(phase, point) => {
                // About as many as a start has.
                let operations = if point.fault == Fault::Io { 200 } else { 30 };
                let again = Point::new(point.fault, "*", "*", 1 + draw(self.name()) % operations);
                Box::pin(operations::run(bench, *phase, point, &again, None)).await
            }
            Work::Damage(damage) => Box::pin(damage::run(bench, damage)).await,
        }
    }
}

fn pattern(name: &str) -> Regex {
    setting(name).unwrap_or_else(|| Regex::new("").unwrap())
}

async fn cases(bench: &mut Bench) -> Vec<Case> {
    let size = bench.rig.all().len();
    let groups = pattern("GROUPS");
    let mut cases = Vec::new();
    for phase in Phase::all(size) {
        let group = format!("{size}/{phase:?}");
        if groups.is_match(&group) {
            let points = Box::pin(operations::points(bench, phase))
                .await
                .expect(&group);
            assert!(!points.is_empty(), "{group} has no file operation");
            println!("{group} has {} points", points.len());
            cases.extend(points.into_iter().map(|point| Case {
                size,
                group: group.clone(),
                work: Work::Operation(phase, point),
            }));
        }
    }
    for when in [When::Stopped, When::Killed, When::Running] {
        let group = format!("{size}/Damage{when:?}");
        if groups.is_match(&group) {
            let damages = damage::cases(bench, when).await.expect(&group);
            cases.extend(damages.into_iter().map(|damage| Case {
                size,
                group: group.clone(),
                work: Work::Damage(damage),
            }));
        }
    }
    cases
}

/// What the jobs share.
struct Sweep {
    /// The cases that have not run yet. The next one is at the end.
    waiting: RefCell<Vec<Case>>,
    summary: RefCell<Summary>,
    end: Option<Instant>,
}

impl Sweep {
    async fn work(&self, mut benches: [Bench; 2]) {
        while self.end.is_none_or(|end| Instant::now() < end) {
            let Some(case) = self.waiting.borrow_mut().pop() else {
                return;
            };
            let bench = &mut benches[usize::from(case.size > 1)];
            let verdict = case.run(bench).await;
            bench.rig.kill(&bench.rig.all());
            let outcome = verdict
                .as_ref()
                .map_or("FAILED".to_owned(), |outcome| format!("{outcome:?}"));
            println!(
                "[{} left] {}: {outcome}",
                self.waiting.borrow().len(),
                case.name()
            );
            if let Err(finding) = &verdict {
                let logs = Path::new(env!("CARGO_TARGET_TMPDIR"))
                    .join(format!("sweep-{:x}.log", draw(case.name())));
                std::fs::write(
                    &logs,
                    format!("{}: {finding}\n{}", case.name(), bench.rig.logs()),
                )
                .unwrap();
                println!("    {finding}\n    {}", logs.display());
            }
            self.summary
                .borrow_mut()
                .add(&case.group, case.name(), verdict.ok());
        }
    }
}

#[tokio::test]
#[ignore = "takes hours"]
async fn every_case() {
    let mut jobs: Vec<_> = (0..setting("JOBS").unwrap_or(4))
        .map(|_| [1, 3].map(Bench::new))
        .collect();
    let mut waiting = Vec::new();
    for bench in &mut jobs[0] {
        waiting.extend(cases(bench).await);
    }
    let wanted = pattern("CASES");
    waiting.retain(|case| wanted.is_match(&case.name()));
    waiting.sort_by_cached_key(|case| std::cmp::Reverse(case.rank()));
    assert!(!waiting.is_empty(), "no case matches");
    let sweep = Sweep {
        waiting: waiting.into(),
        summary: RefCell::default(),
        end: setting("SECONDS").map(|seconds| Instant::now() + Duration::from_secs(seconds)),
    };
    futures::future::join_all(jobs.into_iter().map(|benches| sweep.work(benches))).await;
    let summary = sweep.summary.take();
    println!("{summary}; {} not run", sweep.waiting.take().len());
    assert_eq!(summary.failures(), [""; 0]);
}
