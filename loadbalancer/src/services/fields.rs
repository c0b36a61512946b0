//! The fields of an announcement, which people also write by hand.
//!
//! An unknown field is no error, because programs add their own. But it may be a misspelled one, so it causes a warning.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use serde::de::IgnoredAny;
use serde_json::Value;

/// The largest announcement: more than a store accepts by default.
const BYTES_MAX: usize = 2 << 20;
/// Maximum number of unknown fields that are reported for one announcement.
const UNKNOWN_MAX: usize = 16;
/// Number of characters of an unknown field that are reported.
const NAME_CHARS_MAX: usize = 64;
/// Number of warnings that are remembered. After that, they can be repeated.
const WARNED_MAX: usize = 4096;
/// The fields, each with other names that people try. `host` is only for display.
const KNOWN: [(&str, &[&str]); 4] = [
    (
        "address",
        &["addr", "url", "uri", "endpoint", "ip", "port", "scheme"],
    ),
    ("path", &["prefix", "route", "routes", "location"]),
    ("timeout", &[]),
    ("host", &[]),
];

/// What an announcement says.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Fields {
    pub address: Option<String>,
    pub paths: Vec<String>,
    pub timeout: Option<String>,
    /// The names of fields that have no effect.
    pub unknown: Vec<String>,
}

/// Why a value is not an announcement.
#[derive(Debug, thiserror::Error)]
pub(super) enum FieldsError {
    #[error("the value is larger than the limit of {} MiB", BYTES_MAX >> 20)]
    TooLarge,
    #[error(transparent)]
    Encoding(#[from] std::io::Error),
    #[error(r#"the value must be JSON such as {{"address": "http://10.0.0.7:3000"}}: {0}"#)]
    Json(#[from] serde_json::Error),
    #[error("the field {0} must be {1}")]
    Type(&'static str, &'static str),
}

/// The fields with any type, because serde's errors would not name the field.
#[derive(serde::Deserialize)]
#[serde(expecting = "an object")]
struct Untyped {
    address: Option<Value>,
    path: Option<Value>,
    timeout: Option<Value>,
}

impl Fields {
    /// Reads the value of a key.
    pub(super) fn parse(value: &[u8]) -> Result<Fields, FieldsError> {
        if value.len() > BYTES_MAX {
            return Err(FieldsError::TooLarge);
        }
        // Only after a byte order mark: fields that have no effect need not be UTF-8.
        let json: Cow<'_, [u8]> = match value {
            [0xef | 0xfe | 0xff, ..] => kv_input::decode(value)?.into_bytes().into(),
            _ => value.into(),
        };
        let Untyped {
            address,
            path,
            timeout,
        } = serde_json::from_slice(&json)?;
        let paths = match path {
            Some(Value::Array(paths)) => paths,
            path => Vec::from_iter(path),
        };
        let address = address.map(|it| text(it, "address", r#"a string such as "http://10.0.0.7:3000""#));
        let path = |it| text(it, "path", r#"a string such as "/admin", or a list of them"#);
        let timeout = timeout.map(|it| text(it, "timeout", r#"a string with a unit, such as "5s""#));
        Ok(Fields {
            address: address.transpose()?,
            paths: paths.into_iter().map(path).collect::<Result<_, _>>()?,
            timeout: timeout.transpose()?,
            unknown: unknown(&json),
        })
    }
}

fn text(value: Value, field: &'static str, expected: &'static str) -> Result<String, FieldsError> {
    match value {
        Value::String(text) => Ok(text.trim().to_owned()),
        _ => Err(FieldsError::Type(field, expected)),
    }
}

fn unknown(json: &[u8]) -> Vec<String> {
    let all: BTreeMap<String, IgnoredAny> = serde_json::from_slice(json).unwrap_or_default();
    let unknown = all
        .keys()
        .filter(|name| KNOWN.iter().all(|(known, _)| known != name));
    let shortened = |name: &String| name.chars().take(NAME_CHARS_MAX).collect();
    unknown.take(UNKNOWN_MAX).map(shortened).collect()
}

/// The field that was probably meant.
fn meant(unknown: &str) -> Option<&'static str> {
    let name = unknown.trim().to_lowercase();
    let is_meant = |(known, others): &(&str, &[&str])| {
        others.contains(&&*name)
            || name.split(['_', '-']).any(|part| part == *known)
            || strsim::damerau_levenshtein(&name, known) <= known.len() / 3
    };
    KNOWN.into_iter().find(is_meant).map(|(known, _)| known)
}

/// Warns about each unknown field once for a service, not for each of its instances and restarts.
pub(super) fn warn_once(service: &str, unknown: &[String]) {
    // Several listeners can follow the same keys, and they share the log.
    static WARNED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let mut warned = WARNED.lock();
    if warned.len() >= WARNED_MAX {
        warned.clear();
    }
    for field in unknown {
        if !warned.insert(format!("{service:.NAME_CHARS_MAX$}/{field}")) {
            continue;
        }
        let advice = match meant(field) {
            Some(known) => format!("did you mean {known:?}?"),
            None => "the balancer reads address, path and timeout".to_owned(),
        };
        tracing::warn!(
            service,
            "the field {field:?} of an announcement has no effect: {advice}"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLEAN: &str = r#"{"address": "http://a:1", "path": "/a", "timeout": "5s", "host": "a"}"#;

    #[test]
    fn a_value_is_read_as_editors_save_it() {
        let expected = Fields {
            address: Some("http://a:1".to_owned()),
            paths: vec!["/a".to_owned()],
            timeout: Some("5s".to_owned()),
            unknown: vec![],
        };
        let marked = format!("\u{feff}{CLEAN}\r\n");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let latin1 = b"{\"address\": \" http://a:1\\r\", \"path\": [\"/a\"], \"timeout\": \"5s\", \"host\": \"k\xf6ln\"}";
        for value in [CLEAN.as_bytes(), marked.as_bytes(), &utf16, latin1] {
            assert_eq!(Fields::parse(value).unwrap(), expected);
        }
    }

    #[test]
    fn errors_name_the_cause() {
        let large = format!("{CLEAN}{}", " ".repeat(BYTES_MAX));
        for (value, expected) in [
            (
                r#"{"timeout": 5}"#,
                r#"timeout must be a string with a unit, such as "5s""#,
            ),
            (r#"{"path": ["/a", 1]}"#, "path must be a string"),
            (r#"{"address": ["http://a:1"]}"#, "address must be a string"),
            (r#"{"path": "/a", "path": "/b"}"#, "duplicate field `path`"),
            ("http://a:1", "must be JSON such as"),
            (&large, "limit of 2 MiB"),
        ] {
            let error = Fields::parse(value.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn the_right_field_is_suggested() {
        for (field, expected) in [
            ("adress", Some("address")),
            ("URL", Some("address")),
            ("port", Some("address")),
            ("paths", Some("path")),
            ("Path ", Some("path")),
            ("timout", Some("timeout")),
            ("timeout_ms", Some("timeout")),
            ("version", None),
            ("zone", None),
        ] {
            let fields = Fields::parse(format!(r#"{{"{field}": 1}}"#).as_bytes()).unwrap();
            assert_eq!(fields.unknown, [field]);
            assert_eq!(meant(field), expected, "{field}");
        }
    }
}
