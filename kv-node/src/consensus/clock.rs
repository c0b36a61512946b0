//! The cluster clock, by which leases expire.
//!
//! The clock is a number of milliseconds in the replicated state. It advances through timestamps
//! that the leader adds to commands; wall clocks are not involved. Between timestamps, each node
//! adds the time that its own monotonic clock has measured:
//!
//! - A follower counts from the moment it applied the last timestamp. It is never ahead of the
//!   leader, because applying happens after the leader added the timestamp.
//! - A leader counts from the beginning of its term, not from its own timestamps, which it applies
//!   later than it made them. It adds no timestamps before it has applied an entry of its own term,
//!   and therefore all timestamps of previous leaders. Its timestamps are only valid in its term,
//!   see [`crate::consensus::write::submit::Submitter::submit_in_term`].
//!
//! Between two consecutive timestamps, the clock therefore never advances by more than the time
//! that has passed. Leases may expire late, by as much as a new leader was behind, but never early.
//! This assumes that the monotonic clocks of all machines run at the same rate.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

/// A monotonic clock: returns the time since a fixed moment.
pub(crate) type Monotonic = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The cluster clock. Clones share it.
#[derive(Clone)]
pub(crate) struct ClusterClock {
    monotonic: Monotonic,
    state: Arc<Mutex<ClockState>>,
}

/// The cluster clock showed `base_ms` when the monotonic clock showed `at`.
struct ClockState {
    base_ms: u64,
    at: Duration,
    /// The term of the last applied entry.
    applied_term: u64,
    /// The last term in which this node created a timestamp.
    led_term: Option<u64>,
}

