//! Whether a follower's log keeps up with the leader's. Has no I/O and no clock.
//!
//! Heartbeats do not show this, because they are answered without disk access. Nor does the number
//! of entries that a follower lacks: in a quiet cluster, a follower with a full disk stays only a
//! few entries behind indefinitely. So this module measures time.
//!
//! The limits are counted in *ticks*; a tick is a tenth of the election timeout.

use std::time::Duration;

use super::limits;

/// What the leader knows about a follower's log at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReplicationSample {
    /// The last entry that the follower has confirmed to this leader.
    pub(crate) matched: Option<u64>,
    /// The last entry of the leader.
    pub(crate) leader_last_index: Option<u64>,
    /// Whether the follower receives a snapshot, during which its match index does not move.
    pub(crate) is_receiving_snapshot: bool,
}

/// The progress of one follower under one leader. Times are those of a monotonic clock.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FollowerProgress {
    matched: Option<u64>,
    /// An entry that the follower has yet to confirm.
    target_index: Option<u64>,
    /// When `target_index` was the leader's last entry.
    target_set_at: Duration,
    /// The follower has all that the leader had at this time.
    caught_up_as_of: Option<Duration>,
    no_progress_for: Duration,
}

impl FollowerProgress {
    pub(crate) fn new(now: Duration, sample: ReplicationSample) -> FollowerProgress {
        FollowerProgress {
            matched: sample.matched,
            target_index: sample.leader_last_index,
            target_set_at: now,
            ..FollowerProgress::default()
        }
    }

    /// Records the state at `now`. `elapsed` is the part of the time since the previous call that
    /// can count as a stall.
    pub(crate) fn record(&mut self, now: Duration, elapsed: Duration, sample: ReplicationSample) {
        let has_advanced = sample.matched > self.matched || sample.is_receiving_snapshot;
        self.matched = sample.matched;
        if has_advanced || sample.matched >= sample.leader_last_index {
            self.no_progress_for = Duration::ZERO;
        } else {
            self.no_progress_for += elapsed;
        }

        // Under load, a follower rarely has the leader's latest entry. So measure how long it takes
        // to reach a fixed target, and then set the next one.
        if sample.matched >= self.target_index {
            self.caught_up_as_of = Some(self.target_set_at);
            self.target_index = sample.leader_last_index;
            self.target_set_at = now;
        }
    }

    /// For how long the follower has lacked entries without confirming any.
    pub(crate) fn no_progress_for(&self) -> Duration {
        self.no_progress_for
    }

    /// For how long the follower has lacked an entry that the leader has had all that time.
    pub(crate) fn lag(&self, now: Duration) -> Duration {
        now.saturating_sub(self.target_set_at)
    }

    /// Whether the follower keeps up, if it has confirmed `matched` at `now`.
    pub(crate) fn is_keeping_up(
        &self,
        now: Duration,
        matched: Option<u64>,
        tick: Duration,
    ) -> bool {
        // `matched` may be more recent than the last recorded sample.
        let caught_up_as_of = if matched >= self.target_index {
            Some(self.target_set_at)
        } else {
            self.caught_up_as_of
        };
        caught_up_as_of
            .is_some_and(|at| now.saturating_sub(at) <= tick * limits::FOLLOWER_LAG_TICKS_MAX)
    }

    /// For how long the follower has been stalled, if it is.
    pub(crate) fn stalled_for(&self, tick: Duration) -> Option<Duration> {
        (self.no_progress_for >= tick * limits::FOLLOWER_STALL_TICKS)
            .then_some(self.no_progress_for)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(100);
    const STEP: Duration = Duration::from_millis(250);
    const LAST_STEP: u32 = 80;

    /// Whether a member keeps up, and for how many seconds it has been stalled, after 20 s.
    /// `sample_at` returns the state at each step, and whether the member responds.
    fn simulate(sample_at: impl Fn(u64) -> (ReplicationSample, bool)) -> (bool, Option<u64>) {
        let (first_sample, _) = sample_at(0);
        let mut progress = FollowerProgress::new(Duration::ZERO, first_sample);
        for step in 1..=LAST_STEP {
            let (sample, responds) = sample_at(step.into());
            let responded_for = if responds { STEP } else { Duration::ZERO };
            progress.record(STEP * step, responded_for, sample);
        }

        let (last_sample, _) = sample_at(LAST_STEP.into());
        (
            progress.is_keeping_up(STEP * LAST_STEP, last_sample.matched, TICK),
            progress.stalled_for(TICK).map(|time| time.as_secs()),
        )
    }

    fn one_at_last_step(step: u64) -> u64 {
        u64::from(step == u64::from(LAST_STEP))
    }

    fn replication(matched: u64, leader_last_index: u64) -> ReplicationSample {
        ReplicationSample {
            matched: Some(matched),
            leader_last_index: Some(leader_last_index),
            is_receiving_snapshot: false,
        }
    }

    #[test]
    fn a_member_keeps_up_with_an_idle_leader_and_half_a_second_behind_a_busy_one() {
        assert_eq!(simulate(|_| (replication(7, 7), true)), (true, None));
        assert_eq!(
            simulate(|step| (replication(7, 7 + one_at_last_step(step)), true)),
            (true, None)
        );
        assert_eq!(
            simulate(|step| (replication(step, step + 2), true)),
            (true, None)
        );
    }

    #[test]
    fn a_single_missing_entry_stalls_a_member_until_it_stores_something() {
        assert_eq!(simulate(|_| (replication(7, 8), true)), (false, Some(20)));
        assert_eq!(
            simulate(|step| (replication(7 + one_at_last_step(step), 8), true)),
            (true, None)
        );

        let never_confirmed = ReplicationSample {
            matched: None,
            ..replication(0, 8)
        };
        assert_eq!(simulate(|_| (never_confirmed, true)), (false, Some(20)));
    }

    #[test]
    fn a_member_that_is_slow_or_receives_a_snapshot_is_behind_but_not_stalled() {
        assert_eq!(
            simulate(|step| (replication(step / 8, 20), true)),
            (false, None)
        );

        let receiving = ReplicationSample {
            is_receiving_snapshot: true,
            ..replication(7, 900)
        };
        assert_eq!(simulate(|_| (receiving, true)), (false, None));
    }

    #[test]
    fn unresponsive_period_neither_extends_nor_resets_a_stall() {
        assert_eq!(
            simulate(|step| (replication(7, 8), step > 76)),
            (false, None)
        );
        assert_eq!(
            simulate(|step| (replication(7, 8), step % 2 == 0)),
            (false, Some(10))
        );
    }
}
