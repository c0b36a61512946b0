//! Groups keys that depend on each other: two keys are in the same group if a write changes or
//! compares both. When the replay of a history fails for a key, it only needs to reconsider the
//! writes to that key's group.

use std::collections::{HashMap, HashSet};

use crate::call::{CallOp, KeySpan, KvCall};
use crate::history::{Keys, Record, Request};
use crate::key_index::{KeyId, KeyIndex, lock_owner_key};

/// The groups of keys, as a disjoint-set forest.
pub(super) struct KeyGroups {
    /// The parent of each key. The root of a group is its own parent.
    parents: Vec<KeyId>,
}

impl KeyGroups {
    pub(super) fn from_history(history: &[Record], key_index: &KeyIndex) -> KeyGroups {
        let mut key_groups = KeyGroups {
            parents: (0..key_index.len() as KeyId).collect(),
        };
        let mut first_key_by_lease: HashMap<i64, KeyId> = HashMap::new();
        let mut joined_prefixes: HashSet<&str> = HashSet::new();

        for record in history {
            // The end of a lease deletes all its keys at once, so they form a group. Transactions
            // and deletions of a prefix are handled by `join_call_keys`. Other requests connect no
            // keys.
            let lease_and_key = match &record.request {
                Request::Put {
                    key,
                    lease: Some(lease),
                    ..
                } => key_index.id(key).map(|id| (*lease, id)),
                Request::LockAcquire {
                    name,
                    lease: Some(lease),
                } => key_index
                    .id(&lock_owner_key(name, *lease))
                    .map(|id| (*lease, id)),
                Request::Txn(_) => None,
                Request::Delete {
                    keys: Keys::Prefix(_),
                } => None,
                _ => continue,
            };

            if let Some((lease, id)) = lease_and_key {
                let first = *first_key_by_lease.entry(lease).or_insert(id);
                key_groups.join_keys(first, id);
            }
            if let Some(call) = KvCall::from_request(&record.request) {
                key_groups.join_call_keys(
                    &call,
                    key_index,
                    &mut joined_prefixes,
                    &mut first_key_by_lease,
                );
            }
        }
        key_groups
    }

    /// Joins the keys that a call compares or changes, and those that share a lease with them.
    /// `joined_prefixes` are the deleted prefixes whose keys already form a group.
    fn join_call_keys<'a>(
        &mut self,
        call: &KvCall<'a>,
        key_index: &KeyIndex,
        joined_prefixes: &mut HashSet<&'a str>,
        first_key_by_lease: &mut HashMap<i64, KeyId>,
    ) {
        let mut first: Option<KeyId> = None;
        let mut add_to_group = |key_groups: &mut KeyGroups, id: KeyId| {
            let first = *first.get_or_insert(id);
            key_groups.join_keys(first, id);
        };

        for id in call
            .compares
            .iter()
            .filter_map(|(key, _)| key_index.id(key))
        {
            add_to_group(self, id);
        }

        for op in call.then.iter().chain(&call.otherwise) {
            match op {
                CallOp::Read(_) => {}
                CallOp::Put { key, lease, .. } => {
                    if let Some(id) = key_index.id(key) {
                        add_to_group(self, id);
                        if let Some(lease) = lease {
                            let lease_key = *first_key_by_lease.entry(*lease).or_insert(id);
                            add_to_group(self, lease_key);
                        }
                    }
                }
                // All keys of a range are joined the first time; after that, one of them represents
                // the range.
                CallOp::Delete(span) => {
                    let ids = key_index.ids(*span);
                    let was_already_joined = match span {
                        KeySpan::Prefix(prefix) => !joined_prefixes.insert(*prefix),
                        KeySpan::Key(_) => false,
                    };
                    let count = if was_already_joined { 1 } else { ids.len() };
                    for id in ids.take(count) {
                        add_to_group(self, id);
                    }
                }
            }
        }
    }

    fn join_keys(&mut self, a: KeyId, b: KeyId) {
        let a_root = self.find_and_compress(a);
        let b_root = self.find_and_compress(b);
        self.parents[b_root as usize] = a_root;
    }

    /// Finds the root of a key's group, and halves the path to it.
    fn find_and_compress(&mut self, mut id: KeyId) -> KeyId {
        while self.parents[id as usize] != id {
            self.parents[id as usize] = self.parents[self.parents[id as usize] as usize];
            id = self.parents[id as usize];
        }
        id
    }

    /// The group of a key: the same number for all keys of a group.
    pub(super) fn group_id(&self, mut id: KeyId) -> KeyId {
        while self.parents[id as usize] != id {
            id = self.parents[id as usize];
        }
        id
    }
}
