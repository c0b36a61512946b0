//! Limits the time that a server takes to stop.

use std::time::Duration;

use kv_process::stop::Deadline;

/// The time for everything in a shutdown other than waiting for requests.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Ends the process unless the result is dropped soon after `drain_timeout`. A server that hangs
/// with closed ports would otherwise keep its successor from starting.
#[must_use]
pub fn shutdown_deadline(drain_timeout: Duration) -> Deadline {
    Deadline::new(drain_timeout.saturating_add(CLEANUP_TIMEOUT))
}
