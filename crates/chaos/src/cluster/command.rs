//! Runs system tools.

use std::process::Command;

use anyhow::{Context, ensure};

/// Runs a program, waits until it exits, and returns its standard output.
///
/// # Errors
/// If the program cannot be started or fails. The error includes its standard error output.
pub(crate) fn run(line: &[&str]) -> anyhow::Result<String> {
    let (program, arguments) = line.split_first().context("an empty command")?;
    let output = Command::new(program)
        .args(arguments)
        .output()
        .with_context(|| format!("cannot run {program}: is it installed?"))?;
    ensure!(
        output.status.success(),
        "`{}` failed with {}: {}",
        line.join(" "),
        output.status,
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Like [`run`], for a command line whose arguments contain no spaces.
pub(crate) fn run_line(line: &str) -> anyhow::Result<String> {
    run(&line.split(' ').collect::<Vec<_>>())
}
