//! Parses times in the formats of other programs and in natural language.
//!
//! A wrong guess, such as which zone `CST` is, would revert keys to the wrong hour. Only the forms
//! in [`syntax`] are therefore read, and only if they name a single moment.

use std::fmt;

use jiff::{
    Span, SpanRelativeTo, Timestamp,
    civil::{DateTime, Time},
    tz::{AmbiguousOffset, Offset, TimeZone},
};

use super::{
    FORMS, When,
    syntax::{self, DaySpec, SyntaxError, TimeParts},
};

/// No program prints a longer time.
const TEXT_BYTES_MAX: usize = 128;
/// A time can be this far ahead and still mean the present, because clocks differ.
const CLOCK_SKEW_SECONDS_MAX: i64 = 60;
/// Abbreviations that stand for more than one time zone.
const AMBIGUOUS_ZONES: [&str; 7] = ["AST", "BST", "CST", "GST", "IST", "PST", "SST"];

/// Why a text cannot be parsed as a time.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ParseTimeError {
    UnknownFormat,
    AmbiguousDateOrder,
    AmbiguousDay,
    NoZone,
    AmbiguousZone(String),
    UnknownZone(String),
    /// The `TZ` environment variable has this value, which is not a known zone.
    UnreadableTzVariable(String),
    MalformedUnixTime,
    RepeatedLocalTime(Offset, Offset),
    SkippedLocalTime,
}

impl fmt::Display for ParseTimeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ParseTimeError::UnknownFormat => write!(f, "expected {FORMS}"),
            ParseTimeError::AmbiguousDateOrder => f.write_str(
                "the order of day and month is ambiguous: begin with the year, as in 2026-03-01 14:30",
            ),
            ParseTimeError::AmbiguousDay => f.write_str(
                "that time zone has another date than this machine, so the day is ambiguous: write the date",
            ),
            ParseTimeError::NoZone => f.write_str("the time has no zone: add an offset such as +01:00, or UTC"),
            ParseTimeError::AmbiguousZone(name) => write!(
                f,
                "{name} is the name of several time zones: replace it by an offset such as +01:00"
            ),
            ParseTimeError::UnknownZone(name) => write!(
                f,
                "the time zone {name} is not known here: replace it by an offset such as +01:00"
            ),
            ParseTimeError::UnreadableTzVariable(value) => write!(
                f,
                "the time zone in TZ={value:?} is not known here: set TZ to a name such as Europe/Berlin, or write the date and an offset such as +01:00"
            ),
            ParseTimeError::MalformedUnixTime => {
                f.write_str("a time since 1970 is written in seconds after an @, as in @1772375400.5")
            }
            ParseTimeError::RepeatedLocalTime(first, second) => write!(
                f,
                "this local time occurs twice, because summer time ends: add the offset {first} for the first, or {second} for the second"
            ),
            ParseTimeError::SkippedLocalTime => f.write_str(
                "this local time does not exist, because summer time begins: add an offset such as +01:00",
            ),
        }
    }
}

/// Parses a time. `local_zone` is the zone of a time that names none. If it is `None`, such a time
/// is rejected.
pub(super) fn parse(
    text: &str,
    now: Timestamp,
    local_zone: Option<&TimeZone>,
) -> Result<When, ParseTimeError> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(ParseTimeError::UnknownFormat);
    }

    let text = strip_filler(text);
    // To Grafana, `1M` is a month. In lower case it would be misread as a minute, so it is
    // rejected.
    if let Some(ago) = parse_relative(&text.to_lowercase())
        && !text.ends_with('M')
    {
        return Ok(ago);
    }
    if is_unix_time(&text) {
        return Err(ParseTimeError::MalformedUnixTime);
    }

    super::from_unix_ms(parse_absolute(&text, now, local_zone)?.as_millisecond())
        .ok_or(ParseTimeError::UnknownFormat)
}

