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
pub fn eventually<T, F>(description: &str, attempt: impl FnMut() -> F) -> impl Future<Output = T>
where
    F: Future<Output = Result<T, String>>,
{
    eventually_within(description, DEADLINE, attempt)
}

/// Like [`eventually`], with a specific time limit.
pub async fn eventually_within<T, F>(
    description: &str,
    timeout: Duration,
    mut attempt: impl FnMut() -> F,
) -> T
where
    F: Future<Output = Result<T, String>>,
{
    let wait = Wait::new(description, timeout);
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
    description: &'a str,
    timeout: Duration,
    started: Instant,
}

impl Wait<'_> {
    /// Starts the time limit for the condition `description`.
    pub fn new(description: &str, timeout: Duration) -> Wait<'_> {
        let started = Instant::now();
        Wait {
            description,
            timeout,
            started,
        }
    }

    /// Sleeps until the next attempt is due. Fails with `last_error` if the time limit has passed.
    pub async fn pause(&self, last_error: String) -> Result<(), String> {
        if self.started.elapsed() > self.timeout {
            let seconds = self.timeout.as_secs();
            return Err(format!(
                "{}: not within {seconds} s; last error: {last_error}",
                self.description
            ));
        }
        tokio::time::sleep(INTERVAL).await;
        Ok(())
    }
}
