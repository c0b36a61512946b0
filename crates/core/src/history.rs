//! The history of a key: its writes in the order of their revisions.
//!
//! A store can hold a million keys, and most of them are written only once. So the latest write is
//! stored inline, and only keys with more writes have a list of older ones.
//!
//! The state of a key at a revision is its last write at or below that revision. If that is a
//! deletion, or if there is none, the key did not exist.
//!
//! A compaction turns old writes into *garbage*, which a later sweep removes.

use thin_vec::ThinVec;

use crate::Revision;
use crate::usage::WRITE_OVERHEAD_BYTES;

/// The largest revision and version that is accepted. No cluster ever reaches it, and counting up
/// from it cannot overflow.
pub(crate) const REVISION_MAX: i64 = i64::MAX / 2;

/// One write of a key, in 32 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HistoryEntry {
    main_revision: i64,
    /// The revision at which the key was created; 0 for a deletion.
    pub(crate) create_revision: i64,
    /// The number of writes since the creation, including this one; 0 for a deletion.
    pub(crate) version: i64,
    sub_revision: u32,
    /// Size of key and value, for the total size of the store.
    bytes: u32,
}

impl HistoryEntry {
    /// A put. `bytes` is the length of key and value together.
    pub(crate) fn put(
        at: Revision,
        create_revision: i64,
        version: i64,
        bytes: usize,
    ) -> HistoryEntry {
        assert!(
            version > 0 && create_revision > 0 && create_revision <= at.main,
            "version {version} created at {create_revision}, {at:?}"
        );
        HistoryEntry {
            main_revision: at.main,
            create_revision,
            version,
            sub_revision: sub_revision_to_u32(at),
            bytes: size_to_u32(bytes),
        }
    }

    /// A deletion. `bytes` is the length of the key.
    pub(crate) fn deletion(at: Revision, bytes: usize) -> HistoryEntry {
        HistoryEntry {
            main_revision: at.main,
            create_revision: 0,
            version: 0,
            sub_revision: sub_revision_to_u32(at),
            bytes: size_to_u32(bytes),
        }
    }

    pub(crate) fn revision(&self) -> Revision {
        Revision {
            main: self.main_revision,
            sub: i64::from(self.sub_revision),
        }
    }

    pub(crate) fn main_revision(&self) -> i64 {
        self.main_revision
    }

    pub(crate) fn is_deletion(&self) -> bool {
        self.version == 0
    }

    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.bytes)
    }

    /// What a prefix quota counts for this write.
    pub(crate) fn usage_bytes(&self) -> u64 {
        self.bytes() + WRITE_OVERHEAD_BYTES
    }

    /// The entry itself, unless it is a deletion.
    fn as_put(&self) -> Option<&HistoryEntry> {
        (!self.is_deletion()).then_some(self)
    }
}

fn sub_revision_to_u32(at: Revision) -> u32 {
    u32::try_from(at.sub)
        .expect("a transaction of 2^32 writes does not fit into memory; restore checks its input")
}

/// Requests are far smaller than 4 GiB. The size is only used for accounting, so it can saturate.
fn size_to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// All unswept writes of one key; never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyHistory {
    latest: HistoryEntry,
    /// The writes before it. Takes 8 bytes if there are none.
    older: ThinVec<HistoryEntry>,
}

impl KeyHistory {
    pub(crate) fn new(first: HistoryEntry) -> KeyHistory {
        KeyHistory {
            latest: first,
            older: ThinVec::new(),
        }
    }

    /// The history of these writes, which must be in order; `None` if there are none.
    pub(crate) fn from_entries(entries: &[HistoryEntry]) -> Option<KeyHistory> {
        let (&latest, older) = entries.split_last()?;
        let mut history = KeyHistory::new(latest);
        if !older.is_empty() {
            history.older.reserve_exact(older.len());
            history.older.extend_from_slice(older);
        }
        Some(history)
    }

