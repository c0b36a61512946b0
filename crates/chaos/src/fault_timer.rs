//! Prolongs a fault, or the whole chaos run, until the clients have performed enough operations for
//! a conclusive result. On a busy machine, no fixed duration guarantees that.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tokio::time::sleep;

/// Minimum number of answered operations per fault. A run with fewer is inconclusive.
pub(crate) const OPERATIONS_PER_FAULT_MIN: u64 = 100;
/// The longest extension of a fault or a run. If the load is still too low, the run is
/// inconclusive.
const EXTENSION_MAX: Duration = Duration::from_secs(20);
/// Interval between two counts of the operations.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Decides when one fault may be undone.
pub(crate) struct FaultTimer {
    /// Tells whether enough operations have started since the fault was injected.
    has_enough_load: Box<dyn Fn() -> bool + Send + Sync>,
    duration: Duration,
    /// Set when the fault is first extended, so that all its steps share one limit.
    extension_deadline: OnceLock<Instant>,
}

impl FaultTimer {
    pub(crate) fn new(
        duration: Duration,
        has_enough_load: impl Fn() -> bool + Send + Sync + 'static,
    ) -> FaultTimer {
        FaultTimer {
            has_enough_load: Box::new(has_enough_load),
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

    /// Waits until enough operations have started, or the extension has reached its limit.
    pub(crate) async fn wait_for_load(&self) {
        while self.needs_more_load() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether too few operations have started during the fault, and it may still be extended. The
    /// first call starts the time limit of `EXTENSION_MAX`.
    pub(crate) fn needs_more_load(&self) -> bool {
        let now = Instant::now();
        let deadline = *self.extension_deadline.get_or_init(|| now + EXTENSION_MAX);
        now < deadline && !(self.has_enough_load)()
    }
}

/// Waits until enough operations were answered for a run with this many faults, but at most for
/// `EXTENSION_MAX`.
pub(crate) async fn wait_for_answered_operations(
    answered_count: impl Fn() -> u64,
    fault_count: usize,
) {
    let required = OPERATIONS_PER_FAULT_MIN * fault_count as u64;
    let deadline = Instant::now() + EXTENSION_MAX;
    while answered_count() < required && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_with_enough_load_is_not_extended() {
        assert!(!FaultTimer::new(Duration::ZERO, || true).needs_more_load());
    }

    #[test]
    fn fault_without_load_is_extended_until_the_deadline() {
        let mut timer = FaultTimer::new(Duration::ZERO, || false);
        assert!(timer.needs_more_load());

        timer.extension_deadline = Instant::now().into();
        assert!(!timer.needs_more_load());
    }
}