/// Whether a text names no zone, or names its day relative to the local date.
pub(super) fn needs_local_zone(text: &str, now: Timestamp) -> bool {
    match parse(text, now, None) {
        Err(ParseTimeError::NoZone | ParseTimeError::AmbiguousDay) => true,
        Ok(When::At(_)) => {
            syntax::parse_parts(&strip_filler(text)).is_ok_and(|parts| parts.day.is_relative())
        }
        _ => false,
    }
}

/// Removes what has no meaning: the brackets of logs, special spaces, commas after words, and
/// filler words such as "at" or the "Date:" of git.
fn strip_filler(text: &str) -> String {
    let words = text.trim_matches(['[', ']']).split_whitespace();
    let mut words: Vec<&str> = words
        .map(|word| word.trim_end_matches(','))
        .filter(|word| !["at", "Date:", "About", "about"].contains(word))
        .collect();
    // Go may append a reading of the monotonic clock, such as `m=+0.01`.
    words.pop_if(|word| word.starts_with("m=+"));
    words.join(" ")
}

/// Parses a time relative to now, such as `10 minutes ago`, `now-5m` or `now`.
fn parse_relative(text: &str) -> Option<When> {
    let span = match text.strip_prefix("now").map(str::trim_start) {
        Some("") => "0s",
        Some(rest) => rest.strip_prefix('-')?.trim_start(),
        None => text,
    };
    let span = match span.split_once(' ') {
        Some(("a" | "an", rest)) => format!("1 {rest}"),
        // jiff would also read `14:30:00` as a duration, but here it is a time of day.
        _ if span.contains(':') => return None,
        _ => span.to_owned(),
    };

    // Any other duration counts backwards from now, but a plus sign asks for the future.
    if span.starts_with('+') {
        return None;
    }
    let span: Span = span.parse().ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Some(When::Ago(duration.unsigned_abs()))
}

/// Whether a text begins with what looks like seconds or milliseconds since 1970.
fn is_unix_time(text: &str) -> bool {
    let first = text.split(' ').next().unwrap_or_default();
    let number = first.trim_start_matches('@').parse::<f64>();
    // 10^9 seconds were reached in 2001. A date such as `20260301` is a smaller number.
    number.is_ok_and(|seconds| seconds.is_finite() && seconds > 1e9)
}

fn parse_absolute(
    text: &str,
    now: Timestamp,
    local_zone: Option<&TimeZone>,
) -> Result<Timestamp, ParseTimeError> {
    // The access logs of nginx and Apache.
    if let Ok(time) = Timestamp::strptime("%d/%b/%Y:%H:%M:%S %z", text) {
        return Ok(time);
    }

    let parts = syntax::parse_parts(text).map_err(|error| match error {
        SyntaxError::UnknownFormat => ParseTimeError::UnknownFormat,
        SyntaxError::AmbiguousDateOrder => ParseTimeError::AmbiguousDateOrder,
    })?;

    let local_date = |time: Timestamp| {
        local_zone
            .unwrap_or(&TimeZone::UTC)
            .to_datetime(time)
            .date()
    };
    let zone = parts.zone.and_then(lookup_zone);
    let today_in_zone = zone
        .as_ref()
        .or(local_zone)
        .unwrap_or(&TimeZone::UTC)
        .to_datetime(now)
        .date();

    // A day without a time means its start, however it is named. To GNU `date`, `today` is the
    // present moment, with which `compact today` would discard the history of today.
    let time_of_day = parts.time.unwrap_or(Time::midnight());

    // `parts.shift` is an adjustment that the text asks for, such as `-1 day` or `+5 mins`.
    let timestamp_on = |day: DaySpec| {
        let date = day
            .resolve(today_in_zone)
            .and_then(|date| parts.shift.apply_to_date(date))
            .ok_or(ParseTimeError::UnknownFormat)?;
        let time = resolve_timestamp(&parts, date.to_datetime(time_of_day), local_zone)?;
        time.checked_add(parts.shift.duration())
            .map_err(|_| ParseTimeError::UnknownFormat)
    };
    let time = timestamp_on(parts.day)?;

    let is_offset_from_today =
        parts.day.is_relative() && (parts.day != DaySpec::Today || parts.shift.changes_date());
    let zone_date_differs_from_local = today_in_zone != local_date(now);
    let is_in_future = time.as_second() > now.as_second() + CLOCK_SKEW_SECONDS_MAX;
    match parts.day {
        // `yesterday` or `-1 day` could count from either date.
        _ if is_offset_from_today && zone_date_differs_from_local => {
            Err(ParseTimeError::AmbiguousDay)
        }
        // A future time without a date is moved back a day if that puts it on the local date. For
        // example, on an evening in America, UTC has reached the next day, but `23:30 UTC` still
        // refers to that evening.
        DaySpec::Today if zone_date_differs_from_local && is_in_future => {
            let earlier = timestamp_on(DaySpec::Yesterday).ok();
            Ok(earlier
                .filter(|earlier| local_date(*earlier) == local_date(now))
                .unwrap_or(time))
        }
        _ => Ok(time),
    }
}

