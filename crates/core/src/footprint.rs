//! Estimates the memory that a state takes, for the quota.
//!
//! The estimate depends only on the contents, so members with the same contents agree on it, and a
//! restart does not change it. The sizes therefore assume the worst case: vectors that have just
//! grown, half-empty B-trees, and keys without a common prefix. They include the allocator's
//! overhead.

use crate::history::History;
use crate::key::Key;

/// A put or a deletion: 32 bytes in a list that grows by half.
const WRITE_BYTES: u64 = 48;
/// A lease: two entries in the table of leases, and one each in the store's engine and among the
/// leader's renewals.
pub(crate) const LEASE_BYTES: u64 = 224;
/// The first node of a lease's set of keys.
pub(crate) const LEASE_SET_BYTES: u64 = 288;

/// A key in the index, with its writes. Pages have spare capacity, and inner pages repeat some
/// keys.
///
/// A key of which only the deletion is left counts half. A compaction keeps the deletions of its
/// own revision, and a full store makes no later revision: otherwise, deleting all keys and
/// compacting would leave it full forever.
pub(crate) fn of_key(key_bytes: usize, history: &History) -> u64 {
    let bytes = 24 + key_bytes as u64 * 6 / 5 + history.len() as u64 * WRITE_BYTES;
    let is_gone = history.len() == 1 && history.live().is_none();
    if is_gone { bytes / 2 } else { bytes }
}

/// Changes the history of a key, and keeps the total of [`of_key`] current.
pub(crate) fn track<T>(
    total: &mut u64,
    key_bytes: usize,
    history: &mut History,
    change: impl FnOnce(&mut History) -> T,
) -> T {
    *total -= of_key(key_bytes, history);
    let result = change(history);
    *total += of_key(key_bytes, history);
    result
}

/// What a key takes in addition while it is attached to a lease: two entries, which share a copy of
/// a long key.
pub(crate) fn of_attachment(key: &[u8]) -> u64 {
    let copy = if key.len() > Key::INLINE_BYTES {
        32 + key.len()
    } else {
        0
    };
    112 + copy as u64
}
