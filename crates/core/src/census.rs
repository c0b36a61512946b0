//! Per-subtree statistics of the key index: the number of keys, now and at recent revisions, and
//! whether there is garbage to sweep.
//!
//! Every page of a list reports how many keys are left, at the revision of the first page. So the
//! current number of keys is not enough, and visiting whatever has changed since would make a list
//! quadratic again on a busy cluster. Instead, a subtree remembers the revisions of its latest
//! creations and deletions, and takes those back that came after the read. Updates leave no trace.
//! For a revision that it no longer remembers, its children are asked, and in the end the keys.

use std::ops::Add;

use thin_vec::ThinVec;

use crate::history::{History, Point};
use crate::key_map::Summary;

/// A subtree remembers up to one creation or deletion for this many keys, which is a byte per key
/// on each level of the tree.
const KEYS_PER_CHANGE: usize = 8;
/// Bounds on the number of changes that a subtree remembers. The upper one limits the time that a
/// write spends discarding old ones.
const CHANGES_MIN: usize = 256;
const CHANGES_MAX: usize = 1 << 18;

/// The summary of a subtree. Its numbers hold from the compacted revision on.
#[derive(Clone, Debug)]
pub(crate) struct Census {
    /// The number of keys that exist now.
    live: usize,
    /// The revision after which `created` and `deleted` are complete.
    since: i64,
    /// The revisions at which keys were created, in order, once for each key.
    created: ThinVec<i64>,
    deleted: ThinVec<i64>,
    /// A compaction below this revision leaves nothing to sweep.
    garbage_from: i64,
}

/// Writes at one revision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change {
    revision: i64,
    /// How many more keys exist.
    keys: isize,
    /// Whether a compaction will make a write unreachable because of them.
    makes_garbage: bool,
}

impl Change {
    /// A write of a key after the `previous` one.
    pub(crate) fn write(previous: Option<&Point>, point: &Point) -> Change {
        let keys = |point: &Point| isize::from(!point.is_deletion());
        Change {
            revision: point.main(),
            keys: keys(point) - previous.map_or(0, keys),
            makes_garbage: previous.is_some() || point.is_deletion(),
        }
    }

    /// The change that cancels this one.
    pub(crate) fn undone(self) -> Change {
        Change {
            keys: -self.keys,
            ..self
        }
    }
}

impl Add for Change {
    type Output = Change;

    fn add(self, other: Change) -> Change {
        assert_eq!(self.revision, other.revision);
        Change {
            revision: self.revision,
            keys: self.keys + other.keys,
            makes_garbage: self.makes_garbage || other.makes_garbage,
        }
    }
}

impl Default for Census {
    fn default() -> Census {
        Census {
            live: 0,
            since: 0,
            created: ThinVec::new(),
            deleted: ThinVec::new(),
            garbage_from: i64::MAX,
        }
    }
}

impl Census {
    pub(crate) fn live(&self) -> usize {
        self.live
    }

    /// The number of keys at a revision; `None` if that is too long ago.
    pub(crate) fn live_at(&self, revision: i64) -> Option<usize> {
        let later = |revisions: &[i64]| revisions.len() - through(revisions, revision);
        (revision >= self.since).then(|| self.live + later(&self.deleted) - later(&self.created))
    }

    pub(crate) fn may_have_garbage(&self, compacted: i64) -> bool {
        self.garbage_from <= compacted
    }

    /// No key was created or deleted after this revision.
    fn last_change(&self) -> i64 {
        let last = self.created.last().max(self.deleted.last());
        last.map_or(self.since, |last| *last)
    }

    fn remember(&mut self, change: Change) {
        assert!(change.revision >= self.last_change());
        let room = (self.live / KEYS_PER_CHANGE).clamp(CHANGES_MIN, CHANGES_MAX);
        let count = change.keys.unsigned_abs();
        if count > room {
            return self.forget_through(change.revision);
        }
        let revisions = if change.keys > 0 {
            &mut self.created
        } else {
            &mut self.deleted
        };
        if revisions.capacity() - revisions.len() < count {
            revisions.reserve_exact(count + 8 + revisions.len() / 4);
        }
        revisions.resize(revisions.len() + count, change.revision);
        if self.created.len() + self.deleted.len() > room {
            let longer =
                std::cmp::max_by_key(&self.created, &self.deleted, |revisions| revisions.len());
            self.forget_through(longer[longer.len() / 4]);
        }
    }

    fn forget_through(&mut self, revision: i64) {
        self.since = revision;
        for revisions in [&mut self.created, &mut self.deleted] {
            let forgotten = through(revisions, revision);
            revisions.drain(..forgotten);
        }
    }
}

/// How many of these revisions are at or below `revision`.
fn through(revisions: &[i64], revision: i64) -> usize {
    match revisions.last() {
        Some(last) if *last > revision => revisions.partition_point(|at| *at <= revision),
        _ => revisions.len(),
    }
}

impl Summary<History> for Census {
    type Change = Change;

    fn of(history: &History) -> Census {
        Census {
            live: usize::from(history.live().is_some()),
            since: history.latest().main(),
            garbage_from: history.garbage_from(),
            ..Census::default()
        }
    }

    fn add(&mut self, other: &Census) {
        self.live += other.live;
        self.since = self.since.max(other.last_change());
        self.garbage_from = self.garbage_from.min(other.garbage_from);
    }

    fn note(&mut self, change: Change, is_leaf: bool) {
        if change.makes_garbage {
            self.garbage_from = self.garbage_from.min(change.revision);
        }
        if change.keys == 0 {
            return;
        }
        self.live = self
            .live
            .checked_add_signed(change.keys)
            .expect("only existing keys are deleted");
        if is_leaf {
            // A leaf keeps no list of changes, because its few keys are cheap to count.
            self.since = change.revision;
        } else {
            self.remember(change);
        }
    }

    fn tighten(&mut self, fresh: &Census) {
        self.garbage_from = fresh.garbage_from;
    }
}
