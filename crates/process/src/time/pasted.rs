//! Times as other programs print them, and as people say them.
//!
//! The grammar is that of GNU `date`. That one also guesses, for example which zone `CST` is, or the order in `01/03/2026`. A wrong guess
//! would revert keys to the wrong hour, so such texts are refused.

use std::fmt;

use jiff::{
    Span, SpanRelativeTo, Timestamp, ZonedDateTime,
    civil::DateTime,
    tz::{AmbiguousOffset, Offset, TimeZone},
};

use super::{FORMS, When};

/// No program prints a longer time.
const TEXT_BYTES_MAX: usize = 128;
/// Each stands for several zones.
const AMBIGUOUS_ZONES: [&str; 7] = ["AST", "BST", "CST", "GST", "IST", "PST", "SST"];

/// Why a text is not taken for a time.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    Unknown,
    OrderOfDate,
    NoZone,
    AmbiguousZone(String),
    UnknownZone(String),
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
            Refusal::NoZone => f.write_str("the time has no zone: add an offset such as +01:00, or UTC"),
            Refusal::AmbiguousZone(name) => write!(
                f,
                "{name} is the name of several time zones: replace it by an offset such as +01:00"
            ),
            Refusal::UnknownZone(name) => write!(
                f,
                "the time zone {name} is not known here: replace it by an offset such as +01:00"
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
    check_is_absolute(&text)?;
    let time = match text
        .rsplit_once(' ')
        .and_then(|(rest, name)| Some((rest, region(name)?)))
    {
        Some((rest, zone)) => absolute(rest, now, Some(&zone?))?,
        None => absolute(&text, now, local)?,
    };
    super::at(time.as_millisecond()).ok_or(Refusal::Unknown)
}

/// Removes what the grammar has no place for: the brackets of logs, special spaces, and the comma or "at" before the time of day.
fn tidied(text: &str) -> String {
    let words = text.trim_matches(['[', ']']).split_whitespace();
    let mut words: Vec<&str> = words
        .map(|word| word.trim_end_matches(','))
        .filter(|word| !["at", "Date:", "About", "about"].contains(word))
        .collect();
    // Go prints both the offset and the name of a zone, and perhaps a monotonic clock.
    words.pop_if(|word| word.starts_with("m=+"));
    if let [.., offset, name] = words[..]
        && offset.starts_with(['+', '-'])
        && is_zone_name(name)
    {
        words.pop();
    }
    // git prints the year between the time and its offset.
    if let [.., year, offset] = &mut words[..]
        && year.parse::<u16>().is_ok()
        && offset.starts_with(['+', '-'])
    {
        std::mem::swap(year, offset);
    }
    words.join(" ")
}

/// The zone of a word such as `Europe/Berlin`.
fn region(word: &str) -> Option<Result<TimeZone, Refusal>> {
    let is_region = word.contains('/') && word.starts_with(|c: char| c.is_ascii_uppercase());
    is_region.then(|| TimeZone::get(word).map_err(|_| Refusal::UnknownZone(word.to_owned())))
}

fn is_zone_name(word: &str) -> bool {
    (3..=5).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_uppercase())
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
    let span: Span = Some(span).filter(|span| !span.starts_with('+'))?.parse().ok()?;
    let duration = span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?;
    Some(When::Ago(duration.unsigned_abs()))
}

/// The grammar takes nearly anything for a time, such as `d` or `1.5`, and applies `ago` only to the last unit.
fn check_is_absolute(text: &str) -> Result<(), Refusal> {
    let first = text.split(' ').next().unwrap_or_default();
    if first
        .trim_start_matches('@')
        .parse::<f64>()
        .is_ok_and(|seconds| seconds.is_finite() && seconds > 1e9)
    {
        return Err(Refusal::Seconds);
    }
    let numbers: Vec<&str> = first.split(['/', '.', '-']).collect();
    let is_date = numbers.len() == 3 && numbers.iter().all(|number| number.parse::<u16>().is_ok());
    if is_date && numbers[0].len() < 4 {
        return Err(Refusal::OrderOfDate);
    }
    let names_day = is_date
        || ["yesterday", "today"]
            .iter()
            .any(|day| first.eq_ignore_ascii_case(day));
    match (names_day || text.contains(':')) && !text.contains("ago") {
        true => Ok(()),
        false => Err(Refusal::Unknown),
    }
}

