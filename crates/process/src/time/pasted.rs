//! Parses times in the formats of other programs and in natural language.
//!
//! A wrong guess, such as which zone `CST` is, would revert keys to the wrong hour. Only the forms
//! in [`forms`] are therefore read, and only if they name a single moment.

use std::fmt;

use jiff::{
    Span, SpanRelativeTo, Timestamp,
    civil::DateTime,
    tz::{AmbiguousOffset, Offset, TimeZone},
};

use super::{
    FORMS, When,
    forms::{self, Day, Mismatch, Parts},
};

/// No program prints a longer time.
const TEXT_BYTES_MAX: usize = 128;
/// A time can be this far ahead and still mean the present, because clocks differ.
const AHEAD_SECONDS_MAX: i64 = 60;
/// Abbreviations that stand for more than one time zone.
const AMBIGUOUS_ZONES: [&str; 7] = ["AST", "BST", "CST", "GST", "IST", "PST", "SST"];

/// Why a text is not taken for a time.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Unknown,
    OrderOfDate,
    AmbiguousDay,
    NoZone,
    AmbiguousZone(String),
    UnknownZone(String),
    UnreadableTz(String),
    Seconds,
    Repeated(Offset, Offset),
    Skipped,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::Unknown => write!(f, "expected {FORMS}"),
            Refusal::OrderOfDate => f.write_str(
                "the order of day and month is ambiguous: begin with the year, as in 2026-03-01 14:30",
            ),
            Refusal::AmbiguousDay => f.write_str(
                "that time zone has another date than this machine, so the day is ambiguous: write the date",
            ),
            Refusal::NoZone => f.write_str("the time has no zone: add an offset such as +01:00, or UTC"),
            Refusal::AmbiguousZone(name) => write!(
                f,
                "{name} is the name of several time zones: replace it by an offset such as +01:00"
            ),
            Refusal::UnknownZone(name) => write!(
                f,
                "the time zone {name} is not known here: replace it by an offset such as +01:00"
            ),
            Refusal::UnreadableTz(value) => write!(
                f,
                "the time zone in TZ={value:?} is not known here: set TZ to a name such as Europe/Berlin, or write the date and an offset such as +01:00"
            ),
            Refusal::Seconds => {
                f.write_str("a time since 1970 is written in seconds after an @, as in @1772375400.5")
            }
            Refusal::Repeated(first, second) => write!(
                f,
                "this local time occurs twice, because summer time ends: add the offset {first} for the first, or {second} for the second"
            ),
            Refusal::Skipped => f.write_str(
                "this local time does not exist, because summer time begins: add an offset such as +01:00",
            ),
        }
    }
}

/// Reads a text. `local` is the zone of a time that names none.
pub(super) fn read(text: &str, now: Timestamp, local: Option<&TimeZone>) -> Result<When, Refusal> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(Refusal::Unknown);
    }
    let text = tidied(text);
    // To Grafana, `1M` is a month.
    if let Some(ago) = ago(&text.to_lowercase()).filter(|_| !text.ends_with('M')) {
        return Ok(ago);
    }
    if is_seconds(&text) {
        return Err(Refusal::Seconds);
    }
    super::at(absolute(&text, now, local)?.as_millisecond()).ok_or(Refusal::Unknown)
}

/// Whether a text names no zone, or names its day relative to the local date.
pub(super) fn needs_local_zone(text: &str, now: Timestamp) -> bool {
    let has_relative_day =
        |parts: Parts<'_>| matches!(parts.day, Day::Today | Day::Yesterday | Day::Tomorrow);
    match read(text, now, None) {
        Err(Refusal::NoZone | Refusal::AmbiguousDay) => true,
        Ok(When::At(_)) => forms::split(&tidied(text)).is_ok_and(has_relative_day),
        _ => false,
    }
}

/// Removes what has no meaning: the brackets of logs, special spaces, and the comma or "at" before
/// the time of day.
fn tidied(text: &str) -> String {
    let words = text.trim_matches(['[', ']']).split_whitespace();
    let mut words: Vec<&str> = words
        .map(|word| word.trim_end_matches(','))
        .filter(|word| !["at", "Date:", "About", "about"].contains(word))
        .collect();
    // Go may print a monotonic clock.
    words.pop_if(|word| word.starts_with("m=+"));
    words.join(" ")
}

