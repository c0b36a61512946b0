//! Counts leader changes, and detects when there has been no leader for some time.

use std::sync::atomic::Ordering;

use super::{
    Raft,
    leader::{Leadership, leader_lease},
    roles::RoleWatcher,
};
use crate::{
    consensus::health::{count_consecutive, limits},
    telemetry::metrics,
};

/// Streams that require a leader are ended after this many checks without one. Checks are half an
/// election timeout apart, and a leader is considered lost after 1.5 election timeouts, so streams
/// end after about three election timeouts, as in etcd.
const LEADERLESS_CHECKS: u32 = 3;

/// Sets `ServingState::leaderless` when there has been no leader for several election timeouts, and
/// clears it when there is one again. `is_long_leaderless` is maintained likewise, but its limit
/// does not shrink with an election timeout below the default.
pub(crate) async fn detect_leader_loss(leadership: Leadership) {
    let serving = leadership.serving();
    let election_timeout = leadership.election_timeout();
    // After `UNANSWERED_TICKS` without a leader, a member stops proposing writes. `has_leader`
    // turns false only after the leader has been silent for a leader lease, so that time is
    // subtracted from the limit.
    let long_leaderless_after =
        leadership.tick_interval() * limits::UNANSWERED_TICKS - leader_lease(election_timeout);
    let mut leaderless_checks = 0_u32;
    let check_interval = election_timeout / 2;
    let sample_gap = election_timeout / 50;
    // A stalled leader has neither handled this node's calls nor committed anything for some time.
    let has_working_leader = || leadership.has_leader() && !leadership.has_stalled_leader();

    loop {
        leadership.timer().sleep(check_interval).await;
        // After a pause of the process, timers fire before the leader's messages are read. So a
        // check only fails if a second sample finds no working leader either.
        let mut has_leader = has_working_leader();
        if !has_leader {
            tokio::time::sleep(sample_gap).await;
            has_leader = has_working_leader();
        }
        leaderless_checks = count_consecutive(leaderless_checks, !has_leader);

        let is_leaderless = leaderless_checks >= LEADERLESS_CHECKS;
        serving.leaderless.send_if_modified(|leaderless| {
            std::mem::replace(leaderless, is_leaderless) != is_leaderless
        });
        let leaderless_for = check_interval * leaderless_checks;
        let is_long = leaderless_for >= long_leaderless_after;
        serving.is_long_leaderless.store(is_long, Ordering::Relaxed);
    }
}

/// Counts and logs changes of the leader.
pub(crate) async fn count_leader_changes(raft: Raft) {
    let changes = metrics::leader_changes();
    let mut watcher = RoleWatcher::new(&raft);
    let mut last_leader = None;

    loop {
        let leader = watcher.borrow_and_update().current_leader;
        if leader.is_some() && leader != last_leader {
            // As in etcd, the first leader after this node starts counts too.
            changes.increment(1);
            tracing::info!(
                leader = leader.map(|id| format!("{id:x}")),
                "leader changed"
            );
            last_leader = leader;
        }

        if watcher.changed().await.is_err() {
            return;
        }
    }
}
