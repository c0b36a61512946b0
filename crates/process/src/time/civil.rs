//! The accepted forms of a day and a time of day, as formats for jiff.

use jiff::{
    civil::{Date, DateTime, Time},
    fmt::strtime::BrokenDownTime,
};

/// A date begins with its year or names its month, because `01/03/2026` is in January or March
/// depending on the locale. The forms with a comma are those of the web app in English.
const DATE_FORMATS: [&str; 7] = [
    "%Y-%m-%d",
    "%Y/%m/%d",
    "%b %d %Y",
    "%b %d, %Y",
    "%d %b %Y",
    "%a, %d %b %Y",
    "%b %d",
];
const TIME_FORMATS: [&str; 6] = [
    "%H:%M",
    "%H:%M:%S%.f",
    "%H:%M:%S,%f",
    "%I %p",
    "%I:%M %p",
    "%I:%M:%S %p",
];
/// What may come between the day and the time of day.
const SEPARATORS: [&str; 4] = [" at ", ", ", " ", "t"];

/// A day and a time of day, without a zone.
pub(super) struct CivilTime {
    pub(super) value: DateTime,
    /// Whether the text has no date, and counts from today instead.
    pub(super) is_relative: bool,
}

/// Parses a day, a time of day, or both.
pub(super) fn parse(text: &str, today: Date) -> Option<CivilTime> {
    let text = text.to_ascii_lowercase();
    let written = DATE_FORMATS.iter().find_map(|format| {
        let (mut fields, rest) = parse_prefix(format, &text)?;
        fields.set_year(fields.year().or(Some(today.year()))).ok()?;
        // `%Y` also reads the `01` of `01/03/26` as a year.
        let date = fields.to_date().ok().filter(|date| date.year() >= 1000)?;
        Some(date.to_datetime(parse_after_day(rest)?))
    });

    Some(CivilTime {
        value: written.or_else(|| parse_relative(&text, today))?,
        is_relative: written.is_none(),
    })
}

fn parse_relative(text: &str, today: Date) -> Option<DateTime> {
    let (date, rest) = if let Some(rest) = text.strip_prefix("today") {
        (Ok(today), rest)
    } else if let Some(rest) = text.strip_prefix("yesterday") {
        (today.yesterday(), rest)
    } else if let Some(rest) = text.strip_prefix("tomorrow") {
        (today.tomorrow(), rest)
    } else if let Some((fields, rest)) = parse_prefix("last %A", text) {
        (today.nth_weekday(-1, fields.weekday()?), rest)
    } else {
        return Some(today.to_datetime(parse_time_of_day(text)?));
    };
    Some(date.ok()?.to_datetime(parse_after_day(rest)?))
}

/// A day without a time means its start, however it is named. To GNU `date`, `today` is the present
/// moment, with which `compact today` would discard the history of today.
fn parse_after_day(rest: &str) -> Option<Time> {
    if rest.is_empty() {
        return Some(Time::midnight());
    }

    let time = SEPARATORS.iter().find_map(|it| rest.strip_prefix(it))?;
    parse_time_of_day(time)
}

fn parse_time_of_day(text: &str) -> Option<Time> {
    TIME_FORMATS
        .iter()
        .find_map(|format| Time::strptime(format, text).ok())
}

/// The fields at the start of a text, and the rest of it.
fn parse_prefix<'a>(format: &str, text: &'a str) -> Option<(BrokenDownTime, &'a str)> {
    let (fields, length) = BrokenDownTime::parse_prefix(format, text).ok()?;
    Some((fields, text.get(length..)?))
}
