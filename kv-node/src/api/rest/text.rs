//! Represents keys and values in JSON.

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_core::KeyValue;
use serde::Serialize;

/// A key-value pair in JSON. A key or value that is not UTF-8 is in its `_base64` field instead.
#[derive(Debug, Serialize)]
pub(super) struct KeyValueJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    #[serde(skip_serializing_if = "is_zero")]
    lease: i64,
}

/// Only the name of a key.
#[derive(Debug, Serialize)]
pub(super) struct KeyJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
}

impl KeyJson {
    /// The name as text, or as base64 if it is not UTF-8.
    pub(super) fn new(key: &[u8]) -> KeyJson {
        let (key, key_base64) = text_or_base64(key);
        KeyJson { key, key_base64 }
    }
}

fn is_zero(number: &i64) -> bool {
    *number == 0
}

impl KeyValueJson {
    /// The key with its value.
    pub(super) fn new(kv: &KeyValue) -> KeyValueJson {
        let (value, value_base64) = text_or_base64(&kv.value);
        KeyValueJson {
            value,
            value_base64,
            ..KeyValueJson::without_value(kv)
        }
    }

    /// The key without its value.
    pub(super) fn without_value(kv: &KeyValue) -> KeyValueJson {
        let (key, key_base64) = text_or_base64(&kv.key);
        KeyValueJson {
            key,
            key_base64,
            value: None,
            value_base64: None,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }
}

/// Returns `(text, base64)`, of which exactly one is set.
fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_invalid_utf8_is_encoded_as_base64() {
        let kv = KeyValue {
            key: "ä".into(),
            value: "\u{1}\"".into(),
            version: 1,
            ..Default::default()
        };
        let expected = json!({"key": "ä", "value": "\u{1}\"", "create_revision": 0, "mod_revision": 0, "version": 1});
        assert_eq!(
            serde_json::to_value(KeyValueJson::new(&kv)).unwrap(),
            expected
        );

        let kv = KeyValue {
            key: vec![0xff].into(),
            value: vec![0xfe, 0].into(),
            lease: 5,
            ..kv
        };
        let expected = json!({
            "key_base64": "/w==", "value_base64": "/gA=", "create_revision": 0, "mod_revision": 0, "version": 1,
            "lease": 5,
        });
        assert_eq!(
            serde_json::to_value(KeyValueJson::new(&kv)).unwrap(),
            expected
        );

        let keys_only = serde_json::to_value(KeyValueJson::without_value(&kv)).unwrap();
        assert_eq!(
            (keys_only.get("value"), keys_only.get("value_base64")),
            (None, None)
        );
    }
}
