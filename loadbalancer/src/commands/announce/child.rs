//! Manages the announced server's process and its descendants.
//!
//! Two things cannot be done between `fork` and `exec` without unsafe code, so this program runs
//! itself as a helper for each:
//!
//! - The *launcher* starts a session, and then becomes the command. Ctrl-C in a terminal therefore
//!   reaches only `quorate announce`. With just a process group of its own, the command would be
//!   suspended when it reads from the terminal.
//! - The *guard* ends the command's processes when its standard input is closed, which happens even
//!   if `quorate announce` gets SIGKILL. Otherwise they would still occupy the port at the next
//!   start.

use std::ffi::OsString;
use std::io::{self, PipeWriter};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use kv_process::{child::EXIT_WITH_PARENT, errln, plain::EscapeControls};
use rustix::process::{Pid, Signal, WaitOptions, WaitStatus};
use tokio::signal::unix::{self, SignalKind};

/// The first arguments of the helpers.
const LAUNCHER_ARG: &str = "__launch";
const GUARD_ARG: &str = "__guard";
/// Environment variables that the command does not inherit. `ETCDCTL_USER` can include the
/// password.
const WITHHELD_VARIABLES: [&str; 4] = [
    "ETCDCTL_USER",
    "ETCDCTL_PASSWORD",
    "ETCDCTL_PASSWORD_FILE",
    // Makes a Quorate process stop when its standard input is closed.
    EXIT_WITH_PARENT,
];
/// How long the command's remaining processes have between SIGTERM and SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks of whether the remaining processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Exit codes, as in a shell.
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;
const EXIT_SIGNAL_BASE: i32 = 128;

/// The running command.
pub(super) struct Child {
    /// Also the ID of its process group.
    pid: Pid,
    /// `None` until the command has ended and has been reaped.
    exit_code: Option<u8>,
    sigchld: unix::Signal,
    /// The pipe to the guard's standard input. Closing it makes the guard end the command.
    _guard_pipe: PipeWriter,
}

impl Child {
    /// Starts the command, with the standard input, output and error of this process.
    pub(super) fn start(command: &[OsString]) -> io::Result<Child> {
        let sigchld = unix::signal(SignalKind::child())?;
        // Adopt the orphans of the command, as the first process of a container does. A process
        // group is empty only once its processes are reaped, and this process can then reap them
        // itself. If the call fails, the only effect is that `terminate` may take longer.
        #[cfg(target_os = "linux")]
        let _ = rustix::process::set_child_subreaper(Some(rustix::process::getpid()));

        let (guard_stdin, guard_pipe) = io::pipe()?;
        let pid = Pid::from_child(&helper_command(LAUNCHER_ARG)?.args(command).spawn()?);
        // The guard has its own process group, so that Ctrl-C does not end it. If it cannot be
        // started, the command is killed, because nothing else would be sure to end it.
        helper_command(GUARD_ARG)?
            .arg(pid.as_raw_nonzero().to_string())
            .stdin(guard_stdin)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .inspect_err(|_| drop(signal_group(pid, Signal::KILL)))?;

        Ok(Child {
            pid,
            exit_code: None,
            sigchld,
            _guard_pipe: guard_pipe,
        })
    }

    /// Waits until the command has ended, and returns its exit code. Reaps orphans in the meantime.
    /// Cancel-safe.
    pub(super) async fn wait(&mut self) -> u8 {
        loop {
            self.reap();
            if let Some(code) = self.exit_code {
                return code;
            }
            self.sigchld.recv().await;
        }
    }

    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if pid == self.pid {
                let code = exit_code(status);
                tracing::info!(code, "the command has ended");
                self.exit_code = Some(code);
            }
        }
    }

    /// Sends a signal to the command's own process.
    pub(super) fn signal(&self, signal: Signal) {
        // Once it has been reaped, its ID may belong to another process. Until then, only missing
        // permission can be an error.
        if self.exit_code.is_none()
            && let Err(error) = rustix::process::kill_process(self.pid, signal)
        {
            tracing::warn!(%error, "cannot pass on a signal");
        }
    }

    /// Sends a signal to the command and to the processes that it has started.
    pub(super) fn signal_all(&self, signal: Signal) {
        let _ = signal_group(self.pid, signal);
    }

    /// Ends the command, if it still runs, and the processes that it has started.
    pub(super) async fn terminate(mut self) {
        let task = tokio::task::spawn_blocking(move || terminate_group(self.pid, || self.reap()));
        // The blocking task cannot be cancelled, and a panic ends the process.
        let _ = task.await;
    }
}

fn helper_command(role: &str) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(role);
    for name in WITHHELD_VARIABLES {
        command.env_remove(name);
    }
    Ok(command)
}

/// The exit code as a shell reports it.
fn exit_code(status: WaitStatus) -> u8 {
    let signaled = status
        .terminating_signal()
        .map(|signal| EXIT_SIGNAL_BASE + signal);
    let code = status.exit_status().or(signaled);
    code.and_then(|code| u8::try_from(code).ok())
        .unwrap_or(u8::MAX)
}

/// Sends a signal to the process group of `group_leader`. Fails if all of its processes have ended.
fn signal_group(group_leader: Pid, signal: Signal) -> io::Result<()> {
    // The group does not exist until the launcher has created it. Until then, signal the launcher.
    let sent = rustix::process::kill_process_group(group_leader, signal);
    Ok(sent.or_else(|_| rustix::process::kill_process(group_leader, signal))?)
}

/// Asks all processes of a group to end, and kills those that do not. A process counts until it has
/// been reaped.
fn terminate_group(group_leader: Pid, mut reap: impl FnMut()) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    let mut has_processes = signal_group(group_leader, Signal::TERM).is_ok();
    while has_processes && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
        reap();
        has_processes = rustix::process::test_kill_process_group(group_leader).is_ok();
    }

    if has_processes {
        tracing::warn!(
            "killing the processes of the command that have not ended within {KILL_TIMEOUT:?}"
        );
        let _ = signal_group(group_leader, Signal::KILL);
    }
}

/// If `quorate announce` has started this process as one of its helpers, does that job and returns
/// the exit code.
#[must_use]
pub fn run_helper() -> Option<ExitCode> {
    let mut args = std::env::args_os().skip(1);
    let role = args.next()?;
    let program_or_pid = args.next()?;
    if role == LAUNCHER_ARG {
        return Some(launch(Command::new(program_or_pid).args(args)));
    }
    if role != GUARD_ARG {
        return None;
    }

    // The remaining case is the guard. It rejects the ID 1, because a signal to group 1 would reach
    // every process.
    let group_leader = program_or_pid.to_str()?.parse().ok().filter(|pid| *pid > 1);
    let group_leader = Pid::from_raw(group_leader?)?;

    // Blocks until `quorate announce` exits, which closes the pipe.
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    // The guard is not the parent of the command's processes, so it cannot reap them.
    let reap_nothing = || ();
    terminate_group(group_leader, reap_nothing);
    Some(ExitCode::SUCCESS)
}

/// Starts a new session, and replaces this process with the command. Returns only if that fails.
fn launch(command: &mut Command) -> ExitCode {
    let error = match rustix::process::setsid() {
        Ok(_) => command.exec(),
        Err(error) => error.into(),
    };

    errln!(
        "error: {} cannot be run: {error}",
        EscapeControls(command.get_program().display())
    );
    if error.kind() != io::ErrorKind::NotFound {
        return EXIT_NOT_EXECUTABLE.into();
    }
    errln!("hint: check the name of the command, and pass its arguments as separate words");
    EXIT_NOT_FOUND.into()
}
