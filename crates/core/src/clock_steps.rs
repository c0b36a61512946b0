//! Interprets the timestamps of revisions after a clock has stepped back.
//!
//! A revision keeps the time that its leader's clock showed, even if that is earlier than the time
//! of the previous revision. Forcing times to increase would let one fast clock distort all later
//! times, and would hide the problem. Instead, readers record each step back, and use the steps to
//! compute *monotonic* times, which never decrease.
//!
//! Times near a step are ambiguous: either the clock before it was fast, or the one after it was
//! slow. The exception is a *correction*, a step from a time that is still in the reader's future,
//! which proves that the earlier clock was fast.

use serde::{Deserialize, Serialize};

/// Concurrent requests can get their revisions in another order than their times, by much less than
/// this.
const REORDER_TOLERANCE_MS: u64 = 1_000;
/// A time that is this far ahead of the reader's clock is wrong.
const FUTURE_TOLERANCE_MS: u64 = 60_000;
/// Beyond this many steps, the oldest are merged, which makes more times ambiguous.
const STEPS_MAX: usize = 32;

/// A backward jump in the times of consecutive revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStep {
    /// The first revision after it.
    pub revision: i64,
    /// The latest time before it, in milliseconds since 1970.
    pub from_ms: u64,
    /// The first time after it.
    pub to_ms: u64,
}

impl ClockStep {
    /// Whether the step corrected a fast clock. That is certain if the time before the step is
    /// still in the future. Otherwise, either clock may have been wrong.
    pub fn was_correction(&self, now_ms: u64) -> bool {
        self.from_ms > now_ms.saturating_add(FUTURE_TOLERANCE_MS)
    }

    /// Whether a recorded time is out of order with the times on the other side of this step.
    fn contradicts(&self, time: RevisionTime, now_ms: u64) -> bool {
        let (revision, unix_ms) = time;
        if revision < self.revision {
            unix_ms > self.to_ms.saturating_add(REORDER_TOLERANCE_MS)
        } else {
            // After a correction, the clock is right, so its times are not in doubt.
            !self.was_correction(now_ms)
                && unix_ms.saturating_add(REORDER_TOLERANCE_MS) < self.from_ms
        }
    }
}

/// A revision, and its recorded time in milliseconds since 1970.
pub type RevisionTime = (i64, u64);

/// Detects and records the clock steps in a sequence of revision times.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClockSteps {
    /// The latest time since the last step.
    pub latest_ms: u64,
    /// The steps, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<ClockStep>,
}

impl ClockSteps {
    /// Processes the time of the next revision, and records a step if the clock has gone back.
    pub fn observe(&mut self, time: RevisionTime) {
        let (revision, unix_ms) = time;
        if unix_ms.saturating_add(REORDER_TOLERANCE_MS) >= self.latest_ms {
            self.latest_ms = self.latest_ms.max(unix_ms);
            return;
        }

        self.steps.push(ClockStep {
            revision,
            from_ms: std::mem::replace(&mut self.latest_ms, unix_ms),
            to_ms: unix_ms,
        });

        if self.steps.len() > STEPS_MAX {
            let oldest = self.steps.remove(0);
            self.steps[0].from_ms = self.steps[0].from_ms.max(oldest.from_ms);
            self.steps[0].to_ms = self.steps[0].to_ms.min(oldest.to_ms);
        }
    }

    /// Records a step if the reader's clock is far behind the time of the newest revision, as if
    /// the next revision had been written at `now_ms`.
    pub fn observe_reader_clock(&mut self, newest_revision: i64, now_ms: u64) {
        if self.latest_ms > now_ms.saturating_add(FUTURE_TOLERANCE_MS) {
            self.observe((newest_revision + 1, now_ms));
        }
    }

    /// The time of a revision, adjusted as little as possible so that times never decrease.
    pub fn monotonic_time_ms(&self, time: RevisionTime, now_ms: u64) -> u64 {
        let (revision, unix_ms) = time;
        // The change of a lease or a user is listed under the next revision, so it can be on either
        // side of a step at that revision. If its time is in the future, it came from the fast
        // clock before the step.
        let precedes_step = |step: &ClockStep| {
            revision < step.revision
                || (revision == step.revision
                    && unix_ms > now_ms.saturating_add(FUTURE_TOLERANCE_MS))
        };

        // A time before a correction came from a fast clock, so it is lowered.
        let mut adjusted_ms = unix_ms;
        for step in &self.steps {
            if step.was_correction(now_ms) && precedes_step(step) {
                adjusted_ms = adjusted_ms.min(step.to_ms);
            }
        }

        // A time after any other step is raised to the latest time before that step.
        for step in &self.steps {
            if !step.was_correction(now_ms) && !precedes_step(step) {
                adjusted_ms = adjusted_ms.max(step.from_ms);
            }
        }
        adjusted_ms
    }

