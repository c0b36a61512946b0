//! Why a text is not a time, and what to write instead.

use std::fmt;

use jiff::tz::Offset;

use super::FORMS;

/// Why a text cannot be parsed as a time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ParseTimeError {
    UnknownFormat,
    AmbiguousDateOrder,
    AmbiguousDay,
    NoZone,
    AbbreviatedZone(String),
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
            ParseTimeError::AbbreviatedZone(name) => write!(
                f,
                "an abbreviation such as {name} can stand for several time zones: write an offset such as +01:00, or a region such as Europe/Berlin"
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
