//! When to save the index again.

use std::sync::atomic::{AtomicU64, Ordering};

/// What a start spends on a record that is not in the saved index, besides a nanosecond for each
/// byte.
const RECORD_NS: u64 = 2_000;
/// What it spends on one that is there, but was swept since.
const DROPPED_NS: u64 = 300;
/// The index is saved once a start would spend this much for each record of the store. Saving it
/// then costs about a tenth of the writes that made it necessary, whatever the size of the store.
const TOLERATED_NS: u64 = 300;

/// Roughly how much longer a start takes because of these changes.
pub(crate) fn replay_ns(records: usize, bytes: usize, dropped: usize) -> u64 {
    records as u64 * RECORD_NS + bytes as u64 + dropped as u64 * DROPPED_NS
}

/// How far the saved index is behind.
#[derive(Debug)]
pub(crate) struct Staleness {
    /// Less than this is never worth saving.
    floor_ns: u64,
    replay_ns: AtomicU64,
    records: AtomicU64,
}

impl Staleness {
    pub(crate) fn new(floor_ns: u64, replay_ns: u64, records: u64) -> Staleness {
        Staleness {
            floor_ns,
            replay_ns: replay_ns.into(),
            records: records.into(),
        }
    }

    /// Notes changes, after which the store has this many records.
    pub(crate) fn add(&self, replay_ns: u64, records: u64) {
        self.replay_ns.fetch_add(replay_ns, Ordering::Relaxed);
        self.records.store(records, Ordering::Relaxed);
    }

    pub(crate) fn is_due(&self) -> bool {
        let tolerated = self
            .records
            .load(Ordering::Relaxed)
            .saturating_mul(TOLERATED_NS);
        self.replay_ns.load(Ordering::Relaxed) > tolerated.max(self.floor_ns)
    }

    /// Whether anything has changed since the last copy, and the store has at most this many
    /// records.
    pub(crate) fn is_behind_within(&self, records: u64) -> bool {
        self.replay_ns.load(Ordering::Relaxed) > 0
            && self.records.load(Ordering::Relaxed) <= records
    }

    /// Called when a copy is begun.
    pub(crate) fn reset(&self) {
        self.replay_ns.store(0, Ordering::Relaxed);
    }
}
