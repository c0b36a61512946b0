//! The wall clock, for tokens and displayed times. Neither consensus nor leases depend on it.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

/// Returns the time since 1970. Tokens contain the time of day at which they expire, so the clocks
/// of all nodes must agree to within a small part of the TTL.
pub(crate) type UnixClock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The time of a clock in milliseconds since 1970.
pub(crate) fn now_ms(clock: &UnixClock) -> u64 {
    u64::try_from(clock().as_millis()).unwrap_or(u64::MAX)
}

/// The system clock. A time before 1970 counts as 0, so that no token expires early.
pub(crate) fn system_clock() -> UnixClock {
    Arc::new(|| SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}
