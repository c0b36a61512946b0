//! Parses a text that names a moment.
//!
//! A wrong guess, such as which zone `CST` is, would revert keys to the wrong hour. A text is
//! therefore read only if it names a single moment.

use jiff::{
    SignedDuration, Timestamp,
    civil::DateTime,
    fmt::{strtime::BrokenDownTime, temporal::DateTimeParser},
    tz::{AmbiguousOffset, TimeZone},
};

use super::{civil, error::ParseTimeError};

/// A time can be this far ahead and still mean the present, because clocks differ.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(1);
/// Besides RFC 3339: seconds since 1970, the balancer's access log with and without its brackets,
/// and the dates of certificates in warnings.
const COMPLETE_FORMATS: [&str; 4] = [
    "@%s%.f",
    "[%d/%b/%Y:%T %z]",
    "%d/%b/%Y:%T %z",
    "%b %d %T %Y %:z",
];

/// Parses a time. `local_zone` is the zone of a time that names none, or the error for such a time.
pub(super) fn parse(
    text: &str,
    now: Timestamp,
    local_zone: &Result<TimeZone, ParseTimeError>,
) -> Result<Timestamp, ParseTimeError> {
    if let Some(time) = parse_complete(text) {
        return Ok(time);
    }

    let (without_zone, named_zone) = split_zone(text)?;
    let zone = named_zone.map_or_else(|| local_zone.clone(), Ok);
    let today = zone
        .as_ref()
        .unwrap_or(&TimeZone::UTC)
        .to_datetime(now)
        .date();
    let civil_time = civil::parse(without_zone, today).ok_or_else(|| explain_refusal(text))?;
    let time = resolve_unambiguous(&zone?, civil_time.value)?;

    // Where the zone has another date than this machine, `yesterday` could count from either. So
    // could `23:30 UTC` on an evening in America, when UTC has just reached the next day.
    if civil_time.is_relative {
        let local_today = match local_zone {
            Ok(zone) => zone.to_datetime(now).date(),
            Err(ParseTimeError::NoZone) => TimeZone::UTC.to_datetime(now).date(),
            Err(error) => return Err(error.clone()),
        };
        let is_earlier_today = civil_time.value.date() == today && time - now <= CLOCK_SKEW_MAX;
        if local_today != today && !is_earlier_today {
            return Err(ParseTimeError::AmbiguousDay);
        }
    }
    Ok(time)
}

/// Parses the forms that need neither the current time nor a time zone.
fn parse_complete(text: &str) -> Option<Timestamp> {
    // ISO 8601 would read `2026-03-01 14-10` as an hour with an offset.
    let rfc_3339 = text.parse().ok().filter(|_| text.contains(':'));
    rfc_3339.or_else(|| {
        COMPLETE_FORMATS
            .iter()
            .find_map(|format| Timestamp::strptime(format, text).ok())
    })
}

