//! The history of a key: its writes in the order of their revisions.
//!
//! A store can hold a million keys, and most of them are written only once. So the latest write is
//! stored inline, and only keys with more writes have a list of older ones.
//!
//! The state of a key at a revision is its last write at or below that revision. If that is a
//! deletion, or if there is none, the key did not exist.

use thin_vec::ThinVec;

use crate::Revision;

/// The largest revision and version that is accepted. No cluster ever reaches it, and counting up
/// from it cannot overflow.
pub(crate) const NUMBER_MAX: i64 = i64::MAX / 2;

/// One write of a key, in 32 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Point {
    main: i64,
    /// The revision at which the key was created; 0 for a deletion.
    pub(crate) create: i64,
    /// The number of writes since the creation, including this one; 0 for a deletion.
    pub(crate) version: i64,
    sub: u32,
    /// Size of key and value, for the total size of the store.
    bytes: u32,
}

impl Point {
    /// A put. `bytes` is the length of key and value together.
    pub(crate) fn put(at: Revision, create: i64, version: i64, bytes: usize) -> Point {
        assert!(
            version > 0 && create > 0 && create <= at.main,
            "version {version} created at {create}, {at:?}"
        );
        Point {
            main: at.main,
            create,
            version,
            sub: narrow_sub(at),
            bytes: narrow_bytes(bytes),
        }
    }

    /// A deletion. `bytes` is the length of the key.
    pub(crate) fn deletion(at: Revision, bytes: usize) -> Point {
        Point {
            main: at.main,
            create: 0,
            version: 0,
            sub: narrow_sub(at),
            bytes: narrow_bytes(bytes),
        }
    }

    pub(crate) fn revision(&self) -> Revision {
        Revision {
            main: self.main,
            sub: i64::from(self.sub),
        }
    }

    pub(crate) fn main(&self) -> i64 {
        self.main
    }

    pub(crate) fn is_deletion(&self) -> bool {
        self.version == 0
    }

    pub(crate) fn bytes(&self) -> u64 {
        u64::from(self.bytes)
    }

    /// The point itself, unless it is a deletion.
    fn alive(&self) -> Option<&Point> {
        (!self.is_deletion()).then_some(self)
    }
}

fn narrow_sub(at: Revision) -> u32 {
    u32::try_from(at.sub)
        .expect("a transaction of 2^32 writes does not fit into memory; restore checks its input")
}

/// Requests are far smaller than 4 GiB. The size is only used for accounting, so it can saturate.
fn narrow_bytes(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// All unswept writes of one key; never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct History {
    latest: Point,
    /// The writes before it. Takes 8 bytes if there are none.
    older: ThinVec<Point>,
}

impl History {
    pub(crate) fn new(first: Point) -> History {
        History {
            latest: first,
            older: ThinVec::new(),
        }
    }

    /// The history of these writes, which must be in order; `None` if there are none.
    pub(crate) fn of(points: &[Point]) -> Option<History> {
        let (&latest, older) = points.split_last()?;
        let mut history = History::new(latest);
        if !older.is_empty() {
            history.older.reserve_exact(older.len());
            history.older.extend_from_slice(older);
        }
        Some(history)
    }

    /// The writes, oldest first.
    pub(crate) fn points(&self) -> impl Iterator<Item = &Point> {
        self.older.iter().chain([&self.latest])
    }

    /// The number of writes at or below the revision `main`.
    pub(crate) fn len_through(&self, main: i64) -> usize {
        self.count_while(|at| at.main <= main)
    }

    /// A compaction below this revision leaves nothing to sweep.
    pub(crate) fn garbage_from(&self) -> i64 {
        let first = self.older.first().unwrap_or(&self.latest);
        if first.is_deletion() {
            return first.main;
        }
        self.point(1).map_or(i64::MAX, Point::main)
    }

    pub(crate) fn len(&self) -> usize {
        self.older.len() + 1
    }

    pub(crate) fn point(&self, i: usize) -> Option<&Point> {
        match i.cmp(&self.older.len()) {
            std::cmp::Ordering::Less => self.older.get(i),
            std::cmp::Ordering::Equal => Some(&self.latest),
            std::cmp::Ordering::Greater => None,
        }
    }

    pub(crate) fn latest(&self) -> &Point {
        &self.latest
    }

    /// The latest write, unless it is a deletion.
    pub(crate) fn live(&self) -> Option<&Point> {
        self.latest.alive()
    }

    pub(crate) fn push(&mut self, point: Point) {
        assert!(
            point.revision() > self.latest.revision(),
            "{point:?} after {:?}",
            self.latest
        );
        if self.older.len() == self.older.capacity() {
            // In small steps, because most keys have only a few writes between compactions.
            self.older.reserve_exact(1 + self.older.len() / 2);
        }
        self.older.push(self.latest);
        self.latest = point;
    }

    /// Removes the latest write. If it is the only one, keeps it and returns false.
    pub(crate) fn pop(&mut self) -> bool {
        let previous = self.older.pop();
        self.latest = previous.unwrap_or(self.latest);
        previous.is_some()
    }

    /// The number of writes for whose revision `before` holds. These must be the first ones.
    fn count_while(&self, before: impl Fn(Revision) -> bool) -> usize {
        if before(self.latest.revision()) {
            return self.len();
        }
        self.older.partition_point(|point| before(point.revision()))
    }

    /// The write that a read at `main` sees.
    pub(crate) fn at(&self, main: i64) -> Option<&Point> {
        if self.latest.main <= main {
            return self.latest.alive();
        }
        self.point(self.len_through(main).checked_sub(1)?)?.alive()
    }

