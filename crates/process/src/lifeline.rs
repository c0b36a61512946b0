//! Decides when a server stops: on SIGTERM or SIGINT and, as a child of `quorate demo`, when the
//! parent has ended.
//!
//! The parent holds the other end of the child's standard input and never writes to it. When the
//! parent exits, even by SIGKILL, the kernel closes that end, and the child reads end of file.

use std::io::Read;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::{child::EXIT_WITH_PARENT, stop::asked as catch_stop_signals};

/// How long a child can take to stop after its parent has ended. Then it exits.
const ORPHAN_STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Completes once this process is asked to stop.
///
/// Signals are caught from the moment of this call, not from the first poll.
///
/// # Errors
/// If the signals cannot be caught.
pub fn shutdown() -> std::io::Result<impl Future<Output = ()> + Send + 'static> {
    let stop_signal = catch_stop_signals()?;
    let parent_exit = std::env::var_os(EXIT_WITH_PARENT).map(|_| watch_parent_exit());

    Ok(async move {
        let parent_exit = async {
            match parent_exit {
                Some(receiver) => drop(receiver.await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = stop_signal => {}
            () = parent_exit => {}
        }
    })
}

/// Completes at the end of standard input. A separate thread waits for it, because a read of
/// standard input cannot be cancelled, and would keep the runtime from stopping.
fn watch_parent_exit() -> oneshot::Receiver<()> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let mut byte = [0];
        loop {
            match std::io::stdin().lock().read(&mut byte) {
                Ok(0) => break,
                Err(error) if error.kind() != std::io::ErrorKind::Interrupted => break,
                Ok(_) | Err(_) => {}
            }
        }
        drop(sender);

        // If stopping hangs, the process exits anyway.
        std::thread::sleep(ORPHAN_STOP_TIMEOUT);
        std::process::exit(1);
    });
    receiver
}
