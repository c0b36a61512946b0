//! Objects as the API server of Kubernetes stores them: protocol buffers in an envelope, JSON for
//! custom resources, or encrypted.
//!
//! All kinds share their metadata, so its fields have names. The others are shown by their numbers,
//! which are those of `generated.proto` in `k8s.io/api`. The crate with all schemas, k8s-pb, takes
//! about a minute to compile, and would still lack the fields of later releases.

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_process::{plain::plain, time};
use serde_json::Value;

use crate::{
    json::{Tokens, unquoted},
    protobuf::{Field, Message},
};

const ENVELOPE: &[u8] = b"k8s\0";
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// Deeper messages are shown as bytes.
const DEPTH_MAX: usize = 16;
/// Every line repeats its path, so a longer one is cut.
const PATH_CHARS_MAX: usize = 160;
/// A line takes a hundred times the memory of the smallest field, so a value with more is shown as
/// bytes.
const LINES_MAX: usize = 50_000;
const TITLE_CHARS_MAX: usize = 300;

/// The fields of `ObjectMeta`, and of the messages in it, by their path.
const NAMES: [(&str, &[(u32, &str)]); 3] = [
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
/// Which manager owns which field. It repeats each change at length, and kubectl hides it too.
const MANAGED_FIELDS: &str = "metadata.managedFields";

/// One line that says what an object is, such as `Deployment shop/web (app=web)`; `None` if the
/// value is no object.
pub fn title(value: &[u8]) -> Option<String> {
    let title = match Object::parse(value)? {
        Object::Encrypted(how) => how,
        Object::Protobuf { types, body } => {
            let metadata = Message::parse(body.bytes(1)).unwrap_or_default();
            let labels = metadata.all(11).filter_map(Message::parse);
            let labels = labels.map(|label| format!("{}={}", label.text(1), label.text(2)));
            named(
                &types.text(2),
                &metadata.text(3),
                &metadata.text(1),
                labels.collect(),
            )
        }
        Object::Json(object) => {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let metadata = &object["metadata"];
            let labels = metadata["labels"].as_object().into_iter().flatten();
            let labels = labels.map(|(name, value)| format!("{name}={}", text(value)));
            named(
                &text(&object["kind"]),
                &text(&metadata["namespace"]),
                &text(&metadata["name"]),
                labels.collect(),
            )
        }
    };
    Some(plain(shortened(&title, TITLE_CHARS_MAX)))
}

/// A line for each field, with its path, so that a changed line says by itself what it is.
pub(crate) fn fields(value: &[u8]) -> Option<Vec<String>> {
    let mut lines = Lines::default();
    match Object::parse(value)? {
        Object::Encrypted(how) => {
            // The value ends with the authentication tag or the last cipher block, which changes
            // whenever the plaintext does.
            let end = STANDARD.encode(&value[value.len().saturating_sub(6)..]);
            lines.0.push(format!(
                "{how}: {} bytes that end with base64:{end}",
                value.len()
            ));
        }
        Object::Protobuf { types, body } => {
            lines.text("apiVersion", &types.text(1));
            lines.text("kind", &types.text(2));
            lines.message("", &body, 0);
        }
        Object::Json(_) => lines.json("", &mut Tokens(str::from_utf8(value).ok()?)),
    }
    Some(lines.0).filter(|lines| lines.len() <= LINES_MAX)
}

enum Object<'a> {
    Encrypted(String),
    Protobuf {
        types: Message<'a>,
        body: Message<'a>,
    },
    Json(Value),
}

