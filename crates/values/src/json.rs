//! Splits JSON into tokens that keep their original text. A parser would round numbers, reorder and
//! drop fields, and rewrite escapes.

/// Iterates over the brackets, strings and other literals of valid JSON, and skips commas and
/// colons. Holds the text that has not been read yet.
#[derive(Clone)]
pub(crate) struct JsonTokens<'a>(pub(crate) &'a str);

impl<'a> Iterator for JsonTokens<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let is_separator = |c: char| c.is_ascii_whitespace() || c == ',' || c == ':';
        let text = self.0.trim_start_matches(is_separator);
        let length = match text.bytes().next()? {
            b'{' | b'}' | b'[' | b']' => Some(1),
            b'"' => string_length(text),
            _ => text.find(|c| is_separator(c) || c == '}' || c == ']'),
        };

        let (token, rest) = text.split_at(length.unwrap_or(text.len()));
        self.0 = rest;
        Some(token)
    }
}

impl JsonTokens<'_> {
    /// Consumes the next token if it ends an object or an array. The end of the text counts as one.
    pub(crate) fn consume_closing_bracket(&mut self) -> bool {
        let is_end = matches!(self.clone().next(), None | Some("}" | "]"));
        if is_end {
            self.next();
        }
        is_end
    }
}

/// The length of the string at the start of a text, with its quotes.
fn string_length(text: &str) -> Option<usize> {
    let mut offset = 1;
    loop {
        match text.as_bytes().get(offset)? {
            b'"' => return Some(offset + 1),
            b'\\' => offset += 2,
            _ => offset += 1,
        }
    }
}

/// Removes the quotes of a string, unless it could then be mistaken for another value, as `"1"`
/// could.
pub(crate) fn unquote(token: &str) -> &str {
    let Some(text) = token
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'))
    else {
        return token;
    };

    let is_literal =
        text.parse::<f64>().is_ok() || ["true", "false", "null", "{}", "[]"].contains(&text);
    let needs_quotes = is_literal || text.is_empty() || text.contains('\\') || text.trim() != text;
    if needs_quotes { token } else { text }
}
