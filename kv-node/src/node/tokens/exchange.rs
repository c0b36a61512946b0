//! The RPC with which two members exchange extended tokens, and the task that sends it.
//!
//! Using an authentication token extends its lifetime, and each member keeps the new expiry times
//! in a table. In a round, a member exchanges the changes of its table with all others. Rounds are
//! numbered, and other tasks request one by raising `tokens.latest_round`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD as BASE64};
use futures::{StreamExt, stream::FuturesUnordered};
use kv_core::Auth;
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::{
    cluster::control::{CallRegistry, ControlClient, ControlError, wrong_member_error},
    format::types::Member,
    node::Node,
};

const RPC_NAME: &str = "token-extensions";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two calls to one member.
const EXCHANGE_INTERVAL_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct ExchangeRequest {
    cluster_id: u64,
    /// The member that is called.
    member_id: u64,
    /// How much of that member's table the caller has.
    received: TableVersion,
    /// Entries of the caller's table, in base64.
    changes: String,
}

#[derive(Serialize, Deserialize)]
struct ExchangeResponse {
    /// The version of the responder's table that `changes` reaches.
    position: TableVersion,
    changes: String,
}

/// A version of a member's table.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct TableVersion {
    /// A random number that changes when the member restarts, and its versions begin again.
    epoch: u64,
    version: u64,
}

/// What has been exchanged with one member.
#[derive(Clone, Copy, Default)]
struct PeerState {
    completed_round: u64,
    /// The version of the local table that the member has been sent. If it loses those entries in a
    /// restart, it fetches them itself.
    sent_version: u64,
    /// The version of the member's table that this node has.
    received: TableVersion,
}

/// Lets other members exchange their tables with this one.
pub(crate) fn register_rpc(calls: CallRegistry, node: &Node) -> CallRegistry {
    calls.with_handler(RPC_NAME, node, handle_request)
}

async fn handle_request(node: Node, request: ExchangeRequest) -> Result<ExchangeResponse, Status> {
    let local = node.identity();
    if (request.cluster_id, request.member_id) != (local.cluster_id, local.member_id) {
        return Err(wrong_member_error());
    }

    let extensions = node.authenticator().extensions();
    let epoch = extensions.epoch();
    // A version from before this node's restart is meaningless. Version 0 selects the whole table.
    let known_version = if request.received.epoch == epoch {
        request.received.version
    } else {
        0
    };
    let (version, changes) = extensions.changes_since(known_version);

    merge_changes(&node, &request.changes)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(ExchangeResponse {
        position: TableVersion { epoch, version },
        changes: BASE64.encode(changes),
    })
}

fn merge_changes(node: &Node, changes: &str) -> Result<(), base64::DecodeError> {
    let has_table_changed = node
        .authenticator()
        .extensions()
        .merge(&BASE64.decode(changes)?);
    if has_table_changed {
        node.inner.tokens.save_needed.notify_one();
    }
    Ok(())
}

/// Begins the first round, once this node knows the members and whether authentication is enabled.
pub(crate) async fn fetch_at_start(node: Node) {
    let is_serving = node
        .inner
        .is_serving
        .subscribe()
        .wait_for(|is_serving| *is_serving)
        .await
        .is_ok();
    if is_serving && node.authenticator().extends_tokens() && node.store().auth(Auth::is_enabled) {
        node.inner.tokens.begin_round();
    }
}

/// Calls each member until it has completed the latest round. A slow one delays no other.
pub(crate) async fn run(node: Node, client: ControlClient) {
    let sharing = &node.inner.tokens;
    let mut rounds = sharing.latest_round.subscribe();
    let mut peer_states = BTreeMap::<u64, PeerState>::new();
    let mut members_in_flight = BTreeSet::new();
    let mut pending_calls = FuturesUnordered::new();

    loop {
        let members = other_members(&node);
        // Forget members that were removed.
        peer_states.retain(|id, _| members.contains_key(id));
        sharing.peers.send_if_modified(|peers| {
            let previous_len = peers.len();
            peers.retain(|id, _| members.contains_key(id));
            peers.len() < previous_len
        });

        let round = *rounds.borrow_and_update();
        for (id, member) in members {
            let peer_state = peer_states.get(&id).copied().unwrap_or_default();
            if peer_state.completed_round < round && members_in_flight.insert(id) {
                pending_calls.push(sync_member(&node, &client, id, member, peer_state));
            }
        }

        tokio::select! {
            biased;
            Some((id, peer_state)) = pending_calls.next() => {
                members_in_flight.remove(&id);
                peer_states.insert(id, peer_state);
            }
            _ = rounds.changed() => {}
        }
    }
}

fn other_members(node: &Node) -> BTreeMap<u64, Member> {
    let metrics = node.inner.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let members = metrics.membership_config.membership().nodes();
    let others = members.filter(|(id, _)| **id != metrics.id);
    others.map(|(id, member)| (*id, member.clone())).collect()
}

/// Calls a member and publishes the result. Returns when the member may be called again.
async fn sync_member(
    node: &Node,
    client: &ControlClient,
    id: u64,
    member: Member,
    peer_state: PeerState,
) -> (u64, PeerState) {
    let new_state = exchange(node, client, id, &member, peer_state).await;
    let is_failing = new_state.is_none();
    let peer_state = new_state.unwrap_or(peer_state);
    node.inner.tokens.peers.send_modify(|peers| {
        let peer = peers.entry(id).or_default();
        peer.completed_round = peer_state.completed_round;
        peer.is_failing = is_failing;
    });

    let delay = if is_failing {
        RETRY_DELAY
    } else {
        EXCHANGE_INTERVAL_MIN
    };
    tokio::time::sleep(delay).await;
    (id, peer_state)
}

/// Exchanges changes with one member, and returns the new state. Returns `None` if the member sends
/// no valid response.
async fn exchange(
    node: &Node,
    client: &ControlClient,
    id: u64,
    member: &Member,
    peer_state: PeerState,
) -> Option<PeerState> {
    // Read the round before the changes, so that the request includes every token that was extended
    // before this round began.
    let round = *node.inner.tokens.latest_round.borrow();
    let (sent_version, changes) = node
        .authenticator()
        .extensions()
        .changes_since(peer_state.sent_version);
    let request = ExchangeRequest {
        cluster_id: node.identity().cluster_id,
        member_id: id,
        received: peer_state.received,
        changes: BASE64.encode(changes),
    };

    // After a change of a member's peer URLs, its node may still run at the former ones.
    for url in member.peer_urls.iter().chain(&member.former_peer_urls) {
        let received = match client
            .call::<ExchangeResponse>(url, RPC_NAME, &request, RESPONSE_TIMEOUT)
            .await
        {
            Ok(response) => {
                merge_changes(node, &response.changes).ok()?;
                response.position
            }
            // An earlier release does not have this call. The round counts as completed, so that
            // nothing waits for that member.
            Err(ControlError::Unsupported { .. }) => TableVersion::default(),
            Err(error) => {
                tracing::debug!(%error, "cannot tell a member which tokens are in use");
                continue;
            }
        };
        return Some(PeerState {
            completed_round: round,
            sent_version,
            received,
        });
    }
    None
}
