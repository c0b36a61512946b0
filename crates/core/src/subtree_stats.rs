//! Per-subtree statistics of the key index: the number of keys, now and at recent revisions,
//! their size, and whether there is garbage to sweep.
//!
//! Every page of a paginated read reports how many keys are left, at the revision of the first
//! page. So the current number of keys is not enough, and visiting whatever has changed since would
//! make the whole read quadratic on a busy cluster. Instead, a subtree remembers the revisions of
//! its latest creations and deletions, and discounts those that came after the read. Updates are
//! not recorded. For a revision that it no longer remembers, its children are asked, and in the end
//! the keys.
//!
//! *Garbage* is the writes that a compaction has made unreachable.

use std::ops::Add;

use thin_vec::ThinVec;

use crate::history::{HistoryEntry, KeyHistory};
use crate::key_map::Summary;

/// A subtree remembers up to one creation or deletion for this many keys, which is a byte per key
/// on each level of the tree.
const KEYS_PER_RECORDED_CHANGE: usize = 8;
/// Bounds on the number of changes that a subtree remembers. The upper one limits the time that a
/// write spends discarding old ones.
const CHANGES_MIN: usize = 256;
const CHANGES_MAX: usize = 1 << 18;

/// The summary of a subtree. Its numbers hold from the compacted revision on.
#[derive(Clone, Debug)]
pub(crate) struct SubtreeStats {
    /// The number of keys that exist now.
    live_keys: usize,
    /// The sum of [`HistoryEntry::usage_bytes`] over all writes, including compacted ones.
    usage_bytes: u64,
    /// The oldest revision at which the keys can be counted: `creations` and `deletions` list all
    /// later changes.
    countable_from: i64,
    /// The revisions at which keys were created, in order, once for each key.
    creations: ThinVec<i64>,
    /// The same for deleted keys.
    deletions: ThinVec<i64>,
    /// A compaction below this revision leaves nothing to sweep.
    first_garbage_revision: i64,
}

/// How writes at one revision change the statistics of a subtree.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StatsDelta {
    revision: i64,
    /// How many more keys exist.
    key_delta: isize,
    bytes_delta: i64,
    /// Whether a compaction will make a write unreachable because of them.
    makes_garbage: bool,
}

impl StatsDelta {
    /// A write of a key after the `previous` one.
    pub(crate) fn from_write(previous: Option<&HistoryEntry>, entry: &HistoryEntry) -> StatsDelta {
        let existed_before = previous.is_some_and(|previous| !previous.is_deletion());
        let key_delta = match (existed_before, entry.is_deletion()) {
            (false, false) => 1,
            (true, true) => -1,
            _ => 0,
        };

        StatsDelta {
            revision: entry.main_revision(),
            key_delta,
            bytes_delta: entry.usage_bytes().cast_signed(),
            makes_garbage: previous.is_some() || entry.is_deletion(),
        }
    }

    /// The removal of a deleted key's remaining writes from the index.
    pub(crate) fn from_removal(history: &KeyHistory) -> StatsDelta {
        StatsDelta {
            revision: history.latest().main_revision(),
            key_delta: 0,
            bytes_delta: -SubtreeStats::from_value(history).usage_bytes.cast_signed(),
            makes_garbage: false,
        }
    }

    /// The change that cancels this one.
    pub(crate) fn inverse(self) -> StatsDelta {
        StatsDelta {
            key_delta: -self.key_delta,
            bytes_delta: -self.bytes_delta,
            ..self
        }
    }
}

impl Add for StatsDelta {
    type Output = StatsDelta;

    fn add(self, other: StatsDelta) -> StatsDelta {
        assert_eq!(self.revision, other.revision);
        StatsDelta {
            revision: self.revision,
            key_delta: self.key_delta + other.key_delta,
            bytes_delta: self.bytes_delta + other.bytes_delta,
            makes_garbage: self.makes_garbage || other.makes_garbage,
        }
    }
}

impl Default for SubtreeStats {
    fn default() -> SubtreeStats {
        SubtreeStats {
            live_keys: 0,
            usage_bytes: 0,
            countable_from: 0,
            creations: ThinVec::new(),
            deletions: ThinVec::new(),
            first_garbage_revision: i64::MAX,
        }
    }
}

impl SubtreeStats {
    pub(crate) fn live_keys(&self) -> usize {
        self.live_keys
    }

