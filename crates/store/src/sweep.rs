//! Removes revisions that a compaction made unreachable, in slices that are too small to delay
//! requests.
//!
//! A *pass* examines all keys for one compaction. To limit its memory, it works in *rounds*. A
//! round first removes unreachable records (garbage) from the key index, in key order, and then
//! from the engine, the storage on disk, in revision order.
//!
//! The engine keeps records in blocks of neighboring revisions, so that order rewrites each block
//! only once per round. It also removes a key's deletion after its puts. Otherwise, a put that
//! survived a crash without the deletion would bring the key back.

use std::collections::VecDeque;

use bytes::Bytes;
use kv_core::{Revision, State};

use crate::saved_index::IndexSave;

/// Keys examined per slice, while the state is locked (about 0.1 ms).
const KEYS_PER_SLICE: usize = 512;
/// A round stops scanning once it has collected this many revisions, which take 16 MB.
const RECORDS_PER_ROUND: usize = 1 << 20;
/// Maximum number of records removed per slice.
const RECORDS_PER_SLICE: usize = 512;
/// Maximum estimated number of blocks touched per slice. Each costs a read and a write.
const BLOCKS_PER_SLICE: usize = 128;
/// How many revisions a block is assumed to span.
const REVISIONS_PER_BLOCK: i64 = 16;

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

/// The progress of the sweep and of saving the key index. They share a lock, because they must not
/// overlap.
#[derive(Debug)]
pub(crate) struct MaintenanceState {
    pub(crate) sweep: SweepState,
    /// The save of the key index that is in progress, if any.
    pub(crate) index_save: Option<IndexSave>,
}

/// Progress of the sweep.
#[derive(Debug)]
pub(crate) struct SweepState {
    /// The compacted revision below which no garbage is left.
    completed_revision: i64,
    /// The compacted revision of the current pass; `None` between passes.
    target_revision: Option<i64>,
    /// The key at which the scan continues; `None` before the first key and after the last.
    cursor: Option<Bytes>,
    /// Whether the current pass has examined all keys.
    has_scanned_all: bool,
    /// Records removed from the state's index, but not yet from the engine.
    backlog: VecDeque<Revision>,
    /// Whether the round is still filling `backlog`, which is sorted afterwards.
    is_scanning: bool,
}

impl SweepState {
    pub(crate) fn new(completed_revision: i64) -> SweepState {
        SweepState {
            completed_revision,
            target_revision: None,
            cursor: None,
            has_scanned_all: false,
            backlog: VecDeque::new(),
            is_scanning: true,
        }
    }

    /// Whether there may be garbage.
    pub(crate) fn is_due(&self, state: &State) -> bool {
        self.target_revision.is_some() || self.completed_revision < state.compacted()
    }

    pub(crate) fn is_scanning(&self) -> bool {
        self.is_scanning
    }

    pub(crate) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Moves the garbage of the next keys from the key index to the backlog.
    pub(crate) fn scan(&mut self, state: &mut State) {
        // A compaction during a pass affects only the keys examined after it, and gets its own pass
        // later. The current pass is not restarted: with many keys it would never end before the
        // next compaction.
        self.target_revision.get_or_insert(state.compacted());

        let swept = state.sweep(self.cursor.take(), KEYS_PER_SLICE);
        self.backlog.extend(swept.dropped);
        self.has_scanned_all = swept.next.is_none();
        self.cursor = swept.next;
    }

    /// Ends the round's scan if it has examined all keys or collected enough records. Returns
    /// whether it did.
    pub(crate) fn try_finish_scan(&mut self) -> bool {
        let is_finished = self.has_scanned_all || self.backlog.len() >= RECORDS_PER_ROUND;
        if is_finished {
            self.finish_scan();
        }
        is_finished
    }

    /// Ends the round's scan, and sorts the backlog for removal. The next round continues with the
    /// keys that this one has not examined.
    pub(crate) fn finish_scan(&mut self) {
        self.is_scanning = false;
        self.backlog.make_contiguous().sort_unstable();
    }

    /// Takes the next revisions to remove from the backlog, sorted. If they complete the pass, also
    /// returns its compacted revision.
    pub(crate) fn next_slice(&mut self) -> (Vec<Revision>, Option<i64>) {
        let count = self.next_slice_len();
        let revisions = self.backlog.drain(..count).collect();
        if self.has_backlog() {
            return (revisions, None);
        }

        // The round is over, so free the memory of its backlog. The next one begins with a scan.
        self.backlog = VecDeque::new();
        self.is_scanning = true;
        if self.has_scanned_all
            && let Some(completed) = self.target_revision.take()
        {
            self.completed_revision = completed;
            return (revisions, Some(completed));
        }
        (revisions, None)
    }

    /// The number of records at the front of the backlog that fit within the limits of one slice.
    fn next_slice_len(&self) -> usize {
        let mut record_count = 0;
        let mut block_count = 0;
        let mut last_block = None;

        for revision in self.backlog.iter().take(RECORDS_PER_SLICE) {
            // The actual block boundaries are not known here, so they are estimated.
            let block = revision.main / REVISIONS_PER_BLOCK;
            if last_block != Some(block) {
                last_block = Some(block);
                block_count += 1;
            }
            if block_count > BLOCKS_PER_SLICE {
                break;
            }
            record_count += 1;
        }
        record_count
    }
}
