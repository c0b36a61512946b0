//! The files of `import`. A large one is read as a stream.

use std::{
    fmt,
    io::{self, BufReader, Read},
    marker::PhantomData,
    path::Path,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use encoding_rs_io::DecodeReaderBytesBuilder;
use kv_core::KeySelector;
use kv_proto::rewrite::{DUMP_BYTES_MAX, Data, Entry};
use serde::{
    Deserialize, Deserializer,
    de::{self, IgnoredAny, SeqAccess, Visitor},
};
use serde_json::{Value, json};

use super::{job::RewriteJob, report::warn_of_leased_keys, spool::Spool};
use crate::{exit::Failure, lines::SharedStdin, snapshot::byte_progress_bar, text};

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
/// The number of bytes at the start of a file that stay in memory, so that errors in them can be
/// explained.
const HEAD_BYTES: usize = 8 << 20;

/// The contents of a file.
#[derive(Debug, Default)]
struct FileContents {
    /// The keys and values. If there are many, the values are kept in a temporary file.
    spool: Spool,
    prefix: Option<Data>,
    /// Number of keys that are left out, because they had a lease.
    leased_keys: usize,
    /// Whether the file has only the first keys of a range.
    is_partial: bool,
}

/// The job that imports a file; `-` is standard input. With `prune`, it also deletes the keys under
/// the prefix that the file lacks.
pub(super) fn build_import_job(
    path: &Path,
    prune: bool,
    prefix: Option<&Bytes>,
) -> Result<RewriteJob, Failure> {
    let invalid_file = |reason: &str, hint: &str| {
        Failure::usage(
            format!("{}: {reason}", path.display()),
            format!("nothing was changed; {hint}"),
        )
    };
    let hint = "import reads the JSON of `export`, `etcdctl get -w json` and `consul kv export`";

    let progress = byte_progress_bar("reading");
    progress.set_length(path.metadata().map_or(0, |file| file.len()));
    let mut input: Box<dyn Read> = if path == Path::new("-") {
        if SharedStdin::is_repl_script() {
            return Err(invalid_file(
                "standard input is already used for commands",
                "name a file",
            ));
        }
        Box::new(io::stdin().lock())
    } else {
        let file =
            std::fs::File::open(path).map_err(|error| invalid_file(&error.to_string(), hint))?;
        Box::new(progress.wrap_read(file))
    };

    let mut head = Vec::new();
    let head_result = input
        .by_ref()
        .take(HEAD_BYTES as u64)
        .read_to_end(&mut head);
    head_result.map_err(|error| invalid_file(&error.to_string(), hint))?;
    if head.starts_with(GZIP_MAGIC) {
        return Err(invalid_file("it is compressed", "unpack it with gunzip"));
    }

    let (contents, head_text) =
        decode_and_parse(&head, input).map_err(|reason| invalid_file(&reason, hint))?;
    drop(progress);

    let prefix = prefix.cloned().or(contents.prefix.map(|prefix| prefix.0));
    let prefix_to_prune = prefix.filter(|_| prune);
    let prune_selector = match prefix_to_prune {
        None if prune => return Err(invalid_file("it names no prefix to prune", "pass --prefix")),
        Some(_) if contents.is_partial => {
            return Err(invalid_file(
                "it has only the first keys of its range",
                "read them without --limit, or do not prune",
            ));
        }
        prefix => prefix.map(|text| KeySelector {
            text,
            is_prefix: true,
            is_glob: false,
        }),
    };
    if let Some(reason) = prune_selector
        .as_ref()
        .and_then(|selector| describe_key_outside_prefix(selector, &contents.spool, &head_text))
    {
        return Err(invalid_file(&reason, "correct the key, or do not prune"));
    }

    warn_of_leased_keys(contents.leased_keys);
    Ok(RewriteJob::Import {
        spool: contents.spool,
        prune_selector,
        restores_leases: false,
    })
}

/// Describes the first key that is outside the pruned prefix, if there is one. The node refuses
/// such a key as well, but cannot name its line.
fn describe_key_outside_prefix(
    selector: &KeySelector,
    spool: &Spool,
    head_text: &str,
) -> Option<String> {
    let key = spool.keys().find(|key| !selector.contains(key))?;
    let line = find_key_line(head_text, &Data(Bytes::copy_from_slice(key)))
        .map(|line| format!(" at line {line}"));
    Some(format!(
        "key {}{} does not begin with the prefix that is pruned, {}",
        text::quoted(key),
        line.unwrap_or_default(),
        text::quoted(&selector.text)
    ))
}

/// Parses a file that consists of `head` and `rest`. A head shorter than `HEAD_BYTES` is the whole
/// file. Also returns the head as text, for error messages.
fn decode_and_parse(head: &[u8], rest: impl Read) -> Result<(FileContents, String), String> {
    if head.len() < HEAD_BYTES {
        let text = kv_input::decode(head).map_err(|error| error.to_string())?;
        return Ok((parse_json(text.as_bytes(), &text)?, text));
    }

    let mut decoder = DecodeReaderBytesBuilder::new();
    decoder.utf8_passthru(true).strip_bom(true);
    let mut text = Vec::new();
    decoder
        .build(head)
        .read_to_end(&mut text)
        .map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&text).into_owned();

    let limited = EntryLimitReader {
        input: decoder.build(head.chain(rest)),
        entry_bytes: 0,
        is_in_string: false,
        is_escaped: false,
    };
    Ok((parse_json(BufReader::new(limited), &text)?, text))
}

