//! The ordered index from keys to their histories, with running totals.

use bytes::Bytes;

use crate::footprint::{self, update_history};
use crate::history::{HistoryEntry, KeyHistory};
use crate::key_map::{KeyMap, KeyMapBuilder, KeyParts};
use crate::subtree_stats::{StatsDelta, SubtreeStats};
use crate::usage::KeyUsage;
use crate::{KeyRange, Revision, prefix_end};

/// All keys, each with its unswept writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyIndex {
    keys: KeyMap<KeyHistory, SubtreeStats>,
    /// The size of the keys and values of all writes, most of which is on disk.
    bytes: u64,
    /// The estimated size of the index itself.
    memory_bytes: u64,
}

/// Builds an index from keys in ascending order.
#[derive(Debug, Default)]
pub(crate) struct IndexBuilder {
    keys: KeyMapBuilder<KeyHistory>,
    bytes: u64,
    memory_bytes: u64,
}

impl IndexBuilder {
    pub(crate) fn push(&mut self, key: &[u8], history: KeyHistory) {
        self.bytes += history.iter().map(HistoryEntry::bytes).sum::<u64>();
        self.memory_bytes += footprint::indexed_key_bytes(key.len(), &history);
        self.keys.push(key, history);
    }

    pub(crate) fn finish(self) -> KeyIndex {
        KeyIndex {
            keys: self.keys.into(),
            bytes: self.bytes,
            memory_bytes: self.memory_bytes,
        }
    }
}

impl KeyIndex {
    /// The number of keys at the current revision.
    pub(crate) fn live_keys(&self) -> usize {
        self.keys.summary().live_keys()
    }

    /// The size of the keys and values of all unswept writes, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The estimated memory usage, see [`footprint`].
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&KeyHistory> {
        self.keys.get(key)
    }

