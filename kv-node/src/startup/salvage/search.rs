//! Tries the states of all stores, and the log alone, until one is complete. If none is, selects
//! the one that lacks the fewest writes.

use std::{cmp::Reverse, path::Path};

use kv_store::internals::salvage::{Candidate, CandidateSearch, SalvageError};
use kv_wal::internals::SalvagedLog;

use super::{
    attempt::{Attempt, Context},
    error::Error,
    progress::Progress,
    site::Site,
};
use crate::data_dir::is_out_of_space;

struct Search<'a> {
    context: Context<'a>,
    /// A directory that was emptied for a new member can keep the damaged stores of another
    /// cluster.
    cluster_id: Option<u64>,
    best: Option<Attempt>,
    failures: Vec<String>,
}

/// The best state that can be recovered from a site.
pub(crate) fn best(
    site: &Site,
    log: Option<&SalvagedLog>,
    scratch: &Path,
    progress: &mut Progress,
) -> Result<Attempt, Error> {
    search(site, log, scratch, progress).map_err(|error| match error {
        // Only the temporary files are written.
        Error::Store(SalvageError::Io(error)) if is_out_of_space(&error) => {
            Error::Write(scratch.to_owned(), error)
        }
        error => error,
    })
}

fn search(
    site: &Site,
    log: Option<&SalvagedLog>,
    scratch: &Path,
    progress: &mut Progress,
) -> Result<Attempt, Error> {
    let mut remains = CandidateSearch::default();
    let mut search = Search {
        context: Context {
            log,
            reached: 0,
            scratch,
        },
        cluster_id: site
            .identity
            .as_ref()
            .and_then(|identity| identity.cluster_id),
        best: None,
        failures: Vec::new(),
    };
    // The first copy of an index is the manifest, so sled only sees damaged files if it must.
    for copies in [1, usize::MAX] {
        if search.is_done() {
            break;
        }
        let known = remains.candidates.len();
        for store in &site.stores {
            progress.say(format_args!("Looking for indexes in {}", store.display()));
            search.add_candidates(store, copies, &mut remains)?;
        }
        let mut new: Vec<_> = remains.candidates[known..]
            .iter()
            .filter(|found| !found.is_empty())
            .collect();
        new.sort_by_key(|found| Reverse(applied_index(found)));
        for candidate in new {
            search.attempt(Some(candidate), progress)?;
        }
    }
    // An operator who names a store does not want another cluster's log in its place.
    if !(site.is_store
        && remains
            .candidates
            .iter()
            .any(|found| search.is_foreign(found)))
    {
        search.attempt(None, progress)?;
    }
    let mut failures = [remains.failures, search.failures].concat();
    let Some(mut best) = search.best else {
        return Err(Error::Nothing(failures));
    };
    if !best.losses.is_lossless() {
        if remains.candidates.iter().all(Candidate::is_empty) {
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

impl Search<'_> {
    fn is_done(&self) -> bool {
        self.best
            .as_ref()
            .is_some_and(|best| best.losses.is_lossless())
    }

    fn is_foreign(&self, candidate: &Candidate) -> bool {
        candidate
            .cluster_id()
            .is_some_and(|id| Some(id) != self.cluster_id)
    }

    /// Adds the candidates of a store, and notes how far it had come.
    fn add_candidates(
        &mut self,
        store: &Path,
        copies: usize,
        remains: &mut CandidateSearch,
    ) -> Result<(), SalvageError> {
        let durable_index = remains.search(store, copies, self.context.scratch)?;
        let own = || {
            remains
                .candidates
                .iter()
                .filter(|found| found.path.starts_with(store))
        };
        self.cluster_id = self
            .cluster_id
            .or_else(|| own().find_map(Candidate::cluster_id));
        if !own().any(|found| self.is_foreign(found)) {
            let reached = own().map(applied_index).fold(durable_index, u64::max);
            self.context.reached = self.context.reached.max(reached);
        }
        Ok(())
    }

    fn attempt(
        &mut self,
        candidate: Option<&Candidate>,
        progress: &mut Progress,
    ) -> Result<(), SalvageError> {
        if self.is_done() {
            return Ok(());
        }
        let name = candidate.map_or("the log alone".into(), |found| {
            found.path.display().to_string()
        });
        if candidate.is_some_and(|found| self.is_foreign(found)) {
            let failure = format!(
                "{name} belongs to another cluster: to salvage that, move its store elsewhere"
            );
            progress.say(&failure);
            self.failures.push(failure);
            return Ok(());
        }
        progress.say(format_args!("Trying {name}"));
        match Attempt::make(candidate, self.context, progress) {
            Ok(new) => {
                self.best = self
                    .best
                    .take()
                    .into_iter()
                    .chain([new])
                    .min_by_key(Attempt::cost)
            }
            Err(SalvageError::Unusable(reason)) => self.failures.push(format!("{name}: {reason}")),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
