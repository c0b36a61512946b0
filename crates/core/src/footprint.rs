//! Estimates the memory that a state takes, for the quota.
//!
//! The estimate depends only on the contents, so members with the same contents agree on it, and a
//! restart does not change it. The sizes therefore assume the worst case: vectors that have just
//! grown, half-empty B-trees, and keys without a common prefix. They include the allocator's
//! overhead.

use crate::history::KeyHistory;
use crate::key::Key;

/// A put or a deletion in a key's history: 32 bytes, plus 50% for the list's spare capacity.
const WRITE_BYTES: u64 = 48;
/// A lease: two entries in the table of leases, one in the storage engine, and one in the leader's
/// table of renewals.
pub(crate) const LEASE_BYTES: u64 = 224;
/// The first B-tree node of a lease's set of keys. It is allocated when the first key is attached.
pub(crate) const LEASE_SET_BYTES: u64 = 288;
/// A key in the index, apart from its bytes and its writes.
const INDEX_ENTRY_BYTES: u64 = 24;
/// The two entries of an attached key: in the set of its lease, and in the map from keys to leases.
const ATTACHMENT_ENTRIES_BYTES: u64 = 112;
/// The allocation of a key that is too long to be stored inline, apart from its bytes.
const KEY_ALLOCATION_BYTES: usize = 32;

/// The memory of a key in the index, with its writes. A fifth is added to the key's length, because
/// the pages of the index have spare capacity, and inner pages repeat some keys.
///
/// A key whose history consists only of its deletion counts half, so that deleting all keys and
/// compacting frees quota. A compaction keeps the deletions at the compacted revision, and a full
/// store accepts no put that would allow a later compaction, so it would otherwise stay full.
pub(crate) fn indexed_key_bytes(key_bytes: usize, history: &KeyHistory) -> u64 {
    let key_in_pages_bytes = key_bytes as u64 * 6 / 5;
    let bytes = INDEX_ENTRY_BYTES + key_in_pages_bytes + history.len() as u64 * WRITE_BYTES;

    let is_only_deletion = history.len() == 1 && history.current_put().is_none();
    if is_only_deletion { bytes / 2 } else { bytes }
}

/// Changes the history of a key, and keeps the total of [`indexed_key_bytes`] current.
pub(crate) fn update_history<T>(
    total_bytes: &mut u64,
    key_bytes: usize,
    history: &mut KeyHistory,
    update: impl FnOnce(&mut KeyHistory) -> T,
) -> T {
    *total_bytes -= indexed_key_bytes(key_bytes, history);
    let result = update(history);
    *total_bytes += indexed_key_bytes(key_bytes, history);
    result
}

/// The additional memory of a key while it is attached to a lease. Its two entries share one
/// allocation if the key is too long to be stored inline.
pub(crate) fn attached_key_bytes(key: &[u8]) -> u64 {
    let copy_bytes = if key.len() > Key::INLINE_BYTES {
        KEY_ALLOCATION_BYTES + key.len()
    } else {
        0
    };
    ATTACHMENT_ENTRIES_BYTES + copy_bytes as u64
}
