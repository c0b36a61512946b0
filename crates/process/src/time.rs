//! Parses and formats points in time.

mod absolute;
mod civil;
mod error;

use std::time::Duration;

use jiff::{Span, SpanRelativeTo, Timestamp, tz::TimeZone};
use serde::Serializer;

use crate::numbers;
use error::ParseTimeError;

/// Describes the input that [`When::parse`] accepts, for use in error messages.
pub const FORMS: &str =
    "a revision such as 1433, a time ago such as 10m, or a time such as 2026-03-01T14:30:00Z";

/// No time is longer.
const TEXT_BYTES_MAX: usize = 128;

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
    /// Reads a revision (`1,433`), a time ago (`10m`, `2d12h`, `1h ago`), a time with a zone, such
    /// as RFC 3339, or seconds since 1970 (`@1772375400.5`).
    pub fn parse(text: &str) -> Option<When> {
        let use_local_zone = false;
        When::read(text, use_local_zone).ok()
    }

    /// Like [`When::parse`], with the reason why a text is refused. `use_local_zone` allows times
    /// without a zone, such as `2026-03-01 14:30`, which are read in that of this machine.
    pub fn read(text: &str, use_local_zone: bool) -> Result<When, String> {
        let local_zone = if use_local_zone {
            local_zone()
        } else {
            Err(ParseTimeError::NoZone)
        };
        When::read_in_zone(text, &local_zone).map_err(|error| error.to_string())
    }

    fn read_in_zone(
        text: &str,
        local_zone: &Result<TimeZone, ParseTimeError>,
    ) -> Result<When, ParseTimeError> {
        let text = kv_input::trim_and_unquote(text);
        if text.len() > TEXT_BYTES_MAX {
            return Err(ParseTimeError::UnknownFormat);
        }
        if let Ok(revision @ 0..) = numbers::strip_thousands_separators(text).parse() {
            return Ok(When::Revision(revision));
        }

        // Browsers print special spaces, and logs pad a day with a second one.
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        if let Some(ago) = parse_ago(&text) {
            return Ok(When::Ago(ago));
        }

        let time = absolute::parse(&text, Timestamp::now(), local_zone)?;
        let unix_ms = u64::try_from(time.as_millisecond());
        unix_ms.map(When::At).or(Err(ParseTimeError::UnknownFormat))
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
fn local_zone() -> Result<TimeZone, ParseTimeError> {
    match (TimeZone::try_system(), std::env::var_os("TZ")) {
        (Ok(zone), _) => Ok(zone),
        (Err(_), None) => Ok(TimeZone::UTC),
        (Err(_), Some(value)) => Err(ParseTimeError::UnreadableTzVariable(
            value.to_string_lossy().into_owned(),
        )),
    }
}

/// Parses a time before now, such as `10m`, `10 minutes ago`, `now-5m` or `now`.
fn parse_ago(text: &str) -> Option<Duration> {
    // To Grafana, `1M` is a month, which would be a minute in lower case. jiff would read
    // `14:30:00` as a duration. A plus sign asks for the future.
    if text.ends_with('M') || text.contains([':', '+']) {
        return None;
    }

    let text = text.to_lowercase();
    let span = match text.strip_prefix("now").map(str::trim_start) {
        Some("") => "0s",
        Some(rest) => rest.strip_prefix('-')?.trim_start(),
        None => &text,
    };
    let span: Span = match span.split_once(' ') {
        Some(("a" | "an", rest)) => format!("1 {rest}").parse().ok()?,
        _ => span.parse().ok()?,
    };

    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Some(duration.unsigned_abs())
}

fn to_timestamp(unix_ms: u64) -> Timestamp {
    let unix_ms = i64::try_from(unix_ms).unwrap_or(i64::MAX);
    Timestamp::from_millisecond(unix_ms).unwrap_or(Timestamp::MAX)
}

/// Formats a time in RFC 3339, in UTC.
pub fn utc(unix_ms: u64) -> String {
    format!("{:.3}", to_timestamp(unix_ms))
}

/// Formats a time in RFC 3339, in the zone of this machine.
pub fn local(unix_ms: u64) -> String {
    format_in_zone(unix_ms, &TimeZone::system())
}

fn format_in_zone(unix_ms: u64, zone: &TimeZone) -> String {
    let time = to_timestamp(unix_ms);
    match zone.to_offset(time) {
        offset if offset.is_zero() => utc(unix_ms),
        offset => format!("{:.3}", time.display_with_offset(offset)),
    }
}

/// Serializes a time in RFC 3339, in UTC, with 0, 3, 6 or 9 decimals. jiff would drop all trailing
/// zeros.
///
/// # Errors
/// Those of the serializer.
pub fn serialize<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    let decimals = match time.subsec_nanosecond() {
        0 => 0,
        nanoseconds if nanoseconds % 1_000_000 == 0 => 3,
        nanoseconds if nanoseconds % 1_000 == 0 => 6,
        _ => 9,
    };
    serializer.collect_str(&format_args!("{time:.decimals$}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_local(text: &str) -> Option<When> {
        let use_local_zone = true;
        When::read(text, use_local_zone).ok()
    }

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
            ("2d12h", minutes_ago(3600)),
            ("1.5h", minutes_ago(90)),
            ("86400000000ms", minutes_ago(1_440_000)),
            ("now", minutes_ago(0)),
            ("now-5m", minutes_ago(5)),
            ("now - 1d", minutes_ago(1440)),
            ("10 minutes ago", minutes_ago(10)),
            ("an hour ago", minutes_ago(60)),
            ("2 hours 30 minutes ago", minutes_ago(150)),
            ("1 week ago", minutes_ago(10_080)),
            ("2026-03-01T14:30:00.5Z", time),
            ("2026-03-01 15:30:00.500+01:00", time),
            (
                "Mar  1 2026 2:30:00\u{202f}PM UTC",
                When::At(1_772_375_400_000),
            ),
            ("@1772375400", When::At(1_772_375_400_000)),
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
            "1.5d1m",
            "+5m",
            "now+5m",
            "now-1M",
            "1 month ago",
            "14:30:00",
            "yesterday",
            "2026-03-01 14:30",
            "1969-01-01T00:00:00Z",
            "@",
            "@-1",
        ] {
            assert_eq!(When::parse(text), None, "{text}");
        }

        let midnight = parse_local("2026-03-01")
            .and_then(|when| when.unix_ms(0))
            .unwrap();
        assert!(local(midnight).starts_with("2026-03-01T00:00:00.000"));
        assert_eq!(
            parse_local("2026-03-01 00:01"),
            Some(When::At(midnight + 60_000))
        );
    }

    #[test]
    fn formatted_times_have_milliseconds_and_z_for_utc() {
        assert_eq!(utc(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(utc(u64::MAX), "9999-12-30T22:00:00.999Z");

        let london = TimeZone::posix("GMT0BST,M3.5.0/1,M10.5.0").unwrap();
        assert_eq!(
            [1_772_375_400_500, 1_782_916_200_000].map(|time| format_in_zone(time, &london)),
            ["2026-03-01T14:30:00.500Z", "2026-07-01T15:30:00.000+01:00"]
        );
    }

    #[test]
    fn serialized_decimals_come_in_groups_of_three() {
        for decimals in ["", ".500", ".000120", ".000000100"] {
            let text = format!("2026-03-01T14:30:00{decimals}Z");
            let json = serialize(&text.parse().unwrap(), serde_json::value::Serializer);
            assert_eq!(json.unwrap(), text);
        }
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
            let _ = parse_local(&text);
        }
    }
}
