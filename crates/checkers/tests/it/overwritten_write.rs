//! A history from the simulation in which two puts of `r/0` time out, and both take effect. The
//! only evidence of the first put is the key's version, which a client reads 22 revisions later. No
//! client watches, and clients outside the history create most revisions.

use quorate_checkers::{Report, Settings, Verdict, check, history};

const HISTORY: &str = include_str!("overwritten_write.jsonl");

fn check_history(lines: &str) -> Report {
    let settings = Settings {
        operations_min: 0,
        // Clients outside the history also write, to other keys.
        strangers: true,
        ..Settings::default()
    };
    check(
        &history::read(lines.as_bytes()).expect("the history is valid"),
        &settings,
    )
}

#[test]
fn an_unacknowledged_write_explains_a_version() {
    let report = check_history(HISTORY);
    assert!(report.passed(), "{report}");
}

#[test]
fn a_version_that_no_write_explains_is_a_violation() {
    // Only operations on the keys under `r/` are kept. Without those on locks and leases, the
    // checker's search is short enough to rule out every explanation.
    let key_operations = HISTORY.lines().filter(|line| line.contains(r#""r/"#));
    // `1-5` is the value of the first put. Without it, the model reaches only version 3 where a
    // client read version 4.
    let without_first_put: Vec<_> = key_operations
        .filter(|line| !line.contains(r#""1-5""#))
        .collect();

    let report = check_history(&without_first_put.join("\n"));
    let mut verdicts = report.checks.iter().map(|check| &check.verdict);
    assert!(verdicts.any(|verdict| matches!(verdict, Verdict::Violation { explanation } if explanation.contains("version 3"))), "{report}");
}
