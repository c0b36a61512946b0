//! Tracks whether this node can serve requests. A node that cannot proposes nothing, so its clients
//! can safely try another member.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};

use super::limits;

/// The faults that separate this node from the rest of its cluster.
#[derive(Default)]
pub(crate) struct ServingState {
    /// Whether there has been no leader for some time.
    pub(crate) leaderless: watch::Sender<bool>,
    /// Like `leaderless`, but waits at least as long as it would with the default election timeout.
    pub(crate) is_long_leaderless: AtomicBool,
    /// Whether the others commit entries that this node does not get, store or apply.
    pub(crate) left_behind: watch::Sender<bool>,
    /// Whether requests of more than a packet do not reach the leader, although small ones may.
    pub(crate) loses_large_requests: AtomicBool,
    calls: Mutex<LeaderCalls>,
}

/// The calls of this node to its leader. The node may hear the leader although they do not arrive,
/// for example because of a firewall.
#[derive(Default)]
struct LeaderCalls {
    /// When the calls in progress began, the oldest first.
    pending: Vec<Instant>,
    /// When the first call after the last response began, counting only calls to the current
    /// leader.
    unanswered_since: Option<Instant>,
    /// When the first call after the last response began, even if the leader has changed since.
    any_leader_unanswered_since: Option<Instant>,
}

/// A call in progress.
pub(crate) struct CallGuard<'a> {
    calls: &'a Mutex<LeaderCalls>,
    started_at: Instant,
}

impl ServingState {
    /// Notes a call to the leader, until the result is dropped.
    pub(crate) fn start_call(&self) -> CallGuard<'_> {
        let started_at = Instant::now();
        let mut calls = self.calls.lock();
        calls.pending.push(started_at);
        calls.unanswered_since.get_or_insert(started_at);
        calls.any_leader_unanswered_since.get_or_insert(started_at);

        CallGuard {
            calls: &self.calls,
            started_at,
        }
    }

    /// For how long the leader has answered no call, although there was one.
    pub(crate) fn unanswered_for(&self) -> Duration {
        let since = self.calls.lock().unanswered_since;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The longer of [`ServingState::unanswered_for`] and the age of the oldest call in progress.
    pub(crate) fn longest_wait(&self) -> Duration {
        let oldest = self.calls.lock().pending.first().copied();
        let waited = oldest.map_or(Duration::ZERO, |started_at| started_at.elapsed());
        waited.max(self.unanswered_for())
    }

    /// Whether this node's calls fail to reach the leader. A leader change does not restart the
    /// whole deadline: a new leader only gets `OVERDUE_TICKS` to answer.
    pub(crate) fn is_leader_unreachable(&self, tick: Duration) -> bool {
        let calls = self.calls.lock();
        let is_older_than = |since: Option<Instant>, ticks| {
            since.is_some_and(|since| since.elapsed() > tick * ticks)
        };

        let is_past_deadline =
            is_older_than(calls.any_leader_unanswered_since, limits::UNANSWERED_TICKS);
        let is_current_leader_overdue =
            is_older_than(calls.unanswered_since, limits::OVERDUE_TICKS);
        (is_past_deadline && is_current_leader_overdue)
            || self.loses_large_requests.load(Ordering::Relaxed)
    }

    /// Forgets that calls have failed, because they were for another leader. Calls that are still
    /// in progress count as unanswered from now on.
    pub(crate) fn reset_for_new_leader(&self) {
        let mut calls = self.calls.lock();
        calls.unanswered_since = (!calls.pending.is_empty()).then(Instant::now);
    }
}

impl CallGuard<'_> {
    /// Notes that the leader has handled the call. A response that it does not lead, or has no
    /// quorum, does not count.
    pub(crate) fn record_response(self) {
        let mut calls = self.calls.lock();
        calls.unanswered_since = None;
        calls.any_leader_unanswered_since = None;
    }
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        let pending = &mut self.calls.lock().pending;
        if let Some(position) = pending
            .iter()
            .position(|started_at| *started_at == self.started_at)
        {
            pending.remove(position);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_failed_call_counts_until_another_is_answered_and_a_slow_one_until_it_ends() {
        let second = Duration::from_secs(1);
        let state = ServingState::default();
        let unanswered_and_longest_secs = || {
            (
                state.unanswered_for().as_secs(),
                state.longest_wait().as_secs(),
            )
        };

        // A call that ends without a response has failed.
        drop(state.start_call());
        tokio::time::advance(second).await;
        let slow = state.start_call();
        tokio::time::advance(second).await;
        assert_eq!(unanswered_and_longest_secs(), (2, 2));

        state.start_call().record_response();
        assert_eq!(unanswered_and_longest_secs(), (0, 1));
        slow.record_response();
        assert_eq!(unanswered_and_longest_secs(), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_does_not_restart_the_whole_deadline() {
        let state = ServingState::default();
        // Lets a call fail, and waits. With this tick, the deadline is 3 s, and a new leader gets
        // 500 ms.
        let is_unreachable_after = async |ms| {
            drop(state.start_call());
            tokio::time::advance(Duration::from_millis(ms)).await;
            state.is_leader_unreachable(Duration::from_millis(100))
        };

        assert!(!is_unreachable_after(2900).await);
        state.reset_for_new_leader();
        assert!(!is_unreachable_after(400).await);
        assert!(is_unreachable_after(200).await);

        state.start_call().record_response();
        assert!(!is_unreachable_after(2900).await);
    }
}
