//! The second step of a compaction: a *sweep* removes the records that can no longer be read. It
//! proceeds in *slices*, each of which covers a limited number of keys.

use bytes::Bytes;

use crate::{Revision, State};

/// The result of one slice of a sweep.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    /// The records to delete from the store, ordered by key, then by revision. Delete them as one
    /// batch or in this order: after a restart, a deletion without its puts is harmless, but a put
    /// without its deletion would bring the key back.
    pub dropped: Vec<Revision>,
    /// The cursor for the next slice; `None` if the sweep is complete.
    pub next: Option<Bytes>,
}

impl State {
    /// Removes records that the compaction has made unreachable from up to `max_keys` keys,
    /// starting at `cursor`. Subtrees of the index without such records are skipped, and their keys
    /// do not count towards `max_keys`.
    ///
    /// Start with `None` and continue with [`Swept::next`]. A compaction during a sweep only
    /// affects the keys after the cursor, so start another sweep afterwards. Reads and writes
    /// between slices are possible, and their results do not depend on the sweep.
    pub fn sweep(&mut self, cursor: Option<Bytes>, max_keys: usize) -> Swept {
        assert!(max_keys > 0, "a sweep must visit at least one key");

        let mut dropped = Vec::new();
        let from = cursor.unwrap_or_default();
        let next = self
            .index
            .sweep(&from, max_keys, self.compacted, |revision| {
                dropped.push(revision)
            });
        Swept { dropped, next }
    }
}
