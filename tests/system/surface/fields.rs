//! The fields of JSON, written as in jq: `.kvs[].key`.

use quorate_surface::Entries;
use serde_json::Value;

use super::WITHIN;
use crate::harness::eventually;

/// An entry for each field, at any depth. `source` says where the JSON comes from.
pub(super) fn of(source: &str, json: &Value) -> Entries {
    let mut entries = Entries::new();
    add(&mut entries, &format!("{source} "), json);
    entries
}

fn add(entries: &mut Entries, path: &str, json: &Value) {
    match json {
        Value::Object(fields) => {
            for (name, value) in fields {
                let path = format!("{path}.{name}");
                add(entries, &path, value);
                entries.insert(path);
            }
        }
        Value::Array(values) => {
            for value in values {
                add(entries, &format!("{path}[]"), value);
            }
        }
        _ => {}
    }
}

/// The entries for the first JSON from `ask` that has all `awaited` fields. These are fields that appear only after some event.
pub(super) async fn once_there(
    source: &str,
    awaited: &[&str],
    ask: impl AsyncFn() -> Result<Value, String>,
) -> Entries {
    eventually(source, WITHIN, || async {
        let entries = of(source, &ask().await?);
        let is_missing = |field: &&&str| !entries.contains(&format!("{source} {field}"));
        match awaited.iter().find(is_missing) {
            Some(field) => Err(format!("the field {field} is missing")),
            None => Ok(entries),
        }
    })
    .await
}
