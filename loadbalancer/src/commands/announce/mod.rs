//! `quorate announce`: runs a server that knows nothing of the store, and announces it to the
//! balancers while it runs.
//!
//! To stop without losing a request, the order matters: withdraw the announcement, wait until the
//! balancers have closed their connections (`drain`), and only then ask the server to stop. The
//! server must therefore not get a stop signal in any other way (`child`).

mod args;
mod child;
mod drain;
mod occupant;
mod signals;
mod sockets;

use std::ffi::OsString;
use std::io;
use std::pin::pin;
use std::time::Duration;

use kv_client::{Announcement, Client};
use kv_process::child::Signal;
use tokio::time::{Instant, sleep};

pub use self::args::{Args, Invalid};
use self::child::Child;
pub use self::child::run_helper;
use self::occupant::Occupant;
use self::signals::SignalListener;
use super::probe::Probe;
use super::services::fetch_warnings;
use crate::services::ParsedAnnouncement;
use crate::upstream::seed::Seed;

/// Pause between two checks of an instance that has not been healthy yet.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How long an instance may take to become healthy before the first warning is logged.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(5);
/// Time between further warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How many times the announcement is looked for in the store, to check it for rejected paths.
const READ_BACK_ATTEMPTS_MAX: u32 = 120;
/// Pause before each of these attempts.
const READ_BACK_INTERVAL: Duration = Duration::from_millis(500);