/// `10 minutes ago`, `now-5m`, `now`.
fn ago(text: &str) -> Option<When> {
    let span = match text.strip_prefix("now").map(str::trim_start) {
        Some("") => "0s",
        Some(rest) => rest.strip_prefix('-')?.trim_start(),
        None => text,
    };
    let span = match span.split_once(' ') {
        Some(("a" | "an", rest)) => format!("1 {rest}"),
        // A duration can also be written like a time of day.
        _ if span.contains(':') => return None,
        _ => span.to_owned(),
    };
    let span: Span = Some(span)
        .filter(|span| !span.starts_with('+'))?
        .parse()
        .ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Some(When::Ago(duration.unsigned_abs()))
}

/// Whether a text begins with what looks like seconds or milliseconds since 1970.
fn is_seconds(text: &str) -> bool {
    let first = text.split(' ').next().unwrap_or_default();
    let number = first.trim_start_matches('@').parse::<f64>();
    number.is_ok_and(|seconds| seconds.is_finite() && seconds > 1e9)
}

fn absolute(text: &str, now: Timestamp, local: Option<&TimeZone>) -> Result<Timestamp, Refusal> {
    // The access logs of nginx and Apache.
    if let Ok(time) = Timestamp::strptime("%d/%b/%Y:%H:%M:%S %z", text) {
        return Ok(time);
    }
    let parts = forms::split(text).map_err(|mismatch| match mismatch {
        Mismatch::Unknown => Refusal::Unknown,
        Mismatch::OrderOfDate => Refusal::OrderOfDate,
    })?;
    let date_here = |time: Timestamp| local.unwrap_or(&TimeZone::UTC).to_datetime(time).date();
    let zone = parts.zone.and_then(time_zone);
    let on_clock = zone
        .as_ref()
        .or(local)
        .unwrap_or(&TimeZone::UTC)
        .to_datetime(now);
    let today = on_clock.date();
    // As for GNU `date`, `yesterday` alone is this time of day, and a date alone is its midnight.
    let is_relative = matches!(parts.day, Day::Today | Day::Yesterday | Day::Tomorrow);
    let time_of_day = parts
        .time
        .or(is_relative.then_some(on_clock.time()))
        .unwrap_or_default();
    let on = |day: Day| {
        let date = day
            .date(today)
            .and_then(|date| parts.shift.of_date(date))
            .ok_or(Refusal::Unknown)?;
        let time = moment(&parts, date.to_datetime(time_of_day), local)?;
        time.checked_add(parts.shift.duration())
            .map_err(|_| Refusal::Unknown)
    };
    let time = on(parts.day)?;
    let is_other_day = is_relative && (parts.day != Day::Today || parts.shift.changes_date());
    match parts.day {
        _ if is_other_day && today != date_here(now) => Err(Refusal::AmbiguousDay),
        // On an evening in America, UTC has reached the next day, but `23:30 UTC` is still a time
        // of today.
        Day::Today
            if today != date_here(now)
                && time.as_second() > now.as_second() + AHEAD_SECONDS_MAX =>
        {
            let earlier = on(Day::Yesterday).ok();
            Ok(earlier
                .filter(|earlier| date_here(*earlier) == date_here(now))
                .unwrap_or(time))
        }
        _ => Ok(time),
    }
}

/// The moment at which a clock in the zone of a text shows this time. A remark on the zone must not
/// contradict it.
fn moment(
    parts: &Parts<'_>,
    on_clock: DateTime,
    local: Option<&TimeZone>,
) -> Result<Timestamp, Refusal> {
    let Some(zone) = parts.zone else {
        return unambiguous(local.ok_or(Refusal::NoZone)?, on_clock);
    };
    let time = in_zone(zone, on_clock, local)?;
    match parts
        .zone_remark
        .map(|remark| in_zone(remark, on_clock, local))
    {
        Some(Ok(other)) if other != time => Err(Refusal::Unknown),
        // After a numeric offset, programs print the zone's name in any language.
        Some(Err(why)) if !zone.contains(['+', '-']) => Err(why),
        _ => Ok(time),
    }
}

