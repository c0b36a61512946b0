//! The fields of JSON, written as in jq: `.kvs[].key`.

use quorate_harness::eventually;
use quorate_surface::Entries;
use serde_json::Value;

/// Objects whose keys are data: the addresses of backends, the errors that a benchmark has met, and
/// the IDs of members.
const MAPS: [&str; 3] = [" .pools[].names", " .errors", " .evidence"];
/// No test can provoke this field, but an overloaded machine can.
const BY_CHANCE: &str = " .decisions[].error";

/// A value in base64 that is not text, and so long that previews and histories shorten it.
pub(super) fn long_value() -> String {
    "////".repeat(25_000)
}

/// An entry for each field, at any depth. `source` says where the JSON comes from.
pub(super) fn of(source: &str, json: &Value) -> Entries {
    let mut entries = Entries::new();
    add(&mut entries, &format!("{source} "), json);
    entries.retain(|entry| !entry.ends_with(BY_CHANCE));
    entries
}

fn add(entries: &mut Entries, path: &str, json: &Value) {
    match json {
        Value::Object(fields) if !MAPS.iter().any(|map| path.ends_with(map)) => {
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

/// The entries for the first JSON from `ask` that has all `awaited` fields. These are fields that
/// appear only after some event.
pub(super) async fn once_there(
    source: &str,
    awaited: &[&str],
    ask: impl AsyncFn() -> Result<Value, String>,
) -> Entries {
    eventually(source, || async {
        let entries = of(source, &ask().await?);
        let is_missing = |field: &&&str| !entries.contains(&format!("{source} {field}"));
        match awaited.iter().find(is_missing) {
            Some(field) => Err(format!("the field {field} is missing")),
            None => Ok(entries),
        }
    })
    .await
}
