//! When recent log entries reached each stage on this node.

use std::collections::VecDeque;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Number of moments that are kept for each stage: some tenths of a second under the highest load.
const MOMENTS_MAX: usize = 512;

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
pub(crate) struct Ago {
    pub(crate) appended_us: Option<u64>,
    pub(crate) synced_us: Option<u64>,
    pub(crate) committed_us: Option<u64>,
    pub(crate) applied_us: Option<u64>,
}

/// For each stage, the last index and the moment at which it was reached.
#[derive(Default)]
pub(crate) struct Stages {
    moments: [Mutex<VecDeque<(u64, Instant)>>; 4],
    /// The revision after each batch of entries, and the last index of the batch.
    revisions: Mutex<VecDeque<(i64, u64)>>,
}

fn push<T>(moments: &Mutex<VecDeque<T>>, moment: T) {
    let mut moments = moments.lock();
    if moments.len() == MOMENTS_MAX {
        moments.pop_front();
    }
    moments.push_back(moment);
}

impl Stages {
    pub(super) fn reached(&self, stage: Stage, index: u64) {
        push(&self.moments[stage as usize], (index, Instant::now()));
    }

    /// Records the revision of the store after entries up to `index`.
    pub(crate) fn is_at(&self, revision: i64, index: u64) {
        push(&self.revisions, (revision, index));
    }

    /// The last entry of the batch that created a revision.
    pub(crate) fn index_of(&self, revision: i64) -> Option<u64> {
        let revisions = self.revisions.lock();
        let batch = revisions.iter().find(|(after, _)| *after >= revision);
        batch.map(|(_, index)| *index)
    }

    /// When the entry at `index` reached each stage.
    pub(crate) fn ago(&self, index: u64) -> Ago {
        let of = |stage: Stage| {
            let moments = self.moments[stage as usize].lock();
            // If the oldest moment is later, the right one may have been dropped.
            let is_kept = moments.len() < MOMENTS_MAX
                || moments.front().is_some_and(|(first, _)| *first < index);
            let moment = moments
                .iter()
                .find(|(last, _)| *last >= index)
                .filter(|_| is_kept);
            moment.map(|(_, at)| u64::try_from(at.elapsed().as_micros()).unwrap_or(u64::MAX))
        };
        Ago {
            appended_us: of(Stage::Appended),
            synced_us: of(Stage::Synced),
            committed_us: of(Stage::Committed),
            applied_us: of(Stage::Applied),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_entry_reaches_a_stage_with_its_batch() {
        let stages = Stages::default();
        stages.reached(Stage::Appended, 4);
        tokio::time::advance(Duration::from_millis(2)).await;
        stages.reached(Stage::Appended, 9);
        stages.reached(Stage::Synced, 4);
        stages.is_at(7, 9);
        tokio::time::advance(Duration::from_millis(1)).await;
        let ago = |appended_us, synced_us| Ago {
            appended_us,
            synced_us,
            ..Ago::default()
        };
        assert_eq!(stages.ago(3), ago(Some(3000), Some(1000)));
        assert_eq!(stages.ago(5), ago(Some(1000), None));
        assert_eq!(stages.ago(10), Ago::default());
        assert_eq!((stages.index_of(6), stages.index_of(8)), (Some(9), None));
    }

    #[tokio::test(start_paused = true)]
    async fn what_was_dropped_is_not_guessed() {
        let stages = Stages::default();
        for index in 1..=MOMENTS_MAX as u64 + 5 {
            stages.reached(Stage::Synced, index);
        }
        assert_eq!(stages.ago(2).synced_us, None);
        assert!(stages.ago(9).synced_us.is_some());
    }
}
