//! Objects as the API server of Kubernetes stores them: protocol buffers in an envelope, JSON for
//! custom resources, or encrypted.
//!
//! All kinds share their metadata, so its fields have names. The others are shown by their numbers,
//! which are those of `generated.proto` in `k8s.io/api`. The crate with all schemas, k8s-pb, takes
//! about a minute to compile, and would still lack the fields of later releases.

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_process::{plain::escape_controls, time};
use serde_json::Value;

use crate::{
    json::{JsonTokens, unquote},
    protobuf::{FieldValue, RawMessage},
};

const PROTOBUF_PREFIX: &[u8] = b"k8s\0";
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
/// Deeper messages are shown as bytes.
const DEPTH_MAX: usize = 16;
/// Every line repeats its path, so a longer one is cut.
const PATH_CHARS_MAX: usize = 160;
/// A value with more lines is shown as bytes, because a line takes a hundred times the memory of
/// the smallest field.
const LINES_MAX: usize = 50_000;
const TITLE_CHARS_MAX: usize = 300;

// Field numbers in the envelope (`runtime.Unknown`), `TypeMeta`, any object, and `ObjectMeta`.
const ENVELOPE_TYPE_META: u32 = 1;
const ENVELOPE_BODY: u32 = 2;
const TYPE_META_API_VERSION: u32 = 1;
const TYPE_META_KIND: u32 = 2;
const OBJECT_METADATA: u32 = 1;
const METADATA_NAME: u32 = 1;
const METADATA_NAMESPACE: u32 = 3;
const METADATA_LABELS: u32 = 11;
// Protocol buffers encode a map as repeated messages with these two fields.
const MAP_KEY: u32 = 1;
const MAP_VALUE: u32 = 2;
/// The first field of a `Time` message.
const TIME_SECONDS: u32 = 1;

/// For the path of each message whose schema is known, the numbers and names of its fields.
const FIELD_NAMES: [(&str, &[(u32, &str)]); 3] = [
    (
        "metadata",
        &[
            (1, "name"),
            (2, "generateName"),
            (3, "namespace"),
            (4, "selfLink"),
            (5, "uid"),
            (6, "resourceVersion"),
            (7, "generation"),
            (8, "creationTimestamp"),
            (9, "deletionTimestamp"),
            (10, "deletionGracePeriodSeconds"),
            (11, "labels"),
            (12, "annotations"),
            (13, "ownerReferences"),
            (14, "finalizers"),
            (17, "managedFields"),
        ],
    ),
    (
        "metadata.ownerReferences",
        &[
            (1, "kind"),
            (3, "name"),
            (4, "uid"),
            (5, "apiVersion"),
            (6, "controller"),
            (7, "blockOwnerDeletion"),
        ],
    ),
    ("", &[(1, "metadata")]),
];
/// The field that records which controller owns which other field. It is hidden, as in kubectl,
/// because it is long and changes with most updates.
const MANAGED_FIELDS: &str = "metadata.managedFields";

/// A summary of an object in one line, such as `Deployment shop/web (app=web)`; `None` if the value
/// is not a Kubernetes object.
pub fn title(value: &[u8]) -> Option<String> {
    let title = match StoredObject::parse(value)? {
        StoredObject::Encrypted(description) => description,
        StoredObject::Protobuf { type_meta, body } => {
            let metadata = RawMessage::parse(body.bytes_field(OBJECT_METADATA)).unwrap_or_default();
            let labels = metadata
                .repeated_field(METADATA_LABELS)
                .filter_map(RawMessage::parse);
            let labels = labels.map(|label| {
                format!(
                    "{}={}",
                    label.text_field(MAP_KEY),
                    label.text_field(MAP_VALUE)
                )
            });
            let kind = type_meta.text_field(TYPE_META_KIND);
            let namespace = metadata.text_field(METADATA_NAMESPACE);
            let name = metadata.text_field(METADATA_NAME);
            format_title(&kind, &namespace, &name, labels.collect())
        }
        StoredObject::Json(object) => {
            let string_value = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let metadata = &object["metadata"];
            let labels = metadata["labels"].as_object().into_iter().flatten();
            let labels = labels.map(|(name, value)| format!("{name}={}", string_value(value)));
            format_title(
                &string_value(&object["kind"]),
                &string_value(&metadata["namespace"]),
                &string_value(&metadata["name"]),
                labels.collect(),
            )
        }
    };

    Some(escape_controls(truncate_chars(&title, TITLE_CHARS_MAX)))
}

