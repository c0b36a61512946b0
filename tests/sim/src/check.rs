//! Checks the recorded history against the guarantees.

use quorate_checkers::{Settings, Verdict, history::Record};

use crate::run::Outcome;

/// With fewer acknowledged operations, a run proves nothing.
const ACKNOWLEDGED_MIN: u64 = 20;

/// Adds the violations that the checkers find to those found during the run. An undecided verdict
/// counts as a violation. With `has_unrecorded_writes`, some simulated clients write keys
/// without recording that in `history`.
pub(crate) fn check_history(
    outcome: &mut Outcome,
    history: &[Record],
    has_unrecorded_writes: bool,
) {
    let settings = Settings {
        operations_min: ACKNOWLEDGED_MIN,
        // Tells the checkers to accept revisions that no recorded operation has created.
        strangers: has_unrecorded_writes,
        ..Settings::default()
    };
    let report = quorate_checkers::check(history, &settings);

    for check in report.checks {
        let description = match check.verdict {
            Verdict::Ok => continue,
            Verdict::Violation { explanation } => explanation,
            Verdict::Undecided { why } => format!("undecided: {why}"),
        };
        outcome
            .violations
            .push(format!("{}: {description}", check.checker));
    }
}
