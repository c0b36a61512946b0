//! Calls between nodes that are rare and do not belong to Raft: discovery, agreeing on a new
//! cluster, joining, membership changes, and the state of a node.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | the calls that a node needs to create or join a cluster |
//! | `calls` | answers calls, also those that other modules add |
//! | `client` | sends calls |
//! | `messages` | requests and responses |
//! | `local` | this node's identity |
//!
//! The messages are JSON inside gRPC, so that nodes pass on fields that only later releases know.
//! Their headers name no cluster and no node, because a new node knows neither.
//!
//! A `Ballot` is a proposal to bootstrap a cluster with certain members.

use std::{collections::BTreeMap, sync::Arc};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use tonic::Status;

mod calls;
mod client;
mod local;
mod messages;

use crate::{
    cluster::{
        bootstrap::{
            agree,
            listening::{CallerTracker, PeerCaller},
        },
        membership::{report::AutopilotReport, rules::Change},
    },
    data_dir::identity::DirError,
    format::types::{Ballot, Member},
    runtime::blocking::block_in_place,
};
pub(crate) use calls::{CallRegistry, node_starting_error, wrong_member_error};
pub use client::ControlClient;
pub(crate) use client::{CLIENT_PORT_ERROR, ControlError, innermost_cause, send_on_transport};
pub(crate) use local::LocalNode;
pub(crate) use messages::{ChangeRequest, ChangeResponse, HelloResponse, RequestWithLogSummary};
pub use messages::{MemberRequest, MemberResponse, ProtocolRange};

/// Handles requests about the membership. Implemented by the running node.
pub(crate) trait MembershipHandler: Send + Sync + 'static {
    /// Admits a node or updates its name and addresses, if this node leads.
    fn admit(&self, request: MemberRequest) -> BoxFuture<'_, MemberResponse>;

    /// Tells a node whether it may join, if this node leads. Changes nothing.
    fn preview_admission(&self, request: MemberRequest) -> BoxFuture<'_, MemberResponse>;

    /// Makes a change requested by a client, if this node leads.
    fn change(&self, change: Change) -> BoxFuture<'_, ChangeResponse>;

    /// The members according to this node's log. Empty until it has received them.
    fn list_members(&self) -> BTreeMap<u64, Member>;

    /// Makes this node check whether it is still a member.
    fn recheck_membership(&self);

    /// The state of the membership, if this node leads.
    fn autopilot_report(&self) -> Option<AutopilotReport>;
}

/// Answers the calls that a node needs to create or join a cluster.
#[derive(Clone)]
pub(crate) struct ControlState {
    /// The identity of this node.
    pub local: Arc<Mutex<LocalNode>>,
    /// Set once Raft is running.
    pub membership_handler: Arc<std::sync::OnceLock<Arc<dyn MembershipHandler>>>,
    /// Records the calls of nodes that expect a member of their cluster at this address.
    pub callers: CallerTracker,
}

impl ControlState {
    /// Adds these calls.
    pub(crate) fn register_calls(&self, calls: CallRegistry) -> CallRegistry {
        calls
            .with_handler("hello", self, handle_hello)
            .with_handler("agree", self, handle_agree)
            .with_handler("members", self, handle_member_request)
            .with_handler("may-join", self, handle_preview_admission)
            .with_handler("change", self, handle_change)
            .with_handler("autopilot", self, handle_autopilot)
            .with_handler("look-again", self, handle_recheck_membership)
    }
}

/// Describes this node, and the members that it knows, to a node that is discovering its peers.
async fn handle_hello(
    control: ControlState,
    request: serde_json::Value,
) -> Result<HelloResponse, Status> {
    // The request describes its caller only if that node expects a member of its cluster at this
    // address.
    if let Ok(caller) = serde_json::from_value::<PeerCaller>(request) {
        control.callers.record(caller);
    }

    let mut hello = block_in_place(|| control.local.lock().hello());
    // Prefer the members in the log. The list on disk is saved a moment after `member add` has
    // returned, so with that list the new node could miss the ID that is reserved for it.
    let members_in_log = control
        .membership_handler
        .get()
        .map(|handler| handler.list_members());
    if let Some(members_in_log) = members_in_log.filter(|members_in_log| !members_in_log.is_empty())
    {
        hello.members = members_in_log;
    }
    Ok(hello)
}

/// Agrees to a ballot if this node may, and stores it before responding. The response shows which
/// ballot the node agrees to.
async fn handle_agree(control: ControlState, ballot: Ballot) -> Result<HelloResponse, Status> {
    let result = block_in_place(|| {
        let mut local = control.local.lock();
        if agree::may_agree(&local.bootstrap_status(), &ballot) {
            local.update(|identity| identity.accept_ballot(ballot))?;
        }
        Ok::<_, DirError>(local.hello())
    });
    result.map_err(|error| Status::internal(error.to_string()))
}

async fn handle_member_request(
    control: ControlState,
    request: MemberRequest,
) -> Result<MemberResponse, Status> {
    let local_cluster_id = block_in_place(|| control.local.lock().identity().cluster_id);
    if let Some(cluster_id) = local_cluster_id
        && cluster_id != request.cluster_id
    {
        return Ok(MemberResponse::OtherCluster(cluster_id));
    }

    Ok(match control.membership_handler.get() {
        Some(handler) => handler.admit(request).await,
        // Raft is not running yet, so there is no leader to refer the caller to.
        None => MemberResponse::Leader(None),
    })
}

async fn handle_preview_admission(
    control: ControlState,
    request: MemberRequest,
) -> Result<MemberResponse, Status> {
    let local_cluster_id = block_in_place(|| control.local.lock().identity().cluster_id);
    Ok(match control.membership_handler.get() {
        Some(handler) if local_cluster_id == Some(request.cluster_id) => {
            handler.preview_admission(request).await
        }
        _ => MemberResponse::Leader(None),
    })
}

async fn handle_change(
    control: ControlState,
    request: ChangeRequest,
) -> Result<ChangeResponse, Status> {
    let local_cluster_id = block_in_place(|| control.local.lock().identity().cluster_id);
    Ok(match control.membership_handler.get() {
        Some(handler) if local_cluster_id == Some(request.cluster_id) => {
            // A separate task, so that the change is completed even if the caller disconnects.
            let handler = handler.clone();
            let task = tokio::spawn(async move { handler.change(request.change).await });
            task.await.unwrap_or(ChangeResponse::Unknown)
        }
        _ => ChangeResponse::NotLeader,
    })
}

async fn handle_autopilot(
    control: ControlState,
    _: IgnoredAny,
) -> Result<Option<AutopilotReport>, Status> {
    let handler = control.membership_handler.get();
    Ok(handler.and_then(|handler| handler.autopilot_report()))
}

async fn handle_recheck_membership(control: ControlState, _: IgnoredAny) -> Result<(), Status> {
    if let Some(handler) = control.membership_handler.get() {
        handler.recheck_membership();
    }
    Ok(())
}
