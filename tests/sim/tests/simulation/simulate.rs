//! The command `simulate`, on whose output and exit code `scripts/test nightly` relies.

use std::{fs, path::Path};

/// Whether the command succeeds, and its standard output.
fn command(line: &str, path: Option<&Path>) -> (bool, String) {
    let output = crate::simulation()
        .args(line.split_whitespace())
        .args(path)
        .output()
        .expect("the simulation starts");
    let printed = String::from_utf8(output.stdout).expect("it prints text");
    (output.status.success(), printed)
}

#[track_caller]
fn assert_summary(printed: &str, start: &str) {
    let last = printed.lines().last().unwrap_or_default();
    assert!(last.starts_with(start), "{printed}");
}

#[test]
fn the_first_seed_runs_even_if_the_budget_is_spent() {
    let (is_success, printed) = command("simulate --budget 0 --jobs 2 --busy --seconds 3", None);
    assert!(is_success, "{printed}");
    assert_summary(&printed, "1 seeds, 0 failed");
}

#[test]
fn a_planted_mistake_fails_and_its_plans_are_kept() {
    let dir = tempfile::tempdir().expect("a directory");
    let kept = dir.path().join("kept");
    let line = "simulate --from 3 --seeds 2 --budget 86400 --aimed power-cuts --plant flushed-early --keep";
    let (is_success, printed) = command(line, Some(&kept));
    assert!(!is_success, "{printed}");
    assert_summary(&printed, "2 seeds, ");
    assert!(
        printed.contains("--aimed=power-cuts --plant=flushed-early --verbose"),
        "{printed}"
    );

    let path = printed
        .lines()
        .find_map(|line| line.strip_prefix("  plan: "));
    let path = Path::new(path.expect("a plan is named"));
    let (is_success, printed) = command("run 0 --plant flushed-early --plan", Some(path));
    assert!(
        !is_success && printed.contains("strictly serializable"),
        "{printed}"
    );
}

#[test]
fn a_run_that_times_out_fails_and_the_others_still_run() {
    let dir = tempfile::tempdir().expect("a directory");
    for mode in ["busy", "damage", "operators", "outage"] {
        let line = format!("simulate --from 7 --seeds 3 --jobs 2 --timeout 0 --{mode} --keep");
        let (is_success, printed) = command(&line, Some(dir.path()));
        assert!(!is_success, "{printed}");
        assert!(
            printed.contains("seed 9: the run died: killed after the timeout"),
            "{printed}"
        );
        assert_summary(&printed, "3 seeds, 3 failed");
        let kept = fs::read_to_string(dir.path().join(format!("{mode}-9.json")))
            .expect("the plan is kept");
        assert_eq!(kept, command(&format!("plan 9 --{mode}"), None).1);
        assert_ne!(kept, command("plan 9", None).1);
    }
}

#[test]
fn wrong_arguments_are_refused_before_any_seed_runs() {
    for flags in [
        "--plant no-such-mistake",
        "--busy --damage",
        "--sites --outage",
        "--restores --sites",
        "--seeds 0",
    ] {
        let refused = (false, String::new());
        assert_eq!(
            command(&format!("simulate {flags}"), None),
            refused,
            "{flags}"
        );
    }
}
