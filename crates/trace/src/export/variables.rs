//! The values of OpenTelemetry's variables. As its specification demands, an empty one counts as
//! missing, and so does an invalid one, with a warning.
//!
//! The SDK can read most of them itself, but takes stray quotes and line ends literally, and
//! silently ignores invalid values. Here, `trim_and_unquote` strips those quotes and line ends.

use std::borrow::Cow;
use std::ffi::OsString;
use std::ops::RangeInclusive;

use kv_input::trim_and_unquote;
use percent_encoding::percent_decode_str;

/// Returns the value of a variable.
pub(super) type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<OsString>;

pub(super) struct EnvReader<'a> {
    lookup: EnvLookup<'a>,
    /// Warnings never quote the values of variables, which may be secrets.
    pub(super) warnings: Vec<String>,
}

impl<'a> EnvReader<'a> {
    pub(super) fn new(lookup: EnvLookup<'a>) -> EnvReader<'a> {
        EnvReader {
            lookup,
            warnings: Vec::new(),
        }
    }

    pub(super) fn read_text(&self, name: &str) -> Option<String> {
        let raw = (self.lookup)(name)?;
        Some(trim_and_unquote(&raw.to_string_lossy()).to_owned()).filter(|value| !value.is_empty())
    }

    /// The name of the variable to read for an option of the exporter: the one for traces if it is
    /// set, or else the general one, which also covers metrics and logs.
    pub(super) fn exporter_variable(&self, option: &str) -> String {
        let traces_variable = format!("OTEL_EXPORTER_OTLP_TRACES_{option}");
        match self.read_text(&traces_variable) {
            Some(_) => traces_variable,
            None => format!("OTEL_EXPORTER_OTLP_{option}"),
        }
    }

    /// Passes a variable's value to `parse`, in lower case. If that returns `None`, adds a warning
    /// in which `expected` describes the valid values.
    pub(super) fn parse_with<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        let value = parse(&self.read_text(name)?.to_ascii_lowercase());
        if value.is_none() {
            self.warnings
                .push(format!("{name} has no effect: use {expected}"));
        }
        value
    }

    pub(super) fn read_choice<T: Clone>(&mut self, name: &str, choices: &[(&str, T)]) -> Option<T> {
        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        self.parse_with(name, &format!("one of {}", words.join(", ")), |value| {
            let (_, choice) = choices.iter().find(|(word, _)| *word == value)?;
            Some(choice.clone())
        })
    }

    pub(super) fn read_bool(&mut self, name: &str) -> bool {
        self.read_choice(name, &[("true", true), ("false", false)]) == Some(true)
    }

    pub(super) fn read_number(
        &mut self,
        name: &str,
        unit: &str,
        range: RangeInclusive<u32>,
    ) -> Option<u32> {
        let expected = format!(
            "a number of {unit} from {} to {}",
            range.start(),
            range.end()
        );
        self.parse_with(name, &expected, |value| {
            value.parse().ok().filter(|number| range.contains(number))
        })
    }

    /// Reads a list such as `a=1,b=x%20y`, and passes each key and value to `convert`. Skips
    /// entries that are malformed or for which it returns `None`, and warns about the first one.
    pub(super) fn read_pairs<T>(
        &mut self,
        name: &str,
        convert: impl Fn(&str, &str) -> Option<T>,
    ) -> Vec<T> {
        let list = self.read_text(name).unwrap_or_default();

        let mut pairs = Vec::new();
        let mut first_invalid = None;
        for (number, entry) in (1..).zip(list.split(',')) {
            match decode_pair(entry).and_then(|(key, value)| convert(&key, &value)) {
                Some(pair) => pairs.push(pair),
                None if entry.trim().is_empty() => {}
                None => first_invalid = first_invalid.or(Some(number)),
            }
        }

        if let Some(number) = first_invalid {
            self.warnings.push(format!(
                "entry {number} of {name} has no effect: use NAME=VALUE,NAME=VALUE, with %2C for a comma in a value"
            ));
        }
        pairs
    }
}

/// Splits `key=value`, and percent-decodes both parts. The key must not be empty.
fn decode_pair(entry: &str) -> Option<(Cow<'_, str>, Cow<'_, str>)> {
    let (key, value) = entry.split_once('=')?;
    let key = percent_decode_str(trim_and_unquote(key))
        .decode_utf8()
        .ok()?;
    if key.is_empty() {
        return None;
    }

    let value = percent_decode_str(trim_and_unquote(value))
        .decode_utf8()
        .ok()?;
    Some((key, value))
}
