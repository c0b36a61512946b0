//! Shows on standard error what a salvage is doing.
//!
//! A salvage creates a backup from the readable parts of a damaged data directory.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use kv_process::{errln, plain::EscapeControls};

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Prints the current step and its percentage.
pub(crate) struct Progress {
    /// `None` if the output is hidden.
    last_printed_at: Option<Instant>,
}

impl Progress {
    pub(crate) fn visible() -> Progress {
        Progress {
            last_printed_at: Some(Instant::now()),
        }
    }

    pub(crate) fn hidden() -> Progress {
        Progress {
            last_printed_at: None,
        }
    }

    /// Prints a line with its control characters escaped, unless the output is hidden.
    pub(super) fn print_line(&mut self, line: impl Display) {
        if let Some(last) = &mut self.last_printed_at {
            errln!("{}", EscapeControls(line));
            *last = Instant::now();
        }
    }

    /// Prints the percentage, unless something was printed within the last `REPORT_INTERVAL`.
    pub(super) fn report_percentage(&mut self, done: u64, total: u64) {
        if self
            .last_printed_at
            .is_some_and(|last| last.elapsed() >= REPORT_INTERVAL)
        {
            self.print_line(format_args!(
                "  {} %",
                done.saturating_mul(100) / total.max(1)
            ));
        }
    }
}
