//! Transfers the leadership to another voter. `cluster::leader_transfer` decides on transfers for
//! faults and priorities.

use std::time::Duration;

use kv_proto::peer::Frame;
use openraft::{
    Instant as _, ServerState, async_runtime::watch::WatchReceiver, raft::TransferLeaderRequest,
};

use super::Raft;
use crate::{
    consensus::peer::{deadlines::Deadlines, network::Network},
    format::{self, types::TypeConfig},
};

/// Transfers leadership from this node to a responsive voter: the one with the highest `rank`, and
/// then the most complete log.
pub(crate) async fn to_best_voter(raft: &Raft, rank: impl Fn(u64) -> u8) {
    let timeout =
        Deadlines::of(Duration::from_millis(raft.config().election_timeout_min)).transfer();
    let target = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return;
        }
        let own = metrics.id;
        let answers = |id: &u64| {
            let heard = metrics
                .heartbeat
                .as_ref()
                .and_then(|heard| heard.get(id).cloned().flatten());
            heard.is_some_and(|heard| heard.elapsed() < timeout)
        };
        let voters = metrics.membership_config.membership().voter_ids();
        let matched = |id: &u64| {
            metrics
                .replication
                .as_ref()
                .and_then(|r| r.get(id).copied().flatten())
        };
        voters
            .filter(|id| *id != own && answers(id))
            .max_by_key(|id| (rank(*id), matched(id)))
    };
    let Some(target) = target else { return };
    tracing::info!(to = format!("{target:x}"), "transferring leadership");
    if !transfer_leader(raft, target, timeout).await {
        tracing::warn!("the transfer timed out; the other members will elect a leader");
    }
}

/// Transfers leadership to a voter. Returns `false` if `to` is not a voter or does not take over in
/// time.
///
/// openraft accepts any member as the target, and the leader steps down in any case. But a learner
/// never takes over, and if there is no other voter, the cluster remains without a leader.
pub(crate) async fn transfer_leader(raft: &Raft, to: u64, timeout: Duration) -> bool {
    // A leader that transferred to itself would refuse writes, and no election would follow.
    let is_own = to == *raft.node_id();
    if !is_voter(raft, to) || (!is_own && raft.trigger().transfer_leader(to).await.is_err()) {
        return false;
    }
    let taken_over = raft
        .wait(Some(timeout))
        .metrics(|m| m.current_leader == Some(to), "leader transfer")
        .await;
    taken_over.is_ok()
}

/// Like [`transfer_leader`], for a leader whose last entries may never reach `to`. openraft lets a
/// successor campaign only once it has them.
///
/// A forced transfer is as safe as any election: if the successor lacks a committed entry, it
/// loses, and another voter campaigns.
///
/// openraft has no call for this, so the request is built here, without a last log ID.
/// `kv-node/tests/openraft_assumptions.rs` tests that openraft accepts it.
pub(crate) async fn force(raft: &Raft, network: &Network, to: u64) {
    let deadlines = network.deadlines();
    let metrics = raft.server_metrics().borrow_watched().clone();
    let Some(member) = metrics.membership_config.membership().get_node(&to) else {
        return;
    };
    if !is_voter(raft, to) || transfer_leader(raft, to, deadlines.transfer() / 10).await {
        return;
    }
    let request = TransferLeaderRequest::<TypeConfig>::new(metrics.vote, to, None);
    if let (Ok(mut client), Ok(payload)) =
        (network.forwarding(to, member), format::encode(&request))
    {
        // If the request is lost, the voters elect a leader by themselves, because this node sends
        // no more heartbeats.
        let _ =
            tokio::time::timeout(deadlines.call(), client.transfer_leader(Frame { payload })).await;
    }
}

/// Whether a member is a voter, now and after any membership change in progress.
pub(crate) fn is_voter(raft: &Raft, id: u64) -> bool {
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let configs = metrics.membership_config.membership().get_joint_config();
    configs.iter().all(|voters| voters.contains(&id))
}