impl ClusterClock {
    /// A clock that starts at 0 and runs with `monotonic` until a timestamp is applied.
    pub(crate) fn new(monotonic: Monotonic) -> ClusterClock {
        let state = ClockState {
            base_ms: 0,
            at: monotonic(),
            applied_term: 0,
            led_term: None,
        };
        ClusterClock {
            monotonic,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Called by the state machine: the last applied entry is from `term`.
    pub(crate) fn applied(&self, term: u64) {
        self.state.lock().applied_term = term;
    }

    /// Called by the state machine: it has applied a timestamp from the leader of `term`, and the
    /// replicated clock now shows `clock_ms`.
    pub(crate) fn stamped(&self, term: u64, clock_ms: u64) {
        let at = (self.monotonic)();
        let mut state = self.state.lock();
        planted!("lease-clock-counts-twice" => return state.base_ms = clock_ms);
        if state.led_term != Some(term) {
            state.base_ms = clock_ms;
            state.at = at;
        }
    }

    /// The time on this node; never ahead of the leader's.
    pub(crate) fn now_ms(&self) -> u64 {
        let now = (self.monotonic)();
        self.state.lock().at(now)
    }

    /// A timestamp from this node as the leader of `term`; `None` until it has applied an entry of
    /// that term, and therefore all earlier timestamps.
    pub(crate) fn stamp(&self, term: u64) -> Option<u64> {
        let now = (self.monotonic)();
        let mut state = self.state.lock();
        if state.applied_term != term {
            return None;
        }
        state.led_term = Some(term);
        Some(state.at(now))
    }
}

impl ClockState {
    fn at(&self, now: Duration) -> u64 {
        let passed_ms = now.saturating_sub(self.at).as_millis();
        self.base_ms
            .saturating_add(u64::try_from(passed_ms).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use proptest::prelude::*;

    use super::*;

    fn manual() -> (Arc<AtomicU64>, Monotonic) {
        let ms = Arc::new(AtomicU64::new(0));
        let clock = ms.clone();
        (
            ms,
            Arc::new(move || Duration::from_millis(clock.load(Ordering::SeqCst))),
        )
    }

    #[test]
    fn a_leader_stamps_only_after_what_came_before_its_term() {
        let (ms, monotonic) = manual();
        let clock = ClusterClock::new(monotonic);
        clock.applied(1);
        clock.stamped(1, 5_000);
        ms.store(100, Ordering::SeqCst);
        assert_eq!(clock.now_ms(), 5_100);
        assert_eq!(clock.stamp(2), None);
        clock.applied(2);
        assert_eq!(clock.stamp(2), Some(5_100));
        // The leader applies its own timestamp late, which does not set the clock back.
        ms.store(400, Ordering::SeqCst);
        clock.stamped(2, 5_100);
        assert_eq!(clock.stamp(2), Some(5_400));
        // Another leader, whose clock was behind.
        clock.applied(3);
        clock.stamped(3, 5_200);
        assert_eq!(clock.now_ms(), 5_200);
        assert_eq!(clock.stamp(2), None);
    }

    /// An event in a group of nodes that share a log.
    #[derive(Debug, Clone)]
    enum Step {
        Pass(u64),
        /// A node applies this many more entries.
        Apply(usize, usize),
        /// A node becomes the leader, which adds an entry to the log.
        Lead(usize),
        /// The leader adds a timestamp to the log.
        Stamp,
        /// A node restarts. If it was the leader, it leads again in a new term.
        Restart(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            3 => (1..500u64).prop_map(Step::Pass),
            6 => (0..3usize, 1..4usize).prop_map(|(node, entries)| Step::Apply(node, entries)),
            1 => (0..3usize).prop_map(Step::Lead),
            5 => Just(Step::Stamp),
            1 => (0..3usize).prop_map(Step::Restart),
        ]
    }

    proptest! {
        /// Between any two timestamps, the replicated clock never advances by more than the time
        /// that has passed.
        #[test]
        fn the_clock_is_never_fast(steps in prop::collection::vec(step(), 1..200)) {
            let (ms, monotonic) = manual();
            // Term, timestamp, and when the timestamp was created.
            let mut log: Vec<(u64, Option<(u64, u64)>)> = vec![(1, None)];
            let mut leader = 0;
            let mut term = 1;
            let mut nodes: Vec<(ClusterClock, usize)> =
                (0..3).map(|_| (ClusterClock::new(monotonic.clone()), 0)).collect();
            for step in steps {
                match step {
                    Step::Pass(passed) => drop(ms.fetch_add(passed, Ordering::SeqCst)),
                    Step::Apply(node, entries) => {
                        let (clock, applied) = &mut nodes[node];
                        for _ in 0..entries.min(log.len() - *applied) {
                            let (term, stamp) = log[*applied];
                            *applied += 1;
                            let replicated = log[..*applied].iter().filter_map(|entry| entry.1).map(|s| s.0).max();
                            clock.applied(term);
                            if stamp.is_some() {
                                clock.stamped(term, replicated.expect("there is one"));
                            }
                        }
                    }
                    Step::Lead(node) => {
                        leader = node;
                        term += 1;
                        log.push((term, None));
                    }
                    Step::Stamp => {
                        if let Some(stamp) = nodes[leader].0.stamp(term) {
                            log.push((term, Some((stamp, ms.load(Ordering::SeqCst)))));
                        }
                    }
                    // The store restores the applied state, and Raft starts a new term.
                    Step::Restart(node) => {
                        let applied = nodes[node].1;
                        let clock = ClusterClock::new(monotonic.clone());
                        let replicated = log[..applied].iter().filter_map(|entry| entry.1).map(|s| s.0).max();
                        clock.stamped(0, replicated.unwrap_or(0));
                        nodes[node] = (clock, applied);
                        if node == leader {
                            leader = node;
                            term += 1;
                            log.push((term, None));
                        }
                    }
                }
            }
            let stamps: Vec<(u64, u64)> = log.iter().filter_map(|entry| entry.1).collect();
            for two in stamps.windows(2) {
                let (first, at_first) = two[0];
                let (second, at_second) = two[1];
                prop_assert!(second >= first, "{stamps:?}");
                prop_assert!(second - first <= at_second - at_first, "{stamps:?}");
            }
        }
    }
}
