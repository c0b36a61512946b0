//! The thread that runs the writer, and what it shares with callers.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use crate::error::Failure;
use crate::options::Options;
use crate::state::State;
use crate::writer::{Driven, Writer};

/// State shared by callers and the writer.
pub(crate) struct SharedLog {
    pub(crate) state: Mutex<State>,
    pub(crate) wake: Condvar,
    /// Held while driving the log.
    pub(crate) writer: Mutex<Writer>,
    pub(crate) options: Options,
}

impl SharedLog {
    /// Runs the log's thread.
    fn run(&self) {
        let _alarm = Alarm(self);
        loop {
            let (driven, upkeep_due) = {
                let mut writer = self.writer.lock();
                (writer.step(&self.state, false), writer.upkeep_due())
            };
            let mut state = self.state.lock();
            match (driven, upkeep_due) {
                (Driven::Worked, _) => {}
                (Driven::Idle, Some(due)) => {
                    while !state.has_work()
                        && !state.closing
                        && !self.wake.wait_until(&mut state, due).timed_out()
                    {}
                }
                (Driven::Idle | Driven::Failed, _) => {
                    while !state.has_work() && !state.closing {
                        self.wake.wait(&mut state);
                    }
                }
                (Driven::Full, _) => {
                    let until = Instant::now() + self.options.full_retry;
                    while !state.closing && !self.wake.wait_until(&mut state, until).timed_out() {}
                }
            }
            if state.closing {
                break;
            }
        }
        self.drain();
    }

    /// Writes all queued requests, when the log is closed.
    pub(crate) fn drain(&self) {
        let mut writer = self.writer.lock();
        loop {
            match writer.step(&self.state, true) {
                Driven::Worked => {}
                Driven::Failed => return,
                Driven::Full => {
                    let text = "the log was closed while the disk was full";
                    self.state
                        .lock()
                        .fail(Failure::text(io::ErrorKind::StorageFull, text));
                    writer.abandon(&self.state);
                    return;
                }
                Driven::Idle => break,
            }
        }
        if let Err(error) = writer.seal() {
            writer.fail(&self.state, &error);
        }
    }
}

/// Notifies all waiting callers if the writer's thread panics.
struct Alarm<'a>(&'a SharedLog);

impl Drop for Alarm<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let failure = Failure::text(io::ErrorKind::Other, "the log's thread panicked");
            let dones = {
                let mut state = self.0.state.lock();
                state.fail(failure.clone());
                state.abandon()
            };
            for done in dones {
                done(Err(failure.to_io()));
            }
        }
    }
}

/// Starts the log's thread.
pub(crate) fn spawn(shared: &Arc<SharedLog>) -> io::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    thread::Builder::new()
        .name("wal".to_string())
        .spawn(move || shared.run())
}
