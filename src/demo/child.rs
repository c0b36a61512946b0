//! A child process of the demo: it is started, probed until ready, restarted if it dies, and
//! stopped at the end.
//!
//! Ctrl-C in the terminal reaches only the demo, which then stops its children in order.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use kv_client::Credentials;
use kv_process::child::{Program, Running, Signal};
use kv_tls::ClientTls;
use tokio::sync::{mpsc, watch};

use super::data::DataDir;
use super::plan::{self, ChildSpec, Role};
use crate::http_client::get;

/// Interval between two readiness probes. It grows with the wait, so that probes do not slow down a
/// start on a busy machine.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(25);
const PROBE_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Within these limits, the interval is the time waited so far divided by this.
const PROBE_INTERVAL_DIVISOR: u32 = 20;
/// A probe that takes longer counts as "not ready".
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a dead child is restarted. It doubles with each death, from the first value up to
/// the second.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The delay is reset if a child has run for this long before it dies.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(30);

/// An event of a child.
#[derive(Debug)]
pub(crate) enum EventKind {
    /// The process was started.
    Started {
        /// The child's process id.
        pid: u32,
    },
    /// The child is ready for the first time since it was started.
    Ready {
        /// Time since it was started.
        elapsed: Duration,
    },
    /// The child ended unexpectedly.
    Died {
        /// How the process ended.
        exit: UnexpectedExit,
        /// Delay before it is restarted.
        restart_delay: Duration,
    },
    /// The child could not be started.
    StartFailed {
        /// The cause of the failure.
        error: anyhow::Error,
        /// Delay until the next attempt.
        restart_delay: Duration,
    },
    /// The child was killed, because it did not stop when asked.
    Killed,
    /// A user has killed, started, paused or resumed the child in the console.
    Console(ConsoleCommand),
}

/// What the console does to a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConsoleCommand {
    /// Kill it, and do not restart it.
    Kill,
    /// Start it again after it was killed.
    Start,
    /// Stop its process without ending it.
    Pause,
    /// Let it continue.
    Continue,
}

/// An unexpected end of a child.
#[derive(Debug)]
pub(crate) struct UnexpectedExit {
    /// How it ended.
    pub(crate) status: ExitStatus,
    /// Whether it had been ready.
    pub(crate) was_ready: bool,
    /// Size of its log before this process was started, in bytes.
    pub(crate) log_offset: u64,
}

/// An event, and the child that it concerns.
#[derive(Debug)]
pub(crate) struct ChildEvent {
    /// Index of the child in the demo's plan.
    pub(crate) child: usize,
    /// The event.
    pub(crate) kind: EventKind,
}

/// How urgently a child has to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StopMode {
    /// Keep running.
    KeepRunning,
    /// SIGTERM, then SIGKILL after the grace period.
    Graceful,
    /// SIGKILL.
    Immediate,
}

/// Supervises one child until it has to stop.
pub(crate) struct Supervisor {
    /// Index of the child in the demo's plan.
    pub(crate) index: usize,
    /// What to start.
    pub(crate) spec: ChildSpec,
    /// This program, which is the default for children.
    pub(crate) binary: PathBuf,
    /// TLS settings for the readiness probe, if it needs them.
    pub(crate) tls: Option<ClientTls>,
    /// The user as which it connects to the store.
    pub(crate) login: Option<Credentials>,
    /// The file with the password of `login`, which the child reads itself so that it notices a
    /// change. With `None`, the password is passed in a variable.
    pub(crate) password_file: Option<String>,
    /// The directory of its log.
    pub(crate) data: Arc<DataDir>,
    /// The channel for its events. It is bounded: a supervisor waits until the demo has printed
    /// earlier ones.
    pub(crate) events: mpsc::Sender<ChildEvent>,
    /// Commands from the web console, with which users inject faults.
    pub(crate) commands: mpsc::Receiver<ConsoleCommand>,
    /// Tells it to stop.
    pub(crate) stop: watch::Receiver<StopMode>,
    /// Time between SIGTERM and SIGKILL.
    pub(crate) grace_period: Duration,
}

