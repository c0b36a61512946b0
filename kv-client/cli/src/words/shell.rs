//! Splits a line into words as a shell does, except that JSON keeps its quotes.

use serde::de::IgnoredAny;

use super::{WORDS_MAX, WordError};

/// The most words of a line that are tried as JSON. Each attempt may read the rest of the line.
const JSON_ATTEMPTS_MAX: usize = 16;

/// A word without its quotes.
#[derive(Debug)]
pub(crate) struct Word {
    pub(crate) text: String,
    /// Whether unquoting has removed a backslash or inner quotes that were not needed as shell
    /// syntax. In `C:\new` and `rock'n'roll`, they were probably meant as text.
    pub(crate) is_ambiguous: bool,
}

fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\n')
}

/// Splits a line. A word that begins with `#` starts a comment.
pub(crate) fn split(line: &str) -> Result<Vec<Word>, WordError> {
    let mut words = Vec::new();
    let mut json_attempts = 0;
    let mut rest = line.trim_start_matches(is_space);

    while !rest.is_empty() {
        if words.len() == WORDS_MAX {
            return Err(WordError::TooManyWords);
        }

        let may_be_json = rest.starts_with(['{', '[']) && json_attempts < JSON_ATTEMPTS_MAX;
        if may_be_json {
            json_attempts += 1;
        }

        let length = if rest.starts_with('#') {
            rest.find('\n').unwrap_or(rest.len())
        } else if may_be_json && let Some(json) = leading_json(rest) {
            words.push(Word {
                text: json.to_owned(),
                is_ambiguous: false,
            });
            json.len()
        } else {
            let (length, is_ambiguous) = scan_word(rest)?;
            let text = shlex::Shlex::new(&rest[..length])
                .next()
                .unwrap_or_default();
            words.push(Word { text, is_ambiguous });
            length
        };
        rest = rest[length..].trim_start_matches(is_space);
    }
    Ok(words)
}

/// The JSON value that a text begins with, if a space or the end of the text follows it. A value
/// that contains no string is not returned: it has no quotes to lose, and `[ ]` may be two keys.
fn leading_json(text: &str) -> Option<&str> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let (json, rest) = text.split_at(values.byte_offset());
    (json.contains('"') && !rest.starts_with(|c| !is_space(c))).then_some(json)
}

/// The length of the first word in bytes, and its [`Word::is_ambiguous`].
fn scan_word(text: &str) -> Result<(usize, bool), WordError> {
    let mut is_ambiguous = false;
    let mut previous = ' ';
    let mut chars = text.char_indices();

    while let Some((index, c)) = chars.next() {
        match c {
            c if is_space(c) => return Ok((index, is_ambiguous)),
            '\\' => {
                let (_, escaped) = chars.next().ok_or(WordError::TrailingBackslash)?;
                is_ambiguous |= escaped.is_alphanumeric();
            }
            // This looks like JSON, but was not accepted as such, so it would lose its quotes.
            '"' if matches!(previous, '{' | '[') => return Err(WordError::InvalidJson),
            '"' | '\'' => {
                let inside = &text[index + 1..skip_to_closing_quote(c, &mut chars)?];
                let are_quotes_needed =
                    inside.contains(|c| is_space(c) || matches!(c, '"' | '\'' | '\\'));
                // A word that begins with a quote may have further quoted parts, as in `'it'\''s'`.
                let continues_quoted_word = text.starts_with(['"', '\'']);
                is_ambiguous |= !are_quotes_needed && !continues_quoted_word;
            }
            _ => {}
        }
        previous = c;
    }
    Ok((text.len(), is_ambiguous))
}

/// Consumes everything up to the closing quote, and returns its position.
fn skip_to_closing_quote(
    quote: char,
    chars: &mut std::str::CharIndices<'_>,
) -> Result<usize, WordError> {
    loop {
        match chars.next().ok_or(WordError::UnclosedQuote(quote))? {
            (index, c) if c == quote => return Ok(index),
            (_, '\\') if quote == '"' => drop(chars.next()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split_to_strings(line: &str) -> Result<Vec<String>, WordError> {
        Ok(split(line)?.into_iter().map(|word| word.text).collect())
    }

    proptest! {
        #[test]
        fn all_other_words_are_those_of_a_shell(line in "[a\u{e9}\u{3000} \t\n\"'\\\\#=$]{0,12}") {
            prop_assert_eq!(split_to_strings(&line).ok(), shlex::split(&line));
        }
    }

    #[test]
    fn json_is_one_word_with_its_quotes() {
        for json in [
            r#"{"x":"y"}"#,
            r#"{ "a b": ["it's", "\"\n"] }"#,
            r##"["#"]"##,
        ] {
            assert_eq!(
                split_to_strings(&format!("put [k] {json} -w")).unwrap(),
                ["put", "[k]", json, "-w"]
            );
        }

        assert_eq!(
            split_to_strings(r#"{\"x\":1} '{"x"' [ ]"#).unwrap(),
            [r#"{"x":1}"#, r#"{"x""#, "[", "]"]
        );

        for invalid in [r#"{"x":y}"#, r#"{"x":1}}"#, r#"a={"x":1}"#] {
            assert_eq!(
                split_to_strings(invalid),
                Err(WordError::InvalidJson),
                "{invalid}"
            );
        }
    }

    #[test]
    fn needless_quotes_and_backslashes_are_ambiguous() {
        let is_ambiguous = |word| split(word).unwrap()[0].is_ambiguous;
        for word in [r#"name="x""#, "rock'n'roll", r"C:\new", "{'x':1}"] {
            assert!(is_ambiguous(word), "{word}");
        }

        for word in [
            "a",
            "'a'",
            r#"a" "b"#,
            r"a\ b",
            r"it\'s",
            r"'it'\''s'",
            r#""C:\new""#,
        ] {
            assert!(!is_ambiguous(word), "{word}");
        }
    }
}