fn in_zone(name: &str, on_clock: DateTime, local: Option<&TimeZone>) -> Result<Timestamp, Refusal> {
    // With `TZ=UTC-8`, the local zone is called UTC, but that is not what a text means by it.
    let own = local.filter(|_| forms::offset(name).is_none());
    if let Some(time) = own.and_then(|own| named(own, on_clock, name)) {
        return Ok(time);
    }
    match time_zone(name) {
        Some(zone) => unambiguous(&zone, on_clock),
        None if AMBIGUOUS_ZONES.contains(&name) => Err(Refusal::AmbiguousZone(name.to_owned())),
        None if forms::is_abbreviation(name) || forms::is_region(name) => {
            Err(Refusal::UnknownZone(name.to_owned()))
        }
        None => Err(Refusal::Unknown),
    }
}

/// The zone of a name that means the same on every machine.
fn time_zone(name: &str) -> Option<TimeZone> {
    match forms::offset(name).or_else(|| forms::abbreviation(name)) {
        Some(offset) => Some(offset.to_time_zone()),
        None if forms::is_region(name) => TimeZone::get(name).ok(),
        None => None,
    }
}

fn unambiguous(zone: &TimeZone, on_clock: DateTime) -> Result<Timestamp, Refusal> {
    let time = zone.to_ambiguous_timestamp(on_clock);
    match time.offset() {
        AmbiguousOffset::Fold { before, after } => Err(Refusal::Repeated(before, after)),
        AmbiguousOffset::Gap { .. } => Err(Refusal::Skipped),
        _ => time.unambiguous().map_err(|_| Refusal::Unknown),
    }
}

/// The time at which a zone has shown this time under this name. That also tells the two hours
/// apart when summer time ends.
fn named(zone: &TimeZone, on_clock: DateTime, name: &str) -> Option<Timestamp> {
    let time = zone.to_ambiguous_timestamp(on_clock);
    let mut both = [time.earlier(), time.later()].into_iter().flatten();
    both.find(|time| zone.to_offset_info(*time).abbreviation() == name)
}

#[cfg(test)]
mod tests {
    use std::{path::Path, time::Duration};

    use super::*;

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    fn read_in(zone: Option<&str>, text: &str) -> Result<When, Refusal> {
        let zone = zone.map(|zone| TimeZone::posix(zone).unwrap());
        read(text, "2026-03-01T20:00:00Z".parse().unwrap(), zone.as_ref())
    }

