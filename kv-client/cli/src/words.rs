//! Splits a line into words as etcdctl does in `txn` and `watch -i`.
//!
//! ```text
//! "a\tb"      a string of Go, with its escapes
//! 'a\tb'      everything up to the next single quote
//! {"a":1}     any other word ends at a space of ASCII; quotes and backslashes in it are text
//! ```
//!
//! Where etcdctl drops a quote or splits a word without saying so, that is an error here. This
//! module also accepts three forms that etcdctl refuses: `--flag="value"`, `\'`, and a pair of
//! surrogates as JSON writes it. The shell's `'it'"'"'s'` is one word.
//!
//! Scripts that were written for etcdctl must keep their meaning. The interactive prompt uses the
//! grammar in `shell` instead, because its lines are pasted from a shell.

pub(super) mod shell;

/// The most words in a line. Each takes far more memory than its text.
const WORDS_MAX: usize = 10_000;

/// Python's `shlex.quote` writes `it's` as `'it'"'"'s'`. This is the text after the first closing
/// quote: an apostrophe in double quotes, and the single quote that reopens the string.
const QUOTED_APOSTROPHE: &str = r#""'"'"#;

/// Why a line cannot be split.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WordError {
    #[error("the quote {0} is not closed")]
    UnclosedQuote(char),
    #[error("the line ends with a backslash")]
    TrailingBackslash,
    #[error(
        "text directly after the closing quote {0}: put the whole key or value in one pair of quotes"
    )]
    TextAfterQuote(char),
    #[error(r"unknown escape \{0}: write \\ for a backslash, or use single quotes")]
    UnknownEscape(char),
    #[error(r#"\{0} is not a valid escape, such as \x7f, \177, \u00e9 or \U0001f980"#)]
    InvalidEscape(String),
    #[error(
        "a word looks like JSON but is not valid, and would lose its quotes: put it in single quotes"
    )]
    InvalidJson,
    #[error("the line has more than the limit of {WORDS_MAX} words")]
    TooManyWords,
}

/// The words of a line.
#[derive(Debug, Default)]
pub(super) struct SplitLine {
    pub(super) words: Vec<Vec<u8>>,
    /// Whether there are two words such as `a"b c"`, which are one for a shell.
    pub(super) has_space_in_inner_quotes: bool,
}

/// Whether a character separates words for etcdctl.
pub(super) fn is_space(c: char) -> bool {
    c.is_ascii_whitespace()
}

/// Splits a line at the characters for which `is_separator` is true, except within quotes.
pub(super) fn split(line: &str, is_separator: fn(char) -> bool) -> Result<SplitLine, WordError> {
    let mut split_line = SplitLine::default();
    let mut accepts_flags = true;
    let mut open_quote = None;
    let mut rest = line.trim_start_matches(is_separator);

    while !rest.is_empty() {
        if split_line.words.len() == WORDS_MAX {
            return Err(WordError::TooManyWords);
        }

        // A quote starts a quoted string only at the start of a word, or after `--name=`.
        let (flag, value) = rest.split_at(if accepts_flags {
            flag_prefix_length(rest)
        } else {
            0
        });
        let (word, after) = match value.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let (word, after) = parse_quoted(value)?;
                if after.starts_with(|c| !is_separator(c)) {
                    return Err(WordError::TextAfterQuote(quote));
                }
                ([flag.as_bytes(), &word].concat(), after)
            }
            _ => {
                let (word, after) = rest.split_at(rest.find(is_separator).unwrap_or(rest.len()));
                // In `a"b c"`, the word `a"b` leaves a quote open, and `c"` ends by closing it.
                let unpaired_quote = ['"', '\'']
                    .into_iter()
                    .find(|quote| word.matches(*quote).count() % 2 == 1);
                let closes_open_quote = unpaired_quote == open_quote
                    && open_quote.is_some_and(|quote| word.ends_with(quote));
                split_line.has_space_in_inner_quotes |= closes_open_quote;
                open_quote = open_quote.or(unpaired_quote);
                (word.into(), after)
            }
        };

        accepts_flags &= word != b"--";
        split_line.words.push(word);
        rest = after.trim_start_matches(is_separator);
    }
    Ok(split_line)
}

