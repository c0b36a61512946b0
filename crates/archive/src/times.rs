//! Interprets the timestamps of a timeline whose cluster's clock has stepped back.

use std::time::SystemTime;

use kv_core::{
    Authorship, Changes,
    internals::{ClockSteps, RevisionTime, adjust_times},
};
use kv_process::time;

use crate::{ArchiveError, Timeline};

pub(crate) struct Times {
    clock: ClockSteps,
    now_ms: u64,
    /// The last revision that was taken, and the first that was left out.
    pub(crate) neighbours: [Option<RevisionTime>; 2],
}

impl Times {
    pub(crate) fn of(timeline: &Timeline) -> Times {
        let now_ms = u64::try_from(
            SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_millis(),
        )
        .unwrap_or(u64::MAX);
        let mut clock = ClockSteps::default();
        if let Some(head) = &timeline.head {
            clock.clone_from(&head.clock);
            clock.observe_reader_clock(head.to.revision, now_ms);
        }
        planted!("clock-steps-ignored" => let clock = ClockSteps::default());
        Times {
            clock,
            now_ms,
            neighbours: [None; 2],
        }
    }

    pub(crate) fn settle(&self, stamp: RevisionTime) -> u64 {
        self.clock.monotonic_time_ms(stamp, self.now_ms)
    }

    /// [`Changes::end_at`] by settled times. The authors keep their recorded ones.
    pub(crate) fn end_at(&mut self, changes: &mut Changes, revision: i64, unix_ms: u64) -> bool {
        if self.clock.steps.is_empty() {
            return changes.end_at(revision, unix_ms);
        }
        let mut recorded = changes.authors.clone();
        adjust_times(changes, |stamp| self.settle(stamp));
        let is_beyond = changes.end_at(revision, unix_ms);
        let later = recorded.split_off(changes.authors.len());
        let stamp = |one: &Authorship| (one.revision, one.unix_ms);
        self.neighbours = [
            recorded.last().map(stamp).or(self.neighbours[0]),
            later.first().map(stamp),
        ];
        changes.authors = recorded;
        is_beyond
    }

    /// Fails if a time may mean another revision than the one that was reached.
    pub(crate) fn check(&self, unix_ms: u64, reached: i64) -> Result<(), ArchiveError> {
        let Some(step) = self
            .clock
            .find_ambiguous_step(unix_ms, self.neighbours, self.now_ms)
        else {
            return Ok(());
        };
        Err(ArchiveError::NoPoint(format!(
            "that time is ambiguous: between revisions {} and {}, the cluster's clock went back from {} to {}. The time may mean \
             revision {reached}, or another one around that step: give a revision instead",
            step.revision - 1,
            step.revision,
            time::local(step.from_ms),
            time::local(step.to_ms),
        )))
    }
}
