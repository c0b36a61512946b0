//! Counts the outcomes of a long sweep, and decides whether it has passed.
//!
//! A case whose fault never occurred proves nothing, and one whose I/O error no node reported
//! proves little. Thread timing causes some of both in every sweep. If they are the majority, the
//! fault injection or the reporting of errors is broken.
//!
//! A sweep injects one disk fault per case. The outcome `Whole` means that all nodes serve all
//! data.

use std::collections::BTreeMap;
use std::fmt;

use super::Outcome;

/// Smaller groups need not be conclusive. A sweep with a time limit may run only a few cases of a
/// group, and all of those can miss their operation by chance.
const GROUP_CASES_MIN: usize = 10;

#[derive(Default)]
struct OutcomeCounts {
    passed: BTreeMap<Outcome, usize>,
    failed: usize,
}

impl OutcomeCounts {
    fn add(&mut self, outcome: Option<Outcome>) {
        match outcome {
            Some(outcome) => *self.passed.entry(outcome).or_default() += 1,
            None => self.failed += 1,
        }
    }

    fn case_count(&self) -> usize {
        self.failed + self.passed.values().sum::<usize>()
    }

    /// Returns a failure unless at least half of the cases were conclusive.
    fn failure_if_inconclusive(&self, subject: &str) -> Option<String> {
        let inconclusive: usize = [Outcome::NotReached, Outcome::WholeUnreported]
            .iter()
            .filter_map(|outcome| self.passed.get(outcome))
            .sum();
        let cases = self.case_count();
        (2 * inconclusive > cases).then(|| {
            format!("{subject}: {inconclusive} of {cases} cases were not reached or not reported")
        })
    }
}

#[derive(Default)]
pub(super) struct Summary {
    total: OutcomeCounts,
    /// A group is a cluster size and an activity, such as `3/Stop`.
    groups: BTreeMap<String, OutcomeCounts>,
    /// The names of the cases with the outcome `WholeUnreported`.
    unreported: Vec<String>,
}

impl Summary {
    /// `outcome` is `None` if the case has failed.
    pub(super) fn add(&mut self, group: &str, case: String, outcome: Option<Outcome>) {
        self.total.add(outcome);
        self.groups
            .entry(group.to_owned())
            .or_default()
            .add(outcome);
        if outcome == Some(Outcome::WholeUnreported) {
            self.unreported.push(case);
        }
    }

    /// The reasons for which the sweep has failed.
    pub(super) fn failures(&self) -> Vec<String> {
        if self.total.case_count() == 0 {
            return vec!["no case has run".to_owned()];
        }

        let mut failures = Vec::new();
        if self.total.failed > 0 {
            failures.push(format!("failed cases: {}", self.total.failed));
        }
        failures.extend(self.total.failure_if_inconclusive("all groups"));
        for (group, counts) in &self.groups {
            if counts.case_count() >= GROUP_CASES_MIN {
                failures.extend(counts.failure_if_inconclusive(group));
            }
        }
        failures
    }
}

/// `scripts/test nightly` reads the last line.
impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for case in &self.unreported {
            writeln!(f, "no node reported the error: {case}")?;
        }

        for (group, counts) in &self.groups {
            let OutcomeCounts { passed, failed } = counts;
            writeln!(
                f,
                "{group:16} {:5} cases, {failed} failed {passed:?}",
                counts.case_count()
            )?;
        }

        write!(
            f,
            "{} cases, {} failed",
            self.total.case_count(),
            self.total.failed
        )
    }
}

/// Each row has a group, an outcome, and the number of cases with it.
fn failures_of(rows: &[(&str, Option<Outcome>, usize)]) -> Vec<String> {
    let mut summary = Summary::default();
    for (group, outcome, cases) in rows {
        for case in 0..*cases {
            summary.add(group, case.to_string(), *outcome);
        }
    }
    summary.failures()
}

#[test]
fn inconclusive_sweep_fails() {
    assert_eq!(failures_of(&[]), ["no case has run"]);
    for outcome in [Outcome::NotReached, Outcome::WholeUnreported] {
        assert_eq!(
            failures_of(&[("1/Start", Some(outcome), 3)]),
            ["all groups: 3 of 3 cases were not reached or not reported"]
        );
    }
}

#[test]
fn one_inconclusive_group_fails_the_sweep() {
    let conclusive = ("1/Start", Some(Outcome::Whole), 100);
    assert_eq!(
        failures_of(&[conclusive, ("3/Stop", Some(Outcome::NotReached), 10)]),
        ["3/Stop: 10 of 10 cases were not reached or not reported"]
    );
    assert_eq!(
        failures_of(&[conclusive, ("1/Start", Some(Outcome::NotReached), 10)]),
        [""; 0]
    );
}

#[test]
fn one_failed_case_fails_the_sweep() {
    assert_eq!(
        failures_of(&[("1/Start", Some(Outcome::Whole), 100), ("1/Start", None, 1)]),
        ["failed cases: 1"]
    );
}
