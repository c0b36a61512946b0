//! The progress of this node's log and store. Has no I/O and no clock.
//!
//! A node can hear its leader and still fall behind: a disk may hang, or the link may have a low
//! bandwidth or drop large packets. A quorum has stored whatever is committed, so a fault that all
//! members share leaves none of them behind.

use std::{collections::VecDeque, time::Duration};

use super::{
    count_consecutive,
    disk::{DiskProgress, DiskWaits, WriteSample},
    limits,
};

/// The state of a node at one tick.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ProgressSample {
    pub log: WriteSample,
    pub store: WriteSample,
    /// The last index that another node has reported as committed while it led. This node may not
    /// have that entry.
    pub leader_committed: u64,
    /// The last index in this node's log that it knows to be committed.
    pub committed: u64,
    /// The last index that is durable here, in the log or in a snapshot.
    pub stored: u64,
    pub applied: u64,
}

/// For how long this node's log and store have made no progress.
pub(crate) struct LocalProgress {
    tick_interval: Duration,
    last_sample: ProgressSample,
    log: DiskProgress,
    store: DiskProgress,
    /// Consecutive ticks at which no entry was stored, although the cluster had committed more.
    unstored_ticks: u32,
    /// Consecutive ticks at which no entry was applied, although the log had committed ones.
    unapplied_ticks: u32,
    /// The leader's commit index at each recent tick. An index is removed once this node has stored
    /// that entry, so the length is the number of ticks by which the log lags behind the commits.
    unstored_commits: VecDeque<u64>,
    is_left_behind: bool,
}

impl LocalProgress {
    /// `tick` is the interval at which [`LocalProgress::tick`] is called.
    pub(crate) fn new(tick: Duration) -> LocalProgress {
        LocalProgress {
            tick_interval: tick,
            last_sample: ProgressSample::default(),
            log: DiskProgress::new(tick, limits::LOG_DISK_SLOW, limits::LOG_DISK_STALL),
            store: DiskProgress::new(tick, limits::STORE_DISK_SLOW, limits::STORE_DISK_STALL),
            unstored_ticks: 0,
            unapplied_ticks: 0,
            unstored_commits: VecDeque::new(),
            is_left_behind: false,
        }
    }

    pub(crate) fn tick(&mut self, sample: ProgressSample) {
        let previous = std::mem::replace(&mut self.last_sample, sample);
        self.log.tick(sample.log);
        self.store.tick(sample.store);

        let stores_nothing =
            sample.stored == previous.stored && sample.stored < sample.leader_committed;
        self.unstored_ticks = count_consecutive(self.unstored_ticks, stores_nothing);
        let applies_nothing =
            sample.applied == previous.applied && sample.applied < sample.committed;
        self.unapplied_ticks = count_consecutive(self.unapplied_ticks, applies_nothing);

        if self.unstored_commits.len() == limits::LOG_DELAY_TICKS_MAX as usize {
            self.unstored_commits.pop_front();
        }
        self.unstored_commits.push_back(sample.leader_committed);
        self.unstored_commits.retain(|index| *index > sample.stored);

        // A node that is left behind has to meet a stricter limit, so that its state does not flap.
        let delay_ticks_max = if self.is_left_behind {
            limits::CAUGHT_UP_DELAY_TICKS_MAX
        } else {
            limits::LOG_DELAY_TICKS_MAX
        };
        let is_log_delayed = self.unstored_commits.len() >= delay_ticks_max as usize;
        let is_log_stalled = self.unstored_ticks >= limits::LOG_STALL_TICKS;
        let is_apply_stalled = self.unapplied_ticks >= limits::APPLY_STALL_TICKS;
        // This exempts a leader, whose own commits do not raise `leader_committed`.
        let is_behind_leader = sample.applied < sample.leader_committed;
        self.is_left_behind =
            is_log_delayed || is_log_stalled || (is_apply_stalled && is_behind_leader);
    }

    /// For how many ticks the log has had work, and has written nothing.
    pub(crate) fn log_stall_ticks(&self) -> u32 {
        self.log.stalled_ticks()
    }

    /// For how many ticks committed entries have waited, and none was applied.
    pub(crate) fn apply_stall_ticks(&self) -> u32 {
        self.unapplied_ticks
    }

