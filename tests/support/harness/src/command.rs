//! Runs a command to completion and captures its output. Use [`Process`](super::Process) for
//! servers.
//!
//! ```ignore
//! let value = client_command(&cluster.endpoints(), "get greeting").run().assert_success();
//! ```

use std::fmt;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::LazyLock;

use super::programs;

/// The path of the binary under test.
pub fn quorate_path() -> &'static str {
    static PATH: LazyLock<PathBuf> = LazyLock::new(programs::locate_quorate);
    PATH.to_str().expect("the path of the binary is UTF-8")
}

/// A command for the binary under test, without arguments.
pub fn quorate() -> Command {
    Command::new(quorate_path())
}

/// `quorate LINE --endpoints ENDPOINTS`, with a timeout that allows for a busy machine. `line` is
/// split at spaces.
pub fn client_command(endpoints: &str, line: &str) -> Command {
    let mut command = quorate();
    command.args(line.split(' '));
    command.args(["--endpoints", endpoints, "--command-timeout=90s"]);
    command
}

/// Runs a [`client_command`], and returns its standard output. Panics if the command fails.
#[track_caller]
pub fn run_client(endpoints: &str, line: &str) -> String {
    client_command(endpoints, line).run().assert_success()
}

/// Adds the user `root` with the password `secret`, and enables authentication. Each
/// [`client_command`] for this also gets `flags`.
pub async fn enable_auth(endpoints: &str, flags: &[&str]) {
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
    ] {
        let mut command = client_command(endpoints, line);
        command.args(flags).run_async().await.assert_success();
    }
}

/// The directory of the binary under test, for the `PATH` of a script.
pub fn quorate_dir() -> &'static Path {
    Path::new(quorate_path()).parent().unwrap()
}

/// Extends [`Command`] with the ways in which tests run it.
#[allow(async_fn_in_trait, reason = "no caller is generic over the trait")]
pub trait Execute {
    /// Blocks until the command has exited. Panics if it cannot be started.
    fn run(&mut self) -> Finished;

    /// Like [`Execute::run`], with `input` in a pipe. The command need not read all of it, so it
    /// may be endless.
    fn run_with_input(&mut self, input: impl Read + Send) -> Finished;

    /// Like [`Execute::run`], but lets other futures make progress. The command cannot be used
    /// again afterwards.
    async fn run_async(&mut self) -> Finished;

    /// Whether the command can be started and exits with code 0.
    fn succeeds(&mut self) -> bool;
}

impl Execute for Command {
    fn run(&mut self) -> Finished {
        let output = self.output();
        Finished::new(self, output)
    }

    fn run_with_input(&mut self, mut input: impl Read + Send) -> Finished {
        self.stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let output = self.spawn().and_then(|mut child| {
            let mut stdin = child.stdin.take().unwrap();
            std::thread::scope(|scope| {
                scope.spawn(move || io::copy(&mut input, &mut stdin));
                child.wait_with_output()
            })
        });
        Finished::new(self, output)
    }

    async fn run_async(&mut self) -> Finished {
        // tokio needs to own the command, but the builder methods only return a reference.
        let owned = std::mem::replace(self, Command::new(""));
        let mut command = tokio::process::Command::from(owned);
        let output = command.output().await;
        Finished::new(command.as_std(), output)
    }

    fn succeeds(&mut self) -> bool {
        self.output().is_ok_and(|output| output.status.success())
    }
}

/// The exit status and output of a command. `Debug` prints them together with the command line.
#[derive(PartialEq, Eq)]
pub struct Finished {
    command: String,
    /// The exit status.
    pub status: ExitStatus,
    /// The standard output.
    pub stdout: Vec<u8>,
    /// The standard error.
    pub stderr: Vec<u8>,
}

impl Finished {
    fn new(command: &Command, output: io::Result<Output>) -> Finished {
        let output = output.unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
        Finished {
            command: format!("{command:?}"),
            status: output.status,
            stdout: output.stdout,
            stderr: output.stderr,
        }
    }

    /// Returns the standard output. Panics if the command failed.
    #[track_caller]
    pub fn assert_success(self) -> String {
        assert!(self.status.success(), "{self:?}");
        String::from_utf8(self.stdout).unwrap()
    }

    /// Panics unless the command exited with `code`, and its standard error contains `cause`.
    #[track_caller]
    pub fn assert_failure(&self, code: i32, cause: &str) {
        let is_expected = self.status.code() == Some(code) && self.stderr_text().contains(cause);
        assert!(
            is_expected,
            "expected exit code {code} and {cause:?}: {self:?}"
        );
    }

    /// The standard output if the command succeeded, and otherwise the standard error.
    pub fn into_result(self) -> Result<String, String> {
        if self.status.success() {
            Ok(self.assert_success())
        } else {
            Err(self.stderr_text())
        }
    }

    /// The standard output followed by the standard error. Panics unless both are UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8([self.stdout.as_slice(), self.stderr.as_slice()].concat()).unwrap()
    }

    /// The standard error, with invalid UTF-8 replaced.
    pub fn stderr_text(&self) -> String {
        String::from_utf8_lossy(&self.stderr).into_owned()
    }
}

impl fmt::Debug for Finished {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{} ended with {}", self.command, self.status)?;
        writeln!(
            formatter,
            "stdout: {}",
            String::from_utf8_lossy(&self.stdout)
        )?;
        write!(formatter, "stderr: {}", self.stderr_text())
    }
}
