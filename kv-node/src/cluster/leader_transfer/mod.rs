//! Decides when the leader transfers the leadership, and to whom.
//!
//! Raft keeps a leader for as long as its heartbeats arrive, even if it can do nothing else. So the
//! leader monitors its own work, and transfers the leadership to a voter that can serve more
//! members, or that has a higher priority.
//!
//! | module | contents |
//! | --- | --- |
//! | `voter_health` | what each voter tells the leader about itself |
//! | `watchdog` | notices overdue work, and decides when to check the connectivity; pure |
//! | `probes` | the connectivity check, in which all voters probe each other |
//! | `choice` | finds a better leader in the result; pure |
//! | `history` | cooldowns after transfers |
//! | `leader`, `follower` | the tasks that run in each role |
//!
//! # How a transfer is decided
//!
//! `wait_for_successor` in `leader` runs steps 1 to 4. Its [`limits`] are in ticks. A tick is a
//! tenth of the election timeout, and at least 100 ms.
//!
//! 1. **Detect.** At each tick, `Watchdog::tick` gets a sample of all voters. A follower is
//!    *faulty* if its replication, its heartbeats or its calls to the leader are overdue, unless it
//!    reports a stalled disk, which no transfer would help. The leader is faulty if its own disk is
//!    stalled, or is nearly full while another voter is willing to lead.
//! 2. **Probe.** A fault starts a *connectivity check*, in which all voters probe each other and
//!    report to the leader. So does a voter with a higher priority that has been healthy for long
//!    enough.
//! 3. **Choose.** A voter would *serve* the voters with healthy disks that it reaches, if they are
//!    a majority. After a fault, `choose_successor` picks a voter that ranks above the leader by
//!    the voters that it would serve (see `choice`). Unless the leader is faulty itself, these must
//!    include a faulty follower that the leader does not serve. For a priority, it is enough to
//!    serve the same voters. A follower's fault counts here only if it has lasted for
//!    [`limits::FAULT_CONFIRMATION_TICKS`] (`Watchdog::confirmed_faults`).
//! 4. **Repeat.** After a recent *false alarm* (overdue work although the links proved healthy),
//!    two checks must find a better leader (`Watchdog::confirm_transfer`). This rule does not apply
//!    to the leader's own fault or to a priority.
//! 5. **Transfer.** After a fault, the leader calls [`transfer::force_transfer`] and enters a
//!    *cooldown*, which keeps the leadership from coming straight back. For a priority, it calls
//!    [`transfer::transfer_leader`], which waits until the successor has all entries.
//!
//! For example, A leads B and C, and the link between A and C fails. C's heartbeats become overdue.
//! The check shows that A serves two voters and B would serve three, so B takes over. If C had
//! crashed instead, B would also serve two, and A would stay. Likewise, a fault that all members
//! share causes no transfer, and nor does a busy machine whose probes succeed.
//!
//! A leader skips these steps when it shuts down ([`LeaderTransfer::step_down`]), when it is being
//! removed (`membership::changes`), and when an operator requests a transfer. Followers that reach
//! a majority, but not their leader, replace it by an election (`follower`).

mod choice;
mod follower;
mod history;
mod leader;
mod probes;
mod voter_health;
mod watchdog;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kv_proto::peer::{ControlRequest, control_client::ControlClient};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::watch, time::Instant};
use tonic::Status;

use self::{history::TransferHistory, voter_health::VoterHealth};
use super::control::{CallRegistry, wrong_member_error};
use crate::{
    consensus::{
        health::limits,
        peer::network::{Network, Transport},
        raft::{
            Raft, elections,
            leader::{LeaderContact, Leadership},
            transfer,
        },
    },
    format::types::Member,
    telemetry::metrics,
};

/// The priority of a node without `--leader-priority`, and of earlier releases.
pub(crate) const DEFAULT_PRIORITY: u8 = 1;

const SET_PRIORITY_CALL: &str = "set-priority";

/// Maximum number of broken links that add to the delay before this node campaigns.
const DELAYING_LINKS_MAX: usize = 2;

/// This node's part in the choice of a leader. Clones share it.
#[derive(Clone)]
pub(crate) struct LeaderTransfer(Arc<Inner>);

