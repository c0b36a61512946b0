//! Results of checks that need the cluster itself, and not only its history.

use std::fmt;

use quorate_checkers::{Check, Verdict};

/// An error that says nothing about the guarantees of the cluster: for example, a tool has failed,
/// or a node was stopped from outside the run. It makes a check undecided instead of violated.
#[derive(Debug)]
pub(crate) struct HarnessError(pub(crate) String);

impl fmt::Display for HarnessError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for HarnessError {}

/// Converts the result of a check on the cluster into the form that the history checkers return.
/// `checked_count` and `unit` say how much was checked, such as 3 "nodes".
pub(crate) fn check_from_result(
    description: &str,
    checked_count: usize,
    unit: &str,
    result: anyhow::Result<()>,
) -> Check {
    Check {
        checker: description.to_owned(),
        checked: checked_count as u64,
        of: unit.to_owned(),
        verdict: match result {
            Ok(()) => Verdict::Ok,
            Err(error) if error.is::<HarnessError>() => Verdict::Undecided {
                why: format!("{error:#}"),
            },
            Err(error) => Verdict::Violation {
                explanation: format!("{error:#}"),
            },
        },
    }
}
