//! Removes revisions that a compaction made unreachable, in slices that are too small to delay requests.

use std::collections::VecDeque;

use bytes::Bytes;
use kv_core::{Revision, State};

/// Keys examined per slice, while the state is locked (about 0.1 ms).
const KEYS_PER_SLICE: usize = 512;
/// Records removed per slice. Each costs a read and a write of its block.
const RECORDS_PER_SLICE: usize = 512;

/// The result of a step of the sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SweepStep {
    /// Garbage was removed. There may be more.
    Removed,
    /// There is garbage, but an open snapshot may contain it: try again later.
    Pinned,
    /// No garbage is left.
    Clean,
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
    looked_through: bool,
    /// Records removed from the state's index, but not yet from the engine.
    backlog: VecDeque<Revision>,
}

impl Sweep {
    pub(crate) fn new(done: i64) -> Sweep {
        Sweep {
            done,
            target: None,
            cursor: None,
            looked_through: false,
            backlog: VecDeque::new(),
        }
    }

    /// Whether there may be garbage.
    pub(crate) fn is_due(&self, state: &State) -> bool {
        !self.backlog.is_empty() || self.target.is_some() || self.done < state.compacted()
    }

    /// Examines the next keys, once the garbage among the previous ones is removed.
    pub(crate) fn look(&mut self, state: &mut State) {
        if !self.backlog.is_empty() {
            return;
        }
        if self.target.is_none() {
            // A compaction during a pass affects only the keys examined after it, and gets its own pass
            // later. The current pass is not restarted: with many keys it would never end before the next
            // compaction.
            (self.target, self.cursor, self.looked_through) = (Some(state.compacted()), None, false);
        }
        if !self.looked_through {
            let swept = state.sweep(self.cursor.take(), KEYS_PER_SLICE);
            self.backlog.extend(swept.dropped);
            self.looked_through = swept.next.is_none();
            self.cursor = swept.next;
        }
    }

    /// The next records to remove, and the compacted revision if they complete its pass.
    pub(crate) fn slice(&mut self) -> (Vec<Revision>, Option<i64>) {
        let count = self.backlog.len().min(RECORDS_PER_SLICE);
        let dropped = self.backlog.drain(..count).collect();
        let through = self
            .target
            .filter(|_| self.looked_through && self.backlog.is_empty());
        if let Some(done) = through {
            self.done = done;
            self.target = None;
        }
        (dropped, through)
    }
}
