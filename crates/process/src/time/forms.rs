//! The accepted forms of a date, a time of day and a zone. A text with any other word is refused.

use jiff::{
    civil::{Date, Time},
    tz::Offset,
};

use super::shift::Shift;

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = [
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
    "sunday",
];
const NAMES_OF_UTC: [&str; 4] = ["UTC", "GMT", "UT", "Z"];
/// No zone is further from UTC. The limit also keeps a year from being read as an offset.
const OFFSET_HOURS_MAX: i32 = 14;

/// Minutes east of UTC, and the abbreviations that stand for them.
const ABBREVIATIONS: [(i32, &str); 20] = [
    (-600, "HST HAST"),
    (-540, "AKST HADT"),
    (-480, "AKDT"),
    (-420, "MST PDT"),
    (-360, "MDT"),
    (-300, "EST CDT"),
    (-240, "EDT CLT"),
    (-210, "NST"),
    (-180, "ADT ART BRT CLST"),
    (-150, "NDT"),
    (-120, "BRST"),
    (0, "WET"),
    (60, "CET MET MEZ WAT WEST"),
    (120, "CAT CEST EET MEST MESZ SAST"),
    (180, "EAT EEST MSK"),
    (240, "MSD"),
    (480, "SGT"),
    (540, "JST KST"),
    (720, "NZST"),
    (780, "NZDT"),
];

/// The day that a text names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Day {
    Today,
    Yesterday,
    Tomorrow,
    /// The last day before today with this weekday.
    Last(i8),
    /// Today, which must be this weekday. On other days, the name could mean the last one or the
    /// next one.
    Weekday(i8),
    /// Without a year, it is the current one. Weekdays count from 0 for Monday.
    Date {
        year: Option<i16>,
        month: i8,
        day: i8,
        weekday: Option<i8>,
    },
}

impl Day {
    /// `None` if there is no such date, or if it falls on another weekday.
    pub(super) fn date(self, today: Date) -> Option<Date> {
        match self {
            Day::Today => Some(today),
            Day::Yesterday => today.yesterday().ok(),
            Day::Tomorrow => today.tomorrow().ok(),
            Day::Weekday(weekday) => {
                (today.weekday().to_monday_zero_offset() == weekday).then_some(today)
            }
            Day::Last(weekday) => {
                let mut earlier =
                    std::iter::successors(today.yesterday().ok(), |date| date.yesterday().ok());
                earlier.find(|date| date.weekday().to_monday_zero_offset() == weekday)
            }
            Day::Date {
                year,
                month,
                day,
                weekday,
            } => {
                let date = Date::new(year.unwrap_or(today.year()), month, day).ok()?;
                let actual = date.weekday().to_monday_zero_offset();
                weekday.is_none_or(|named| named == actual).then_some(date)
            }
        }
    }
}

/// Why a text has none of the forms.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mismatch {
    Unknown,
    OrderOfDate,
}

/// The parts of a text.
#[derive(Clone, Copy, Debug)]
pub(super) struct Parts<'a> {
    pub(super) day: Day,
    pub(super) time: Option<Time>,
    pub(super) shift: Shift,
    pub(super) zone: Option<&'a str>,
    /// What follows the zone to describe it, as in `+0100 CET` or
    /// `GMT+0100 (Central European Standard Time)`.
    pub(super) zone_remark: Option<&'a str>,
}

/// Splits a text into its parts, which may come in any order. Each may occur once.
pub(super) fn split(text: &str) -> Result<Parts<'_>, Mismatch> {
    let (text, in_parentheses) = match text.strip_suffix(')').and_then(|text| text.split_once('('))
    {
        Some((text, inner)) => (text, Some(inner.trim())),
        None => (text, None),
    };
    let mut words: Vec<&str> = text
        .split_whitespace()
        .map(without_tz)
        .flat_map(split_at_t)
        .collect();
    let shift = Shift::take(&mut words);
    let time = take_time(&mut words).or_else(|| take_time_without_colon(&mut words));
    let (mut zones, date): (Vec<&str>, Vec<&str>) =
        words.into_iter().partition(|word| is_zone(word));
    // In `UTC +1`, the name only introduces the offset.
    if matches!(zones[..], [name, offset] if is_utc(name) && offset.starts_with(['+', '-'])) {
        zones.remove(0);
    }
    zones.extend(in_parentheses);
    if zones.len() > 2 || (time.is_none() && date.is_empty()) {
        return Err(Mismatch::Unknown);
    }
    Ok(Parts {
        day: day(&date)?,
        time,
        shift,
        zone: zones.first().copied(),
        zone_remark: zones.get(1).copied(),
    })
}

