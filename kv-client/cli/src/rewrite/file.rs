//! The files of `export` and `import`.

use std::{collections::HashSet, fmt, marker::PhantomData};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use kv_proto::rewrite::{Data, Dump, Entry};
use serde::{
    Deserialize, Deserializer,
    de::{self, IgnoredAny, SeqAccess, Visitor},
};
use serde_json::{Value, json};

use crate::text;

/// A dump with a line for each key, so that differences between two are easy to read.
pub(super) fn write(dump: &Dump) -> String {
    let line = |entry: &Entry| {
        format!(
            "\n    {{\"key\": {}, \"value\": {}}}",
            json!(entry.key),
            json!(entry.value)
        )
    };
    let lines: Vec<String> = dump.keys.iter().map(line).collect();
    let (prefix, revision) = (json!(dump.prefix), json!(dump.revision));
    format!(
        "{{\n  \"prefix\": {prefix},\n  \"revision\": {revision},\n  \"keys\": [{}\n  ]\n}}\n",
        lines.join(",")
    )
}

/// The contents of a file.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Contents {
    pub(super) dump: Dump,
    /// Number of keys that are left out, because they had a lease.
    pub(super) leased: usize,
    /// Whether the file has only the first keys of a range.
    pub(super) is_partial: bool,
}

/// Reads the JSON of `export`, `etcdctl get -w json` or `consul kv export`.
pub(super) fn read(text: &str) -> Result<Contents, String> {
    let why = |error: serde_json::Error| explain(&error, text);
    match text.trim_start().chars().next() {
        None => return Err("it is empty".to_owned()),
        Some('[') => return Ok(serde_json::from_str::<Rows<ConsulRow>>(text).map_err(why)?.0),
        Some(_) => {}
    }
    let file: File = serde_json::from_str(text).map_err(why)?;
    let mut contents = match (file.keys, file.kvs) {
        (Some(_), Some(_)) => return Err("it has both `keys` and `kvs`".to_owned()),
        (Some(own), None) => own.0,
        (None, Some(Rows(of_etcd, _))) => {
            let keys = &of_etcd.dump.keys;
            if !keys.is_empty() && keys.iter().all(|entry| entry.value.0.is_empty()) {
                return Err(
                    "it has no values, as after --keys-only; if they really are empty, use `export`"
                        .to_owned(),
                );
            }
            of_etcd
        }
        // etcdctl leaves out an empty list.
        (None, None) if file.header.is_some() && file.count.unwrap_or(0) == 0 => Contents::default(),
        (None, None) => return Err("it has no `keys`".to_owned()),
    };
    (contents.dump.prefix, contents.dump.revision) = (file.prefix, file.revision);
    contents.is_partial = file.more;
    Ok(contents)
}

/// Adds the cause to the parser's message, where the line shows it.
fn explain(error: &serde_json::Error, text: &str) -> String {
    let line = text
        .lines()
        .nth(error.line().saturating_sub(1))
        .unwrap_or_default();
    let rest = line.get(error.column().saturating_sub(1)..).unwrap_or_default();
    let cause = if error.is_syntax() && ["#", "//", "/*"].iter().any(|mark| rest.starts_with(mark)) {
        ": JSON has no comments"
    } else if error.is_syntax() && rest.starts_with(['\'', '“', '”', '‘', '’']) {
        ": JSON needs straight double quotes"
    } else if !text.trim_start().starts_with(['{', '[']) {
        ": it does not begin like JSON, with { or ["
    } else {
        ""
    };
    error
        .to_string()
        .replace("expected i64", "expected a whole number")
        + cause
}

/// The first line of a file that has this key, as text or in base64.
pub(super) fn line_of(text: &str, key: &Data) -> Option<usize> {
    let forms = [json!(key), json!(STANDARD.encode(&key.0))].map(|form| form.to_string());
    let has_key = |line: &str| forms.iter().any(|form| line.contains(form));
    Some(text.lines().position(has_key)? + 1)
}

/// The fields of `export`, and those of etcdctl. Others are most likely mistyped.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `keys`")]
struct File {
    prefix: Option<Data>,
    revision: Option<i64>,
    keys: Option<Rows<Entry>>,
    header: Option<IgnoredAny>,
    kvs: Option<Rows<EtcdRow>>,
    count: Option<i64>,
    #[serde(default)]
    more: bool,
}

#[derive(Default, Deserialize)]
#[serde(try_from = "String")]
struct Base64(Bytes);

impl TryFrom<String> for Base64 {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Base64, Self::Error> {
        STANDARD
            .decode(text)
            .map(|bytes| Base64(bytes.into()))
            .map_err(|_| "invalid base64")
    }
}

#[derive(Deserialize)]
struct EtcdRow {
    key: Base64,
    #[serde(default)]
    value: Base64,
    lease: Option<Value>,
}

#[derive(Deserialize)]
struct ConsulRow {
    key: String,
    /// Tells Consul's list from one that somebody has written, whose values are not base64.
    #[serde(rename = "flags")]
    _flags: u64,
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<Base64>,
}

/// A key in a file.
trait Row {
    /// `None` if it has a lease.
    fn entry(self) -> Option<Entry>;
}

impl Row for Entry {
    fn entry(self) -> Option<Entry> {
        Some(self)
    }
}