    /// Whether the cluster commits entries that this node does not store or apply.
    pub(crate) fn is_left_behind(&self) -> bool {
        self.is_left_behind
    }

    /// The waits for the log's disk and for the store's.
    pub(crate) fn disk_waits(&self) -> (DiskWaits, DiskWaits) {
        (self.log.waits(), self.store.waits())
    }

    /// Why the node is not ready, or `None` if its store keeps up with its log. `committed` and
    /// `applied` are the current indexes, which may be newer than the last sample.
    pub(crate) fn apply_lag_reason(&self, committed: u64, applied: u64) -> Option<String> {
        let behind = committed.saturating_sub(applied);
        if behind == 0 {
            return None;
        }

        // The stall is over if an entry has been applied since the last tick.
        if applied == self.last_sample.applied && self.unapplied_ticks >= limits::APPLY_STALL_TICKS
        {
            let stalled = self.tick_interval * self.unapplied_ticks;
            return Some(format!(
                "it has applied no entry for {} s",
                stalled.as_secs()
            ));
        }
        (behind > limits::UNAPPLIED_ENTRIES_MAX).then(|| format!("{behind} entries behind"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);
    const NO_TRANSITIONS: [u64; 0] = [];

    /// A follower that has applied all that it has stored.
    fn follower(leader_committed: u64, stored: u64) -> ProgressSample {
        ProgressSample {
            leader_committed,
            committed: stored.min(leader_committed),
            stored,
            applied: stored,
            ..ProgressSample::default()
        }
    }

    /// A follower whose log keeps up, and whose store stays at entry 7.
    fn stalled_store(committed: u64) -> ProgressSample {
        ProgressSample {
            applied: 7,
            ..follower(committed, committed)
        }
    }

    /// The ticks at which a node becomes left behind, and at which it no longer is.
    fn transition_ticks(sample_at: impl Fn(u64) -> ProgressSample) -> Vec<u64> {
        let mut progress = LocalProgress::new(TICK);
        let mut ticks = Vec::new();
        for tick in 0..200 {
            let was_behind = progress.is_left_behind();
            progress.tick(sample_at(tick));
            if progress.is_left_behind() != was_behind {
                ticks.push(tick);
            }
        }
        ticks
    }

    #[test]
    fn a_node_that_keeps_up_is_never_left_behind() {
        // An idle cluster.
        assert_eq!(transition_ticks(|_| follower(7, 7)), NO_TRANSITIONS);
        // A constant lag.
        assert_eq!(
            transition_ticks(|tick| follower(tick + 30, tick)),
            NO_TRANSITIONS
        );
    }

    #[test]
    fn a_node_is_left_behind_until_it_has_caught_up() {
        // The log stores nothing.
        assert_eq!(transition_ticks(|tick| follower(7 + tick, 7)), [25]);
        // The store applies nothing.
        assert_eq!(transition_ticks(|tick| stalled_store(7 + tick)), [100]);
        // The log advances at each tick, but only catches up at tick 100.
        assert_eq!(
            transition_ticks(|tick| follower(1000, 1 + tick * 10)),
            [49, 100]
        );
        // The log stores one entry every 30 ticks, and never catches up.
        assert_eq!(transition_ticks(|tick| follower(1000, 1 + tick / 30)), [25]);
    }

    #[test]
    fn a_leader_is_not_left_behind_by_its_own_commits() {
        let leader = |tick| ProgressSample {
            leader_committed: 0,
            ..stalled_store(7 + tick)
        };
        assert_eq!(transition_ticks(leader), NO_TRANSITIONS);
    }

    #[test]
    fn a_node_is_not_ready_if_many_entries_wait_or_one_waits_for_long() {
        let mut progress = LocalProgress::new(TICK);
        for _ in 0..limits::APPLY_STALL_TICKS {
            progress.tick(stalled_store(8));
            assert_eq!(progress.apply_lag_reason(8, 7), None);
        }

        progress.tick(stalled_store(8));
        for (committed, applied, expected) in [
            (8, 7, Some("it has applied no entry for 10 s")),
            (9, 8, None),
            (6009, 9, Some("6000 entries behind")),
        ] {
            assert_eq!(
                progress.apply_lag_reason(committed, applied).as_deref(),
                expected
            );
        }
    }
}
