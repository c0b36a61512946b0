//! Renders any value as lines: text and Kubernetes objects are decoded, and everything else is shown in base64.

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_process::plain::plain;

use crate::kubernetes;

/// A longer line is compared in pieces, so that an edit in minified JSON can be found.
const LINE_BYTES_MAX: usize = 200;
/// Bytes in a line of base64.
const BASE64_BYTES: usize = 57;
/// Text has at most one byte in so many that is a control character or not UTF-8.
const ODD_ONE_IN: usize = 8;

/// An object of Kubernetes with a line for each field; `None` if the value is something else.
pub fn decoded(value: &[u8]) -> Option<String> {
    let lines = kubernetes::fields(value)?;
    Some(lines.iter().map(|line| shown(line) + "\n").collect())
}

/// The lines of a value. They keep their carriage returns, and are not escaped yet.
pub(crate) fn of(value: &[u8]) -> Vec<String> {
    let whole = kubernetes::fields(value)
        .or_else(|| Some(text(value)?.split_terminator('\n').map(str::to_owned).collect()));
    match whole {
        Some(lines) => lines.iter().flat_map(|line| pieces(line)).collect(),
        None => value
            .chunks(BASE64_BYTES)
            .map(|chunk| format!("base64:{}", STANDARD.encode(chunk)))
            .collect(),
    }
}

/// Escapes a line so that a terminal displays it without interpreting it.
pub(crate) fn shown(line: &str) -> String {
    line.split('\t').map(plain).collect::<Vec<_>>().join("\t")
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
