//! Records the writes that the primary cluster has acknowledged, and compares them with the
//! contents of a cluster or a restore.
//!
//! A *forced promotion* makes a standby cluster take over without the primary, and skips
//! revisions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_archive::{ArchiveError, Restored};
use kv_core::{AuthMetadata, MetadataEntry, Range, Record};
use kv_node::Node;

use super::CheckResult;

/// No run writes this many revisions, and a skip leaves out more within half a second.
const SKIPPED_REVISIONS_MIN: i64 = 20_000;

/// Whether a skip lies between two revisions.
pub(super) fn has_skipped(from: i64, to: i64) -> bool {
    to - from > SKIPPED_REVISIONS_MIN
}

/// Something that is written once, and never removed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrackedWrite {
    Key(Bytes),
    Lease(i64),
    Role(String),
}

/// The keys, leases and roles of a cluster or a restored archive.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Contents {
    pub revision: i64,
    pub values: BTreeMap<Bytes, Bytes>,
    metadata: BTreeSet<TrackedWrite>,
}

fn metadata_writes(entries: impl IntoIterator<Item = MetadataEntry>) -> BTreeSet<TrackedWrite> {
    entries
        .into_iter()
        .filter_map(|entry| match entry {
            MetadataEntry::Lease { id, .. } => Some(TrackedWrite::Lease(id)),
            MetadataEntry::Auth(AuthMetadata::Role { name, .. }) => Some(TrackedWrite::Role(name)),
            _ => None,
        })
        .collect()
}

impl Contents {
    pub(super) fn from_node(node: &Node) -> Contents {
        let all_keys = Range {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Range::default()
        };
        let read = node
            .store()
            .range(&all_keys)
            .expect("no store is damaged here");

        Contents {
            revision: node.store().revision(),
            values: read
                .result
                .kvs
                .into_iter()
                .map(|kv| (kv.key, kv.value))
                .collect(),
            metadata: node
                .store()
                .with_state(|state| metadata_writes(state.metadata())),
        }
    }

    pub(super) fn from_restore(restored: &Restored) -> Result<Contents, ArchiveError> {
        let mut values = BTreeMap::new();
        for record in restored.records() {
            let (_revision, record) = record?;
            match record {
                Record::Put(kv) => values.insert(kv.key, kv.value),
                Record::Delete { key } => values.remove(&key),
            };
        }

        Ok(Contents {
            revision: restored.reached.revision,
            values,
            metadata: metadata_writes(restored.metadata().entries()),
        })
    }

    fn contains(&self, write: &TrackedWrite) -> bool {
        match write {
            TrackedWrite::Key(key) => self.values.contains_key(key),
            other => self.metadata.contains(other),
        }
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    /// The acknowledged writes, each with the revision after it.
    writes: Vec<(i64, TrackedWrite)>,
    /// The number of acknowledged writes, including those that `forget_lost_writes` has removed.
    acknowledged_count: u64,
    /// The highest revision that any cluster has acknowledged, even if its write was lost.
    pub highest_revision: i64,
}

impl Ledger {
    pub(super) fn add(&mut self, revision: i64, write: TrackedWrite) {
        self.writes.push((revision, write));
        self.acknowledged_count += 1;
    }

    pub(super) fn acknowledged_count(&self) -> u64 {
        self.acknowledged_count
    }

    /// Checks that `contents` has every acknowledged write.
    pub(super) fn check_no_lost_writes(&self, contents: &Contents) -> CheckResult {
        match self
            .writes
            .iter()
            .find(|(_, write)| !contents.contains(write))
        {
            Some((revision, write)) => Err(format!(
                "{write:?}, acknowledged at revision {revision}, is lost"
            )),
            None => Ok(()),
        }
    }

    /// Checks that `contents` has all keys up to `safe_revision`. Later keys may be lost, but only
    /// from some revision on: there must be no gap before a key that has survived.
    pub(super) fn check_keys_up_to(&self, contents: &Contents, safe_revision: i64) -> CheckResult {
        let keys = self
            .writes
            .iter()
            .filter(|(_, write)| matches!(write, TrackedWrite::Key(_)));

        // All keys up to the newest surviving key are required. Keys beyond a skip are ignored
        // here, because they were written after a forced promotion, which may have lost earlier
        // ones.
        let required_revision = keys
            .clone()
            .filter(|(revision, write)| {
                contents.contains(write) && !has_skipped(safe_revision, *revision)
            })
            .map(|(revision, _)| *revision)
            .fold(safe_revision, i64::max);

        match keys
            .clone()
            .find(|(revision, write)| *revision <= required_revision && !contents.contains(write))
        {
            Some((revision, write)) => Err(format!(
                "{write:?} of revision {revision} is lost, although everything up to {required_revision} was safe"
            )),
            None => Ok(()),
        }
    }

    /// Stops tracking the writes that `contents` lacks, after a disaster that was allowed to lose
    /// them.
    pub(super) fn forget_lost_writes(&mut self, contents: &Contents) {
        self.writes.retain(|(_, write)| contents.contains(write));
    }
}
