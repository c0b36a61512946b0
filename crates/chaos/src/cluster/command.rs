//! Runs system tools.
//!
//! A failure is a `HarnessError`: it says nothing about the cluster's guarantees, so it leaves the
//! verdict of the run undecided.

use std::fs::File;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::harness_check::HarnessError;

/// Runs a program, waits until it exits, and returns its standard output.
///
/// # Errors
/// If the program cannot be started or fails. The error includes its standard error output.
pub(crate) fn run(words: &[&str]) -> anyhow::Result<String> {
    run_with_output(words, Stdio::piped(), Stdio::piped())
}

/// Like [`run`], but writes the standard output and the standard error output to a file.
pub(super) fn run_into_file(words: &[&str], file: File) -> anyhow::Result<()> {
    run_with_output(words, file.try_clone()?.into(), file.into()).map(drop)
}

fn run_with_output(words: &[&str], stdout: Stdio, stderr: Stdio) -> anyhow::Result<String> {
    let (program, arguments) = words.split_first().context("an empty command")?;
    let output = Command::new(program)
        .args(arguments)
        // A new process group (0) does not get Ctrl-C from the terminal. An interrupted run still
        // has to complete the current fault.
        .process_group(0)
        .stdout(stdout)
        .stderr(stderr)
        .output()
        .with_context(|| HarnessError(format!("cannot run {program}: is it installed?")))?;

    ensure!(
        output.status.success(),
        HarnessError(format!(
            "`{}` failed with {}: {}",
            words.join(" "),
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        ))
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Like [`run`], for a command line whose arguments contain no spaces.
pub(crate) fn run_command_line(line: &str) -> anyhow::Result<String> {
    run(&line.split(' ').collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use quorate_checkers::Verdict;

    use super::*;
    use crate::harness_check::check_from_result;

    #[test]
    fn a_file_gets_both_outputs() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let words = ["sh", "-c", "echo out; echo error >&2"];
        run_into_file(&words, file.reopen().unwrap()).unwrap();

        let text = std::fs::read_to_string(file.path()).unwrap();
        assert_eq!(text, "out\nerror\n");
    }

    #[test]
    fn failing_tool_is_undecided_instead_of_a_violation() {
        let verdict = |outcome: anyhow::Result<()>| {
            let (description, checked_count, unit) = ("", 1, "");
            check_from_result(
                description,
                checked_count,
                unit,
                outcome.context("cannot stop n1"),
            )
            .verdict
        };

        for tool in ["false", "/no/such/tool"] {
            let outcome = verdict(run(&[tool]).map(drop));
            assert!(matches!(outcome, Verdict::Undecided { .. }), "{outcome:?}");
        }

        let outcome = verdict(Err(anyhow::anyhow!("it exited with code 1")));
        assert!(matches!(outcome, Verdict::Violation { .. }), "{outcome:?}");
    }
}
