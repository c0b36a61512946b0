//! URLs and form bodies: percent-encoding of names, and a strict parser for
//! `application/x-www-form-urlencoded`.
//!
//! Most form parsers replace invalid UTF-8 with U+FFFD. Here it is an error, because the stored
//! name must be the one that was sent.

use kv_names::Name;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// Everything but RFC 3986's unreserved characters.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Why a query or a form is invalid. The message is for the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FormError {
    /// `%` is not followed by two hexadecimal digits.
    #[error("a percent sign is not followed by two hexadecimal digits")]
    BadEscape,
    /// The decoded bytes are not UTF-8.
    #[error("the text is not UTF-8")]
    NotUtf8,
    /// A field is unknown.
    #[error("unknown field {0:?}")]
    UnknownField(String),
    /// A field is repeated.
    #[error("field {0:?} appears twice")]
    DuplicateField(String),
}

/// Parses `a=1&b=two+words` into pairs, in order.
///
/// # Errors
/// [`FormError::BadEscape`] and [`FormError::NotUtf8`].
pub(crate) fn parse_form(text: &[u8]) -> Result<Vec<(String, String)>, FormError> {
    let mut pairs = Vec::new();
    for part in text
        .split(|byte| *byte == b'&')
        .filter(|part| !part.is_empty())
    {
        let (name, value) = match part.iter().position(|byte| *byte == b'=') {
            Some(index) => (&part[..index], &part[index + 1..]),
            None => (part, b"".as_slice()),
        };
        pairs.push((percent_decode(name)?, percent_decode(value)?));
    }
    Ok(pairs)
}

/// Parses a form that can contain only the named fields, each at most once.
///
/// # Errors
/// Any [`FormError`].
pub(crate) fn parse_fields<const N: usize>(
    text: &[u8],
    names: [&str; N],
) -> Result<[Option<String>; N], FormError> {
    let mut values = [const { None }; N];
    for (field, value) in parse_form(text)? {
        let Some(index) = names.iter().position(|name| *name == field) else {
            return Err(FormError::UnknownField(field));
        };
        if values[index].replace(value).is_some() {
            return Err(FormError::DuplicateField(field));
        }
    }
    Ok(values)
}

fn percent_decode(text: &[u8]) -> Result<String, FormError> {
    let text = str::from_utf8(text).map_err(|_| FormError::NotUtf8)?;
    let bytes = kv_serve::percent_decode(&text.replace('+', " ")).ok_or(FormError::BadEscape)?;
    String::from_utf8(bytes).map_err(|_| FormError::NotUtf8)
}

/// Percent-encodes a path segment or a query value.
pub(crate) fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// The path of a name's page.
pub(crate) fn name_page_path(name: &Name) -> String {
    format!("/names/{}", percent_encode(name.display_name()))
}

/// The path of a name in the JSON API.
pub(crate) fn name_api_path(name: &Name) -> String {
    format!("/api/names/{}", percent_encode(name.display_name()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn form_parser_decodes_escapes_and_rejects_invalid_ones() {
        let parse = |text: &str| parse_form(text.as_bytes());
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());

        assert_eq!(parse(""), Ok(vec![]));
        assert_eq!(
            parse("name=Ada+L%C3%A9&x"),
            Ok(vec![pair("name", "Ada Lé"), pair("x", "")])
        );
        assert_eq!(parse("name=%3Cb%3e"), Ok(vec![pair("name", "<b>")]));
        assert_eq!(parse("name=%FF"), Err(FormError::NotUtf8));
        assert_eq!(parse("name=%4"), Err(FormError::BadEscape));
        assert_eq!(parse("name=%zz"), Err(FormError::BadEscape));
    }

    #[test]
    fn unknown_and_repeated_fields_are_rejected() {
        assert_eq!(
            parse_fields(b"name=a", ["name", "x"]),
            Ok([Some("a".to_owned()), None])
        );
        assert_eq!(
            parse_fields(b"name=a&nmae=b", ["name"]),
            Err(FormError::UnknownField("nmae".to_owned()))
        );
        assert_eq!(
            parse_fields(b"name=a&name=a", ["name"]),
            Err(FormError::DuplicateField("name".to_owned()))
        );
    }

    proptest! {
        #[test]
        fn percent_encoding_round_trips(text in any::<String>()) {
            let encoded = percent_encode(&text);
            prop_assert!(encoded.is_ascii());
            prop_assert_eq!(percent_decode(encoded.as_bytes()), Ok(text));
        }

        #[test]
        fn reading_never_panics(text in any::<Vec<u8>>()) {
            let _ = parse_form(&text);
        }
    }
}
