//! The revisions that this node has seen at certain times of its monotonic clock.
//!
//! The store's own times cannot prove that its last writes are old, because a long pause looks like
//! a clock that has jumped. This node's running time can. The samples are kept in the data
//! directory, so that the running time adds up across restarts.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;

use std::{collections::VecDeque, path::Path, time::Duration};

use kv_process::private;
use kv_wal::incidents::record_if_failed;

use crate::runtime::blocking::spawn_blocking;

/// The file in the data directory with the samples.
pub(super) const SAMPLES_FILE: &str = "revisions.json";

/// The revisions that were current at certain times, oldest first. The times are Unix time.
type RevisionSamples = VecDeque<(Duration, i64)>;

/// The samples of one period.
#[derive(Debug)]
pub(super) struct ObservedRevisions {
    period: Duration,
    samples: RevisionSamples,
}

impl ObservedRevisions {
    /// Continues with the samples in `file`. `now` and `revision` are the current ones.
    pub(super) async fn load(file: &Path, period: Duration, now: Duration, revision: i64) -> Self {
        ObservedRevisions::new(period, load_samples(file).await, now, revision)
    }

    fn new(period: Duration, mut samples: RevisionSamples, now: Duration, revision: i64) -> Self {
        // A revision that the store has not reached is no valid target for a compaction.
        samples.retain(|(_, recorded)| *recorded <= revision);

        // Only the wall clock could tell how long the node was down, so that time does not count.
        let stopped_at = samples.back().map_or(now, |(sampled_at, _)| *sampled_at);
        let samples = with_same_ages(&samples, stopped_at, now);
        ObservedRevisions { period, samples }
    }

    /// Records the current revision, and returns the one that was current a period ago, if that is
    /// known. `now` must not decrease between calls.
    pub(super) fn sample(&mut self, now: Duration, revision: i64) -> Option<i64> {
        self.samples.push_back((now, revision));
        let period_start = now.checked_sub(self.period)?;
        let is_old = |(sampled_at, _): &(Duration, i64)| *sampled_at <= period_start;

        // Keep the revision that was current when the period began, and drop older ones.
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
        let (_, revision) = self.samples.front().filter(|sample| is_old(sample))?;
        Some(*revision)
    }

    /// Replaces the file atomically. Its times are those of the wall clock, which now reads
    /// `unix_time`, because earlier releases compare them with that clock.
    pub(super) async fn save(&self, file: &Path, now: Duration, unix_time: Duration) {
        let samples = with_same_ages(&self.samples, now, unix_time);
        let path = file.to_owned();
        let saved =
            spawn_blocking(move || private::replace(&path, &serde_json::to_vec(&samples)?)).await;
        if let Err(error) = saved.map_err(Into::into).flatten() {
            let file = file.display();
            tracing::warn!(%error, %file, "cannot save the revision timestamps, so auto-compaction may be late after a restart");
        }
    }
}

/// Converts samples from a clock that reads `from` to one that reads `to`.
fn with_same_ages(samples: &RevisionSamples, from: Duration, to: Duration) -> RevisionSamples {
    let converted = samples.iter().map(|(sampled_at, revision)| {
        let age = from.saturating_sub(*sampled_at);
        (to.saturating_sub(age), *revision)
    });
    converted.collect()
}

/// The saved samples; none if there is no file, or if it cannot be read.
async fn load_samples(file: &Path) -> RevisionSamples {
    let path = file.to_owned();
    // A read error is also recorded for the node's status.
    let read = move || match record_if_failed(&path, "read", std::fs::read(&path)) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(RevisionSamples::new()),
        content => Ok::<_, std::io::Error>(serde_json::from_slice(&content?)?),
    };

    let samples = spawn_blocking(read).await.map_err(Into::into).flatten();
    samples.unwrap_or_else(|error| {
        let file = file.display();
        tracing::warn!(%error, %file, "cannot read the revision timestamps, so auto-compaction may be late");
        RevisionSamples::new()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const PERIOD: Duration = Duration::from_secs(30 * 60);

    fn without_samples() -> ObservedRevisions {
        ObservedRevisions::new(PERIOD, RevisionSamples::new(), Duration::ZERO, 0)
    }

    #[test]
    fn samples_cover_one_period() {
        let mut observed = without_samples();
        for minute in 1..10_000 {
            let target = observed.sample(MINUTE * minute, i64::from(minute));

            assert_eq!(
                target,
                Some(i64::from(minute) - 30).filter(|target| *target > 0)
            );
            assert!(observed.samples.len() <= 32);
        }
    }

    #[test]
    fn running_time_adds_up_across_restarts() {
        let mut observed = without_samples();
        let mut target = None;
        for minute in 1..100 {
            let revision = i64::from(minute);
            let started_at = MINUTE * (minute - 1);
            observed = ObservedRevisions::new(PERIOD, observed.samples, started_at, revision);
            target = observed.sample(MINUTE * minute, revision);
        }

        assert_eq!(target, Some(99 - 30));
    }

    #[test]
    fn a_clock_that_was_set_during_a_restart_compacts_nothing_early() {
        for restarted_in_minute in [500, 1010, 1_000_000] {
            let samples = RevisionSamples::from([(MINUTE * 990, 1), (MINUTE * 1000, 2)]);
            let now = MINUTE * restarted_in_minute;
            let mut observed = ObservedRevisions::new(PERIOD, samples, now, 5);

            assert_eq!(observed.sample(now + MINUTE * 19, 6), None);
            assert_eq!(observed.sample(now + MINUTE * 29, 7), Some(1));
            assert_eq!(observed.sample(now + MINUTE * 31, 8), Some(2));
        }
    }

    #[tokio::test]
    async fn samples_round_trip_and_a_corrupt_file_loads_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(SAMPLES_FILE);
        assert!(load_samples(&file).await.is_empty());

        // The monotonic clock stops while a machine is suspended, so the wall clock is ahead.
        let mut observed = without_samples();
        observed.sample(MINUTE * 5, 1);
        observed.save(&file, MINUTE * 6, MINUTE * 606).await;
        assert_eq!(load_samples(&file).await, [(MINUTE * 605, 1)]);

        std::fs::write(&file, "[").unwrap();
        assert!(load_samples(&file).await.is_empty());
    }
}
