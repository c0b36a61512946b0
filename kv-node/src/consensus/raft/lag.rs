//! Notices that the cluster commits entries which this node does not store, although it hears its leader. Its disk may hang, or its
//! link may drop large packets. Its watches would then be silent while the store moves on.
//!
//! A quorum has stored whatever is committed, so a fault that all members share leaves none behind.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use super::{Raft, leader::LeaderContact};

/// Checks are half an election timeout apart, so a node is left behind within three election timeouts.
const STUCK_LOOKS: u32 = 5;

/// Decides without I/O or a clock. Counting checks leaves out the time in which the process did not run.
#[derive(Default)]
struct Lag {
    stored: u64,
    /// The checks in a row at which `stored` was the same, and less than what was committed.
    stuck: u32,
}

impl Lag {
    fn is_left_behind(&mut self, stored: u64, committed: u64) -> bool {
        let has_moved = std::mem::replace(&mut self.stored, stored) != stored;
        self.stuck = if has_moved || stored >= committed {
            0
        } else {
            self.stuck.saturating_add(1)
        };
        self.stuck >= STUCK_LOOKS
    }
}

/// Keeps `left_behind` up to date.
pub(crate) async fn notice(
    raft: Raft,
    heard: LeaderContact,
    left_behind: watch::Sender<bool>,
    election: Duration,
) {
    let mut lag = Lag::default();
    loop {
        tokio::time::sleep(election / 2).await;
        let flushed = raft.watch_log_progress().get().and_then(|at| at.last_log_id);
        // A snapshot is not in the log.
        let applied = raft.metrics().borrow_watched().last_applied;
        let stored = flushed.max(applied).map_or(0, |id| id.index);
        let committed = heard.committed();
        let is_behind = lag.is_left_behind(stored, committed);
        if left_behind.send_if_modified(|was| std::mem::replace(was, is_behind) != is_behind) && is_behind {
            tracing::warn!(
                stored,
                committed,
                "this node stores no entries while the others continue: ending its watches"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first check at which a node is left behind.
    fn noticed(at: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let mut lag = Lag::default();
        (0..100).find(|look| {
            let (stored, committed) = at(*look);
            lag.is_left_behind(stored, committed)
        })
    }

    #[test]
    fn only_a_node_that_stores_nothing_of_what_is_committed_is_left_behind() {
        assert_eq!(
            noticed(|_| (7, 7)),
            None,
            "an idle cluster, or one whose disks all hang"
        );
        assert_eq!(noticed(|look| (look / 4, 1000)), None, "a slow node");
        assert_eq!(noticed(|look| (7, 7 + look / 20)), Some(24));
    }
}
