//! Signals that a command handles before it ends.

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::exit::Failure;

/// The signals that end a command which has to clean up or print results first.
pub(crate) struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Interrupts {
    pub(crate) fn listen() -> Result<Interrupts, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| {
                Failure::usage(
                    format!("cannot handle signals: {error}"),
                    "check whether the system is short of resources",
                )
            })
        };

        Ok(Interrupts {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Waits for SIGINT, SIGTERM or SIGHUP.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }

    /// Waits for SIGTERM only, so that it can be forwarded to a child process. A SIGINT from the
    /// terminal reaches the child directly.
    pub(crate) async fn wait_for_sigterm(&mut self) {
        self.terminate.recv().await;
    }
}