/// The zone in `TZ="Europe/Berlin"`, which is how GNU `date` takes one.
fn without_tz(word: &str) -> &str {
    word.strip_prefix("TZ=")
        .map_or(word, |zone| zone.trim_matches('"'))
}

/// Removes `1430` or `14` after a date such as `2026-03-01`. Anywhere else, it could be a year or a
/// day.
fn take_time_without_colon(words: &mut Vec<&str>) -> Option<Time> {
    let [date, digits, ..] = words[..] else {
        return None;
    };
    date.parse::<Date>().ok()?;
    let time = match digits.len() {
        2 => time_of_day(&format!("{digits}:00"), None)?,
        4 if is_number(digits) => time_of_day(&format!("{}:{}", &digits[..2], &digits[2..]), None)?,
        _ => return None,
    };
    words.remove(1);
    Some(time)
}

/// Separates the fields of `01Mar2026`.
fn split_at_month(field: &str) -> Vec<&str> {
    let name = field.trim_matches(is_digit);
    match field
        .split_once(name)
        .filter(|_| month_named(name).is_some())
    {
        Some((day, year)) => vec![day, name, year],
        None => vec![field],
    }
}

/// Separates the date and the time of ISO 8601.
fn split_at_t(word: &str) -> Vec<&str> {
    match word.split_once(['T', 't']) {
        Some((date, time)) if date.ends_with(is_digit) && time.starts_with(is_digit) => {
            vec![date, time]
        }
        _ => vec![word],
    }
}

/// Removes `14:30`, `14:30:15.5`, `2:30 pm` or `2pm`. A zone that is attached to it stays as a
/// word.
fn take_time(words: &mut Vec<&str>) -> Option<Time> {
    for at in 0..words.len() {
        let word = words[at];
        let suffix = word.trim_start_matches(|c: char| is_digit(c) || matches!(c, ':' | '.' | ','));
        let digits = &word[..word.len() - suffix.len()];
        let next = words.get(at + 1).copied().filter(|_| suffix.is_empty());
        let half = half_of_day(next.unwrap_or(suffix));
        let Some(time) = time_of_day(digits, half) else {
            continue;
        };
        if half.is_some() && next.is_some() {
            words.remove(at + 1);
        }
        if half.is_some() || suffix.is_empty() {
            words.remove(at);
        } else {
            words[at] = suffix;
        }
        return Some(time);
    }
    None
}

/// The hour at which the half begins.
fn half_of_day(word: &str) -> Option<i8> {
    match word.to_ascii_lowercase().as_str() {
        "am" | "a.m." => Some(0),
        "pm" | "p.m." => Some(12),
        _ => None,
    }
}

fn time_of_day(text: &str, half: Option<i8>) -> Option<Time> {
    let fields: Vec<&str> = text.split(':').collect();
    let (hour, minute, second) = match fields[..] {
        [hour] if half.is_some() => (hour, "0", "0"),
        [hour, minute] => (hour, minute, "0"),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };
    let hour = match (small_number(hour)?, half) {
        (hour, None) => hour,
        (hour @ 1..=12, Some(start)) => hour % 12 + start,
        _ => return None,
    };
    let (second, fraction) = second.split_once(['.', ',']).unwrap_or((second, "0"));
    let nanoseconds: i32 = is_number(fraction)
        .then(|| format!("{fraction:0<9.9}"))?
        .parse()
        .ok()?;
    Time::new(
        hour,
        small_number(minute)?,
        small_number(second)?,
        nanoseconds,
    )
    .ok()
}

