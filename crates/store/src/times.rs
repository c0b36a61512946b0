//! Reads who wrote revisions and when, and finds the revision of a time.

use std::ops::RangeInclusive;

use kv_core::{
    Authorship,
    internals::{ClockStep, ClockSteps},
};

use crate::{Store, authors::scan_groups, error::StoreFault, live::Live};

/// The revisions immediately before and after a point in time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Around {
    /// The revision that was current at that time; `None` if it is compacted, or its time is
    /// unknown.
    pub current: Option<i64>,
    /// The first revision that is known to be later.
    pub next: Option<Authorship>,
}

impl Store {
    /// The times and authors of up to `limit` of these revisions, in order, as far as they are
    /// known and not compacted.
    ///
    /// # Errors
    /// [`StoreFault`] if they cannot be read.
    pub fn authors(
        &self,
        revisions: RangeInclusive<i64>,
        limit: usize,
    ) -> Result<Vec<Authorship>, StoreFault> {
        let live = self.live();
        read(&live, revisions, limit).map_err(|fault| live.record_damage(fault))
    }

    /// Finds a time, in milliseconds since 1970, by bisection. It assumes that no clock has gone
    /// back.
    ///
    /// # Errors
    /// As [`Store::authors`].
    pub fn around(&self, unix_ms: u64) -> Result<Around, StoreFault> {
        self.bisect(|one| one.unix_ms <= unix_ms)
    }

    /// Binary search for the boundary after the last revision that satisfies `is_past`.
    fn bisect(&self, is_past: impl Fn(&Authorship) -> bool) -> Result<Around, StoreFault> {
        let newest = self.revision();
        let mut low = self.compacted();
        let mut high = newest;
        let mut next = None;
        while low <= high {
            let middle = low.midpoint(high);
            match self.authors(middle..=high, 1)?.pop() {
                Some(found) if is_past(&found) => low = found.revision + 1,
                found => (high, next) = (middle - 1, found.or(next)),
            }
        }
        let current = next.as_ref().map_or(newest, |next| next.revision - 1);
        let is_empty_store =
            current == kv_core::State::FIRST_REVISION && current >= self.compacted();
        let is_known = is_empty_store || !self.authors(current..=current, 1)?.is_empty();
        Ok(Around {
            current: is_known.then_some(current),
            next,
        })
    }
}

/// Authors that are read at a time.
const SCANNED_MAX: usize = 1 << 16;

/// Maps times to revisions even if clocks have stepped back. Reuse the value: it reads each
/// revision's author only once.
#[derive(Debug, Clone, Default)]
pub struct Times {
    scanned_through: i64,
    clock: ClockSteps,
}

/// A time that may mean any of several revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmbiguousTime {
    /// The clock step that causes the ambiguity.
    pub step: ClockStep,
    /// The revisions.
    pub revisions: RangeInclusive<i64>,
}

impl Times {
    /// Reads the times of new revisions, and returns all steps for a reader whose clock shows
    /// `now_ms`.
    ///
    /// # Errors
    /// As [`Store::authors`].
    pub fn steps(&mut self, store: &Store, now_ms: u64) -> Result<ClockSteps, StoreFault> {
        let newest = store.revision();
        while self.scanned_through < newest {
            let authors = store.authors(self.scanned_through + 1..=newest, SCANNED_MAX)?;
            authors
                .iter()
                .for_each(|one| self.clock.observe((one.revision, one.unix_ms)));
            self.scanned_through = authors.last().map_or(newest, |last| last.revision);
        }
        let mut clock = self.clock.clone();
        clock.observe_reader_clock(newest, now_ms);
        Ok(clock)
    }

    /// Like [`Store::around`].
    ///
    /// # Errors
    /// As [`Store::authors`].
    pub fn around(
        &mut self,
        store: &Store,
        unix_ms: u64,
        now_ms: u64,
    ) -> Result<Result<Around, AmbiguousTime>, StoreFault> {
        let clock = self.steps(store, now_ms)?;
        planted!("clock-steps-ignored" => let clock = ClockSteps::default());
        let stamp = |one: &Authorship| (one.revision, one.unix_ms);
        let find =
            |unix_ms| store.bisect(|one| clock.monotonic_time_ms(stamp(one), now_ms) <= unix_ms);
        let last_of = |found: &Around| {
            found
                .next
                .as_ref()
                .map_or(store.revision(), |next| next.revision - 1)
        };
        let found = find(unix_ms)?;
        let last = last_of(&found);
        let neighbours = [
            store.authors(last..=last, 1)?.first().map(stamp),
            found.next.as_ref().map(stamp),
        ];
        let Some(step) = clock.find_ambiguous_step(unix_ms, neighbours, now_ms) else {
            return Ok(Ok(found));
        };
        let first = last_of(&find(step.to_ms.saturating_sub(1))?).min(last);
        let end = if step.was_correction(now_ms) {
            step.revision - 1
        } else {
            last_of(&find(step.from_ms)?)
        };
        let revisions = first..=end.max(last);
        Ok(Err(AmbiguousTime { step, revisions }))
    }
}

fn read(
    live: &Live,
    revisions: RangeInclusive<i64>,
    limit: usize,
) -> Result<Vec<Authorship>, StoreFault> {
    let from = live.core.read().state.compacted().max(*revisions.start());
    stored_authors(live, from..=*revisions.end(), limit)
}

/// Includes the authors of compacted revisions that are not swept yet.
pub(crate) fn stored_authors(
    live: &Live,
    revisions: RangeInclusive<i64>,
    limit: usize,
) -> Result<Vec<Authorship>, StoreFault> {
    let from = *revisions.start();
    // The queue first: an author leaves it only once the engine has it.
    let queued = live.queue.authors(&(from..=*revisions.end()), limit);
    let through = queued
        .first()
        .map_or(*revisions.end(), |first| first.revision - 1);
    let mut found = Vec::new();
    let mut stored = scan_groups(&*live.engine, from..=through);
    while found.len() < limit
        && let Some(group) = stored.next()
    {
        found.append(&mut group?);
    }
    found.extend(queued);
    found.truncate(limit);
    Ok(found)
}