    /// The write that a read just before `revision` sees.
    pub(crate) fn before(&self, revision: Revision) -> Option<&Point> {
        self.point(self.count_while(|at| at < revision).checked_sub(1)?)?
            .alive()
    }

    /// Whether the write at `revision` exists and is still needed, see [`History::sweep`].
    pub(crate) fn keeps(&self, revision: Revision, compacted: i64) -> bool {
        let i = self.count_while(|at| at < revision);
        self.point(i)
            .is_some_and(|point| point.revision() == revision)
            && i >= self.first_kept(compacted)
    }

    /// The needed writes at or below the revision `main`, newest first, each with the needed put
    /// that it replaced.
    pub(crate) fn kept_through(
        &self,
        main: i64,
        compacted: i64,
    ) -> impl Iterator<Item = (&Point, Option<&Point>)> {
        let first = self.first_kept(compacted);
        (first..self.len_through(main)).rev().filter_map(move |i| {
            let before = (i > first).then(|| self.point(i - 1)?.alive()).flatten();
            Some((self.point(i)?, before))
        })
    }

    /// The position of the first write that is needed after a compaction.
    ///
    /// All writes from the compacted revision on are needed, because a watch can start there, and
    /// so is the write that a read at the compacted revision sees.
    fn first_kept(&self, compacted: i64) -> usize {
        let from = self.count_while(|at| at.main < compacted);
        // A read at the compacted revision sees the last write below it, unless there is one at
        // that revision.
        let superseded = self
            .point(from)
            .is_some_and(|point| point.main == compacted);
        match from.checked_sub(1) {
            Some(last)
                if !superseded && self.point(last).is_some_and(|point| !point.is_deletion()) =>
            {
                last
            }
            _ => from,
        }
    }

    /// Removes writes that are no longer needed and passes them to `dropped`, oldest first. Returns
    /// false if none are left: the caller must then remove the key.
    pub(crate) fn sweep(&mut self, compacted: i64, mut dropped: impl FnMut(&Point)) -> bool {
        let first = self.first_kept(compacted);
        (0..first)
            .filter_map(|i| self.point(i))
            .for_each(&mut dropped);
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

    /// put 3, put 5, delete 7, and at 9: put, delete, put.
    fn history() -> History {
        let mut history = History::new(Point::put(at(3, 0), 3, 1, 2));
        history.push(Point::put(at(5, 1), 3, 2, 2));
        history.push(Point::deletion(at(7, 0), 1));
        history.push(Point::put(at(9, 0), 9, 1, 2));
        history.push(Point::deletion(at(9, 1), 1));
        history.push(Point::put(at(9, 2), 9, 1, 2));
        history
    }

    #[test]
    fn a_key_is_small() {
        assert_eq!(size_of::<Point>(), 32);
        assert_eq!(size_of::<History>(), 40);
    }

    #[test]
    fn at_sees_the_last_write_of_a_revision() {
        let history = history();
        let seen = |main| history.at(main).map(Point::revision);
        assert_eq!(seen(2), None);
        assert_eq!(seen(3), Some(at(3, 0)));
        assert_eq!(seen(4), Some(at(3, 0)));
        assert_eq!(seen(6), Some(at(5, 1)));
        assert_eq!(seen(7), None);
        assert_eq!(seen(8), None);
        assert_eq!(seen(9), Some(at(9, 2)));
        assert_eq!(seen(i64::MAX), Some(at(9, 2)));
    }

    #[test]
    fn before_sees_the_previous_write() {
        let history = history();
        let seen = |main, sub| history.before(at(main, sub)).map(Point::revision);
        assert_eq!(seen(3, 0), None);
        assert_eq!(seen(5, 1), Some(at(3, 0)));
        assert_eq!(seen(7, 0), Some(at(5, 1)));
        assert_eq!(seen(9, 0), None);
        assert_eq!(seen(9, 1), Some(at(9, 0)));
        assert_eq!(seen(9, 2), None);
        assert_eq!(seen(10, 0), Some(at(9, 2)));
    }

    #[test]
    fn sweep_drops_what_keeps_denies() {
        for compacted in -1..12 {
            let before = history();
            let mut after = before.clone();
            let mut dropped = Vec::new();
            let left = after.sweep(compacted, |point| dropped.push(point.revision()));
            assert!(left);
            for i in 0..before.len() {
                let revision = before.point(i).unwrap().revision();
                assert_ne!(
                    before.keeps(revision, compacted),
                    dropped.contains(&revision),
                    "{revision:?} at {compacted}"
                );
            }
            for main in compacted.max(0)..12 {
                assert_eq!(
                    before.at(main),
                    after.at(main),
                    "read at {main} after compaction at {compacted}"
                );
            }
        }
    }

    #[test]
    fn a_deletion_goes_only_below_the_compacted_revision() {
        let mut history = History::new(Point::put(at(3, 0), 3, 1, 2));
        history.push(Point::deletion(at(4, 0), 1));
        assert!(history.sweep(4, |point| assert_eq!(point.main(), 3)));
        assert_eq!(history, History::new(Point::deletion(at(4, 0), 1)));
        let mut dropped = 0;
        assert!(!history.sweep(5, |_| dropped += 1));
        assert_eq!(dropped, 1);
    }

    #[test]
    fn pop_takes_back_push() {
        let mut history = history();
        for len in (1..6).rev() {
            assert!(history.pop());
            assert_eq!(history.len(), len);
        }
        assert!(!history.pop());
        assert_eq!(history, History::new(Point::put(at(3, 0), 3, 1, 2)));
    }
}
