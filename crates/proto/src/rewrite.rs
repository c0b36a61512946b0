//! The JSON of undo, revert, export and import. A *rewrite* changes many keys in one revision, or
//! in several *parts*.

use std::fmt;

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, MapAccess, Visitor, value::MapAccessDeserializer},
};

/// Maximum size of a [`Dump`] as JSON, in bytes.
pub const DUMP_BYTES_MAX: usize = 48 << 20;
/// Maximum size of a rewrite: the values that it writes, and all keys that it writes or compares.
/// It must fit into an entry of the log.
pub const REWRITE_BYTES_MAX: usize = 30 << 20;
/// The overhead counted for each write and comparison, in bytes. Its encoding needs no more.
pub const OPERATION_BYTES: usize = 24;

/// A key or a value. In JSON, text is a string, and anything else is `{"base64": "…"}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Data(pub Bytes);

fn is_non_text_control(c: char) -> bool {
    c.is_control() && !matches!(c, '\n' | '\r' | '\t')
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Base64Data {
    base64: String,
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match str::from_utf8(&self.0) {
            Ok(text) if !text.contains(is_non_text_control) => serializer.serialize_str(text),
            _ => Base64Data {
                base64: STANDARD.encode(&self.0),
            }
            .serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Data, D::Error> {
        deserializer.deserialize_any(DataVisitor)
    }
}

struct DataVisitor;

impl<'de> Visitor<'de> for DataVisitor {
    type Value = Data;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(r#"text in quotes, or {"base64": "…"}"#)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Data, E> {
        Ok(Data(Bytes::copy_from_slice(text.as_bytes())))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Data, A::Error> {
        let Base64Data { base64 } = Base64Data::deserialize(MapAccessDeserializer::new(map))?;
        let bytes = STANDARD
            .decode(base64)
            .map_err(|_| de::Error::custom("invalid base64"))?;
        Ok(Data(bytes.into()))
    }
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    /// The key.
    pub key: Data,
    /// The value.
    pub value: Data,
}

/// Keys that were exported, or are to be imported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Dump {
    /// The prefix of all keys. An import with `prune` requires it, and deletes the keys under it
    /// that the dump does not contain, unless they have a lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<Data>,
    /// The revision that was exported. An import ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// The keys.
    pub keys: Vec<Entry>,
    /// The leases that some of these keys had. Only an import with `restore` accepts them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leases: Vec<Leased>,
}

/// The lease of a key in a [`Dump`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Leased {
    /// The key.
    pub key: Data,
    /// The ID of its lease.
    pub lease: i64,
}

impl Dump {
    /// Whether one import can create all its keys, see [`REWRITE_BYTES_MAX`]. Each is compared and
    /// written.
    pub fn fits_one_revision(&self) -> bool {
        let entry_sizes = self
            .keys
            .iter()
            .map(|entry| 2 * (entry.key.0.len() + OPERATION_BYTES) + entry.value.0.len());
        entry_sizes.sum::<usize>() <= REWRITE_BYTES_MAX
    }
}

/// What a rewrite has changed, or would change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Report {
    /// The revision that the rewrite created or, if it was not applied, the one that it read.
    pub revision: i64,
    /// Whether it was written. It is not if it is a preview, or changes nothing.
    pub applied: bool,
    /// Number of keys that are created.
    pub created: usize,
    /// Number of keys that get another value or lease.
    pub updated: usize,
    /// Number of keys that are deleted.
    pub deleted: usize,
    /// Number of keys that are not restored, because their lease has ended.
    pub left_out: usize,
    /// Number of keys that an undo skips, because they changed again after the revision to undo.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub kept: usize,
    /// Number of keys that are not deleted, because they have a lease.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub kept_leased: usize,
    /// Number of keys that an undo overwrites although they changed again after the revision to
    /// undo.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub overwritten: usize,
    /// The size of the keys and values that are written.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub bytes: usize,
    /// Some of the affected keys. Those that changed after the revision to undo come first, and
    /// each group is in key order. If not all keys fit, new keys are omitted first.
    pub changes: Vec<Change>,
    /// The `from` parameter with which to request the next part; `None` if no part follows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Data>,
    /// Whether the revision to undo is one part of a larger rewrite, whose other parts are not
    /// undone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaves_other_parts: bool,
    /// Whether no key matches the request, neither in the state to restore nor in the current one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub found_no_keys: bool,
}

fn is_zero(number: &usize) -> bool {
    *number == 0
}

impl Report {
    /// Number of keys that change.
    pub fn changed(&self) -> usize {
        self.created + self.updated + self.deleted
    }
}

/// What happens to one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Change {
    /// `create`, `update`, `delete`, `leave_out` or `keep`.
    pub action: String,
    /// The key.
    pub key: Data,
    /// The previous value, if the key exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Data>,
    /// The new value, if the key gets one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<Data>,
    /// Whether `key`, `before` or `after` is truncated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cut: bool,
    /// The revision at which this key changed again after the revision to undo, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub later: Option<i64>,
    /// A human-readable line diff of the untruncated values. Missing if both are short texts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diff: Option<String>,
    /// What the value is, if it is an object of Kubernetes, such as
    /// `Deployment shop/web (app=web)`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
}
