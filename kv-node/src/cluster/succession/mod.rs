//! Who should lead. Raft keeps a leader for as long as its heartbeats arrive, even if it can do nothing else. So the leader watches its own
//! work, and hands over to a voter that can serve more members, or that has a higher priority.
//!
//! | module | contents |
//! | --- | --- |
//! | `standing` | what each voter tells the leader about itself |
//! | `inquiry` | how the leader asks for that |
//! | `watchdog` | notices work that does not get done, and says when to survey the links; pure |
//! | `survey` | all voters probe each other |
//! | `choice` | finds a better leader in the result; pure |
//! | `monitor` | carries that out |
//!
//! A handover for a fault needs three things at once: real work is stuck, a probe fails on the same link, and another voter has shown that it does
//! better. So a busy machine causes none, and nor does a fault that all members share.

mod choice;
mod inquiry;
mod monitor;
mod standing;
mod survey;
mod watchdog;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kv_proto::peer::{ControlRequest, control_client::ControlClient};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::watch, time::Instant};
use tonic::Status;

use self::standing::Standing;
use super::control::{Calls, for_another_member};
use crate::{
    consensus::{
        peer::network::{Network, Transport},
        raft::{Raft, handover},
    },
    format::types::Member,
    telemetry::metrics,
};
pub(crate) use monitor::Monitor;
pub(crate) use survey::{LARGE_PROBE_BYTES, SMALL_PROBE_BYTES};

/// The priority of a node without `--leader-priority`, and of earlier releases.
pub(crate) const DEFAULT_PRIORITY: u8 = 1;

const SET_PRIORITY: &str = "set-priority";

/// This node's part in the choice of a leader. Clones share it.
#[derive(Clone)]
pub(crate) struct Succession(Arc<Inner>);

struct Inner {
    cluster_id: u64,
    raft: Raft,
    network: Network,
    standing: watch::Sender<Standing>,
    /// The priorities of the voters that could take over at once, while this node leads.
    ready: Mutex<BTreeMap<u64, u8>>,
    /// See `Watchdog::may_hand_over`.
    may_hand_over: AtomicBool,
    /// When this node last handed over because of a fault.
    gave_way_at: Mutex<Option<Instant>>,
}

/// A request for one member. Another node may have its address by now.
#[derive(Serialize, Deserialize)]
struct Addressed<T> {
    cluster_id: u64,
    member_id: u64,
    request: T,
}

impl Succession {
    pub(crate) fn new(cluster_id: u64, raft: &Raft, network: &Network, priority: u8) -> Succession {
        metrics::leader_priority(priority);
        Succession(Arc::new(Inner {
            cluster_id,
            raft: raft.clone(),
            network: network.clone(),
            standing: watch::Sender::new(Standing::with_priority(priority)),
            ready: Mutex::default(),
            may_hand_over: AtomicBool::new(false),
            gave_way_at: Mutex::default(),
        }))
    }

    /// Lets other nodes call this one.
    pub(crate) fn add_to(&self, calls: Calls) -> Calls {
        let calls = self.answer(calls, inquiry::CALL, Succession::tell_standing);
        let calls = self.answer(calls, survey::SURVEY, Succession::report);
        let calls = calls.with_echo(survey::PROBE, self.probe_header(self.own_id()));
        self.answer(calls, SET_PRIORITY, async |own: Succession, priority| {
            own.set_own_priority(priority);
        })
    }

    /// Changes the priority of a member until its process ends.
    ///
    /// # Errors
    /// If there is no such member, it does not answer, or its release has no priorities.
    pub(crate) async fn set_priority(&self, id: u64, priority: u8) -> Result<(), Status> {
        if id == self.own_id() {
            self.set_own_priority(priority);
            return Ok(());
        }
        let call = self.call(self.connection(id)?, id, SET_PRIORITY, priority);
        let answer = tokio::time::timeout(self.0.network.deadlines().call(), call).await;
        answer.map_err(|_| Status::deadline_exceeded("no answer"))?
    }

    fn set_own_priority(&self, priority: u8) {
        tracing::info!(priority, "changing this member's priority for the leadership");
        metrics::leader_priority(priority);
        self.0
            .standing
            .send_modify(|standing| standing.priority = priority);
    }

    /// How long this node lets other voters campaign first.
    pub(crate) fn reluctance(&self) -> Duration {
        let election = Duration::from_millis(self.0.raft.config().election_timeout_min);
        // On a thin link, the others learn of a handover late. This node has the longest log, and would win again meanwhile.
        let handover = self.0.network.deadlines().call();
        match self
            .0
            .gave_way_at
            .lock()
            .is_some_and(|at| at.elapsed() < handover)
        {
            true => handover,
            false => self.standing().reluctance(election),
        }
    }

    /// Whether this node leads, and has just noticed that a voter may not reach it. Renewals of leases may be held up there.
    pub(crate) fn may_hand_over(&self) -> bool {
        self.0.may_hand_over.load(Ordering::Relaxed)
    }

    /// Hands over if this node leads, and does not take the leadership back.
    pub(crate) async fn leave(&self) {
        self.0
            .standing
            .send_modify(|standing| standing.is_stopping = true);
        let ready = self.0.ready.lock().clone();
        handover::hand_over(&self.0.raft, |id| ready.get(&id).copied().unwrap_or(0)).await;
    }

    fn standing(&self) -> Standing {
        *self.0.standing.borrow()
    }

    fn own_id(&self) -> u64 {
        *self.0.raft.node_id()
    }

    fn member(&self, id: u64) -> Result<Member, Status> {
        let metrics = self.0.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let member = metrics.membership_config.membership().get_node(&id);
        member
            .cloned()
            .ok_or_else(|| Status::not_found("there is no such member"))
    }

    fn connection(&self, id: u64) -> Result<Transport, Status> {
        self.0.network.shared(id, &self.member(id)?)
    }

    fn answer<Q, A, F>(
        &self,
        calls: Calls,
        name: &'static str,
        handle: impl Fn(Succession, Q) -> F + Send + Sync + 'static,
    ) -> Calls
    where
        Q: DeserializeOwned,
        A: Serialize,
        F: Future<Output = A> + Send + 'static,
    {
        calls.with(name, self, move |own: Succession, call: Addressed<Q>| {
            let is_own = (call.cluster_id, call.member_id) == (own.0.cluster_id, own.own_id());
            let answer = is_own.then(|| handle(own, call.request));
            async move { Ok(answer.ok_or_else(for_another_member)?.await) }
        })
    }

    async fn call<A: DeserializeOwned>(
        &self,
        transport: Transport,
        member_id: u64,
        name: &str,
        request: impl Serialize,
    ) -> Result<A, Status> {
        let addressed = Addressed {
            cluster_id: self.0.cluster_id,
            member_id,
            request,
        };
        let json = serde_json::to_vec(&addressed).expect("requests are valid JSON");
        let response = send(transport, name, json.into()).await?;
        serde_json::from_slice(&response).map_err(|error| Status::internal(error.to_string()))
    }
}

async fn send(transport: Transport, name: &str, json: Bytes) -> Result<Bytes, Status> {
    let name = name.to_owned();
    // Boxed, because it is large and becomes part of the futures of all callers.
    let response = Box::pin(ControlClient::new(transport).call(ControlRequest { name, json })).await?;
    Ok(response.into_inner().json)
}
