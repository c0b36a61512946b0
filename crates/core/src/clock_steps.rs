//! Interprets the timestamps of revisions after a clock has stepped back.
//!
//! A revision keeps the time that its leader's clock showed. Forcing that past the previous one
//! would let one fast clock spoil all later times, and would hide that anything was wrong. Instead,
//! readers note each step back. From the steps follow *settled* times, which never go back, and the
//! revisions whose times are in doubt: either the clock before a step was fast, or the one after it
//! was slow. Only a time that is still in the future tells which.

use serde::{Deserialize, Serialize};

/// Concurrent requests can get their revisions in another order than their times, by much less than
/// this.
const DISORDER_MS: u64 = 1_000;
/// A time that is this far ahead of the reader's clock is wrong.
const AHEAD_MS: u64 = 60_000;
/// Beyond this many steps, the oldest are merged, which puts more times in doubt.
const STEPS_MAX: usize = 32;

/// A clock has gone back.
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
    /// Whether the clock before the step is known to be the wrong one.
    pub fn was_correction(&self, now_ms: u64) -> bool {
        self.from_ms > now_ms.saturating_add(AHEAD_MS)
    }

    fn contradicts(&self, (revision, unix_ms): Stamp, now_ms: u64) -> bool {
        if revision < self.revision {
            unix_ms > self.to_ms.saturating_add(DISORDER_MS)
        } else {
            !self.was_correction(now_ms) && unix_ms.saturating_add(DISORDER_MS) < self.from_ms
        }
    }
}

/// A revision, and its recorded time.
pub type Stamp = (i64, u64);

/// The steps among the times that it has observed.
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
    /// Notes the next time.
    pub fn observe(&mut self, (revision, unix_ms): Stamp) {
        if unix_ms.saturating_add(DISORDER_MS) >= self.latest_ms {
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

    /// Notes that the reader's own clock is far behind the time of the newest revision, if it is.
    pub fn observe_reader(&mut self, newest: i64, now_ms: u64) {
        if self.latest_ms > now_ms.saturating_add(AHEAD_MS) {
            self.observe((newest + 1, now_ms));
        }
    }

    /// The time of a revision, moved just so far that times do not go back at a step.
    pub fn settle(&self, (revision, unix_ms): Stamp, now_ms: u64) -> u64 {
        // A lease or a user can change between two revisions, and so on either side of a step at
        // the later one.
        let is_before = |step: &ClockStep| {
            revision < step.revision
                || (revision == step.revision && unix_ms > now_ms.saturating_add(AHEAD_MS))
        };
        let corrections = self
            .steps
            .iter()
            .filter(|step| step.was_correction(now_ms) && is_before(step));
        let lowered = corrections.fold(unix_ms, |time, step| time.min(step.to_ms));
        let others = self
            .steps
            .iter()
            .filter(|step| !step.was_correction(now_ms) && !is_before(step));
        others.fold(lowered, |time, step| time.max(step.from_ms))
    }

    /// The step because of which a time may not lie between these neighbours, as their settled
    /// times say.
    pub fn doubt(
        &self,
        unix_ms: u64,
        neighbours: [Option<Stamp>; 2],
        now_ms: u64,
    ) -> Option<ClockStep> {
        self.steps.iter().copied().find(|step| {
            let was_shown_twice =
                !step.was_correction(now_ms) && (step.to_ms..=step.from_ms).contains(&unix_ms);
            was_shown_twice
                || neighbours
                    .iter()
                    .flatten()
                    .any(|stamp| step.contradicts(*stamp, now_ms))
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const START_MS: u64 = 1 << 40;
    const HOUR_MS: i64 = 3_600_000;

    /// A revision every 10 s, of which those in `wrong` are off by `error_ms`.
    fn stamps(wrong: std::ops::Range<i64>, error_ms: i64) -> Vec<Stamp> {
        let error = |revision| {
            if wrong.contains(&revision) {
                error_ms
            } else {
                0
            }
        };
        let stamp = |revision| {
            (
                revision,
                true_ms(revision).saturating_add_signed(error(revision)),
            )
        };
        (1..=1000).map(stamp).collect()
    }

    fn true_ms(revision: i64) -> u64 {
        START_MS + 10_000 * revision.unsigned_abs()
    }

    /// The revision of a time; `None` if that is ambiguous.
    fn find(stamps: &[Stamp], unix_ms: u64, now_ms: u64) -> Option<i64> {
        let mut clock = ClockSteps::default();
        stamps.iter().for_each(|stamp| clock.observe(*stamp));
        assert!(
            stamps
                .iter()
                .map(|stamp| clock.settle(*stamp, now_ms))
                .is_sorted()
        );
        let next = stamps.partition_point(|stamp| clock.settle(*stamp, now_ms) <= unix_ms);
        let neighbours = [
            stamps.get(next.wrapping_sub(1)).copied(),
            stamps.get(next).copied(),
        ];
        clock
            .doubt(unix_ms, neighbours, now_ms)
            .is_none()
            .then_some(next as i64)
    }

    proptest! {
        #[test]
        fn a_time_gives_the_right_revision_or_none(
            first in 2..900_i64,
            count in 1..90_i64,
            error_ms in prop_oneof![Just(-HOUR_MS), Just(HOUR_MS), Just(-9000 * HOUR_MS), Just(9000 * HOUR_MS)],
            asked in 1..=1000_i64,
        ) {
            let found = find(&stamps(first..first + count, error_ms), true_ms(asked) + 5_000, true_ms(1001));
            prop_assert!(found.is_none_or(|found| found == asked), "{:?}", found);
        }
    }

    #[test]
    fn a_wrong_clock_does_not_spoil_later_times() {
        for error_ms in [-9000 * HOUR_MS, -HOUR_MS, HOUR_MS, 9000 * HOUR_MS] {
            let stamps = stamps(900..910, error_ms);
            for asked in [910, 911, 1000] {
                assert_eq!(
                    find(&stamps, true_ms(asked) + 1, true_ms(1001)),
                    Some(asked),
                    "{error_ms}"
                );
            }
            assert_eq!(
                find(&stamps, true_ms(905), true_ms(1001)),
                None,
                "{error_ms}"
            );
        }
    }

    #[test]
    fn a_clock_that_keeps_stepping_takes_bounded_memory() {
        let mut clock = ClockSteps::default();
        for revision in 0..1000 {
            clock.observe((
                revision,
                true_ms(revision) + revision.unsigned_abs() % 2 * 60_000,
            ));
        }
        assert_eq!(clock.steps.len(), STEPS_MAX);
        assert!(clock.doubt(true_ms(3), [None; 2], true_ms(2000)).is_some());
    }
}