/// The length of `--name=` at the beginning of a text, or 0.
fn flag_prefix_length(text: &str) -> usize {
    let after_name = text.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '-');
    if text.starts_with("--") && after_name.starts_with('=') {
        text.len() - after_name.len() + 1
    } else {
        0
    }
}

/// Reads the string that a text begins with, whose first character is its quote. Returns its bytes,
/// and the rest of the text. Only double quotes have escapes.
pub(super) fn parse_quoted(text: &str) -> Result<(Vec<u8>, &str), WordError> {
    let mut chars = text.chars();
    let quote = chars.next().unwrap_or('"');
    let mut bytes = Vec::new();
    let mut rest = chars.as_str();

    loop {
        let end = rest
            .bytes()
            .position(|byte| char::from(byte) == quote || (byte == b'\\' && quote == '"'));
        let (literal, from_delimiter) = rest.split_at(end.ok_or(WordError::UnclosedQuote(quote))?);
        bytes.extend(literal.as_bytes());
        rest = &from_delimiter[1..];

        if from_delimiter.starts_with('\\') {
            rest = decode_escape(rest, &mut bytes)?;
        } else if let ('\'', Some(more)) = (quote, rest.strip_prefix(QUOTED_APOSTROPHE)) {
            bytes.push(b'\'');
            rest = more;
        } else {
            return Ok((bytes, rest));
        }
    }
}

/// Decodes the escape at the start of `text`, which follows a backslash, and appends it to `bytes`.
/// Returns the rest of `text`.
fn decode_escape<'a>(text: &'a str, bytes: &mut Vec<u8>) -> Result<&'a str, WordError> {
    let invalid_escape = |length| WordError::InvalidEscape(text.chars().take(length).collect());
    // The value of the escape, and its length without the backslash.
    let (byte, length) = match text.chars().next().ok_or(WordError::TrailingBackslash)? {
        c @ ('"' | '\\' | '\'') => (Some(c.into()), 1),
        'a' => (Some(0x07), 1), // Bell
        'b' => (Some(0x08), 1), // Backspace
        't' => (Some(0x09), 1), // Tab
        'n' => (Some(0x0a), 1), // Line feed
        'v' => (Some(0x0b), 1), // Vertical tab
        'f' => (Some(0x0c), 1), // Form feed
        'r' => (Some(0x0d), 1), // Carriage return
        'x' => (parse_digits(text.get(1..3), 16), 3),
        '0'..='7' => (parse_digits(text.get(..3), 8), 3),
        kind @ ('u' | 'U') => {
            // The letter is followed by 4 or 8 hexadecimal digits.
            let length = if kind == 'u' { 5 } else { 9 };
            let code_point = parse_digits(text.get(1..length), 16).and_then(char::from_u32);
            let decoded = code_point
                .map(|c| (c, &text[length..]))
                .or_else(|| decode_surrogate_pair(text));
            let (c, rest) = decoded.ok_or_else(|| invalid_escape(length))?;
            bytes.extend(c.encode_utf8(&mut [0; 4]).as_bytes());
            return Ok(rest);
        }
        other => return Err(WordError::UnknownEscape(other)),
    };

    let byte = byte.and_then(|byte| u8::try_from(byte).ok());
    bytes.push(byte.ok_or_else(|| invalid_escape(length))?);
    Ok(&text[length..])
}

/// Decodes a UTF-16 surrogate pair without its first backslash, such as `ud83e\udd80`. Returns the
/// character and the rest of the text.
fn decode_surrogate_pair(text: &str) -> Option<(char, &str)> {
    const DIGITS: usize = 4;
    let parse_code_unit = |digits| u16::try_from(parse_digits(Some(digits), 16)?).ok();
    let (high, rest) = text.strip_prefix('u')?.split_at_checked(DIGITS)?;
    let (low, rest) = rest.strip_prefix("\\u")?.split_at_checked(DIGITS)?;
    let c = char::decode_utf16([parse_code_unit(high)?, parse_code_unit(low)?]).next()?;
    Some((c.ok()?, rest))
}

