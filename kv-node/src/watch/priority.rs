//! Prioritizes late watch events over new writes.
//!
//! A write is one request, but can cause thousands of responses. If the processor is the limit and
//! all tasks were scheduled equally, watches would fall ever further behind. So a client's write
//! first yields to the other tasks, for as long as they keep sending late events. It never sleeps:
//! a watch that waits for its client sends nothing, and the write proceeds at once. Raft's own work
//! does not yield, and neither do writes that other nodes have accepted.
//!
//! Events are late if their watch lags behind the writes: they come from the history, or from a
//! queue that is filling up.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::time::Instant;

use crate::runtime::batch::yield_to_senders;

/// Maximum number of times that a write yields, so that a watch that reads a long history cannot
/// starve writers.
const YIELDS_MAX: usize = 16;
/// A write does not yield again after this time. With many watches, a single yield takes long.
const YIELD_TIME_MAX: Duration = Duration::from_millis(50);

/// Tracks whether late events are being sent.
#[derive(Debug, Default)]
pub(crate) struct WatchPriority {
    late_sends: AtomicU64,
    /// The value of `late_sends` when a write last yielded and no late event was sent.
    late_sends_when_idle: AtomicU64,
}

impl WatchPriority {
    /// Notes that a connection has accepted late events.
    pub(crate) fn record_late_send(&self) {
        self.late_sends.fetch_add(1, Relaxed);
    }

    /// Lets other tasks run until they stop sending late events or a limit is reached. Called
    /// before a client's write is proposed.
    pub(crate) async fn yield_to_watches(&self) {
        let mut late_sends = self.late_sends.load(Relaxed);
        // No late event has been sent since the watches were last found idle.
        if late_sends == self.late_sends_when_idle.load(Relaxed) {
            return;
        }

        let deadline = Instant::now() + YIELD_TIME_MAX;
        for _ in 0..YIELDS_MAX {
            // Lets the tasks that are ready run, including those of the watches.
            yield_to_senders().await;
            let late_sends_before_yield = late_sends;
            late_sends = self.late_sends.load(Relaxed);
            if late_sends == late_sends_before_yield {
                self.late_sends_when_idle.store(late_sends, Relaxed);
                return;
            }
            if Instant::now() >= deadline {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;

    /// Runs a watch that sends late events `planned_sends` times, and returns how many of these
    /// sends happen before a concurrent write proceeds.
    async fn late_sends_before_write(planned_sends: u64) -> u64 {
        let priority = Arc::new(WatchPriority::default());
        priority.record_late_send();
        let watch_priority = priority.clone();
        let watch = tokio::spawn(async move {
            for _ in 1..planned_sends {
                watch_priority.record_late_send();
                tokio::task::yield_now().await;
            }
        });

        priority.yield_to_watches().await;
        watch.abort();
        priority.late_sends.load(Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn write_yields_to_late_events_a_limited_number_of_times() {
        assert_eq!(late_sends_before_write(10).await, 10);
        assert!((10..100).contains(&late_sends_before_write(u64::MAX).await));
    }

    #[tokio::test(start_paused = true)]
    async fn watch_blocked_on_its_client_does_not_delay_writes() {
        let priority = WatchPriority::default();
        let start = Instant::now();

        priority.record_late_send();
        priority.yield_to_watches().await;
        assert_eq!(Instant::now(), start);
        assert!(priority.yield_to_watches().now_or_never().is_some());
    }
}
