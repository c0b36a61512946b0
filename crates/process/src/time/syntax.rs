//! The accepted forms of a date, a time of day and a zone. A text with any other word is refused.

use jiff::{
    civil::{Date, Time},
    tz::Offset,
};

use super::shift::TimeShift;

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
const UTC_NAMES: [&str; 4] = ["UTC", "GMT", "UT", "Z"];
/// No zone is further from UTC. The limit also keeps a year from being read as an offset.
const OFFSET_HOURS_MAX: i32 = 14;

/// Minutes east of UTC, and the abbreviations that stand for them.
const ZONE_ABBREVIATIONS: [(i32, &str); 20] = [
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
pub(super) enum DaySpec {
    Today,
    Yesterday,
    Tomorrow,
    /// The last day before today with this weekday. All weekdays count from 0 for Monday.
    LastWeekday(i8),
    /// Today, which must be this weekday. On other days, the name could mean the last one or the
    /// next one.
    Weekday(i8),
    /// Without a year, it is in the current year.
    Date {
        year: Option<i16>,
        month: i8,
        day: i8,
        weekday: Option<i8>,
    },
}

impl DaySpec {
    /// Whether this is today, yesterday or tomorrow.
    pub(super) fn is_relative(self) -> bool {
        matches!(
            self,
            DaySpec::Today | DaySpec::Yesterday | DaySpec::Tomorrow
        )
    }

    /// `None` if there is no such date, or if it falls on another weekday.
    pub(super) fn resolve(self, today: Date) -> Option<Date> {
        match self {
            DaySpec::Today => Some(today),
            DaySpec::Yesterday => today.yesterday().ok(),
            DaySpec::Tomorrow => today.tomorrow().ok(),
            DaySpec::Weekday(weekday) => {
                (today.weekday().to_monday_zero_offset() == weekday).then_some(today)
            }
            DaySpec::LastWeekday(weekday) => {
                let mut earlier =
                    std::iter::successors(today.yesterday().ok(), |date| date.yesterday().ok());
                earlier.find(|date| date.weekday().to_monday_zero_offset() == weekday)
            }
            DaySpec::Date {
                year,
                month,
                day,
                weekday,
            } => {
                let date = Date::new(year.unwrap_or(today.year()), month, day).ok()?;
                let actual = date.weekday().to_monday_zero_offset();
                weekday
                    .is_none_or(|expected| expected == actual)
                    .then_some(date)
            }
        }
    }
}

/// Why a text matches none of the accepted forms.
#[derive(Clone, Copy, Debug)]
pub(super) enum SyntaxError {
    UnknownFormat,
    AmbiguousDateOrder,
}

/// The parts of a text.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeParts<'a> {
    pub(super) day: DaySpec,
    pub(super) time: Option<Time>,
    /// The amount of time that the text adds to its date and time.
    pub(super) shift: TimeShift,
    pub(super) zone: Option<&'a str>,
    /// What follows the zone to describe it, as in `+0100 CET` or
    /// `GMT+0100 (Central European Standard Time)`.
    pub(super) zone_comment: Option<&'a str>,
}

/// Splits a text into its parts, which may come in any order. Each may occur once.
pub(super) fn parse_parts(text: &str) -> Result<TimeParts<'_>, SyntaxError> {
    let (text, in_parentheses) = match text.strip_suffix(')').and_then(|text| text.split_once('('))
    {
        Some((text, inner)) => (text, Some(inner.trim())),
        None => (text, None),
    };
    let mut words: Vec<&str> = text
        .split_whitespace()
        .map(strip_tz_prefix)
        .flat_map(split_iso_date_time)
        .collect();

    let shift = TimeShift::extract(&mut words);
    let time = take_time(&mut words).or_else(|| take_time_without_colon(&mut words));
    let (mut zones, date_words): (Vec<&str>, Vec<&str>) =
        words.into_iter().partition(|word| is_zone(word));

    // In `UTC +1`, the name only introduces the offset.
    if matches!(zones[..], [name, offset] if is_utc(name) && offset.starts_with(['+', '-'])) {
        zones.remove(0);
    }
    zones.extend(in_parentheses);

    // A text has at most a zone and its description, and needs a date or a time of day.
    if zones.len() > 2 || (time.is_none() && date_words.is_empty()) {
        return Err(SyntaxError::UnknownFormat);
    }
    Ok(TimeParts {
        day: parse_day(&date_words)?,
        time,
        shift,
        zone: zones.first().copied(),
        zone_comment: zones.get(1).copied(),
    })
}

/// The zone in `TZ="Europe/Berlin"`, which is how GNU `date` takes one.
fn strip_tz_prefix(word: &str) -> &str {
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

    let half_day_start = None;
    let time = match digits.len() {
        2 => parse_time_of_day(&format!("{digits}:00"), half_day_start)?,
        4 if is_number(digits) => parse_time_of_day(
            &format!("{}:{}", &digits[..2], &digits[2..]),
            half_day_start,
        )?,
        _ => return None,
    };
    words.remove(1);
    Some(time)
}