/// The moment at which a clock in the zone of a text shows `civil_time`. If the text describes the
/// zone twice, as in `+0100 CET`, both must give the same moment.
fn resolve_timestamp(
    parts: &TimeParts<'_>,
    civil_time: DateTime,
    local_zone: Option<&TimeZone>,
) -> Result<Timestamp, ParseTimeError> {
    let Some(zone) = parts.zone else {
        return resolve_unambiguous(local_zone.ok_or(ParseTimeError::NoZone)?, civil_time);
    };

    let time = resolve_in_zone(zone, civil_time, local_zone)?;
    match parts
        .zone_comment
        .map(|comment| resolve_in_zone(comment, civil_time, local_zone))
    {
        Some(Ok(other)) if other != time => Err(ParseTimeError::UnknownFormat),
        // An unknown zone comment is accepted only after a numeric offset, where programs print the
        // zone's name in any language.
        Some(Err(error)) if !zone.contains(['+', '-']) => Err(error),
        _ => Ok(time),
    }
}

fn resolve_in_zone(
    name: &str,
    civil_time: DateTime,
    local_zone: Option<&TimeZone>,
) -> Result<Timestamp, ParseTimeError> {
    // An abbreviation that the local zone uses means that zone, even if it is ambiguous elsewhere.
    // Names of UTC are excepted: with `TZ=UTC-8`, the local zone is called UTC, but that is not
    // what a text means by it.
    if let Some(zone) = local_zone
        && syntax::parse_offset(name).is_none()
        && let Some(time) = resolve_by_abbreviation(zone, civil_time, name)
    {
        return Ok(time);
    }

    match lookup_zone(name) {
        Some(zone) => resolve_unambiguous(&zone, civil_time),
        None if AMBIGUOUS_ZONES.contains(&name) => {
            Err(ParseTimeError::AmbiguousZone(name.to_owned()))
        }
        None if syntax::is_abbreviation(name) || syntax::is_region(name) => {
            Err(ParseTimeError::UnknownZone(name.to_owned()))
        }
        None => Err(ParseTimeError::UnknownFormat),
    }
}

/// Looks up an offset, an unambiguous abbreviation or a region, independently of the local zone.
fn lookup_zone(name: &str) -> Option<TimeZone> {
    match syntax::parse_offset(name).or_else(|| syntax::abbreviation_offset(name)) {
        Some(offset) => Some(offset.to_time_zone()),
        None if syntax::is_region(name) => TimeZone::get(name).ok(),
        None => None,
    }
}

