//! The current time, behind a trait so that tests can set it, and the formatting of times.

use jiff::Timestamp;
use std::sync::Arc;

const MINUTE_S: i64 = 60;
const HOUR_S: i64 = 60 * MINUTE_S;
const DAY_S: i64 = 24 * HOUR_S;
const MONTH_S: i64 = 30 * DAY_S;
const YEAR_S: i64 = 365 * DAY_S;

/// Returns the current time. A parameter of the app, so that tests can set it.
pub trait Clock: Send + Sync {
    /// The current time in UTC.
    fn now(&self) -> Timestamp;
}

/// The system clock.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }
}

impl<C: Clock + ?Sized> Clock for Arc<C> {
    fn now(&self) -> Timestamp {
        (**self).now()
    }
}

/// How long ago something was, such as `3 minutes ago`. Times in the future become `just now`,
/// because the clocks of hosts differ.
pub(crate) fn format_age(now: Timestamp, time: Timestamp) -> String {
    let seconds = (now - time).as_secs();
    let (count, unit) = match seconds {
        ..5 => return "just now".to_owned(),
        5..MINUTE_S => (seconds, "second"),
        MINUTE_S..HOUR_S => (seconds / MINUTE_S, "minute"),
        HOUR_S..DAY_S => (seconds / HOUR_S, "hour"),
        DAY_S..MONTH_S => (seconds / DAY_S, "day"),
        MONTH_S..YEAR_S => (seconds / MONTH_S, "month"),
        _ => (seconds / YEAR_S, "year"),
    };

    let plural = if count == 1 { "" } else { "s" };
    format!("{count} {unit}{plural} ago")
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::SignedDuration;
    use kv_names::rfc3339;

    #[test]
    fn age_is_formatted_in_the_largest_whole_unit() {
        let now = Timestamp::constant(1_800_000_000, 0);
        for (seconds, expected) in [
            (-3_600, "just now"),
            (0, "just now"),
            (4, "just now"),
            (5, "5 seconds ago"),
            (59, "59 seconds ago"),
            (60, "1 minute ago"),
            (185, "3 minutes ago"),
            (3_599, "59 minutes ago"),
            (3_600, "1 hour ago"),
            (86_399, "23 hours ago"),
            (86_400, "1 day ago"),
            (2_591_999, "29 days ago"),
            (2_592_000, "1 month ago"),
            (31_535_999, "12 months ago"),
            (31_536_000, "1 year ago"),
            (94_608_000, "3 years ago"),
        ] {
            assert_eq!(
                format_age(now, now - SignedDuration::from_secs(seconds)),
                expected,
                "{seconds} s"
            );
        }
    }

    #[test]
    fn rfc3339_has_milliseconds_and_utc_suffix() {
        let time = Timestamp::from_millisecond(1_795_169_877_005).unwrap();
        assert_eq!(rfc3339(time), "2026-11-20T10:17:57.005Z");
    }
}
