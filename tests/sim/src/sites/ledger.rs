//! Records the writes that production has acknowledged, and compares them with the contents of a
//! cluster or a restore.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_archive::{ArchiveError, Restored};
use kv_core::{AuthMetadata, MetadataEntry, Range, Record, internals::Epoch};
use kv_node::Node;

use super::Checked;

/// Something that is written once, and never removed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fact {
    Key(Bytes),
    Lease(i64),
    Role(String),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Contents {
    pub revision: i64,
    pub values: BTreeMap<Bytes, Bytes>,
    metadata: BTreeSet<Fact>,
}

fn facts(entries: impl IntoIterator<Item = MetadataEntry>) -> BTreeSet<Fact> {
    let fact = |entry| match entry {
        MetadataEntry::Lease { id, .. } => Some(Fact::Lease(id)),
        MetadataEntry::Auth(AuthMetadata::Role { name, .. }) => Some(Fact::Role(name)),
        _ => None,
    };
    entries.into_iter().filter_map(fact).collect()
}

impl Contents {
    pub(super) fn of_node(node: &Node) -> Contents {
        let all = Range {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Range::default()
        };
        let read = node.store().range(&all).expect("no store is damaged here");
        Contents {
            revision: node.store().revision(),
            values: read
                .result
                .kvs
                .into_iter()
                .map(|kv| (kv.key, kv.value))
                .collect(),
            metadata: node.store().with_state(|state| facts(state.metadata())),
        }
    }

    pub(super) fn of_restore(restored: &Restored) -> Result<Contents, ArchiveError> {
        let mut values = BTreeMap::new();
        for record in restored.records() {
            match record?.1 {
                Record::Put(kv) => values.insert(kv.key, kv.value),
                Record::Delete { key } => values.remove(&key),
            };
        }
        Ok(Contents {
            revision: restored.reached.revision,
            values,
            metadata: facts(restored.metadata().entries()),
        })
    }

    fn has(&self, fact: &Fact) -> bool {
        match fact {
            Fact::Key(key) => self.values.contains_key(key),
            other => self.metadata.contains(other),
        }
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The acknowledged writes, each with the revision after it.
    facts: Vec<(i64, Fact)>,
    acknowledged: u64,
}

impl Ledger {
    pub(super) fn add(&mut self, revision: i64, fact: Fact) {
        self.facts.push((revision, fact));
        self.acknowledged += 1;
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Fails unless nothing is missing.
    pub(super) fn check_whole(&self, contents: &Contents) -> Checked {
        match self.facts.iter().find(|(_, fact)| !contents.has(fact)) {
            Some((revision, fact)) => Err(format!(
                "{fact:?}, acknowledged at revision {revision}, is lost"
            )),
            None => Ok(()),
        }
    }

    /// Fails unless it has all keys up to a revision, and lacks none before the last that it has.
    pub(super) fn check_keys(&self, contents: &Contents, least: i64) -> Checked {
        let keys = self
            .facts
            .iter()
            .filter(|(_, fact)| matches!(fact, Fact::Key(_)));
        // What a cluster has written since a forced promotion says nothing about the writes before
        // it.
        let has_gap = |revision: i64| least < Epoch::from_revision(revision).first_revision();
        let through = keys
            .clone()
            .filter(|(revision, fact)| contents.has(fact) && !has_gap(*revision))
            .map(|(revision, _)| *revision)
            .fold(least, i64::max);
        match keys
            .clone()
            .find(|(revision, fact)| *revision <= through && !contents.has(fact))
        {
            Some((revision, fact)) => Err(format!(
                "{fact:?} of revision {revision} is lost, although everything up to {through} was safe"
            )),
            None => Ok(()),
        }
    }

    /// Accepts that a disaster has left only this.
    pub(super) fn write_off(&mut self, contents: &Contents) {
        self.facts.retain(|(_, fact)| contents.has(fact));
    }
}
