//! Checks at startup that the process may start the threads that a node needs.
//!
//! The libraries do not report a refused thread: tokio queues the blocking work, and sled logs a
//! warning. The node would then hang while it still passes its liveness probe.

use std::{io, thread};

use parking_lot::RwLock;

/// The threads that a node starts besides its workers: those of the log, the store and sled, and
/// some for blocking work.
const REQUIRED_THREADS: usize = 16;

/// The system has refused a thread.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot start {REQUIRED_THREADS} more threads: {0}. Raise the limit on threads (`ulimit -u`, \
     TasksMax, or the container's limit on PIDs) or on virtual memory (`ulimit -v`, LimitAS)"
)]
pub(crate) struct ThreadLimitError(io::Error);

/// Starts the required number of threads, and ends them again.
pub(crate) fn check_thread_limit() -> Result<(), ThreadLimitError> {
    run_at_once((0..REQUIRED_THREADS).map(|_| thread::Builder::new())).map_err(ThreadLimitError)
}

/// Starts threads that all stay alive until the last one has started or has been refused.
fn run_at_once(builders: impl Iterator<Item = thread::Builder>) -> io::Result<()> {
    let gate = RwLock::new(());
    thread::scope(|scope| {
        let _closed = gate.write();
        for builder in builders {
            builder.spawn_scoped(scope, || drop(gate.read()))?;
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_thread_is_an_error_and_releases_the_others() {
        check_thread_limit().unwrap();

        let impossible = thread::Builder::new().stack_size(usize::MAX / 4);
        assert!(run_at_once([thread::Builder::new(), impossible].into_iter()).is_err());
    }
}
