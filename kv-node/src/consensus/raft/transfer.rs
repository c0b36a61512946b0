//! Transfers the leadership to another voter. `cluster::leader_transfer` decides on transfers for
//! faults and priorities.

use std::time::Duration;

use kv_proto::peer::Frame;
use openraft::{
    Instant as _, ServerState, async_runtime::watch::WatchReceiver, raft::TransferLeaderRequest,
};

use super::Raft;
use crate::{
    consensus::peer::{deadlines::PeerTimeouts, network::Network},
    format::{self, types::TypeConfig},
};

/// Transfers leadership from this node to a responsive voter: the one to whose member ID `rank`
/// gives the highest value, and among those the one with the most complete log.
pub(crate) async fn transfer_to_best_voter(raft: &Raft, rank: impl Fn(u64) -> u8) {
    let election_timeout = Duration::from_millis(raft.config().election_timeout_min);
    let timeout = PeerTimeouts::from_election_timeout(election_timeout).leader_transfer();
    let Some(target) = best_voter(raft, rank, timeout) else {
        return;
    };

    tracing::info!(to = format!("{target:x}"), "transferring leadership");
    if !transfer_leader(raft, target, timeout).await {
        tracing::warn!("the transfer timed out; the other members will elect a leader");
    }
}

/// The best successor among the voters that have responded within `timeout`. `None` if there is
/// none, or if this node does not lead.
fn best_voter(raft: &Raft, rank: impl Fn(u64) -> u8, timeout: Duration) -> Option<u64> {
    let receiver = raft.metrics();
    let metrics = receiver.borrow_watched();
    if metrics.state != ServerState::Leader {
        return None;
    }

    let heartbeats = metrics.heartbeat.as_ref();
    let replication = metrics.replication.as_ref();
    let voters = metrics.membership_config.membership().voter_ids();
    voters
        .filter(|id| *id != metrics.id)
        .filter(|id| {
            let last_response = heartbeats.and_then(|times| times.get(id).cloned().flatten());
            last_response.is_some_and(|time| time.elapsed() < timeout)
        })
        .max_by_key(|id| {
            let matched = replication.and_then(|log_ids| log_ids.get(id).copied().flatten());
            (rank(*id), matched)
        })
}

/// Transfers leadership to a voter. Returns `false` if `target` is not a voter or does not take
/// over in time.
///
/// openraft accepts any member as the target, and the leader steps down in any case. But a learner
/// never takes over, and if there is no other voter, the cluster remains without a leader.
pub(crate) async fn transfer_leader(raft: &Raft, target: u64, timeout: Duration) -> bool {
    if !is_voter(raft, target) {
        return false;
    }

    // A leader that transferred to itself would refuse writes, and no election would follow.
    let is_local = target == *raft.node_id();
    if !is_local && raft.trigger().transfer_leader(target).await.is_err() {
        return false;
    }

    let taken_over = raft
        .wait(Some(timeout))
        .metrics(|m| m.current_leader == Some(target), "leader transfer")
        .await;
    taken_over.is_ok()
}

/// Like [`transfer_leader`], for a leader whose last entries may never reach `target`. openraft
/// lets a successor campaign only once it has them.
///
/// A forced transfer is as safe as any election: if the successor lacks a committed entry, it
/// loses, and another voter campaigns.
///
/// openraft has no call for this, so the request is built here, without a last log ID.
/// `kv-node/tests/openraft_assumptions.rs` tests that openraft accepts it.
pub(crate) async fn force_transfer(raft: &Raft, network: &Network, target: u64) {
    let timeouts = network.timeouts();
    let metrics = raft.server_metrics().borrow_watched().clone();
    let Some(member) = metrics.membership_config.membership().get_node(&target) else {
        return;
    };

    // Try an ordinary transfer first, with a short timeout. It also makes this node step down.
    let short_timeout = timeouts.leader_transfer() / 10;
    if !is_voter(raft, target) || transfer_leader(raft, target, short_timeout).await {
        return;
    }

    let last_log_id = None;
    let request = TransferLeaderRequest::<TypeConfig>::new(metrics.vote, target, last_log_id);
    if let (Ok(mut client), Ok(payload)) = (
        network.forwarding_client(target, member),
        format::encode(&request),
    ) {
        // If the request is lost, the voters hold an ordinary election, because this node sends no
        // more heartbeats.
        let _ =
            tokio::time::timeout(timeouts.call(), client.transfer_leader(Frame { payload })).await;
    }
}

/// Whether a member is a voter, now and after any membership change in progress.
pub(crate) fn is_voter(raft: &Raft, id: u64) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let configs = metrics.membership_config.membership().get_joint_config();
    configs.iter().all(|voters| voters.contains(&id))
}
