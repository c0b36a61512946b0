//! Lets streams take turns at encoding large events as JSON.
//!
//! gRPC streams share the encoding of an event, but each JSON stream makes its own. One write of a
//! large value wakes all of them at once. Heartbeats and health checks would then wait until the
//! last one is done, which with many streams takes longer than the election timeout.

use std::sync::Arc;

use tokio::sync::Mutex;

/// Encoding less than this costs little more than sending it.
const LARGE_BYTES_MIN: usize = 16 << 10;

/// The queue of the streams that have something large to encode.
#[derive(Debug, Default)]
pub(crate) struct EncodingTurns(Arc<Mutex<()>>);

impl EncodingTurns {
    /// If `bytes` is large, waits for the streams that came earlier. The node's other tasks run
    /// between any two of them.
    pub(crate) async fn wait(&self, bytes: usize) {
        if bytes < LARGE_BYTES_MIN {
            return;
        }

        // A response is not polled while its client does not read, so it must not hold the lock.
        let queue = self.0.clone();
        let turn = tokio::spawn(async move {
            let _turn = queue.lock().await;
            // tokio polls the network before it resumes a task that has yielded.
            tokio::task::yield_now().await;
        });
        // The task fails only if the runtime is shutting down.
        let _ = turn.await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures::FutureExt;

    use super::*;

    const STREAMS: usize = 100;

    /// Wakes many streams at once, and returns the most encodings for which another task waits.
    async fn most_encodings_in_a_row(bytes: usize) -> usize {
        let turns = Arc::new(EncodingTurns::default());
        let encodings = Arc::new(AtomicUsize::new(0));
        for _ in 0..STREAMS {
            let (turns, encodings) = (turns.clone(), encodings.clone());
            tokio::spawn(async move {
                turns.wait(bytes).await;
                encodings.fetch_add(1, Relaxed);
            });
        }

        let mut most = 0;
        while let before @ ..STREAMS = encodings.load(Relaxed) {
            tokio::task::yield_now().await;
            most = most.max(encodings.load(Relaxed) - before);
        }
        most
    }

    #[tokio::test]
    async fn other_tasks_run_between_large_encodings() {
        assert_eq!(most_encodings_in_a_row(LARGE_BYTES_MIN).await, 1);
        assert!(most_encodings_in_a_row(LARGE_BYTES_MIN - 1).await > STREAMS / 2);
    }

    #[tokio::test]
    async fn a_stream_that_is_no_longer_polled_blocks_no_other() {
        let turns = EncodingTurns::default();
        let mut stalled = Box::pin(turns.wait(LARGE_BYTES_MIN));
        assert!(stalled.as_mut().now_or_never().is_none());

        turns.wait(LARGE_BYTES_MIN).await;
        assert!(stalled.now_or_never().is_some());
    }
}
