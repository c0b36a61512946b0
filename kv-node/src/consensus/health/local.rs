//! The progress of this node's log and store. Has no I/O and no clock.
//!
//! A node can hear its leader and still fall behind: a disk may hang, or the link may have a low
//! bandwidth or drop large packets. A quorum has stored whatever is committed, so a fault that all
//! members share leaves none of them behind.

use std::{collections::VecDeque, time::Duration};

use super::{
    disk::{DiskProgress, Waits, Writes},
    limits, streak,
};

/// The state of a node at one tick.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    pub log: Writes,
    pub store: Writes,
    /// The last index that a leader has reported as committed. This node may not have that entry.
    pub leader_committed: u64,
    /// The last index in this node's log that it knows to be committed.
    pub committed: u64,
    /// The last index that is durable here, in the log or in a snapshot.
    pub stored: u64,
    pub applied: u64,
}

/// For how long this node's log and store have made no progress.
pub(crate) struct LocalProgress {
    tick: Duration,
    last: Sample,
    log: DiskProgress,
    store: DiskProgress,
    /// Consecutive ticks at which no entry was stored, although the cluster had committed more.
    unstored_ticks: u32,
    /// Consecutive ticks at which no entry was applied, although the log had committed ones.
    unapplied_ticks: u32,
    /// The leader's commit index at each recent tick, as far as this node has not stored that entry
    /// yet.
    missing: VecDeque<u64>,
    is_left_behind: bool,
}

impl LocalProgress {
    /// `tick` is the interval at which [`LocalProgress::tick`] is called.
    pub(crate) fn new(tick: Duration) -> LocalProgress {
        LocalProgress {
            tick,
            last: Sample::default(),
            log: DiskProgress::new(tick, limits::LOG_DISK_SLOW, limits::LOG_DISK_STALL),
            store: DiskProgress::new(tick, limits::STORE_DISK_SLOW, limits::STORE_DISK_STALL),
            unstored_ticks: 0,
            unapplied_ticks: 0,
            missing: VecDeque::new(),
            is_left_behind: false,
        }
    }

    pub(crate) fn tick(&mut self, now: Sample) {
        let last = std::mem::replace(&mut self.last, now);
        self.log.tick(now.log);
        self.store.tick(now.store);
        let stores_nothing = now.stored == last.stored && now.stored < now.leader_committed;
        self.unstored_ticks = streak(self.unstored_ticks, stores_nothing);
        let applies_nothing = now.applied == last.applied && now.applied < now.committed;
        self.unapplied_ticks = streak(self.unapplied_ticks, applies_nothing);
        if self.missing.len() == limits::LOG_DELAY as usize {
            self.missing.pop_front();
        }
        self.missing.push_back(now.leader_committed);
        self.missing.retain(|index| *index > now.stored);
        let delay_max = if self.is_left_behind {
            limits::CAUGHT_UP
        } else {
            limits::LOG_DELAY
        };
        self.is_left_behind = self.unstored_ticks >= limits::LOG_STALL
            || self.missing.len() >= delay_max as usize
            || (self.unapplied_ticks >= limits::APPLY_STALL && now.applied < now.leader_committed);
    }

    /// For how many ticks the log has had work, and has written nothing.
    pub(crate) fn log_stall(&self) -> u32 {
        self.log.stalled_ticks()
    }

    /// For how many ticks committed entries have waited, and none was applied.
    pub(crate) fn apply_stall(&self) -> u32 {
        self.unapplied_ticks
    }

    /// Whether the cluster commits entries that this node does not store or apply.
    pub(crate) fn is_left_behind(&self) -> bool {
        self.is_left_behind
    }

    /// The waits for the log's disk and for the store's.
    pub(crate) fn disk_waits(&self) -> (Waits, Waits) {
        (self.log.waits(), self.store.waits())
    }

    /// Why a node with these current indexes is not ready, if its store does not keep up with its
    /// log.
    pub(crate) fn apply_failure(&self, committed: u64, applied: u64) -> Option<String> {
        let behind = committed
            .checked_sub(applied)
            .filter(|behind| *behind > 0)?;
        if applied == self.last.applied && self.unapplied_ticks >= limits::APPLY_STALL {
            let stalled = self.tick * self.unapplied_ticks;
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

    /// A follower that has applied all that it has stored.
    fn follower(leader_committed: u64, stored: u64) -> Sample {
        Sample {
            leader_committed,
            committed: stored.min(leader_committed),
            stored,
            applied: stored,
            ..Sample::default()
        }
    }

    /// A follower whose log keeps up, and whose store stays at entry 7.
    fn stalled_store(committed: u64) -> Sample {
        Sample {
            applied: 7,
            ..follower(committed, committed)
        }
    }

    /// The ticks at which a node becomes left behind, and at which it no longer is.
    fn changes(sample_at: impl Fn(u64) -> Sample) -> Vec<u64> {
        let mut progress = LocalProgress::new(TICK);
        let changes = |tick: &u64| {
            let was_behind = progress.is_left_behind();
            progress.tick(sample_at(*tick));
            progress.is_left_behind() != was_behind
        };
        (0..200).filter(changes).collect()
    }

    #[test]
    fn a_node_that_keeps_up_is_never_left_behind() {
        let idle = |_| follower(7, 7);
        assert_eq!(changes(idle), [0; 0]);
        let slow = |tick| follower(tick + 30, tick);
        assert_eq!(changes(slow), [0; 0]);
    }

    #[test]
    fn a_node_is_left_behind_until_it_has_caught_up() {
        assert_eq!(changes(|tick| follower(7 + tick, 7)), [25]);
        assert_eq!(changes(|tick| stalled_store(7 + tick)), [100]);
        assert_eq!(changes(|tick| follower(1000, 1 + tick * 10)), [49, 100]);
        assert_eq!(changes(|tick| follower(1000, 1 + tick / 30)), [25]);
    }

    #[test]
    fn a_leader_is_not_left_behind_by_its_own_commits() {
        let leader = |tick| Sample {
            leader_committed: 0,
            ..stalled_store(7 + tick)
        };
        assert_eq!(changes(leader), [0; 0]);
    }

    #[test]
    fn a_node_is_not_ready_if_many_entries_wait_or_one_waits_for_long() {
        let mut progress = LocalProgress::new(TICK);
        for _ in 0..limits::APPLY_STALL {
            progress.tick(stalled_store(8));
            assert_eq!(progress.apply_failure(8, 7), None);
        }
        progress.tick(stalled_store(8));
        for (committed, applied, expected) in [
            (8, 7, Some("it has applied no entry for 10 s")),
            (9, 8, None),
            (6009, 9, Some("6000 entries behind")),
        ] {
            assert_eq!(
                progress.apply_failure(committed, applied).as_deref(),
                expected
            );
        }
    }
}
