//! Carries the fields that a type does not know over into the changed JSON of a document.
//!
//! Three texts are compared: the *stored* one, the *known* one that the type makes of it, and the
//! *changed* one. A field is unknown if only the stored text has it. Values are copied as text, so
//! that numbers keep all their digits.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Map, Value};

type Object<'a> = BTreeMap<String, &'a RawValue>;

/// The JSON of `changed`, with the fields of `stored` that its type ignores.
pub(crate) fn serialize_keeping<T>(stored: &[u8], changed: &T) -> serde_json::Result<String>
where
    T: Serialize + DeserializeOwned,
{
    let known = to_raw_value(&serde_json::from_slice::<T>(stored)?)?;
    let changed = to_raw_value(changed)?;
    let versions = Versions {
        stored: serde_json::from_slice(stored)?,
        known: &known,
        changed: &changed,
    };

    let meaning = meaning_for::<T>(changed.get());
    let is_harmless = |fields: &Range<usize>| {
        let (merged, _) = merge(versions, |field| fields.contains(&field));
        meaning_for::<T>(&merged) == meaning
    };
    let (_, field_count) = merge(versions, |_| false);
    if field_count == 0 {
        return Ok(changed.get().to_owned());
    }

    // A field may only seem unknown, because the type reads it under an alias and writes another
    // name. Keeping such a field would undo the change or make the document invalid.
    let mut aliases = BTreeSet::new();
    find_harmful(0..field_count, &is_harmless, &mut aliases);
    Ok(merge(versions, |field| !aliases.contains(&field)).0)
}

/// Bisects, so that many harmless fields take few trials.
fn find_harmful(
    fields: Range<usize>,
    is_harmless: &impl Fn(&Range<usize>) -> bool,
    harmful: &mut BTreeSet<usize>,
) {
    if is_harmless(&fields) {
        return;
    }
    if fields.len() == 1 {
        harmful.insert(fields.start);
        return;
    }

    let middle = fields.start.midpoint(fields.end);
    find_harmful(fields.start..middle, is_harmless, harmful);
    find_harmful(middle..fields.end, is_harmless, harmful);
}

/// What the type reads in a text, in a form that can be compared. `None` if the text is invalid.
fn meaning_for<T: Serialize + DeserializeOwned>(json: &str) -> Option<Value> {
    let written = serde_json::to_string(&serde_json::from_str::<T>(json).ok()?).ok()?;
    let mut value = serde_json::from_str(&written).ok()?;
    sort_deeply(&mut value);
    Some(value)
}

/// Hash sets and hash maps are written in another order each time.
fn sort_deeply(value: &mut Value) {
    match value {
        Value::Array(items) => {
            items.iter_mut().for_each(sort_deeply);
            items.sort_by_cached_key(Value::to_string);
        }
        Value::Object(fields) => {
            fields.values_mut().for_each(sort_deeply);
            fields.sort_keys();
        }
        _ => {}
    }
}

/// One place in the three texts.
#[derive(Clone, Copy)]
struct Versions<'a> {
    stored: &'a RawValue,
    known: &'a RawValue,
    changed: &'a RawValue,
}

/// Returns the changed text with the unknown fields whose number `keeps` accepts, and the count of
/// all unknown fields.
fn merge(versions: Versions<'_>, keeps: impl Fn(usize) -> bool) -> (String, usize) {
    let mut merger = Merger {
        keeps: &keeps,
        field_count: 0,
    };
    let merged = merger.merge(versions);
    (merged, merger.field_count)
}

struct Merger<'a> {
    keeps: &'a dyn Fn(usize) -> bool,
    field_count: usize,
}

