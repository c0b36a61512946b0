//! Auto-compaction: every node records revisions, and the leader proposes a compaction when one is
//! due.
//!
//! The records are kept in the data directory. Otherwise, nothing would ever be compacted in a
//! cluster that restarts more often than its retention period, such as every night.

use std::{
    collections::VecDeque,
    path::{Path, PathBuf},
    time::Duration,
};

use kv_core::{Command, Compact};
use kv_process::private;
use kv_wal::internals::incidents::record_if_failed;
use tokio::time::Instant;

use super::retention::Retention;
use crate::{
    consensus::raft::leader::Leader,
    node::Node,
    runtime::{blocking::spawn_blocking, wall_clock::UnixClock},
};

/// The file in the data directory with the recorded revisions.
pub(crate) const SAMPLES_FILE: &str = "revisions.json";
/// Minimum time between writes to [`SAMPLES_FILE`].
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// The revisions that were current at certain times, oldest first. The times are Unix time.
type RevisionSamples = VecDeque<(Duration, i64)>;

/// Decides when to compact to which revision.
#[derive(Debug)]
struct Compactor {
    retention: Retention,
    /// The recorded revisions, limited to what the retention period needs.
    samples: RevisionSamples,
    /// When a compaction was last due.
    last_due_at: Duration,
}

impl Compactor {
    /// Continues with revisions that were recorded before a restart. `now` and `revision` are the
    /// current ones.
    fn new(
        retention: Retention,
        mut samples: RevisionSamples,
        now: Duration,
        revision: i64,
    ) -> Compactor {
        // If the clock was set back, the records are treated as new, so nothing is compacted too
        // early.
        for (sampled_at, _) in &mut samples {
            *sampled_at = now.min(*sampled_at);
        }
        // A revision that the store has not reached is no valid target for a compaction.
        samples.retain(|(_, recorded)| *recorded <= revision);

        Compactor {
            retention,
            samples,
            last_due_at: Duration::ZERO,
        }
    }

    /// The samples with their times converted to the wall clock, which now reads `unix_time`. That
    /// differs from `now` if the clock was set, or if the machine was suspended.
    fn wall_clock_samples(&self, now: Duration, unix_time: Duration) -> RevisionSamples {
        self.samples
            .iter()
            .map(|(sampled_at, revision)| {
                let age = now.saturating_sub(*sampled_at);
                (unix_time.saturating_sub(age), *revision)
            })
            .collect()
    }

    /// Records the current revision, and returns the revision to compact to if a compaction is due.
    /// `now` must not decrease between calls.
    fn sample_and_pick_target(&mut self, now: Duration, revision: i64) -> Option<i64> {
        let is_due = now.saturating_sub(self.last_due_at) >= self.retention.interval();
        let oldest_to_keep = match self.retention {
            Retention::Revisions(count) => Some(revision - count),
            Retention::Period(period) => {
                self.samples.push_back((now, revision));
                let period_start = now.checked_sub(period)?;
                // Keep the revision that was current when the period began, and drop older ones.
                while self
                    .samples
                    .get(1)
                    .is_some_and(|(sampled_at, _)| *sampled_at <= period_start)
                {
                    self.samples.pop_front();
                }
                self.samples
                    .front()
                    .filter(|(sampled_at, _)| *sampled_at <= period_start)
                    .map(|(_, revision)| *revision)
            }
        };

        let target = oldest_to_keep?;
        // The target is not positive while the store has no more revisions than it is to keep.
        if !is_due || target <= 0 {
            return None;
        }
        self.last_due_at = now;
        Some(target)
    }
}

/// Proposes compactions while this node leads. Every node records revisions, so that a new leader
/// knows the earlier ones.
pub(crate) async fn run(node: Node, retention: Retention, dir: PathBuf, unix_time: UnixClock) {
    let file = dir.join(SAMPLES_FILE);
    let start_unix_time = unix_time();
    let started_at = Instant::now();
    let samples = load_samples(&file).await;
    let mut compactor =
        Compactor::new(retention, samples, start_unix_time, node.store().revision());
    let mut last_target = 0;
    let mut saved_at = None;

    loop {
        tokio::time::sleep(retention.sample_interval()).await;
        // The wall clock may be set while the node runs, so time comes from the monotonic clock.
        let now = start_unix_time + started_at.elapsed();
        let target = compactor.sample_and_pick_target(now, node.store().revision());
        if !compactor.samples.is_empty()
            && saved_at.is_none_or(|saved_at| now - saved_at >= SAVE_INTERVAL)
        {
            save_samples(&file, compactor.wall_clock_samples(now, unix_time())).await;
            saved_at = Some(now);
        }

        // A standby compacts when its source does, and the cluster that has taken over from a
        // former primary may still need its history.
        let must_keep_history =
            node.is_superseded() || (node.inner.has_standby_of_flag && node.is_standby());
        let Some(target) = target else {
            continue;
        };
        if must_keep_history
            || target <= last_target.max(node.store().compacted())
            || node.inner.leadership.current() != Leader::Local
        {
            continue;
        }

        let command = Command::Compact(Compact { revision: target });
        match node
            .propose(command, Instant::now() + node.limits().request_timeout)
            .await
        {
            Ok(outcome) => {
                last_target = target;
                tracing::info!(revision = target, result = ?outcome.result, "auto-compaction finished");
            }
            Err(error) => tracing::warn!(%error, revision = target, "auto-compaction failed"),
        }
    }
}

