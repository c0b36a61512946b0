//! Normalizes the value of a flag or environment variable.

use std::{
    any::TypeId,
    ffi::OsString,
    fmt, fs,
    path::{Path, PathBuf},
};

use clap::{Arg, ArgAction};
use kv_input::trim_and_unquote;

/// The maximum number of items in a list. It bounds the work for lists that are compared item by
/// item.
const ITEMS_MAX: usize = 4096;

/// Why a value cannot be used. The message names its flag or variable.
#[derive(Debug)]
pub struct ValueError(pub(super) String);

impl fmt::Display for ValueError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ValueError {}

/// Whether a value counts as unset: it is empty after [`trim_and_unquote`], and the raw text is not
/// the path of an existing file or non-empty directory.
#[must_use]
pub fn is_blank(raw: &str) -> bool {
    trim_and_unquote(raw).is_empty() && !has_contents(Path::new(raw))
}

/// Returns a warning if a value seems to include a trailing comment or further lines of an env
/// file. Such text is not stripped, because it could be part of a name or path. `source` is the
/// name of the flag or variable.
#[must_use]
pub fn trailing_text_warning(source: &str, raw: &str) -> Option<String> {
    let value = trim_and_unquote(raw);
    let suspected_content = if value.contains(" #") {
        "a comment"
    } else if value.split("\r\n").any(|line| line.contains('\r')) {
        // CRLF may separate list items. A lone CR suggests a file whose lines were not split.
        "several lines"
    } else {
        return None;
    };
    Some(format!(
        "{source} seems to contain {suspected_content}, but all of it counts as the value"
    ))
}

/// Parses the booleans of Go's flags and of YAML, in any letter case.
#[must_use]
pub fn boolean(raw: &str) -> Option<bool> {
    match trim_and_unquote(raw).to_ascii_lowercase().as_str() {
        "true" | "t" | "1" | "yes" | "y" | "on" => Some(true),
        "false" | "f" | "0" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

/// Parses a whole number such as `10000`, `10_000` or `0x2710`. Unlike in Go, a leading zero does
/// not make it octal.
#[must_use]
pub fn parse_integer(raw: &str) -> Option<i128> {
    let digits = trim_and_unquote(raw).replace('_', "").to_ascii_lowercase();
    match digits.strip_prefix("0x") {
        Some(hexadecimal) => i128::from_str_radix(hexadecimal, 16).ok(),
        None => digits.parse().ok(),
    }
}

/// Whether a path is a file, or a directory with any entry other than `lost+found`.
#[must_use]
pub fn has_contents(path: &Path) -> bool {
    has_contents_besides(path, Path::new(""))
}

/// Like `has_contents`, but does not count the entry `ignored`. The raw form of a path can be
/// inside its clean form: `data/` followed by a carriage return names a subdirectory of `data/`.
fn has_contents_besides(path: &Path, ignored: &Path) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flatten()
            .any(|entry| entry.file_name() != "lost+found" && entry.path() != ignored),
        Err(_) => path.exists(),
    }
}

/// Chooses between the `raw` path in the flag or variable `source`, and its `clean` form. Earlier
/// releases did not clean paths, so the data may be under either name.
///
/// # Errors
/// If both are directories with contents.
pub fn choose_raw_or_trimmed_path<'a>(
    source: &str,
    raw: &'a str,
    clean: &'a str,
    warn: &mut dyn FnMut(String),
) -> Result<&'a str, ValueError> {
    if raw == clean || !has_contents(Path::new(raw)) {
        return Ok(clean);
    }

    // If two different directories have data, only the user knows which one is right.
    if Path::new(raw).is_dir()
        && has_contents_besides(Path::new(clean), Path::new(raw))
        && fs::canonicalize(raw).ok() != fs::canonicalize(clean).ok()
    {
        return Err(ValueError(format!(
            "{source} has stray spaces, line ends or quotes, and both {raw:?} and {clean:?} contain files: correct the value, \
             and make sure that the data to keep are in {clean:?}"
        )));
    }

    warn(format!(
        "{source} has stray spaces, line ends or quotes, but {raw:?} exists and is used: rename it, and correct the value"
    ));
    Ok(raw)
}

/// Whether a flag is on if it is given, and takes no value.
pub(super) fn is_valueless_switch(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::SetTrue) && !arg.is_require_equals_set()
}

