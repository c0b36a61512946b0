//! Reads who wrote revisions and when, and finds the revision of a time.
//!
//! A `ClockStep` is a point at which the recorded times go backwards. `LiveGeneration` is the open
//! store: its state, its storage engine, and the queue of writes to that engine.

use std::{ops::RangeInclusive, time::Duration};

use kv_core::{Authorship, ClockStep, ClockSteps};

use crate::{Store, age, authors::scan_groups, error::StoreFault, live::LiveGeneration};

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
        uncompacted_authors(&live, revisions, limit).map_err(|fault| live.record_damage(fault))
    }

    /// Finds the revisions just before and after a time, in milliseconds since 1970, by binary
    /// search. It assumes that no clock has gone back.
    ///
    /// # Errors
    /// As [`Store::authors`].
    pub fn around(&self, unix_ms: u64) -> Result<Around, StoreFault> {
        self.bisect(|authorship| authorship.unix_ms <= unix_ms)
    }

    /// The author of the first of these revisions that has one and is not compacted.
    fn first_author(
        &self,
        revisions: RangeInclusive<i64>,
    ) -> Result<Option<Authorship>, StoreFault> {
        let limit = 1;
        Ok(self.authors(revisions, limit)?.pop())
    }

    /// Binary search for the boundary after the last revision that satisfies `is_past`.
    fn bisect(&self, is_past: impl Fn(&Authorship) -> bool) -> Result<Around, StoreFault> {
        let newest = self.revision();
        let mut low = self.compacted();
        let mut high = newest;
        let mut previous = None;
        let mut next = None;
        while low <= high {
            let middle = low.midpoint(high);
            // Some revisions have no recorded author, so probe the first one that has.
            match self.first_author(middle..=high)? {
                Some(found) if is_past(&found) => {
                    low = found.revision + 1;
                    previous = Some(found.revision);
                }
                found => {
                    high = middle - 1;
                    next = found.or(next);
                }
            }
        }

        let mut current = next.as_ref().map_or(newest, |next| next.revision - 1);
        // Skipped revisions have no times, and the same contents as the revision before them.
        if let Some(previous) = previous.filter(|previous| *previous < current)
            && self.end_of_skip(previous + 1)? == Some(current)
        {
            current = previous;
        }

        // The result is certain only if `current` has a recorded time. The exception is the first
        // revision, the empty store, which has no author.
        let is_empty_store =
            current == kv_core::State::FIRST_REVISION && current >= self.compacted();
        let is_known = is_empty_store || self.first_author(current..=current)?.is_some();
        Ok(Around {
            current: is_known.then_some(current),
            next,
        })
    }
}

/// Authors that are read at a time.
const AUTHORS_PER_READ: usize = 1 << 16;

/// Maps times to revisions even if clocks have stepped back. Reuse the value: it reads each
/// revision's author only once.
#[derive(Debug, Clone, Default)]
pub struct TimeResolver {
    /// The last revision whose time has been examined for clock steps.
    scanned_through: i64,
    clock_steps: ClockSteps,
}

/// A time that may mean any of several revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AmbiguousTime {
    /// The clock step that causes the ambiguity.
    pub step: ClockStep,
    /// The revisions that may have been current at that time.
    pub revisions: RangeInclusive<i64>,
}

impl TimeResolver {
    /// Reads the times of new revisions, and returns all clock steps. The caller's current time,
    /// `now_ms`, counts as a further step if it is far behind the recorded times.
    ///
    /// # Errors
    /// As [`Store::authors`].
    pub fn clock_steps(&mut self, store: &Store, now_ms: u64) -> Result<ClockSteps, StoreFault> {
        let newest = store.revision();
        while self.scanned_through < newest {
            let authors = store.authors(self.scanned_through + 1..=newest, AUTHORS_PER_READ)?;
            for authorship in &authors {
                self.clock_steps
                    .observe((authorship.revision, authorship.unix_ms));
            }
            self.scanned_through = authors.last().map_or(newest, |last| last.revision);
        }

        let mut steps = self.clock_steps.clone();
        steps.observe_reader_clock(newest, now_ms);
        Ok(steps)
    }

