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
use crate::http_get::get;

/// Pause between two readiness probes. It grows with the wait, so that probes do not slow down a
/// start on a busy machine.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(25);
const PROBE_PAUSE_MAX: Duration = Duration::from_millis(500);
/// A probe that takes longer counts as "not ready".
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause before a dead child is restarted. It doubles with each death, from the first value up to
/// the second.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// The pause is reset if a child has run for this long before it dies.
const HEALTHY_AFTER: Duration = Duration::from_secs(30);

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
        after: Duration,
    },
    /// The child ended unexpectedly.
    Died {
        /// How the process ended.
        death: Death,
        /// Pause before it is restarted.
        again_in: Duration,
    },
    /// The child could not be started.
    NotStarted {
        /// The cause of the failure.
        error: anyhow::Error,
        /// Pause until the next attempt.
        again_in: Duration,
    },
    /// The child was killed, because it did not stop when asked.
    Killed,
    /// A user has killed, started, paused or resumed the child in the console.
    Ordered(Order),
}

/// What the console does to a child.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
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
pub(crate) struct Death {
    /// How it ended.
    pub(crate) status: ExitStatus,
    /// Whether it had been ready.
    pub(crate) was_ready: bool,
    /// Size of its log before this process was started, in bytes.
    pub(crate) log_from: u64,
}

/// An event, and the child that it concerns.
#[derive(Debug)]
pub(crate) struct Event {
    /// Index of the child in the demo's plan.
    pub(crate) child: usize,
    /// The event.
    pub(crate) what: EventKind,
}

/// How urgently a child has to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stop {
    /// Keep running.
    No,
    /// SIGTERM, then SIGKILL after the grace period.
    Politely,
    /// SIGKILL.
    Now,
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
    /// The file with that password, which the child reads itself so that it notices a change.
    pub(crate) password_file: Option<String>,
    /// The directory of its log.
    pub(crate) data: Arc<DataDir>,
    /// The channel for its events. It is bounded: a supervisor waits until the demo has printed
    /// earlier ones.
    pub(crate) events: mpsc::Sender<Event>,
    /// What the console does to it.
    pub(crate) orders: mpsc::Receiver<Order>,
    /// Tells it to stop.
    pub(crate) stop: watch::Receiver<Stop>,
    /// Time between SIGTERM and SIGKILL.
    pub(crate) grace: Duration,
}

impl Supervisor {
    /// Runs until it has to stop, and returns when the child has ended.
    pub(crate) async fn run(mut self) {
        let mut pause = BACKOFF_MIN;
        while *self.stop.borrow() == Stop::No {
            let started = Instant::now();
            let died = match self.start() {
                Ok((running, log_from)) => match self.watch(running, log_from, started).await {
                    Some(End::Ordered) => {
                        if self.started_again().await {
                            continue;
                        }
                        return;
                    }
                    Some(end) => end,
                    None => return,
                },
                Err(error) => End::NotStarted(error),
            };
            if started.elapsed() >= HEALTHY_AFTER {
                pause = BACKOFF_MIN;
            }
            if let End::Died(death) = &died {
                pause = pause_after_signal(self.spec.role, death.status).unwrap_or(pause);
            }
            self.report(died.into_event(pause)).await;
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = stopping(&mut self.stop, Stop::Politely) => return,
            }
            pause = (pause * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        }
    }

    /// Starts the child. Also returns the size of its log before the start.
    fn start(&mut self) -> anyhow::Result<(Running, u64)> {
        if self.data.empty_if_removed(&self.spec.name)? {
            plan::join(&mut self.spec.args);
        }
        let log = self.data.open_log(&self.spec.name)?;
        let log_from = log.metadata()?.len();
        let environment = self
            .login
            .iter()
            .flat_map(|Credentials { name, password }| {
                let secret = match &self.password_file {
                    Some(file) => ("QUORATE_PASSWORD_FILE", file),
                    None => ("QUORATE_PASSWORD", password),
                };
                let variables = [("QUORATE_USER", name), secret];
                variables.map(|(variable, value)| (variable.to_owned(), value.clone()))
            });
        let program = Program {
            prefix: Vec::new(),
            binary: self
                .spec
                .program
                .clone()
                .unwrap_or_else(|| self.binary.clone()),
            arguments: self.spec.args.clone(),
            environment: environment.collect(),
        };
        Ok((program.start(log)?, log_from))
    }

