//! The command `simulate`, on whose output and exit code `scripts/test nightly` relies.
//!
//! A plan is the cluster, load and faults that a seed generates; `--keep` saves those of failed
//! runs. `--plant` enables a deliberate bug in the product (a mistake). `--aimed`, `--busy`,
//! `--damage` and the like select the kind of plan, and `--budget` limits the time in seconds.

use std::{fs, path::Path};

/// Runs the simulation with the arguments in `line`. Returns whether it succeeds, and its standard
/// output.
fn run_command(line: &str) -> (bool, String) {
    run_command_with_path(line, None)
}

/// Like `run_command`, with `path` as the last argument if there is one.
fn run_command_with_path(line: &str, path: Option<&Path>) -> (bool, String) {
    let output = crate::simulation_command()
        .args(line.split_whitespace())
        .args(path)
        .output()
        .expect("the simulation starts");
    let stdout = String::from_utf8(output.stdout).expect("it prints text");
    (output.status.success(), stdout)
}

#[track_caller]
fn assert_summary(stdout: &str, expected_prefix: &str) {
    let last_line = stdout.lines().last().unwrap_or_default();
    assert!(last_line.starts_with(expected_prefix), "{stdout}");
}

#[test]
fn the_first_seed_runs_even_if_the_budget_is_spent() {
    let (is_success, stdout) = run_command("simulate --budget 0 --jobs 2 --busy --seconds 3");
    assert!(is_success, "{stdout}");
    assert_summary(&stdout, "1 seeds, 0 failed");
}

#[test]
fn a_planted_mistake_fails_and_its_plans_are_kept() {
    let dir = tempfile::tempdir().expect("a directory");
    let keep_dir = dir.path().join("kept");
    let line = "simulate --from 3 --seeds 2 --budget 86400 --aimed power-cuts --plant flushed-early --keep";

    let (is_success, stdout) = run_command_with_path(line, Some(&keep_dir));
    assert!(!is_success, "{stdout}");
    assert_summary(&stdout, "2 seeds, ");
    assert!(
        stdout.contains("--aimed=power-cuts --plant=flushed-early --verbose"),
        "{stdout}"
    );

    // The saved plan reproduces the failure.
    let path = stdout
        .lines()
        .find_map(|line| line.strip_prefix("  plan: "));
    let path = Path::new(path.expect("a plan is named"));
    let (is_success, stdout) =
        run_command_with_path("run 0 --plant flushed-early --plan", Some(path));
    assert!(
        !is_success && stdout.contains("strictly serializable"),
        "{stdout}"
    );
}

#[test]
fn a_run_that_times_out_fails_and_the_others_still_run() {
    let dir = tempfile::tempdir().expect("a directory");
    for mode in ["busy", "damage", "operators", "outage"] {
        let line = format!("simulate --from 7 --seeds 3 --jobs 2 --timeout 0 --{mode} --keep");
        let (is_success, stdout) = run_command_with_path(&line, Some(dir.path()));
        assert!(!is_success, "{stdout}");
        assert!(
            stdout.contains("seed 9: the run died: killed after the timeout"),
            "{stdout}"
        );
        assert_summary(&stdout, "3 seeds, 3 failed");

        let saved_plan = fs::read_to_string(dir.path().join(format!("{mode}-9.json")))
            .expect("the plan is kept");
        let (_, plan_with_mode) = run_command(&format!("plan 9 --{mode}"));
        let (_, default_plan) = run_command("plan 9");
        assert_eq!(saved_plan, plan_with_mode);
        assert_ne!(saved_plan, default_plan);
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
        let failure_without_output = (false, String::new());
        assert_eq!(
            run_command(&format!("simulate {flags}")),
            failure_without_output,
            "{flags}"
        );
    }
}
