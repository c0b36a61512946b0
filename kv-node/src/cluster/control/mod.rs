//! Calls between nodes that are rare and do not belong to Raft: discovery, agreeing on a new
//! cluster, joining, membership changes, and the state of a node.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | the calls that a node needs to found or join a cluster |
//! | `calls` | answers calls, also those that other modules add |
//! | `client` | sends calls |
//! | `messages` | requests and responses |
//! | `local` | this node's identity |
//!
//! The messages are JSON inside gRPC, so that nodes pass on fields that only later releases know.
//! Their headers name no cluster and no node, because a new node knows neither.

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
            listening::{Caller, Callers},
        },
        membership::{report::Report, rules::Change},
    },
    data_dir::identity::DirError,
    format::types::{Ballot, Member},
    runtime::blocking::block_in_place,
};
pub(crate) use calls::{Calls, for_another_member, starting};
pub use client::ControlClient;
pub(crate) use client::{CLIENT_PORT, ControlError, innermost_cause, send};
pub(crate) use local::Local;
pub(crate) use messages::{ChangeAnswer, ChangeRequest, Hello, WithLog};
pub use messages::{MemberAnswer, MemberRequest, Speaks};

/// Handles requests about the membership. Implemented by the running node.
pub(crate) trait Members: Send + Sync + 'static {
    /// Admits a node or updates its name and addresses, if this node leads.
    fn admit(&self, request: MemberRequest) -> BoxFuture<'_, MemberAnswer>;

    /// Makes a change requested by a client, if this node leads.
    fn change(&self, change: Change) -> BoxFuture<'_, ChangeAnswer>;

    /// The members according to this node's log. Empty until it has received them.
    fn listed(&self) -> BTreeMap<u64, Member>;

    /// Makes this node check whether it is still a member.
    fn recheck_membership(&self);

    /// The state of the membership, if this node leads.
    fn autopilot(&self) -> Option<Report>;
}

/// Answers the calls that a node needs to found or join a cluster.
#[derive(Clone)]
pub(crate) struct Control {
    /// The identity of this node.
    pub local: Arc<Mutex<Local>>,
    /// Set once Raft is running.
    pub members: Arc<std::sync::OnceLock<Arc<dyn Members>>>,
    /// Records the calls of nodes that expect a member of their cluster at this address.
    pub callers: Callers,
}

impl Control {
    /// Adds these calls.
    pub(crate) fn add_to(&self, calls: Calls) -> Calls {
        calls
            .with("hello", self, hello)
            .with("agree", self, agree)
            .with("members", self, members)
            .with("change", self, change)
            .with("autopilot", self, autopilot)
            .with("look-again", self, recheck_membership)
    }
}

async fn hello(control: Control, request: serde_json::Value) -> Result<Hello, Status> {
    // Only a node that looks for a member of its cluster describes itself.
    if let Ok(caller) = serde_json::from_value::<Caller>(request) {
        control.callers.record(caller);
    }

    let mut hello = block_in_place(|| control.local.lock().hello());
    // The list on disk is saved a moment after `member add` has returned, and the new node would
    // miss the ID that is reserved for it.
    let listed = control.members.get().map(|members| members.listed());
    if let Some(listed) = listed.filter(|listed| !listed.is_empty()) {
        hello.members = listed;
    }
    Ok(hello)
}

/// Stores the ballot before responding.
async fn agree(control: Control, asked: Ballot) -> Result<Hello, Status> {
    let agreed = block_in_place(|| {
        let mut local = control.local.lock();
        if agree::may_agree(&local.seen(), &asked) {
            local.update(|identity| identity.hold(asked))?;
        }
        Ok::<_, DirError>(local.hello())
    });
    agreed.map_err(|error| Status::internal(error.to_string()))
}

async fn members(control: Control, request: MemberRequest) -> Result<MemberAnswer, Status> {
    let ours = block_in_place(|| control.local.lock().identity().cluster_id);
    Ok(match control.members.get() {
        _ if ours.is_some_and(|ours| ours != request.cluster_id) => {
            MemberAnswer::OtherCluster(ours.unwrap_or_default())
        }
        Some(members) => members.admit(request).await,
        None => MemberAnswer::Leader(None),
    })
}

async fn change(control: Control, request: ChangeRequest) -> Result<ChangeAnswer, Status> {
    let ours = block_in_place(|| control.local.lock().identity().cluster_id);
    Ok(match control.members.get() {
        Some(members) if ours == Some(request.cluster_id) => {
            // A separate task, so that the change is completed even if the caller disconnects.
            let members = members.clone();
            let task = tokio::spawn(async move { members.change(request.change).await });
            task.await.unwrap_or(ChangeAnswer::Unknown)
        }
        _ => ChangeAnswer::NotLeader,
    })
}

async fn autopilot(control: Control, _: IgnoredAny) -> Result<Option<Report>, Status> {
    Ok(control
        .members
        .get()
        .and_then(|members| members.autopilot()))
}

async fn recheck_membership(control: Control, _: IgnoredAny) -> Result<(), Status> {
    if let Some(members) = control.members.get() {
        members.recheck_membership();
    }
    Ok(())
}
