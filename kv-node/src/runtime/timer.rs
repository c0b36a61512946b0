//! Coalesces the timers of periodic tasks.
//!
//! Waking a thread costs far more than most periodic checks do. Tasks that sleep with the same
//! [`CoalescingTimer`] wake at multiples of their periods after a common origin, and so share their
//! wake-ups.

use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

/// A sleep is shortened by at most its period divided by this.
const SLACK_DIVISOR: u32 = 10;

/// The timer for the periodic tasks of one node. Copies have the same origin.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CoalescingTimer {
    origin: Instant,
}

impl CoalescingTimer {
    pub(crate) fn new() -> CoalescingTimer {
        CoalescingTimer {
            origin: Instant::now(),
        }
    }

    /// Sleeps until [`CoalescingTimer::deadline`].
    pub(crate) fn sleep(self, period: Duration) -> Sleep {
        sleep_until(self.deadline(period))
    }

    /// The end of a period that begins now. It is never late, so no check is delayed. It is up to a
    /// tenth early, which aligns a task with the others within ten periods.
    pub(crate) fn deadline(self, period: Duration) -> Instant {
        let now = Instant::now();
        now + shortened(period, now - self.origin)
    }
}

fn shortened(period: Duration, since_origin: Duration) -> Duration {
    let offset_ns = since_origin.as_nanos().checked_rem(period.as_nanos());
    let offset = Duration::from_nanos(offset_ns.unwrap_or(0) as u64);
    period - offset.min(period / SLACK_DIVISOR)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sleeps_are_never_late_and_align_within_ten_periods(
            period_ms in 1_u64..5000,
            start_us in 0_u64..1 << 40,
        ) {
            let period = Duration::from_millis(period_ms);
            let mut now = Duration::from_micros(start_us);
            for _ in 0..SLACK_DIVISOR {
                let sleep = shortened(period, now);
                prop_assert!((period * 9 / 10..=period).contains(&sleep));
                now += sleep;
            }
            prop_assert_eq!(now.as_nanos() % period.as_nanos(), 0);
        }
    }
}
