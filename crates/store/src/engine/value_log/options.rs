//! The settings of the engine.
//!
//! The engine appends large values to *value files*, and keeps their locations in an *index*. The
//! *manifest* is a second record of what the index holds. *Cleaning* copies the live values out of
//! a file, so that the file can be deleted.

use crate::engine::Engine;

/// Values up to this many bytes are stored *inline*, in the index itself. These are mostly the
/// applied log position and leases.
pub(super) const INLINE_BYTES_MAX: usize = 256;
/// The inline limit for critical values. Inline values are stored twice: in the index and in the
/// manifest.
const CRITICAL_INLINE_BYTES_MAX: usize = 8 << 10;

/// Functions with which the engine interprets its keys and values, which are otherwise opaque.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EngineSchema {
    /// Tells which of two states of the engine is newer, when the copies of its index differ. The
    /// number grows as batches are written, like the store's applied log index; 0 means unknown.
    pub(crate) progress: fn(&dyn Engine) -> u64,
    /// Whether losing a key's value would affect other data too, as with the store's metadata. Such
    /// values are stored in the index up to a larger size.
    pub(crate) is_critical: fn(&[u8]) -> bool,
}

impl EngineSchema {
    /// For an engine whose contents have no known meaning.
    pub(super) const NONE: EngineSchema = EngineSchema {
        progress: |_| 0,
        is_critical: |_| false,
    };
}

/// Limits, which tests reduce.
#[derive(Debug, Clone)]
pub(super) struct ValueLogOptions {
    /// The upper limit of [`ValueLogOptions::target_file_bytes`].
    pub(super) file_bytes_max: u64,
    /// Garbage that is tolerated even if there is little live data.
    pub(super) garbage_allowance_bytes: u64,
    /// Size up to which the index is not rebuilt during normal upkeep.
    pub(super) index_allowance_bytes: u64,
    /// Pending writes are committed once they reach this many bytes, which a sync of the log may
    /// have to wait for.
    pub(super) pending_bytes_max: u64,
    /// Pending writes are also committed once they reach this many entries. Reads of the index wait
    /// while it applies them, and it keeps every page that they replace.
    pub(super) pending_entries_max: usize,
    /// A commit with more entries reaches the index in several batches. It takes a single revision
    /// with thousands of leases to get there.
    pub(super) index_batch_entries_max: usize,
    /// Background work is done in short slices, during which writes wait. Each examines this many
    /// index entries.
    pub(super) entries_per_slice: usize,
    pub(super) schema: EngineSchema,
}

impl Default for ValueLogOptions {
    fn default() -> Self {
        Self {
            file_bytes_max: 32 << 20,
            garbage_allowance_bytes: 4 << 20,
            index_allowance_bytes: 16 << 20,
            pending_bytes_max: 2 << 20,
            pending_entries_max: 1024,
            index_batch_entries_max: 4096,
            entries_per_slice: 1024,
            schema: EngineSchema::NONE,
        }
    }
}

impl ValueLogOptions {
    pub(super) fn is_inline(&self, key: &[u8], value: &[u8]) -> bool {
        value.len() <= INLINE_BYTES_MAX
            || (value.len() <= CRITICAL_INLINE_BYTES_MAX && (self.schema.is_critical)(key))
    }

    /// How much cleaning may copy before it deletes a file: one file's worth, or an eighth of the
    /// live bytes. Until then, the copied values take their space twice.
    pub(super) fn copy_budget_bytes(&self, live_bytes: u64) -> u64 {
        self.target_file_bytes(live_bytes).max(live_bytes / 8)
    }

    /// The size at which a value file is full. Space is freed in whole files, so a small store has
    /// smaller ones, of about a sixteenth of its live bytes.
    pub(super) fn target_file_bytes(&self, live_bytes: u64) -> u64 {
        (live_bytes / 16).clamp(self.file_bytes_max / 8, self.file_bytes_max)
    }
}