impl Object<'_> {
    fn parse(value: &[u8]) -> Option<Object<'_>> {
        if let Some(rest) = value.strip_prefix(ENCRYPTED) {
            let mut words = rest
                .split(|byte| *byte == b':')
                .map(String::from_utf8_lossy);
            let provider = words.next()?;
            let version = words.next()?;
            let key = words.next()?;
            return Some(Object::Encrypted(format!(
                "encrypted by Kubernetes ({provider} {version}, key {key})"
            )));
        }
        if let Some(rest) = value.strip_prefix(ENVELOPE) {
            let envelope = Message::parse(rest)?;
            let types = Message::parse(envelope.all(1).next()?)?;
            return Some(Object::Protobuf {
                types,
                body: Message::parse(envelope.bytes(2))?,
            });
        }
        // The API server sorts the fields, and writes no spaces. What people have written stays
        // text.
        let is_sorted = [&br#"{"apiVersion":""#[..], br#"{"kind":""#]
            .iter()
            .any(|start| value.starts_with(start));
        let object: Value = serde_json::from_slice(Some(value).filter(|_| is_sorted)?).ok()?;
        (object["kind"].is_string() && object["metadata"].is_object())
            .then_some(Object::Json(object))
    }
}

fn named(kind: &str, namespace: &str, name: &str, labels: Vec<String>) -> String {
    let slash = if namespace.is_empty() { "" } else { "/" };
    if labels.is_empty() {
        format!("{kind} {namespace}{slash}{name}")
    } else {
        format!("{kind} {namespace}{slash}{name} ({})", labels.join(", "))
    }
}

