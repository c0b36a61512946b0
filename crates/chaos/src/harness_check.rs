//! Results of checks that need the cluster itself, and not only its history.

use std::fmt;

use quorate_checkers::{Check, Verdict};

/// An error that says nothing about the guarantees of the cluster: a tool has failed, or somebody
/// else has stopped a node.
#[derive(Debug)]
pub(crate) struct HarnessError(pub(crate) String);

impl fmt::Display for HarnessError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for HarnessError {}

/// The result of a check that is done by the harness instead of the checkers.
pub(crate) fn check_from_result(
    description: &str,
    checked: usize,
    unit: &str,
    result: anyhow::Result<()>,
) -> Check {
    Check {
        checker: description.to_owned(),
        checked: checked as u64,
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
