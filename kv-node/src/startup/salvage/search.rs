//! Tries the states of all stores, and the log alone, until one is complete. If none is, selects
//! the one that lacks the fewest writes.
//!
//! `quorate salvage` makes a backup from the readable parts of a damaged data directory. A store
//! keeps several copies of the index that locates its values, and each readable copy gives a
//! `Candidate` state. A `SalvageAttempt` replays the Raft log onto a candidate, and records the
//! losses.

use std::{cmp::Reverse, path::Path};

use kv_store::salvage::{Candidate, CandidateSearch, SalvageError};
use kv_wal::SalvagedLog;

use super::{
    attempt::{AttemptContext, SalvageAttempt},
    error::Error,
    progress::Progress,
    source::SalvageSource,
};
use crate::data_dir::is_out_of_space;

struct AttemptSearch<'a> {
    context: AttemptContext<'a>,
    /// The cluster whose data is salvaged, from the identity or else from the first store that
    /// names one; `None` until then. Stores of other clusters are skipped: a directory that was
    /// emptied for a new member can still contain their damaged stores.
    cluster_id: Option<u64>,
    best: Option<SalvageAttempt>,
    failures: Vec<String>,
}

/// The best state that can be recovered from the stores and the log.
pub(crate) fn find_best_attempt(
    source: &SalvageSource,
    log: Option<&SalvagedLog>,
    scratch_dir: &Path,
    progress: &mut Progress,
) -> Result<SalvageAttempt, Error> {
    try_candidates(source, log, scratch_dir, progress).map_err(|error| match error {
        // Nothing but temporary files is written, so the full disk is that of `scratch_dir`.
        Error::Store(SalvageError::Io(error)) if is_out_of_space(&error) => {
            Error::Write(scratch_dir.to_owned(), error)
        }
        error => error,
    })
}

fn try_candidates(
    source: &SalvageSource,
    log: Option<&SalvagedLog>,
    scratch_dir: &Path,
    progress: &mut Progress,
) -> Result<SalvageAttempt, Error> {
    let mut candidate_search = CandidateSearch::default();
    let mut attempts = AttemptSearch {
        context: AttemptContext {
            log,
            highest_applied_index: 0,
            scratch_dir,
        },
        cluster_id: source
            .identity
            .as_ref()
            .and_then(|identity| identity.cluster_id),
        best: None,
        failures: Vec::new(),
    };

    // The first pass reads only the first copy of each index, the manifest. The other copies need
    // sled, which should open damaged files only if the first pass has losses.
    for copies_max in [1, usize::MAX] {
        if attempts.has_lossless_attempt() {
            break;
        }

        let previous_count = candidate_search.candidates.len();
        for store in &source.stores {
            progress.print_line(format_args!("Looking for indexes in {}", store.display()));
            attempts.add_candidates(store, copies_max, &mut candidate_search)?;
        }

        let mut new_candidates: Vec<_> = candidate_search.candidates[previous_count..]
            .iter()
            .filter(|candidate| !candidate.is_empty())
            .collect();
        new_candidates.sort_by_key(|candidate| Reverse(applied_index(candidate)));
        for candidate in new_candidates {
            attempts.try_candidate(Some(candidate), progress)?;
        }
    }

    // The log alone is tried last. It is skipped if the operator has named a store of another
    // cluster, because the log beside that store has unrelated data.
    let is_foreign_store = source.is_store
        && candidate_search
            .candidates
            .iter()
            .any(|candidate| attempts.is_from_other_cluster(candidate));
    if !is_foreign_store {
        let no_store = None;
        attempts.try_candidate(no_store, progress)?;
    }

    let mut failures = [candidate_search.failures, attempts.failures].concat();
    let Some(mut best) = attempts.best else {
        return Err(Error::NoSalvageableKeys(failures));
    };

    if !best.losses.is_lossless() {
        if candidate_search.candidates.iter().all(Candidate::is_empty) {
            failures.push(
                "no store has an index with keys that can be read, and value files cannot be used without one"
                    .into(),
            );
        }
        failures.extend(log.into_iter().flat_map(|log| log.damage.clone()));
        best.losses.problems.append(&mut failures);
    }
    Ok(best)
}

fn applied_index(candidate: &Candidate) -> u64 {
    candidate.applied().map_or(0, |applied| applied.index)
}

impl AttemptSearch<'_> {
    fn has_lossless_attempt(&self) -> bool {
        self.best
            .as_ref()
            .is_some_and(|best| best.losses.is_lossless())
    }

    fn is_from_other_cluster(&self, candidate: &Candidate) -> bool {
        candidate
            .cluster_id()
            .is_some_and(|id| Some(id) != self.cluster_id)
    }

    /// Adds the candidates of a store to `candidate_search`, and raises `highest_applied_index` to
    /// the last entry that the store has applied, unless it belongs to another cluster.
    fn add_candidates(
        &mut self,
        store: &Path,
        copies_max: usize,
        candidate_search: &mut CandidateSearch,
    ) -> Result<(), SalvageError> {
        let durable_index = candidate_search.search(store, copies_max, self.context.scratch_dir)?;
        let store_candidates = || {
            candidate_search
                .candidates
                .iter()
                .filter(|candidate| candidate.path.starts_with(store))
        };

        self.cluster_id = self
            .cluster_id
            .or_else(|| store_candidates().find_map(Candidate::cluster_id));
        if !store_candidates().any(|candidate| self.is_from_other_cluster(candidate)) {
            let highest_index = store_candidates()
                .map(applied_index)
                .fold(durable_index, u64::max);
            self.context.highest_applied_index =
                self.context.highest_applied_index.max(highest_index);
        }
        Ok(())
    }

    /// Keeps the result if it is the best so far. Without a candidate, tries the log alone.
    fn try_candidate(
        &mut self,
        candidate: Option<&Candidate>,
        progress: &mut Progress,
    ) -> Result<(), SalvageError> {
        if self.has_lossless_attempt() {
            return Ok(());
        }

        let name = candidate.map_or("the log alone".into(), |candidate| {
            candidate.path.display().to_string()
        });
        if candidate.is_some_and(|candidate| self.is_from_other_cluster(candidate)) {
            let failure = format!(
                "{name} belongs to another cluster: to salvage that, move its store elsewhere"
            );
            progress.print_line(&failure);
            self.failures.push(failure);
            return Ok(());
        }

        progress.print_line(format_args!("Trying {name}"));
        match SalvageAttempt::run(candidate, self.context, progress) {
            Ok(result) => {
                let is_better = self
                    .best
                    .as_ref()
                    .is_none_or(|current| result.loss_rank() < current.loss_rank());
                if is_better {
                    self.best = Some(result);
                }
            }
            Err(SalvageError::Unusable(reason)) => self.failures.push(format!("{name}: {reason}")),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