impl Merger<'_> {
    fn merge(&mut self, versions: Versions<'_>) -> String {
        let texts = [versions.stored, versions.known, versions.changed];
        if let [Some(stored), Some(known), Some(changed)] = texts.map(as_object) {
            self.merge_objects(&stored, &known, &changed)
        } else if let [Some(stored), Some(known), Some(changed)] = texts.map(as_array)
            && stored.len() == known.len()
        {
            self.merge_arrays(&stored, &known, &changed)
        } else {
            versions.changed.get().to_owned()
        }
    }

    fn merge_objects(&mut self, stored: &Object, known: &Object, changed: &Object) -> String {
        let mut fields = Vec::new();
        let mut add = |name: &str, value: &str| {
            fields.push(format!("{}:{value}", Value::from(name)));
        };

        for (name, &changed) in changed {
            match (stored.get(name), known.get(name)) {
                (Some(stored), Some(known)) => {
                    let versions = Versions {
                        stored,
                        known,
                        changed,
                    };
                    add(name, &self.merge(versions));
                }
                _ => add(name, changed.get()),
            }
        }

        for (name, value) in stored {
            if !known.contains_key(name) && !changed.contains_key(name) {
                if (self.keeps)(self.field_count) {
                    add(name, value.get());
                }
                self.field_count += 1;
            }
        }
        format!("{{{}}}", fields.join(","))
    }

    fn merge_arrays(
        &mut self,
        stored: &[&RawValue],
        known: &[&RawValue],
        changed: &[&RawValue],
    ) -> String {
        let stored_indexes = find_stored_indexes(stored, known);
        let items = changed.iter().zip(find_origins(known, changed));
        let merged = items.map(|(&changed, origin)| match origin {
            Some(index) => self.merge(Versions {
                stored: stored[stored_indexes[index]],
                known: known[index],
                changed,
            }),
            None => changed.get().to_owned(),
        });
        format!("[{}]", merged.collect::<Vec<_>>().join(","))
    }
}

/// For each changed item, the index of the known item that it stems from: an equal one, or else the
/// only one with the same first field. Positions do not show whether an item was replaced or moved.
fn find_origins(known: &[&RawValue], changed: &[&RawValue]) -> Vec<Option<usize>> {
    let mut by_text: HashMap<&str, VecDeque<usize>> = HashMap::new();
    let mut by_first_field: HashMap<(String, &str), Vec<usize>> = HashMap::new();
    for (index, item) in known.iter().enumerate() {
        by_text.entry(item.get()).or_default().push_back(index);
        if let Some(field) = first_field(item) {
            by_first_field.entry(field).or_default().push(index);
        }
    }

    let find_equal = |item: &&RawValue| by_text.get_mut(item.get())?.pop_front();
    let mut origins: Vec<Option<usize>> = changed.iter().map(find_equal).collect();

    let mut taken: BTreeSet<usize> = origins.iter().flatten().copied().collect();
    for (origin, item) in origins.iter_mut().zip(changed) {
        if origin.is_none()
            && let Some(&[index]) = first_field(item)
                .and_then(|field| by_first_field.get(&field))
                .map(Vec::as_slice)
            && taken.insert(index)
        {
            *origin = Some(index);
        }
    }
    origins
}

/// The name and the value of the field that a type has written first.
fn first_field(item: &RawValue) -> Option<(String, &str)> {
    let mut fields = serde_json::Deserializer::from_str(item.get().strip_prefix('{')?);
    let name = String::deserialize(&mut fields).ok()?;
    let value = as_object(item)?.get(&name)?.get();
    Some((name, value))
}

/// For each known item, the index of the stored one. They differ only for a set, which writes its
/// items in its own order.
fn find_stored_indexes(stored: &[&RawValue], known: &[&RawValue]) -> Vec<usize> {
    let objects = |items: &[&RawValue]| -> Option<Vec<Map<String, Value>>> {
        let parse = |item: &&RawValue| serde_json::from_str(item.get()).ok();
        items.iter().map(parse).collect()
    };
    let in_order: Vec<usize> = (0..known.len()).collect();
    let (Some(stored), Some(known)) = (objects(stored), objects(known)) else {
        return in_order;
    };

    // Items are recognized by the strings and numbers that all of them have.
    let is_common = |name: &&String| {
        let mut values = stored.iter().chain(&known).map(|item| item.get(*name));
        values.all(|value| matches!(value, Some(Value::String(_) | Value::Number(_))))
    };
    let names = known.first().into_iter().flat_map(Map::keys);
    let names: Vec<&String> = names.filter(is_common).collect();
    let identity = |item: &Map<String, Value>| -> Vec<String> {
        names.iter().map(|name| item[*name].to_string()).collect()
    };

    let mut indexes: HashMap<Vec<String>, VecDeque<usize>> = HashMap::new();
    for (index, item) in stored.iter().enumerate() {
        indexes.entry(identity(item)).or_default().push_back(index);
    }
    let found = known
        .iter()
        .map(|item| indexes.get_mut(&identity(item))?.pop_front());
    found.collect::<Option<_>>().unwrap_or(in_order)
}

fn as_object(text: &RawValue) -> Option<Object<'_>> {
    serde_json::from_str(text.get()).ok()
}

fn as_array(text: &RawValue) -> Option<Vec<&RawValue>> {
    serde_json::from_str(text.get()).ok()
}

#[cfg(test)]
mod tests;