fn absolute(text: &str, now: Timestamp, local: Option<&TimeZone>) -> Result<Timestamp, Refusal> {
    // The access logs of nginx and Apache.
    if let Ok(time) = Timestamp::strptime("%d/%b/%Y:%H:%M:%S %z", text) {
        return Ok(time);
    }
    let today = local.unwrap_or(&TimeZone::UTC).to_datetime(now);
    if let Some(name) = text.split(' ').rfind(|word| is_zone_name(word)) {
        let on_clock = parsed(&text.replace(name, ""), today, Offset::UTC).map(|time| time.datetime());
        let is_read_without_name = on_clock.is_ok();
        if let Some(time) = local
            .zip(on_clock.ok())
            .and_then(|(local, on_clock)| named(local, on_clock, name))
        {
            return Ok(time);
        }
        if AMBIGUOUS_ZONES.contains(&name) {
            return Err(Refusal::AmbiguousZone(name.to_owned()));
        }
        if is_read_without_name && parsed(text, today, Offset::UTC).is_err() {
            return Err(Refusal::UnknownZone(name.to_owned()));
        }
    }
    // A time that names its zone is the same wherever it is read.
    let here = parsed(text, today, Offset::UTC)?;
    if here.timestamp() == parsed(text, today, Offset::constant(1))?.timestamp() {
        return Ok(here.timestamp());
    }
    let time = local
        .ok_or(Refusal::NoZone)?
        .to_ambiguous_timestamp(here.datetime());
    match time.offset() {
        AmbiguousOffset::Fold { before, after } => Err(Refusal::Repeated(before, after)),
        AmbiguousOffset::Gap { .. } => Err(Refusal::Skipped),
        _ => time.unambiguous().map_err(|_| Refusal::Unknown),
    }
}

/// What the text means to somebody with this offset, whose clock shows `today`.
fn parsed(text: &str, today: DateTime, offset: Offset) -> Result<ZonedDateTime, Refusal> {
    let base = offset
        .to_time_zone()
        .to_zoned_datetime(today)
        .map_err(|_| Refusal::Unknown)?;
    let time = parse_datetime::parse_datetime_at_date(base, text).ok();
    time.and_then(|time| time.into_zoned()).ok_or(Refusal::Unknown)
}

/// The time at which a zone has shown this time under this name. That also tells the two hours apart when summer time ends.
fn named(zone: &TimeZone, on_clock: DateTime, name: &str) -> Option<Timestamp> {
    let time = zone.to_ambiguous_timestamp(on_clock);
    let mut both = [time.earlier(), time.later()].into_iter().flatten();
    both.find(|time| zone.to_offset_info(*time).abbreviation() == name)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    fn read_in(zone: Option<&str>, text: &str) -> Result<When, Refusal> {
        let zone = zone.map(|zone| TimeZone::posix(zone).unwrap());
        read(text, "2026-03-01T20:00:00Z".parse().unwrap(), zone.as_ref())
    }

    fn at(time: &str) -> Result<When, Refusal> {
        Ok(When::At(
            time.parse::<Timestamp>().unwrap().as_millisecond().unsigned_abs(),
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
    fn times_without_a_zone_are_local() {
        for text in [
            "14:30",
            "2:30 pm",
            "today 14:30",
            "2026-03-01 14:30:00,000",
            "2026/03/01 14:30:00",
            "Mar  1 14:30:00",
        ] {
            assert_eq!(read_in(Some(BERLIN), text), at("2026-03-01T13:30:00Z"), "{text}");
            assert_eq!(read_in(None, text), Err(Refusal::NoZone), "{text}");
        }
        assert_eq!(
            read_in(Some(BERLIN), "yesterday 23:50"),
            at("2026-02-28T22:50:00Z")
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
        assert_eq!(berlin("01/03/2026 14:30"), Err(Refusal::OrderOfDate));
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
        assert_eq!(berlin(in_china), Err(Refusal::AmbiguousZone("CST".to_owned())));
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
        ] {
            assert_eq!(berlin(text), Err(Refusal::Unknown), "{text}");
        }
    }
}