/// Parses an unsigned number. Unlike `from_str_radix`, this accepts no sign. `digits` is `None` if
/// the text was too short to have them.
fn parse_digits(digits: Option<&str>, radix: u32) -> Option<u32> {
    let mut digits = digits?.chars();
    digits.try_fold(0, |number, digit| {
        Some(number * radix + digit.to_digit(radix)?)
    })
}

/// A note to append to an error about `line`. It names the first character that is invisible or
/// easily mistaken for another. Empty if there is none.
pub(super) fn suspicious_char_note(line: &str) -> String {
    let note = line.trim().chars().find_map(|c| {
        let description = match c {
            '\r' => "a carriage return, which alone does not end a line",
            c if is_typographic_quote(c) => "a typographic quote, which does not quote",
            '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => "which is invisible",
            c if c.is_whitespace() && !is_space(c) => "which is not an ordinary space",
            c if c.is_control() && !is_space(c) => "a control character",
            _ => return None,
        };
        Some(format!(
            " (the line contains U+{:04X}, {description})",
            u32::from(c)
        ))
    });
    note.unwrap_or_default()
}

/// Whether this is one of the characters that word processors replace quotes with.
pub(super) fn is_typographic_quote(c: char) -> bool {
    matches!(c, '\u{2018}'..='\u{201f}' | '«' | '»')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::text;

    #[test]
    fn lines_are_split_as_by_etcdctl() {
        for (line, expected) in [
            (
                r#"a {"x":"y"} name="x""#,
                &["a", r#"{"x":"y"}"#, r#"name="x""#][..],
            ),
            (
                r"O'Brien rock'n'roll C:\new `a`",
                &["O'Brien", "rock'n'roll", r"C:\new", "`a`"],
            ),
            (
                "a\u{3000}b\u{a0}c\u{b}d\te\u{c}f",
                &["a\u{3000}b\u{a0}c\u{b}d", "e", "f"],
            ),
            (r#"'a \n "b"' '' """#, &[r#"a \n "b""#, "", ""]),
            (r#""\a\b\f\n\r\t\v\\\"""#, &["\x07\x08\x0c\n\r\t\x0b\\\""]),
            (r#""\x41\101\u00e9\U0001F980""#, &["AA\u{e9}\u{1f980}"]),
            (r#"-- --a="b""#, &["--", r#"--a="b""#]),
            // Syntax that etcdctl does not accept.
            (r#""\'\ud83e\udd80" 'it'"'"'s'"#, &["'\u{1f980}", "it's"]),
            (
                r#"--lease="ff" --exec='a b'"#,
                &["--lease=ff", "--exec=a b"],
            ),
        ] {
            let expected: Vec<_> = expected.iter().map(|word| word.as_bytes()).collect();
            assert_eq!(split(line, is_space).unwrap().words, expected, "{line}");
        }
    }

    #[test]
    fn malformed_quotes_and_escapes_are_rejected() {
        let invalid_escape = |text: &str| WordError::InvalidEscape(text.to_owned());
        for (line, expected) in [
            (r#"a "b"#, WordError::UnclosedQuote('"')),
            (r#"a "b\"#, WordError::TrailingBackslash),
            ("'it''s'", WordError::TextAfterQuote('\'')),
            (r#"{"x": "y"}"#, WordError::TextAfterQuote('"')),
            (r#""\q""#, WordError::UnknownEscape('q')),
            (r#""\x+f""#, invalid_escape("x+f")),
            (r#""\400""#, invalid_escape("400")),
            (r#""\ud83e.""#, invalid_escape("ud83e")),
            (r#""\U00110000""#, invalid_escape("U00110000")),
            (&"a ".repeat(WORDS_MAX + 1), WordError::TooManyWords),
        ] {
            assert_eq!(split(line, is_space).unwrap_err(), expected);
        }
    }

    proptest! {
        /// Users must be able to paste what `-w fields` and `ETCD_WATCH_VALUE` show.
        #[test]
        fn quoted_output_round_trips(bytes in any::<Vec<u8>>(), text in any::<String>()) {
            let line = format!("{} {}", text::quoted(&bytes), text::quoted(text.as_bytes()));
            prop_assert_eq!(split(&line, is_space).unwrap().words, [bytes, text.into_bytes()]);
        }
    }
}
