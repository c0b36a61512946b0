//! Signals that a command handles before it ends.

use std::{cell::Cell, pin::pin};

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::exit::Failure;

tokio::task_local! {
    /// Whether the command in [`cancel_unless_handled`] has begun to handle signals itself.
    static HANDLES_SIGNALS: Cell<bool>;
}

/// Runs a command, and cancels it when `interrupt` completes. A command that has called
/// [`Interrupts::listen`] gets the signal itself, so it is left to clean up and report.
pub(crate) async fn cancel_unless_handled<T>(
    command: impl Future<Output = T>,
    interrupt: impl Future<Output = ()>,
) -> Option<T> {
    let supervised = async {
        let mut command = pin!(command);
        tokio::select! {
            output = &mut command => return Some(output),
            () = interrupt => {}
        }

        if HANDLES_SIGNALS.with(Cell::get) {
            Some(command.await)
        } else {
            None
        }
    };
    HANDLES_SIGNALS.scope(Cell::new(false), supervised).await
}

/// The signals that end a command which has to clean up or print results first.
pub(crate) struct Interrupts {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Interrupts {
    pub(crate) fn listen() -> Result<Interrupts, Failure> {
        // The variable is only set for commands at the interactive prompt.
        let _ = HANDLES_SIGNALS.try_with(|handles_signals| handles_signals.set(true));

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

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    /// Interrupts a command that has begun, and that can only finish after the interrupt.
    async fn interrupt_command(handles_signals: bool) -> Option<&'static str> {
        let (begin, has_begun) = oneshot::channel();
        let (signal, is_signalled) = oneshot::channel();
        let command = async {
            if handles_signals {
                drop(Interrupts::listen().unwrap());
            }
            begin.send(()).unwrap();
            is_signalled.await.unwrap();
            "cleaned up"
        };
        let interrupt = async {
            has_begun.await.unwrap();
            signal.send(()).unwrap();
        };
        cancel_unless_handled(command, interrupt).await
    }

    #[tokio::test]
    async fn only_a_command_that_handles_signals_outlives_an_interrupt() {
        assert_eq!(interrupt_command(true).await, Some("cleaned up"));
        assert_eq!(interrupt_command(false).await, None);
    }
}
