//! How long each member has been responding, or silent, and whether it makes progress, as the
//! leader sees it.
//!
//! Time only counts while this node leads, within one term, and a quorum responds. So stopping the
//! whole cluster makes no member look dead, and a new leader, or one that was paused, starts from
//! zero.

use std::{collections::BTreeMap, time::Duration};

use crate::consensus::health::{
    follower::{FollowerProgress, ReplicationSample},
    limits,
};

/// How long each member has been responding or silent, as seen by one leader.
#[derive(Debug)]
pub(super) struct HealthTracker {
    tick: Duration,
    term: Option<u64>,
    checked_at: Duration,
    members: BTreeMap<u64, MemberState>,
}

#[derive(Debug, Clone, Copy)]
struct MemberState {
    is_responsive: bool,
    /// When the member began to respond, or to be silent.
    since: Duration,
    progress: FollowerProgress,
}

impl HealthTracker {
    /// `tick` is the interval at which [`HealthTracker::record`] is called.
    pub(super) fn new(tick: Duration) -> HealthTracker {
        HealthTracker {
            tick,
            term: None,
            checked_at: Duration::ZERO,
            members: BTreeMap::new(),
        }
    }

    /// Records the members' state at `now`, the time of a monotonic clock. Each sample holds a
    /// member's ID, whether it responds, and the position of its log. `term` is the term in which
    /// this node leads, or `None` if it does not lead or no quorum responds.
    pub(super) fn record(
        &mut self,
        now: Duration,
        term: Option<u64>,
        samples: impl IntoIterator<Item = (u64, bool, ReplicationSample)>,
    ) {
        let elapsed = now.saturating_sub(self.checked_at);
        let was_paused = elapsed > self.tick * limits::LEADER_PAUSE_TICKS;
        if term.is_none() || term != self.term || was_paused {
            self.members.clear();
        }
        self.term = term;
        self.checked_at = now;
        if term.is_none() {
            return;
        }

        let previous = std::mem::take(&mut self.members);
        for (id, is_responsive, replication) in samples {
            let mut state = previous.get(&id).copied().unwrap_or(MemberState {
                is_responsive,
                since: now,
                progress: FollowerProgress::new(now, replication),
            });
            if state.is_responsive != is_responsive {
                state.is_responsive = is_responsive;
                state.since = now;
            }

            // Only time in which the member has responded counts towards a stall.
            let responded_for = if is_responsive {
                elapsed.min(now - state.since)
            } else {
                Duration::ZERO
            };
            state.progress.record(now, responded_for, replication);
            self.members.insert(id, state);
        }
    }

    /// The progress of a member. `None` if this node does not lead, or does not know the member.
    pub(super) fn progress(&self, id: u64) -> Option<&FollowerProgress> {
        self.members.get(&id).map(|state| &state.progress)
    }

    /// Whether a member responded at the last check, and for how long this has been so at `now`.
    /// `None` if this node does not lead, or does not know the member.
    pub(super) fn responsiveness(&self, id: u64, now: Duration) -> Option<(bool, Duration)> {
        let state = self.members.get(&id)?;
        Some((state.is_responsive, now.saturating_sub(state.since)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn sample(id: u64, is_responsive: bool) -> (u64, bool, ReplicationSample) {
        (id, is_responsive, ReplicationSample::default())
    }

    #[test]
    fn durations_accumulate_within_one_term() {
        let mut health = HealthTracker::new(SECOND / 10);
        for second in 1..=10 {
            health.record(
                SECOND * second,
                Some(7),
                [sample(1, true), sample(2, second < 4)],
            );
        }

        assert_eq!(
            health.responsiveness(1, SECOND * 10),
            Some((true, SECOND * 9))
        );
        assert_eq!(
            health.responsiveness(2, SECOND * 10),
            Some((false, SECOND * 6))
        );
        assert_eq!(health.responsiveness(3, SECOND * 10), None);

        health.record(SECOND * 11, Some(7), [sample(1, true), sample(2, true)]);
        assert_eq!(
            health.responsiveness(2, SECOND * 11),
            Some((true, Duration::ZERO))
        );
    }

    #[test]
    fn starts_over_after_a_new_term_a_lost_quorum_or_a_pause() {
        // Each case is the time and the term of the next check.
        let new_term = (4, Some(8));
        let lost_quorum = (4, None);
        let long_pause = (40, Some(7));
        for (second, term) in [new_term, lost_quorum, long_pause] {
            let mut health = HealthTracker::new(SECOND / 10);
            for second in 1..=3 {
                health.record(SECOND * second, Some(7), [sample(1, false)]);
            }
            assert_eq!(
                health.responsiveness(1, SECOND * 3),
                Some((false, SECOND * 2))
            );

            health.record(SECOND * second, term, [sample(1, false)]);
            let expected = term.map(|_| (false, Duration::ZERO));
            assert_eq!(
                health.responsiveness(1, SECOND * second),
                expected,
                "{second} {term:?}"
            );
        }
    }
}