/// Fails if one JSON object (a key with its value) exceeds the size limit of an import request.
/// The parser buffers a whole entry, so an endless one would exhaust the memory.
struct EntryLimitReader<R> {
    input: R,
    /// Bytes read since the end of the last object.
    entry_bytes: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl<R: Read> Read for EntryLimitReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        for byte in &buffer[..length] {
            self.entry_bytes += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = true,
                b'"' => self.is_in_string = !self.is_in_string,
                b'}' if !self.is_in_string => self.entry_bytes = 0,
                _ => {}
            }
        }

        if self.entry_bytes > DUMP_BYTES_MAX {
            Err(io::Error::other(format!(
                "a key with its value is larger than the limit of {} MiB",
                DUMP_BYTES_MAX >> 20
            )))
        } else {
            Ok(length)
        }
    }
}

/// Reads the JSON of `export`, `etcdctl get -w json` or `consul kv export`. `head_text` is the
/// beginning of `input`.
fn parse_json(input: impl Read, head_text: &str) -> Result<FileContents, String> {
    let describe_error = |error: serde_json::Error| explain_json_error(&error, head_text);
    match head_text.trim_start().chars().next() {
        None => return Err("it is empty".to_owned()),
        Some('[') => {
            let consul_rows: Rows<ConsulRow> =
                serde_json::from_reader(input).map_err(describe_error)?;
            return Ok(consul_rows.contents);
        }
        Some(_) => {}
    }

    let file: File = serde_json::from_reader(input).map_err(describe_error)?;
    let mut contents = match (file.keys, file.kvs) {
        (Some(_), Some(_)) => return Err("it has both `keys` and `kvs`".to_owned()),
        (Some(exported_rows), None) => exported_rows.contents,
        (None, Some(etcd_rows)) if etcd_rows.contents.spool.has_only_empty_values() => {
            return Err(
                "it has no values, as after --keys-only; if they really are empty, use `export`"
                    .to_owned(),
            );
        }
        (None, Some(etcd_rows)) => etcd_rows.contents,
        // etcdctl leaves out an empty list.
        (None, None) if file.header.is_some() && file.count.unwrap_or(0) == 0 => {
            FileContents::default()
        }
        (None, None) => return Err("it has no `keys`".to_owned()),
    };

    contents.prefix = file.prefix;
    contents.is_partial = file.more;
    Ok(contents)
}

