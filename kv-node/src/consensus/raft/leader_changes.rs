//! Counts leader changes, and detects when there has been no leader for some time.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use super::{Raft, leader::Leadership};
use crate::telemetry::metrics;

/// Streams that require a leader are ended after this many checks without one. Checks are half an election timeout
/// apart, and a leader is considered lost after one and a half, so streams end after about three, as in etcd.
const LEADERLESS_LOOKS: u32 = 3;

/// Sets `leaderless` when there has been no leader for several election timeouts, and clears it when there is one
/// again.
pub(crate) async fn notice_no_leader(
    raft: Raft,
    leadership: Leadership,
    leaderless: watch::Sender<bool>,
    election: Duration,
) {
    let mut without = 0;
    loop {
        tokio::time::sleep(election / 2).await;
        without = match leadership.alive(&raft.metrics().borrow_watched()) {
            Some(_) => 0,
            None => (without + 1).min(LEADERLESS_LOOKS),
        };
        let lost = without == LEADERLESS_LOOKS;
        leaderless.send_if_modified(|leaderless| std::mem::replace(leaderless, lost) != lost);
    }
}

/// Counts and logs changes of the leader.
pub(crate) async fn count_leader_changes(raft: Raft) {
    let changes = metrics::leader_changes();
    let mut metrics = raft.server_metrics();
    let mut last = None;
    loop {
        let leader = metrics.borrow_and_update().current_leader;
        if leader.is_some() && leader != last {
            if last.is_some() {
                changes.increment(1);
            }
            tracing::info!(leader = leader.map(|id| format!("{id:x}")), "leader changed");
            last = leader;
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