/// The recorded revisions; none if there is no file, or if it cannot be read.
async fn load_samples(file: &Path) -> RevisionSamples {
    let path = file.to_owned();
    // A read error is also recorded for the node's status.
    let read =
        spawn_blocking(
            move || match record_if_failed(&path, "read", std::fs::read(&path)) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                    Ok(RevisionSamples::new())
                }
                content => Ok::<_, std::io::Error>(serde_json::from_slice(&content?)?),
            },
        );

    read.await.map_err(Into::into).flatten().unwrap_or_else(|error| {
        let file = file.display();
        tracing::warn!(%error, %file, "cannot read the revision timestamps; auto-compaction starts from now");
        RevisionSamples::new()
    })
}

/// Replaces the file atomically with one that only this user can access.
async fn save_samples(file: &Path, samples: RevisionSamples) {
    let path = file.to_owned();
    let saved =
        spawn_blocking(move || private::replace(&path, &serde_json::to_vec(&samples)?)).await;
    if let Err(error) = saved.map_err(Into::into).flatten() {
        let file = file.display();
        tracing::warn!(%error, %file, "cannot save the revision timestamps, which auto-compaction needs after a restart");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn compactor(retention: Retention) -> Compactor {
        let (now, revision) = (Duration::ZERO, 0);
        Compactor::new(retention, RevisionSamples::new(), now, revision)
    }

    /// Writes revision n in minute n, and returns the minute and the target of each compaction.
    fn simulate_compactions(retention: Retention, minutes: u32) -> Vec<(u32, i64)> {
        let mut compactor = compactor(retention);
        (1..=minutes)
            .filter_map(|minute| {
                let target =
                    compactor.sample_and_pick_target(MINUTE * minute, i64::from(minute))?;
                Some((minute, target))
            })
            .collect()
    }

    #[test]
    fn keeps_a_period_of_history() {
        let short = simulate_compactions(Retention::Period(30 * MINUTE), 120);
        assert_eq!(short, [(31, 1), (61, 31), (91, 61)]);

        // Long periods are compacted every hour.
        let long = simulate_compactions(Retention::Period(180 * MINUTE), 400);
        assert_eq!(long, [(181, 1), (241, 61), (301, 121), (361, 181)]);
    }

    #[test]
    fn keeps_a_number_of_revisions() {
        assert_eq!(
            simulate_compactions(Retention::Revisions(12), 25),
            [(13, 1), (18, 6), (23, 11)]
        );
    }

    #[test]
    fn samples_are_limited_to_the_retention_period() {
        let mut compactor = compactor(Retention::Period(30 * MINUTE));
        for minute in 1..10_000 {
            compactor.sample_and_pick_target(MINUTE * minute, i64::from(minute));
            // About one sample for each minute of the period.
            assert!(compactor.samples.len() <= 32);
        }
    }

    #[test]
    fn restarts_do_not_prevent_compactions() {
        let retention = Retention::Period(180 * MINUTE);
        let mut samples = RevisionSamples::new();
        let mut compacted = Vec::new();

        for minute in 1..400_u32 {
            // The node restarts every minute.
            let now = MINUTE * minute;
            let revision = i64::from(minute);
            let mut compactor = Compactor::new(retention, samples.clone(), now, revision);
            compacted.extend(compactor.sample_and_pick_target(now, revision));
            samples = compactor.samples;
        }

        // The last compaction, in minute 399, keeps 180 minutes: 399 - 180 = 219.
        assert_eq!(
            (compacted.first(), compacted.last()),
            (Some(&1), Some(&219))
        );
    }

    #[test]
    fn a_clock_that_was_set_back_compacts_nothing_early() {
        let samples = RevisionSamples::from([(MINUTE * 900, 1), (MINUTE * 1000, 2)]);
        // The samples lie in the future, so they count as taken now, and expire in minute 40.
        let (now, revision) = (MINUTE * 10, 5);
        let mut compactor = Compactor::new(Retention::Period(30 * MINUTE), samples, now, revision);
        assert_eq!(compactor.sample_and_pick_target(MINUTE * 39, 6), None);
        assert_eq!(compactor.sample_and_pick_target(MINUTE * 41, 7), Some(2));
    }

    /// The monotonic clock stops while a machine is suspended.
    #[test]
    fn a_suspended_machine_compacts_nothing_early() {
        let retention = Retention::Period(60 * MINUTE);
        let mut compactor = compactor(retention);
        compactor.sample_and_pick_target(MINUTE * 5, 1);

        // Suspended for ten hours, then restarted seven minutes after revision 2.
        compactor.sample_and_pick_target(MINUTE * 6, 2);
        let samples = compactor.wall_clock_samples(MINUTE * 6, MINUTE * 606);
        let mut compactor = Compactor::new(retention, samples, MINUTE * 613, 3);

        assert_eq!(compactor.sample_and_pick_target(MINUTE * 613, 3), None);
        assert_eq!(compactor.sample_and_pick_target(MINUTE * 666, 4), Some(2));
    }

    #[tokio::test]
    async fn samples_round_trip_and_a_corrupt_file_loads_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(SAMPLES_FILE);
        assert!(load_samples(&file).await.is_empty());

        let samples = RevisionSamples::from([(MINUTE, 1), (Duration::from_millis(61_500), 2)]);
        save_samples(&file, samples.clone()).await;
        assert_eq!(load_samples(&file).await, samples);

        std::fs::write(&file, "[").unwrap();
        assert!(load_samples(&file).await.is_empty());
    }
}