/// Renders each field as a line with its full path, so that a changed line needs no context.
/// `None` if the value is not an object, or has more than `LINES_MAX` lines.
pub(crate) fn render_fields(value: &[u8]) -> Option<Vec<String>> {
    let mut lines = FieldLines::default();
    match StoredObject::parse(value)? {
        StoredObject::Encrypted(description) => {
            // The value ends with the authentication tag or the last cipher block, which changes
            // whenever the plaintext does.
            let end = STANDARD.encode(&value[value.len().saturating_sub(6)..]);
            lines.0.push(format!(
                "{description}: {} bytes that end with base64:{end}",
                value.len()
            ));
        }
        StoredObject::Protobuf { type_meta, body } => {
            lines.push_text("apiVersion", &type_meta.text_field(TYPE_META_API_VERSION));
            lines.push_text("kind", &type_meta.text_field(TYPE_META_KIND));
            let depth = 0;
            lines.push_message("", &body, depth);
        }
        StoredObject::Json(_) => lines.push_json("", &mut JsonTokens(str::from_utf8(value).ok()?)),
    }

    Some(lines.0).filter(|lines| lines.len() <= LINES_MAX)
}

enum StoredObject<'a> {
    /// Holds a description of the encryption provider and key.
    Encrypted(String),
    Protobuf {
        /// The object's `apiVersion` and `kind`.
        type_meta: RawMessage<'a>,
        /// The object itself.
        body: RawMessage<'a>,
    },
    Json(Value),
}

impl StoredObject<'_> {
    fn parse(value: &[u8]) -> Option<StoredObject<'_>> {
        if let Some(rest) = value.strip_prefix(ENCRYPTED_PREFIX) {
            let mut words = rest
                .split(|byte| *byte == b':')
                .map(String::from_utf8_lossy);
            let provider = words.next()?;
            let version = words.next()?;
            let key = words.next()?;
            return Some(StoredObject::Encrypted(format!(
                "encrypted by Kubernetes ({provider} {version}, key {key})"
            )));
        }

        if let Some(rest) = value.strip_prefix(PROTOBUF_PREFIX) {
            let envelope = RawMessage::parse(rest)?;
            let type_meta = RawMessage::parse(envelope.repeated_field(ENVELOPE_TYPE_META).next()?)?;
            return Some(StoredObject::Protobuf {
                type_meta,
                body: RawMessage::parse(envelope.bytes_field(ENVELOPE_BODY))?,
            });
        }

        // The API server sorts the fields and writes no spaces. Requiring that form keeps JSON that
        // people have written from being rendered as an object.
        let has_object_prefix = [&br#"{"apiVersion":""#[..], br#"{"kind":""#]
            .iter()
            .any(|start| value.starts_with(start));
        if !has_object_prefix {
            return None;
        }
        let object: Value = serde_json::from_slice(value).ok()?;
        (object["kind"].is_string() && object["metadata"].is_object())
            .then_some(StoredObject::Json(object))
    }
}

fn format_title(kind: &str, namespace: &str, name: &str, labels: Vec<String>) -> String {
    let slash = if namespace.is_empty() { "" } else { "/" };
    if labels.is_empty() {
        format!("{kind} {namespace}{slash}{name}")
    } else {
        format!("{kind} {namespace}{slash}{name} ({})", labels.join(", "))
    }
}