    /// Watches a running child. Returns `None` once it was stopped on request.
    async fn watch(
        &mut self,
        mut running: Running,
        log_from: u64,
        started: Instant,
    ) -> Option<End> {
        self.report(EventKind::Started { pid: running.id() }).await;
        let mut was_ready = false;
        let mut is_killed = false;
        loop {
            tokio::select! {
                Some(order) = self.orders.recv() => {
                    let signal = match order {
                        Order::Kill => Signal::KILL,
                        Order::Pause => Signal::STOP,
                        Order::Continue => Signal::CONT,
                        Order::Start => continue,
                    };
                    // Fails only if the process has already ended.
                    is_killed |= running.signal(signal).is_ok() && order == Order::Kill;
                    self.report(EventKind::Ordered(order)).await;
                }
                status = running.wait() => {
                    running.kill_rest();
                    if is_killed {
                        return Some(End::Ordered);
                    }
                    return Some(match status {
                        // An extra command that has done its work.
                        Ok(status) if status.success() && self.spec.role == Role::Extra => return None,
                        Ok(status) => End::Died(Death { status, was_ready, log_from }),
                        Err(error) => End::NotStarted(error.into()),
                    });
                }
                () = stopping(&mut self.stop, Stop::Politely) => break,
                () = responds(self.spec.ready_url.as_deref(), self.tls.as_ref(), |status| status.is_success()), if !was_ready => {
                    was_ready = true;
                    self.report(EventKind::Ready { after: started.elapsed() }).await;
                }
            }
        }
        self.end(running).await;
        None
    }

    /// Waits until the console starts the child again. Returns `false` if the demo ends before
    /// that.
    async fn started_again(&mut self) -> bool {
        loop {
            tokio::select! {
                order = self.orders.recv() => match order {
                    Some(Order::Start) => {
                        self.report(EventKind::Ordered(Order::Start)).await;
                        return true;
                    }
                    Some(_) => {}
                    None => return false,
                },
                () = stopping(&mut self.stop, Stop::Politely) => return false,
            }
        }
    }

    async fn end(&mut self, mut running: Running) {
        // A paused process would not handle SIGTERM.
        let _ = running.signal(Signal::CONT);
        // Fails only if the process has already ended.
        let _ = running.signal(Signal::TERM);
        let too_long = tokio::time::sleep(self.grace);
        tokio::select! {
            _ = running.wait() => return running.kill_rest(),
            () = too_long => {}
            () = stopping(&mut self.stop, Stop::Now) => {}
        }
        self.report(EventKind::Killed).await;
        // Fails only if the process has already ended.
        let _ = running.kill().await;
    }

    async fn report(&self, what: EventKind) {
        // The receiver is gone once the demo is ending.
        let _ = self
            .events
            .send(Event {
                child: self.index,
                what,
            })
            .await;
    }
}

/// The pause before restarting a balancer or web app that somebody has stopped or killed. It does
/// not grow, because the server has not crashed. The site is closed without the balancer, so that
/// one returns from a graceful stop at once.
fn pause_after_signal(role: Role, status: ExitStatus) -> Option<Duration> {
    let was_killed = status.signal() == Some(Signal::KILL.as_raw());
    match role {
        Role::Balancer if status.success() => Some(Duration::ZERO),
        Role::Balancer | Role::Web if status.success() || was_killed => Some(BACKOFF_MIN),
        _ => None,
    }
}

enum End {
    Died(Death),
    NotStarted(anyhow::Error),
    /// The console has killed it.
    Ordered,
}

impl End {
    fn into_event(self, again_in: Duration) -> EventKind {
        match self {
            End::Died(death) => EventKind::Died { death, again_in },
            End::NotStarted(error) => EventKind::NotStarted { error, again_in },
            End::Ordered => EventKind::Ordered(Order::Kill),
        }
    }
}

/// Completes when the child has to stop with at least this urgency, or when the sender is gone.
async fn stopping(stop: &mut watch::Receiver<Stop>, least: Stop) {
    // An error means that the demo has dropped its end, and is ending as well.
    let _ = stop.wait_for(|stop| *stop >= least).await;
}

/// Completes when the URL has responded with a wanted status.
pub(super) async fn responds(
    url: Option<&str>,
    tls: Option<&ClientTls>,
    is_wanted: fn(StatusCode) -> bool,
) {
    let Some(url) = url else { return };
    let started = Instant::now();
    loop {
        let answer = get(url, tls.cloned(), PROBE_TIMEOUT).await;
        if answer.is_ok_and(|(status, _)| is_wanted(status)) {
            return;
        }
        tokio::time::sleep((started.elapsed() / 20).clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX)).await;
    }
}
