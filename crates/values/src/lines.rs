//! Renders any value as lines: text and Kubernetes objects are decoded, and everything else is
//! shown in base64.

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_process::plain::plain;

use crate::kubernetes;

/// A longer line is compared in pieces, so that an edit in minified JSON can be found.
const LINE_BYTES_MAX: usize = 200;
/// Bytes in a line of base64.
const BASE64_BYTES: usize = 57;
/// Text has at most one byte in so many that is a control character or not UTF-8.
const ODD_ONE_IN: usize = 8;
/// Characters that look like nothing or like a space, and are not control characters.
const INVISIBLE: [char; 5] = ['\u{a0}', '\u{ad}', '\u{200b}', '\u{2060}', '\u{feff}'];
pub(crate) const UTF_8: &str = "UTF-8";

/// An object of Kubernetes with a line for each field; `None` if the value is something else.
pub fn decoded(value: &[u8]) -> Option<String> {
    let lines = kubernetes::fields(value)?;
    Some(lines.iter().map(|line| shown(line) + "\n").collect())
}

/// The lines of a value. They keep their carriage returns, and are not escaped yet.
pub(crate) fn of(value: &[u8]) -> Vec<String> {
    match kubernetes::fields(value) {
        Some(fields) => fields.iter().flat_map(|line| pieces(line)).collect(),
        None => undecoded(value),
    }
}

/// Like [`of`], but treats an object of Kubernetes as any other value.
pub(crate) fn undecoded(value: &[u8]) -> Vec<String> {
    match text(value) {
        Some(text) => text.split_terminator('\n').flat_map(pieces).collect(),
        None => value
            .chunks(BASE64_BYTES)
            .map(|chunk| format!("base64:{}", STANDARD.encode(chunk)))
            .collect(),
    }
}

/// Escapes what a terminal would interpret, or would not show.
pub(crate) fn shown(line: &str) -> String {
    let mut shown = line.split('\t').map(plain).collect::<Vec<_>>().join("\t");
    for c in INVISIBLE.into_iter().filter(|c| line.contains(*c)) {
        shown = shown.replace(c, &format!("\\u{:04x}", u32::from(c)));
    }
    shown
}

/// Like [`shown`], but also reveals tabs, trailing spaces, and which backslashes are stored.
pub(crate) fn quoted(line: &str) -> String {
    let escaped = line
        .replace('\\', r"\\")
        .replace('"', "\\\"")
        .replace('\t', r"\t");
    format!("\"{}\"", shown(&escaped))
}

/// The encoding of a text, which its lines do not show.
pub(crate) fn encoding(value: &[u8]) -> &'static str {
    match value {
        _ if kv_input::decode(value).is_err() => "not UTF-8",
        [0xff, 0xfe, ..] => "UTF-16LE",
        [0xfe, 0xff, ..] => "UTF-16BE",
        [0xef, 0xbb, 0xbf, ..] => "UTF-8 with a byte order mark",
        _ => UTF_8,
    }
}

/// The value, if it is text. Single bytes of another encoding, such as Latin-1, become `\xe9`.
pub(crate) fn text(value: &[u8]) -> Option<String> {
    let (text, invalid) = kv_input::decode(value).map_or_else(|_| escaped(value), |text| (text, 0));
    let is_odd = |c: &char| c.is_control() && !matches!(c, '\n' | '\r' | '\t');
    let odd = invalid + text.chars().filter(is_odd).count();
    (odd * ODD_ONE_IN <= value.len() && !text.contains('\0')).then_some(text)
}

/// Also returns the number of bytes that are not UTF-8.
fn escaped(value: &[u8]) -> (String, usize) {
    let mut text = String::new();
    let mut invalid = 0;
    for chunk in value.utf8_chunks() {
        text += chunk.valid();
        text.extend(chunk.invalid().escape_ascii().map(char::from));
        invalid += chunk.invalid().len();
    }
    (text, invalid)
}

/// The contents decide where a long line is split, so an insertion does not shift all later pieces.
fn pieces(line: &str) -> Vec<String> {
    let mut pieces = Vec::new();
    split(line, &[&[',', ';'], &[' ', '&']], &mut pieces);
    pieces
}

fn split(text: &str, separators: &[&[char]], pieces: &mut Vec<String>) {
    match separators {
        _ if text.len() <= LINE_BYTES_MAX => pieces.push(text.to_owned()),
        [first, others @ ..] => text
            .split_inclusive(*first)
            .for_each(|piece| split(piece, others, pieces)),
        [] => {
            let chars: Vec<char> = text.chars().collect();
            pieces.extend(chars.chunks(LINE_BYTES_MAX).map(String::from_iter));
        }
    }
}