fn truncate_chars(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn join_path(path: &str, name: &str) -> String {
    let dot = if path.is_empty() { "" } else { "." };
    truncate_chars(&format!("{path}{dot}{name}"), PATH_CHARS_MAX)
}

fn as_text(bytes: &[u8]) -> Option<&str> {
    let text = str::from_utf8(bytes).ok()?;
    if text.contains(|c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t')) {
        return None;
    }
    Some(text)
}

/// Collects the fields of an object as lines of the form `path: value`.
#[derive(Default)]
struct FieldLines(Vec<String>);

impl FieldLines {
    fn push_text(&mut self, path: &str, text: &str) {
        let text = if text.is_empty() { "\"\"" } else { text };
        // One line beyond the limit lets `render_fields` see that the limit was exceeded.
        let remaining_lines = (LINES_MAX + 1).saturating_sub(self.0.len());
        self.0.extend(
            text.split('\n')
                .take(remaining_lines)
                .map(|line| format!("{path}: {line}")),
        );
    }

    /// Adds the next value. `StoredObject::parse` has checked its syntax, and limited its depth.
    fn push_json(&mut self, path: &str, tokens: &mut JsonTokens<'_>) {
        let earlier_lines = self.0.len();
        match tokens.next().unwrap_or_default() {
            "{" if tokens.consume_closing_bracket() => self.push_text(path, "{}"),
            "[" if tokens.consume_closing_bracket() => self.push_text(path, "[]"),
            "{" => {
                while !tokens.consume_closing_bracket() {
                    let name = unquote(tokens.next().unwrap_or_default());
                    self.push_json(&join_path(path, name), tokens);
                }
            }
            "[" => {
                while !tokens.consume_closing_bracket() {
                    self.push_json(path, tokens);
                }
            }
            literal => self.push_text(path, unquote(literal)),
        }

        // The hidden field had to be read to consume its tokens. Now its lines are dropped.
        if path == MANAGED_FIELDS {
            self.0.truncate(earlier_lines);
        }
    }

    fn push_message(&mut self, path: &str, message: &RawMessage<'_>, depth: usize) {
        let names = FIELD_NAMES
            .iter()
            .find(|(message_path, _)| *message_path == path)
            .map_or(&[][..], |(_, names)| names);

        for (number, field) in &message.fields {
            let name = match names
                .iter()
                .find(|(named_number, _)| named_number == number)
            {
                Some((_, name)) => (*name).to_owned(),
                None => number.to_string(),
            };
            let path = join_path(path, &name);

            match *field {
                FieldValue::Number(number) => self.push_text(&path, &number.to_string()),
                // Kubernetes also writes the fields that are not set.
                FieldValue::Bytes([]) => {}
                FieldValue::Bytes(_) if path == MANAGED_FIELDS => {}
                FieldValue::Bytes(bytes) => self.push_bytes_field(&path, bytes, depth),
            }
        }
    }

    /// Adds a field that holds text, a nested message or bytes. Without a schema, this is a guess.
    fn push_bytes_field(&mut self, path: &str, bytes: &[u8], depth: usize) {
        // Some texts are also valid messages. A message that begins with field 1, 2 or 3 has a
        // control character as its first byte, and few texts do.
        let is_text = as_text(bytes).is_some() && bytes.first().is_none_or(|first| *first >= b' ');
        if is_text || depth >= DEPTH_MAX {
            return self.push_text_or_base64(path, bytes);
        }
        let Some(message) = RawMessage::parse(bytes) else {
            return self.push_text_or_base64(path, bytes);
        };

        match message.fields[..] {
            [(TIME_SECONDS, FieldValue::Number(seconds)), ..] if path.ends_with("Timestamp") => {
                let unix_ms = seconds.unsigned_abs().saturating_mul(1000);
                self.push_text(path, &time::utc(unix_ms));
            }
            // A map entry, or another message that consists of a name and a value. The name is
            // shown as a part of the path.
            [
                (MAP_KEY, FieldValue::Bytes(name)),
                (MAP_VALUE, FieldValue::Bytes(value)),
            ] if !name.is_empty() && name.iter().all(u8::is_ascii_graphic) => {
                let path =
                    truncate_chars(&format!("{path}[{}]", name.escape_ascii()), PATH_CHARS_MAX);
                self.push_bytes_field(&path, value, depth + 1);
            }
            _ => self.push_message(path, &message, depth + 1),
        }
    }

    fn push_text_or_base64(&mut self, path: &str, bytes: &[u8]) {
        match as_text(bytes) {
            Some(text) => self.push_text(path, text),
            None => self.push_text(path, &format!("base64:{}", STANDARD.encode(bytes))),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;
    use crate::diff::diff;

    /// A pod as a real API server has stored it, before and after it became ready.
    const UNREADY_POD: &[u8] =
        include_bytes!("../../../kv-client/cli/src/bench/kube/samples/web-unready.bin");
    const READY_POD: &[u8] =
        include_bytes!("../../../kv-client/cli/src/bench/kube/samples/web-ready.bin");

    #[test]
    fn a_pod_shows_its_metadata_and_what_has_changed() {
        let title = title(READY_POD).unwrap();
        assert_eq!(
            title,
            "Pod shop/web-75f7c87b89-bzxr7 (app=web, pod-template-hash=75f7c87b89)"
        );

        let lines = render_fields(READY_POD).unwrap();
        for line in [
            "kind: Pod",
            "metadata.labels[app]: web",
            "metadata.ownerReferences.kind: ReplicaSet",
        ] {
            assert!(
                lines.iter().any(|actual| actual == line),
                "{line}: {lines:#?}"
            );
        }
        assert!(
            lines
                .iter()
                .any(|line| line.starts_with("metadata.creationTimestamp: 20"))
        );

        let diff = diff(Some(UNREADY_POD), Some(READY_POD));
        // The path 3.2.2 is `status.conditions.status`, in field numbers.
        assert!(
            diff.contains("- 3.2.2: False\n") && diff.contains("+ 3.2.2: True\n"),
            "{diff}"
        );
        assert!(
            !diff.contains("base64") && !diff.contains("metadata.name"),
            "{diff}"
        );
    }

    #[test]
    fn a_custom_resource_is_an_object_and_other_json_is_not() {
        let widget = |size| {
            format!(
                r#"{{"apiVersion":"a.example/v1","kind":"Widget","metadata":{{"name":"w"}},"spec":{{"size":{size}}}}}"#
            )
        };

        assert_eq!(title(widget(1).as_bytes()).unwrap(), "Widget w");
        assert!(
            diff(Some(widget(1).as_bytes()), Some(widget(2).as_bytes()))
                .ends_with("- spec.size: 1\n+ spec.size: 2\n")
        );
        assert_eq!(title(br#"{"kind":"blue"}"#), None);
    }

    fn custom_resource(fields: &str) -> Vec<u8> {
        format!(r#"{{"kind":"A","metadata":{{"managedFields":[{{"a":1}}]}},{fields}}}"#)
            .into_bytes()
    }

    #[test]
    fn a_custom_resource_keeps_its_literals_and_their_order() {
        let value = custom_resource(
            r#""z":123456789012345678901,"a":[1.10, 1e3,{},[ ]],"a":"1","s":"\u00e9\"]\\""#,
        );
        let expected = [
            "kind: A",
            "z: 123456789012345678901",
            "a: 1.10",
            "a: 1e3",
            "a: {}",
            "a: []",
            r#"a: "1""#,
            r#"s: "\u00e9\"]\\""#,
        ];
        assert_eq!(render_fields(&value).unwrap(), expected);
    }

    #[test]
    fn resources_with_the_same_fields_are_compared_as_text() {
        let diff = diff(
            Some(&custom_resource(r#""a":1"#)),
            Some(&custom_resource(r#""a":[1]"#)),
        );
        assert!(diff.ends_with("\"a\":[1]}\n"), "{diff}");
    }

    #[test]
    fn a_field_keeps_its_line_ends() {
        let mut lines = FieldLines::default();
        lines.push_text_or_base64("password", b"secret\r\n");
        assert_eq!(lines.0, ["password: secret\r", "password: "]);
    }

    #[test]
    fn encrypted_value_shows_its_provider_and_key() {
        let first = b"k8s:enc:aescbc:v1:key1:\x01\xff:\x02";
        let second = b"k8s:enc:aescbc:v1:key1:\x01\xff:\x03";

        assert_eq!(
            title(first).unwrap(),
            "encrypted by Kubernetes (aescbc v1, key key1)"
        );
        assert_eq!(
            diff(Some(first), Some(second))
                .matches("encrypted by Kubernetes")
                .count(),
            2
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn corrupt_object_differs_from_the_original(offset in 0..READY_POD.len(), bits in 1..=255_u8) {
            let mut corrupt = READY_POD.to_vec();
            corrupt[offset] ^= bits;
            prop_assert_ne!(diff(Some(READY_POD), Some(&corrupt)), "(the same value)\n");
        }
    }
}
