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
    /// Whether there has been no leader for at least as long as `leaderless` takes with the default
    /// timeouts.
    pub(crate) is_long_leaderless: AtomicBool,
    /// Whether the others commit entries that this node does not get, store or apply.
    pub(crate) left_behind: watch::Sender<bool>,
    /// Whether requests of more than a packet do not reach the leader, although small ones may.
    pub(crate) loses_requests: AtomicBool,
    calls: Mutex<Calls>,
}

/// The calls of this node to its leader. The node may hear the leader although they do not arrive,
/// for example because of a firewall.
#[derive(Default)]
struct Calls {
    /// When the calls in progress began, the oldest first.
    pending: Vec<Instant>,
    /// When the first call after the last response began, counting only calls to the current
    /// leader.
    unanswered: Option<Instant>,
    /// When the first call after the last response began, even if the leader has changed since.
    unanswered_by_any: Option<Instant>,
}

/// A call in progress.
pub(crate) struct Call<'a> {
    calls: &'a Mutex<Calls>,
    began: Instant,
}

impl ServingState {
    /// Notes a call to the leader, until the result is dropped.
    pub(crate) fn call(&self) -> Call<'_> {
        let began = Instant::now();
        let mut calls = self.calls.lock();
        calls.pending.push(began);
        calls.unanswered.get_or_insert(began);
        calls.unanswered_by_any.get_or_insert(began);
        Call {
            calls: &self.calls,
            began,
        }
    }

    /// For how long the leader has answered no call, although there was one.
    pub(crate) fn unanswered_for(&self) -> Duration {
        let since = self.calls.lock().unanswered;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// The longer of [`ServingState::unanswered_for`] and the age of the oldest call in progress.
    pub(crate) fn longest_wait(&self) -> Duration {
        let oldest = self.calls.lock().pending.first().copied();
        let waited = oldest.map_or(Duration::ZERO, |began| began.elapsed());
        waited.max(self.unanswered_for())
    }

    /// Whether this node's calls do not arrive. A new leader gets some time to answer, but not the
    /// whole deadline again.
    pub(crate) fn is_unheard(&self, tick: Duration) -> bool {
        let calls = self.calls.lock();
        let is_older = |since: Option<Instant>, ticks| {
            since.is_some_and(|since| since.elapsed() > tick * ticks)
        };
        (is_older(calls.unanswered_by_any, limits::UNANSWERED)
            && is_older(calls.unanswered, limits::OVERDUE))
            || self.loses_requests.load(Ordering::Relaxed)
    }

    /// Forgets that calls have failed, because they were for another leader.
    pub(crate) fn forget_calls(&self) {
        let mut calls = self.calls.lock();
        calls.unanswered = (!calls.pending.is_empty()).then(Instant::now);
    }
}

impl Call<'_> {
    /// Notes that the leader has handled the call. A response that it does not lead, or has no
    /// quorum, does not count.
    pub(crate) fn answered(self) {
        let mut calls = self.calls.lock();
        calls.unanswered = None;
        calls.unanswered_by_any = None;
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let pending = &mut self.calls.lock().pending;
        if let Some(at) = pending.iter().position(|began| *began == self.began) {
            pending.remove(at);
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
        let waits = || {
            (
                state.unanswered_for().as_secs(),
                state.longest_wait().as_secs(),
            )
        };
        drop(state.call());
        tokio::time::advance(second).await;
        let slow = state.call();
        tokio::time::advance(second).await;
        assert_eq!(waits(), (2, 2));
        state.call().answered();
        assert_eq!(waits(), (0, 1));
        slow.answered();
        assert_eq!(waits(), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_does_not_restart_the_whole_deadline() {
        let state = ServingState::default();
        let is_unheard_after = async |ms| {
            drop(state.call());
            tokio::time::advance(Duration::from_millis(ms)).await;
            state.is_unheard(Duration::from_millis(100))
        };
        assert!(!is_unheard_after(2900).await);
        state.forget_calls();
        assert!(!is_unheard_after(400).await);
        assert!(is_unheard_after(200).await);
        state.call().answered();
        assert!(!is_unheard_after(2900).await);
    }
}