impl Supervisor {
    /// Runs until it has to stop, and returns when the child has ended.
    pub(crate) async fn run(mut self) {
        let mut restart_delay = BACKOFF_MIN;
        while *self.stop.borrow() == StopMode::KeepRunning {
            let started = Instant::now();
            let outcome = match self.start() {
                Ok((process, log_offset)) => match self.monitor(process, log_offset, started).await
                {
                    Some(RunOutcome::KilledFromConsole) => {
                        if self.wait_for_start_command().await {
                            continue;
                        }
                        return;
                    }
                    Some(outcome) => outcome,
                    None => return,
                },
                Err(error) => RunOutcome::StartFailed(error),
            };

            if started.elapsed() >= BACKOFF_RESET_AFTER {
                restart_delay = BACKOFF_MIN;
            }
            if let RunOutcome::Died(exit) = &outcome {
                restart_delay = restart_delay_after_signal(self.spec.role, exit.status)
                    .unwrap_or(restart_delay);
            }
            self.report(outcome.into_event(restart_delay)).await;

            tokio::select! {
                () = tokio::time::sleep(restart_delay) => {}
                () = wait_for_stop(&mut self.stop, StopMode::Graceful) => return,
            }
            restart_delay = (restart_delay * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        }
    }

    /// Starts the child. Also returns the size of its log before the start.
    fn start(&mut self) -> anyhow::Result<(Running, u64)> {
        if self.data.wipe_if_member_removed(&self.spec.name)? {
            // A node that was removed from the cluster joins again as a new member.
            plan::switch_to_join_flags(&mut self.spec.args);
        }

        let log = self.data.open_log(&self.spec.name)?;
        let log_offset = log.metadata()?.len();

        let program = Program {
            // No wrapper command precedes the binary on the command line.
            prefix: Vec::new(),
            binary: self
                .spec
                .program
                .clone()
                .unwrap_or_else(|| self.binary.clone()),
            arguments: self.spec.args.clone(),
            environment: self.login_variables(),
        };
        Ok((program.start(log)?, log_offset))
    }

    /// The environment variables with which the child logs in.
    fn login_variables(&self) -> Vec<(String, String)> {
        let Some(Credentials { name, password }) = &self.login else {
            return Vec::new();
        };

        let secret = match &self.password_file {
            Some(file) => ("QUORATE_PASSWORD_FILE".to_owned(), file.clone()),
            None => ("QUORATE_PASSWORD".to_owned(), password.clone()),
        };
        vec![("QUORATE_USER".to_owned(), name.clone()), secret]
    }

    /// Watches a running child until it ends. Returns `None` if it must not be restarted: it was
    /// stopped on request, or it is a user's command from `--run` that has succeeded.
    async fn monitor(
        &mut self,
        mut process: Running,
        log_offset: u64,
        started: Instant,
    ) -> Option<RunOutcome> {
        self.report(EventKind::Started { pid: process.id() }).await;

        let mut was_ready = false;
        let mut is_killed_from_console = false;
        loop {
            tokio::select! {
                // After a kill, commands stay queued, so that a start is not lost while the process
                // is ending.
                Some(command) = self.commands.recv(), if !is_killed_from_console => {
                    let signal = match command {
                        ConsoleCommand::Kill => Signal::KILL,
                        ConsoleCommand::Pause => Signal::STOP,
                        ConsoleCommand::Continue => Signal::CONT,
                        ConsoleCommand::Start => continue,
                    };
                    // Fails only if the process has already ended.
                    let _ = process.signal(signal);
                    is_killed_from_console = command == ConsoleCommand::Kill;
                    self.report(EventKind::Console(command)).await;
                }
                status = process.wait() => {
                    // Kills any processes that the child has left behind.
                    process.kill_rest();
                    if is_killed_from_console {
                        return Some(RunOutcome::KilledFromConsole);
                    }
                    return match status {
                        // A command of `--run` is not restarted after it has succeeded.
                        Ok(status) if status.success() && self.spec.role == Role::Extra => None,
                        Ok(status) => {
                            Some(RunOutcome::Died(UnexpectedExit { status, was_ready, log_offset }))
                        }
                        Err(error) => Some(RunOutcome::StartFailed(error.into())),
                    };
                }
                () = wait_for_stop(&mut self.stop, StopMode::Graceful) => break,
                () = wait_for_status(
                    self.spec.ready_url.as_deref(),
                    self.tls.as_ref(),
                    |status| status.is_success(),
                ), if !was_ready => {
                    was_ready = true;
                    self.report(EventKind::Ready { elapsed: started.elapsed() }).await;
                }
            }
        }

        self.terminate(process).await;
        None
    }

    /// Waits until the console starts the child again. Returns `false` if the demo ends before
    /// that.
    async fn wait_for_start_command(&mut self) -> bool {
        loop {
            tokio::select! {
                command = self.commands.recv() => match command {
                    Some(ConsoleCommand::Start) => {
                        self.report(EventKind::Console(ConsoleCommand::Start)).await;
                        return true;
                    }
                    Some(_) => {}
                    None => return false,
                },
                () = wait_for_stop(&mut self.stop, StopMode::Graceful) => return false,
            }
        }
    }

    /// Sends SIGTERM, and SIGKILL if the process does not end in time.
    async fn terminate(&mut self, mut process: Running) {
        // A paused process would not handle SIGTERM.
        let _ = process.signal(Signal::CONT);
        // Fails only if the process has already ended.
        let _ = process.signal(Signal::TERM);

        let grace_expired = tokio::time::sleep(self.grace_period);
        tokio::select! {
            _ = process.wait() => {
                // Kills any processes that the child has left behind.
                process.kill_rest();
                return;
            }
            () = grace_expired => {}
            () = wait_for_stop(&mut self.stop, StopMode::Immediate) => {}
        }

        self.report(EventKind::Killed).await;
        // Fails only if the process has already ended.
        let _ = process.kill().await;
    }

    async fn report(&self, kind: EventKind) {
        // The receiver is gone once the demo is ending.
        let _ = self
            .events
            .send(ChildEvent {
                child: self.index,
                kind,
            })
            .await;
    }
}

/// The delay before restarting a balancer or web app that a user has stopped or killed. It does
/// not grow, because the server has not crashed. The web apps are reached through the balancer, so
/// it is restarted at once after a graceful stop. `None` means that the usual backoff applies.
fn restart_delay_after_signal(role: Role, status: ExitStatus) -> Option<Duration> {
    let was_killed = status.signal() == Some(Signal::KILL.as_raw());
    match role {
        Role::Balancer if status.success() => Some(Duration::ZERO),
        Role::Balancer | Role::Web if status.success() || was_killed => Some(BACKOFF_MIN),
        _ => None,
    }
}

/// How one run of a child has ended.
enum RunOutcome {
    Died(UnexpectedExit),
    StartFailed(anyhow::Error),
    /// The console has killed it.
    KilledFromConsole,
}

impl RunOutcome {
    fn into_event(self, restart_delay: Duration) -> EventKind {
        match self {
            RunOutcome::Died(exit) => EventKind::Died {
                exit,
                restart_delay,
            },
            RunOutcome::StartFailed(error) => EventKind::StartFailed {
                error,
                restart_delay,
            },
            RunOutcome::KilledFromConsole => EventKind::Console(ConsoleCommand::Kill),
        }
    }
}

/// Completes when the child has to stop with at least this urgency, or when the sender is gone.
async fn wait_for_stop(stop: &mut watch::Receiver<StopMode>, urgency: StopMode) {
    // An error means that the demo has dropped its end, and is ending as well.
    let _ = stop.wait_for(|stop| *stop >= urgency).await;
}

/// Completes when the URL has responded with a wanted status, or at once if there is no URL.
pub(super) async fn wait_for_status(
    url: Option<&str>,
    tls: Option<&ClientTls>,
    is_wanted: fn(StatusCode) -> bool,
) {
    let Some(url) = url else { return };

    let started = Instant::now();
    loop {
        let response = get(url, tls.cloned(), PROBE_TIMEOUT).await;
        if response.is_ok_and(|(status, _)| is_wanted(status)) {
            return;
        }

        let interval = started.elapsed() / PROBE_INTERVAL_DIVISOR;
        tokio::time::sleep(interval.clamp(PROBE_INTERVAL_MIN, PROBE_INTERVAL_MAX)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_start_directly_after_a_kill_starts_the_child_again() {
        let (event_sender, mut events) = mpsc::channel(16);
        let (command_sender, commands) = mpsc::channel(2);
        let (stop_sender, stop) = watch::channel(StopMode::KeepRunning);
        let sleep: plan::ExtraCommand = "child=sleep 600".parse().unwrap();
        let supervisor = Supervisor {
            index: 0,
            spec: sleep.into_child_spec(),
            binary: PathBuf::new(),
            tls: None,
            login: None,
            password_file: None,
            data: Arc::new(DataDir::ephemeral().unwrap()),
            events: event_sender,
            commands,
            stop,
            grace_period: Duration::ZERO,
        };
        command_sender.send(ConsoleCommand::Kill).await.unwrap();
        command_sender.send(ConsoleCommand::Start).await.unwrap();
        // Without a sender, a supervisor that has lost the start ends instead of waiting.
        drop(command_sender);
        let task = tokio::spawn(supervisor.run());

        let mut starts = 0;
        while let Some(event) = events.recv().await {
            if matches!(event.kind, EventKind::Started { .. }) {
                starts += 1;
            }
            if starts == 2 {
                stop_sender.send_replace(StopMode::Immediate);
            }
        }

        task.await.unwrap();
        assert_eq!(starts, 2);
    }
}