impl Row for EtcdRow {
    fn entry(self) -> Option<Entry> {
        let entry = Entry {
            key: Data(self.key.0),
            value: Data(self.value.0),
        };
        self.lease.is_none_or(|lease| lease == 0).then_some(entry)
    }
}

impl Row for ConsulRow {
    fn entry(self) -> Option<Entry> {
        Some(Entry {
            key: Data(self.key.into()),
            value: Data(self.value.unwrap_or_default().0),
        })
    }
}

/// A list of keys. They are checked while it is parsed, so that an error has its line.
struct Rows<R>(Contents, PhantomData<R>);

impl<'de, R: Row + Deserialize<'de>> Deserialize<'de> for Rows<R> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Rows(Contents::default(), PhantomData))
    }
}

impl<'de, R: Row + Deserialize<'de>> Visitor<'de> for Rows<R> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut rows: A) -> Result<Self, A::Error> {
        let mut seen = HashSet::new();
        while let Some(row) = rows.next_element::<R>()? {
            let Some(entry) = row.entry() else {
                self.0.leased += 1;
                continue;
            };
            if entry.key.0.is_empty() {
                return Err(de::Error::custom("an empty key"));
            }
            if !seen.insert(entry.key.0.clone()) {
                return Err(de::Error::custom(format!(
                    "key {} occurs twice",
                    text::quoted(&entry.key.0)
                )));
            }
            self.0.dump.keys.push(entry);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    fn pairs(text: &str) -> Vec<(Bytes, Bytes)> {
        let keys = read(text).unwrap().dump.keys.into_iter();
        keys.map(|entry| (entry.key.0, entry.value.0)).collect()
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            prop::collection::vec(any::<u8>(), 1..20),
            "(?s).{1,20}".prop_map(String::into_bytes)
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_export_reads_back_and_is_safe_for_a_terminal(keys in prop::collection::btree_map(bytes(), bytes(), 0..8)) {
            let mut dump = Dump::default();
            (dump.prefix, dump.revision) = (Some(Data::default()), Some(7));
            dump.keys = keys.into_iter().map(|(key, value)| Entry { key: Data(key.into()), value: Data(value.into()) }).collect();
            let text = write(&dump);
            prop_assert!(!text.contains(|c: char| c.is_control() && c != '\n'));
            prop_assert_eq!(text.lines().count(), 6 + dump.keys.len());
            prop_assert_eq!(&read(&text).unwrap().dump, &dump);
            prop_assert_eq!(&read(&text.replace('\n', "\r\n")).unwrap().dump, &dump);
        }
    }

    #[test]
    fn the_files_of_etcdctl_and_consul_are_read() {
        let expected = [("a".into(), "1".into()), ("b/".into(), Bytes::new())];
        let of_etcdctl = r#"{"header":{"revision":4},"kvs":[{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="},
            {"key":"Yi8=","version":1},{"key":"Yw==","value":"MQ==","lease":7587}],"count":3}"#;
        assert_eq!(pairs(of_etcdctl), expected);
        assert_eq!(read(of_etcdctl).unwrap().leased, 1);
        assert_eq!(
            pairs(r#"[{"key":"a","flags":0,"value":"MQ=="},{"key":"b/","flags":0,"value":""}]"#),
            expected
        );
        assert!(pairs(r#"{"header":{"revision":4}}"#).is_empty());
    }

    #[test]
    fn other_formats_are_named_as_not_json() {
        for text in ["keys:\n  - key: a\n", "true", "a=1\n"] {
            let error = read(text).unwrap_err();
            assert!(error.contains("does not begin like JSON"), "{error}");
        }
    }

    #[test]
    fn the_line_of_a_key_is_found() {
        let text = "[\n{\"key\": \"ab\"},\n{\"key\": \"a\"},\n{\"key\": \"Yw==\"}]";
        let lines = ["a", "c", "d"].map(|key| line_of(text, &Data(key.into())));
        assert_eq!(lines, [Some(3), Some(4), None]);
    }

    #[test]
    fn a_bad_file_is_refused_with_its_line() {
        for (row, why) in [
            (r#"{"key": "b", "value": 10}"#, "expected text in quotes"),
            (r#"{"key": "b", "vlaue": "1"}"#, "unknown field `vlaue`"),
            (r#"{"key": "b"}"#, "missing field `value`"),
            (r#"{"key": "b", "value": {"base64": "?"}}"#, "invalid base64"),
            (r#"{"key": "a", "value": "2"}"#, "key \"a\" occurs twice"),
            (r#"{"key": "", "value": "2"}"#, "an empty key"),
            (r#"{"key": “b”, "value": "2"}"#, "straight double quotes"),
            ("# the second key", "JSON has no comments"),
            ("  // the second key", "JSON has no comments"),
        ] {
            let text = format!("{{\"keys\": [\n{{\"key\": \"a\", \"value\": \"1\"}},\n{row}]}}");
            let error = read(&text).unwrap_err();
            assert!(error.contains(why) && error.contains("line 3"), "{error}");
        }
        for text in [
            "",
            "{}",
            r#"{"header":{},"count":3}"#,
            r#"{"header":{},"kvs":[{"key":"YQ=="}]}"#,
            r#"[{"key":"a","flags":0}]"#,
            r#"[{"key":"a","value":"blue"}]"#,
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