/// The parser's message, followed by a likely cause if the text at the error's position suggests
/// one.
fn explain_json_error(error: &serde_json::Error, text: &str) -> String {
    let line = text
        .lines()
        .nth(error.line().saturating_sub(1))
        .unwrap_or_default();
    let rest = line
        .get(error.column().saturating_sub(1)..)
        .unwrap_or_default();

    let cause = if error.is_syntax() && ["#", "//", "/*"].iter().any(|mark| rest.starts_with(mark))
    {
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
fn find_key_line(text: &str, key: &Data) -> Option<usize> {
    let encodings = [json!(key), json!(STANDARD.encode(&key.0))].map(|encoded| encoded.to_string());
    let index = text
        .lines()
        .position(|line| encodings.iter().any(|encoded| line.contains(encoded)))?;
    Some(index + 1)
}

/// The top-level object written by `export` (`prefix`, `revision` and `keys`) or by etcdctl (the
/// other fields). Unknown fields are rejected, because they are most likely mistyped.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with `keys`")]
struct File {
    prefix: Option<Data>,
    #[serde(rename = "revision")]
    _revision: Option<i64>,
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
    /// Required, to distinguish Consul's export from a handwritten list, whose values would not be
    /// base64.
    #[serde(rename = "flags")]
    _flags: u64,
    // This makes the field required, although it may be null.
    #[serde(deserialize_with = "Option::deserialize")]
    value: Option<Base64>,
}

/// A key in a file.
trait ImportRow {
    /// `None` if it has a lease.
    fn into_entry(self) -> Option<Entry>;
}

impl ImportRow for Entry {
    fn into_entry(self) -> Option<Entry> {
        Some(self)
    }
}

impl ImportRow for EtcdRow {
    fn into_entry(self) -> Option<Entry> {
        let entry = Entry {
            key: Data(self.key.0),
            value: Data(self.value.0),
        };
        self.lease.is_none_or(|lease| lease == 0).then_some(entry)
    }
}

impl ImportRow for ConsulRow {
    fn into_entry(self) -> Option<Entry> {
        Some(Entry {
            key: Data(self.key.into()),
            value: Data(self.value.unwrap_or_default().0),
        })
    }
}

/// A list of keys. They are checked while it is parsed, so that an error has its line.
struct Rows<R> {
    contents: FileContents,
    row_format: PhantomData<R>,
}

impl<'de, R: ImportRow + Deserialize<'de>> Deserialize<'de> for Rows<R> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Rows {
            contents: FileContents::default(),
            row_format: PhantomData,
        })
    }
}

