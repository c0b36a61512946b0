//! Recognizes the revisions that were skipped, and counts those that were not.
//!
//! Every ordinary revision has a record, so a skip shows as a gap in the history. Nothing else has
//! to be stored, and backups, archives and standbys carry the gap along. The last revision of a gap
//! is the one at which the new cluster began, so it does not count as skipped.

use std::ops::Range;

use kv_core::{SkipTarget, State};

use crate::{HistoryError, Store, StoreFault};

impl Store {
    /// Whether the store can have skipped any revisions. Never blocks on the disk.
    pub fn may_have_skipped(&self) -> bool {
        self.revision() > SkipTarget::FALLBACK_REVISIONS
    }

    /// If `revision` was skipped, the revision at which the skip ended. `None` for a compacted one.
    ///
    /// # Errors
    /// [`StoreFault`] if the history cannot be read.
    pub fn end_of_skip(&self, revision: i64) -> Result<Option<i64>, StoreFault> {
        if revision <= State::FIRST_REVISION || !self.may_have_skipped() {
            return Ok(None);
        }

        match self.end_of_gap(revision) {
            Ok(end) => Ok((end > revision).then_some(end)),
            Err(HistoryError::Compacted(_)) => Ok(None),
            Err(HistoryError::StoreFault(fault)) => Err(fault),
        }
    }

    /// Like [`Store::end_of_skip`], for a watch that starts at `revision`. Its client has seen the
    /// revision before, so a watch can start at the first skipped revision, but at no later one.
    ///
    /// # Errors
    /// As [`Store::end_of_skip`].
    pub fn end_of_skip_for_watch(&self, revision: i64) -> Result<Option<i64>, StoreFault> {
        let last_seen = (revision - 1).max(self.compacted());
        Ok(self.end_of_skip(last_seen)?.filter(|end| *end > revision))
    }

    /// The number of revisions that are neither compacted nor skipped. Blocks.
    pub fn count_kept_revisions(&self) -> u64 {
        let runs = kept_runs(self).into_iter();
        runs.map(|run| run.end.abs_diff(run.start)).sum()
    }

    /// The revision that `count` revisions follow, without the skipped ones. `None` if there are
    /// not that many after the compacted revision. Blocks.
    pub fn revision_before_last(&self, mut count: i64) -> Option<i64> {
        for run in kept_runs(self).into_iter().rev() {
            if count <= run.end - run.start {
                return Some(run.end - count);
            }
            count -= run.end - run.start;
        }
        None
    }
}

/// The runs of consecutive revisions, oldest first. Each has those after its `start`, up to and
/// including its `end`.
fn kept_runs(store: &Store) -> Vec<Range<i64>> {
    // The store reports its own faults.
    let end_of_skip = |revision| store.end_of_skip(revision).ok().flatten();
    split_at_skips(store.compacted().max(0)..store.revision(), end_of_skip)
}

/// Looks ahead twice as far each time, which misses only a skip that is shorter than the run before
/// it, and so takes that run for at most twice as long.
fn split_at_skips(all: Range<i64>, end_of_skip: impl Fn(i64) -> Option<i64>) -> Vec<Range<i64>> {
    let mut runs = Vec::new();
    let mut start = all.start;
    loop {
        let skip = (0..62)
            .map(|exponent| start + (1 << exponent))
            .take_while(|probe| *probe < all.end)
            .find_map(|probe| Some((probe, end_of_skip(probe)?)));
        let Some((mut skipped, next_start)) = skip else {
            runs.push(start..all.end.max(start));
            return runs;
        };

        let mut end = start;
        while skipped - end > 1 {
            let middle = end.midpoint(skipped);
            if end_of_skip(middle) == Some(next_start) {
                skipped = middle;
            } else {
                end = middle;
            }
        }
        runs.push(start..end);
        start = next_start;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_are_found_between_skips_that_are_longer(
            lengths in prop::collection::vec((1..5000_i64, 10_000..1_i64 << 45), 1..8),
        ) {
            let mut runs = Vec::new();
            let mut start = 0;
            for (written, skipped) in lengths {
                runs.push(start..start + written);
                start += written + skipped;
            }
            let end_of_skip = |revision| {
                let mut gaps = runs.array_windows().map(|[run, next]| run.end + 1..next.start);
                gaps.find(|gap| gap.contains(&revision)).map(|gap| gap.end)
            };

            let all = 0..runs[runs.len() - 1].end;
            prop_assert_eq!(&split_at_skips(all, end_of_skip), &runs);
        }
    }
}
