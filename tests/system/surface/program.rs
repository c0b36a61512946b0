//! Runs the binary whose public surface is checked.

use std::path::Path;
use std::process::{Output, Stdio};

use quorate_harness::DEADLINE;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// One run of the program.
pub(super) struct Invocation {
    command: Command,
    input: String,
}

impl Invocation {
    /// Prepares `PROGRAM ARGS` to run in `dir`. It inherits no environment variable except `PATH`.
    pub(super) fn new(program: &Path, dir: &Path, args: &str) -> Invocation {
        let mut command = Command::new(program);
        command.args(shlex::split(args).unwrap()).current_dir(dir);
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);

        let input = String::new();
        Invocation { command, input }
    }

    pub(super) fn env(mut self, name: &str, value: &str) -> Invocation {
        self.command.env(name, value);
        self
    }

    pub(super) fn input(mut self, input: &str) -> Invocation {
        input.clone_into(&mut self.input);
        self
    }

    /// Starts the program, writes the input, and closes its standard input. The process is killed
    /// when the child is dropped.
    pub(super) async fn start(&mut self) -> Child {
        let mut child = self.command.spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        // A program that has failed no longer reads, and its output says why.
        let _ = stdin.write_all(self.input.as_bytes()).await;
        child
    }

    /// Runs the program to its end.
    pub(super) async fn output(mut self) -> Output {
        self.command.stderr(Stdio::piped());
        let result = timeout(DEADLINE, self.start().await.wait_with_output()).await;
        let output = result.unwrap_or_else(|_| panic!("does not end: {:?}", self.command.as_std()));
        output.unwrap()
    }

    /// Runs the program to its end, and asserts that it succeeds.
    pub(super) async fn assert_success(self) {
        let output = self.output().await;
        assert!(output.status.success(), "{output:?}");
    }

    /// Runs the program to its end, and returns its standard output followed by its standard error.
    pub(super) async fn combined_output(self) -> String {
        let Output { stdout, stderr, .. } = self.output().await;
        String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned()
    }

    /// Runs the program to its end, and parses its output as JSON. If the output as a whole is not
    /// JSON, for example because of warnings, returns the first line that is.
    pub(super) async fn json(self) -> Value {
        let command = format!("{:?}", self.command.as_std());
        let text = self.combined_output().await;
        let json = serde_json::from_str(&text).ok().or_else(|| {
            text.lines()
                .find_map(|line| serde_json::from_str(line).ok())
        });
        json.unwrap_or_else(|| panic!("prints no JSON: {command}\n{text}"))
    }

    /// Whether the program writes `text` to standard error. Kills the process as soon as it does.
    pub(super) async fn stderr_contains(mut self, text: &str) -> bool {
        self.command.stderr(Stdio::piped());
        let mut child = self.start().await;
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();

        let search = async {
            while let Some(line) = lines.next_line().await.unwrap() {
                if line.contains(text) {
                    return true;
                }
            }
            false
        };

        let is_found = timeout(DEADLINE, search).await.unwrap_or(false);
        child.kill().await.unwrap();
        is_found
    }

    /// The first line of a command that keeps running, as JSON.
    pub(super) async fn first_json_line(mut self) -> (Value, Child) {
        let mut child = self.start().await;
        let mut stdout = BufReader::new(child.stdout.as_mut().unwrap());
        let mut line = String::new();
        let read = timeout(DEADLINE, stdout.read_line(&mut line)).await;

        let json = read.ok().and_then(|_| serde_json::from_str(&line).ok());
        (
            json.unwrap_or_else(|| panic!("prints no JSON: {:?}\n{line}", self.command.as_std())),
            child,
        )
    }
}