    /// Finds a step that makes it uncertain which revision was current at `unix_ms`. `neighbours`
    /// are the revisions just before and after that time, according to their monotonic times, or
    /// `None` where there is no such revision.
    pub fn find_ambiguous_step(
        &self,
        unix_ms: u64,
        neighbours: [Option<RevisionTime>; 2],
        now_ms: u64,
    ) -> Option<ClockStep> {
        self.steps.iter().copied().find(|step| {
            // The clock showed this time both before and after the step.
            let occurred_twice =
                !step.was_correction(now_ms) && (step.to_ms..=step.from_ms).contains(&unix_ms);
            occurred_twice
                || neighbours
                    .iter()
                    .flatten()
                    .any(|time| step.contradicts(*time, now_ms))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START_MS: u64 = 1 << 40;
    const HOUR_MS: i64 = 3_600_000;

    /// A revision every 10 s, of which those in `skewed` are off by `error_ms`.
    fn skewed_times(skewed: std::ops::Range<i64>, error_ms: i64) -> Vec<RevisionTime> {
        (1..=1000)
            .map(|revision| {
                let offset_ms = if skewed.contains(&revision) {
                    error_ms
                } else {
                    0
                };
                (
                    revision,
                    true_time_ms(revision).saturating_add_signed(offset_ms),
                )
            })
            .collect()
    }

    fn true_time_ms(revision: i64) -> u64 {
        START_MS + 10_000 * revision.unsigned_abs()
    }

    /// The revision that was current at `unix_ms`; `None` if that is ambiguous.
    fn revision_at(times: &[RevisionTime], unix_ms: u64, now_ms: u64) -> Option<i64> {
        let mut clock = ClockSteps::default();
        times.iter().for_each(|time| clock.observe(*time));
        assert!(
            times
                .iter()
                .map(|time| clock.monotonic_time_ms(*time, now_ms))
                .is_sorted()
        );

        let next = times.partition_point(|time| clock.monotonic_time_ms(*time, now_ms) <= unix_ms);
        let neighbours = [
            times.get(next.wrapping_sub(1)).copied(),
            times.get(next).copied(),
        ];
        if clock
            .find_ambiguous_step(unix_ms, neighbours, now_ms)
            .is_some()
        {
            return None;
        }
        // Revisions start at 1, so the index of the next one is the number of the current one.
        Some(next as i64)
    }

    proptest! {
        #[test]
        fn a_time_gives_the_right_revision_or_none(
            first in 2..900_i64,
            count in 1..90_i64,
            error_ms in prop_oneof![Just(-HOUR_MS), Just(HOUR_MS), Just(-9000 * HOUR_MS), Just(9000 * HOUR_MS)],
            revision in 1..=1000_i64,
        ) {
            let times = skewed_times(first..first + count, error_ms);
            let halfway_to_next_ms = true_time_ms(revision) + 5_000;
            let now_ms = true_time_ms(1001);
            let found = revision_at(&times, halfway_to_next_ms, now_ms);
            prop_assert!(found.is_none_or(|found| found == revision), "{:?}", found);
        }
    }

    #[test]
    fn a_wrong_clock_does_not_spoil_later_times() {
        let now_ms = true_time_ms(1001);
        for error_ms in [-9000 * HOUR_MS, -HOUR_MS, HOUR_MS, 9000 * HOUR_MS] {
            let times = skewed_times(900..910, error_ms);
            for revision in [910, 911, 1000] {
                assert_eq!(
                    revision_at(&times, true_time_ms(revision) + 1, now_ms),
                    Some(revision),
                    "{error_ms}"
                );
            }
            assert_eq!(
                revision_at(&times, true_time_ms(905), now_ms),
                None,
                "{error_ms}"
            );
        }
    }

    #[test]
    fn a_clock_that_keeps_stepping_takes_bounded_memory() {
        let mut clock = ClockSteps::default();
        for revision in 0..1000 {
            // Every other revision is a minute ahead, so the clock steps back after each of them.
            let error_ms = if revision % 2 == 1 { 60_000 } else { 0 };
            clock.observe((revision, true_time_ms(revision) + error_ms));
        }

        assert_eq!(clock.steps.len(), STEPS_MAX);

        // An early time is still ambiguous, although its step was merged with others.
        let no_neighbours = [None; 2];
        let now_ms = true_time_ms(2000);
        assert!(
            clock
                .find_ambiguous_step(true_time_ms(3), no_neighbours, now_ms)
                .is_some()
        );
    }
}
