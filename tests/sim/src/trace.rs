//! A hash of everything that happened in a run. Two runs of a seed must have the same hash.

use std::{fmt, sync::OnceLock};

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing_subscriber::fmt::{format::Writer, time::FormatTime};

/// The trace of a run.
pub(crate) struct Trace {
    started: Instant,
    is_verbose: bool,
    state: Mutex<TraceState>,
}

#[derive(Default)]
struct TraceState {
    hash: u64,
    event_count: u64,
}

impl Trace {
    /// An empty trace. If `is_verbose`, each line is also printed to standard error.
    pub(crate) fn new(is_verbose: bool) -> Trace {
        Trace {
            started: Instant::now(),
            is_verbose,
            state: Mutex::default(),
        }
    }

    /// Nanoseconds of simulated time since the run began.
    pub(crate) fn now_ns(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    /// Adds an event to the hash: the current time, and the `numbers` that describe the event.
    pub(crate) fn record(&self, numbers: &[u64]) {
        let now = self.now_ns();
        let mut state = self.state.lock();
        state.event_count += 1;
        for number in [now].iter().chain(numbers) {
            // This is the mixing step of FxHash.
            state.hash = (state.hash.rotate_left(5) ^ number).wrapping_mul(0x517c_c1b7_2722_0a95);
        }
    }

    /// Adds an event with a description.
    pub(crate) fn log(&self, line: fmt::Arguments<'_>) {
        let text = line.to_string();
        self.record(&[u64::from(crc32c::crc32c(text.as_bytes()))]);
        if self.is_verbose {
            eprintln!("{:>10.3} {text}", self.now_ns() as f64 / 1e9);
        }
    }

    /// The hash, and the number of events in it.
    pub(crate) fn hash_and_event_count(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.hash, state.event_count)
    }
}

/// Formats the timestamps in the nodes' logs as simulated seconds since the first line.
#[derive(Default)]
pub(crate) struct SimulatedTime(OnceLock<Instant>);

impl FormatTime for SimulatedTime {
    fn format_time(&self, out: &mut Writer<'_>) -> fmt::Result {
        write!(
            out,
            "{:>10.3}",
            self.0.get_or_init(Instant::now).elapsed().as_secs_f64()
        )
    }
}
