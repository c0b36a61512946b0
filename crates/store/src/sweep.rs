//! Removes revisions that a compaction made unreachable, in slices that are too small to delay requests.

use std::collections::VecDeque;

use bytes::Bytes;
use kv_core::{Effects, Revision, State};

use crate::{
    Store,
    error::StoreFault,
    queue::{Change, Item},
};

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
    fn is_due(&self, state: &State) -> bool {
        !self.backlog.is_empty() || self.target.is_some() || self.done < state.compacted()
    }

    /// Examines the next keys.
    fn look(&mut self, state: &mut State) {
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
    fn slice(&mut self) -> (Vec<Revision>, Option<i64>) {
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

impl Store {
    /// Removes a slice of the garbage that a compaction left, unless a snapshot is open. Waits if the engine
    /// is behind.
    ///
    /// # Errors
    /// [`StoreFault`]; the remaining garbage is removed after the next start.
    pub fn sweep_step(&self) -> Result<SweepStep, StoreFault> {
        let live = self.live();
        let mut sweep = live.sweep.lock();
        live.admit()?;
        let dropped = {
            let mut core = live.core.write();
            if !sweep.is_due(&core.state) {
                return Ok(SweepStep::Clean);
            }
            // Checked with the state locked, as when a pin is set: no later pin can see what is dropped here.
            if live.is_pinned() {
                return Ok(SweepStep::Pinned);
            }
            if sweep.backlog.is_empty() {
                sweep.look(&mut core.state);
            }
            let (dropped, through) = sweep.slice();
            if !dropped.is_empty() || through.is_some() {
                live.queue.push(Item::new(
                    Effects::default(),
                    Change::Swept {
                        dropped: dropped.clone(),
                        through,
                    },
                ));
            }
            dropped
        };
        live.forget(&dropped);
        // Sweeps no faster than the engine writes, so that the backlog does not just move into the queue.
        live.wait_written(live.queue.pushed())?;
        Ok(SweepStep::Removed)
    }
}
