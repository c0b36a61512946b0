//! The thread that runs the writer, and what it shares with callers.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use crate::error::LogFailure;
use crate::options::Options;
use crate::state::SharedState;
use crate::writer::{Driven, Writer};

/// State shared by callers and the writer.
pub(crate) struct SharedLog {
    pub(crate) state: Mutex<SharedState>,
    pub(crate) wakeup: Condvar,
    /// Held by the thread that is writing a batch.
    pub(crate) writer: Mutex<Writer>,
    pub(crate) options: Options,
}

impl SharedLog {
    /// The main loop of the log's thread. Each step of the writer writes at most one batch. Its
    /// outcome, a `Driven`, determines what the thread waits for before the next step.
    fn run(&self) {
        let is_draining = false;
        let _panic_guard = PanicGuard(self);
        loop {
            let (outcome, maintenance_due_at) = {
                let mut writer = self.writer.lock();
                (
                    writer.step(&self.state, is_draining),
                    writer.maintenance_due_at(),
                )
            };

            let mut state = self.state.lock();
            match (outcome, maintenance_due_at) {
                // A batch was written, and more may be queued.
                (Driven::Worked, _) => {}
                // Wait for a request, or until maintenance is due.
                (Driven::Idle, Some(due)) => {
                    while !state.has_work()
                        && !state.is_closing
                        && !self.wakeup.wait_until(&mut state, due).timed_out()
                    {
                    }
                }
                // Wait for a request, or until the log is closed.
                (Driven::Idle | Driven::Failed, _) => {
                    while !state.has_work() && !state.is_closing {
                        self.wakeup.wait(&mut state);
                    }
                }
                (Driven::Full, _) => {
                    // The disk is full, so new requests do not end this wait.
                    let retry_delay = self.options.full_retry;
                    let retry_at = Instant::now() + retry_delay;
                    while !state.is_closing
                        && !self.wakeup.wait_until(&mut state, retry_at).timed_out()
                    {
                    }
                }
            }

            if state.is_closing {
                break;
            }
        }

        self.drain();
    }

    /// Writes all queued requests, when the log is closed.
    pub(crate) fn drain(&self) {
        let mut writer = self.writer.lock();
        let is_draining = true;
        loop {
            match writer.step(&self.state, is_draining) {
                Driven::Worked => {}
                Driven::Failed => return,
                Driven::Full => {
                    let text = "the log was closed while the disk was full";
                    self.state
                        .lock()
                        .fail(LogFailure::from_message(io::ErrorKind::StorageFull, text));
                    writer.fail_pending_requests(&self.state);
                    return;
                }
                Driven::Idle => break,
            }
        }

        if let Err(error) = writer.close() {
            writer.fail(&self.state, &error);
        }
    }
}

/// Notifies all waiting callers if the writer's thread panics.
struct PanicGuard<'a>(&'a SharedLog);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let failure =
                LogFailure::from_message(io::ErrorKind::Other, "the log's thread panicked");
            let callbacks = {
                let mut state = self.0.state.lock();
                state.fail(failure.clone());
                state.drain_callbacks()
            };
            for callback in callbacks {
                callback(Err(failure.to_io_error()));
            }
        }
    }
}

/// Starts the log's thread.
pub(crate) fn spawn_writer(shared: &Arc<SharedLog>) -> io::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    thread::Builder::new()
        .name("wal".to_string())
        .spawn(move || shared.run())
}
