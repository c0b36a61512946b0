//! Keys, values, reports and sizes as readable text.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use icu_properties::{
    CodePointMapData,
    props::{GeneralCategory, GeneralCategoryGroup},
};
use kv_process::plain::escape_controls;
use kv_proto::cluster::Cluster;
use serde_json::Value;

/// The prefix of base64 text.
const BASE64_PREFIX: &str = "base64:";

/// How keys, values and IDs are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notation {
    Text,
    /// etcdctl's `--hex`.
    Hex,
}

impl Notation {
    pub(crate) fn key(self, bytes: &[u8]) -> Cow<'_, str> {
        match self {
            Notation::Text => format_key(bytes),
            Notation::Hex => bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect(),
        }
    }

    /// A key in a list that only people read.
    pub(crate) fn listed_key(self, bytes: &[u8]) -> Cow<'_, str> {
        match self {
            Notation::Text => format_listed_key(bytes),
            Notation::Hex => self.key(bytes),
        }
    }

    pub(crate) fn value(self, bytes: &[u8]) -> Cow<'_, str> {
        match self {
            Notation::Text => format_value(bytes),
            Notation::Hex => self.key(bytes),
        }
    }
}

/// A key on one line: unchanged if it is UTF-8 without control characters, otherwise as base64 with
/// a prefix. A terminal would interpret control characters.
pub(crate) fn format_key(bytes: &[u8]) -> Cow<'_, str> {
    text_or_base64(bytes, |c| c.is_control())
}

/// Like [`format_key`], for lists that people read. A key that begins or ends with white space is
/// quoted, because it would look like the key without it.
pub(crate) fn format_listed_key(bytes: &[u8]) -> Cow<'_, str> {
    let text = format_key(bytes);
    if text.trim() == text {
        text
    } else {
        Cow::Owned(quoted(bytes))
    }
}

/// A value. Unlike a key, it may contain tabs, and line ends of either kind. A carriage return
/// alone would hide what is before it.
pub(crate) fn format_value(bytes: &[u8]) -> Cow<'_, str> {
    let mut text_after_each_cr = bytes.split(|byte| *byte == b'\r').skip(1);
    let is_every_cr_before_lf = text_after_each_cr.all(|rest| rest.starts_with(b"\n"));
    text_or_base64(bytes, |c| {
        c.is_control() && c != '\n' && c != '\t' && !(c == '\r' && is_every_cr_before_lf)
    })
}

fn text_or_base64(bytes: &[u8], needs_encoding: impl Fn(char) -> bool) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(needs_encoding) => Cow::Borrowed(text),
        _ => Cow::Owned(format!("{BASE64_PREFIX}{}", base64(bytes))),
    }
}

/// Escapes the control characters in all texts of a status report. Most of them can
/// contain the name of a member.
pub(crate) fn escape_report(cluster: &Cluster) -> Cluster {
    fn escape(value: &mut Value) {
        match value {
            Value::String(text) => *text = escape_controls(&*text),
            Value::Array(items) => items.iter_mut().for_each(escape),
            Value::Object(fields) => fields.values_mut().for_each(escape),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    let mut report = serde_json::json!(cluster);
    escape(&mut report);
    serde_json::from_value(report).expect("the report was read from JSON")
}

/// Standard base64 with padding.
pub(crate) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Bytes in double quotes, as printed by Go's `%q`: printable characters are unchanged, the rest is
/// escaped.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' => out.extend(['\\', c]),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\u{7}' => out.push_str("\\a"),
                '\u{8}' => out.push_str("\\b"),
                '\u{b}' => out.push_str("\\v"),
                '\u{c}' => out.push_str("\\f"),
                c if c.is_ascii_control() => out.push_str(&format!("\\x{:02x}", c as u32)),
                c if is_printable(c) => out.push(c),
                c if c <= '\u{ffff}' => out.push_str(&format!("\\u{:04x}", c as u32)),
                c => out.push_str(&format!("\\U{:08x}", c as u32)),
            }
        }

        for byte in chunk.invalid() {
            out.push_str(&format!("\\x{byte:02x}"));
        }
    }

    out.push('"');
    out
}

