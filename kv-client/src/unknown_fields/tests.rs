use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::serialize_keeping;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Order {
    #[serde(alias = "count", skip_serializing_if = "Option::is_none")]
    total: Option<u128>,
    #[serde(skip_serializing_if = "Option::is_none")]
    first: Option<Line>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    lines: Vec<Line>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    sorted: BTreeSet<Line>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    notes: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "HashSet::is_empty")]
    tags: HashSet<u32>,
}

#[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    id: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    amount: Option<u32>,
}

fn new_line(id: u32) -> Line {
    Line { id, amount: None }
}

fn edit_text(stored: &str, change: impl FnOnce(&mut Order)) -> String {
    let mut order = serde_json::from_str(stored).unwrap();
    change(&mut order);
    serialize_keeping(stored.as_bytes(), &order).unwrap()
}

fn edit(stored: &Value, change: impl FnOnce(&mut Order)) -> Value {
    serde_json::from_str(&edit_text(&stored.to_string(), change)).unwrap()
}

#[test]
fn unknown_fields_are_kept_at_every_depth() {
    let stored = json!({"total": 1, "a\"b": [null], "first": {"id": 1, "size": "L"}});
    let edited = edit(&stored, |order| order.first = Some(new_line(2)));
    assert_eq!(
        edited,
        json!({"total": 1, "a\"b": [null], "first": {"id": 2, "size": "L"}})
    );
}

#[test]
fn what_the_change_removes_stays_removed() {
    let stored = json!({"total": 1, "first": {"id": 1, "x": 1}, "notes": {"a": "1", "b": "2"}});
    let edited = edit(&stored, |order| {
        (order.total, order.first) = (None, None);
        order.notes.remove("a");
    });
    assert_eq!(edited, json!({"notes": {"b": "2"}}));
}

#[test]
fn a_field_that_is_read_under_an_alias_is_not_unknown() {
    let stored = json!({"a": 1, "count": 1, "z": 2});
    let changed = edit(&stored, |order| order.total = Some(2));
    assert_eq!(changed, json!({"a": 1, "total": 2, "z": 2}));
    let removed = edit(&stored, |order| order.total = None);
    assert_eq!(removed, json!({"a": 1, "z": 2}));
}

#[test]
fn numbers_keep_their_digits() {
    let stored = r#"{"rate":0.12345678901234567890123}"#;
    let edited = edit_text(stored, |order| order.total = Some(u128::MAX));
    let total = u128::MAX;
    assert_eq!(
        edited,
        format!(r#"{{"total":{total},"rate":0.12345678901234567890123}}"#)
    );
}

#[test]
fn the_fields_of_an_item_stay_with_that_item() {
    let line = |id: u32, x: u32| json!({"id": id, "x": x});
    let stored = json!({"lines": [line(1, 1), line(2, 2), line(3, 3)]});
    let lines = |change: fn(&mut Vec<Line>)| edit(&stored, |order| change(&mut order.lines));

    let removed = lines(|lines| lines.retain(|line| line.id != 1));
    assert_eq!(removed["lines"], json!([line(2, 2), line(3, 3)]));
    let inserted = lines(|lines| lines.insert(1, new_line(9)));
    assert_eq!(
        inserted["lines"],
        json!([line(1, 1), {"id": 9}, line(2, 2), line(3, 3)])
    );
    let replaced = lines(|lines| lines[2] = new_line(9));
    assert_eq!(
        replaced["lines"],
        json!([line(1, 1), line(2, 2), {"id": 9}])
    );

    let swapped = lines(|lines| {
        lines.truncate(2);
        lines.swap(0, 1);
        lines.iter_mut().for_each(|line| line.amount = Some(5));
    });
    assert_eq!(
        swapped["lines"],
        json!([{"id": 2, "amount": 5, "x": 2}, {"id": 1, "amount": 5, "x": 1}])
    );
}

#[test]
fn the_order_of_a_set_does_not_matter() {
    let stored = json!({"sorted": [{"id": 2, "x": 2}, {"id": 1, "x": 1}]});
    assert_eq!(
        edit(&stored, |_| {})["sorted"],
        json!([{"id": 1, "x": 1}, {"id": 2, "x": 2}])
    );

    let stored = json!({"tags": (0..50).collect::<Vec<u32>>(), "x": 1});
    assert_eq!(edit(&stored, |order| order.total = Some(1))["x"], 1);
}
