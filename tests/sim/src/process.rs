//! Starts runs in separate processes.
//!
//! A run is one simulation. It follows a plan: everything that is chosen in advance, such as the
//! faults. The plan is derived from a seed, or read from a file.

use std::{
    ffi::OsStr,
    io::Read,
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::Context;

use crate::run::Outcome;

/// How to start this program from the repository.
pub(crate) const PROGRAM: &str = "cargo run --release -p quorate-sim --";

/// Limit for the real time of a run. A run also limits its own CPU time, but a deadlock uses none.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1200);

/// A running simulation.
pub(crate) struct ChildRun(Child);

impl ChildRun {
    /// Starts this program's `run` subcommand for a seed, with additional `flags`.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub(crate) fn spawn_seed(seed: u64, flags: &[impl AsRef<OsStr>]) -> anyhow::Result<ChildRun> {
        let program = std::env::current_exe().context("cannot find this program's executable")?;
        let mut command = Command::new(program);
        command
            .args(["run", &seed.to_string(), "--json"])
            .args(flags);
        let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        Ok(ChildRun(child.context("cannot start a run")?))
    }

    /// Runs a plan from a file.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub(crate) fn spawn_plan(path: &Path) -> anyhow::Result<ChildRun> {
        let ignored_seed = 0;
        ChildRun::spawn_seed(ignored_seed, &[OsStr::new("--plan"), path.as_os_str()])
    }

    /// Waits for the outcome, for up to [`TIMEOUT`].
    ///
    /// # Errors
    /// If the output cannot be read.
    pub(crate) fn wait_for_outcome(self) -> anyhow::Result<Outcome> {
        self.wait_with_timeout(TIMEOUT)
    }

    /// Waits for the outcome, and kills the process after `timeout`. A crash or a timeout is
    /// reported as a violation.
    ///
    /// # Errors
    /// If the output cannot be read.
    pub(crate) fn wait_with_timeout(mut self, timeout: Duration) -> anyhow::Result<Outcome> {
        let mut output = self.0.stdout.take().context("the run has no output")?;
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            let mut json = Vec::new();
            let read = output.read_to_end(&mut json);
            // The receiver has been dropped if the run has timed out.
            let _ = sender.send(read.map(|_| json));
        });

        let Ok(json) = receiver.recv_timeout(timeout) else {
            self.0.kill()?;
            self.0.wait()?;
            return Ok(Outcome::from_abnormal_exit(&format!(
                "killed after the timeout of {} s",
                timeout.as_secs()
            )));
        };

        let status = self.0.wait()?;
        Ok(match serde_json::from_slice::<Outcome>(&json?) {
            Ok(outcome) if outcome.violations.is_empty() == status.success() => outcome,
            Ok(_) => {
                Outcome::from_abnormal_exit(&format!("{status}, which does not match its outcome"))
            }
            Err(_) => Outcome::from_abnormal_exit(&status.to_string()),
        })
    }
}