/// Whether a character is printable, as Go defines it: a letter, mark, number, punctuation or
/// symbol, or the ASCII space.
fn is_printable(c: char) -> bool {
    let unprintable = GeneralCategoryGroup::Other.union(GeneralCategoryGroup::Separator);
    c == ' ' || !unprintable.contains(CodePointMapData::<GeneralCategory>::new().get(c))
}

/// An ID as etcdctl's tables print it.
pub(crate) fn format_id(id: u64) -> String {
    format!("{id:x}")
}

/// A size with two digits, as etcdctl and etcdutl print it: `980 B`, `2.1 MB`, `20 kB`.
pub(crate) fn format_size(bytes: u64) -> String {
    // The code below would give a single digit a decimal place.
    if bytes < 10 {
        return format!("{bytes} B");
    }

    let units = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    let unit_index = bytes.ilog10() / 3;
    // Rounds half up, to one decimal place.
    let value = (bytes as f64 / 1000_f64.powi(unit_index as i32) * 10.0 + 0.5).floor() / 10.0;
    let decimals = if value < 10.0 { 1 } else { 0 };
    format!("{value:.decimals$} {}", units[unit_index as usize])
}

/// A size in the units of quotas and of the console, for output that etcd's tools do not have:
/// `12 MiB`.
pub(crate) fn format_binary_size(bytes: u64) -> String {
    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    match bytes {
        ..KIB => format!("{bytes} B"),
        KIB..MIB => format!("{} KiB", bytes / KIB),
        MIB..GIB => format!("{} MiB", bytes / MIB),
        _ => format!("{:.1} GiB", bytes as f64 / GIB as f64),
    }
}

#[cfg(test)]
mod tests {
    use super::{format_key, format_listed_key, format_size, format_value, quoted};

    #[test]
    fn printable_text_is_unchanged() {
        for text in ["", "plain", "Zoë 名前 🦀", "a b", "base64"] {
            assert_eq!(format_key(text.as_bytes()), text);
            assert_eq!(format_value(text.as_bytes()), text);
        }
        assert_eq!(format_value(b"two\n\tlines"), "two\n\tlines");
        assert_eq!(format_value(b"two\r\nlines\r\n"), "two\r\nlines\r\n");
        assert_eq!(format_value(b"a\rb"), "base64:YQ1i");
    }

    #[test]
    fn unprintable_bytes_are_shown_as_base64() {
        assert_eq!(format_key(b"\xff\x00"), "base64:/wA=");
        assert_eq!(format_key(b"two\nlines"), "base64:dHdvCmxpbmVz");
        assert_eq!(format_value(b"\x1b[2J"), "base64:G1sySg==");
        assert_eq!(format_value("\u{9b}2J".as_bytes()), "base64:wpsySg==");
    }

    #[test]
    fn quoting_matches_go() {
        for (bytes, expected) in [
            (&b"plain"[..], r#""plain""#),
            (b"it's `so`", r#""it's `so`""#),
            ("Zo\u{eb} \u{1f980}".as_bytes(), "\"Zo\u{eb} \u{1f980}\""),
            (b"a\"b\\c\nd\te\x01\x7f", r#""a\"b\\c\nd\te\x01\x7f""#),
            (b"\xff\x00", r#""\xff\x00""#),
            ("\u{a0}\u{200b}\u{85}".as_bytes(), r#""\u00a0\u200b\u0085""#),
            ("e\u{301}\u{f0000}".as_bytes(), "\"e\u{301}\\U000f0000\""),
        ] {
            assert_eq!(quoted(bytes), expected);
        }
    }

    #[test]
    fn sizes_are_those_of_etcds_tools() {
        for (bytes, expected) in [
            (0, "0 B"),
            (999, "999 B"),
            (20_480, "20 kB"),
            (1_300_000, "1.3 MB"),
            (2_097_152, "2.1 MB"),
            (9_960, "10 kB"),
            (999_960, "1000 kB"),
        ] {
            assert_eq!(format_size(bytes), expected);
        }
    }

    #[test]
    fn a_listed_key_is_quoted_if_it_begins_or_ends_with_a_space() {
        for (key, expected) in [
            ("a b", "a b"),
            ("a ", r#""a ""#),
            (" a", r#"" a""#),
            ("a\u{a0}", r#""a\u00a0""#),
        ] {
            assert_eq!(format_listed_key(key.as_bytes()), expected);
        }
    }
}
