//! When recent log entries reached each stage on this node.

use std::collections::VecDeque;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Number of samples that are kept for each stage: some tenths of a second under the highest load.
const SAMPLES_MAX: usize = 512;

/// A stage of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Passed to the log.
    Appended,
    /// On disk.
    Synced,
    /// Known to be committed; applying it begins.
    Committed,
    /// Applied.
    Applied,
}

/// How many microseconds ago an entry reached each stage; `None` if it has not, or if that was too
/// long ago.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StageAges {
    pub(crate) appended_us: Option<u64>,
    pub(crate) synced_us: Option<u64>,
    pub(crate) committed_us: Option<u64>,
    pub(crate) applied_us: Option<u64>,
}

/// Records when recent batches of entries reached each stage.
#[derive(Default)]
pub(crate) struct StageTracker {
    /// For each `Stage`, the last index of each batch and when the batch reached it, oldest first.
    samples: [Mutex<VecDeque<(u64, Instant)>>; 4],
    /// The revision after each batch of entries, and the last index of the batch.
    revisions: Mutex<VecDeque<(i64, u64)>>,
}

fn push_bounded<T>(samples: &Mutex<VecDeque<T>>, sample: T) {
    let mut samples = samples.lock();
    if samples.len() == SAMPLES_MAX {
        samples.pop_front();
    }
    samples.push_back(sample);
}

impl StageTracker {
    pub(super) fn record(&self, stage: Stage, index: u64) {
        push_bounded(&self.samples[stage as usize], (index, Instant::now()));
    }

    /// Records the revision of the store after entries up to `index`.
    pub(crate) fn record_revision(&self, revision: i64, index: u64) {
        push_bounded(&self.revisions, (revision, index));
    }

    /// The last entry of the batch that created a revision.
    pub(crate) fn index_for_revision(&self, revision: i64) -> Option<u64> {
        let revisions = self.revisions.lock();
        let batch = revisions
            .iter()
            .find(|(revision_after_batch, _)| *revision_after_batch >= revision);
        batch.map(|(_, index)| *index)
    }

    /// How long ago the entry at `index` reached each stage.
    pub(crate) fn ages(&self, index: u64) -> StageAges {
        let age_us = |stage: Stage| {
            let samples = self.samples[stage as usize].lock();
            // A full queue may have dropped the sample of this entry, unless it still has the
            // sample of an earlier entry.
            let is_within_samples = samples.len() < SAMPLES_MAX
                || samples
                    .front()
                    .is_some_and(|(oldest_index, _)| *oldest_index < index);
            if !is_within_samples {
                return None;
            }

            let (_, reached_at) = samples
                .iter()
                .find(|(last_index, _)| *last_index >= index)?;
            Some(u64::try_from(reached_at.elapsed().as_micros()).unwrap_or(u64::MAX))
        };

        StageAges {
            appended_us: age_us(Stage::Appended),
            synced_us: age_us(Stage::Synced),
            committed_us: age_us(Stage::Committed),
            applied_us: age_us(Stage::Applied),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_entry_reaches_a_stage_with_its_batch() {
        let stages = StageTracker::default();
        stages.record(Stage::Appended, 4);
        tokio::time::advance(Duration::from_millis(2)).await;
        stages.record(Stage::Appended, 9);
        stages.record(Stage::Synced, 4);
        let (revision, last_index) = (7, 9);
        stages.record_revision(revision, last_index);
        tokio::time::advance(Duration::from_millis(1)).await;

        let expected = |appended_us, synced_us| StageAges {
            appended_us,
            synced_us,
            ..StageAges::default()
        };
        // Entry 3 is in the batch that ends at 4, and entry 5 in the one that ends at 9.
        assert_eq!(stages.ages(3), expected(Some(3000), Some(1000)));
        assert_eq!(stages.ages(5), expected(Some(1000), None));
        assert_eq!(stages.ages(10), StageAges::default());
        assert_eq!(
            (stages.index_for_revision(6), stages.index_for_revision(8)),
            (Some(9), None)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn evicted_entry_has_no_stage_age() {
        let stages = StageTracker::default();
        for index in 1..=SAMPLES_MAX as u64 + 5 {
            stages.record(Stage::Synced, index);
        }
        assert_eq!(stages.ages(2).synced_us, None);
        assert!(stages.ages(9).synced_us.is_some());
    }
}
