//! Counts leader changes, and detects when there has been no leader for some time.

use std::sync::atomic::Ordering;

use super::{
    Raft,
    leader::{Leadership, lease},
    roles::Roles,
};
use crate::{
    consensus::health::{limits, streak},
    telemetry::metrics,
};

/// Streams that require a leader are ended after this many checks without one. Checks are half an
/// election timeout apart, and a leader is considered lost after one and a half, so streams end
/// after about three, as in etcd.
const LEADERLESS_CHECKS: u32 = 3;

/// Sets `ServingState::leaderless` when there has been no leader for several election timeouts, and
/// clears it when there is one again.
pub(crate) async fn notice_no_leader(leadership: Leadership) {
    let serving = leadership.serving();
    let election = leadership.election();
    let long = leadership.tick() * limits::UNANSWERED - lease(election);
    let mut without = 0_u32;
    let settle = election / 50;
    let is_led = || leadership.is_led() && !leadership.has_stalled_leader();
    loop {
        tokio::time::sleep(election / 2 - settle).await;
        // After a pause of the process, timers fire before the leader's messages are read. So a
        // check has two samples.
        let was_led = is_led();
        tokio::time::sleep(settle).await;
        without = streak(without, !was_led && !is_led());
        let lost = without >= LEADERLESS_CHECKS;
        serving
            .leaderless
            .send_if_modified(|leaderless| std::mem::replace(leaderless, lost) != lost);
        let is_long = election / 2 * without >= long;
        serving.is_long_leaderless.store(is_long, Ordering::Relaxed);
    }
}

/// Counts and logs changes of the leader.
pub(crate) async fn count_leader_changes(raft: Raft) {
    let changes = metrics::leader_changes();
    let mut metrics = Roles::of(&raft);
    let mut last = None;
    loop {
        let leader = metrics.borrow_and_update().current_leader;
        if leader.is_some() && leader != last {
            if last.is_some() {
                changes.increment(1);
            }
            tracing::info!(
                leader = leader.map(|id| format!("{id:x}")),
                "leader changed"
            );
            last = leader;
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