/// Why `quorate announce` has failed. Its command no longer runs.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The store has refused the announcement.
    #[error(transparent)]
    Refused(#[from] kv_client::Error),
    /// Signals cannot be caught, or no process can be started.
    #[error("cannot supervise the command")]
    System(#[from] io::Error),
}

/// An instance that is ready to be run and announced.
#[derive(Debug)]
pub struct Announcer {
    announcement: Announcement,
    /// The server's host and port.
    endpoint: Seed,
    instance: ParsedAnnouncement,
    probe: Probe,
    command: Vec<OsString>,
    drain_timeout: Duration,
}

impl Announcer {
    /// Checks the arguments. Nothing is started or sent.
    ///
    /// # Errors
    /// [`Invalid`].
    pub fn new(args: Args) -> Result<Announcer, Invalid> {
        let system = rustix::system::uname();
        let (announcement, endpoint, instance) =
            args.build_announcement(&system.nodename().to_string_lossy())?;

        Ok(Announcer {
            announcement,
            endpoint,
            instance,
            probe: Probe::new(args.probe)?,
            command: args.command,
            drain_timeout: args.drain_timeout,
        })
    }

    /// Runs until the command has ended or, without one, until this process is asked to stop.
    /// Returns the exit code.
    ///
    /// The program must call [`run_helper`] when it starts, because it runs copies of itself to
    /// start the command and to clean up after it. It must have no other child processes.
    ///
    /// # Errors
    /// [`Failure`].
    pub async fn run(self, client: Client) -> Result<u8, Failure> {
        let mut signals = SignalListener::listen()?;
        if self.command.is_empty() {
            let occupant = None;
            self.announce(client, occupant, signals.wait_for_termination())
                .await?;
            return Ok(0);
        }

        let occupant = self.find_occupant().await;
        let mut child = Child::start(&self.command)?;
        let code = self
            .supervise(client, occupant, &mut child, &mut signals)
            .await;
        child.terminate().await;
        Ok(code?)
    }

    /// The server that passes the health check although the command has not been started. A proxy
    /// that forwards to the command does not count, because its check fails until then.
    async fn find_occupant(&self) -> Option<Occupant<'_>> {
        self.probe
            .check_briefly(&self.endpoint, &self.instance)
            .await
            .ok()?;
        Some(Occupant::at(&self.endpoint).await)
    }

    /// Announces the running command, and stops it gracefully on a signal. Returns its exit code.
    async fn supervise(
        &self,
        client: Client,
        occupant: Option<Occupant<'_>>,
        child: &mut Child,
        signals: &mut SignalListener,
    ) -> Result<u8, kv_client::Error> {
        let mut event = None;
        let until_event = async { event = Some(next_event(child, signals).await) };
        let was_announced = self.announce(client, occupant, until_event).await?;

        // Let requests finish, unless the command exits or a second signal arrives.
        if was_announced && matches!(event, Some(SupervisorEvent::Stop(_))) {
            tokio::select! {
                () = drain::wait(self.endpoint.port, self.drain_timeout) => {}
                next = next_event(child, signals) => event = Some(next),
            }
        }

        if let Some(SupervisorEvent::Stop(signal)) = event {
            tracing::info!("asking the command to stop");
            match signal {
                // Like a terminal, send SIGINT to all processes. A shell script does not act on it
                // until the program that it runs has ended.
                Signal::INT => child.signal_all(signal),
                // SIGTERM goes only to the main process, which stops its workers in its own order.
                _ => child.signal(signal),
            }
        }

        // Wait for the exit. Any further stop signal goes to all processes of the command.
        loop {
            match next_event(child, signals).await {
                SupervisorEvent::Stop(signal) => child.signal_all(signal),
                SupervisorEvent::Exited(code) => return Ok(code),
            }
        }
    }

    /// Announces the instance from when it is healthy until `stop` resolves. Returns whether it has
    /// been healthy.
    ///
    /// The announcement stays if the instance becomes unhealthy later. The balancers check it
    /// themselves, and can show it as down only while they know it.
    async fn announce(
        &self,
        client: Client,
        occupant: Option<Occupant<'_>>,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<bool, kv_client::Error> {
        let mut stop = pin!(stop);
        tokio::select! {
            () = &mut stop => return Ok(false),
            () = self.wait_until_healthy(occupant) => {}
        }

        // `try_keep` writes the announcement and renews its lease until `stop` resolves. The other
        // branch never completes, so that only `try_keep` ends the `select!`.
        let log_warnings = async {
            self.warn_about_rejected_paths(&client).await;
            std::future::pending().await
        };
        tokio::select! {
            result = Box::pin(self.announcement.try_keep(client.clone(), stop)) => result.map(|()| true),
            never = Box::pin(log_warnings) => never,
        }
    }

    /// Warns if another service has one of the paths. The store accepts the announcement anyway,
    /// so the conflict would otherwise be reported only by the balancers.
    async fn warn_about_rejected_paths(&self, client: &Client) {
        for _ in 0..READ_BACK_ATTEMPTS_MAX {
            sleep(READ_BACK_INTERVAL).await;
            match fetch_warnings(client, self.announcement.key()).await {
                Ok(Some(problems)) => {
                    for problem in problems {
                        tracing::warn!("{}", problem.reason);
                    }
                    return;
                }
                // The error is permanent, for example because this user may not read the keys of
                // other services.
                Err(error) if error.is_refusal() => return,
                // The announcement is not in the store yet, or the store is unavailable.
                Ok(None) | Err(_) => {}
            }
        }
    }

    async fn wait_until_healthy(&self, occupant: Option<Occupant<'_>>) {
        if let Some(occupant) = occupant {
            occupant.wait_until_replaced().await;
        }

        let mut warn_at = Instant::now() + FIRST_WARNING_DELAY;
        while let Err(failure) = self.probe.check(&self.endpoint, &self.instance).await {
            if Instant::now() >= warn_at {
                warn_at = Instant::now() + WARNING_INTERVAL;
                let address = self.endpoint.url();
                tracing::warn!(
                    "not announced yet, because {address} does not pass its health check: {failure}"
                );
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

enum SupervisorEvent {
    /// This process is asked to stop.
    Stop(Signal),
    /// The command has ended with this exit code.
    Exited(u8),
}

/// Waits until the command ends or SIGTERM or SIGINT arrives, and passes all other signals on to
/// the command in the meantime. Cancel-safe.
async fn next_event(child: &mut Child, signals: &mut SignalListener) -> SupervisorEvent {
    loop {
        tokio::select! {
            code = child.wait() => return SupervisorEvent::Exited(code),
            signal = signals.next() => match signal {
                Signal::TERM | Signal::INT => return SupervisorEvent::Stop(signal),
                _ => child.signal(signal),
            },
        }
    }
}
