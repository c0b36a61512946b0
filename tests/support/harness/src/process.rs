//! One server process of the system under test, with its log.

use std::io;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use kv_process::child::{Program, Restartable, Running, Signal};

use super::{eventually, http_client_with_timeout, quorate_path};

/// Number of bytes at the end of a log that are printed if a test fails.
const TAIL_BYTES: usize = 4096;

/// A process, usually of the `quorate` binary. It is killed at the end of the test, even if the
/// test fails.
pub struct Process {
    /// The name of the process in messages.
    pub name: String,
    process: Restartable,
}

impl Process {
    /// Starts `quorate ARGS`; its output goes to `DIR/NAME.log`.
    pub fn start(
        name: &str,
        dir: &Path,
        args: impl IntoIterator<Item = impl Into<String>>,
    ) -> Process {
        let args = args.into_iter().map(Into::into).collect();
        Process::start_program(Path::new(quorate_path()), name, dir, args)
    }

    /// Starts a shell script with `dir` as its working directory.
    pub fn shell(name: &str, dir: &Path, script: &str) -> Process {
        let script = format!("cd {} && {script}", dir.display());
        Process::start_program(
            Path::new("/bin/sh"),
            name,
            dir,
            vec!["-c".to_owned(), script],
        )
    }

    /// Starts another program in the same way.
    pub fn start_program(program: &Path, name: &str, dir: &Path, args: Vec<String>) -> Process {
        let mut process = Process::prepared_program(program, name, dir, args);
        process.start_or_restart();
        process
    }

    /// `quorate ARGS`, not started yet.
    pub fn prepared(name: &str, dir: &Path, args: Vec<String>) -> Process {
        Process::prepared_program(Path::new(quorate_path()), name, dir, args)
    }

    /// The binary, arguments and environment of the next start.
    pub fn program(&mut self) -> &mut Program {
        &mut self.process.program
    }

    /// Adds arguments for all later starts.
    pub fn add_flags(&mut self, flags: impl IntoIterator<Item = impl Into<String>>) {
        self.program()
            .arguments
            .extend(flags.into_iter().map(Into::into));
    }

    fn prepared_program(program: &Path, name: &str, dir: &Path, args: Vec<String>) -> Process {
        Process {
            name: name.to_owned(),
            process: Restartable {
                program: Program {
                    binary: program.to_owned(),
                    arguments: args,
                    ..Program::default()
                },
                log: dir.join(format!("{name}.log")),
                running: None,
            },
        }
    }

    /// Starts a process that is only prepared, or that has ended.
    pub fn start_or_restart(&mut self) {
        let started = self.process.start();
        started.unwrap_or_else(|error| self.panic_with_log(&error));
    }

    fn panic_with_log(&self, error: &io::Error) -> ! {
        panic!("{}: {error}\n{}", self.name, self.log_tail())
    }

    fn running(&self) -> &Running {
        let running = self.process.running.as_ref();
        running.unwrap_or_else(|| panic!("{} is not running", self.name))
    }

    /// The process id while it runs.
    pub fn pid(&self) -> u32 {
        self.running().id()
    }

    /// Resident memory in megabytes.
    pub fn memory_mb(&self) -> usize {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kilobytes = resident
            .and_then(|line| line.split_whitespace().next())
            .unwrap();
        kilobytes.parse::<usize>().unwrap() / 1024
    }

    /// Whether the process is running. Panics if it ended although the test did not stop it.
    pub fn assert_no_unexpected_exit(&mut self) -> bool {
        if let Some(status) = self.process.exit_status().unwrap() {
            panic!(
                "{} ended unexpectedly: {status}\n{}",
                self.name,
                self.log_tail()
            );
        }
        self.is_started()
    }

    /// Whether the process is running, without a panic if it has exited.
    pub fn is_alive(&mut self) -> bool {
        // If the process has ended, `exit_status` marks it as no longer started.
        self.process.exit_status().unwrap();
        self.is_started()
    }

    /// Whether the test has started it, and not stopped it since.
    pub fn is_started(&self) -> bool {
        self.process.running.is_some()
    }

    /// Waits until a URL of this process responds with success. Panics if the process ends
    /// meanwhile.
    pub async fn wait_until_url_succeeds(&mut self, url: &str) {
        let http = http_client_with_timeout(Duration::from_secs(2));

        eventually(&format!("{} at {url}", self.name), || {
            self.assert_no_unexpected_exit();
            async {
                let response = http
                    .get(url)
                    .send()
                    .await
                    .map_err(|error| format!("{error:?}"))?;
                if response.status().is_success() {
                    return Ok(());
                }
                Err(response.text().await.unwrap_or_default())
            }
        })
        .await;
    }

    /// Waits until the output of the process contains `text`.
    pub async fn wait_until_logged(&self, text: &str) {
        eventually(&format!("{text:?} in the log of {}", self.name), || async {
            let log = self.log();
            if log.contains(text) { Ok(()) } else { Err(log) }
        })
        .await;
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self) {
        let running = self.process.running.take();
        running
            .unwrap_or_else(|| panic!("{} is not running", self.name))
            .kill_now()
            .unwrap();
    }

    /// Sends a signal.
    pub fn signal(&self, signal: Signal) {
        self.running().signal(signal).unwrap();
    }

    /// Sends SIGTERM and waits until the process has ended. Panics if that takes longer than
    /// `timeout`.
    pub async fn terminate(&mut self, timeout: Duration) -> ExitStatus {
        let result = self.process.terminate(timeout).await;
        result.unwrap_or_else(|error| self.panic_with_log(&error))
    }

    /// Waits until the process has ended. Panics if that takes longer than `timeout`.
    pub async fn wait_for_exit(&mut self, timeout: Duration) -> ExitStatus {
        let result = self.process.wait(timeout).await;
        result.unwrap_or_else(|error| self.panic_with_log(&error))
    }

    /// The standard output and standard error of the process.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.process.log).unwrap_or_default()).into_owned()
    }

    /// The end of the log, below the name of the process.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let mut start = log.len().saturating_sub(TAIL_BYTES);
        while !log.is_char_boundary(start) {
            start += 1;
        }
        format!("--- {} ---\n{}", self.name, &log[start..])
    }
}

/// The number of worker threads and threads for blocking work in a process. tokio gives both the
/// same name.
pub fn count_runtime_threads(pid: u32) -> usize {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    // A thread can end meanwhile.
    let names =
        threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    names.filter(|name| name.starts_with("tokio-")).count()
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log_tail());
        }
        if let Some(running) = self.process.running.take() {
            // Errors are ignored, because another panic would hide why the test failed.
            let _ = running.kill_now();
        }
    }
}