/// A date begins with its year or names its month, because `01/03/2026` is in January for some and
/// in March for others.
fn day(words: &[&str]) -> Result<Day, Mismatch> {
    let pieces = words
        .iter()
        .flat_map(|word| word.split(['-', '/', '.', ',']));
    let mut fields: Vec<&str> = pieces
        .flat_map(split_at_month)
        .filter(|field| !field.is_empty())
        .collect();
    let weekday = fields.first().and_then(|name| position(&WEEKDAYS, name));
    if weekday.is_some() {
        fields.remove(0);
    }
    // Spreadsheets and old HTTP headers write a year with two digits. Unless the weekday confirms
    // it, an early one is more likely a day.
    let is_short_year = |text: &str| {
        small_number(text).is_some_and(|year| weekday.is_some() || (20..69).contains(&year))
    };
    let (year, month, day) = match fields[..] {
        [] if words.is_empty() => return Ok(Day::Today),
        [] => return weekday.map(Day::Weekday).ok_or(Mismatch::Unknown),
        [word] if weekday.is_none() && word.eq_ignore_ascii_case("tomorrow") => {
            return Ok(Day::Tomorrow);
        }
        [word] if weekday.is_none() && word.eq_ignore_ascii_case("today") => return Ok(Day::Today),
        [word] if weekday.is_none() && word.eq_ignore_ascii_case("yesterday") => {
            return Ok(Day::Yesterday);
        }
        [last, name] if weekday.is_none() && last.eq_ignore_ascii_case("last") => {
            return position(&WEEKDAYS, name)
                .map(Day::Last)
                .ok_or(Mismatch::Unknown);
        }
        [all] if all.len() == 8 && is_number(all) => {
            (Some(&all[..4]), small_number(&all[4..6]), &all[6..])
        }
        [year, month, day] if is_year(year) => {
            (Some(year), small_number(month).or(month_named(month)), day)
        }
        [_, _, _] if fields.iter().all(|field| is_number(field)) => {
            return Err(Mismatch::OrderOfDate);
        }
        [day, month, year] if is_number(day) && is_year(year) => {
            (Some(year), month_named(month), day)
        }
        [day, month, year] if is_number(day) && is_short_year(year) => {
            (Some(year), month_named(month), day)
        }
        [month, day, year] if is_year(year) || is_short_year(year) => {
            (Some(year), month_named(month), day)
        }
        [day, month] if is_number(day) => (None, month_named(month), day),
        [month, day] => (None, month_named(month), day),
        _ => return Err(Mismatch::Unknown),
    };
    let (month, day) = month.zip(small_number(day)).ok_or(Mismatch::Unknown)?;
    let year = year
        .and_then(|year| Some(year.parse::<i16>().ok()? + if is_year(year) { 0 } else { 2000 }));
    Ok(Day::Date {
        year,
        month,
        day,
        weekday,
    })
}

fn month_named(word: &str) -> Option<i8> {
    position(&MONTHS, word).map(|index| index + 1)
}

/// The index of the name that a word spells out, or abbreviates to three or more letters.
fn position(names: &[&str], word: &str) -> Option<i8> {
    let word = word.to_ascii_lowercase();
    let index = names
        .iter()
        .position(|name| word.len() >= 3 && name.starts_with(&word))?;
    i8::try_from(index).ok()
}

/// Whether a word can only be meant as a zone, even if it is not a known one.
fn is_zone(word: &str) -> bool {
    let is_of_date =
        month_named(word).is_some() || position(&WEEKDAYS, word).is_some() || word == "TODAY";
    offset(word).is_some()
        || abbreviation(word).is_some()
        || word.starts_with(['+', '-'])
        || is_region(word)
        || (is_abbreviation(word) && !is_of_date)
}

/// Whether a word looks like `Europe/Berlin`.
pub(super) fn is_region(word: &str) -> bool {
    word.split_once('/').is_some_and(|(area, _)| {
        area.starts_with(|c: char| c.is_ascii_uppercase()) && month_named(area).is_none()
    })
}

/// Whether a word looks like `CET`.
pub(super) fn is_abbreviation(word: &str) -> bool {
    (3..=5).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_uppercase())
}

fn is_utc(word: &str) -> bool {
    NAMES_OF_UTC
        .iter()
        .any(|name| name.eq_ignore_ascii_case(word))
}

/// Reads `UTC`, `Z`, `+01`, `+0100`, `+01:00` or `GMT+1`.
pub(super) fn offset(word: &str) -> Option<Offset> {
    let Some((name, amount)) = word.split_once(['+', '-']) else {
        return is_utc(word).then_some(Offset::UTC);
    };
    let (hours, minutes) = match amount.split_once(':') {
        Some(both) => both,
        None if amount.len() > 2 => amount.split_at_checked(amount.len() - 2)?,
        None => (amount, "0"),
    };
    let hours = i32::from(small_number(hours)?);
    let minutes = i32::from(small_number(minutes)?);
    if !(name.is_empty() || is_utc(name)) || hours > OFFSET_HOURS_MAX || minutes >= 60 {
        return None;
    }
    let sign = if word.contains('-') { -1 } else { 1 };
    Offset::from_seconds(sign * (hours * 60 + minutes) * 60).ok()
}

/// The offset of a listed abbreviation.
pub(super) fn abbreviation(word: &str) -> Option<Offset> {
    let is_listed = |names: &str| names.split(' ').any(|name| name.eq_ignore_ascii_case(word));
    let (minutes, _) = ABBREVIATIONS
        .into_iter()
        .find(|&(_, names)| is_listed(names))?;
    Offset::from_seconds(minutes * 60).ok()
}

fn is_digit(c: char) -> bool {
    c.is_ascii_digit()
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.chars().all(is_digit)
}

fn is_year(text: &str) -> bool {
    text.len() == 4 && is_number(text)
}

/// One or two digits.
fn small_number(text: &str) -> Option<i8> {
    text.parse()
        .ok()
        .filter(|_| text.len() <= 2 && is_number(text))
}
