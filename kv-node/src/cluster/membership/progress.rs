//! Whether the log of each member keeps up with the leader's. No I/O and no clock.
//!
//! Heartbeats cannot tell, because they are answered without the disk. Nor can the number of entries that a member lacks: in
//! a quiet cluster, one whose disk is full stays a few entries behind for good. So this module measures time.

use std::time::Duration;

/// A member keeps up if it has all that the leader had this many election timeouts ago.
const LAG_MAX: u32 = 2;
/// A member is stalled if it lacks entries, and has stored nothing for this many election timeouts.
const STALLED_AFTER: u32 = 5;
/// Shorter election timeouts count as this: they say that the network is fast, but nothing about the disks.
const ELECTION_MIN: Duration = Duration::from_secs(1);

/// What the leader knows about a member's log at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Replication {
    /// The last entry that the member has confirmed to this leader.
    pub(super) matched: Option<u64>,
    /// The last entry of the leader.
    pub(super) last: Option<u64>,
    /// Whether it is receiving a snapshot, which it only confirms at the end.
    pub(super) receives_snapshot: bool,
}

/// The progress of one member under one leader. Times are those of a monotonic clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct Progress {
    seen: Replication,
    /// An entry that the member has yet to confirm, and when it was the leader's last one.
    goal: (Option<u64>, Duration),
    /// The member has all that the leader had at this time.
    complete_at: Option<Duration>,
    /// For how long it has responded and lacked entries since it last stored any.
    stuck_for: Duration,
}

impl Progress {
    pub(super) fn new(now: Duration, seen: Replication) -> Progress {
        Progress {
            seen,
            goal: (seen.last, now),
            complete_at: None,
            stuck_for: Duration::ZERO,
        }
    }

    /// Records the state at `now`. `responded_for` is how long the member has responded since the previous call.
    pub(super) fn record(&mut self, now: Duration, responded_for: Duration, seen: Replication) {
        let before = std::mem::replace(&mut self.seen, seen);
        let has_moved = seen.matched > before.matched || seen.receives_snapshot;
        self.stuck_for = match has_moved || seen.matched >= before.last {
            true => Duration::ZERO,
            false => self.stuck_for + responded_for,
        };
        if seen.matched >= self.goal.0 {
            self.complete_at = Some(self.goal.1);
            self.goal = (seen.last, now);
        }
    }

    /// Whether the member keeps up, if it has confirmed `matched` at `now`.
    pub(super) fn keeps_up(&self, now: Duration, matched: Option<u64>, election: Duration) -> bool {
        let complete_at = match matched >= self.goal.0 {
            true => Some(self.goal.1),
            false => self.complete_at,
        };
        complete_at.is_some_and(|at| now.saturating_sub(at) <= election.max(ELECTION_MIN) * LAG_MAX)
    }

    /// For how long the member has been stalled, if it is.
    pub(super) fn stalled_for(&self, election: Duration) -> Option<Duration> {
        (self.stuck_for >= election.max(ELECTION_MIN) * STALLED_AFTER).then_some(self.stuck_for)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(250);

    /// Whether a member keeps up, and for how many seconds it has been stalled, after 20 s in which `at` returns the state
    /// at each step, and whether the member responds.
    fn after(at: impl Fn(u64) -> (Replication, bool)) -> (bool, Option<u64>) {
        let mut progress = Progress::new(Duration::ZERO, at(0).0);
        for step in 1..=80 {
            let (seen, responds) = at(step.into());
            progress.record(STEP * step, STEP * u32::from(responds), seen);
        }
        (
            progress.keeps_up(STEP * 80, at(80).0.matched, ELECTION_MIN),
            progress.stalled_for(ELECTION_MIN).map(|time| time.as_secs()),
        )
    }

    fn has(matched: u64, last: u64) -> Replication {
        Replication {
            matched: Some(matched),
            last: Some(last),
            receives_snapshot: false,
        }
    }

    #[test]
    fn a_member_keeps_up_with_an_idle_leader_and_half_a_second_behind_a_busy_one() {
        assert_eq!(after(|_| (has(7, 7), true)), (true, None));
        assert_eq!(after(|step| (has(7, 7 + step / 80), true)), (true, None));
        assert_eq!(after(|step| (has(step, step + 2), true)), (true, None));
    }

    #[test]
    fn a_single_missing_entry_stalls_a_member_until_it_stores_something() {
        assert_eq!(after(|_| (has(7, 8), true)), (false, Some(20)));
        assert_eq!(after(|step| (has(7 + step / 80, 8), true)), (true, None));
        let never_confirmed = Replication {
            matched: None,
            ..has(0, 8)
        };
        assert_eq!(after(|_| (never_confirmed, true)), (false, Some(20)));
    }

    #[test]
    fn a_member_that_is_slow_or_receives_a_snapshot_is_behind_but_not_stalled() {
        assert_eq!(after(|step| (has(step / 8, 20), true)), (false, None));
        let receiving = Replication {
            receives_snapshot: true,
            ..has(7, 900)
        };
        assert_eq!(after(|_| (receiving, true)), (false, None));
    }

    #[test]
    fn silence_neither_counts_as_a_stall_nor_ends_one() {
        assert_eq!(after(|step| (has(7, 8), step > 76)), (false, None));
        assert_eq!(after(|step| (has(7, 8), step % 2 == 0)), (false, Some(10)));
    }
}
