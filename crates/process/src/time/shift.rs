//! Arithmetic on a time, as in GNU `date`: `yesterday -1 hour`, `last week 14:30`.

use jiff::{SignedDuration, Span, civil::Date};

/// The space-separated names of each unit, and its length in months, days and seconds.
const UNITS: [(&str, i64, i64, i64); 8] = [
    ("year", 12, 0, 0),
    ("month", 1, 0, 0),
    ("fortnight", 0, 14, 0),
    ("week", 0, 7, 0),
    ("day", 0, 1, 0),
    ("hour", 0, 0, 3600),
    ("minute min", 0, 0, 60),
    ("second sec", 0, 0, 1),
];

/// What a text adds to its date and time. Days are calendar days, so they keep the time of day when
/// summer time begins or ends.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TimeShift {
    months: i64,
    days: i64,
    seconds: i64,
}

impl TimeShift {
    /// Removes terms such as `-2 days`, `-2days`, `- 2 days` and `last week`, and returns their
    /// sum.
    pub(super) fn extract(words: &mut Vec<&str>) -> TimeShift {
        let mut sum = TimeShift::default();
        let mut start = 0;
        while start < words.len() {
            // A term has up to three words.
            let term = (start + 1..=start + 3)
                .find_map(|end| Some((end, parse_term(words.get(start..end)?)?)));
            let Some((end, shift)) = term else {
                start += 1;
                continue;
            };

            words.drain(start..end);
            sum.months += shift.months;
            sum.days += shift.days;
            sum.seconds += shift.seconds;
        }
        sum
    }

    pub(super) fn changes_date(self) -> bool {
        self.months != 0 || self.days != 0
    }

    /// Returns `None` if the resulting month lacks this day, because programs disagree on which
    /// date is one month before 31 March.
    pub(super) fn apply_to_date(self, date: Date) -> Option<Date> {
        let month_shifted = date
            .checked_add(Span::new().try_months(self.months).ok()?)
            .ok()?;
        let shifted = month_shifted
            .checked_add(Span::new().try_days(self.days).ok()?)
            .ok()?;
        (month_shifted.day() == date.day()).then_some(shifted)
    }

    /// The hours, minutes and seconds.
    pub(super) fn duration(self) -> SignedDuration {
        SignedDuration::from_secs(self.seconds)
    }
}

/// Parses words that form exactly one term. A number needs a sign, because the direction would be
/// unclear: GNU `date` adds `2 days`, while here that text alone means two days ago.
fn parse_term(words: &[&str]) -> Option<TimeShift> {
    let text = words.join(" ").to_ascii_lowercase();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = &text[number.len()..];

    let count: i32 = match number.trim_end() {
        "last" => -1,
        "this" => 0,
        "next" => 1,
        signed => {
            let digits = signed.strip_prefix(['+', '-'])?.trim_start();
            format!("{}{digits}", &signed[..1]).parse().ok()?
        }
    };

    let singular = unit.strip_suffix('s').unwrap_or(unit);
    let (_, months, days, seconds) = UNITS
        .into_iter()
        .find(|(names, ..)| names.split(' ').any(|name| name == singular))?;

    let count = i64::from(count);
    Some(TimeShift {
        months: count * months,
        days: count * days,
        seconds: count * seconds,
    })
}