fn resolve_unambiguous(zone: &TimeZone, civil_time: DateTime) -> Result<Timestamp, ParseTimeError> {
    let time = zone.to_ambiguous_timestamp(civil_time);
    match time.offset() {
        AmbiguousOffset::Fold { before, after } => {
            Err(ParseTimeError::RepeatedLocalTime(before, after))
        }
        AmbiguousOffset::Gap { .. } => Err(ParseTimeError::SkippedLocalTime),
        _ => time
            .unambiguous()
            .map_err(|_| ParseTimeError::UnknownFormat),
    }
}

/// The moment at which `zone` shows `civil_time` while its abbreviation is `name`, if there is one.
/// The abbreviation also tells the two hours apart when summer time ends.
fn resolve_by_abbreviation(zone: &TimeZone, civil_time: DateTime, name: &str) -> Option<Timestamp> {
    let time = zone.to_ambiguous_timestamp(civil_time);
    let mut candidates = [time.earlier(), time.later()].into_iter().flatten();
    candidates.find(|time| zone.to_offset_info(*time).abbreviation() == name)
}

#[cfg(test)]
mod tests {
    use std::{path::Path, time::Duration};

    use super::*;

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    fn parse_in_zone(zone: Option<&str>, text: &str) -> Result<When, ParseTimeError> {
        let zone = zone.map(|zone| TimeZone::posix(zone).unwrap());
        parse(text, "2026-03-01T20:00:00Z".parse().unwrap(), zone.as_ref())
    }

    fn expected_time(time: &str) -> Result<When, ParseTimeError> {
        Ok(When::At(
            time.parse::<Timestamp>()
                .unwrap()
                .as_millisecond()
                .unsigned_abs(),
        ))
    }

    #[test]
    fn times_with_a_zone_mean_the_same_everywhere() {
        for text in [
            "2026-03-01T14:30:00+0100",
            "2026-03-01 14:30:00 +0100",
            "2026-03-01 14:30:00.000 +01:00",
            "2026-03-01 14:30:00 +0100 CET",
            "2026-03-01 14:30:00 +0100 CET m=+0.01",
            "2026-03-01T14:30:00,000000000+01:00",
            "2026-03-01 13:30:00 UTC",
            "2026-03-01T13:30Z",
            "13:30 UTC",
            "Sun Mar  1 13:30:00 UTC 2026",
            "Sun Mar  1 02:30:00 PM CET 2026",
            "Sun Mar  1 16:30:00 +03 2026",
            "Date:   Sun Mar 1 14:30:00 2026 +0100",
            "Sun 2026-03-01 14:30:00 CET",
            "Sun, 01 Mar 2026 13:30:00 GMT",
            "Sun Mar 01 2026 14:30:00 GMT+0100 (Central European Standard Time)",
            "Mar 1, 2026, 2:30:00\u{202f}PM GMT+1",
            "1 Mar 2026, 14:30:00 CET",
            "[01/Mar/2026:14:30:00 +0100]",
            "2026-03-01 13:30:00 (UTC)",
            "March 01, 2026, 08:30:00 (UTC-05:00)",
            "Sun, 1 Mar 2026 21:30:00 +0800 (CST)",
            "01-Mar-2026 19:00 UTC +5:30",
            "20260301 1:30pm utc",
            "Sunday, 01-Mar-26 13:30:00 GMT",
            "01MAR2026 13:30 UTC",
            "2026-03-01 1330 UTC",
            "1 Mar 26 13:30 UTC",
            "2026-03-02 14:30 +0100 -1 day",
        ] {
            for zone in [None, Some(BERLIN), Some("EST5")] {
                assert_eq!(
                    parse_in_zone(zone, text),
                    expected_time("2026-03-01T13:30:00Z"),
                    "{text} in {zone:?}"
                );
            }
        }
    }