    /// The number of keys at a revision; `None` if that is too long ago.
    pub(crate) fn live_keys_at(&self, revision: i64) -> Option<usize> {
        if revision < self.countable_from {
            return None;
        }

        let deleted_since = self.deletions.len() - count_through(&self.deletions, revision);
        let created_since = self.creations.len() - count_through(&self.creations, revision);
        Some(self.live_keys + deleted_since - created_since)
    }

    pub(crate) fn may_have_garbage(&self, compacted: i64) -> bool {
        self.first_garbage_revision <= compacted
    }

    /// What a prefix quota counts for the subtree; `None` if it may contain compacted writes.
    pub(crate) fn usage_bytes(&self, compacted: i64) -> Option<u64> {
        (!self.may_have_garbage(compacted)).then_some(self.usage_bytes)
    }

    /// A revision after which no key was created or deleted.
    fn last_change_revision(&self) -> i64 {
        let last = self.creations.last().max(self.deletions.last());
        last.map_or(self.countable_from, |last| *last)
    }

    /// Adds the change to `creations` or `deletions`, and discards old ones if there are too many.
    fn record_change(&mut self, change: StatsDelta) {
        assert!(change.revision >= self.last_change_revision());

        let changes_max =
            (self.live_keys / KEYS_PER_RECORDED_CHANGE).clamp(CHANGES_MIN, CHANGES_MAX);
        let count = change.key_delta.unsigned_abs();
        // The change alone exceeds the limit, so earlier revisions can no longer be counted here.
        if count > changes_max {
            return self.discard_changes_through(change.revision);
        }

        let revisions = if change.key_delta > 0 {
            &mut self.creations
        } else {
            &mut self.deletions
        };
        if revisions.capacity() - revisions.len() < count {
            // Grow in small steps instead of doubling, to save memory.
            let spare_capacity = 8 + revisions.len() / 4;
            revisions.reserve_exact(count + spare_capacity);
        }
        revisions.resize(revisions.len() + count, change.revision);

        if self.creations.len() + self.deletions.len() > changes_max {
            // Make room by discarding the oldest quarter of the longer list.
            let longer = std::cmp::max_by_key(&self.creations, &self.deletions, |revisions| {
                revisions.len()
            });
            self.discard_changes_through(longer[longer.len() / 4]);
        }
    }

    fn discard_changes_through(&mut self, revision: i64) {
        self.countable_from = revision;
        for revisions in [&mut self.creations, &mut self.deletions] {
            let count = count_through(revisions, revision);
            revisions.drain(..count);
        }
    }
}

/// How many of these revisions are at or below `revision`.
fn count_through(revisions: &[i64], revision: i64) -> usize {
    // Most reads are at a recent revision, and need no search.
    match revisions.last() {
        Some(last) if *last > revision => revisions.partition_point(|at| *at <= revision),
        _ => revisions.len(),
    }
}

impl Summary<KeyHistory> for SubtreeStats {
    type Change = StatsDelta;

    fn from_value(history: &KeyHistory) -> SubtreeStats {
        SubtreeStats {
            live_keys: usize::from(history.current_put().is_some()),
            usage_bytes: history.iter().map(HistoryEntry::usage_bytes).sum(),
            countable_from: history.latest().main_revision(),
            first_garbage_revision: history.first_garbage_revision(),
            ..SubtreeStats::default()
        }
    }

    fn merge(&mut self, other: &SubtreeStats) {
        self.live_keys += other.live_keys;
        self.usage_bytes += other.usage_bytes;
        self.countable_from = self.countable_from.max(other.last_change_revision());
        self.first_garbage_revision = self
            .first_garbage_revision
            .min(other.first_garbage_revision);
    }

    fn apply_change(&mut self, change: StatsDelta, is_leaf: bool) {
        self.usage_bytes = self
            .usage_bytes
            .checked_add_signed(change.bytes_delta)
            .expect("only existing writes are removed");
        if change.makes_garbage {
            self.first_garbage_revision = self.first_garbage_revision.min(change.revision);
        }
        if change.key_delta == 0 {
            return;
        }

        self.live_keys = self
            .live_keys
            .checked_add_signed(change.key_delta)
            .expect("only existing keys are deleted");
        if is_leaf {
            // A leaf keeps no list of changes, because its few keys are cheap to count.
            self.countable_from = change.revision;
        } else {
            self.record_change(change);
        }
    }

    /// Called after histories were changed in place, as by a sweep, without a `StatsDelta`.
    fn refresh_after_visit(&mut self, recomputed: &SubtreeStats) {
        self.first_garbage_revision = recomputed.first_garbage_revision;
        self.usage_bytes = recomputed.usage_bytes;
    }
}
