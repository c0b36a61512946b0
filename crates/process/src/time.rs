//! Parses and formats points in time.

mod freeform;
mod shift;
mod syntax;

use std::time::Duration;

use chrono::{DateTime, Local, SecondsFormat};
use jiff::{Timestamp, tz::TimeZone};

use crate::{duration, numbers};

/// Describes the input that [`When::parse`] accepts, for use in error messages.
pub const FORMS: &str =
    "a revision such as 1433, a time ago such as 10m, or a time such as 2026-03-01T14:30:00Z";

/// The start of the year 10000, in milliseconds since 1970.
const YEAR_10_000_MS: u64 = 253_402_300_800_000;

/// A point in the history of the store, given as a revision or as a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum When {
    /// A revision, not negative.
    Revision(i64),
    /// Milliseconds since 1970.
    At(u64),
    /// A duration before the current time.
    Ago(Duration),
}

impl When {
    /// Reads a revision (`1,433`), a time ago (`10m`, `2d12h`, `1h ago`), RFC 3339, or seconds
    /// since 1970 (`@1772375400.5`), and the times with a zone that common programs print.
    pub fn parse(text: &str) -> Option<When> {
        let use_local_zone = false;
        When::read(text, use_local_zone).ok()
    }

    /// [`When::parse`] or [`When::parse_local`], with the reason why a text is refused.
    #[doc(hidden)]
    pub fn read(text: &str, use_local_zone: bool) -> Result<When, String> {
        // Strip surrounding spaces and quotes.
        let text = kv_input::internals::trim_and_unquote(text);
        // A time this far in the future can only be milliseconds that were given as seconds.
        if let Some(when) = When::parse_fixed_format(text)
            .filter(|when| !matches!(when, When::At(YEAR_10_000_MS..)))
        {
            return Ok(when);
        }

        let now = Timestamp::now();
        // An unreadable local zone is an error only for a text that needs it.
        let when = match use_local_zone.then(local_zone).transpose() {
            Ok(zone) => freeform::parse(text, now, zone.as_ref()),
            Err(zone_error) if freeform::needs_local_zone(text, now) => Err(zone_error),
            Err(_) => freeform::parse(text, now, None),
        };
        when.map_err(|error| error.to_string())
    }

    /// Parses the forms that need neither the current time nor a time zone.
    fn parse_fixed_format(text: &str) -> Option<When> {
        // `ungrouped` removes thousands separators.
        if let Ok(revision) = numbers::ungrouped(text).parse::<i64>() {
            return (revision >= 0).then_some(When::Revision(revision));
        }

        if let Some(seconds) = text.strip_prefix('@') {
            let (whole, fraction) = seconds.split_once('.').unwrap_or((seconds, "0"));
            // `duration::parse` uses floating point, and can be a nanosecond short. Add one, so
            // that truncating to milliseconds does not lose a whole millisecond.
            let fraction = duration::parse(&format!("0.{fraction}s"))? + Duration::from_nanos(1);
            let whole_ms = whole.parse::<u64>().ok()?.checked_mul(1000)?;
            // The added nanosecond can complete the second.
            let fraction_ms = fraction.as_millis().min(999) as u64;
            let unix_ms = whole_ms.checked_add(fraction_ms)?;
            return Some(When::At(unix_ms));
        }

        if let Some(duration) = parse_ago(text) {
            return Some(When::Ago(duration));
        }
        from_unix_ms(DateTime::parse_from_rfc3339(text).ok()?.timestamp_millis())
    }

    /// Like [`When::parse`], and also reads times without an offset, such as `2026-03-01 14:30`, in
    /// the zone of this machine. A local time that occurs twice, as when summer time ends, is
    /// rejected.
    pub fn parse_local(text: &str) -> Option<When> {
        let use_local_zone = true;
        When::read(text, use_local_zone).ok()
    }

    /// The time in milliseconds since 1970; `None` for a revision.
    pub fn unix_ms(self, now_ms: u64) -> Option<u64> {
        match self {
            When::Revision(_) => None,
            When::At(unix_ms) => Some(unix_ms),
            When::Ago(ago) => {
                Some(now_ms.saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(u64::MAX)))
            }
        }
    }
}

