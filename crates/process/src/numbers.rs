//! Parses numbers and IDs in the formats in which Quorate's programs print them.

use std::borrow::Cow;

/// Thousands separators. The period is excluded, because `1.433` may be a decimal fraction.
const THOUSANDS_SEPARATORS: [char; 6] = [',', '_', '\'', ' ', '\u{a0}', '\u{202f}'];

/// Removes surrounding white space and thousands separators from a whole number: `1,433` becomes
/// `1433`. Any other text, such as `1,43`, keeps its separators, so parsing it fails.
#[must_use]
pub fn strip_thousands_separators(text: &str) -> Cow<'_, str> {
    let text = text.trim();
    let Some(separator) = text.chars().find(|c| THOUSANDS_SEPARATORS.contains(c)) else {
        return text.into();
    };

    let is_grouped = text.split(separator).enumerate().all(|(index, group)| {
        let has_valid_length = match index {
            0 => (1..=3).contains(&group.len()) && !group.starts_with('0'),
            _ => group.len() == 3,
        };
        has_valid_length && group.bytes().all(|byte| byte.is_ascii_digit())
    });

    if is_grouped {
        text.replace(separator, "").into()
    } else {
        text.into()
    }
}

/// Parses the ID of a member or a lease as hexadecimal, the form that the command line and the
/// console print. If that overflows 64 bits, it is parsed as decimal, the form used in JSON. IDs
/// are random, so nearly all of them have enough decimal digits to overflow.
#[must_use]
pub fn parse_id(text: &str) -> Option<u64> {
    let text = text.trim();
    match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => u64::from_str_radix(digits, 16).ok(),
        None => u64::from_str_radix(text, 16).or_else(|_| text.parse()).ok(),
    }
}

/// Reinterprets the digits of an ID as decimal, in case the user typed a short decimal number that
/// [`parse_id`] parsed as hexadecimal. `None` if the digits include letters, or mean the same in
/// both bases.
#[must_use]
pub fn id_if_decimal(parsed_as_hex: u64) -> Option<u64> {
    format!("{parsed_as_hex:x}")
        .parse()
        .ok()
        .filter(|decimal| *decimal != parsed_as_hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_groups_of_three_are_joined() {
        for text in [
            "1433000",
            " 1,433,000\r",
            "1 433 000",
            "1\u{202f}433\u{202f}000",
            "1_433_000",
            "1'433'000",
        ] {
            assert_eq!(strip_thousands_separators(text), "1433000");
        }

        for text in [
            "1,43",
            "1,4330",
            "1433,000",
            "0,433",
            ",433",
            "1,",
            "1.433",
            "1,433 000",
            "a,bcd",
            "",
        ] {
            assert_eq!(strip_thousands_separators(text), text);
        }
    }

    #[test]
    fn id_is_parsed_as_hexadecimal_before_decimal() {
        for (text, expected) in [
            ("8e9e05c52164694d", Some(0x8e9e_05c5_2164_694d)),
            (" 0X8E9E05C52164694D\r", Some(0x8e9e_05c5_2164_694d)),
            ("10276657743932975437", Some(0x8e9e_05c5_2164_694d)),
            ("9999999999999999", Some(0x9999_9999_9999_9999)),
            ("10000000000000000", Some(10_000_000_000_000_000)),
            ("00000000000000000010", Some(16)),
            ("0x10276657743932975437", None),
            ("18446744073709551616", None),
            ("n1", None),
            ("", None),
        ] {
            assert_eq!(parse_id(text), expected, "{text}");
        }

        assert_eq!(
            [0x1234, 0x12a4, 7].map(id_if_decimal),
            [Some(1234), None, None]
        );
    }
}
