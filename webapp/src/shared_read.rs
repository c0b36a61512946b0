//! Lets concurrent requests share one read of the store without losing linearizability.
//!
//! A request accepts only the result of a read that began after the request arrived. A read that
//! was already in progress may have missed a write that the client knows about.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::timeout;

/// How long a request waits for the reads of others before it starts its own. One read that is
/// stuck on a frozen node must not delay everyone until it times out.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(100);

/// A read that many requests need, and its latest result.
pub(crate) struct SharedRead<T> {
    reads_begun: AtomicU64,
    /// Held during a read, so that the requests that arrive meanwhile share the next one.
    queue: tokio::sync::Mutex<()>,
    latest: Mutex<LatestResult<T>>,
}

#[derive(Clone)]
struct LatestResult<T> {
    value: Option<T>,
    /// The number of the read that returned the value. Reads are counted from 1.
    read_number: u64,
}

impl<T: Clone> SharedRead<T> {
    pub(crate) fn new() -> SharedRead<T> {
        SharedRead {
            reads_begun: AtomicU64::new(0),
            queue: tokio::sync::Mutex::default(),
            latest: Mutex::new(LatestResult {
                value: None,
                read_number: 0,
            }),
        }
    }

    /// Returns the result of a read that began during this call. If no other request has made such
    /// a read, this calls `read` with the previous result. Errors are not shared.
    pub(crate) async fn get<E, F>(&self, read: impl FnOnce(Option<T>) -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        let reads_before_arrival = self.reads_begun.load(SeqCst);
        let _turn = timeout(QUEUE_TIMEOUT, self.queue.lock()).await.ok();

        let latest = self.lock_latest().clone();
        let previous = match latest.value {
            Some(value) if latest.read_number > reads_before_arrival => return Ok(value),
            previous => previous,
        };

        let read_number = self.reads_begun.fetch_add(1, SeqCst) + 1;
        let value = read(previous).await?;
        self.store(read_number, value.clone());
        Ok(value)
    }

    fn store(&self, read_number: u64, value: T) {
        // After a timeout in the queue, a read that began later can end earlier.
        let mut latest = self.lock_latest();
        if latest.read_number < read_number {
            *latest = LatestResult {
                value: Some(value),
                read_number,
            };
        }
    }

    fn lock_latest(&self) -> MutexGuard<'_, LatestResult<T>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use proptest::prelude::*;
    use tokio::time::{Instant, sleep};

    /// The milliseconds after the start of a test at which a request arrives, and those that its
    /// own read would take.
    type RequestTimes = (u64, u64);

    /// Runs requests whose reads return the time at which they began. Returns that time and the
    /// time of the response for each request.
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn run_requests(requests: &[RequestTimes]) -> Vec<(u64, u64)> {
        let shared = &SharedRead::new();
        let started = Instant::now();
        let now_ms = || u64::try_from(started.elapsed().as_millis()).unwrap();

        join_all(requests.iter().map(|&(arrival_ms, read_ms)| async move {
            sleep(Duration::from_millis(arrival_ms)).await;
            let result = shared.get(|_| async move {
                let began_ms = now_ms();
                sleep(Duration::from_millis(read_ms)).await;
                Ok::<_, ()>(began_ms)
            });
            (result.await.unwrap(), now_ms())
        }))
        .await
    }

    #[test]
    fn requests_that_arrive_during_a_read_share_the_next_one() {
        let responses = run_requests(&[(0, 10), (2, 10), (4, 10), (12, 10)]);
        assert_eq!(responses, [(0, 10), (10, 20), (10, 20), (20, 30)]);
    }

    #[test]
    fn a_stuck_read_delays_other_requests_only_briefly() {
        let responses = run_requests(&[(0, 3000), (50, 10)]);
        assert_eq!(responses, [(0, 3000), (150, 160)]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn no_request_gets_a_read_that_began_before_it_arrived(
            requests in prop::collection::vec((0_u64..500, 0_u64..200), 1..40),
        ) {
            for ((arrival_ms, _), (began_ms, _)) in requests.iter().zip(run_requests(&requests)) {
                prop_assert!(began_ms >= *arrival_ms);
            }
        }
    }
}
