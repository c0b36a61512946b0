//! A tiny store with revisions, and known bugs that can be enabled. It shares no code with the
//! model of the checkers.

use std::collections::BTreeMap;

use quorate_checkers::history::*;

pub(super) const NS_PER_S: u64 = 1_000_000_000;

/// The bugs that can be enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    None,
    /// A linearizable read returns an old state.
    StaleRead,
    /// A write is acknowledged and then lost; the next one gets its revision.
    LostWrite,
    /// A write takes effect twice.
    DoubleApply,
    /// A write is executed, but reported as failed.
    FailedWriteExecuted,
    /// Only the first of two puts in a transaction is executed.
    TornTxn,
    /// Compare-and-set does not compare.
    SkippedCompare,
    /// A serializable read of several keys mixes two states.
    MixedRead,
    /// A lock is granted while another client holds it.
    TwoLockOwners,
    /// A lease ends after half its TTL.
    EarlyLeaseExpiry,
    /// An acknowledged element of a set is missing.
    LostSetElement,
}

/// A revision and its events.
pub(crate) struct Commit {
    pub(crate) at_ns: u64,
    pub(crate) revision: u64,
    pub(crate) events: Vec<Event>,
}

pub(crate) struct Lease {
    pub(crate) ttl_s: u64,
    pub(crate) expires_at_ns: u64,
}

pub(crate) struct Store {
    pub(crate) revision: u64,
    /// The current state of each key.
    pub(crate) current: BTreeMap<String, KeyValue>,
    pub(crate) commits: Vec<Commit>,
    pub(crate) leases: BTreeMap<i64, Lease>,
    pub(crate) now_ns: u64,
    pub(crate) bug: Bug,
    /// The revision with which to acknowledge a write that `Bug::LostWrite` has just undone.
    pub(crate) lost_write_revision: Option<u64>,
    /// How often the bug occurred.
    pub(crate) bug_occurrences: u64,
}

impl Store {
    pub(crate) fn new(bug: Bug) -> Store {
        Store {
            revision: 1,
            current: BTreeMap::new(),
            commits: Vec::new(),
            leases: BTreeMap::new(),
            now_ns: 0,
            bug,
            lost_write_revision: None,
            bug_occurrences: 0,
        }
    }

    /// The state after a revision.
    pub(crate) fn state_at(&self, revision: u64) -> BTreeMap<String, KeyValue> {
        let mut state = BTreeMap::new();
        for event in self
            .commits
            .iter()
            .take_while(|commit| commit.revision <= revision)
            .flat_map(|commit| &commit.events)
        {
            match event {
                Event::Put { kv, .. } => state.insert(kv.key.clone(), kv.clone()),
                Event::Delete { key, .. } => state.remove(key),
            };
        }
        state
    }

    pub(crate) fn read(state: &BTreeMap<String, KeyValue>, keys: &Keys) -> Vec<KeyValue> {
        match keys {
            Keys::Key(key) => state.get(key).cloned().into_iter().collect(),
            Keys::Prefix(prefix) => {
                let entries = state.range(prefix.clone()..);
                entries
                    .map(|(_, kv)| kv)
                    .take_while(|kv| kv.key.starts_with(prefix))
                    .cloned()
                    .collect()
            }
        }
    }

    pub(crate) fn evaluate_compare(&self, compare: &Compare) -> bool {
        let kv = self.current.get(&compare.key);
        match &compare.is {
            RecordedCondition::Value(value) => kv.is_some_and(|kv| kv.value == *value),
            RecordedCondition::Version(version) => kv.map_or(0, |kv| kv.version) == *version,
            RecordedCondition::CreateRevision(revision) => {
                kv.map_or(0, |kv| kv.create_revision) == *revision
            }
            RecordedCondition::ModRevision(revision) => {
                kv.map_or(0, |kv| kv.mod_revision) == *revision
            }
        }
    }

    pub(crate) fn apply_txn(&mut self, txn: &Txn) -> TxnReply {
        let succeeded = txn
            .compares
            .iter()
            .all(|compare| self.evaluate_compare(compare));
        let ops = if succeeded { &txn.then } else { &txn.otherwise };

        let revision = self.revision + 1;
        let mut events = Vec::new();
        let results = ops
            .iter()
            .map(|op| match op {
                Op::Read(keys) => OpReply::Read(Store::read(&self.current, keys)),
                Op::Put { key, value, lease } => {
                    events.push(self.put(key, value, *lease, revision));
                    OpReply::Put
                }
                Op::Delete(keys) => {
                    let existing = Store::read(&self.current, keys);
                    events.extend(existing.iter().map(|kv| self.delete(&kv.key, revision)));
                    OpReply::Delete(existing.len() as u64)
                }
            })
            .collect();

        self.commit(events);
        TxnReply { succeeded, results }
    }

    fn put(&mut self, key: &str, value: &str, lease: Option<i64>, revision: u64) -> Event {
        let prev = self.current.get(key).cloned();
        let kv = KeyValue {
            key: key.into(),
            value: value.into(),
            create_revision: prev.as_ref().map_or(revision, |prev| prev.create_revision),
            mod_revision: revision,
            version: prev.as_ref().map_or(1, |prev| prev.version + 1),
            lease,
        };
        self.current.insert(key.into(), kv.clone());
        Event::Put { kv, prev }
    }

    fn delete(&mut self, key: &str, revision: u64) -> Event {
        Event::Delete {
            key: key.into(),
            revision,
            prev: self.current.remove(key),
        }
    }

    fn commit(&mut self, events: Vec<Event>) {
        if !events.is_empty() {
            self.revision += 1;
            self.commits.push(Commit {
                at_ns: self.now_ns,
                revision: self.revision,
                events,
            });
        }
    }

    /// Ends expired leases.
    pub(crate) fn expire_leases(&mut self) {
        let expired: Vec<i64> = self
            .leases
            .iter()
            .filter(|(_, lease)| self.is_expired(lease))
            .map(|(id, _)| *id)
            .collect();

        for lease in expired {
            let is_early = self.leases[&lease].expires_at_ns > self.now_ns;
            if is_early {
                self.bug_occurrences += 1;
            }
            self.revoke_lease(lease);
        }
    }

    fn is_expired(&self, lease: &Lease) -> bool {
        // With the bug, a lease expires half of its TTL too early.
        let early_ns = if self.bug == Bug::EarlyLeaseExpiry {
            lease.ttl_s * NS_PER_S / 2
        } else {
            0
        };
        lease.expires_at_ns.saturating_sub(early_ns) <= self.now_ns
    }

    pub(crate) fn revoke_lease(&mut self, lease: i64) {
        self.leases.remove(&lease);
        let attached_keys: Vec<String> = self
            .current
            .values()
            .filter(|kv| kv.lease == Some(lease))
            .map(|kv| kv.key.clone())
            .collect();

        let revision = self.revision + 1;
        let events = attached_keys
            .iter()
            .map(|key| self.delete(key, revision))
            .collect();
        self.commit(events);
    }

    /// Undoes the last revision, as if the store had lost it.
    pub(crate) fn undo_last_revision(&mut self) {
        self.commits.pop();
        self.revision -= 1;
        self.current = self.state_at(self.revision);
    }
}