/// Separates the fields of `01Mar2026`.
fn split_at_month(field: &str) -> Vec<&str> {
    let name = field.trim_matches(is_digit);
    if month_number(name).is_none() {
        return vec![field];
    }

    match field.split_once(name) {
        Some((day, year)) => vec![day, name, year],
        None => vec![field],
    }
}

/// Separates the date and the time of ISO 8601.
fn split_iso_date_time(word: &str) -> Vec<&str> {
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
    for index in 0..words.len() {
        let word = words[index];
        let suffix = word.trim_start_matches(|c: char| is_digit(c) || matches!(c, ':' | '.' | ','));
        let digits = &word[..word.len() - suffix.len()];
        // `am` or `pm` is either attached to the digits, or the next word.
        let next_word = if suffix.is_empty() {
            words.get(index + 1).copied()
        } else {
            None
        };
        let half_day_start = parse_meridiem(next_word.unwrap_or(suffix));
        let Some(time) = parse_time_of_day(digits, half_day_start) else {
            continue;
        };

        if half_day_start.is_some() && next_word.is_some() {
            words.remove(index + 1);
        }
        if half_day_start.is_some() || suffix.is_empty() {
            words.remove(index);
        } else {
            words[index] = suffix;
        }
        return Some(time);
    }
    None
}

/// Parses `am` or `pm` into the hour at which that half of the day begins.
fn parse_meridiem(word: &str) -> Option<i8> {
    match word.to_ascii_lowercase().as_str() {
        "am" | "a.m." => Some(0),
        "pm" | "p.m." => Some(12),
        _ => None,
    }
}

/// Parses `14:30` or `14:30:15.5`. `half_day_start` is 0 for a.m., 12 for p.m., and `None` for a
/// 24-hour time. With a.m. or p.m., the minutes are optional.
fn parse_time_of_day(text: &str, half_day_start: Option<i8>) -> Option<Time> {
    let fields: Vec<&str> = text.split(':').collect();
    let (hour, minute, second) = match fields[..] {
        [hour] if half_day_start.is_some() => (hour, "0", "0"),
        [hour, minute] => (hour, minute, "0"),
        [hour, minute, second] => (hour, minute, second),
        _ => return None,
    };

    let hour = match (parse_up_to_two_digits(hour)?, half_day_start) {
        (hour, None) => hour,
        (hour @ 1..=12, Some(start)) => hour % 12 + start,
        _ => return None,
    };

    let (second, fraction) = second.split_once(['.', ',']).unwrap_or((second, "0"));
    if !is_number(fraction) {
        return None;
    }
    // Pad or truncate the fraction to nine digits.
    let nanoseconds: i32 = format!("{fraction:0<9.9}").parse().ok()?;

    Time::new(
        hour,
        parse_up_to_two_digits(minute)?,
        parse_up_to_two_digits(second)?,
        nanoseconds,
    )
    .ok()
}

/// Parses the words that name the day. A date must begin with its year or spell out its month,
/// because `01/03/2026` is in January or March depending on the locale.
fn parse_day(words: &[&str]) -> Result<DaySpec, SyntaxError> {
    let pieces = words
        .iter()
        .flat_map(|word| word.split(['-', '/', '.', ',']));
    let mut fields: Vec<&str> = pieces
        .flat_map(split_at_month)
        .filter(|field| !field.is_empty())
        .collect();

    let weekday = fields
        .first()
        .and_then(|name| find_name_index(&WEEKDAYS, name));
    if weekday.is_some() {
        fields.remove(0);
    }

    // Spreadsheets and old HTTP headers write a year with two digits. Without a weekday to check
    // the date against, only 20 to 68 are accepted: a lower number is more likely a day, and POSIX
    // reads a higher one as 19xx.
    let is_two_digit_year = |text: &str| {
        parse_up_to_two_digits(text)
            .is_some_and(|year| weekday.is_some() || (20..69).contains(&year))
    };
    let (year, month, day) = match fields[..] {
        [] if words.is_empty() => return Ok(DaySpec::Today),
        [] => {
            return weekday
                .map(DaySpec::Weekday)
                .ok_or(SyntaxError::UnknownFormat);
        }
        [word] if weekday.is_none() && word.eq_ignore_ascii_case("tomorrow") => {
            return Ok(DaySpec::Tomorrow);
        }
        [word] if weekday.is_none() && word.eq_ignore_ascii_case("today") => {
            return Ok(DaySpec::Today);
        }
        [word] if weekday.is_none() && word.eq_ignore_ascii_case("yesterday") => {
            return Ok(DaySpec::Yesterday);
        }
        [last, name] if weekday.is_none() && last.eq_ignore_ascii_case("last") => {
            return find_name_index(&WEEKDAYS, name)
                .map(DaySpec::LastWeekday)
                .ok_or(SyntaxError::UnknownFormat);
        }
        // YYYYMMDD
        [digits] if digits.len() == 8 && is_number(digits) => (
            Some(&digits[..4]),
            parse_up_to_two_digits(&digits[4..6]),
            &digits[6..],
        ),
        [year, month, day] if is_four_digit_year(year) => (
            Some(year),
            parse_up_to_two_digits(month).or(month_number(month)),
            day,
        ),
        [_, _, _] if fields.iter().all(|field| is_number(field)) => {
            return Err(SyntaxError::AmbiguousDateOrder);
        }
        [day, month, year] if is_number(day) && is_four_digit_year(year) => {
            (Some(year), month_number(month), day)
        }
        [day, month, year] if is_number(day) && is_two_digit_year(year) => {
            (Some(year), month_number(month), day)
        }
        [month, day, year] if is_four_digit_year(year) || is_two_digit_year(year) => {
            (Some(year), month_number(month), day)
        }
        [day, month] if is_number(day) => (None, month_number(month), day),
        [month, day] => (None, month_number(month), day),
        _ => return Err(SyntaxError::UnknownFormat),
    };

    let (Some(month), Some(day)) = (month, parse_up_to_two_digits(day)) else {
        return Err(SyntaxError::UnknownFormat);
    };
    let year = year.and_then(parse_year);
    Ok(DaySpec::Date {
        year,
        month,
        day,
        weekday,
    })
}