struct Inner {
    cluster_id: u64,
    raft: Raft,
    network: Network,
    heartbeat_interval: Duration,
    health: watch::Sender<VoterHealth>,
    /// The priorities of the voters that could take over at once, while this node leads.
    ready_voters: Mutex<BTreeMap<u64, u8>>,
    /// The other followers that this node's probes have not reached in time. Only filled while this
    /// node is a follower whose call to the leader is overdue.
    unreachable_followers: Mutex<BTreeSet<u64>>,
    /// Whether this node leads, and has just noticed a fault that may cause a transfer.
    expects_transfer: AtomicBool,
    is_stopping: AtomicBool,
    faults: Mutex<LocalFaults>,
    history: Mutex<TransferHistory>,
}

/// The faults of this node at the last tick.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LocalFaults {
    /// The log or the store has overdue work.
    pub is_stalled: bool,
    /// The stall has lasted long enough for a leader to transfer the leadership.
    pub is_too_stalled_to_lead: bool,
    /// A call to the leader is overdue.
    pub is_leader_call_overdue: bool,
    /// For how many ticks the disk has been so full that this node would reject writes as the
    /// leader.
    pub low_space_ticks: u32,
}

/// A request with the member that it is meant for, because another node may have taken over that
/// member's address.
#[derive(Serialize, Deserialize)]
struct AddressedRequest<T> {
    cluster_id: u64,
    member_id: u64,
    request: T,
}

impl LeaderTransfer {
    pub(crate) fn new(
        cluster_id: u64,
        raft: &Raft,
        network: &Network,
        heartbeat_interval: Duration,
        priority: u8,
    ) -> LeaderTransfer {
        metrics::set_leader_priority(priority);
        LeaderTransfer(Arc::new(Inner {
            cluster_id,
            raft: raft.clone(),
            network: network.clone(),
            heartbeat_interval,
            health: watch::Sender::new(VoterHealth::with_priority(priority)),
            ready_voters: Mutex::default(),
            unreachable_followers: Mutex::default(),
            expects_transfer: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            faults: Mutex::default(),
            history: Mutex::new(TransferHistory::new(network.timeouts().tick())),
        }))
    }

    /// Registers the control calls of leader transfer.
    pub(crate) fn register_calls(&self, calls: CallRegistry) -> CallRegistry {
        let calls = self.register_handler(
            calls,
            voter_health::HEALTH_CALL,
            LeaderTransfer::report_health,
        );
        let calls = self.register_handler(
            calls,
            probes::CONNECTIVITY_CALL,
            LeaderTransfer::probe_voters,
        );
        // Answer the probes that other members address to this one.
        let calls = self.probe_target(self.local_id()).register_calls(calls);
        self.register_handler(
            calls,
            SET_PRIORITY_CALL,
            async |this: LeaderTransfer, priority| {
                this.set_local_priority(priority);
            },
        )
    }

    /// Changes the priority of a member until its process ends.
    ///
    /// # Errors
    /// If there is no such member, it does not answer, or its release has no priorities.
    pub(crate) async fn set_priority(&self, id: u64, priority: u8) -> Result<(), Status> {
        if id == self.local_id() {
            self.set_local_priority(priority);
            return Ok(());
        }

        let call = self.call(self.connection(id)?, id, SET_PRIORITY_CALL, priority);
        let response = tokio::time::timeout(self.0.network.timeouts().call(), call).await;
        response.map_err(|_| Status::deadline_exceeded("no answer"))?
    }

    fn set_local_priority(&self, priority: u8) {
        tracing::info!(priority, "changing this member's leadership priority");
        metrics::set_leader_priority(priority);
        self.0
            .health
            .send_modify(|health| health.priority = priority);
    }

    /// How long this node lets other voters campaign first.
    pub(crate) fn campaign_delay(&self) -> Duration {
        // This node has just given up the leadership because of a fault. Over a link with a low
        // bandwidth, the other voters learn of the transfer late. This node has the longest log, so
        // it would be elected again if it campaigned in the meantime.
        let delivery_timeout = self.0.network.timeouts().call();
        if self
            .0
            .history
            .lock()
            .has_recent_forced_transfer(Instant::now(), delivery_timeout)
        {
            return delivery_timeout;
        }

        let election_timeout = Duration::from_millis(self.0.raft.config().election_timeout_min);
        // A leader with broken links would have to be replaced again. So for each
        // unreachable follower, this node waits until the other candidates have had their turns.
        let unreachable_count = self.0.unreachable_followers.lock().len();
        let broken_links = unreachable_count.min(DELAYING_LINKS_MAX) as u32;
        let link_delay = elections::campaign_spread(election_timeout) * broken_links;
        self.health()
            .campaign_delay(election_timeout)
            .max(link_delay)
    }

