//! Notices that the cluster commits entries which this node does not store or apply, although it hears its leader. A disk may hang, or the
//! link may be thin or drop large packets. Its watches would then be silent while the store moves on.
//!
//! A quorum has stored whatever is committed, so a fault that all members share leaves none behind.

use std::{collections::VecDeque, time::Duration};

use openraft::async_runtime::watch::WatchReceiver;

use super::{
    Raft,
    leader::{LeaderContact, Leadership},
};
use crate::consensus::peer::deadlines::Deadlines;

/// Checks per election timeout, here and wherever a [`Stall`] is counted.
pub(crate) const LOOKS: u32 = 10;
/// After this many checks, a node that stores nothing is left behind.
const UNSTORED_LOOKS: u32 = LOOKS * 5 / 2;
/// The same if it stores entries this long after they were committed, so that its requests time out.
const LATE_LOOKS: usize = 5 * LOOKS as usize;
/// It is no longer left behind once that takes less than this.
const CAUGHT_UP_LOOKS: usize = LOOKS as usize;
/// A node that stores entries, but applies none, is left behind only after this many. One entry can keep every member busy for seconds.
const UNAPPLIED_LOOKS: u32 = LOOKS * 10;

/// The time between two checks. An election timeout below the default does not make disks and links faster.
pub(crate) fn look_interval(election: Duration) -> Duration {
    Deadlines::of(election).unit() / LOOKS
}

/// Counts for how long work has made no progress. Counting checks leaves out the time in which the process did not run.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    done: u64,
    looks: u32,
}

impl Stall {
    /// Returns the number of checks in a row at which work was waiting, and `done` was the same.
    pub(crate) fn look(&mut self, done: u64, is_waiting: bool) -> u32 {
        let has_moved = std::mem::replace(&mut self.done, done) != done;
        self.looks = match is_waiting && !has_moved {
            true => self.looks.saturating_add(1),
            false => 0,
        };
        self.looks
    }
}

/// Decides without I/O or a clock.
#[derive(Default)]
struct Lag {
    storing: Stall,
    applying: Stall,
    /// What was committed at each recent check, as far as it is not stored yet.
    unstored: VecDeque<u64>,
    is_left_behind: bool,
}

impl Lag {
    fn is_left_behind(&mut self, committed: u64, stored: u64, applied: u64) -> bool {
        if self.unstored.len() == LATE_LOOKS {
            self.unstored.pop_front();
        }
        self.unstored.push_back(committed);
        self.unstored.retain(|index| *index > stored);
        let late_looks = if self.is_left_behind {
            CAUGHT_UP_LOOKS
        } else {
            LATE_LOOKS
        };
        let stores_nothing = self.storing.look(stored, stored < committed) >= UNSTORED_LOOKS;
        let applies_nothing = self.applying.look(applied, applied < committed) >= UNAPPLIED_LOOKS;
        self.is_left_behind = stores_nothing || applies_nothing || self.unstored.len() >= late_looks;
        self.is_left_behind
    }
}

/// Keeps `Isolation::left_behind` up to date.
pub(crate) async fn notice(raft: Raft, heard: LeaderContact, leadership: Leadership) {
    let mut lag = Lag::default();
    let interval = look_interval(leadership.election());
    loop {
        tokio::time::sleep(interval).await;
        let flushed = raft.watch_log_progress().get().and_then(|at| at.last_log_id);
        let applied = raft.metrics().borrow_watched().last_applied;
        // A snapshot is not in the log.
        let [stored, applied] = [flushed.max(applied), applied].map(|id| id.map_or(0, |id| id.index));
        let committed = heard.committed();
        let is_behind = lag.is_left_behind(committed, stored, applied);
        let left_behind = &leadership.isolation().left_behind;
        if left_behind.send_if_modified(|was| std::mem::replace(was, is_behind) != is_behind) && is_behind {
            tracing::warn!(
                applied,
                stored,
                committed,
                "this node does not keep up with the others: turning its clients away"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The checks at which a node becomes left behind, and no longer is. `at` gives what is committed, stored and applied.
    fn changes(at: impl Fn(u64) -> (u64, u64, u64)) -> Vec<u64> {
        let mut lag = Lag::default();
        let changes = |look: &u64| {
            let (committed, stored, applied) = at(*look);
            let was_behind = lag.is_left_behind;
            lag.is_left_behind(committed, stored, applied) != was_behind
        };
        (0..200).filter(changes).collect()
    }

    fn storing(committed: u64, stored: u64) -> (u64, u64, u64) {
        (committed, stored, stored)
    }

    #[test]
    fn a_node_that_keeps_up_is_never_left_behind() {
        assert_eq!(
            changes(|_| storing(7, 7)),
            [0; 0],
            "an idle cluster, or one whose disks all hang"
        );
        assert_eq!(changes(|look| storing(look + 30, look)), [0; 0], "a slow node");
    }

    #[test]
    fn a_node_is_left_behind_until_it_has_caught_up() {
        assert_eq!(changes(|look| storing(7 + look, 7)), [25]);
        assert_eq!(changes(|look| (7 + look, 7 + look, 7)), [100]);
        assert_eq!(changes(|look| storing(1000, 1 + look * 10)), [49, 100]);
        assert_eq!(changes(|look| storing(1000, 1 + look / 30)), [25]);
    }
}
