//! A simple model of the store: the current state of every key, and all changes so far.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::call::{CallOp, CallResponse, Condition, KeySpan, KvCall, OpResponse};
use crate::history::KeyValue;
use crate::key_index::{KeyId, KeyIndex};

/// The state of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyState<'a> {
    pub(crate) value: &'a str,
    pub(crate) create_revision: u64,
    pub(crate) mod_revision: u64,
    pub(crate) version: u64,
    pub(crate) lease: Option<i64>,
}

/// One change of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyChange<'a> {
    pub(crate) revision: u64,
    pub(crate) key: KeyId,
    pub(crate) before: Option<KeyState<'a>>,
    pub(crate) after: Option<KeyState<'a>>,
}

/// The result that the model computes for a KV operation.
pub(super) struct CallResult<'a> {
    succeeded: bool,
    results: Vec<OpResult<'a>>,
}

/// A difference between the result and the response that a client received.
pub(super) struct Difference {
    /// What the model expected, for explanations.
    pub(super) text: String,
    /// The affected key, if it is a single one.
    pub(super) key: Option<KeyId>,
}

impl Difference {
    fn without_key(text: String) -> Difference {
        Difference { text, key: None }
    }
}

enum OpResult<'a> {
    Kvs(Vec<(KeyId, KeyState<'a>)>),
    Put,
    Deleted(u64),
}

/// The store.
pub(super) struct ModelStore<'a> {
    /// Numbers all keys of the history in key order. A `KeyId` is such a number.
    pub(super) key_index: &'a KeyIndex,
    states: Vec<Option<KeyState<'a>>>,
    /// Every change, in revision order.
    pub(super) changes: Vec<KeyChange<'a>>,
}