    /// Whether this node leads, and has just noticed a fault that may cause a transfer. Lease
    /// renewals may be stuck at a faulty voter.
    pub(crate) fn expects_transfer(&self) -> bool {
        self.0.expects_transfer.load(Ordering::Relaxed)
    }

    /// Transfers the leadership if this node leads, and does not take it back.
    pub(crate) async fn step_down(&self) {
        self.0.is_stopping.store(true, Ordering::Relaxed);
        self.0
            .health
            .send_modify(|health| health.declines_leadership = true);

        let priority_by_ready_voter = self.0.ready_voters.lock().clone();
        // Rank the voters by priority. One that could not take over at once gets the lowest rank.
        transfer::transfer_to_best_voter(&self.0.raft, |id| {
            priority_by_ready_voter.get(&id).copied().unwrap_or(0)
        })
        .await;
    }

    /// Runs the tasks of both roles, until the future is dropped.
    pub(crate) async fn run(self, leader_contact: LeaderContact, leadership: Leadership) {
        tokio::join!(
            Box::pin(self.monitor_leader(&leader_contact)),
            Box::pin(self.monitor_forwarding(&leadership)),
            self.supervise_terms(leadership.timer())
        );
    }

    /// Updates the health that this node reports. Must be called at each tick.
    pub(super) fn set_local_faults(&self, faults: LocalFaults) {
        *self.0.faults.lock() = faults;
        if faults.is_leader_call_overdue {
            self.0
                .history
                .lock()
                .record_overdue_leader_call(Instant::now());
        }

        let in_cooldown = self.0.history.lock().is_in_cooldown(Instant::now());
        self.0.health.send_if_modified(|current| {
            let health = VoterHealth {
                is_stalled: faults.is_stalled,
                misses_leader: faults.is_leader_call_overdue,
                in_cooldown,
                declines_leadership: faults.low_space_ticks > 0
                    || self.0.is_stopping.load(Ordering::Relaxed),
                ..*current
            };
            std::mem::replace(current, health) != health
        });
    }

    fn health(&self) -> VoterHealth {
        *self.0.health.borrow()
    }

    /// This node's health by the limits for a leader: a brief fault rules out a candidate, but does
    /// not depose a leader. Stopping does not count, because [`LeaderTransfer::step_down`] makes
    /// that transfer.
    fn health_as_leader(&self) -> VoterHealth {
        let faults = *self.0.faults.lock();
        VoterHealth {
            is_stalled: faults.is_too_stalled_to_lead,
            declines_leadership: faults.low_space_ticks >= limits::LEADER_LOW_SPACE_TICKS,
            ..self.health()
        }
    }

    fn local_id(&self) -> u64 {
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
        self.0.network.shared_transport(id, &self.member(id)?)
    }

    /// Registers a control call that rejects requests for other members.
    fn register_handler<Req, Resp, Fut>(
        &self,
        calls: CallRegistry,
        name: &'static str,
        handle: impl Fn(LeaderTransfer, Req) -> Fut + Send + Sync + 'static,
    ) -> CallRegistry
    where
        Req: DeserializeOwned,
        Resp: Serialize,
        Fut: Future<Output = Resp> + Send + 'static,
    {
        calls.with_handler(
            name,
            self,
            move |this: LeaderTransfer, call: AddressedRequest<Req>| {
                let is_recipient =
                    call.cluster_id == this.0.cluster_id && call.member_id == this.local_id();
                let response = is_recipient.then(|| handle(this, call.request));
                async move { Ok(response.ok_or_else(wrong_member_error)?.await) }
            },
        )
    }

    /// Sends a control call that only the member with this ID accepts.
    async fn call<Resp: DeserializeOwned>(
        &self,
        transport: Transport,
        member_id: u64,
        name: &str,
        request: impl Serialize,
    ) -> Result<Resp, Status> {
        let addressed = AddressedRequest {
            cluster_id: self.0.cluster_id,
            member_id,
            request,
        };
        let json = serde_json::to_vec(&addressed).expect("requests are valid JSON");
        let request = ControlRequest {
            name: name.to_owned(),
            json: json.into(),
        };

        // Boxed, because it is large and becomes part of the futures of all callers.
        let response = Box::pin(ControlClient::new(transport).call(request)).await?;
        serde_json::from_slice(&response.get_ref().json)
            .map_err(|error| Status::internal(error.to_string()))
    }
}
