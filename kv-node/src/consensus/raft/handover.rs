//! Transferring leadership to another voter: on request, when this node stops, and when its disk does not respond.

use std::time::Duration;

use kv_wal::Wal;
use openraft::{Instant as _, ServerState, async_runtime::watch::WatchReceiver};
use tokio::time::Instant;

use super::Raft;

/// How long a leader waits for another node to take over.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(1000);
/// A leader transfers its leadership if its log has pending writes but has completed none for this long.
const STUCK_MAX: Duration = Duration::from_secs(3);
/// How often a leader checks its log for progress.
const STUCK_LOOK: Duration = Duration::from_millis(250);

/// Transfers leadership when the log's disk stops responding, so that the cluster can continue without this node.
pub(crate) async fn leave_stuck_disk(raft: Raft, wal: Wal) {
    let (mut batches, mut since) = (0, Instant::now());
    loop {
        tokio::time::sleep(STUCK_LOOK).await;
        let log = wal.stats();
        if log.queued_bytes == 0 || log.batches != batches {
            (batches, since) = (log.batches, Instant::now());
        } else if since.elapsed() >= STUCK_MAX {
            let waited_s = since.elapsed().as_secs();
            tracing::warn!(waited_s, "the log's disk does not respond");
            hand_over(&raft).await;
            since = Instant::now();
        }
    }
}

/// Transfers leadership from this node to the responsive voter whose log is the most complete.
pub(crate) async fn hand_over(raft: &Raft) {
    let target = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return;
        }
        let own = metrics.id;
        // As for membership changes: heartbeats may be further apart than the timeout.
        let recently =
            HANDOVER_TIMEOUT.max(Duration::from_millis(raft.config().election_timeout_max) * 3 / 5);
        let answers = |id: &u64| {
            let heard = metrics
                .heartbeat
                .as_ref()
                .and_then(|heard| heard.get(id).cloned().flatten());
            heard.is_some_and(|heard| heard.elapsed() < recently)
        };
        let voters = metrics.membership_config.membership().voter_ids();
        let matched = |id: &u64| {
            metrics
                .replication
                .as_ref()
                .and_then(|r| r.get(id).copied().flatten())
        };
        voters.filter(|id| *id != own && answers(id)).max_by_key(matched)
    };
    let Some(target) = target else { return };
    tracing::info!(to = format!("{target:x}"), "transferring leadership");
    if !transfer_leader(raft, target, HANDOVER_TIMEOUT).await {
        tracing::warn!("the transfer timed out; the other members will elect a leader");
    }
}

/// Transfers leadership to a voter. Returns `false` if `to` is not a voter or does not take over in time.
///
/// openraft accepts any member as the target, and the leader steps down in any case. But a learner never takes
/// over, and if there is no other voter, the cluster remains without a leader.
pub(crate) async fn transfer_leader(raft: &Raft, to: u64, timeout: Duration) -> bool {
    if !is_voter(raft, to) || raft.trigger().transfer_leader(to).await.is_err() {
        return false;
    }
    let handed = raft
        .wait(Some(timeout))
        .metrics(|m| m.current_leader == Some(to), "handover")
        .await;
    handed.is_ok()
}

/// Whether a member is a voter, now and after any membership change in progress.
pub(crate) fn is_voter(raft: &Raft, id: u64) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let configs = metrics.membership_config.membership().get_joint_config();
    configs.iter().all(|voters| voters.contains(&id))
}
