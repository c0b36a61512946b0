//! Prioritizes late watch events over new writes.
//!
//! A write is one request, but can cause thousands of responses. If the processor is the limit and
//! all tasks took turns alike, watches would fall ever further behind. So a client's write first
//! yields to the other tasks, for as long as they use their turns to send late events. It never
//! sleeps: a watch that waits for its client sends nothing, and the write goes on at once. Raft
//! does not come here, and neither do writes that other nodes have accepted.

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
const YIELDING_MAX: Duration = Duration::from_millis(50);

/// Tracks whether late events are being sent.
#[derive(Debug, Default)]
pub(crate) struct Priority {
    sent: AtomicU64,
    /// The value of `sent` when a write last yielded and no late event was sent.
    settled: AtomicU64,
}

impl Priority {
    /// Notes that a connection has accepted late events.
    pub(crate) fn sent_late(&self) {
        self.sent.fetch_add(1, Relaxed);
    }

    /// Called before a client's write is proposed.
    pub(crate) async fn yield_to_watches(&self) {
        let mut sent = self.sent.load(Relaxed);
        if sent == self.settled.load(Relaxed) {
            return;
        }
        let until = Instant::now() + YIELDING_MAX;
        for _ in 0..YIELDS_MAX {
            yield_to_senders().await;
            let before = std::mem::replace(&mut sent, self.sent.load(Relaxed));
            if sent == before {
                self.settled.store(sent, Relaxed);
                return;
            }
            if Instant::now() >= until {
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
    async fn sent_before_a_write(accepted: u64) -> u64 {
        let priority = Arc::new(Priority::default());
        priority.sent_late();
        let of_watch = priority.clone();
        let watch = tokio::spawn(async move {
            for _ in 1..accepted {
                of_watch.sent_late();
                tokio::task::yield_now().await;
            }
        });
        priority.yield_to_watches().await;
        watch.abort();
        priority.sent.load(Relaxed)
    }

    #[tokio::test(start_paused = true)]
    async fn late_events_go_first_but_not_for_ever() {
        assert_eq!(sent_before_a_write(10).await, 10);
        assert!((10..100).contains(&sent_before_a_write(u64::MAX).await));
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_that_waits_for_its_client_holds_up_no_write() {
        let priority = Priority::default();
        let began = Instant::now();
        priority.sent_late();
        priority.yield_to_watches().await;
        assert_eq!(Instant::now(), began);
        assert!(priority.yield_to_watches().now_or_never().is_some());
    }
}