impl<'a> ModelStore<'a> {
    pub(super) fn new(key_index: &'a KeyIndex) -> ModelStore<'a> {
        ModelStore {
            key_index,
            states: vec![None; key_index.len()],
            changes: Vec::new(),
        }
    }

    /// Executes a call as this revision. All compares use the state before it.
    pub(super) fn execute(&mut self, call: &KvCall<'a>, revision: u64) -> CallResult<'a> {
        let succeeded = call
            .compares
            .iter()
            .all(|(key, condition)| self.is_condition_met(key, *condition));
        let ops = if succeeded {
            &call.then
        } else {
            &call.otherwise
        };

        let results = ops.iter().map(|op| self.execute_op(op, revision)).collect();
        CallResult { succeeded, results }
    }

    fn is_condition_met(&self, key: &str, condition: Condition<'_>) -> bool {
        let state = self
            .key_index
            .id(key)
            .and_then(|id| self.states[id as usize]);
        match condition {
            Condition::Value(expected) => state.is_some_and(|state| state.value == expected),
            Condition::Version(expected) => state.map_or(0, |state| state.version) == expected,
            Condition::CreateRevision(expected) => self.create_revision(key) == expected,
            Condition::ModRevision(expected) => {
                state.map_or(0, |state| state.mod_revision) == expected
            }
        }
    }

    fn execute_op(&mut self, op: &CallOp<'a>, revision: u64) -> OpResult<'a> {
        match op {
            CallOp::Read(span) => OpResult::Kvs(self.read(*span)),
            CallOp::Put { key, value, lease } => {
                self.put(key, value, *lease, revision);
                OpResult::Put
            }
            CallOp::Delete(span) => OpResult::Deleted(self.delete(*span, revision)),
        }
    }

    fn read(&self, span: KeySpan<'_>) -> Vec<(KeyId, KeyState<'a>)> {
        self.key_index
            .ids(span)
            .filter_map(|id| Some((id, self.states[id as usize]?)))
            .collect()
    }

    pub(super) fn put(&mut self, key: &str, value: &'a str, lease: Option<i64>, revision: u64) {
        let id = self
            .key_index
            .id(key)
            .expect("every key of a put occurs in the history");

        let before = self.states[id as usize];
        let after = KeyState {
            value,
            create_revision: before.map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            version: before.map_or(0, |before| before.version) + 1,
            lease,
        };
        self.change_key(id, Some(after), revision);
    }

    pub(super) fn delete(&mut self, span: KeySpan<'_>, revision: u64) -> u64 {
        let existing = self.read(span);
        for (id, _) in &existing {
            self.change_key(*id, None, revision);
        }
        existing.len() as u64
    }

    /// Deletes all keys that are attached to a lease.
    pub(super) fn end_lease(&mut self, lease: i64, revision: u64) {
        for id in self.attached_keys(lease) {
            self.change_key(id, None, revision);
        }
    }

    /// All keys that are attached to a lease.
    pub(super) fn attached_keys(&self, lease: i64) -> Vec<KeyId> {
        (0..self.states.len() as KeyId)
            .filter(|&id| self.states[id as usize].is_some_and(|state| state.lease == Some(lease)))
            .collect()
    }

    /// The lowest creation revision among those of `keys` that exist.
    pub(super) fn oldest_create_revision(&self, keys: Range<KeyId>) -> Option<u64> {
        let existing = keys.filter_map(|id| self.states[id as usize]);
        existing.map(|state| state.create_revision).min()
    }

    /// The revision that created a key; 0 if it does not exist.
    pub(super) fn create_revision(&self, key: &str) -> u64 {
        let state = self
            .key_index
            .id(key)
            .and_then(|id| self.states[id as usize]);
        state.map_or(0, |state| state.create_revision)
    }

    pub(super) fn is_absent(&self, key: &str) -> bool {
        self.key_index
            .id(key)
            .is_none_or(|id| self.states[id as usize].is_none())
    }

    /// The lease that `key` is attached to, or the leases of all keys if `key` is `None`.
    pub(super) fn attached_leases(&self, key: Option<&str>) -> BTreeSet<i64> {
        let ids = match key {
            Some(key) => self.key_index.ids(KeySpan::Key(key)),
            None => 0..self.states.len() as KeyId,
        };
        ids.filter_map(|id| self.states[id as usize]?.lease)
            .collect()
    }

    /// Gives a key the state `after`, or deletes it if that is `None`, and logs the change.
    fn change_key(&mut self, key: KeyId, after: Option<KeyState<'a>>, revision: u64) {
        let before = std::mem::replace(&mut self.states[key as usize], after);
        self.changes.push(KeyChange {
            revision,
            key,
            before,
            after,
        });
    }

    /// Undoes all changes except the first `change_count` ones.
    pub(super) fn roll_back_to(&mut self, change_count: usize) {
        while self.changes.len() > change_count {
            if let Some(change) = self.changes.pop() {
                self.states[change.key as usize] = change.before;
            }
        }
    }

    /// Like [`ModelStore::roll_back_to`], and returns the undone changes.
    pub(super) fn roll_back_and_take_changes(&mut self, change_count: usize) -> Vec<KeyChange<'a>> {
        let undone = self.changes[change_count..].to_vec();
        self.roll_back_to(change_count);
        undone
    }
}

impl CallResult<'_> {
    /// The first difference between this result and the response that a client received.
    pub(super) fn find_difference(
        &self,
        response: &CallResponse<'_>,
        key_index: &KeyIndex,
    ) -> Option<Difference> {
        if self.succeeded != response.succeeded {
            let outcome = if self.succeeded { "succeed" } else { "fail" };
            return Some(Difference::without_key(format!("the compares {outcome}")));
        }
        if self.results.len() != response.results.len() {
            return Some(Difference::without_key(format!(
                "the executed branch has {} operations",
                self.results.len()
            )));
        }

        self.results
            .iter()
            .zip(&response.results)
            .find_map(|(result, op_response)| result.find_difference(op_response, key_index))
    }
}

impl OpResult<'_> {
    fn find_difference(
        &self,
        response: &OpResponse<'_>,
        key_index: &KeyIndex,
    ) -> Option<Difference> {
        let text = match (self, response) {
            (OpResult::Put, OpResponse::Put) => return None,
            (OpResult::Deleted(count), OpResponse::Deleted(actual)) if count == actual => {
                return None;
            }
            (OpResult::Deleted(count), OpResponse::Deleted(_)) => {
                format!("there were {count} keys to delete")
            }
            (OpResult::Kvs(kvs), OpResponse::Kvs(actual)) => {
                return find_read_difference(kvs, actual, key_index);
            }
            (OpResult::Kvs(kvs), OpResponse::Elements(actual)) => {
                // A set stores each element as the value of a key that consists of the set's prefix
                // and the element.
                let is_same_set = kvs.len() == actual.len()
                    && kvs.iter().zip(*actual).all(|((id, state), element)| {
                        state.value == element && key_index.key(*id).ends_with(element.as_str())
                    });
                if is_same_set {
                    return None;
                }
                format!("the set had {} elements", kvs.len())
            }
            _ => "another type of response was expected".into(),
        };
        Some(Difference::without_key(text))
    }
}

fn find_read_difference(
    expected: &[(KeyId, KeyState<'_>)],
    actual: &[KeyValue],
    key_index: &KeyIndex,
) -> Option<Difference> {
    let unexpected_key = |kv: &KeyValue| Difference {
        text: format!("there was no {}", kv.key),
        key: key_index.id(&kv.key),
    };

    let mut actual = actual.iter().peekable();
    for (id, state) in expected {
        let name = key_index.key(*id);
        // Both lists are in key order, so a smaller key in the response does not exist in the
        // model.
        let kv = actual.next_if(|kv| *kv.key <= *name);
        if let Some(kv) = kv
            && *kv.key != *name
        {
            return Some(unexpected_key(kv));
        }
        if !kv.is_some_and(|kv| state.matches(name, kv)) {
            return Some(Difference {
                text: format!("there was {}", state.describe(name)),
                key: Some(*id),
            });
        }
    }

    actual.next().map(unexpected_key)
}

impl KeyState<'_> {
    /// Whether a client saw exactly this state.
    pub(crate) fn matches(&self, key: &str, kv: &KeyValue) -> bool {
        *kv.key == *key
            && *kv.value == *self.value
            && kv.create_revision == self.create_revision
            && kv.mod_revision == self.mod_revision
            && kv.version == self.version
            && kv.lease == self.lease
    }

    pub(crate) fn describe(&self, key: &str) -> String {
        format!(
            "{key} = {:?} (created {}, modified {}, version {})",
            self.value, self.create_revision, self.mod_revision, self.version
        )
    }
}
