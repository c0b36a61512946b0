//! Shows the progress of a phase on standard error: as a bar on a terminal, and otherwise as a line
//! every few seconds. Standard output has only the report, which programs parse.

use std::io::IsTerminal;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use kv_process::errln;
use tokio::time::Instant;

/// How often the position should be updated.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Seconds between lines. A shorter phase prints none.
const LINE_INTERVAL_S: u64 = 5;

/// The progress of one phase of a benchmark.
pub(super) enum Progress {
    Bar(ProgressBar),
    Lines(ProgressLines),
}

impl Progress {
    /// `total` is `None` if the phase ends after a duration.
    pub(super) fn start(name: &'static str, total: Option<u64>) -> Progress {
        if std::io::stderr().is_terminal() {
            Progress::Bar(new_bar(name, total))
        } else {
            Progress::Lines(ProgressLines::start(name, total))
        }
    }

    pub(super) fn set_position(&self, position: u64) {
        match self {
            Progress::Bar(bar) => bar.set_position(position),
            Progress::Lines(lines) => {
                if let Some(line) = lines.take_due_line(position) {
                    errln!("{line}");
                }
            }
        }
    }

    pub(super) fn finish(&self) {
        if let Progress::Bar(bar) = self {
            bar.finish_and_clear();
        }
    }
}

/// A bar, or a spinner if `total` is `None`.
fn new_bar(name: &'static str, total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total),
            "{msg} [{bar:40}] {pos}/{len}  {per_sec}  {eta} left",
        ),
        None => (
            ProgressBar::new_spinner(),
            "{msg} {spinner} {pos}  {per_sec}  {elapsed}",
        ),
    };

    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar.set_message(name);
    bar
}

/// Progress for a log file or a pipe.
pub(super) struct ProgressLines {
    name: &'static str,
    total: Option<u64>,
    started: Instant,
    /// The number of whole intervals that had passed at the latest update.
    intervals: AtomicU64,
}

impl ProgressLines {
    fn start(name: &'static str, total: Option<u64>) -> ProgressLines {
        ProgressLines {
            name,
            total,
            started: Instant::now(),
            intervals: AtomicU64::new(0),
        }
    }

    /// Returns a line for the first update in each interval, except in the first interval.
    fn take_due_line(&self, position: u64) -> Option<String> {
        let seconds = self.started.elapsed().as_secs();
        let intervals = seconds / LINE_INTERVAL_S;
        if self.intervals.swap(intervals, Relaxed) == intervals {
            return None;
        }

        let name = self.name;
        Some(match self.total {
            Some(total) => format!("{name}: {position} of {total} after {seconds} s"),
            None => format!("{name}: {position} after {seconds} s"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_long_phase_has_one_progress_line_per_interval() {
        let progress = ProgressLines::start("fill", Some(100));
        let mut lines = Vec::new();
        for position in 0..14 {
            lines.extend(progress.take_due_line(position));
            tokio::time::advance(Duration::from_secs(1)).await;
        }

        assert_eq!(
            lines,
            ["fill: 5 of 100 after 5 s", "fill: 10 of 100 after 10 s"]
        );
    }
}
