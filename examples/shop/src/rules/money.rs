//! Amounts of money in euros: stored as whole cents, `19.99` in JSON, and €19.99 on pages.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The largest amount, a million. Sums over a whole order stay far below the limits of `u64` and of
/// JSON numbers.
pub(crate) const MAX: Cents = Cents(100_000_000);

/// An amount in cents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cents(pub(crate) u64);

impl fmt::Display for Cents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:02}", self.0 / 100, self.0 % 100)
    }
}

/// A text or a JSON value is not an amount of money.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an amount from 0 to {MAX}, such as 19.99")]
pub(crate) struct ParseAmountError;

impl FromStr for Cents {
    type Err = ParseAmountError;

    /// Reads `19.99`, `19.9` or `19`.
    fn from_str(text: &str) -> Result<Cents, ParseAmountError> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
        if !is_digits(whole) || !is_digits(fraction) || fraction.len() > 2 {
            return Err(ParseAmountError);
        }

        // Pad the fraction to two digits, so that `19.9` becomes 1990.
        match format!("{whole}{fraction:0<2}").parse::<u64>() {
            Ok(cents) if Cents(cents) <= MAX => Ok(Cents(cents)),
            _ => Err(ParseAmountError),
        }
    }
}

impl Cents {
    /// Reads a price as people write it, such as `19,99`, `€19.99` or `1.299,00`. The error says
    /// why it is refused.
    pub(crate) fn from_user_input(text: &str) -> Result<Cents, String> {
        let text = text.trim_matches(|c: char| c.is_whitespace() || c == '€');
        if text.starts_with(['-', '−']) {
            return Err("it cannot be negative".to_owned());
        }

        // The last `.` or `,` is the decimal mark if at most two digits follow it.
        let (whole, decimal_mark, fraction) = match text.rfind(['.', ',']) {
            Some(index) if text[index + 1..].len() <= 2 => (
                &text[..index],
                text[index..].chars().next(),
                &text[index + 1..],
            ),
            _ => (text, None, "0"),
        };

        let digits = match strip_group_separators(whole, decimal_mark) {
            Some(digits) if is_digits(fraction) => digits,
            _ => {
                let message = "expected euros with up to two decimals, such as 19.99 or 19,99";
                return Err(message.to_owned());
            }
        };
        // In `1.299` or `1,299`, the only separator could also be meant as a decimal mark.
        if decimal_mark.is_none() && whole.matches(['.', ',']).count() == 1 {
            return Err(format!(
                "{text} is ambiguous: write {digits} for thousands, or use at most two decimals"
            ));
        }

        format!("{digits}.{fraction}")
            .parse::<Cents>()
            .map_err(|_| format!("it can be up to €{MAX}"))
    }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit())
}

/// Removes the thousands separators from a whole number: `1,299` becomes `1299`. Returns `None` if
/// the digits are not grouped in threes, or if the separator is also the decimal mark.
fn strip_group_separators(whole: &str, decimal_mark: Option<char>) -> Option<String> {
    let Some(separator) = whole.chars().find(|c| !c.is_ascii_digit()) else {
        return is_digits(whole).then(|| whole.to_owned());
    };

    let is_valid_separator =
        (separator.is_whitespace() || ".,".contains(separator)) && decimal_mark != Some(separator);
    let (first_group, other_groups) = whole.split_once(separator)?;
    let is_grouped = (1..=3).contains(&first_group.len())
        && !first_group.starts_with('0')
        && other_groups
            .split(separator)
            .all(|group| group.len() == 3 && is_digits(group));
    (is_valid_separator && is_grouped).then(|| whole.replace(separator, ""))
}

impl Serialize for Cents {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Floating point has 15 exact digits, and amounts have fewer.
        serializer.serialize_f64(self.0 as f64 / 100.0)
    }
}

impl<'de> Deserialize<'de> for Cents {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Cents, D::Error> {
        let number = serde_json::Number::deserialize(deserializer)
            .map_err(|_| de::Error::custom(ParseAmountError))?;
        let text = number.to_string();
        text.strip_suffix(".0")
            .unwrap_or(&text)
            .parse()
            .map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_have_two_decimals_at_most() {
        for (json, expected) in [
            ("19.99", 1999),
            ("20", 2000),
            ("20.0", 2000),
            ("0.1", 10),
            ("1000000", 100_000_000),
        ] {
            assert_eq!(
                serde_json::from_str::<Cents>(json).unwrap(),
                Cents(expected),
                "{json}"
            );
        }

        for json in ["-1", "19.999", "1000000.01", "\"19.99\"", "null"] {
            assert!(serde_json::from_str::<Cents>(json).is_err(), "{json}");
        }

        for text in [
            "abc",
            "",
            ".5",
            "5.",
            "1.234",
            "+1",
            "1,5",
            "99999999999999999999",
        ] {
            assert!(text.parse::<Cents>().is_err(), "{text}");
        }
    }

    #[test]
    fn typed_prices_are_read_unless_they_are_ambiguous() {
        for (text, expected) in [
            ("19,99", 1999),
            ("19.99", 1999),
            ("19,9", 1990),
            ("0", 0),
            (" €19 ", 1900),
            ("1.299,00 €", 129_900),
            ("1,299.50", 129_950),
            ("1\u{202f}299", 129_900),
            ("1,000,000", 100_000_000),
        ] {
            assert_eq!(Cents::from_user_input(text), Ok(Cents(expected)), "{text}");
        }

        for (text, cause) in [
            ("1,299", "ambiguous"),
            ("1.000", "ambiguous"),
            ("-1", "negative"),
            ("1000000,01", "up to €1000000.00"),
            ("0,999", "two decimals"),
            ("19,9999", "two decimals"),
            ("1,299,00", "two decimals"),
            ("19 99", "two decimals"),
            ("19,é", "two decimals"),
            ("$19", "euros"),
            ("€", "euros"),
        ] {
            let error = Cents::from_user_input(text).unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    proptest::proptest! {
        #[test]
        fn json_and_text_are_exact(cents in 0..=MAX.0) {
            let amount = Cents(cents);
            let json = serde_json::to_string(&amount).unwrap();
            proptest::prop_assert_eq!(serde_json::from_str::<Cents>(&json).unwrap(), amount);
            proptest::prop_assert_eq!(amount.to_string().parse::<Cents>().unwrap(), amount);
            proptest::prop_assert_eq!(Cents::from_user_input(&amount.to_string().replace('.', ",")), Ok(amount));
        }
    }
}