    /// The writes, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &HistoryEntry> {
        self.older.iter().chain([&self.latest])
    }

    /// The number of writes at or below the revision `main`.
    pub(crate) fn count_writes_through(&self, main: i64) -> usize {
        self.count_while(|at| at.main <= main)
    }

    /// The lowest revision at which a compaction can turn one of these writes into garbage;
    /// `i64::MAX` if there is only one put.
    pub(crate) fn first_garbage_revision(&self) -> i64 {
        let first = self.older.first().unwrap_or(&self.latest);
        if first.is_deletion() {
            return first.main_revision;
        }
        // A put becomes garbage once the write that supersedes it is compacted.
        self.get(1).map_or(i64::MAX, HistoryEntry::main_revision)
    }

    /// What a prefix quota counts for this key: the value at the compacted revision, and all later
    /// writes.
    pub(crate) fn usage_bytes(&self, compacted: i64) -> u64 {
        let later_writes = self.iter().skip(self.count_writes_through(compacted));
        later_writes
            .chain(self.visible_put_at(compacted))
            .map(HistoryEntry::usage_bytes)
            .sum()
    }

    pub(crate) fn len(&self) -> usize {
        self.older.len() + 1
    }

    /// The write at this position, counted from the oldest.
    pub(crate) fn get(&self, i: usize) -> Option<&HistoryEntry> {
        match i.cmp(&self.older.len()) {
            std::cmp::Ordering::Less => self.older.get(i),
            std::cmp::Ordering::Equal => Some(&self.latest),
            std::cmp::Ordering::Greater => None,
        }
    }

    pub(crate) fn latest(&self) -> &HistoryEntry {
        &self.latest
    }

    /// The latest write, unless it is a deletion.
    pub(crate) fn current_put(&self) -> Option<&HistoryEntry> {
        self.latest.as_put()
    }

    pub(crate) fn push(&mut self, entry: HistoryEntry) {
        assert!(
            entry.revision() > self.latest.revision(),
            "{entry:?} after {:?}",
            self.latest
        );

        if self.older.len() == self.older.capacity() {
            // In small steps, because most keys have only a few writes between compactions.
            self.older.reserve_exact(1 + self.older.len() / 2);
        }
        self.older.push(self.latest);
        self.latest = entry;
    }

    /// Removes the latest write. If it is the only one, keeps it and returns false.
    pub(crate) fn pop(&mut self) -> bool {
        let Some(previous) = self.older.pop() else {
            return false;
        };
        self.latest = previous;
        true
    }

    /// The number of writes for whose revision `predicate` holds. These must be the first ones.
    fn count_while(&self, predicate: impl Fn(Revision) -> bool) -> usize {
        if predicate(self.latest.revision()) {
            return self.len();
        }
        self.older
            .partition_point(|entry| predicate(entry.revision()))
    }

    /// The put that a read at `main` sees; `None` if the key did not exist then.
    pub(crate) fn visible_put_at(&self, main: i64) -> Option<&HistoryEntry> {
        if self.latest.main_revision <= main {
            return self.latest.as_put();
        }
        let index = self.count_writes_through(main).checked_sub(1)?;
        self.get(index)?.as_put()
    }

    /// The put that a read just before `revision` sees; `None` if the key did not exist then.
    pub(crate) fn visible_put_before(&self, revision: Revision) -> Option<&HistoryEntry> {
        let index = self.count_while(|at| at < revision).checked_sub(1)?;
        self.get(index)?.as_put()
    }

    /// Whether the write at `revision` exists and survives a compaction at `compacted`.
    pub(crate) fn is_retained(&self, revision: Revision, compacted: i64) -> bool {
        let i = self.count_while(|at| at < revision);
        self.get(i)
            .is_some_and(|entry| entry.revision() == revision)
            && i >= self.first_retained_index(compacted)
    }

    /// The writes at or below the revision `main` that survive a compaction at `compacted`, newest
    /// first. Each comes with the put that it replaced, if that survives too.
    pub(crate) fn retained_writes_through(
        &self,
        main: i64,
        compacted: i64,
    ) -> impl Iterator<Item = (&HistoryEntry, Option<&HistoryEntry>)> {
        let first = self.first_retained_index(compacted);
        (first..self.count_writes_through(main))
            .rev()
            .filter_map(move |i| {
                let replaced = if i > first {
                    self.get(i - 1).and_then(HistoryEntry::as_put)
                } else {
                    None
                };
                Some((self.get(i)?, replaced))
            })
    }

    /// The position of the first write that is needed after a compaction.
    ///
    /// All writes from the compacted revision on are needed, because a watch can start there, and
    /// so is the write that a read at the compacted revision sees.
    fn first_retained_index(&self, compacted: i64) -> usize {
        let first_uncompacted = self.count_while(|at| at.main < compacted);

        // A read at the compacted revision sees the last write below it, unless there is one at
        // that revision.
        let is_superseded = self
            .get(first_uncompacted)
            .is_some_and(|entry| entry.main_revision == compacted);
        let is_put = |index: usize| self.get(index).is_some_and(|entry| !entry.is_deletion());
        match first_uncompacted.checked_sub(1) {
            Some(last_compacted) if !is_superseded && is_put(last_compacted) => last_compacted,
            _ => first_uncompacted,
        }
    }

    /// Removes writes that are no longer needed and passes them to `on_drop`, oldest first. Returns
    /// false if none are left: the caller must then remove the key.
    pub(crate) fn sweep(&mut self, compacted: i64, mut on_drop: impl FnMut(&HistoryEntry)) -> bool {
        let first = self.first_retained_index(compacted);
        (0..first)
            .filter_map(|i| self.get(i))
            .for_each(&mut on_drop);

        if first == self.len() {
            return false;
        }
        if first > 0 {
            self.older.drain(..first);
            self.older.shrink_to_fit();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(main: i64, sub: i64) -> Revision {
        Revision { main, sub }
    }

    fn put(revision: Revision, create_revision: i64, version: i64) -> HistoryEntry {
        let key_and_value_bytes = 2;
        HistoryEntry::put(revision, create_revision, version, key_and_value_bytes)
    }

    /// The put that creates the key.
    fn creation(revision: Revision) -> HistoryEntry {
        let version = 1;
        put(revision, revision.main, version)
    }

    fn deletion(revision: Revision) -> HistoryEntry {
        let key_bytes = 1;
        HistoryEntry::deletion(revision, key_bytes)
    }

    /// A key that is created at revision 3, updated at 5 and deleted at 7. A transaction at 9
    /// creates it, deletes it and creates it again.
    fn sample_history() -> KeyHistory {
        let mut history = KeyHistory::new(creation(at(3, 0)));
        let (create_revision, version) = (3, 2);
        history.push(put(at(5, 1), create_revision, version));
        history.push(deletion(at(7, 0)));
        history.push(creation(at(9, 0)));
        history.push(deletion(at(9, 1)));
        history.push(creation(at(9, 2)));
        history
    }

    #[test]
    fn entry_and_history_stay_small() {
        assert_eq!(size_of::<HistoryEntry>(), 32);
        assert_eq!(size_of::<KeyHistory>(), 40);
    }

    #[test]
    fn visible_at_returns_the_last_write_of_a_revision() {
        let history = sample_history();
        let visible = |main| history.visible_put_at(main).map(HistoryEntry::revision);

        assert_eq!(visible(2), None);
        assert_eq!(visible(3), Some(at(3, 0)));
        assert_eq!(visible(4), Some(at(3, 0)));
        assert_eq!(visible(6), Some(at(5, 1)));
        assert_eq!(visible(7), None);
        assert_eq!(visible(8), None);
        assert_eq!(visible(9), Some(at(9, 2)));
        assert_eq!(visible(i64::MAX), Some(at(9, 2)));
    }

    #[test]
    fn visible_before_returns_the_previous_write() {
        let history = sample_history();
        let visible = |main, sub| {
            history
                .visible_put_before(at(main, sub))
                .map(HistoryEntry::revision)
        };

        assert_eq!(visible(3, 0), None);
        assert_eq!(visible(5, 1), Some(at(3, 0)));
        assert_eq!(visible(7, 0), Some(at(5, 1)));
        assert_eq!(visible(9, 0), None);
        assert_eq!(visible(9, 1), Some(at(9, 0)));
        assert_eq!(visible(9, 2), None);
        assert_eq!(visible(10, 0), Some(at(9, 2)));
    }

    #[test]
    fn sweep_drops_exactly_the_writes_that_are_not_retained() {
        for compacted in -1..12 {
            let before = sample_history();
            let mut after = before.clone();
            let mut dropped = Vec::new();
            let has_writes = after.sweep(compacted, |entry| dropped.push(entry.revision()));
            assert!(has_writes);

            // Each write is either retained or dropped.
            for i in 0..before.len() {
                let revision = before.get(i).unwrap().revision();
                assert_ne!(
                    before.is_retained(revision, compacted),
                    dropped.contains(&revision),
                    "{revision:?} at {compacted}"
                );
            }

            // Reads from the compacted revision on are unaffected.
            for main in compacted.max(0)..12 {
                assert_eq!(
                    before.visible_put_at(main),
                    after.visible_put_at(main),
                    "read at {main} after compaction at {compacted}"
                );
            }
        }
    }

    #[test]
    fn deletion_is_swept_only_below_the_compacted_revision() {
        let mut history = KeyHistory::new(creation(at(3, 0)));
        history.push(deletion(at(4, 0)));

        assert!(history.sweep(4, |entry| assert_eq!(entry.main_revision(), 3)));
        assert_eq!(history, KeyHistory::new(deletion(at(4, 0))));

        let mut dropped = 0;
        assert!(!history.sweep(5, |_| dropped += 1));
        assert_eq!(dropped, 1);
    }

    #[test]
    fn pop_undoes_push() {
        let mut history = sample_history();
        for len in (1..6).rev() {
            assert!(history.pop());
            assert_eq!(history.len(), len);
        }

        assert!(!history.pop());
        assert_eq!(history, KeyHistory::new(creation(at(3, 0))));
    }
}