/// Parses a year of four digits, or of two digits in the 21st century.
fn parse_year(text: &str) -> Option<i16> {
    let year: i16 = text.parse().ok()?;
    Some(if is_four_digit_year(text) {
        year
    } else {
        2000 + year
    })
}

fn month_number(word: &str) -> Option<i8> {
    find_name_index(&MONTHS, word).map(|index| index + 1)
}

/// The index of the name that a word spells out, or abbreviates to three or more letters.
fn find_name_index(names: &[&str], word: &str) -> Option<i8> {
    let word = word.to_ascii_lowercase();
    let index = names
        .iter()
        .position(|name| word.len() >= 3 && name.starts_with(&word))?;
    i8::try_from(index).ok()
}

/// Whether a word can only be meant as a zone, even if it is not a known one.
fn is_zone(word: &str) -> bool {
    // In upper case, these words would look like the abbreviation of a zone.
    let is_date_word = month_number(word).is_some()
        || find_name_index(&WEEKDAYS, word).is_some()
        || word == "TODAY";
    parse_offset(word).is_some()
        || abbreviation_offset(word).is_some()
        || word.starts_with(['+', '-'])
        || is_region(word)
        || (is_abbreviation(word) && !is_date_word)
}

/// Whether a word looks like `Europe/Berlin`, and not like the date `Mar/01/2026`.
pub(super) fn is_region(word: &str) -> bool {
    word.split_once('/').is_some_and(|(area, _)| {
        area.starts_with(|c: char| c.is_ascii_uppercase()) && month_number(area).is_none()
    })
}

/// Whether a word looks like `CET`.
pub(super) fn is_abbreviation(word: &str) -> bool {
    (3..=5).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_uppercase())
}

fn is_utc(word: &str) -> bool {
    UTC_NAMES.iter().any(|name| name.eq_ignore_ascii_case(word))
}

/// Reads `UTC`, `Z`, `+01`, `+0100`, `+01:00` or `GMT+1`.
pub(super) fn parse_offset(word: &str) -> Option<Offset> {
    let Some((name, amount)) = word.split_once(['+', '-']) else {
        return is_utc(word).then_some(Offset::UTC);
    };
    let (hours, minutes) = match amount.split_once(':') {
        Some(hours_and_minutes) => hours_and_minutes,
        // Without a colon, the last two of three or four digits are the minutes.
        None if amount.len() > 2 => amount.split_at_checked(amount.len() - 2)?,
        None => (amount, "0"),
    };
    let hours = i32::from(parse_up_to_two_digits(hours)?);
    let minutes = i32::from(parse_up_to_two_digits(minutes)?);
    if !(name.is_empty() || is_utc(name)) || hours > OFFSET_HOURS_MAX || minutes >= 60 {
        return None;
    }

    let sign = if word.contains('-') { -1 } else { 1 };
    Offset::from_seconds(sign * (hours * 60 + minutes) * 60).ok()
}

/// The offset of a listed abbreviation.
pub(super) fn abbreviation_offset(word: &str) -> Option<Offset> {
    let (minutes, _) = ZONE_ABBREVIATIONS
        .into_iter()
        .find(|&(_, names)| names.split(' ').any(|name| name.eq_ignore_ascii_case(word)))?;
    Offset::from_seconds(minutes * 60).ok()
}

fn is_digit(c: char) -> bool {
    c.is_ascii_digit()
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.chars().all(is_digit)
}

fn is_four_digit_year(text: &str) -> bool {
    text.len() == 4 && is_number(text)
}

fn parse_up_to_two_digits(text: &str) -> Option<i8> {
    if text.len() > 2 || !is_number(text) {
        return None;
    }
    text.parse().ok()
}
