//! The fields of an announcement, which people also write by hand.
//!
//! An unknown field is no error, because programs add their own. But it may be a misspelled one, so
//! it causes a warning. An invalid `name`, `health` or `protocol` also causes only a warning:
//! programs can have fields of their own with these names, and must stay reachable.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use http::uri::PathAndQuery;
use kv_process::plain::is_control;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::protocol::Protocol;

/// The largest announcement: more than a store accepts by default.
const BYTES_MAX: usize = 2 << 20;
/// Maximum number of unknown fields that are reported for one announcement.
const UNKNOWN_MAX: usize = 16;
/// Number of characters of an unknown field that are reported.
const UNKNOWN_CHARS_MAX: usize = 64;
const NAME_CHARS_MAX: usize = 128;
const HEALTH_BYTES_MAX: usize = 1024;
/// The fields, each with other names that people try.
const KNOWN: [(&str, &[&str]); 7] = [
    (
        "address",
        &["addr", "url", "uri", "endpoint", "ip", "port", "scheme"],
    ),
    ("path", &["prefix", "route", "routes", "location"]),
    ("timeout", &[]),
    ("host", &["hostname"]),
    ("name", &["instance"]),
    (
        "health",
        &["check", "healthcheck", "healthz", "readiness", "ready"],
    ),
    ("protocol", &["proto", "grpc", "http2"]),
];

/// What an announcement says.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Fields {
    pub address: Option<String>,
    pub paths: Vec<String>,
    pub timeout: Option<String>,
    pub name: Option<String>,
    pub health: Option<HealthPath>,
    pub protocol: Protocol,
    /// A sentence for each field that has no effect.
    pub ignored: Vec<String>,
}

/// The path of a health check, optionally with a query.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct HealthPath(PathAndQuery);

/// Why a text is not a [`HealthPath`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidHealthPath {
    #[error("the path is longer than the limit of {HEALTH_BYTES_MAX} bytes")]
    TooLong,
    #[error("{0:?} is not a path: use one such as /healthz, in ASCII and without spaces")]
    Form(String),
}

impl HealthPath {
    /// The target of the request.
    #[must_use]
    pub(crate) fn target(&self) -> PathAndQuery {
        self.0.clone()
    }
}

impl FromStr for HealthPath {
    type Err = InvalidHealthPath;

    fn from_str(text: &str) -> Result<HealthPath, InvalidHealthPath> {
        let text = text.trim();
        if text.len() > HEALTH_BYTES_MAX {
            return Err(InvalidHealthPath::TooLong);
        }
        let is_path = text.starts_with('/') && text.is_ascii() && !text.contains('#');
        let path = text.parse().ok().filter(|_| is_path);
        path.map(HealthPath)
            .ok_or_else(|| InvalidHealthPath::Form(text.to_owned()))
    }
}

impl fmt::Display for HealthPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A text that names no [`Protocol`].
#[derive(Debug, thiserror::Error)]
#[error(
    "{0:?} is not a protocol: use http, http2 or grpc (for TLS, begin the address with https://)"
)]
struct InvalidProtocol(String);

/// The name of a protocol in announcements.
#[must_use]
pub(crate) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Http => "http",
        Protocol::Http2 => "http2",
        Protocol::Grpc => "grpc",
    }
}

/// Reads the name of a protocol, in any case.
fn parse_protocol(text: &str) -> Result<Protocol, InvalidProtocol> {
    [Protocol::Http, Protocol::Http2, Protocol::Grpc]
        .into_iter()
        .find(|protocol| protocol_name(*protocol).eq_ignore_ascii_case(text.trim()))
        .ok_or_else(|| InvalidProtocol(text.chars().take(UNKNOWN_CHARS_MAX).collect()))
}

fn parse_name(text: &str) -> Result<String, String> {
    if text.chars().count() > NAME_CHARS_MAX {
        Err(format!(
            "it is longer than the limit of {NAME_CHARS_MAX} characters"
        ))
    } else if text.chars().any(is_control) {
        Err(format!("{text:?} contains a control character"))
    } else {
        Ok(text.to_owned())
    }
}

/// Why a value is not an announcement.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FieldsError {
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