    /// A revision that is at least `period` old, even if a clock has stepped in either direction.
    /// `None` if no revision is known to be.
    ///
    /// # Errors
    /// As [`Store::authors`].
    pub fn revision_older_than(
        &mut self,
        store: &Store,
        period: Duration,
        now_ms: u64,
    ) -> Result<Option<i64>, StoreFault> {
        let clock = self.clock_steps(store, now_ms)?;
        let time_ms = |authorship: &Authorship| {
            clock.monotonic_time_ms((authorship.revision, authorship.unix_ms), now_ms)
        };

        let period_ms = u64::try_from(period.as_millis()).unwrap_or(u64::MAX);
        age::revision_older_than(period_ms, now_ms, |until_ms| {
            let Some(revision) = store.bisect(|found| time_ms(found) <= until_ms)?.current else {
                return Ok(None);
            };
            let last = store.first_author(revision..=revision)?;
            // A compaction during the search can leave a later revision as its result.
            let last = last.map(|last| (revision, time_ms(&last)));
            Ok(last.filter(|(_, time_ms)| *time_ms <= until_ms))
        })
    }

    /// Like [`Store::around`], but allows for clock steps. The inner error means that a step makes
    /// it uncertain which revision was current at `unix_ms`.
    ///
    /// # Errors
    /// As [`Store::authors`].
    pub fn resolve(
        &mut self,
        store: &Store,
        unix_ms: u64,
        now_ms: u64,
    ) -> Result<Result<Around, AmbiguousTime>, StoreFault> {
        let clock = self.clock_steps(store, now_ms)?;
        test_only_bug!("clock-steps-ignored" => let clock = ClockSteps::default());

        let revision_and_time = |authorship: &Authorship| (authorship.revision, authorship.unix_ms);
        // The search needs ascending times, so it uses times that are adjusted for the steps.
        let locate = |unix_ms| {
            store.bisect(|authorship| {
                clock.monotonic_time_ms(revision_and_time(authorship), now_ms) <= unix_ms
            })
        };
        let revision_before = |found: &Around| {
            found
                .next
                .as_ref()
                .map_or(store.revision(), |next| next.revision - 1)
        };

        let found = locate(unix_ms)?;
        let current = revision_before(&found);
        let neighbours = [
            store
                .first_author(current..=current)?
                .as_ref()
                .map(revision_and_time),
            found.next.as_ref().map(revision_and_time),
        ];
        let Some(step) = clock.find_ambiguous_step(unix_ms, neighbours, now_ms) else {
            return Ok(Ok(found));
        };

        // The time is ambiguous: report all revisions that the clock step affects. They begin with
        // the one that was current just before the time to which the clock went back.
        let first = revision_before(&locate(step.to_ms.saturating_sub(1))?).min(current);
        // If the step corrected a clock that was known to be fast, the times after it are reliable.
        // Otherwise they stay ambiguous until the clock has reached its earlier time again.
        let end = if step.was_correction(now_ms) {
            step.revision - 1
        } else {
            revision_before(&locate(step.from_ms)?)
        };
        let revisions = first..=end.max(current);
        Ok(Err(AmbiguousTime { step, revisions }))
    }
}

fn uncompacted_authors(
    live: &LiveGeneration,
    revisions: RangeInclusive<i64>,
    limit: usize,
) -> Result<Vec<Authorship>, StoreFault> {
    let from = live.core.read().state.compacted().max(*revisions.start());
    stored_authors(live, from..=*revisions.end(), limit)
}

/// Up to `limit` authors of these revisions, in order, from the engine and the write queue.
/// Includes those of compacted revisions that are still on disk.
pub(crate) fn stored_authors(
    live: &LiveGeneration,
    revisions: RangeInclusive<i64>,
    limit: usize,
) -> Result<Vec<Authorship>, StoreFault> {
    let from = *revisions.start();
    // Read the write queue before the engine. An author is removed from the queue only after it has
    // been written to the engine, so this order misses none.
    let queued = live.queue.authors(&(from..=*revisions.end()), limit);
    let last_stored = queued
        .first()
        .map_or(*revisions.end(), |first| first.revision - 1);

    let mut authors = Vec::new();
    let mut stored = scan_groups(&*live.engine, from..=last_stored);
    while authors.len() < limit
        && let Some(group) = stored.next()
    {
        authors.append(&mut group?);
    }
    authors.extend(queued);
    authors.truncate(limit);
    Ok(authors)
}
