//! Parses durations as etcd and other Go programs do in their flags.
//!
//! The crate for Go's grammar panics on some input, and the grammar of humantime has no `.5s`.

use std::time::Duration;

/// Units in nanoseconds. `ms` must come before `m`.
const UNITS: [(&str, u64); 7] = [
    ("ns", 1),
    ("us", 1_000),
    ("µs", 1_000),
    ("ms", 1_000_000),
    ("s", 1_000_000_000),
    ("m", 60_000_000_000),
    ("h", 3_600_000_000_000),
];

/// Parses a duration such as `500ms`, `1.5h` or `1h30m`; `None` if it is invalid or negative.
pub fn parse(text: &str) -> Option<Duration> {
    // As in Go, zero is the only duration that needs no unit.
    if text == "0" {
        return Some(Duration::ZERO);
    }
    if text.is_empty() {
        return None;
    }

    let mut rest = text;
    let mut nanoseconds = 0_u64;
    while !rest.is_empty() {
        let number_end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, after_number) = rest.split_at(number_end);
        let (unit_ns, after_unit) = UNITS
            .iter()
            .find_map(|(name, unit_ns)| Some((*unit_ns, after_number.strip_prefix(name)?)))?;
        nanoseconds = nanoseconds.checked_add(to_nanoseconds(number, unit_ns)?)?;
        rest = after_unit;
    }
    Some(Duration::from_nanos(nanoseconds))
}

/// Like [`parse`], with days as well: `7d`, `1d12h`.
pub fn with_days(text: &str) -> Option<Duration> {
    let Some((days, rest)) = text.split_once('d') else {
        return parse(text);
    };
    let rest = if rest.is_empty() { "0" } else { rest };

    let is_number = days
        .bytes()
        .all(|byte| byte.is_ascii_digit() || byte == b'.');
    if !is_number {
        return None;
    }

    // `parse` has no unit for days, so read the number as hours and multiply by 24.
    let days_as_hours = parse(&format!("{days}h"))?;
    days_as_hours.checked_mul(24)?.checked_add(parse(rest)?)
}

/// Parses a TTL such as `30s`, `7d` or `30` into seconds, rounded up so that nothing expires early;
/// `None` if it is invalid or zero.
pub fn parse_ttl_s(text: &str) -> Option<i64> {
    // `ungrouped` removes thousands separators, as in `3,600`.
    let seconds = match crate::numbers::strip_thousands_separators(text).parse() {
        Ok(seconds) => seconds,
        Err(_) => i64::try_from(with_days(text)?.as_nanos().div_ceil(1_000_000_000)).ok()?,
    };
    (seconds > 0).then_some(seconds)
}

/// Converts a decimal number of units to nanoseconds. The result is exact for whole numbers.
fn to_nanoseconds(number: &str, unit_ns: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if whole.is_empty() && fraction.is_empty() {
        return None;
    }

    let whole = if whole.is_empty() {
        0
    } else {
        whole.parse::<u64>().ok()?
    };
    let fraction_ns = if fraction.is_empty() {
        0.0
    } else {
        format!("0.{fraction}").parse::<f64>().ok()? * unit_ns as f64
    };
    whole.checked_mul(unit_ns)?.checked_add(fraction_ns as u64)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_the_same_as_go() {
        for (text, ms) in [
            ("0", 0),
            ("5m", 300_000),
            ("1.5h", 5_400_000),
            ("1h30m", 5_400_000),
            (".5s", 500),
            ("1500ms", 1_500),
            ("2000us", 2),
        ] {
            assert_eq!(parse(text), Some(Duration::from_millis(ms)), "{text}");
        }

        for text in [
            "",
            "5",
            "m",
            "5d",
            "-5m",
            "5 m",
            "1h30",
            "99999999999999999999s",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn ttl_is_rounded_up_to_seconds_and_accepts_days() {
        for (text, seconds) in [
            ("30", 30),
            ("1500ms", 2),
            ("7d", 604_800),
            ("1d12h", 129_600),
        ] {
            assert_eq!(parse_ttl_s(text), Some(seconds), "{text}");
        }

        for text in ["", "0", "0d", "-5", "d", "1w"] {
            assert_eq!(parse_ttl_s(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn parse_never_panics(text in "[-+.0-9a-zµ ]{0,12}|.*") {
            parse(&text);
        }

        #[test]
        fn whole_units_are_exact(hours in 0_u64..1000, minutes in 0_u64..60, ms in 0_u64..60_000) {
            let expected = Duration::from_millis((hours * 60 + minutes) * 60_000 + ms);
            prop_assert_eq!(parse(&format!("{hours}h{minutes}m{ms}ms")), Some(expected));
        }
    }
}