impl<'de, R: ImportRow + Deserialize<'de>> Visitor<'de> for Rows<R> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut rows: A) -> Result<Self, A::Error> {
        while let Some(row) = rows.next_element::<R>()? {
            let Some(entry) = row.into_entry() else {
                self.contents.leased_keys += 1;
                continue;
            };
            if entry.key.0.is_empty() {
                return Err(de::Error::custom("an empty key"));
            }

            let no_lease = 0;
            let inserted = self
                .contents
                .spool
                .insert(&entry.key.0, &entry.value.0, no_lease);
            let is_new = inserted.map_err(de::Error::custom)?;
            if !is_new {
                return Err(de::Error::custom(format!(
                    "key {} occurs twice",
                    text::quoted(&entry.key.0)
                )));
            }
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::{super::export, *};

    fn parse_text(text: &str) -> Result<FileContents, String> {
        decode_and_parse(text.as_bytes(), io::empty()).map(|(contents, _)| contents)
    }

    fn key_value_pairs(contents: &FileContents) -> Vec<(Bytes, Bytes)> {
        let (start_key, bytes_max) = (b"", usize::MAX);
        let (dump, _) = contents.spool.read_part(start_key, bytes_max).unwrap();
        let keys = dump.keys.into_iter();
        keys.map(|entry| (entry.key.0, entry.value.0)).collect()
    }

    fn parse_pairs(text: &str) -> Vec<(Bytes, Bytes)> {
        key_value_pairs(&parse_text(text).unwrap())
    }

    fn export_text(keys: &[(Bytes, Bytes)]) -> String {
        let lines = keys.iter().enumerate().map(|(index, (key, value))| {
            export::json_entry_line(index == 0, Data(key.clone()), Data(value.clone()))
        });
        let (prefix, revision) = (b"", 7);
        export::json_header(prefix, revision) + &lines.collect::<String>() + export::JSON_FOOTER
    }

    fn arbitrary_bytes() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            prop::collection::vec(any::<u8>(), 1..20),
            "(?s).{1,20}".prop_map(String::into_bytes)
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_export_reads_back_and_is_safe_for_a_terminal(keys in prop::collection::btree_map(arbitrary_bytes(), arbitrary_bytes(), 0..8)) {
            let keys: Vec<_> = keys.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
            let text = export_text(&keys);
            prop_assert!(!text.contains(|c: char| c.is_control() && c != '\n'));
            // The header and the footer take 6 lines.
            prop_assert_eq!(text.lines().count(), 6 + keys.len());
            prop_assert_eq!(&parse_pairs(&text), &keys);
            prop_assert_eq!(&parse_pairs(&text.replace('\n', "\r\n")), &keys);
            prop_assert!(parse_text(text.strip_suffix(export::JSON_FOOTER).unwrap()).is_err());
        }
    }

    #[test]
    fn a_large_file_is_read_in_any_encoding_and_an_endless_value_is_refused() {
        // Each value takes an eighth of `HEAD_BYTES` in UTF-8, so nine of them exceed the head.
        let keys: Vec<_> = (0..9)
            .map(|n| (format!("k{n}").into(), "é}".repeat(HEAD_BYTES / 24).into()))
            .collect();
        let with_bom = format!("\u{feff}{}", export_text(&keys));
        let utf16: Vec<u8> = with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect();

        for bytes in [with_bom.as_bytes(), &utf16] {
            let (head, rest) = bytes.split_at(HEAD_BYTES);
            assert!(key_value_pairs(&decode_and_parse(head, rest).unwrap().0) == keys);
        }

        let mut endless = EntryLimitReader {
            input: b"\"".chain(io::repeat(b'}')),
            entry_bytes: 0,
            is_in_string: false,
            is_escaped: false,
        };
        let error = io::copy(&mut endless, &mut io::sink()).unwrap_err();
        assert!(error.to_string().contains("limit of 48 MiB"), "{error}");
    }

    #[test]
    fn the_files_of_etcdctl_and_consul_are_read() {
        let expected = [("a".into(), "1".into()), ("b/".into(), Bytes::new())];
        let etcdctl_json = r#"{"header":{"revision":4},"kvs":[{"key":"YQ==","create_revision":2,"mod_revision":2,"version":1,"value":"MQ=="},
            {"key":"Yi8=","version":1},{"key":"Yw==","value":"MQ==","lease":7587}],"count":3}"#;

        assert_eq!(parse_pairs(etcdctl_json), expected);
        assert_eq!(parse_text(etcdctl_json).unwrap().leased_keys, 1);
        assert_eq!(
            parse_pairs(
                r#"[{"key":"a","flags":0,"value":"MQ=="},{"key":"b/","flags":0,"value":""}]"#
            ),
            expected
        );
        assert!(parse_pairs(r#"{"header":{"revision":4}}"#).is_empty());
    }

    #[test]
    fn other_formats_are_rejected_as_not_json() {
        for text in ["keys:\n  - key: a\n", "true", "a=1\n"] {
            let error = parse_text(text).unwrap_err();
            assert!(error.contains("does not begin like JSON"), "{error}");
        }
    }

    #[test]
    fn the_line_of_a_key_is_found() {
        let text = "[\n{\"key\": \"ab\"},\n{\"key\": \"a\"},\n{\"key\": \"Yw==\"}]";
        let lines = ["a", "c", "d"].map(|key| find_key_line(text, &Data(key.into())));
        assert_eq!(lines, [Some(3), Some(4), None]);
    }

    #[test]
    fn a_bad_file_is_refused_with_its_line() {
        for (row, reason) in [
            (r#"{"key": "b", "value": 10}"#, "expected text in quotes"),
            (r#"{"key": "b", "vlaue": "1"}"#, "unknown field `vlaue`"),
            (r#"{"key": "b"}"#, "missing field `value`"),
            (
                r#"{"key": "b", "value": {"base64": "?"}}"#,
                "invalid base64",
            ),
            (r#"{"key": "a", "value": "2"}"#, "key \"a\" occurs twice"),
            (r#"{"key": "", "value": "2"}"#, "an empty key"),
            (r#"{"key": “b”, "value": "2"}"#, "straight double quotes"),
            ("# the second key", "JSON has no comments"),
            ("  // the second key", "JSON has no comments"),
        ] {
            let text = format!("{{\"keys\": [\n{{\"key\": \"a\", \"value\": \"1\"}},\n{row}]}}");
            let error = parse_text(&text).unwrap_err();
            assert!(
                error.contains(reason) && error.contains("line 3"),
                "{error}"
            );
        }

        for text in [
            "",
            "{}",
            r#"{"header":{},"count":3}"#,
            r#"{"header":{},"kvs":[{"key":"YQ=="}]}"#,
            r#"[{"key":"a","flags":0}]"#,
            r#"[{"key":"a","value":"blue"}]"#,
        ] {
            assert!(parse_text(text).is_err(), "{text}");
        }
    }
}