/// The fields whose faults leave the announcement valid.
#[derive(Default, serde::Deserialize)]
struct Optional {
    name: Option<Value>,
    host: Option<Value>,
    health: Option<Value>,
    protocol: Option<Value>,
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
        let address =
            address.map(|it| text(it, "address", r#"a string such as "http://10.0.0.7:3000""#));
        let path = |it| {
            text(
                it,
                "path",
                r#"a string such as "/admin", or a list of them"#,
            )
        };
        let timeout =
            timeout.map(|it| text(it, "timeout", r#"a string with a unit, such as "5s""#));
        let mut fields = Fields {
            address: address.transpose()?,
            paths: paths.into_iter().map(path).collect::<Result<_, _>>()?,
            timeout: timeout.transpose()?,
            ..Fields::default()
        };
        fields.read_optional(&String::from_utf8_lossy(&json));
        Ok(fields)
    }

    fn read_optional(&mut self, json: &str) {
        self.ignored.extend(unknown(json));
        let optional: Optional = serde_json::from_str(json).unwrap_or_else(|error| {
            let sentence = format!("the fields name, health and protocol have no effect: {error}");
            self.ignored.push(sentence);
            Optional::default()
        });
        let host = optional.host.filter(Value::is_string);
        self.name = self
            .read("name", optional.name, parse_name)
            .or_else(|| self.read("host", host, parse_name));
        self.protocol = self
            .read("protocol", optional.protocol, parse_protocol)
            .unwrap_or_default();
        self.health = self.read("health", optional.health, str::parse);
        if self.protocol == Protocol::Grpc && self.health.take().is_some() {
            let why =
                "the protocol grpc is checked with gRPC's health service; for a path, use http2";
            self.ignored.push(no_effect("health", why));
        }
    }

    /// Reads an optional field. An empty text, as templates produce for an unset variable, counts
    /// as absent.
    fn read<T, E: fmt::Display>(
        &mut self,
        field: &str,
        value: Option<Value>,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let parsed = match value?.as_str().map(str::trim) {
            Some("") => return None,
            Some(text) => parse(text).map_err(|error| no_effect(field, error)),
            None => Err(no_effect(field, "it must be a string")),
        };
        parsed.map_err(|sentence| self.ignored.push(sentence)).ok()
    }
}

fn no_effect(field: &str, why: impl fmt::Display) -> String {
    format!("the field {field:?} of an announcement has no effect: {why}")
}

fn text(value: Value, field: &'static str, expected: &'static str) -> Result<String, FieldsError> {
    match value {
        Value::String(text) => Ok(text.trim().to_owned()),
        _ => Err(FieldsError::Type(field, expected)),
    }
}

/// A sentence for each unknown field.
fn unknown(json: &str) -> Vec<String> {
    let all: BTreeMap<String, IgnoredAny> = serde_json::from_str(json).unwrap_or_default();
    let unknown = all
        .keys()
        .filter(|name| KNOWN.iter().all(|(known, _)| known != name));
    let sentence = |name: &String| {
        let name: String = name.chars().take(UNKNOWN_CHARS_MAX).collect();
        match meant(&name) {
            Some(known) => no_effect(&name, format_args!("did you mean {known:?}?")),
            None => no_effect(
                &name,
                "the balancer reads address, path, timeout, name, health and protocol",
            ),
        }
    };
    unknown.take(UNKNOWN_MAX).map(sentence).collect()
}

/// The field that was probably meant.
fn meant(unknown: &str) -> Option<&'static str> {
    let name = unknown.trim().to_lowercase();
    let is_meant = |(known, others): &(&str, &[&str])| {
        others.contains(&&*name)
            || name.split(['_', '-']).any(|part| part == *known)
            || strsim::damerau_levenshtein(&name, known) <= known.len() / 3
    };
    // From the end, so that `health_path` leads to `health`.
    KNOWN.into_iter().rfind(is_meant).map(|(known, _)| known)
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
            name: Some("a".to_owned()),
            ..Fields::default()
        };
        let marked = format!("\u{feff}{CLEAN}\r\n");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let latin1 = b"{\"address\": \" http://a:1\\r\", \"path\": [\"/a\"], \"timeout\": \"5s\", \"name\": \" a\", \"health\": \"\", \"host\": \"k\xf6ln\"}";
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
            ("health_path", Some("health")),
            ("helth", Some("health")),
            ("proto", Some("protocol")),
            ("version", None),
            ("zone", None),
        ] {
            let fields = Fields::parse(format!(r#"{{"{field}": 1}}"#).as_bytes()).unwrap();
            assert!(fields.ignored[0].contains(field), "{fields:?}");
            assert_eq!(meant(field), expected, "{field}");
        }
    }

    #[test]
    fn name_health_and_protocol_are_read() {
        let json =
            r#"{"name": "Köln 1", "host": "a", "health": "/up?full=1", "protocol": " HTTP2"}"#;
        let expected = Fields {
            name: Some("Köln 1".to_owned()),
            health: Some("/up?full=1".parse().unwrap()),
            protocol: Protocol::Http2,
            ..Fields::default()
        };
        assert_eq!(Fields::parse(json.as_bytes()).unwrap(), expected);
    }

    #[test]
    fn their_faults_are_named_and_leave_the_announcement_valid() {
        let long = |field| format!(r#""{field}": "/{}""#, "a".repeat(HEALTH_BYTES_MAX));
        for (fields, expected) in [
            (
                r#""name": 1"#,
                r#""name" of an announcement has no effect: it must be a string"#,
            ),
            (r#""name": "a\u001b[2J""#, "contains a control character"),
            (&long("name"), "limit of 128 characters"),
            (&long("health"), "limit of 1024 bytes"),
            (r#""health": "ok""#, r#""ok" is not a path"#),
            (r#""health": "/a b""#, "is not a path"),
            (
                r#""health": "/a", "protocol": "grpc""#,
                "gRPC's health service",
            ),
            (
                r#""health": "/a", "health": "/b""#,
                "duplicate field `health`",
            ),
            (r#""protocol": "https""#, "use http, http2 or grpc"),
        ] {
            let parsed =
                Fields::parse(format!(r#"{{"address": "a:1", {fields}}}"#).as_bytes()).unwrap();
            assert_eq!(
                (parsed.address.as_deref(), parsed.name, parsed.health),
                (Some("a:1"), None, None)
            );
            assert!(
                matches!(&parsed.ignored[..], [why] if why.contains(expected)),
                "{:?}",
                parsed.ignored
            );
        }
    }
}