    #[test]
    fn regions_come_from_the_time_zone_database() {
        // The test is skipped without the database; `how_to_get` says how to get it.
        let need = quorate_needs::Need {
            what: "the time zone database",
            how_to_get: "install the Debian package tzdata",
        };
        // Checked without jiff, so that a build that cannot read the database fails.
        if !need.is_met(Path::new("/usr/share/zoneinfo/Europe/Berlin").exists()) {
            return;
        }

        for zone in [None, Some(BERLIN), Some("EST5")] {
            assert_eq!(
                parse_in_zone(zone, "TZ=\"Europe/Berlin\" 2026-03-01 14:30"),
                expected_time("2026-03-01T13:30:00Z"),
                "in {zone:?}"
            );
        }
    }

    #[test]
    fn times_without_a_zone_are_local() {
        for text in [
            "14:30",
            "2:30 pm",
            "today 14:30",
            "2026-03-01 14:30:00,000",
            "2026/03/01 14:30:00",
            "Mar  1 14:30:00",
        ] {
            assert_eq!(
                parse_in_zone(Some(BERLIN), text),
                expected_time("2026-03-01T13:30:00Z"),
                "{text}"
            );
            assert_eq!(
                parse_in_zone(None, text),
                Err(ParseTimeError::NoZone),
                "{text}"
            );
        }

        assert_eq!(
            parse_in_zone(Some(BERLIN), "yesterday 23:50"),
            expected_time("2026-02-28T22:50:00Z")
        );
    }

    #[test]
    fn time_of_day_resolves_when_its_zone_is_on_the_next_day() {
        let new_york = TimeZone::posix("EST5").unwrap();
        let parse_in_evening = |text| {
            parse(
                text,
                "2026-03-02T01:00:00Z".parse().unwrap(),
                Some(&new_york),
            )
        };

        assert_eq!(
            parse_in_evening("00:30 UTC"),
            expected_time("2026-03-02T00:30:00Z")
        );
        assert_eq!(
            parse_in_evening("23:30 UTC"),
            expected_time("2026-03-01T23:30:00Z")
        );
        // The time stays in the future, where the node rejects it.
        assert_eq!(
            parse_in_evening("01:30 UTC"),
            expected_time("2026-03-02T01:30:00Z")
        );
        assert_eq!(
            parse_in_evening("23:30 UTC -1 day"),
            Err(ParseTimeError::AmbiguousDay)
        );
        assert_eq!(
            parse_in_evening("yesterday 23:30 UTC"),
            Err(ParseTimeError::AmbiguousDay)
        );

        assert_eq!(
            parse_in_zone(Some("UTC0"), "07:30:00 +12:00"),
            expected_time("2026-03-01T19:30:00Z")
        );
        assert_eq!(
            parse_in_zone(Some("UTC-8"), "2026-03-01 13:30 UTC"),
            expected_time("2026-03-01T13:30:00Z")
        );
    }

    #[test]
    fn relative_days_count_from_today() {
        let parse_on_monday = |text| {
            parse(
                text,
                "2026-03-02T09:15:00Z".parse().unwrap(),
                Some(&TimeZone::UTC),
            )
        };

        assert_eq!(
            parse_on_monday("today"),
            expected_time("2026-03-02T00:00:00Z")
        );
        assert_eq!(
            parse_on_monday("yesterday"),
            expected_time("2026-03-01T00:00:00Z")
        );
        assert_eq!(
            parse_on_monday("tomorrow"),
            expected_time("2026-03-03T00:00:00Z")
        );
        assert_eq!(
            parse_in_zone(Some(BERLIN), "today"),
            expected_time("2026-02-28T23:00:00Z")
        );
        assert_eq!(
            parse_on_monday("last friday 14:30"),
            expected_time("2026-02-27T14:30:00Z")
        );
        assert_eq!(
            parse_on_monday("last monday 14:30"),
            expected_time("2026-02-23T14:30:00Z")
        );
        assert_eq!(
            parse_on_monday("monday 08:30"),
            expected_time("2026-03-02T08:30:00Z")
        );
        assert_eq!(
            parse_on_monday("last week 14:30"),
            expected_time("2026-02-23T14:30:00Z")
        );
        assert_eq!(
            parse_on_monday("yesterday -1 hour"),
            expected_time("2026-02-28T23:00:00Z")
        );
        assert_eq!(
            parse_on_monday("14:30 +1 day"),
            expected_time("2026-03-03T14:30:00Z")
        );
        assert_eq!(
            parse_on_monday("today - 1 month -2days +5 mins"),
            expected_time("2026-01-31T00:05:00Z")
        );
    }

