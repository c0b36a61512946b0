//! Keeps compacted revisions readable for the archive.
//!
//! A compaction only hides revisions from clients. Their records stay until a sweep removes them,
//! so delaying the sweep retains them without any change to the replicated state.
//!
//! The store remembers across restarts where its complete history begins, see `history_start`.
//! Releases up to 0.1.5 save a [`Checkpoint`] instead, which [`resume`] accepts after an upgrade:
//! sweeps only remove records, so the same number of records means the same records.
//!
//! `store.live()` is the store's current set of data, which a snapshot can replace. Revisions from
//! its `history_complete_from` on still have all their records and authors. The author of a
//! revision says who made it, and when.

use std::{cell::Cell, ops::Range, sync::atomic::Ordering};

use bytes::Bytes;
use kv_core::{Changes, Position, State, UnsweptWrite};

use crate::{
    HistoryError, Store, StoreFault, SweepStep,
    live::{LiveGeneration, Visibility},
    maintenance, times,
};

/// Keys that are counted per acquisition of the state's lock.
const COUNTED_KEYS_PER_LOCK: usize = 1024;

/// Makes [`sweep_step`] wait instead of removing records of compacted revisions from `revision` on.
/// The default is no limit.
pub fn limit_sweeps(store: &Store, revision: i64) {
    store.inner.sweep_limit.store(revision, Ordering::Relaxed);
}

fn sweep_limit(store: &Store) -> i64 {
    store.inner.sweep_limit.load(Ordering::Relaxed)
}

/// The compacted revisions that still have all their records; `None` unless [`limit_sweeps`]
/// prevents their sweep.
pub fn retained_range(store: &Store) -> Option<Range<i64>> {
    let live = store.live();
    let core = live.core.read();
    core.must_retain_compacted(sweep_limit(store))
        .then(|| core.history_complete_from..core.state.compacted())
}

/// Like [`Store::sweep_step`], but returns [`SweepStep::Pinned`] while revisions are retained.
pub fn sweep_step(store: &Store) -> Result<SweepStep, StoreFault> {
    let live = store.live();
    maintenance::sweep_step_with_limit(&live, &mut live.maintenance.lock(), sweep_limit(store))
}

/// Like [`Store::changes`], but also reads compacted revisions that no sweep has touched.
pub fn changes(store: &Store, from: Position, bytes_max: usize) -> Result<Changes, HistoryError> {
    store.visible_changes(from, bytes_max, Visibility::Unswept)
}

/// Describes the revisions that an earlier release has retained.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// The compacted revisions that had all their records.
    pub revisions: Range<i64>,
    /// The number of their records.
    pub records: u64,
    /// The first of these revisions that has an author, and its time in Unix milliseconds. Sweeps
    /// remove the oldest authors first, so this changes if any author is removed.
    pub first_author: Option<(i64, u64)>,
}

/// Makes the revisions of a checkpoint readable again after an upgrade. Does nothing if they have
/// changed, or if later revisions may be incomplete.
pub fn resume(store: &Store, checkpoint: &Checkpoint) -> Result<(), StoreFault> {
    let live = store.live();
    let _maintenance_guard = live.maintenance.lock();

    let Range { start, end } = checkpoint.revisions;
    if start < State::NEVER_COMPACTED {
        return Ok(());
    }

    // The checkpoint must extend the complete revisions backwards without leaving a gap.
    let is_adjacent = |history_complete_from: i64| (start..=end).contains(&history_complete_from);
    let history_complete_from = live.core.read().history_complete_from;
    if !is_adjacent(history_complete_from) || build_checkpoint(&live, start..end)? != *checkpoint {
        return Ok(());
    }

    // Entries may have been applied during the count.
    let mut core = live.core.write();
    if is_adjacent(core.history_complete_from) {
        core.history_complete_from = start;
    }
    Ok(())
}

/// Counts the records of `revisions`, and finds their first author. The caller must hold the
/// `maintenance` lock, so that no sweep runs meanwhile.
fn build_checkpoint(
    live: &LiveGeneration,
    revisions: Range<i64>,
) -> Result<Checkpoint, StoreFault> {
    let record_count = Cell::new(0);
    let mut cursor = Some(Bytes::new());
    while let Some(key) = cursor {
        let core = live.core.read();
        cursor = UnsweptWrite::collect(
            &core.state,
            &key,
            COUNTED_KEYS_PER_LOCK,
            // `collect` calls this filter for every record that is not swept yet. It only counts
            // them, and returns false so that none is collected.
            |revision| {
                if revisions.contains(&revision.main) {
                    record_count.set(record_count.get() + 1);
                }
                false
            },
            &mut Vec::new(),
        );
    }

    let limit = 1;
    let authors = times::stored_authors(live, revisions.start..=revisions.end, limit)?;
    Ok(Checkpoint {
        revisions,
        records: record_count.get(),
        first_author: authors.first().map(|first| (first.revision, first.unix_ms)),
    })
}