/// Splits off the last word if it is `UTC`, an offset, or a region such as `Europe/Berlin`.
fn split_zone(text: &str) -> Result<(&str, Option<TimeZone>), ParseTimeError> {
    let Some((rest, word)) = text.rsplit_once(' ') else {
        return Ok((text, None));
    };

    // jiff would also read `GMT+1` as POSIX does, which is an hour *behind* UTC.
    let zone = if ["UTC", "GMT", "Z"].contains(&&*word.to_ascii_uppercase()) {
        TimeZone::UTC
    } else if word.starts_with(['+', '-']) {
        let offset = DateTimeParser::new().parse_time_zone(word);
        offset.map_err(|_| explain_refusal(text))?
    } else if word.starts_with(|c: char| c.is_ascii_uppercase()) && word.contains('/') {
        TimeZone::get(word).map_err(|_| ParseTimeError::UnknownZone(word.to_owned()))?
    } else {
        return Ok((text, None));
    };
    Ok((rest, Some(zone)))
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

/// The most likely mistake in a text that has none of the accepted forms.
fn explain_refusal(text: &str) -> ParseTimeError {
    let mut words = text.split(' ');
    let mut from_time_of_day = words.clone().skip_while(|word| !word.contains(':'));

    if words.clone().any(is_unix_time) {
        ParseTimeError::MalformedUnixTime
    } else if words.any(ends_with_year) {
        ParseTimeError::AmbiguousDateOrder
    } else if let Some(name) = from_time_of_day.find(|word| is_zone_abbreviation(word)) {
        ParseTimeError::AbbreviatedZone(name.to_owned())
    } else {
        ParseTimeError::UnknownFormat
    }
}

/// Whether a word looks like seconds or milliseconds since 1970.
fn is_unix_time(word: &str) -> bool {
    let number = word.trim_start_matches('@').parse::<f64>();
    // 10^9 seconds were reached in 2001. A date such as `20260301` is a smaller number.
    number.is_ok_and(|seconds| seconds.is_finite() && seconds > 1e9)
}

/// Whether a word is a date such as `01/03/2026` or `1.3.2026`.
fn ends_with_year(word: &str) -> bool {
    BrokenDownTime::parse("%d/%d/%Y", word.replace(['.', '-'], "/")).is_ok()
}

fn is_zone_abbreviation(word: &str) -> bool {
    (3..=5).contains(&word.len())
        && word.bytes().all(|byte| byte.is_ascii_uppercase())
        && !["UTC", "GMT"].contains(&word)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use jiff::tz::Offset;

    use super::*;

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    fn parse_in_zone(zone: Option<&str>, text: &str) -> Result<Timestamp, ParseTimeError> {
        let zone = zone.map(|zone| TimeZone::posix(zone).unwrap());
        let now = "2026-03-01T20:00:00Z".parse().unwrap();
        parse(text, now, &zone.ok_or(ParseTimeError::NoZone))
    }

    fn expected_time(time: &str) -> Result<Timestamp, ParseTimeError> {
        Ok(time.parse().unwrap())
    }

    #[test]
    fn times_with_a_zone_mean_the_same_everywhere() {
        for text in [
            "2026-03-01T14:30:00+0100",
            "2026-03-01 14:30:00 +0100",
            "2026-03-01 14:30:00.000 +01:00",
            "2026-03-01 14:30:00,0 +0100",
            "2026-03-01T14:30:00,000000000+01:00",
            "2026-03-01 13:30:00 UTC",
            "2026-03-01T13:30Z",
            "2026-03-01t13:30:00z",
            "13:30 UTC",
            "1:30pm utc",
            "01MAR2026 13:30 UTC",
            "08:30 -05:00",
            "Sun, 01 Mar 2026 13:30:00 GMT",
            "Sun, 1 Mar 2026 21:30:00 +0800",
            "Mar 1 13:30:00 2026 +00:00",
            "[01/Mar/2026:14:30:00 +0100]",
            "01/Mar/2026:14:30:00 +0100",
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
    fn formats_of_other_programs_are_rejected() {
        for text in [
            "Sun Mar 1 13:30:00 UTC 2026",
            "Sun Mar 1 16:30:00 +03 2026",
            "Date: Sun Mar 1 14:30:00 2026 +0100",
            "Sun Mar 01 2026 14:30:00 GMT+0100 (Central European Standard Time)",
            "Mar 1, 2026, 2:30:00 PM GMT+1",
            "2026-03-01 13:30:00 (UTC)",
            "March 01, 2026, 08:30:00 (UTC-05:00)",
            "Sun, 1 Mar 2026 21:30:00 +0800 (CST)",
            "01-Mar-2026 19:00 UTC +5:30",
            "20260301 1:30pm utc",
            "Sunday, 01-Mar-26 13:30:00 GMT",
            "2026-03-01 1330 UTC",
            "1 Mar 26 13:30 UTC",
            "TZ=\"Europe/Berlin\" 2026-03-01 14:30",
            "2026-03-02 14:30 +0100 -1 day",
            "monday 08:30",
            "last week 14:30",
            "yesterday -1 hour",
            "14:30 +1 day",
            "today - 1 month -2days +5 mins",
        ] {
            assert_eq!(
                parse_in_zone(Some(BERLIN), text),
                Err(ParseTimeError::UnknownFormat),
                "{text}"
            );
        }
    }

    #[test]
    fn abbreviated_zones_are_rejected() {
        for (text, name) in [
            ("2026-03-01 14:30:00 +0100 CET", "CET"),
            ("2026-03-01 14:30:00 +0100 CET m=+0.01", "CET"),
            ("Sun 2026-03-01 14:30:00 CET", "CET"),
            ("1 Mar 2026, 14:30:00 CET", "CET"),
            ("2025-10-26 02:30 CET", "CET"),
            ("Sun Mar 1 02:30:00 PM CET 2026", "CET"),
            ("Sun Mar 1 21:30:00 HKT 2026", "HKT"),
            ("Sun Mar 1 21:30:00 CST 2026", "CST"),
        ] {
            for zone in [None, Some(BERLIN), Some("CST-8")] {
                assert_eq!(
                    parse_in_zone(zone, text),
                    Err(ParseTimeError::AbbreviatedZone(name.to_owned())),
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
                parse_in_zone(zone, "2026-03-01 14:30 Europe/Berlin"),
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
            "Mar 1 14:30:00",
            "Mar 1 2026 14:30",
            "Mar 1, 2026, 2:30:00 PM",
            "1 Mar 2026, 14:30:00",
            "2026-03-01T14:30",
            "Today at 14:30",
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
    fn a_zone_on_the_next_day_allows_only_its_past_hours() {
        let new_york = Ok(TimeZone::posix("EST5").unwrap());
        let parse_in_evening =
            |text| parse(text, "2026-03-02T01:00:00Z".parse().unwrap(), &new_york);

        assert_eq!(
            parse_in_evening("00:30 UTC"),
            expected_time("2026-03-02T00:30:00Z")
        );
        for text in ["23:30 UTC", "01:30 UTC", "yesterday 23:30 UTC"] {
            assert_eq!(
                parse_in_evening(text),
                Err(ParseTimeError::AmbiguousDay),
                "{text}"
            );
        }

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
                &Ok(TimeZone::UTC),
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
            parse_on_monday("12:05 am"),
            expected_time("2026-03-02T00:05:00Z")
        );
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
            parse_in_berlin("2025-03-30 02:30"),
            Err(ParseTimeError::SkippedLocalTime)
        );

        for text in [
            "01/03/2026 14:30",
            "14:30 01/02/2025",
            "Sat 01/02/2025 14:30:00",
            "01/03/26 14:30",
            "1.3.2026",
        ] {
            assert_eq!(
                parse_in_berlin(text),
                Err(ParseTimeError::AmbiguousDateOrder),
                "{text}"
            );
        }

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

        for text in [
            "",
            "d",
            "1.5",
            "now+5m",
            "now-1M",
            "1 month ago",
            "2026-02-30",
            "25:00",
            "2026-03-01 14-10",
            "2026-03-01+14:30",
            "Mar 2026",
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
