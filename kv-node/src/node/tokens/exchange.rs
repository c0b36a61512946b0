//! The call with which two members tell each other of extended tokens, and the task that sends it.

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
    cluster::control::{Calls, ControlClient, ControlError, for_another_member},
    format::types::Member,
    node::Node,
};

const CALL: &str = "token-extensions";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest time between two calls to one member.
const EXCHANGE_PAUSE: Duration = Duration::from_millis(100);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct Request {
    cluster_id: u64,
    /// The member that is called.
    member_id: u64,
    /// How much of that member's table the caller has.
    received: Position,
    /// Entries of the caller's table, in base64.
    changes: String,
}

#[derive(Serialize, Deserialize)]
struct Response {
    position: Position,
    changes: String,
}

/// A version of a member's table.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Position {
    epoch: u64,
    version: u64,
}

/// What has been exchanged with one member.
#[derive(Clone, Copy, Default)]
struct Link {
    round: u64,
    /// A member that loses these entries in a restart fetches them itself.
    sent_version: u64,
    received: Position,
}

/// Lets other members exchange their tables with this one.
pub(crate) fn add_to(calls: Calls, node: &Node) -> Calls {
    calls.with(CALL, node, respond)
}

async fn respond(node: Node, request: Request) -> Result<Response, Status> {
    let own = node.identity();
    if (request.cluster_id, request.member_id) != (own.cluster_id, own.member_id) {
        return Err(for_another_member());
    }

    let extensions = node.authenticator().extensions();
    let epoch = extensions.epoch();
    let known_version = if request.received.epoch == epoch {
        request.received.version
    } else {
        0
    };
    let (version, changes) = extensions.changes_since(known_version);

    merge(&node, &request.changes).map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(Response {
        position: Position { epoch, version },
        changes: BASE64.encode(changes),
    })
}

fn merge(node: &Node, changes: &str) -> Result<(), base64::DecodeError> {
    if node
        .authenticator()
        .extensions()
        .merge(&BASE64.decode(changes)?)
    {
        node.inner.tokens.unsaved.notify_one();
    }
    Ok(())
}

/// Begins the first round, once this node knows the members and whether authentication is enabled.
pub(crate) async fn fetch_at_start(node: Node) {
    let serves = node
        .inner
        .serves
        .subscribe()
        .wait_for(|serves| *serves)
        .await
        .is_ok();
    if serves && node.authenticator().extends_tokens() && node.store().auth(Auth::is_enabled) {
        node.inner.tokens.begin_round();
    }
}

/// Calls each member until it has completed the latest round. A slow one delays no other.
pub(crate) async fn run(node: Node, client: ControlClient) {
    let sharing = &node.inner.tokens;
    let mut rounds = sharing.round.subscribe();
    let mut links = BTreeMap::<u64, Link>::new();
    let mut busy = BTreeSet::new();
    let mut attempts = FuturesUnordered::new();
    loop {
        let members = other_members(&node);
        links.retain(|id, _| members.contains_key(id));
        sharing.peers.send_if_modified(|peers| {
            let before = peers.len();
            peers.retain(|id, _| members.contains_key(id));
            peers.len() < before
        });

        let round = *rounds.borrow_and_update();
        for (id, member) in members {
            let link = links.get(&id).copied().unwrap_or_default();
            if link.round < round && busy.insert(id) {
                attempts.push(attempt(&node, &client, id, member, link));
            }
        }

        tokio::select! {
            biased;
            Some((id, link)) = attempts.next() => {
                busy.remove(&id);
                links.insert(id, link);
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
async fn attempt(
    node: &Node,
    client: &ControlClient,
    id: u64,
    member: Member,
    link: Link,
) -> (u64, Link) {
    let exchanged = exchange(node, client, id, &member, link).await;
    let is_failing = exchanged.is_none();
    let link = exchanged.unwrap_or(link);
    node.inner.tokens.peers.send_modify(|peers| {
        let peer = peers.entry(id).or_default();
        peer.round = link.round;
        peer.is_failing = is_failing;
    });

    tokio::time::sleep(if is_failing {
        PAUSE_AFTER_FAILURE
    } else {
        EXCHANGE_PAUSE
    })
    .await;
    (id, link)
}

/// `None` if the member does not respond.
async fn exchange(
    node: &Node,
    client: &ControlClient,
    id: u64,
    member: &Member,
    link: Link,
) -> Option<Link> {
    // The round is read first, so that the changes include everything for which it was begun.
    let round = *node.inner.tokens.round.borrow();
    let (sent_version, changes) = node
        .authenticator()
        .extensions()
        .changes_since(link.sent_version);
    let request = Request {
        cluster_id: node.identity().cluster_id,
        member_id: id,
        received: link.received,
        changes: BASE64.encode(changes),
    };

    for url in member.peer_urls.iter().chain(&member.former_peer_urls) {
        let received = match client
            .call::<Response>(url, CALL, &request, RESPONSE_TIMEOUT)
            .await
        {
            Ok(response) => {
                merge(node, &response.changes).ok()?;
                response.position
            }
            // An earlier release will never say more, so nothing must wait for it.
            Err(ControlError::Unsupported { .. }) => Position::default(),
            Err(error) => {
                tracing::debug!(%error, "cannot tell a member which tokens are in use");
                continue;
            }
        };
        return Some(Link {
            round,
            sent_version,
            received,
        });
    }
    None
}
