//! Groups keys that depend on each other: two keys are in the same group if a write changes or
//! compares both. A contradiction in one group cannot be resolved by a different choice in another
//! group.

use std::collections::{HashMap, HashSet};

use crate::call::{CallOp, KeySpan, KvCall};
use crate::history::{Keys, Record, Request};
use crate::key_index::{KeyId, KeyIndex, lock_owner_key};

/// The groups of keys, as a disjoint-set forest.
pub(super) struct KeyGroups(Vec<KeyId>);

impl KeyGroups {
    pub(super) fn from_history(history: &[Record], key_index: &KeyIndex) -> KeyGroups {
        let mut key_groups = KeyGroups((0..key_index.len() as KeyId).collect());
        let mut first_key_by_lease: HashMap<i64, KeyId> = HashMap::new();
        let mut joined_prefixes: HashSet<&str> = HashSet::new();

        for record in history {
            // The end of a lease deletes all its keys at once, so they form a group. Transactions
            // and deletions of a prefix are handled by `union_call_keys`. Other requests connect no
            // keys.
            let attached = match &record.request {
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

            if let Some((lease, id)) = attached {
                let first = *first_key_by_lease.entry(lease).or_insert(id);
                key_groups.union_keys(first, id);
            }
            if let Some(call) = KvCall::from_request(&record.request) {
                key_groups.union_call_keys(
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
    fn union_call_keys<'a>(
        &mut self,
        call: &KvCall<'a>,
        key_index: &KeyIndex,
        joined_prefixes: &mut HashSet<&'a str>,
        first_key_by_lease: &mut HashMap<i64, KeyId>,
    ) {
        let mut first: Option<KeyId> = None;
        let mut add_to_group = |key_groups: &mut KeyGroups, id: KeyId| {
            let first = *first.get_or_insert(id);
            key_groups.union_keys(first, id);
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
                    let is_joined =
                        matches!(span, KeySpan::Prefix(prefix) if !joined_prefixes.insert(prefix));
                    let count = if is_joined { 1 } else { ids.len() };
                    for id in ids.take(count) {
                        add_to_group(self, id);
                    }
                }
            }
        }
    }

    fn union_keys(&mut self, a: KeyId, b: KeyId) {
        let a_root = self.find_and_compress(a);
        let b_root = self.find_and_compress(b);
        self.0[b_root as usize] = a_root;
    }

    /// Finds the root of a key's group, and halves the path to it.
    fn find_and_compress(&mut self, mut id: KeyId) -> KeyId {
        while self.0[id as usize] != id {
            self.0[id as usize] = self.0[self.0[id as usize] as usize];
            id = self.0[id as usize];
        }
        id
    }

    /// The group of a key: the same number for all keys of a group.
    pub(super) fn group(&self, mut id: KeyId) -> KeyId {
        while self.0[id as usize] != id {
            id = self.0[id as usize];
        }
        id
    }
}
