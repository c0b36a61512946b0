//! The results of the checkers.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The verdict of one checker on a history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// No violation was found.
    Ok,
    /// A guarantee was violated.
    Violation {
        /// A description with the operations that prove it.
        explanation: String,
    },
    /// The checker could not decide. This does not count as success.
    Undecided {
        /// The reason.
        why: String,
    },
}

impl Verdict {
    /// The worst of several verdicts: the first violation, otherwise the first undecided one.
    pub(crate) fn worst(verdicts: impl IntoIterator<Item = Verdict>) -> Verdict {
        let mut worst = Verdict::Ok;
        for verdict in verdicts {
            match verdict {
                Verdict::Violation { .. } => return verdict,
                Verdict::Undecided { .. } if worst == Verdict::Ok => worst = verdict,
                Verdict::Undecided { .. } | Verdict::Ok => {}
            }
        }
        worst
    }
}

/// The result of one checker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// The name of the checker, which states what it checks.
    pub checker: String,
    /// The number of checked items.
    pub checked: u64,
    /// The kind of items, for example "keys" or "events".
    pub of: String,
    /// The verdict.
    pub verdict: Verdict,
}

/// The results of all checkers for a history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Number of operations.
    pub operations: u64,
    /// Number of operations that were certainly not executed.
    pub failed: u64,
    /// Number of operations with an unknown outcome.
    pub unknown: u64,
    /// The results of the checkers that had something to check.
    pub checks: Vec<Check>,
}

impl Report {
    /// Whether all verdicts are [`Verdict::Ok`].
    pub fn passed(&self) -> bool {
        self.checks.iter().all(|check| check.verdict == Verdict::Ok)
    }
}

/// One line per checker, followed by its explanation if the verdict is not ok.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} operations: {} answered, {} failed, {} unknown",
            self.operations,
            self.operations - self.failed - self.unknown,
            self.failed,
            self.unknown
        )?;

        for check in &self.checks {
            let (label, detail) = match &check.verdict {
                Verdict::Ok => ("ok", None),
                Verdict::Violation { explanation } => ("VIOLATION", Some(explanation)),
                Verdict::Undecided { why } => ("UNDECIDED", Some(why)),
            };
            writeln!(
                f,
                "{label:9}  {}: {} {}",
                check.checker, check.checked, check.of
            )?;
            for line in detail.into_iter().flat_map(|text| text.lines()) {
                writeln!(f, "           {line}")?;
            }
        }

        let has_violation = self
            .checks
            .iter()
            .any(|check| matches!(check.verdict, Verdict::Violation { .. }));
        f.write_str(if self.passed() {
            "PASSED"
        } else if has_violation {
            "FAILED"
        } else {
            "UNDECIDED"
        })
    }
}