/// The value for `arg` in the form that its parser expects. `source` is the flag or variable.
pub(super) fn normalize(
    arg: &Arg,
    source: &str,
    raw: &str,
    warn: &mut dyn FnMut(String),
) -> Result<String, ValueError> {
    let mut value_names = arg.get_value_names().into_iter().flatten();
    if value_names.any(|name| name.contains("PASSWORD")) {
        return Ok(normalize_password(source, raw, warn).to_owned());
    }

    // A command keeps its quotes, which are for the shell that runs it.
    let is_shell_command = arg
        .get_value_names()
        .is_some_and(|names| names == ["COMMAND"]);
    if is_shell_command && !trim_and_unquote(raw).is_empty() {
        return Ok(raw.trim().to_owned());
    }

    if let Some(warning) = trailing_text_warning(source, raw) {
        warn(warning);
    }

    let value_type = arg.get_value_parser().type_id();
    let is_path = value_type == TypeId::of::<PathBuf>() || value_type == TypeId::of::<OsString>();
    if is_path && arg.get_value_delimiter().is_none() {
        return choose_raw_or_trimmed_path(source, raw, trim_and_unquote(raw), warn)
            .map(str::to_owned);
    }

    let Some(delimiter) = arg.get_value_delimiter() else {
        return Ok(normalize_item(arg, trim_and_unquote(raw)));
    };

    let items = trim_and_unquote(raw).split(delimiter).map(trim_and_unquote);
    let items: Vec<_> = items.filter(|text| !text.is_empty()).collect();
    if items.len() > ITEMS_MAX {
        return Err(ValueError(format!(
            "{source} has more than {ITEMS_MAX} items"
        )));
    }
    // A value such as `$A,$B` consists only of commas if its variables are empty. The commas are
    // passed on, because an empty value would silently select the default.
    if items.is_empty() {
        return Ok(trim_and_unquote(raw).to_owned());
    }

    let items: Vec<_> = items
        .into_iter()
        .map(|text| normalize_item(arg, text))
        .collect();
    Ok(items.join(&delimiter.to_string()))
}

/// Leaves a password as it is: any character can be part of one, and the user may have been created
/// with the same value.
fn normalize_password<'a>(source: &str, raw: &'a str, warn: &mut dyn FnMut(String)) -> &'a str {
    // This is an empty value in an env file with CRLF line ends.
    if raw == "\r" {
        return "";
    }
    if raw.ends_with('\r') {
        warn(format!(
            "{source} ends with a carriage return, which counts as part of it: save its file with Unix line ends"
        ));
    }
    raw
}

/// Rewrites a boolean, an integer or a choice to the spelling that the parser of `arg` accepts.
fn normalize_item(arg: &Arg, text: &str) -> String {
    let parser = arg.get_value_parser();
    let choices: Vec<_> = parser.possible_values().into_iter().flatten().collect();
    let integer_types = [
        TypeId::of::<u16>(),
        TypeId::of::<u32>(),
        TypeId::of::<u64>(),
        TypeId::of::<usize>(),
    ];

    let is_boolean =
        is_valueless_switch(arg) || choices.iter().any(|choice| choice.get_name() == "true");
    let is_integer = integer_types
        .iter()
        .any(|value_type| parser.type_id() == *value_type);

    let normalized = if is_boolean {
        boolean(text).map(|is_on| is_on.to_string())
    } else if is_integer && text.contains(['_', 'x', 'X']) {
        // clap only parses plain decimal numbers, without underscores or `0x`.
        parse_integer(text).map(|number| number.to_string())
    } else {
        let ignore_case = true;
        let choice = choices
            .iter()
            .find(|choice| choice.matches(text, ignore_case));
        choice.map(|choice| choice.get_name().to_owned())
    };
    normalized.unwrap_or_else(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn clean_removes_surrounding_spaces_and_quotes(
            value in "[a-zä/]([a-z ,=/]*[a-z])?",
            before in "[ \t\u{feff}]{0,2}",
            quote in "[\"']?",
            after in "[ \r\n\u{a0}]{0,2}",
        ) {
            let raw = format!("{before}{quote}{value}{quote}{after}");
            prop_assert_eq!(trim_and_unquote(&raw), value);
        }
    }

    #[test]
    fn unquoted_comment_or_extra_line_causes_a_warning() {
        let values = ["n1 # first", "n1\rB=2", "'n1' # first\r", "a,\r\nb", "n#1"];
        let has_warning = values.map(|value| trailing_text_warning("A", value).is_some());
        assert_eq!(has_warning, [true, true, false, false, false]);
    }

    #[test]
    fn quotes_within_a_value_stay() {
        assert_eq!(trim_and_unquote("\"a #1\" # the \"first\"\r"), "a #1");
        for value in ["\"a\" \"b\"", "it's", "\"", "{\"maxsize\": 1}"] {
            assert_eq!(trim_and_unquote(value), value);
        }
    }
}
