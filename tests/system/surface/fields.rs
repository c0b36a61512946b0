//! Collects the paths of the fields in a JSON value, written as in jq: `.kvs[].key`.

use quorate_harness::eventually;
use quorate_harness::surface::Entries;
use serde_json::Value;

/// Objects whose keys are data, and so are not collected: the addresses of backends, the errors
/// that a benchmark has met, and the IDs of members. The leading space separates a path from its
/// source, so these match only from the root.
const MAP_PATHS: [&str; 3] = [" .pools[].names", " .errors", " .evidence"];
/// This field is ignored, because it appears only on an overloaded machine.
const NONDETERMINISTIC_FIELD: &str = " .decisions[].error";

/// A value in base64 that is not text, and so long that previews and histories shorten it.
pub(super) fn long_value() -> String {
    let three_0xff_bytes = "////";
    three_0xff_bytes.repeat(25_000)
}

/// Returns an entry `SOURCE PATH` for each field, at any depth. `source` is the route or command
/// that produced the JSON.
pub(super) fn collect(source: &str, json: &Value) -> Entries {
    let mut entries = Entries::new();
    collect_recursively(&mut entries, &format!("{source} "), json);
    entries.retain(|entry| !entry.ends_with(NONDETERMINISTIC_FIELD));
    entries
}

fn collect_recursively(entries: &mut Entries, path: &str, json: &Value) {
    match json {
        Value::Object(fields) if !MAP_PATHS.iter().any(|map| path.ends_with(map)) => {
            for (name, value) in fields {
                let path = format!("{path}.{name}");
                collect_recursively(entries, &path, value);
                entries.insert(path);
            }
        }
        Value::Array(values) => {
            for value in values {
                collect_recursively(entries, &format!("{path}[]"), value);
            }
        }
        _ => {}
    }
}

/// Calls `fetch` until its JSON has all `required` fields, and returns the entries of that JSON.
/// This is for fields that appear only after some event.
pub(super) async fn wait_for_fields(
    source: &str,
    required: &[&str],
    fetch: impl AsyncFn() -> Result<Value, String>,
) -> Entries {
    eventually(source, || async {
        let entries = collect(source, &fetch().await?);
        let missing = required
            .iter()
            .find(|field| !entries.contains(&format!("{source} {field}")));
        match missing {
            Some(field) => Err(format!("the field {field} is missing")),
            None => Ok(entries),
        }
    })
    .await
}
