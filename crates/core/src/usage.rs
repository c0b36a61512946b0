//! The space that keys use, including their history.
//!
//! Usage depends only on replicated state. A write stops counting when a compaction makes it
//! obsolete, rather than when a node removes it, because nodes do that at different times.

/// The bytes that a prefix quota charges for each put or deletion, in addition to its key and
/// value. The store's quota charges the same for the write's entry in the key index, so small
/// writes cannot fill the store unnoticed.
pub const WRITE_OVERHEAD_BYTES: u64 = 120;

/// The space that a set of keys uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyUsage {
    /// The size of current values and uncompacted writes, with their keys and overhead.
    pub bytes: u64,
    /// The number of keys that exist now.
    pub keys: u64,
}
