//! Results of checks that need the cluster itself, and not only its history.

use std::fmt;

use quorate_checkers::{Check, Verdict};

/// An error that says nothing about the guarantees of the cluster: a tool has failed, or somebody
/// else has stopped a node.
#[derive(Debug)]
pub(crate) struct Obstacle(pub(crate) String);

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Obstacle {}

/// The result of a check that is done by the harness instead of the checkers.
pub(crate) fn finding(what: &str, checked: usize, of: &str, found: anyhow::Result<()>) -> Check {
    Check {
        checker: what.to_owned(),
        checked: checked as u64,
        of: of.to_owned(),
        verdict: match found {
            Ok(()) => Verdict::Ok,
            Err(problem) if problem.is::<Obstacle>() => Verdict::Undecided {
                why: format!("{problem:#}"),
            },
            Err(problem) => Verdict::Violation {
                explanation: format!("{problem:#}"),
            },
        },
    }
}
