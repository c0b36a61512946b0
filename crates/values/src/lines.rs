//! Renders any value as lines: text and Kubernetes objects are decoded, and everything else is
//! shown in base64.

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_process::plain::escape_controls;

use crate::kubernetes;

/// A longer line is compared in pieces, so that an edit in minified JSON can be found.
const LINE_BYTES_MAX: usize = 200;
/// Bytes in a line of base64. They take 76 characters, as in MIME.
const BASE64_LINE_BYTES: usize = 57;
/// A value counts as text if at most 1/8 of its bytes are control characters or invalid UTF-8.
const BINARY_SHARE_DIVISOR: usize = 8;
/// Characters that look like nothing or like a space, and are not control characters.
const INVISIBLE_CHARS: [char; 5] = ['\u{a0}', '\u{ad}', '\u{200b}', '\u{2060}', '\u{feff}'];
pub(crate) const UTF_8: &str = "UTF-8";

/// An object of Kubernetes with a line for each field; `None` if the value is something else.
pub fn render_kubernetes_object(value: &[u8]) -> Option<String> {
    let lines = kubernetes::render_fields(value)?;
    Some(lines.iter().map(|line| escape_line(line) + "\n").collect())
}

/// The lines of a value. They keep their carriage returns, and are not escaped yet.
pub(crate) fn split_value(value: &[u8]) -> Vec<String> {
    match kubernetes::render_fields(value) {
        Some(fields) => fields
            .iter()
            .flat_map(|line| split_long_line(line))
            .collect(),
        None => split_raw_value(value),
    }
}

/// Like [`split_value`], but treats an object of Kubernetes as any other value.
pub(crate) fn split_raw_value(value: &[u8]) -> Vec<String> {
    match decode_text(value) {
        Some(text) => text
            .split_terminator('\n')
            .flat_map(split_long_line)
            .collect(),
        None => value
            .chunks(BASE64_LINE_BYTES)
            .map(|chunk| format!("base64:{}", STANDARD.encode(chunk)))
            .collect(),
    }
}

/// Escapes what a terminal would interpret, or would not show.
pub(crate) fn escape_line(line: &str) -> String {
    // Tabs are kept.
    let mut escaped = line
        .split('\t')
        .map(escape_controls)
        .collect::<Vec<_>>()
        .join("\t");
    for c in INVISIBLE_CHARS.into_iter().filter(|c| line.contains(*c)) {
        escaped = escaped.replace(c, &format!("\\u{:04x}", u32::from(c)));
    }
    escaped
}

/// Like [`escape_line`], but also adds quotes and escapes tabs and backslashes. This reveals
/// trailing spaces, and distinguishes a literal backslash from an escape.
pub(crate) fn quote_line(line: &str) -> String {
    let escaped = line
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('\t', r"\t");
    format!("\"{}\"", escape_line(&escaped))
}

/// The encoding of a text, which its lines do not show.
pub(crate) fn detect_encoding(value: &[u8]) -> &'static str {
    match value {
        _ if kv_input::decode(value).is_err() => "not UTF-8",
        [0xff, 0xfe, ..] => "UTF-16LE",
        [0xfe, 0xff, ..] => "UTF-16BE",
        [0xef, 0xbb, 0xbf, ..] => "UTF-8 with a byte order mark",
        _ => UTF_8,
    }
}

/// The value, if it is text. Single bytes of another encoding, such as Latin-1, become `\xe9`.
pub(crate) fn decode_text(value: &[u8]) -> Option<String> {
    // `decode` accepts UTF-8, and UTF-16 with a byte order mark.
    let (text, invalid_bytes) = match kv_input::decode(value) {
        Ok(text) => (text, 0),
        Err(_) => escape_invalid_utf8(value),
    };

    let control_chars = text
        .chars()
        .filter(|c| c.is_control() && !matches!(c, '\n' | '\r' | '\t'))
        .count();
    let binary_bytes = invalid_bytes + control_chars;
    let is_text = binary_bytes <= value.len() / BINARY_SHARE_DIVISOR && !text.contains('\0');
    is_text.then_some(text)
}

/// Also returns the number of bytes that are not UTF-8.
fn escape_invalid_utf8(value: &[u8]) -> (String, usize) {
    let mut text = String::new();
    let mut invalid = 0;
    for chunk in value.utf8_chunks() {
        text += chunk.valid();
        text.extend(chunk.invalid().escape_ascii().map(char::from));
        invalid += chunk.invalid().len();
    }
    (text, invalid)
}

/// Splits a long line at separators rather than at fixed offsets, so that an insertion changes only
/// one piece instead of shifting all later ones.
fn split_long_line(line: &str) -> Vec<String> {
    let mut pieces = Vec::new();
    let separators_by_priority: &[&[char]] = &[&[',', ';'], &[' ', '&']];
    split_recursively(line, separators_by_priority, &mut pieces);
    pieces
}

/// Splits a long text at the first set of separators, pieces that are still too long at the next
/// set, and finally at a fixed length.
fn split_recursively(text: &str, separators: &[&[char]], pieces: &mut Vec<String>) {
    match separators {
        _ if text.len() <= LINE_BYTES_MAX => pieces.push(text.to_owned()),
        [first, others @ ..] => text
            .split_inclusive(*first)
            .for_each(|piece| split_recursively(piece, others, pieces)),
        [] => {
            let chars: Vec<char> = text.chars().collect();
            pieces.extend(chars.chunks(LINE_BYTES_MAX).map(String::from_iter));
        }
    }
}