/// Returns a hint for a revision that the store has not reached, if the number looks like a Unix
/// timestamp, in seconds or milliseconds, between 2020 and 2100. Such numbers cannot be rejected
/// during parsing, because they are also valid revisions.
#[doc(hidden)]
pub fn unix_timestamp_hint(revision: i64) -> Option<String> {
    const PLAUSIBLE_UNIX_SECONDS: std::ops::Range<i64> = 1_577_836_800..4_102_444_800;

    let seconds = if PLAUSIBLE_UNIX_SECONDS.contains(&revision) {
        revision.to_string()
    } else if PLAUSIBLE_UNIX_SECONDS.contains(&(revision / 1000)) {
        format!("{}.{:03}", revision / 1000, revision % 1000)
    } else {
        return None;
    };
    Some(format!(
        "the store has not reached revision {revision}; if that is a time since 1970, write @{seconds}"
    ))
}

/// The zone of this machine. Without any setting, as in many containers, that is UTC.
fn local_zone() -> Result<TimeZone, freeform::ParseTimeError> {
    match (TimeZone::try_system(), std::env::var_os("TZ")) {
        (Ok(zone), _) => Ok(zone),
        (Err(_), None) => Ok(TimeZone::UTC),
        (Err(_), Some(value)) => Err(freeform::ParseTimeError::UnreadableTzVariable(
            value.to_string_lossy().into_owned(),
        )),
    }
}

fn from_unix_ms(unix_ms: i64) -> Option<When> {
    u64::try_from(unix_ms).ok().map(When::At)
}

fn parse_ago(text: &str) -> Option<Duration> {
    let text = text.strip_suffix("ago").unwrap_or(text).replace(' ', "");
    duration::with_days(text.strip_prefix('-').unwrap_or(&text))
}

fn to_date_time(unix_ms: u64) -> DateTime<chrono::Utc> {
    let time = i64::try_from(unix_ms)
        .ok()
        .and_then(DateTime::from_timestamp_millis);
    time.unwrap_or(DateTime::<chrono::Utc>::MAX_UTC)
}

/// Formats a time in RFC 3339, in UTC.
pub fn utc(unix_ms: u64) -> String {
    let use_z_for_utc = true;
    to_date_time(unix_ms).to_rfc3339_opts(SecondsFormat::Millis, use_z_for_utc)
}

/// Formats a time in RFC 3339, in the zone of this machine.
pub fn local(unix_ms: u64) -> String {
    let local = to_date_time(unix_ms).with_timezone(&Local);
    let use_z_for_utc = true;
    local.to_rfc3339_opts(SecondsFormat::Millis, use_z_for_utc)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parse_accepts_revisions_durations_and_timestamps() {
        let minutes_ago = |n: u64| When::Ago(Duration::from_secs(n * 60));
        let time = When::At(1_772_375_400_500);
        for (text, expected) in [
            ("1,433", When::Revision(1433)),
            ("0", When::Revision(0)),
            ("10m", minutes_ago(10)),
            (" 1h 30m ago", minutes_ago(90)),
            ("-10m", minutes_ago(10)),
            ("1.5d1m", minutes_ago(2161)),
            ("2026-03-01T14:30:00.5Z", time),
            ("2026-03-01 15:30:00.500+01:00", time),
            ("@1772375400.5", time),
            ("@1772375400.999999999", When::At(1_772_375_400_999)),
        ] {
            assert_eq!(When::parse(text), Some(expected), "{text}");
        }

        for text in [
            "",
            "-1",
            "ago",
            "d",
            "1m2d",
            "1.5",
            "yesterday",
            "2026-03-01 14:30",
            "1969-01-01T00:00:00Z",
            "@",
            "@-1",
        ] {
            assert_eq!(When::parse(text), None, "{text}");
        }

        let midnight = When::parse_local("2026-03-01")
            .and_then(|when| when.unix_ms(0))
            .unwrap();
        assert!(local(midnight).starts_with("2026-03-01T00:00:00.000"));
        assert_eq!(
            When::parse_local("2026-03-01 00:01"),
            Some(When::At(midnight + 60_000))
        );
    }

    proptest! {
        #[test]
        fn formatted_time_round_trips(unix_ms in 0..1_u64 << 43) {
            let seconds = format!("@{}.{:03}", unix_ms / 1000, unix_ms % 1000);
            for text in [utc(unix_ms), local(unix_ms), seconds] {
                prop_assert_eq!(When::parse(&text), Some(When::At(unix_ms)), "{}", text);
            }
        }

        #[test]
        fn parse_local_never_panics(text in "[-@0-9.:dhmsTZ ]{0,30}") {
            let _ = When::parse_local(&text);
        }
    }
}
