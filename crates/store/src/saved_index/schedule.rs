//! When to save the index again.
//!
//! The in-memory key index is saved so that a start need not replay all records. A swept record has
//! been deleted after a compaction.

use std::sync::atomic::{AtomicU64, Ordering};

/// The time that a start spends on a record that is not in the saved index, plus one nanosecond for
/// each of its bytes.
const RECORD_REPLAY_NS: u64 = 2_000;
/// The time that a start spends on a record that is in the saved index, but was swept since.
const SWEPT_RECORD_NS: u64 = 300;
/// The index is saved once a start would spend this much for each record of the store. Saving it
/// then costs about a tenth of the writes that made it necessary, whatever the size of the store.
const TOLERATED_NS_PER_RECORD: u64 = 300;

/// Roughly how much longer a start takes because of these changes.
pub(crate) fn estimate_replay_ns(record_count: usize, bytes: usize, swept_records: usize) -> u64 {
    record_count as u64 * RECORD_REPLAY_NS + bytes as u64 + swept_records as u64 * SWEPT_RECORD_NS
}

/// How far the saved index is behind.
#[derive(Debug)]
pub(crate) struct IndexStaleness {
    /// The index is not due while `replay_ns` is below this, however small the store is.
    threshold_min_ns: u64,
    /// The estimated time that a start spends on the changes since the last save.
    replay_ns: AtomicU64,
    record_count: AtomicU64,
}

impl IndexStaleness {
    pub(crate) fn new(threshold_min_ns: u64, replay_ns: u64, record_count: u64) -> IndexStaleness {
        IndexStaleness {
            threshold_min_ns,
            replay_ns: replay_ns.into(),
            record_count: record_count.into(),
        }
    }

    /// Adds the replay time of new changes. `record_count` is the store's total after them.
    pub(crate) fn record_changes(&self, replay_ns: u64, record_count: u64) {
        self.replay_ns.fetch_add(replay_ns, Ordering::Relaxed);
        self.record_count.store(record_count, Ordering::Relaxed);
    }

    pub(crate) fn is_save_due(&self) -> bool {
        let tolerated_ns = self
            .record_count
            .load(Ordering::Relaxed)
            .saturating_mul(TOLERATED_NS_PER_RECORD);
        self.replay_ns.load(Ordering::Relaxed) > tolerated_ns.max(self.threshold_min_ns)
    }

    /// Whether anything has changed since the last save, and the store has at most this many
    /// records.
    pub(crate) fn is_stale_and_small(&self, records_max: u64) -> bool {
        self.replay_ns.load(Ordering::Relaxed) > 0
            && self.record_count.load(Ordering::Relaxed) <= records_max
    }

    /// Called when a save begins.
    pub(crate) fn reset(&self) {
        self.replay_ns.store(0, Ordering::Relaxed);
    }
}
