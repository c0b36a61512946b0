//! Stop signals, and a deadline for stopping.

use std::{
    io, process,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use tokio::signal::unix::{SignalKind, signal};

/// Returns a future that completes when the process is asked to stop by SIGTERM or SIGINT. The
/// signal handlers are installed by this call, not by the first poll.
///
/// # Errors
/// If the signal handlers cannot be installed.
pub fn asked() -> io::Result<impl Future<Output = ()> + Send + 'static> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

/// Ends the process with an error, unless this is dropped in time.
///
/// The timer uses its own thread, because all threads of the runtime may be blocked.
#[derive(Debug)]
pub struct Deadline {
    _cancel_on_drop: mpsc::Sender<()>,
}

impl Deadline {
    /// Starts the deadline.
    pub fn new(timeout: Duration) -> Deadline {
        let (sender, receiver) = mpsc::channel::<()>();
        thread::spawn(move || {
            if receiver.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
                tracing::error!(
                    "did not stop within {} s: exiting anyway",
                    timeout.as_secs()
                );
                process::exit(1);
            }
        });
        Deadline {
            _cancel_on_drop: sender,
        }
    }
}
