//! Shows on standard error what a salvage is doing.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use kv_process::{errln, plain::Plain};

const INTERVAL: Duration = Duration::from_secs(2);

/// Has the time of its last line, unless it is hidden.
pub(crate) struct Progress(Option<Instant>);

impl Progress {
    pub(crate) fn shown() -> Progress {
        Progress(Some(Instant::now()))
    }

    pub(crate) fn hidden() -> Progress {
        Progress(None)
    }

    pub(super) fn say(&mut self, line: impl Display) {
        if let Some(last) = &mut self.0 {
            errln!("{}", Plain(line));
            *last = Instant::now();
        }
    }

    pub(super) fn advance(&mut self, done: u64, all: u64) {
        if self.0.is_some_and(|last| last.elapsed() >= INTERVAL) {
            self.say(format_args!(
                "  {} %",
                done.saturating_mul(100) / all.max(1)
            ));
        }
    }
}