    fn at(time: &str) -> Result<When, Refusal> {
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
                    read_in(zone, text),
                    at("2026-03-01T13:30:00Z"),
                    "{text} in {zone:?}"
                );
            }
        }
    }

    #[test]
    fn regions_come_from_the_time_zone_database() {
        let need = quorate_needs::Need {
            what: "the time zone database",
            cure: "install the Debian package tzdata",
        };
        // Checked without jiff, so that a build that cannot read the database fails.
        if !need.is_met(Path::new("/usr/share/zoneinfo/Europe/Berlin").exists()) {
            return;
        }
        for zone in [None, Some(BERLIN), Some("EST5")] {
            assert_eq!(
                read_in(zone, "TZ=\"Europe/Berlin\" 2026-03-01 14:30"),
                at("2026-03-01T13:30:00Z"),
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
                read_in(Some(BERLIN), text),
                at("2026-03-01T13:30:00Z"),
                "{text}"
            );
            assert_eq!(read_in(None, text), Err(Refusal::NoZone), "{text}");
        }
        assert_eq!(
            read_in(Some(BERLIN), "yesterday 23:50"),
            at("2026-02-28T22:50:00Z")
        );
    }

    #[test]
    fn a_time_of_day_in_a_zone_that_has_reached_the_next_day() {
        let new_york = TimeZone::posix("EST5").unwrap();
        let evening = |text| {
            read(
                text,
                "2026-03-02T01:00:00Z".parse().unwrap(),
                Some(&new_york),
            )
        };
        assert_eq!(evening("00:30 UTC"), at("2026-03-02T00:30:00Z"));
        assert_eq!(evening("23:30 UTC"), at("2026-03-01T23:30:00Z"));
        // The time stays in the future, where the node rejects it.
        assert_eq!(evening("01:30 UTC"), at("2026-03-02T01:30:00Z"));
        assert_eq!(evening("23:30 UTC -1 day"), Err(Refusal::AmbiguousDay));
        assert_eq!(evening("yesterday 23:30 UTC"), Err(Refusal::AmbiguousDay));
        assert_eq!(
            read_in(Some("UTC0"), "07:30:00 +12:00"),
            at("2026-03-01T19:30:00Z")
        );
        assert_eq!(
            read_in(Some("UTC-8"), "2026-03-01 13:30 UTC"),
            at("2026-03-01T13:30:00Z")
        );
    }

    #[test]
    fn days_that_count_from_today() {
        let on_monday = |text| {
            read(
                text,
                "2026-03-02T09:15:00Z".parse().unwrap(),
                Some(&TimeZone::UTC),
            )
        };
        assert_eq!(on_monday("today"), at("2026-03-02T09:15:00Z"));
        assert_eq!(on_monday("yesterday"), at("2026-03-01T09:15:00Z"));
        assert_eq!(on_monday("last friday 14:30"), at("2026-02-27T14:30:00Z"));
        assert_eq!(on_monday("last monday 14:30"), at("2026-02-23T14:30:00Z"));
        assert_eq!(on_monday("monday 08:30"), at("2026-03-02T08:30:00Z"));
        assert_eq!(on_monday("last week 14:30"), at("2026-02-23T14:30:00Z"));
        assert_eq!(on_monday("yesterday -1 hour"), at("2026-03-01T08:15:00Z"));
        assert_eq!(on_monday("14:30 +1 day"), at("2026-03-03T14:30:00Z"));
        assert_eq!(
            on_monday("today - 1 month -2days +5 mins"),
            at("2026-01-31T09:20:00Z")
        );
    }

    #[test]
    fn times_ago() {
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
                read_in(None, text),
                Ok(When::Ago(Duration::from_secs(minutes * 60))),
                "{text}"
            );
        }
    }

    #[test]
    fn nothing_is_guessed() {
        let berlin = |text| read_in(Some(BERLIN), text);
        assert_eq!(
            berlin("2025-10-26 02:30"),
            Err(Refusal::Repeated(Offset::constant(2), Offset::constant(1)))
        );
        assert_eq!(berlin("2025-10-26 02:30 +02"), at("2025-10-26T00:30:00Z"));
        assert_eq!(berlin("2025-10-26 02:30 CET"), at("2025-10-26T01:30:00Z"));
        assert_eq!(berlin("2025-03-30 02:30"), Err(Refusal::Skipped));
        for text in [
            "01/03/2026 14:30",
            "14:30 01/02/2025",
            "Sat 01/02/2025 14:30:00",
        ] {
            assert_eq!(berlin(text), Err(Refusal::OrderOfDate), "{text}");
        }
        assert_eq!(
            berlin("Sun Mar  1 21:30:00 HKT 2026"),
            Err(Refusal::UnknownZone("HKT".to_owned()))
        );
        assert_eq!(
            berlin("14:30 Europe/Nowhere"),
            Err(Refusal::UnknownZone("Europe/Nowhere".to_owned()))
        );
        for text in ["1772375400.000", "1772375400 +0100", "@1772375400000"] {
            assert_eq!(berlin(text), Err(Refusal::Seconds), "{text}");
        }
        let in_china = "Sun Mar  1 21:30:00 CST 2026";
        assert_eq!(
            berlin(in_china),
            Err(Refusal::AmbiguousZone("CST".to_owned()))
        );
        assert_eq!(read_in(Some("CST-8"), in_china), at("2026-03-01T13:30:00Z"));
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
            assert_eq!(berlin(text), Err(Refusal::Unknown), "{text}");
        }
    }
}
