//! Recognizes the revisions that a restore or a recovery has skipped.
//!
//! Every ordinary revision has a record, so a skip shows as a gap in the history. Nothing else has
//! to be stored, and backups, archives and standbys carry the gap along. The last revision of a gap
//! is the one at which the new cluster began, so it does not count as skipped.

use kv_core::{State, internals::SkipTarget};

use crate::{HistoryError, Store, StoreFault};

/// Whether the store can have skipped any revisions. Never blocks on the disk.
pub fn may_have_skipped(store: &Store) -> bool {
    store.revision() > SkipTarget::FALLBACK_REVISIONS
}

/// If `revision` was skipped, the revision at which the skip ended. `None` for a compacted one.
///
/// # Errors
/// [`StoreFault`] if the history cannot be read.
pub fn end_of_skip(store: &Store, revision: i64) -> Result<Option<i64>, StoreFault> {
    if revision <= State::FIRST_REVISION || !may_have_skipped(store) {
        return Ok(None);
    }

    match store.end_of_gap(revision) {
        Ok(end) => Ok((end > revision).then_some(end)),
        Err(HistoryError::Compacted(_)) => Ok(None),
        Err(HistoryError::StoreFault(fault)) => Err(fault),
    }
}

/// Like [`end_of_skip`], for a watch that starts at `revision`. Its client has seen the revision
/// before, so a watch can start at the first skipped revision, but at no later one.
///
/// # Errors
/// As [`end_of_skip`].
pub fn end_of_skip_for_watch(store: &Store, revision: i64) -> Result<Option<i64>, StoreFault> {
    let last_seen = (revision - 1).max(store.compacted());
    Ok(end_of_skip(store, last_seen)?.filter(|end| *end > revision))
}

/// The number of revisions that are not compacted. After a skip, only those since the skip count.
pub fn count_kept_revisions(store: &Store) -> u64 {
    let oldest = store.compacted().max(0);
    let revision = store.revision();

    // Looks back twice as far each time, which misses only a skip that is shorter than the history
    // after it.
    let probes = (16..62).map(|exponent| revision - (1 << exponent));
    let first = probes
        .take_while(|probe| *probe > oldest)
        // The store reports its own faults.
        .find_map(|probe| end_of_skip(store, probe).ok().flatten());
    revision.abs_diff(first.unwrap_or(oldest))
}
