//! Starts runs in separate processes.

use std::{
    io::Read,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, ensure};
use quorate_planted::flag_for;

use crate::run::Outcome;

/// A running simulation.
pub(crate) struct ChildRun(Child);

impl ChildRun {
    /// Runs a seed.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub(crate) fn of_seed(seed: u64, seconds: u64) -> anyhow::Result<ChildRun> {
        ChildRun::start(&[&seed.to_string(), "--seconds", &seconds.to_string()])
    }

    /// Runs a seed with a flag, such as `--sites`.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub(crate) fn of_kind(seed: u64, flag: &str) -> anyhow::Result<ChildRun> {
        ChildRun::start(&[&seed.to_string(), flag])
    }

    /// Runs a seed with a planted mistake.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub(crate) fn planted(seed: u64, seconds: u64, mistake: &str) -> anyhow::Result<ChildRun> {
        let (seed, seconds) = (seed.to_string(), seconds.to_string());
        let mut args = vec![&*seed, "--seconds", &seconds, "--plant", mistake];
        args.extend(flag_for(mistake));
        ChildRun::start(&args)
    }

    /// Runs a plan from a file.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub(crate) fn of_plan(path: &Path) -> anyhow::Result<ChildRun> {
        let path = path.to_str().context("the path is not valid UTF-8")?;
        ChildRun::start(&["0", "--plan", path])
    }

    fn start(args: &[&str]) -> anyhow::Result<ChildRun> {
        let program = std::env::current_exe().context("cannot find this program's executable")?;
        let mut command = Command::new(program);
        command.arg("run").args(args).arg("--json");
        let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        Ok(ChildRun(child.context("cannot start a run")?))
    }

    /// Waits for the outcome.
    ///
    /// # Errors
    /// If its output cannot be read.
    pub(crate) fn outcome(mut self) -> anyhow::Result<Outcome> {
        let mut text = String::new();
        let mut output = self.0.stdout.take().context("the run has no output")?;
        output.read_to_string(&mut text)?;
        let status = self.0.wait()?;
        let Ok(outcome) = serde_json::from_str::<Outcome>(&text) else {
            return Ok(Outcome::died(&status.to_string()));
        };
        ensure!(
            outcome.violations.is_empty() == status.success(),
            "the exit code of a run does not match its outcome"
        );
        Ok(outcome)
    }
}
