//! Removes revisions that a compaction made unreachable, in slices that are too small to delay
//! requests.
//!
//! A round first removes garbage from the index, in the order of the keys, and then from the
//! engine, in the order of the revisions. So it rewrites each block once, however many of its
//! records go. And a key's deletion goes last: a put that outlived it in a crash would bring the
//! key back.

use std::collections::VecDeque;

use bytes::Bytes;
use kv_core::{Revision, State};

use crate::saved_index::Saving;

/// Keys examined per slice, while the state is locked (about 0.1 ms).
const KEYS_PER_SLICE: usize = 512;
/// Records that a round collects (16 MB).
const RECORDS_PER_ROUND: usize = 1 << 20;
/// Maximum number of records removed per slice.
const RECORDS_PER_SLICE: usize = 512;
/// Maximum estimated number of blocks touched per slice. Each costs a read and a write.
const BLOCKS_PER_SLICE: usize = 128;
/// How many revisions a block is assumed to span.
const BLOCK_REVISIONS: i64 = 16;

/// The result of a step of the sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SweepStep {
    /// The sweep has made progress. There may be more garbage.
    Removed,
    /// There is garbage, but an open snapshot may contain it: try again later.
    Pinned,
    /// No garbage is left.
    Clean,
}

/// The progress of work that must not overlap.
#[derive(Debug)]
pub(crate) struct Upkeep {
    pub(crate) sweep: Sweep,
    pub(crate) saving: Option<Saving>,
}

/// Progress of the sweep.
#[derive(Debug)]
pub(crate) struct Sweep {
    /// The compacted revision below which no garbage is left.
    done: i64,
    /// The compacted revision of the current pass.
    target: Option<i64>,
    cursor: Option<Bytes>,
    /// Whether the current pass has examined all keys.
    has_scanned_all: bool,
    /// Records removed from the state's index, but not yet from the engine.
    backlog: VecDeque<Revision>,
    /// Whether the round is still filling `backlog`, which is sorted afterwards.
    is_scanning: bool,
}

impl Sweep {
    pub(crate) fn new(done: i64) -> Sweep {
        Sweep {
            done,
            target: None,
            cursor: None,
            has_scanned_all: false,
            backlog: VecDeque::new(),
            is_scanning: true,
        }
    }

    /// Whether there may be garbage.
    pub(crate) fn is_due(&self, state: &State) -> bool {
        self.target.is_some() || self.done < state.compacted()
    }

    pub(crate) fn is_scanning(&self) -> bool {
        self.is_scanning
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Examines the next keys.
    pub(crate) fn scan(&mut self, state: &mut State) {
        // A compaction during a pass affects only the keys examined after it, and gets its own pass
        // later. The current pass is not restarted: with many keys it would never end before the
        // next compaction.
        self.target.get_or_insert(state.compacted());
        let swept = state.sweep(self.cursor.take(), KEYS_PER_SLICE);
        self.backlog.extend(swept.dropped);
        self.has_scanned_all = swept.next.is_none();
        self.cursor = swept.next;
    }

    /// Begins the removal, if the round has collected enough; false otherwise.
    pub(crate) fn end_scan(&mut self) -> bool {
        self.is_scanning = !self.has_scanned_all && self.backlog.len() < RECORDS_PER_ROUND;
        if !self.is_scanning {
            self.backlog.make_contiguous().sort_unstable();
        }
        !self.is_scanning
    }

    /// The next records to remove, sorted, and the compacted revision if they complete its pass.
    pub(crate) fn slice(&mut self) -> (Vec<Revision>, Option<i64>) {
        let mut blocks = 0;
        let mut last = None;
        let fits = |at: &&Revision| {
            let block = at.main / BLOCK_REVISIONS;
            blocks += usize::from(last.replace(block) != Some(block));
            blocks <= BLOCKS_PER_SLICE
        };
        let count = self
            .backlog
            .iter()
            .take(RECORDS_PER_SLICE)
            .take_while(fits)
            .count();
        let dropped = self.backlog.drain(..count).collect();
        if self.has_backlog() {
            return (dropped, None);
        }
        self.backlog = VecDeque::new();
        self.is_scanning = true;
        let through = self.target.take_if(|_| self.has_scanned_all);
        self.done = through.unwrap_or(self.done);
        (dropped, through)
    }
}
