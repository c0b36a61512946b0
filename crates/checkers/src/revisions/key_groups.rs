//! Groups keys that depend on each other: two keys are in the same group if a write changes or
//! compares both. A contradiction in one group cannot be resolved by a different choice in another
//! group.

use std::collections::{HashMap, HashSet};

use crate::call::{Call, CallOp, Span};
use crate::history::{Keys, Record, Request};
use crate::names::{Id, Names, owner_key};

/// The groups of keys, as a disjoint-set forest.
pub(super) struct KeyGroups(Vec<Id>);

impl KeyGroups {
    pub(super) fn of(history: &[Record], names: &Names) -> KeyGroups {
        let mut key_groups = KeyGroups((0..names.len() as Id).collect());
        let mut leases: HashMap<i64, Id> = HashMap::new();
        let mut ranges: HashSet<&str> = HashSet::new();
        for record in history {
            let attached = match &record.request {
                Request::Put {
                    key,
                    lease: Some(lease),
                    ..
                } => names.id(key).map(|id| (*lease, id)),
                Request::LockAcquire {
                    name,
                    lease: Some(lease),
                } => names.id(&owner_key(name, *lease)).map(|id| (*lease, id)),
                Request::Txn(_) => None,
                Request::Delete {
                    keys: Keys::Prefix(_),
                } => None,
                _ => continue,
            };
            if let Some((lease, id)) = attached {
                let first = *leases.entry(lease).or_insert(id);
                key_groups.join(first, id);
            }
            if let Some(call) = Call::of(&record.request) {
                key_groups.join_call(&call, names, &mut ranges, &mut leases);
            }
        }
        key_groups
    }

    fn join_call<'a>(
        &mut self,
        call: &Call<'a>,
        names: &Names,
        ranges: &mut HashSet<&'a str>,
        leases: &mut HashMap<i64, Id>,
    ) {
        let mut first: Option<Id> = None;
        let mut join = |key_groups: &mut KeyGroups, id: Id| {
            let first = *first.get_or_insert(id);
            key_groups.join(first, id);
        };
        for id in call.compares.iter().filter_map(|(key, _)| names.id(key)) {
            join(self, id);
        }
        for act in call.then.iter().chain(&call.otherwise) {
            match act {
                CallOp::Read(_) => {}
                CallOp::Put { key, lease, .. } => {
                    if let Some(id) = names.id(key) {
                        join(self, id);
                        if let Some(lease) = lease {
                            let of_lease = *leases.entry(*lease).or_insert(id);
                            join(self, of_lease);
                        }
                    }
                }
                // All keys of a range are joined the first time; after that, one of them represents
                // the range.
                CallOp::Delete(span) => {
                    let ids = names.ids(*span);
                    let known = matches!(span, Span::Prefix(prefix) if !ranges.insert(prefix));
                    let count = if known { 1 } else { ids.len() };
                    ids.take(count).for_each(|id| join(self, id));
                }
            }
        }
    }

    fn join(&mut self, one: Id, other: Id) {
        let one = self.group_shortened(one);
        let other = self.group_shortened(other);
        self.0[other as usize] = one;
    }

    fn group_shortened(&mut self, mut id: Id) -> Id {
        while self.0[id as usize] != id {
            self.0[id as usize] = self.0[self.0[id as usize] as usize];
            id = self.0[id as usize];
        }
        id
    }

    /// The group of a key: the same number for all keys of a group.
    pub(super) fn group(&self, mut id: Id) -> Id {
        while self.0[id as usize] != id {
            id = self.0[id as usize];
        }
        id
    }
}