    #[test]
    fn relative_times_parse_as_durations_ago() {
        for (text, minutes) in [
            ("now", 0),
            ("now-5m", 5),
            ("now - 1d", 1440),
            ("10 minutes ago", 10),
            ("an hour ago", 60),
            ("2 hours 30 minutes ago", 150),
            ("1 week ago", 10_080),
        ] {
            assert_eq!(
                parse_in_zone(None, text),
                Ok(When::Ago(Duration::from_secs(minutes * 60))),
                "{text}"
            );
        }
    }

    #[test]
    fn ambiguous_or_invalid_times_are_rejected() {
        let parse_in_berlin = |text| parse_in_zone(Some(BERLIN), text);
        assert_eq!(
            parse_in_berlin("2025-10-26 02:30"),
            Err(ParseTimeError::RepeatedLocalTime(
                Offset::constant(2),
                Offset::constant(1)
            ))
        );
        assert_eq!(
            parse_in_berlin("2025-10-26 02:30 +02"),
            expected_time("2025-10-26T00:30:00Z")
        );
        assert_eq!(
            parse_in_berlin("2025-10-26 02:30 CET"),
            expected_time("2025-10-26T01:30:00Z")
        );
        assert_eq!(
            parse_in_berlin("2025-03-30 02:30"),
            Err(ParseTimeError::SkippedLocalTime)
        );

        for text in [
            "01/03/2026 14:30",
            "14:30 01/02/2025",
            "Sat 01/02/2025 14:30:00",
        ] {
            assert_eq!(
                parse_in_berlin(text),
                Err(ParseTimeError::AmbiguousDateOrder),
                "{text}"
            );
        }

        assert_eq!(
            parse_in_berlin("Sun Mar  1 21:30:00 HKT 2026"),
            Err(ParseTimeError::UnknownZone("HKT".to_owned()))
        );
        assert_eq!(
            parse_in_berlin("14:30 Europe/Nowhere"),
            Err(ParseTimeError::UnknownZone("Europe/Nowhere".to_owned()))
        );

        for text in ["1772375400.000", "1772375400 +0100", "@1772375400000"] {
            assert_eq!(
                parse_in_berlin(text),
                Err(ParseTimeError::MalformedUnixTime),
                "{text}"
            );
        }

        let china_time = "Sun Mar  1 21:30:00 CST 2026";
        assert_eq!(
            parse_in_berlin(china_time),
            Err(ParseTimeError::AmbiguousZone("CST".to_owned()))
        );
        assert_eq!(
            parse_in_zone(Some("CST-8"), china_time),
            expected_time("2026-03-01T13:30:00Z")
        );

        for text in [
            "",
            "d",
            "1.5",
            "now+5m",
            "now-1M",
            "1 month ago",
            "2026-02-30",
            "25:00",
            "14:30:00 h",
            "14:30h",
            "14:30 pst",
            "14:30 pm",
            "14:30 15:30",
            "14:30 (roughly)",
            "14:30 +0100 (UTC)",
            "Mon 14:30",
            "Mon 2026-03-01 14:30",
            "26 Mar 01 14:30",
            "14:30 2 days",
            "2026-03-31 14:30 -1 month",
            "14:30 -2000000000 years",
        ] {
            assert_eq!(
                parse_in_berlin(text),
                Err(ParseTimeError::UnknownFormat),
                "{text}"
            );
        }
    }
}
