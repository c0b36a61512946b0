//! Waits for conditions by polling.

use std::time::{Duration, Instant};

/// Timeout for anything that must happen. Its only purpose is to end a test that hangs, so it allows for an unoptimized
/// build on a busy machine. A test that depends on a specific limit defines its own.
pub(crate) const DEADLINE: Duration = Duration::from_secs(120);
/// Pause between two attempts.
const INTERVAL: Duration = Duration::from_millis(25);

/// Repeats `attempt` until it succeeds, and returns its result. Panics with the last error after [`DEADLINE`].
pub(crate) fn eventually<T, F>(what: &str, attempt: impl FnMut() -> F) -> impl Future<Output = T>
where
    F: Future<Output = Result<T, String>>,
{
    eventually_within(what, DEADLINE, attempt)
}

/// Like [`eventually`], with a specific time limit.
pub(crate) async fn eventually_within<T, F>(what: &str, within: Duration, mut attempt: impl FnMut() -> F) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let started = Instant::now();
    loop {
        match attempt().await {
            Ok(result) => return result,
            Err(refusal) if started.elapsed() > within => {
                panic!("{what}: not within {} s; last error: {refusal}", within.as_secs())
            }
            Err(_) => tokio::time::sleep(INTERVAL).await,
        }
    }
}
