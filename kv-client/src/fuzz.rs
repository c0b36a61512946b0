//! Checks the readers of JSON that other programs have stored, for a fuzz target and a property
//! test.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::announce::check_claims;
use crate::unknown_fields::serialize_keeping;

/// The names that [`Order`] reads.
const KNOWN_FIELDS: [&str; 4] = ["count", "name", "title", "items"];

/// An application's type, with an alias and a list of objects.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Order {
    count: u64,
    #[serde(alias = "title")]
    name: String,
    items: Vec<Item>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Item {
    id: u64,
    note: Option<String>,
}

/// Reads the input as a stored document and changes it, and reads it as an announcement.
///
/// # Panics
/// If the change or an unknown field is lost, or if a claim to a foreign path is inherited.
pub fn document(input: &[u8]) {
    check_claims(input);
    if let Ok(stored) = std::str::from_utf8(input) {
        check_change(stored);
    }
}

/// Documents with unknown fields and an alias, and announcements.
pub fn seeds() -> Vec<Vec<u8>> {
    [
        r#"{"count":1,"name":"a","large":123456789012345678901234567890,"new":{"a":[1.50]}}"#,
        r#"{"title":"a","a\"b":null,"items":[{"id":1,"new":true},{"id":2,"note":"b","x":[]}]}"#,
        r#"{"items":[{"id":1,"a":1},{"id":1,"a":2},[3,"c"]]}"#,
        r#"[1,"a",[{"id":1,"new":0}]]"#,
        r#"{"path":["/shop/"," /","/old"],"claimed_at":{"/shop":5,"/old":4}}"#,
        r#"{"path":"/shop","claimed_at":3}"#,
    ]
    .map(|text| text.as_bytes().to_vec())
    .into()
}

fn check_change(stored: &str) {
    let Ok(mut order) = serde_json::from_str::<Order>(stored) else {
        return;
    };
    order.count = order.count.wrapping_add(1);
    order.name.push('!');
    order.items.reverse();
    if let Some(item) = order.items.first_mut() {
        item.note = Some("changed".to_owned());
    }

    let merged = serialize_keeping(stored.as_bytes(), &order).expect("the document was read");
    assert_eq!(serde_json::from_str::<Order>(&merged).ok(), Some(order));
    assert_eq!(unknown_fields(&merged), unknown_fields(stored));
}

/// The exact text of each unknown field at the top level. An array has none.
fn unknown_fields(json: &str) -> BTreeMap<String, &str> {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(json).unwrap_or_default();
    fields
        .into_iter()
        .filter(|(name, _)| !KNOWN_FIELDS.contains(&name.as_str()))
        .map(|(name, value)| (name, value.get()))
        .collect()
}

#[cfg(test)]
mod tests {
    /// Runs the fuzz target as a property test. `scripts/fuzz` selects it by this name.
    #[test]
    fn twin() {
        quorate_fuzzing::run_as_property_test("document", super::seeds(), super::document);
    }
}
