//! Tracks the damaged engine values of an open store until `repair` has fixed them.
//!
//! The list is not persisted: after a restart, reads and the scrub find the damage again.
//!
//! A block is an engine value with the records of a range of revisions.

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_core::Revision;

use crate::{codec::Key, walk::RevisionSpan};

/// Maximum number of tracked values. Further ones are found again after these are repaired.
const TRACKED_VALUES_MAX: usize = 1 << 16;

/// The damaged engine values of a store.
#[derive(Debug, Default)]
pub(crate) struct DamageTracker {
    /// The error message of each damaged value. A block can be listed under any of its revisions.
    errors_by_key: BTreeMap<Bytes, String>,
    /// The error message of a reader that could not tell which value is damaged.
    unlocated_error: Option<String>,
    /// Set when the first damage is found. Damage tends to affect several values, so the whole
    /// store should be verified.
    needs_full_scan: bool,
}

impl DamageTracker {
    /// Records a damaged value. It is assumed to explain any earlier error without a location.
    pub(crate) fn record(&mut self, key: Bytes, reason: &str) {
        self.needs_full_scan |= self.errors_by_key.is_empty();
        self.unlocated_error = None;
        if self.errors_by_key.len() < TRACKED_VALUES_MAX {
            self.errors_by_key
                .entry(key)
                .or_insert_with(|| reason.to_owned());
        }
    }

    pub(crate) fn record_block(&mut self, revision: Revision, reason: &str) {
        self.record(Key::Block(revision).to_bytes(), reason);
    }

    /// Records damage at an unknown location, unless a tracked value may explain it.
    pub(crate) fn record_unlocated_damage(&mut self, reason: &str) {
        if self.errors_by_key.is_empty() {
            self.needs_full_scan = true;
            self.unlocated_error = Some(reason.to_owned());
        }
    }

    pub(crate) fn needs_full_scan(&self) -> bool {
        self.needs_full_scan
    }

    /// Records that a full scan has finished, so that all damage is located.
    pub(crate) fn finish_full_scan(&mut self) {
        self.needs_full_scan = false;
        self.unlocated_error = None;
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        self.errors_by_key.remove(key);
    }

    pub(crate) fn remove_blocks(&mut self, span: &RevisionSpan) {
        let range = Key::Block(span.start).to_bytes()..Key::Block(span.end).to_bytes();
        let keys: Vec<_> = self
            .errors_by_key
            .range(range)
            .map(|(key, _)| key.clone())
            .collect();
        for key in &keys {
            self.remove(key);
        }
    }

    /// Ascending revisions whose blocks are damaged.
    pub(crate) fn block_revisions(&self) -> impl Iterator<Item = Revision> {
        self.errors_by_key
            .keys()
            .filter_map(|key| match Key::from_bytes(key) {
                Ok(Key::Block(revision)) => Some(revision),
                _ => None,
            })
    }

    /// The keys of the damaged values that are not blocks.
    pub(crate) fn non_block_keys(&self) -> Vec<Bytes> {
        self.errors_by_key
            .keys()
            .filter(|key| !matches!(Key::from_bytes(key), Ok(Key::Block(_))))
            .cloned()
            .collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.errors_by_key.len()
    }

    /// The error message of the first damaged value, or else of damage that is not located yet.
    pub(crate) fn first_error(&self) -> Option<&String> {
        self.errors_by_key
            .values()
            .next()
            .or(self.unlocated_error.as_ref())
    }
}
