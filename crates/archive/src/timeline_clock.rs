//! Interprets the timestamps of a timeline whose cluster's clock has stepped back.
//!
//! An *author* records who wrote a revision, and when.

use std::time::SystemTime;

use kv_core::{Authorship, Changes, ClockSteps, RevisionTime};
use kv_process::time;

use crate::{ArchiveError, Timeline};

/// Corrects the recorded times of a timeline for backward clock steps.
pub(crate) struct TimelineClock {
    clock_steps: ClockSteps,
    now_ms: u64,
    /// The last revision that the restore includes, with its recorded time.
    pub(crate) last_included: Option<RevisionTime>,
    /// The first revision that the restore leaves out, with its recorded time.
    first_excluded: Option<RevisionTime>,
}

impl TimelineClock {
    pub(crate) fn new(timeline: &Timeline) -> TimelineClock {
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now_ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);

        let mut clock_steps = ClockSteps::default();
        if let Some(head) = &timeline.head {
            clock_steps.clone_from(&head.clock);
            // A local time far behind the newest timestamp counts as another step.
            clock_steps.observe_reader_clock(head.to.revision, now_ms);
        }
        // A deliberate bug that test builds can enable, to prove that the tests detect it.
        test_only_bug!("clock-steps-ignored" => let clock_steps = ClockSteps::default());

        TimelineClock {
            clock_steps,
            now_ms,
            last_included: None,
            first_excluded: None,
        }
    }

    pub(crate) fn corrected_time_ms(&self, revision_time: RevisionTime) -> u64 {
        self.clock_steps
            .monotonic_time_ms(revision_time, self.now_ms)
    }

    /// Removes the changes after `revision` or after the corrected time `unix_ms`. The remaining
    /// authors keep their recorded times. Returns whether anything was removed.
    pub(crate) fn truncate_changes(
        &mut self,
        changes: &mut Changes,
        revision: i64,
        unix_ms: u64,
    ) -> bool {
        if self.clock_steps.steps.is_empty() {
            return changes.end_at(revision, unix_ms);
        }

        let mut original_authors = changes.authors.clone();
        changes.adjust_times(|revision_time| self.corrected_time_ms(revision_time));
        let is_past_limit = changes.end_at(revision, unix_ms);

        let excluded_authors = original_authors.split_off(changes.authors.len());
        let revision_time = |author: &Authorship| (author.revision, author.unix_ms);
        self.last_included = original_authors
            .last()
            .map(revision_time)
            .or(self.last_included);
        self.first_excluded = excluded_authors.first().map(revision_time);
        changes.authors = original_authors;
        is_past_limit
    }

    /// Fails if, because of a clock step, the time could also refer to a revision other than
    /// `reached_revision`.
    pub(crate) fn ensure_unambiguous(
        &self,
        unix_ms: u64,
        reached_revision: i64,
    ) -> Result<(), ArchiveError> {
        let neighbours = [self.last_included, self.first_excluded];
        let Some(step) = self
            .clock_steps
            .find_ambiguous_step(unix_ms, neighbours, self.now_ms)
        else {
            return Ok(());
        };

        Err(ArchiveError::NoPoint(format!(
            "that time is ambiguous: between revisions {} and {}, the cluster's clock went back from {} to {}. The time may mean \
             revision {reached_revision}, or another one around that step: give a revision instead",
            step.revision - 1,
            step.revision,
            time::local(step.from_ms),
            time::local(step.to_ms),
        )))
    }
}
