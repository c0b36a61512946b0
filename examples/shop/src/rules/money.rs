//! Amounts of money in euros: whole cents inside, `19.99` in JSON, and €19.99 on pages.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The largest amount, a million. Sums over a whole order stay far below the limits of `u64` and of JSON numbers.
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
pub(crate) struct NotAnAmount;

impl FromStr for Cents {
    type Err = NotAnAmount;

    /// Reads `19.99`, `19.9` or `19`.
    fn from_str(text: &str) -> Result<Cents, NotAnAmount> {
        let (whole, part) = text.split_once('.').unwrap_or((text, "0"));
        let is_number =
            |digits: &str| !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit());
        let cents = (is_number(whole) && is_number(part) && part.len() <= 2)
            .then(|| format!("{whole}{part:0<2}").parse().ok().map(Cents))
            .flatten();
        cents.filter(|cents| *cents <= MAX).ok_or(NotAnAmount)
    }
}

impl Serialize for Cents {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Floating point has 15 exact digits, and amounts have fewer.
        serializer.serialize_f64(self.0 as f64 / 100.0)
    }
}

impl<'de> Deserialize<'de> for Cents {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Cents, D::Error> {
        let number =
            serde_json::Number::deserialize(deserializer).map_err(|_| de::Error::custom(NotAnAmount))?;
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

    proptest::proptest! {
        #[test]
        fn json_and_text_are_exact(cents in 0..=MAX.0) {
            let amount = Cents(cents);
            let json = serde_json::to_string(&amount).unwrap();
            proptest::prop_assert_eq!(serde_json::from_str::<Cents>(&json).unwrap(), amount);
            proptest::prop_assert_eq!(amount.to_string().parse::<Cents>().unwrap(), amount);
        }
    }
}
