//! Waits for conditions by polling.

use std::time::{Duration, Instant};

/// Timeout for anything that must happen. Its only purpose is to end a test that hangs, so it
/// allows for an unoptimized build on a busy machine. A test that depends on a specific limit
/// defines its own.
pub const DEADLINE: Duration = Duration::from_secs(120);
/// Pause between two attempts.
const INTERVAL: Duration = Duration::from_millis(25);

/// Repeats `attempt` until it succeeds, and returns its result. Panics with the last error after
/// [`DEADLINE`].
pub fn eventually<T, F>(what: &str, attempt: impl FnMut() -> F) -> impl Future<Output = T>
where
    F: Future<Output = Result<T, String>>,
{
    eventually_within(what, DEADLINE, attempt)
}

/// Like [`eventually`], with a specific time limit.
pub async fn eventually_within<T, F>(
    what: &str,
    within: Duration,
    mut attempt: impl FnMut() -> F,
) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let wait = Wait::new(what, within);
    loop {
        match attempt().await {
            Ok(result) => return result,
            Err(error) => wait
                .pause(error)
                .await
                .unwrap_or_else(|expired| panic!("{expired}")),
        }
    }
}

/// The timing of [`eventually`], for attempts that borrow mutably, and for callers that must not
/// panic.
pub struct Wait<'a> {
    what: &'a str,
    within: Duration,
    started: Instant,
}

impl Wait<'_> {
    /// Starts the time limit for the condition `what`.
    pub fn new(what: &str, within: Duration) -> Wait<'_> {
        let started = Instant::now();
        Wait {
            what,
            within,
            started,
        }
    }

    /// Sleeps until the next attempt is due. Fails with `last_error` if the time limit has passed.
    pub async fn pause(&self, last_error: String) -> Result<(), String> {
        if self.started.elapsed() > self.within {
            let seconds = self.within.as_secs();
            return Err(format!(
                "{}: not within {seconds} s; last error: {last_error}",
                self.what
            ));
        }
        tokio::time::sleep(INTERVAL).await;
        Ok(())
    }
}
