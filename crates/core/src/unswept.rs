//! Lists the records that a store must contain according to the key index. The repair of a damaged
//! block checks replacement records against this list.
//!
//! A *record* is a stored put or deletion, and a *block* is a group of records on disk. A
//! `RecordHead` describes a record without its value.

use bytes::Bytes;

use crate::history::HistoryEntry;
use crate::restore::history_entry;
use crate::{RecordHead, Revision, State};

/// A write that has not been swept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsweptWrite {
    /// The key that was written.
    pub key: Bytes,
    /// Whether a read or a watch can still need the write. If not, the next sweep removes it.
    pub is_retained: bool,
    entry: HistoryEntry,
}

impl UnsweptWrite {
    /// Scans up to `max_keys` keys, and appends to `writes` those of their writes whose revision
    /// satisfies `is_wanted`. Returns the key to continue with, or `None` after the last key.
    pub fn collect(
        state: &State,
        from: &[u8],
        mut max_keys: usize,
        is_wanted: impl Fn(Revision) -> bool,
        writes: &mut Vec<UnsweptWrite>,
    ) -> Option<Bytes> {
        let mut next_key = None;
        state.index.visit_all(from, |key, history| {
            if max_keys == 0 {
                next_key = Some(key.to_vec().into());
                return false;
            }
            max_keys -= 1;

            let entries = history.iter().filter(|entry| is_wanted(entry.revision()));
            writes.extend(entries.map(|entry| UnsweptWrite {
                key: key.to_vec().into(),
                is_retained: history.is_retained(entry.revision(), state.compacted),
                entry: *entry,
            }));
            // Continue with the next key.
            true
        });
        next_key
    }

    /// The revision of the write's record.
    pub fn revision(&self) -> Revision {
        self.entry.revision()
    }

    /// Whether the write deleted the key.
    pub fn is_deletion(&self) -> bool {
        self.entry.is_deletion()
    }

    /// Whether a record has this write's key, version, creation revision and length.
    pub fn matches(&self, head: RecordHead<'_>) -> bool {
        history_entry(self.revision(), head)
            .is_ok_and(|(key, entry)| key == self.key && entry == self.entry)
    }
}
