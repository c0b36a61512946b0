//! Batches requests that arrive together.
//!
//! Some work costs the same for one request as for many, such as a write to the log or a call to
//! the leader. Such batches should include every request that has already arrived. But tokio runs
//! the most recently woken task next: the first request wakes the task that makes the batch, which
//! would then run before the other requests have been read from their connections. This module lets
//! those tasks run first.
//!
//! Each yield polls the network, which is a system call. [`OverlapDetector`] avoids that cost while
//! requests come one at a time.

use tokio::sync::mpsc;

/// Number of yields before a batch is filled. The first lets the connection tasks read requests,
/// and the second lets the request tasks put them into the queue. A third makes no measurable
/// difference, and neither does waiting for a batch to fill.
const YIELD_COUNT: usize = 2;
/// Number of consecutive single-request batches without overlap after which requests count as
/// sequential.
const OVERLAP_WINDOW_BATCHES: u32 = 8;

/// Waits for an item in a queue and adds it to `batch`, together with the items of all requests
/// that have already arrived, up to `max` in total. Returns `false` if the queue is closed. Does
/// not wait for further requests: on an idle node it takes a few microseconds.
pub(crate) async fn recv_batch<T>(
    queue: &mut mpsc::Receiver<T>,
    batch: &mut Vec<T>,
    max: usize,
) -> bool {
    if queue.recv_many(batch, max).await == 0 {
        return false;
    }

    yield_to_senders().await;
    fill_batch(queue, batch, max);
    true
}

/// Adds the items that are in a queue to `batch`, up to `max` in total.
pub(crate) fn fill_batch<T>(queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>, max: usize) {
    while batch.len() < max
        && let Ok(next) = queue.try_recv()
    {
        batch.push(next);
    }
}

/// Remembers whether requests have overlapped lately, and so whether it pays to look for more of
/// them.
#[derive(Default)]
pub(crate) struct OverlapDetector {
    /// Number of further batches for which senders get to run first.
    remaining_batches: u32,
}

impl OverlapDetector {
    /// Called with the first request of a batch. Lets the senders of other requests run, unless
    /// requests come one at a time. `is_busy` says whether an earlier batch is still in progress.
    pub(crate) async fn yield_if_overlapping(&mut self, is_busy: bool) {
        if is_busy {
            self.remaining_batches = OVERLAP_WINDOW_BATCHES;
        }
        if self.remaining_batches > 0 {
            self.remaining_batches -= 1;
            yield_to_senders().await;
        }
    }

    /// Called with the size of the complete batch.
    pub(crate) fn record_batch(&mut self, requests: usize) {
        if requests > 1 {
            self.remaining_batches = OVERLAP_WINDOW_BATCHES;
        }
    }
}

/// Runs all tasks that are ready to put something into a queue.
pub(crate) async fn yield_to_senders() {
    for _ in 0..YIELD_COUNT {
        // tokio polls the network before it resumes a task that has yielded.
        tokio::task::yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::sync::broadcast;

    use super::*;

    #[tokio::test]
    async fn only_requests_that_overlap_wait_for_others() {
        let mut overlap = OverlapDetector::default();
        // Processes one batch, and returns whether it yielded. `is_busy` says whether an earlier
        // batch is still in progress.
        let mut yields = |is_busy, requests| {
            let has_yielded = overlap
                .yield_if_overlapping(is_busy)
                .now_or_never()
                .is_none();
            overlap.record_batch(requests);
            has_yielded
        };

        // A batch of two requests shows an overlap, so the following batches yield for a while.
        assert!(!yields(false, 1));
        assert!(!yields(false, 2));
        assert!((0..OVERLAP_WINDOW_BATCHES).all(|_| yields(false, 1)));
        assert!(!yields(false, 1));

        // A request that arrives during another batch shows an overlap too.
        assert!(yields(true, 1));
        assert!(yields(false, 1));
    }

    /// Connections that become readable at once, each of which starts a task for its request.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn simultaneous_requests_share_a_batch() {
        let (sender, mut queue) = mpsc::channel(8);
        let (readable, _) = broadcast::channel::<()>(1);
        for request in 0..8 {
            let sender = sender.clone();
            let mut readable = readable.subscribe();
            tokio::spawn(async move {
                readable.recv().await.unwrap();
                tokio::spawn(async move { sender.send(request).await.unwrap() });
            });
        }
        drop(sender);

        let batch_sizes = tokio::spawn(async move {
            let mut batch_sizes = Vec::new();
            let mut batch = Vec::new();
            while recv_batch(&mut queue, &mut batch, 5).await {
                batch_sizes.push(batch.len());
                batch.clear();
            }
            batch_sizes
        });

        // Makes the connections readable once all their tasks are waiting.
        tokio::spawn(async move {
            yield_to_senders().await;
            readable.send(()).unwrap();
        });

        assert_eq!(batch_sizes.await.unwrap(), [5, 3]);
    }
}
