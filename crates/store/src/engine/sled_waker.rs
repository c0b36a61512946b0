//! Wakes threads that wait for a write of sled that has failed.
//!
//! sled 0.34 writes on threads of its own. On one path, a failed write records its error without waking the waiters, so a flush that is
//! already waiting never returns, and the node neither works nor exits. Any later wait for durability finds the error, and wakes all others.

use std::{
    io,
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use super::guard::{Panicked, caught};

const INTERVAL: Duration = Duration::from_secs(1);

/// A thread that keeps a database open, until it is stopped.
#[derive(Debug)]
pub(super) struct Waker {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Result<(), Panicked>>,
}

impl Waker {
    pub(super) fn start(db: &sled::Db) -> io::Result<Waker> {
        let (stop, stopped) = mpsc::channel();
        let context = db.context.clone();
        let watch = move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if context.global_error().is_err() {
                    // Unlike a flush, this takes no lock that the waiting threads could hold. It returns the same error.
                    let _ = context.pagecache.log.make_stable(i64::MAX);
                }
            }
            // This is the last handle, and sled panics if closing fails.
            drop(context);
            Ok(())
        };
        let builder = thread::Builder::new().name("sled-waker".to_owned());
        let thread = builder.spawn(move || caught(watch).map(drop))?;
        Ok(Waker { stop, thread })
    }

    /// Closes the database, whose other handles must be gone.
    pub(super) fn stop(self) -> Result<(), Panicked> {
        drop(self.stop);
        self.thread.join().expect("its panics are caught")
    }
}