    /// Calls `visit` for every key from `first` on, including deleted ones, in key order, until it
    /// returns false. [`KeyParts`] is a key, split into a shared prefix and its own suffix.
    pub(crate) fn visit_all(
        &self,
        first: &[u8],
        visit: impl FnMut(KeyParts<'_>, &KeyHistory) -> bool,
    ) {
        let enter_every_subtree = |_: &SubtreeStats| true;
        self.keys
            .visit(KeyRange::From(first), enter_every_subtree, visit);
    }

    /// Calls `visit` for every key of the range that exists at `revision`, in key order,
    /// until it returns false. `visit` receives the write that a read at that revision sees, and
    /// whether that is the latest one.
    pub(crate) fn visit(
        &self,
        range: KeyRange<'_>,
        revision: i64,
        mut visit: impl FnMut(KeyParts<'_>, &HistoryEntry, bool) -> bool,
    ) {
        let mut visit_history = |key: KeyParts<'_>, history: &KeyHistory| {
            let Some(entry) = history.visible_put_at(revision) else {
                // The key does not exist at this revision. Continue with the next one.
                return true;
            };
            let is_latest = history.latest().main_revision() <= revision;
            visit(key, entry, is_latest)
        };

        if let KeyRange::One(key) = range {
            // A lookup is about twice as fast as a range of one key.
            if let Some(history) = self.keys.get(key) {
                visit_history(KeyParts::from_key(key), history);
            }
            return;
        }

        let may_have_live_keys = |stats: &SubtreeStats| stats.live_keys_at(revision) != Some(0);
        self.keys.visit(range, may_have_live_keys, visit_history);
    }

    /// The number of keys of the range that exist at `revision`, which is not compacted.
    pub(crate) fn count(&self, range: KeyRange<'_>, revision: i64) -> usize {
        self.keys.count(
            range,
            |stats| stats.live_keys_at(revision),
            |history| history.visible_put_at(revision).is_some(),
        )
    }

    /// The usage of the keys with a prefix, including the writes of a command in progress.
    pub(crate) fn prefix_usage(&self, prefix: &[u8], compacted: i64) -> KeyUsage {
        let end = prefix_end(prefix);
        let range = KeyRange::new(prefix, &end);
        let latest_revision = i64::MAX;

        KeyUsage {
            bytes: self.keys.sum(
                range,
                |stats| stats.usage_bytes(compacted),
                |history| history.usage_bytes(compacted),
            ),
            keys: self.count(range, latest_revision) as u64,
        }
    }

    /// Writes a key at `at` and returns its creation revision and version.
    pub(crate) fn put(&mut self, key: &[u8], at: Revision, value_bytes: usize) -> (i64, i64) {
        let bytes = key.len().saturating_add(value_bytes);
        let put = self.append_write(key, |current| match current {
            Some(current) => {
                HistoryEntry::put(at, current.create_revision, current.version + 1, bytes)
            }
            None => {
                let (create_revision, version) = (at.main, 1);
                HistoryEntry::put(at, create_revision, version, bytes)
            }
        });
        (put.create_revision, put.version)
    }

    /// Adds the write that `make_entry` derives from the current content of the key, and returns
    /// it.
    fn append_write(
        &mut self,
        key: &[u8],
        make_entry: impl Fn(Option<&HistoryEntry>) -> HistoryEntry,
    ) -> HistoryEntry {
        let mut written = None;
        self.keys.update(KeyRange::One(key), |_, history| {
            let entry = make_entry(history.current_put());
            written = Some(entry);
            let change = StatsDelta::from_write(Some(history.latest()), &entry);
            update_history(&mut self.memory_bytes, key.len(), history, |history| {
                history.push(entry)
            });
            Some(change)
        });

        // The key is not in the index yet if nothing was updated.
        let entry = written.unwrap_or_else(|| {
            let entry = make_entry(None);
            let history = KeyHistory::new(entry);
            self.memory_bytes += footprint::indexed_key_bytes(key.len(), &history);
            self.keys
                .insert(key, history, StatsDelta::from_write(None, &entry));
            entry
        });

        self.bytes += entry.bytes();
        entry
    }

    /// Deletes the existing keys of the range, at consecutive sub-revisions from `at` on. Calls
    /// `on_delete` for each, in key order.
    pub(crate) fn delete(
        &mut self,
        range: KeyRange<'_>,
        mut at: Revision,
        mut on_delete: impl FnMut(&[u8], Revision),
    ) {
        let has_keys = |stats: &SubtreeStats| stats.live_keys() > 0;
        self.keys.update_subtrees(range, has_keys, |key, history| {
            let deletion = HistoryEntry::deletion(at, key.len());
            // The `?` skips keys that are already deleted.
            let deleted_put = history.current_put()?;
            let change = StatsDelta::from_write(Some(deleted_put), &deletion);
            update_history(&mut self.memory_bytes, key.len(), history, |history| {
                history.push(deletion)
            });
            self.bytes += deletion.bytes();
            on_delete(&key.to_vec(), at);
            at.sub += 1;
            Some(change)
        });
    }

    /// Undoes the latest write of a key.
    pub(crate) fn undo(&mut self, key: &[u8]) {
        let mut key_remains = None;
        self.keys.update(KeyRange::One(key), |_, history| {
            let undone = *history.latest();
            self.bytes -= undone.bytes();
            let has_older_write =
                update_history(&mut self.memory_bytes, key.len(), history, KeyHistory::pop);
            key_remains = Some(has_older_write);
            let previous = has_older_write.then(|| history.latest());
            Some(StatsDelta::from_write(previous, &undone).inverse())
        });

        if !key_remains.expect("only writes of the current command are undone") {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: &[u8]) {
        let history = self.keys.get(key).expect("only existing keys are removed");
        self.memory_bytes -= footprint::indexed_key_bytes(key.len(), history);
        self.keys.remove(key);
    }

    /// Adds a write from the store, see [`crate::Restorer`]. Writes must be added in the order of
    /// their revisions.
    pub(crate) fn restore(&mut self, key: &[u8], entry: HistoryEntry) {
        self.append_write(key, |_| entry);
    }

    /// Removes unreachable writes from up to `max_keys` keys, starting at `from`. Passes them to
    /// `on_drop`, ordered by key, then by revision. Returns the key to continue with, or `None` at
    /// the end. The keys of subtrees without such writes do not count towards `max_keys`.
    pub(crate) fn sweep(
        &mut self,
        from: &[u8],
        max_keys: usize,
        compacted: i64,
        mut on_drop: impl FnMut(Revision),
    ) -> Option<Bytes> {
        let mut emptied_keys = Vec::new();
        let mut next_key = None;
        let mut visited_keys = 0;
        let mut freed_bytes = 0;

        self.keys.visit_mut(
            KeyRange::From(from),
            |stats| stats.may_have_garbage(compacted),
            |key, history| {
                if visited_keys == max_keys {
                    next_key = Some(key.to_vec().into());
                    return false;
                }
                visited_keys += 1;

                let has_writes =
                    update_history(&mut self.memory_bytes, key.len(), history, |history| {
                        history.sweep(compacted, |entry| {
                            freed_bytes += entry.bytes();
                            on_drop(entry.revision());
                        })
                    });
                if !has_writes {
                    emptied_keys.push(key.to_vec());
                }
                true
            },
        );

        // A key must be subtracted from the statistics of its subtrees before it is removed.
        for key in emptied_keys {
            self.keys.update(KeyRange::One(&key), |_, history| {
                Some(StatsDelta::from_removal(history))
            });
            self.remove(&key);
        }
        self.bytes -= freed_bytes;
        next_key
    }
}