fn shortened(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn joined(path: &str, name: &str) -> String {
    let dot = if path.is_empty() { "" } else { "." };
    shortened(&format!("{path}{dot}{name}"), PATH_CHARS_MAX)
}

fn as_text(bytes: &[u8]) -> Option<&str> {
    let is_binary = |c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t');
    str::from_utf8(bytes)
        .ok()
        .filter(|text| !text.contains(is_binary))
}

#[derive(Default)]
struct Lines(Vec<String>);

impl Lines {
    fn text(&mut self, path: &str, text: &str) {
        let text = if text.is_empty() { "\"\"" } else { text };
        let room = (LINES_MAX + 1).saturating_sub(self.0.len());
        self.0.extend(
            text.split('\n')
                .take(room)
                .map(|line| format!("{path}: {line}")),
        );
    }

    /// Adds the next value. `Object::parse` has checked its syntax, and limited its depth.
    fn json(&mut self, path: &str, tokens: &mut Tokens<'_>) {
        let earlier_lines = self.0.len();
        match tokens.next().unwrap_or_default() {
            "{" if tokens.take_end() => self.text(path, "{}"),
            "[" if tokens.take_end() => self.text(path, "[]"),
            "{" => {
                while !tokens.take_end() {
                    let name = unquoted(tokens.next().unwrap_or_default());
                    self.json(&joined(path, name), tokens);
                }
            }
            "[" => {
                while !tokens.take_end() {
                    self.json(path, tokens);
                }
            }
            literal => self.text(path, unquoted(literal)),
        }

        if path == MANAGED_FIELDS {
            self.0.truncate(earlier_lines);
        }
    }

    fn message(&mut self, path: &str, message: &Message<'_>, depth: usize) {
        let names = NAMES
            .iter()
            .find(|(known, _)| *known == path)
            .map_or(&[][..], |(_, names)| names);
        for (number, field) in &message.0 {
            let name = names.iter().find(|(known, _)| known == number);
            let path = joined(
                path,
                &name.map_or_else(|| number.to_string(), |(_, name)| (*name).to_owned()),
            );
            match *field {
                Field::Number(number) => self.text(&path, &number.to_string()),
                // Kubernetes also writes the fields that are not set.
                Field::Bytes([]) => {}
                Field::Bytes(_) if path == MANAGED_FIELDS => {}
                Field::Bytes(bytes) => self.bytes(&path, bytes, depth),
            }
        }
    }

    fn bytes(&mut self, path: &str, bytes: &[u8], depth: usize) {
        // Some texts are also valid messages, but few of them begin with a control character, as
        // fields 1 to 3 do.
        let is_text = as_text(bytes).is_some() && bytes.first().is_none_or(|first| *first >= b' ');
        let message = (!is_text && depth < DEPTH_MAX)
            .then(|| Message::parse(bytes))
            .flatten();
        let Some(message) = message else {
            return self.data(path, bytes);
        };
        match message.0[..] {
            [(1, Field::Number(seconds)), ..] if path.ends_with("Timestamp") => {
                self.text(
                    path,
                    &time::utc(seconds.unsigned_abs().saturating_mul(1000)),
                );
            }
            // An entry of a map, or a name with what belongs to it.
            [(1, Field::Bytes(name)), (2, Field::Bytes(value))]
                if !name.is_empty() && name.iter().all(u8::is_ascii_graphic) =>
            {
                let path = shortened(&format!("{path}[{}]", name.escape_ascii()), PATH_CHARS_MAX);
                self.bytes(&path, value, depth + 1);
            }
            _ => self.message(path, &message, depth + 1),
        }
    }

    fn data(&mut self, path: &str, bytes: &[u8]) {
        match as_text(bytes) {
            Some(text) => self.text(path, text),
            None => self.text(path, &format!("base64:{}", STANDARD.encode(bytes))),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;
    use crate::diff::diff;

    /// A pod as a real API server has stored it, before and after it became ready.
    const UNREADY: &[u8] =
        include_bytes!("../../../kv-client/cli/src/bench/kube/samples/web-unready.bin");
    const READY: &[u8] =
        include_bytes!("../../../kv-client/cli/src/bench/kube/samples/web-ready.bin");

    #[test]
    fn a_pod_shows_its_metadata_and_what_has_changed() {
        let title = title(READY).unwrap();
        assert_eq!(
            title,
            "Pod shop/web-75f7c87b89-bzxr7 (app=web, pod-template-hash=75f7c87b89)"
        );
        let lines = fields(READY).unwrap();
        for line in [
            "kind: Pod",
            "metadata.labels[app]: web",
            "metadata.ownerReferences.kind: ReplicaSet",
        ] {
            assert!(
                lines.iter().any(|shown| shown == line),
                "{line}: {lines:#?}"
            );
        }
        assert!(
            lines
                .iter()
                .any(|line| line.starts_with("metadata.creationTimestamp: 20"))
        );
        let diff = diff(Some(UNREADY), Some(READY));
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

    fn resource(fields: &str) -> Vec<u8> {
        format!(r#"{{"kind":"A","metadata":{{"managedFields":[{{"a":1}}]}},{fields}}}"#)
            .into_bytes()
    }

    #[test]
    fn a_custom_resource_keeps_its_literals_and_their_order() {
        let value = resource(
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
        assert_eq!(fields(&value).unwrap(), expected);
    }

    #[test]
    fn resources_with_the_same_fields_are_compared_as_text() {
        let diff = diff(Some(&resource(r#""a":1"#)), Some(&resource(r#""a":[1]"#)));
        assert!(diff.ends_with("\"a\":[1]}\n"), "{diff}");
    }

    #[test]
    fn a_field_keeps_its_line_ends() {
        let mut lines = Lines::default();
        lines.data("password", b"secret\r\n");
        assert_eq!(lines.0, ["password: secret\r", "password: "]);
    }

    #[test]
    fn an_encrypted_value_is_named() {
        let [one, other] = [
            b"k8s:enc:aescbc:v1:key1:\x01\xff:\x02",
            b"k8s:enc:aescbc:v1:key1:\x01\xff:\x03",
        ];
        assert_eq!(
            title(one).unwrap(),
            "encrypted by Kubernetes (aescbc v1, key key1)"
        );
        assert_eq!(
            diff(Some(one), Some(other))
                .matches("encrypted by Kubernetes")
                .count(),
            2
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_damaged_object_still_differs(at in 0..READY.len(), bits in 1..=255_u8) {
            let mut damaged = READY.to_vec();
            damaged[at] ^= bits;
            prop_assert_ne!(diff(Some(READY), Some(&damaged)), "(the same value)\n");
        }
    }
}
