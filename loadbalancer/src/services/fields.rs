//! The fields of an announcement, which people also write by hand.
//!
//! An unknown field is no error, because programs add their own. But it may be a misspelled one, so
//! it causes a warning. So does any invalid field but `address`, `path` and `timeout`: programs can
//! have fields of their own with the same names, and must stay reachable.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use http::uri::PathAndQuery;
use kv_process::plain::is_control;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::request::route_path::Path;
use crate::upstream::protocol::Protocol;

/// The largest announcement: more than a store accepts by default.
const BYTES_MAX: usize = 2 << 20;
/// Maximum number of unknown fields that are reported for one announcement.
const UNKNOWN_FIELDS_MAX: usize = 16;
/// Number of characters of an unknown field or protocol that are reported.
const REPORTED_CHARS_MAX: usize = 64;
const NAME_CHARS_MAX: usize = 128;
const HEALTH_BYTES_MAX: usize = 1024;
/// The fields, each with the wrong names for which it is suggested.
const KNOWN_FIELDS: [(&str, &[&str]); 10] = [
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
    ("check_timeout", &["health_timeout"]),
    ("idle_timeout", &["read_timeout"]),
    ("claimed_at", &[]),
];

/// What an announcement says.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct AnnouncementFields {
    pub address: Option<String>,
    pub paths: Vec<String>,
    pub timeout: Option<String>,
    pub name: Option<String>,
    pub health: Option<HealthPath>,
    pub protocol: Protocol,
    pub check_timeout: Option<Duration>,
    pub idle_timeout: Option<Duration>,
    pub claimed_at: BTreeMap<Path, i64>,
    /// A message for each field that has no effect.
    pub warnings: Vec<String>,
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
    Malformed(String),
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
        match text.parse() {
            Ok(path) if is_path => Ok(HealthPath(path)),
            _ => Err(InvalidHealthPath::Malformed(text.to_owned())),
        }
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
        .ok_or_else(|| InvalidProtocol(text.chars().take(REPORTED_CHARS_MAX).collect()))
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

/// A text that is not a positive time with a unit.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a valid timeout: use a time such as 500ms or 2s")]
pub(crate) struct InvalidTimeout(String);

pub(super) fn parse_timeout(text: &str) -> Result<Duration, InvalidTimeout> {
    let timeout = kv_process::duration::parse(text).filter(|timeout| !timeout.is_zero());
    timeout.ok_or_else(|| InvalidTimeout(text.chars().take(REPORTED_CHARS_MAX).collect()))
}

