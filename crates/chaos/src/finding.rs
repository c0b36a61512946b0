//! Results of checks that need the cluster itself, and not only its history.

use quorate_checkers::{Check, Verdict};

/// The result of a check that is done by the harness instead of the checkers.
pub(crate) fn finding(what: &str, checked: usize, of: &str, found: anyhow::Result<()>) -> Check {
    Check {
        checker: what.to_owned(),
        checked: checked as u64,
        of: of.to_owned(),
        verdict: match found {
            Ok(()) => Verdict::Ok,
            Err(problem) => Verdict::Violation {
                explanation: format!("{problem:#}"),
            },
        },
    }
}
