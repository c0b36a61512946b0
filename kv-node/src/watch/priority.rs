//! Prioritizes late watch events over new writes.
//!
//! A write is one request, but can cause thousands of responses. If the processor is the limit and
//! all tasks took turns alike, watches would fall ever further behind. So a client's write first
//! yields to the other tasks, for as long as they use their turns to send late events. It never
//! sleeps: a watch that waits for its client sends nothing, and the write goes on at once. Raft
//! does not come here, and neither do writes that other nodes have accepted.
//!
//! Events are late if their watch lags behind the writes: they come from the history, or from a
//! queue that is filling up.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::time::Instant;

use crate::runtime::batch::yield_to_senders;

/// How often a write yields at most, so that a watch that reads a long history leaves writers their
/// share.
const YIELDS_MAX: usize = 16;
/// A write does not yield again after this time. With many watches, each of their turns is long.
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

    /// Called before a client's write is proposed.
    pub(crate) async fn yield_to_watches(&self) {
        let mut late_sends = self.late_sends.load(Relaxed);
        if late_sends == self.late_sends_when_idle.load(Relaxed) {
            return;
        }

        let deadline = Instant::now() + YIELD_TIME_MAX;
        for _ in 0..YIELDS_MAX {
            yield_to_senders().await;
            let before = std::mem::replace(&mut late_sends, self.late_sends.load(Relaxed));
            if late_sends == before {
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

    /// How many times a watch has sent late events when a write proceeds, if its client accepts
    /// this many.
    async fn late_sends_before_write(accepted: u64) -> u64 {
        let priority = Arc::new(WatchPriority::default());
        priority.record_late_send();
        let watch_priority = priority.clone();
        let watch = tokio::spawn(async move {
            for _ in 1..accepted {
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
