//! Reads who wrote revisions and when, and finds the revision of a time.

use std::ops::RangeInclusive;

use kv_core::Authorship;

use crate::{Store, authors::groups, error::StoreFault, live::Live};

/// Where a time lies among the revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Around {
    /// The revision that was the current one then; `None` if it is compacted, or its time is unknown.
    pub current: Option<i64>,
    /// The first revision that is known to be later.
    pub next: Option<Authorship>,
}

impl Store {
    /// The times and authors of up to `limit` of these revisions, in order, as far as they are known and not compacted.
    ///
    /// # Errors
    /// [`StoreFault`] if they cannot be read.
    pub fn authors(
        &self,
        revisions: RangeInclusive<i64>,
        limit: usize,
    ) -> Result<Vec<Authorship>, StoreFault> {
        let live = self.live();
        read(&live, revisions, limit).map_err(|fault| live.witness(fault))
    }

    /// Finds a time, in milliseconds since 1970, by bisection.
    ///
    /// # Errors
    /// As [`Store::authors`].
    pub fn around(&self, unix_ms: u64) -> Result<Around, StoreFault> {
        let newest = self.revision();
        let (mut low, mut high, mut next) = (self.compacted(), newest, None);
        while low <= high {
            let middle = low.midpoint(high);
            match self.authors(middle..=high, 1)?.pop() {
                Some(found) if found.unix_ms <= unix_ms => low = found.revision + 1,
                found => (high, next) = (middle - 1, found.or(next)),
            }
        }
        let current = next.as_ref().map_or(newest, |next| next.revision - 1);
        let is_empty_store = current == kv_core::State::FIRST_REVISION && current >= self.compacted();
        let is_known = is_empty_store || !self.authors(current..=current, 1)?.is_empty();
        Ok(Around {
            current: is_known.then_some(current),
            next,
        })
    }
}

fn read(live: &Live, revisions: RangeInclusive<i64>, limit: usize) -> Result<Vec<Authorship>, StoreFault> {
    let from = live.core.read().state.compacted().max(*revisions.start());
    // The queue first: an author leaves it only once the engine has it.
    let queued = live.queue.authors(&(from..=*revisions.end()), limit);
    let through = queued
        .first()
        .map_or(*revisions.end(), |first| first.revision - 1);
    let mut found = Vec::new();
    let mut stored = groups(&*live.engine, from..=through);
    while found.len() < limit
        && let Some(group) = stored.next()
    {
        found.append(&mut group?);
    }
    found.extend(queued);
    found.truncate(limit);
    Ok(found)
}
