//! Splits a line into words as a shell does, except that JSON keeps its quotes.

use serde::de::IgnoredAny;

use super::{WORDS_MAX, WordError};

/// The most words of a line that are tried as JSON. Each attempt may read the rest of the line.
const JSON_WORDS_MAX: usize = 16;

/// A word without its quotes.
#[derive(Debug)]
pub(crate) struct Word {
    pub(crate) text: String,
    /// Whether it has lost a backslash, or quotes in its middle, that protected nothing. In
    /// `C:\new` and `rock'n'roll`, they were probably meant as text.
    pub(crate) is_doubtful: bool,
}

fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\t' | '\n')
}

/// Splits a line. A word that begins with `#` starts a comment.
pub(crate) fn split(line: &str) -> Result<Vec<Word>, WordError> {
    let mut words = Vec::new();
    let mut json_words = 0;
    let mut rest = line.trim_start_matches(is_space);
    while !rest.is_empty() {
        if words.len() == WORDS_MAX {
            return Err(WordError::TooMany);
        }
        let may_be_json = rest.starts_with(['{', '[']) && json_words < JSON_WORDS_MAX;
        json_words += usize::from(may_be_json);
        let length = if rest.starts_with('#') {
            rest.find('\n').unwrap_or(rest.len())
        } else if let Some(json) = may_be_json.then(|| json(rest)).flatten() {
            words.push(Word {
                text: json.to_owned(),
                is_doubtful: false,
            });
            json.len()
        } else {
            let (length, is_doubtful) = measure(rest)?;
            let text = shlex::Shlex::new(&rest[..length])
                .next()
                .unwrap_or_default();
            words.push(Word { text, is_doubtful });
            length
        };
        rest = rest[length..].trim_start_matches(is_space);
    }
    Ok(words)
}

/// The JSON that a text begins with, if a word ends with it. Without a string in it, a shell does
/// it no harm, and `[ ]` may be two keys.
fn json(text: &str) -> Option<&str> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let (json, rest) = text.split_at(values.byte_offset());
    (json.contains('"') && !rest.starts_with(|c| !is_space(c))).then_some(json)
}

/// The length of the first word, and whether it is doubtful.
fn measure(text: &str) -> Result<(usize, bool), WordError> {
    let mut is_doubtful = false;
    let mut previous = ' ';
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            c if is_space(c) => return Ok((at, is_doubtful)),
            '\\' => {
                is_doubtful |= chars
                    .next()
                    .ok_or(WordError::OpenEscape)?
                    .1
                    .is_alphanumeric()
            }
            '"' if matches!(previous, '{' | '[') => return Err(WordError::BrokenJson),
            '"' | '\'' => {
                let inside = &text[at + 1..closing(c, &mut chars)?];
                let protects = inside.contains(|c| is_space(c) || matches!(c, '"' | '\'' | '\\'));
                // As in 'it'\''s'.
                let continues = text.starts_with(['"', '\'']);
                is_doubtful |= !protects && !continues;
            }
            _ => {}
        }
        previous = c;
    }
    Ok((text.len(), is_doubtful))
}

/// Consumes everything up to the closing quote, and returns its position.
fn closing(quote: char, chars: &mut std::str::CharIndices<'_>) -> Result<usize, WordError> {
    loop {
        match chars.next().ok_or(WordError::OpenQuote(quote))? {
            (at, c) if c == quote => return Ok(at),
            (_, '\\') if quote == '"' => drop(chars.next()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn texts(line: &str) -> Result<Vec<String>, WordError> {
        Ok(split(line)?.into_iter().map(|word| word.text).collect())
    }

    proptest! {
        #[test]
        fn all_other_words_are_those_of_a_shell(line in "[a\u{e9}\u{3000} \t\n\"'\\\\#=$]{0,12}") {
            prop_assert_eq!(texts(&line).ok(), shlex::split(&line));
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
                texts(&format!("put [k] {json} -w")).unwrap(),
                ["put", "[k]", json, "-w"]
            );
        }
        assert_eq!(
            texts(r#"{\"x\":1} '{"x"' [ ]"#).unwrap(),
            [r#"{"x":1}"#, r#"{"x""#, "[", "]"]
        );
        for broken in [r#"{"x":y}"#, r#"{"x":1}}"#, r#"a={"x":1}"#] {
            assert_eq!(texts(broken), Err(WordError::BrokenJson), "{broken}");
        }
    }

    #[test]
    fn marks_that_protect_nothing_are_doubtful() {
        let is_doubtful = |word| split(word).unwrap()[0].is_doubtful;
        for word in [r#"name="x""#, "rock'n'roll", r"C:\new", "{'x':1}"] {
            assert!(is_doubtful(word), "{word}");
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
            assert!(!is_doubtful(word), "{word}");
        }
    }
}
