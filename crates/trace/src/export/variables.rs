//! The values of OpenTelemetry's variables. As its specification demands, an empty one counts as
//! missing, and so does an invalid one, with a warning.
//!
//! The SDK can read most of them itself, but takes stray quotes and line ends literally, and
//! ignores what it does not understand.

use std::ffi::OsString;
use std::ops::RangeInclusive;

use kv_input::clean;
use percent_encoding::percent_decode_str;

/// Returns the value of a variable.
pub(super) type Lookup<'a> = &'a dyn Fn(&str) -> Option<OsString>;

pub(super) struct Variables<'a> {
    lookup: Lookup<'a>,
    /// Warnings never quote the values of variables, which may be secrets.
    pub(super) warnings: Vec<String>,
}

impl<'a> Variables<'a> {
    pub(super) fn new(lookup: Lookup<'a>) -> Variables<'a> {
        Variables {
            lookup,
            warnings: Vec::new(),
        }
    }

    pub(super) fn text(&self, name: &str) -> Option<String> {
        let written = (self.lookup)(name)?;
        Some(clean(&written.to_string_lossy()).to_owned()).filter(|value| !value.is_empty())
    }

    /// The variable for an option of the exporter: the one for traces if it is set, or else the one
    /// for all signals.
    pub(super) fn of_exporter(&self, option: &str) -> String {
        let own = format!("OTEL_EXPORTER_OTLP_TRACES_{option}");
        match self.text(&own) {
            Some(_) => own,
            None => format!("OTEL_EXPORTER_OTLP_{option}"),
        }
    }

    /// Parses the value in lower case. `expected` tells the user what `parse` accepts.
    pub(super) fn parsed<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        let value = parse(&self.text(name)?.to_ascii_lowercase());
        if value.is_none() {
            self.warnings
                .push(format!("{name} has no effect: use {expected}"));
        }
        value
    }

    pub(super) fn choice<T: Clone>(&mut self, name: &str, choices: &[(&str, T)]) -> Option<T> {
        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        self.parsed(name, &format!("one of {}", words.join(", ")), |value| {
            Some(choices.iter().find(|(word, _)| *word == value)?.1.clone())
        })
    }

    pub(super) fn is_true(&mut self, name: &str) -> bool {
        self.choice(name, &[("true", true), ("false", false)]) == Some(true)
    }

    pub(super) fn number(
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
        self.parsed(name, &expected, |value| {
            value.parse().ok().filter(|number| range.contains(number))
        })
    }

    /// The entries of a list such as `a=1,b=x%20y` that `accept` returns something for.
    pub(super) fn pairs<T>(
        &mut self,
        name: &str,
        accept: impl Fn(&str, &str) -> Option<T>,
    ) -> Vec<T> {
        let list = self.text(name).unwrap_or_default();
        let pair = |entry: &str| {
            let (key, value) = entry.split_once('=')?;
            let decode = |text| percent_decode_str(clean(text)).decode_utf8().ok();
            accept(&decode(key).filter(|key| !key.is_empty())?, &decode(value)?)
        };
        let mut accepted = Vec::new();
        let mut first_invalid = None;
        for (number, entry) in (1..).zip(list.split(',')) {
            match pair(entry) {
                Some(pair) => accepted.push(pair),
                None if entry.trim().is_empty() => {}
                None => first_invalid = first_invalid.or(Some(number)),
            }
        }
        if let Some(number) = first_invalid {
            self.warnings.push(format!(
                "entry {number} of {name} has no effect: use NAME=VALUE,NAME=VALUE, with %2C for a comma in a value"
            ));
        }
        accepted
    }
}
