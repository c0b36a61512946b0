//! Extends faults and runs until the clients have done enough for a conclusive result. On a busy
//! machine, no fixed duration guarantees that.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::workload::{OPERATIONS_DURING_FAULT_MIN, Recorder};

/// Minimum number of answered operations per fault. A run with fewer is inconclusive.
pub(crate) const OPERATIONS_PER_FAULT_MIN: u64 = 100;
/// The longest extension of a fault or a run. If the load is still too low, the run is
/// inconclusive.
const EXTENSION_MAX: Duration = Duration::from_secs(20);
/// Interval between two counts of the operations.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Decides when one fault may be undone.
pub(crate) struct FaultTimer {
    recorder: Recorder,
    /// When the fault was injected, in nanoseconds since the run began.
    start_ns: u64,
    duration: Duration,
    /// Set when the fault is first extended, so that all its steps share one limit.
    extension_deadline: OnceLock<Instant>,
}

impl FaultTimer {
    pub(crate) fn new(recorder: &Recorder, start_ns: u64, duration: Duration) -> FaultTimer {
        FaultTimer {
            recorder: recorder.clone(),
            start_ns,
            duration,
            extension_deadline: OnceLock::new(),
        }
    }

    /// The planned duration of the fault, or of each step if it has several.
    pub(crate) fn duration(&self) -> Duration {
        self.duration
    }

    /// Sleeps for the planned duration, and then while the fault needs more load.
    pub(crate) async fn wait_for_duration_and_load(&self) {
        sleep(self.duration).await;
        self.wait_for_load().await;
    }

    pub(super) async fn wait_for_load(&self) {
        while self.needs_more_load() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether too few operations have started during the fault, and it may still be extended. The
    /// extension begins with the first call.
    pub(super) fn needs_more_load(&self) -> bool {
        let now = Instant::now();
        let deadline = *self.extension_deadline.get_or_init(|| now + EXTENSION_MAX);
        now < deadline
            && self.recorder.key_operations_since(self.start_ns) < OPERATIONS_DURING_FAULT_MIN
    }
}

/// Waits until enough operations were answered for a run with this many faults, but at most for
/// `EXTENSION_MAX`.
pub(crate) async fn wait_for_answered_operations(recorder: &Recorder, fault_count: usize) {
    let required = OPERATIONS_PER_FAULT_MIN * fault_count as u64;
    let deadline = Instant::now() + EXTENSION_MAX;
    while recorder.success_count() < required && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_checkers::history::{Keys, Outcome, Request};

    use super::*;

    const FAULT_START_NS: u64 = 1;

    fn record_operation(recorder: &Recorder, start_ns: u64) {
        let request = Request::Delete {
            keys: Keys::Key("key".to_owned()),
        };
        let outcome = Outcome::Failed("no leader".to_owned());
        recorder.record(recorder.next_client_id(), "n1", start_ns, request, outcome);
    }

    #[test]
    fn fault_lasts_until_enough_operations_have_started_during_it() {
        let recorder = Recorder::new();
        let timer = FaultTimer::new(&recorder, FAULT_START_NS, Duration::ZERO);
        record_operation(&recorder, FAULT_START_NS - 1);

        for _ in 0..OPERATIONS_DURING_FAULT_MIN {
            assert!(timer.needs_more_load());
            record_operation(&recorder, FAULT_START_NS);
        }
        assert!(!timer.needs_more_load());
    }

    #[test]
    fn fault_without_load_ends_at_the_deadline() {
        let timer = FaultTimer::new(&Recorder::new(), FAULT_START_NS, Duration::ZERO);
        timer.extension_deadline.set(Instant::now()).unwrap();
        assert!(!timer.needs_more_load());
    }
}
