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
pub(crate) type MonotonicClock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The cluster clock. Clones share it.
#[derive(Clone)]
pub(crate) struct ClusterClock {
    monotonic: MonotonicClock,
    state: Arc<Mutex<ClockState>>,
}

/// The cluster clock showed `base_ms` when the monotonic clock showed `base_time`.
struct ClockState {
    base_ms: u64,
    base_time: Duration,
    /// The term of the last applied entry.
    applied_term: u64,
    /// The last term in which this node created a timestamp.
    stamped_term: Option<u64>,
}

impl ClusterClock {
    /// A clock that starts at 0 and runs with `monotonic` until a timestamp is applied.
    pub(crate) fn new(monotonic: MonotonicClock) -> ClusterClock {
        let state = ClockState {
            base_ms: 0,
            base_time: monotonic(),
            applied_term: 0,
            stamped_term: None,
        };
        ClusterClock {
            monotonic,
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// Called by the state machine: the last applied entry is from `term`.
    pub(crate) fn set_applied_term(&self, term: u64) {
        self.state.lock().applied_term = term;
    }

    /// Called by the state machine: it has applied a timestamp from the leader of `term`, and the
    /// replicated clock now shows `clock_ms`.
    pub(crate) fn apply_timestamp(&self, term: u64, clock_ms: u64) {
        let now = (self.monotonic)();
        let mut state = self.state.lock();
        test_only_bug!("lease-clock-counts-twice" => return state.base_ms = clock_ms);
        // A leader ignores its own timestamps: it applies them later than it made them, so they
        // would set its clock back.
        if state.stamped_term != Some(term) {
            state.base_ms = clock_ms;
            state.base_time = now;
        }
    }

    /// The time on this node; never ahead of the leader's.
    pub(crate) fn now_ms(&self) -> u64 {
        let now = (self.monotonic)();
        self.state.lock().cluster_ms_at(now)
    }

    /// A timestamp from this node as the leader of `term`; `None` until it has applied an entry of
    /// that term, and therefore all earlier timestamps.
    pub(crate) fn issue_timestamp(&self, term: u64) -> Option<u64> {
        let now = (self.monotonic)();
        let mut state = self.state.lock();
        if state.applied_term != term {
            return None;
        }

        state.stamped_term = Some(term);
        Some(state.cluster_ms_at(now))
    }
}

impl ClockState {
    fn cluster_ms_at(&self, now: Duration) -> u64 {
        let elapsed_ms = now.saturating_sub(self.base_time).as_millis();
        self.base_ms
            .saturating_add(u64::try_from(elapsed_ms).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use proptest::prelude::*;

    use super::*;

    fn manual_clock() -> (Arc<AtomicU64>, MonotonicClock) {
        let time_ms = Arc::new(AtomicU64::new(0));
        let clock = time_ms.clone();
        (
            time_ms,
            Arc::new(move || Duration::from_millis(clock.load(Ordering::SeqCst))),
        )
    }

    #[test]
    fn leader_issues_timestamps_only_after_applying_an_entry_of_its_term() {
        let (time_ms, monotonic) = manual_clock();
        let clock = ClusterClock::new(monotonic);
        clock.set_applied_term(1);
        clock.apply_timestamp(1, 5_000);
        time_ms.store(100, Ordering::SeqCst);
        assert_eq!(clock.now_ms(), 5_100);
        assert_eq!(clock.issue_timestamp(2), None);

        clock.set_applied_term(2);
        assert_eq!(clock.issue_timestamp(2), Some(5_100));

        // The leader applies its own timestamp late, which does not set the clock back.
        time_ms.store(400, Ordering::SeqCst);
        clock.apply_timestamp(2, 5_100);
        assert_eq!(clock.issue_timestamp(2), Some(5_400));

        // Another leader, whose clock was behind.
        clock.set_applied_term(3);
        clock.apply_timestamp(3, 5_200);
        assert_eq!(clock.now_ms(), 5_200);
        assert_eq!(clock.issue_timestamp(2), None);
    }

    /// An event in a group of nodes that share a log.
    #[derive(Debug, Clone)]
    enum Step {
        AdvanceTime(u64),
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
            3 => (1..500u64).prop_map(Step::AdvanceTime),
            6 => (0..3usize, 1..4usize).prop_map(|(node, entries)| Step::Apply(node, entries)),
            1 => (0..3usize).prop_map(Step::Lead),
            5 => Just(Step::Stamp),
            1 => (0..3usize).prop_map(Step::Restart),
        ]
    }

    #[derive(Debug, Clone, Copy)]
    struct Timestamp {
        clock_ms: u64,
        /// The real time at which the leader issued it.
        issued_at_ms: u64,
    }

    /// The term of a log entry, and its timestamp if it has one.
    type Entry = (u64, Option<Timestamp>);

    fn timestamps(entries: &[Entry]) -> Vec<Timestamp> {
        entries.iter().filter_map(|(_, stamp)| *stamp).collect()
    }

    /// The replicated clock once `entries` are applied.
    fn replicated_ms(entries: &[Entry]) -> Option<u64> {
        timestamps(entries).iter().map(|stamp| stamp.clock_ms).max()
    }

    proptest! {
        /// Between any two timestamps, the replicated clock never advances by more than the time
        /// that has passed.
        #[test]
        fn clock_never_runs_fast(steps in prop::collection::vec(step(), 1..200)) {
            let (time_ms, monotonic) = manual_clock();
            let mut log: Vec<Entry> = vec![(1, None)];
            let mut leader = 0;
            let mut term = 1;
            // The clock of each node, and how many entries the node has applied.
            let mut nodes: Vec<(ClusterClock, usize)> =
                (0..3).map(|_| (ClusterClock::new(monotonic.clone()), 0)).collect();

            for step in steps {
                match step {
                    Step::AdvanceTime(by_ms) => drop(time_ms.fetch_add(by_ms, Ordering::SeqCst)),
                    Step::Apply(node, entries) => {
                        let (clock, applied) = &mut nodes[node];
                        for _ in 0..entries.min(log.len() - *applied) {
                            let (term, stamp) = log[*applied];
                            *applied += 1;
                            let replicated = replicated_ms(&log[..*applied]);
                            clock.set_applied_term(term);
                            if stamp.is_some() {
                                clock.apply_timestamp(term, replicated.expect("there is one"));
                            }
                        }
                    }
                    Step::Lead(node) => {
                        leader = node;
                        term += 1;
                        log.push((term, None));
                    }
                    Step::Stamp => {
                        let (clock, _) = &nodes[leader];
                        if let Some(clock_ms) = clock.issue_timestamp(term) {
                            let issued_at_ms = time_ms.load(Ordering::SeqCst);
                            log.push((term, Some(Timestamp { clock_ms, issued_at_ms })));
                        }
                    }
                    // The store restores the applied state, and Raft starts a new term.
                    Step::Restart(node) => {
                        let (_, applied) = nodes[node];
                        let clock = ClusterClock::new(monotonic.clone());
                        let replicated = replicated_ms(&log[..applied]);
                        let no_term = 0;
                        clock.apply_timestamp(no_term, replicated.unwrap_or(0));
                        nodes[node] = (clock, applied);
                        if node == leader {
                            term += 1;
                            log.push((term, None));
                        }
                    }
                }
            }

            let stamps = timestamps(&log);
            for pair in stamps.windows(2) {
                let (first, second) = (pair[0], pair[1]);
                prop_assert!(second.clock_ms >= first.clock_ms, "{stamps:?}");
                let elapsed_ms = second.issued_at_ms - first.issued_at_ms;
                prop_assert!(second.clock_ms - first.clock_ms <= elapsed_ms, "{stamps:?}");
            }
        }
    }
}
