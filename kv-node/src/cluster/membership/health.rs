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
pub(super) struct Health {
    tick: Duration,
    term: Option<u64>,
    checked_at: Duration,
    members: BTreeMap<u64, Seen>,
}

#[derive(Debug, Clone, Copy)]
struct Seen {
    answers: bool,
    since: Duration,
    progress: FollowerProgress,
}

impl Health {
    /// `tick` is the interval at which [`Health::record`] is called.
    pub(super) fn new(tick: Duration) -> Health {
        Health {
            tick,
            term: None,
            checked_at: Duration::ZERO,
            members: BTreeMap::new(),
        }
    }

    /// Records which members respond, and what they have, at `now`, the time of a monotonic clock.
    /// `term` is the term in which this node leads, or `None` if it does not lead or no quorum
    /// responds.
    pub(super) fn record(
        &mut self,
        now: Duration,
        term: Option<u64>,
        answers: impl IntoIterator<Item = (u64, bool, ReplicationSample)>,
    ) {
        let passed = now.saturating_sub(self.checked_at);
        if term.is_none() || term != self.term || passed > self.tick * limits::LEADER_PAUSE {
            self.members.clear();
        }
        self.term = term;
        self.checked_at = now;
        if term.is_none() {
            return;
        }
        let before = std::mem::take(&mut self.members);
        for (id, answers, replication) in answers {
            let mut seen = before.get(&id).copied().unwrap_or(Seen {
                answers,
                since: now,
                progress: FollowerProgress::new(now, replication),
            });
            if seen.answers != answers {
                seen.answers = answers;
                seen.since = now;
            }
            let responded_for = if answers {
                passed.min(now - seen.since)
            } else {
                Duration::ZERO
            };
            seen.progress.record(now, responded_for, replication);
            self.members.insert(id, seen);
        }
    }

    /// The progress of a member. `None` if this node does not lead, or does not know the member.
    pub(super) fn progress(&self, id: u64) -> Option<&FollowerProgress> {
        self.members.get(&id).map(|seen| &seen.progress)
    }

    /// Whether a member responded at the last check, and for how long this has been so at `now`.
    /// `None` if this node does not lead, or does not know the member.
    pub(super) fn of(&self, id: u64, now: Duration) -> Option<(bool, Duration)> {
        let seen = self.members.get(&id)?;
        Some((seen.answers, now.saturating_sub(seen.since)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn member(id: u64, answers: bool) -> (u64, bool, ReplicationSample) {
        (id, answers, ReplicationSample::default())
    }

    #[test]
    fn counts_while_one_leader_leads() {
        let mut health = Health::new(SECOND / 10);
        for second in 1..=10 {
            health.record(
                SECOND * second,
                Some(7),
                [member(1, true), member(2, second < 4)],
            );
        }
        assert_eq!(health.of(1, SECOND * 10), Some((true, SECOND * 9)));
        assert_eq!(health.of(2, SECOND * 10), Some((false, SECOND * 6)));
        assert_eq!(health.of(3, SECOND * 10), None);
        health.record(SECOND * 11, Some(7), [member(1, true), member(2, true)]);
        assert_eq!(health.of(2, SECOND * 11), Some((true, Duration::ZERO)));
    }

    #[test]
    fn starts_over_after_a_new_term_a_lost_quorum_or_a_pause() {
        for (second, term) in [(4, Some(8)), (4, None), (40, Some(7))] {
            let mut health = Health::new(SECOND / 10);
            for second in 1..=3 {
                health.record(SECOND * second, Some(7), [member(1, false)]);
            }
            assert_eq!(health.of(1, SECOND * 3), Some((false, SECOND * 2)));
            health.record(SECOND * second, term, [member(1, false)]);
            let expected = term.map(|_| (false, Duration::ZERO));
            assert_eq!(health.of(1, SECOND * second), expected, "{second} {term:?}");
        }
    }
}