fn parse_claim_revisions(value: &Value) -> Option<BTreeMap<Path, i64>> {
    let revisions = value.as_object()?.iter().map(|(path, revision)| {
        let revision = revision.as_i64().filter(|revision| *revision > 0)?;
        Some((path.trim().parse().ok()?, revision))
    });
    revisions.collect()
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

/// The fields in which an error makes the announcement invalid. They accept any JSON value and are
/// checked later, because serde's type errors would not name the field.
#[derive(serde::Deserialize)]
#[serde(expecting = "an object")]
struct UntypedFields {
    address: Option<Value>,
    path: Option<Value>,
    timeout: Option<Value>,
}

/// The fields in which an error causes only a warning.
#[derive(Default, serde::Deserialize)]
struct OptionalFields {
    name: Option<Value>,
    host: Option<Value>,
    health: Option<Value>,
    protocol: Option<Value>,
    check_timeout: Option<Value>,
    idle_timeout: Option<Value>,
    claimed_at: Option<Value>,
}

impl AnnouncementFields {
    /// Reads the value of a key.
    pub(super) fn parse(value: &[u8]) -> Result<AnnouncementFields, FieldsError> {
        if value.len() > BYTES_MAX {
            return Err(FieldsError::TooLarge);
        }

        // Decode the text only if it begins with a byte order mark (UTF-8 or UTF-16). Otherwise
        // invalid UTF-8 in a field that has no effect would make the whole announcement invalid.
        let json: Cow<'_, [u8]> = match value {
            [0xef | 0xfe | 0xff, ..] => kv_input::decode(value)?.into_bytes().into(),
            _ => value.into(),
        };
        let UntypedFields {
            address,
            path,
            timeout,
        } = serde_json::from_slice(&json)?;
        // `path` is a list, a single value, or absent.
        let paths = match path {
            Some(Value::Array(paths)) => paths,
            path => Vec::from_iter(path),
        };

        let address = address.map(|value| {
            parse_string(
                value,
                "address",
                r#"a string such as "http://10.0.0.7:3000""#,
            )
        });
        let paths = paths.into_iter().map(|value| {
            parse_string(
                value,
                "path",
                r#"a string such as "/admin", or a list of them"#,
            )
        });
        let timeout = timeout
            .map(|value| parse_string(value, "timeout", r#"a string with a unit, such as "5s""#));

        let mut fields = AnnouncementFields {
            address: address.transpose()?,
            paths: paths.collect::<Result<_, _>>()?,
            timeout: timeout.transpose()?,
            ..AnnouncementFields::default()
        };
        fields.read_optional_fields(&String::from_utf8_lossy(&json));
        Ok(fields)
    }

    fn read_optional_fields(&mut self, json: &str) {
        self.warnings.extend(unknown_field_warnings(json));
        let optional: OptionalFields = serde_json::from_str(json).unwrap_or_else(|error| {
            let warning =
                format!("only the fields address, path and timeout have an effect: {error}");
            self.warnings.push(warning);
            OptionalFields::default()
        });

        // `host` is only the fallback for `name`. It causes no warning if it is not a string.
        let host = optional.host.filter(Value::is_string);
        self.name = self
            .parse_field_or_warn("name", optional.name, parse_name)
            .or_else(|| self.parse_field_or_warn("host", host, parse_name));
        self.protocol = self
            .parse_field_or_warn("protocol", optional.protocol, parse_protocol)
            .unwrap_or_default();
        self.health = self.parse_field_or_warn("health", optional.health, str::parse);
        self.check_timeout =
            self.parse_field_or_warn("check_timeout", optional.check_timeout, parse_timeout);
        self.idle_timeout =
            self.parse_field_or_warn("idle_timeout", optional.idle_timeout, parse_timeout);

        match optional.claimed_at.as_ref().map(parse_claim_revisions) {
            Some(Some(revisions)) => self.claimed_at = revisions,
            Some(None) => {
                let reason = r#"it must give a revision for each path, such as {"/admin": 12}"#;
                self.warnings
                    .push(ignored_field_warning("claimed_at", reason));
            }
            None => {}
        }

        if self.protocol == Protocol::Grpc && self.health.take().is_some() {
            let reason =
                "the protocol grpc is checked with gRPC's health service; for a path, use http2";
            self.warnings.push(ignored_field_warning("health", reason));
        }
    }

    /// Reads an optional field. An empty text, as templates produce for an unset variable, counts
    /// as absent.
    fn parse_field_or_warn<T, E: fmt::Display>(
        &mut self,
        field: &str,
        value: Option<Value>,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let parsed = match value?.as_str().map(str::trim) {
            Some("") => return None,
            Some(text) => parse(text).map_err(|error| ignored_field_warning(field, error)),
            None => Err(ignored_field_warning(field, "it must be a string")),
        };

        match parsed {
            Ok(value) => Some(value),
            Err(warning) => {
                self.warnings.push(warning);
                None
            }
        }
    }
}

fn ignored_field_warning(field: &str, reason: impl fmt::Display) -> String {
    format!("the field {field:?} of an announcement has no effect: {reason}")
}

fn parse_string(
    value: Value,
    field: &'static str,
    expected: &'static str,
) -> Result<String, FieldsError> {
    match value {
        Value::String(text) => Ok(text.trim().to_owned()),
        _ => Err(FieldsError::Type(field, expected)),
    }
}

fn unknown_field_warnings(json: &str) -> Vec<String> {
    let fields: BTreeMap<String, IgnoredAny> = serde_json::from_str(json).unwrap_or_default();
    let unknown = fields.keys().filter(|name| {
        KNOWN_FIELDS
            .iter()
            .all(|(known_field, _)| known_field != name)
    });

    let mut warnings = Vec::new();
    for name in unknown.take(UNKNOWN_FIELDS_MAX) {
        let name: String = name.chars().take(REPORTED_CHARS_MAX).collect();
        warnings.push(match suggest_field(&name) {
            Some(known_field) => {
                ignored_field_warning(&name, format_args!("did you mean {known_field:?}?"))
            }
            None => ignored_field_warning(
                &name,
                "the balancer reads address, path, timeout, name, health, protocol, check_timeout, idle_timeout and claimed_at",
            ),
        });
    }
    warnings
}

/// The field that was probably meant: `unknown` is one of its aliases, contains it as a word, or
/// has at most one typo for every three of its characters.
fn suggest_field(unknown: &str) -> Option<&'static str> {
    let name = unknown.trim().to_lowercase();

    // Search from the end, so that `health_path` suggests `health` rather than `path`.
    let (field, _) = KNOWN_FIELDS.into_iter().rfind(|(known_field, aliases)| {
        let typos_max = known_field.len() / 3;
        aliases.contains(&&*name)
            || name.split(['_', '-']).any(|part| part == *known_field)
            || strsim::damerau_levenshtein(&name, known_field) <= typos_max
    })?;
    Some(field)
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID_JSON: &str =
        r#"{"address": "http://a:1", "path": "/a", "timeout": "5s", "host": "a"}"#;

    #[test]
    fn byte_order_marks_encodings_and_whitespace_are_tolerated() {
        let expected = AnnouncementFields {
            address: Some("http://a:1".to_owned()),
            paths: vec!["/a".to_owned()],
            timeout: Some("5s".to_owned()),
            name: Some("a".to_owned()),
            ..AnnouncementFields::default()
        };
        let with_bom = format!("\u{feff}{VALID_JSON}\r\n");
        let utf16: Vec<u8> = with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let latin1 = b"{\"address\": \" http://a:1\\r\", \"path\": [\"/a\"], \"timeout\": \"5s\", \"name\": \" a\", \"health\": \"\", \"host\": \"k\xf6ln\"}";

        for value in [VALID_JSON.as_bytes(), with_bom.as_bytes(), &utf16, latin1] {
            assert_eq!(AnnouncementFields::parse(value).unwrap(), expected);
        }
    }

    #[test]
    fn errors_name_the_cause() {
        let large = format!("{VALID_JSON}{}", " ".repeat(BYTES_MAX));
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
            let error = AnnouncementFields::parse(value.as_bytes())
                .unwrap_err()
                .to_string();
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
            ("check-timeout", Some("check_timeout")),
            ("idleTimeout", Some("idle_timeout")),
            ("version", None),
            ("zone", None),
        ] {
            let fields =
                AnnouncementFields::parse(format!(r#"{{"{field}": 1}}"#).as_bytes()).unwrap();
            assert!(fields.warnings[0].contains(field), "{fields:?}");
            assert_eq!(suggest_field(field), expected, "{field}");
        }
    }

    #[test]
    fn name_health_and_protocol_are_read() {
        let json =
            r#"{"name": "Köln 1", "host": "a", "health": "/up?full=1", "protocol": " HTTP2"}"#;
        let expected = AnnouncementFields {
            name: Some("Köln 1".to_owned()),
            health: Some("/up?full=1".parse().unwrap()),
            protocol: Protocol::Http2,
            ..AnnouncementFields::default()
        };

        assert_eq!(
            AnnouncementFields::parse(json.as_bytes()).unwrap(),
            expected
        );
    }

    #[test]
    fn invalid_optional_field_causes_only_a_warning() {
        let oversized_field = |field| format!(r#""{field}": "/{}""#, "a".repeat(HEALTH_BYTES_MAX));
        for (fields, expected) in [
            (
                r#""name": 1"#,
                r#""name" of an announcement has no effect: it must be a string"#,
            ),
            (r#""name": "a\u001b[2J""#, "contains a control character"),
            (&oversized_field("name"), "limit of 128 characters"),
            (&oversized_field("health"), "limit of 1024 bytes"),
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
            (r#""check_timeout": "30""#, "use a time such as"),
            (r#""idle_timeout": "0""#, "use a time such as"),
            (r#""claimed_at": "noon""#, "a revision for each path"),
        ] {
            let parsed =
                AnnouncementFields::parse(format!(r#"{{"address": "a:1", {fields}}}"#).as_bytes())
                    .unwrap();

            assert_eq!(
                (parsed.address.as_deref(), parsed.name, parsed.health),
                (Some("a:1"), None, None)
            );
            assert!(
                matches!(&parsed.warnings[..], [reason] if reason.contains(expected)),
                "{:?}",
                parsed.warnings
            );
        }
    }
}
