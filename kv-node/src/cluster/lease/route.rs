//! Routes lease renewals and TTL queries to the leader's [`LeaseKeeper`], on this node or on
//! another.
//!
//! Between nodes, these requests are control calls on a persistent connection. Unlike writes, they
//! are safe to repeat, so a call that fails is sent again to the current leader.
//!
//! The keeper holds the leases' deadlines in the leader's memory. A *control call* is a named JSON
//! request on the peer port. A `TermAck` states that its sender has voted in no later term, which
//! helps the leader to confirm its quorum.

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use kv_proto::peer::{ControlRequest, control_client::ControlClient};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::keeper::{LeaseKeeper, LeaseOperation, LeaseResponse};
use crate::{
    cluster::control::CallRegistry,
    consensus::{
        peer::{
            deadlines::MessageSize,
            network::{Network, Transport, was_never_accepted},
        },
        raft::{
            leader::{Leader, Leadership},
            term_ack::TermAck,
        },
        read_index::ReadBarrierError,
    },
    format::types::Member,
};

/// The name of the control call that forwards a request to the leader.
const LEASES_CALL: &str = "leases";
/// The call for [`LeaseOperation::RenewInLog`]. It has its own name, so that a leader of an earlier
/// release answers that it does not support it.
const RENEW_IN_LOG_CALL: &str = "renew-in-log";
/// Maximum number of leases in one request.
pub(super) const REQUEST_IDS_MAX: usize = 4096;
/// Pause before looking for the leader again, unless it changes earlier.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The request of the call. The response is a [`LeaseResponse`], or `null` from a node that has
/// done nothing, such as one that does not lead.
#[derive(Serialize, Deserialize)]
struct LeaseRequest {
    cluster_id: u64,
    #[serde(rename = "question")]
    operation: LeaseOperation,
    ids: Vec<i64>,
    /// Saves the leader a round of heartbeats. Releases before 0.1.3 neither send nor read this
    /// field.
    #[serde(rename = "witness", default, skip_serializing_if = "Option::is_none")]
    term_ack: Option<TermAck>,
    /// The random ID of the term that the sender follows. It tells apart leaders with the same term
    /// number, as after disks were rolled back. Releases before 0.1.4 neither send nor read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    term_id: Option<u64>,
}

/// Asks the leader about leases. Clones share the connection.
#[derive(Clone)]
pub(crate) struct LeaseRouter {
    cluster_id: u64,
    keeper: LeaseKeeper,
    /// Finds a new leader even if this node's disk is stalled.
    leadership: Leadership,
    network: Network,
    timeout: Duration,
    /// The leader that answered last, and the connection to it.
    leader_connection: Arc<Mutex<Option<(u64, Transport)>>>,
}

impl LeaseRouter {
    /// Creates the router of a running node. A request takes at most `timeout`.
    pub(crate) fn new(
        cluster_id: u64,
        keeper: LeaseKeeper,
        network: Network,
        timeout: Duration,
    ) -> LeaseRouter {
        LeaseRouter {
            cluster_id,
            leadership: keeper.leadership.ahead_of_disk(),
            keeper,
            network,
            timeout,
            leader_connection: Arc::default(),
        }
    }

    /// This node's own keeper.
    pub(crate) fn keeper(&self) -> &LeaseKeeper {
        &self.keeper
    }

    /// Registers the control calls for leases.
    pub(crate) fn register_calls(&self, calls: CallRegistry) -> CallRegistry {
        calls
            .with_handler(LEASES_CALL, self, handle_forwarded)
            .with_handler(RENEW_IN_LOG_CALL, self, handle_forwarded)
    }

    /// The deadline for a request that is sent now.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// The milliseconds that each lease has left; `None` for those that do not exist. The call also
    /// acts as a read barrier, unless there are no IDs.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub(crate) async fn time_left_ms(
        &self,
        ids: &[i64],
    ) -> Result<Vec<Option<u64>>, ReadBarrierError> {
        let mut remaining_ms = Vec::with_capacity(ids.len());
        let deadline = self.deadline();
        for ids in ids.chunks(REQUEST_IDS_MAX) {
            let response = self
                .send_to_leader(LeaseOperation::TimeLeft, ids, deadline)
                .await?;
            self.wait_until_applied(response.applied_index, deadline)
                .await?;

            let now_ms = self.keeper.clock.now_ms();
            self.keeper.store.with_state(|state| {
                for (&id, leader_value) in ids.iter().zip(response.values) {
                    // Without a value from the leader, the replicated deadline counts.
                    remaining_ms.push(
                        leader_value.or_else(|| {
                            Some(state.lease(id)?.expires_at_ms.saturating_sub(now_ms))
                        }),
                    );
                }
            });
        }
        Ok(remaining_ms)
    }

    /// Waits until this node has applied as much as the leader had when it responded.
    pub(super) async fn wait_until_applied(
        &self,
        index: u64,
        deadline: Instant,
    ) -> Result<(), ReadBarrierError> {
        let applied = self.keeper.read_index.wait_until_applied(index, deadline);
        applied.await.map_err(|_| ReadBarrierError::TimedOut)
    }

    /// Returns the leader's response, which has a value for each lease.
    ///
    /// After any error but `TimedOut`, no lease has been renewed. The exception is a leader that
    /// has lost its quorum, which is harmless: all leases then get their full TTL again.
    pub(super) async fn send_to_leader(
        &self,
        operation: LeaseOperation,
        ids: &[i64],
        deadline: Instant,
    ) -> Result<LeaseResponse, ReadBarrierError> {
        let has_attempt_timed_out = &AtomicBool::new(false);
        // An attempt returns `None` to be repeated.
        let attempt = |leader| async move {
            let response = match leader {
                Leader::Local => self.ask_own_keeper(operation, ids, deadline).await,
                Leader::Remote(id, member) => {
                    self.forward(id, &member, operation, ids, deadline).await
                }
                Leader::Unknown => return None,
            };
            match response {
                Err(ReadBarrierError::NoLeader) => None,
                Err(ReadBarrierError::TimedOut) => {
                    has_attempt_timed_out.store(true, Ordering::Relaxed);
                    None
                }
                response => Some(response),
            }
        };

        let mut leadership = self.leadership.clone();
        let retry_deadline = leadership.retry_deadline().min(deadline);
        let response = leadership
            .retry_on_leader(retry_deadline, RETRY_INTERVAL, attempt)
            .await;
        let response = response.unwrap_or(Err(ReadBarrierError::NoLeader));

        // An attempt that timed out may have renewed the leases, however the later ones failed.
        let is_outcome_unknown =
            operation != LeaseOperation::TimeLeft && has_attempt_timed_out.load(Ordering::Relaxed);
        let response = response.map_err(|error| {
            if is_outcome_unknown {
                ReadBarrierError::TimedOut
            } else {
                error
            }
        })?;

        assert_eq!(response.values.len(), ids.len(), "each lease has one value");
        Ok(response)
    }

    /// Gives up once another node leads, because Raft answers nothing while it waits for a stalled
    /// disk to store the vote for that node.
    async fn ask_own_keeper(
        &self,
        operation: LeaseOperation,
        ids: &[i64],
        deadline: Instant,
    ) -> Result<LeaseResponse, ReadBarrierError> {
        let replaced = async {
            let mut leadership = self.leadership.clone();
            while !matches!(leadership.current(), Leader::Remote(..)) {
                let next_tick = Instant::now() + leadership.tick_interval();
                leadership.wait_for_change(next_tick).await;
            }
        };

        let term_ack = None;
        tokio::select! {
            biased;
            response = self.keeper.handle_request(operation, ids, term_ack, deadline) => response,
            () = replaced => Err(match operation {
                LeaseOperation::RenewInLog => ReadBarrierError::TimedOut,
                LeaseOperation::Renew | LeaseOperation::TimeLeft => ReadBarrierError::NoLeader,
            }),
        }
    }

    /// Fails with [`ReadBarrierError::TimedOut`] if the leader may have received the request, but
    /// has not answered.
    async fn forward(
        &self,
        leader: u64,
        member: &Member,
        operation: LeaseOperation,
        ids: &[i64],
        deadline: Instant,
    ) -> Result<LeaseResponse, ReadBarrierError> {
        let request = LeaseRequest {
            cluster_id: self.cluster_id,
            operation,
            ids: ids.to_vec(),
            term_ack: self.keeper.read_index.term_ack(),
            term_id: Some(self.network.history().followed_term_id()),
        };

        // Boxed, because it is large and becomes part of the futures of all callers.
        let call = Box::pin(self.call(leader, member, &request));
        let grace_period = Duration::ZERO;
        let response = tokio::select! {
            biased;
            response = call => response,
            () = self.leadership.wait_until_replaced(leader, grace_period) => Err(Status::aborted("the leader was replaced")),
            () = tokio::time::sleep_until(deadline) => Err(Status::deadline_exceeded("no answer")),
        };

        match response {
            Ok(response) => response.ok_or(ReadBarrierError::NoLeader),
            Err(status) if status.code() == Code::Unimplemented => {
                self.answer_for_earlier_release(operation, ids, deadline)
                    .await
            }
            Err(status)
                if status.code() == Code::ResourceExhausted && status.source().is_none() =>
            {
                Err(ReadBarrierError::TooManyRequests)
            }
            Err(status) => {
                tracing::debug!(%status, "cannot ask the leader about leases");
                // Reconnect next time, because the leader's address may have changed.
                *self.leader_connection.lock() = None;
                Err(if was_never_accepted(&status) {
                    ReadBarrierError::NoLeader
                } else {
                    ReadBarrierError::TimedOut
                })
            }
        }
    }

    /// Answers in place of a leader that does not support the operation.
    async fn answer_for_earlier_release(
        &self,
        operation: LeaseOperation,
        ids: &[i64],
        deadline: Instant,
    ) -> Result<LeaseResponse, ReadBarrierError> {
        match operation {
            // A leader before release 0.1.2 has all renewals in the log.
            LeaseOperation::Renew => Ok(LeaseResponse::deferred_to_log(ids)),
            // The renewal is forwarded like any other write.
            LeaseOperation::RenewInLog => self.keeper.renew_in_log(ids, deadline).await,
            // The caller will read the deadlines from this node's state, which must be current.
            LeaseOperation::TimeLeft => {
                self.keeper.read_index.barrier(deadline).await?;
                Ok(LeaseResponse::deferred_to_log(ids))
            }
        }
    }

    /// Sends the request. Returns `None` if the node has done nothing, for example because it does
    /// not lead.
    async fn call(
        &self,
        leader: u64,
        member: &Member,
        request: &LeaseRequest,
    ) -> Result<Option<LeaseResponse>, Status> {
        let name = match request.operation {
            LeaseOperation::Renew | LeaseOperation::TimeLeft => LEASES_CALL,
            LeaseOperation::RenewInLog => RENEW_IN_LOG_CALL,
        };
        let call = ControlRequest {
            name: name.to_owned(),
            json: serde_json::to_vec(request)
                .expect("requests are valid JSON")
                .into(),
        };

        // Track the call, so that this node notices if the leader stops responding.
        let tracked_call = self.leadership.serving().start_call();
        let response = ControlClient::new(self.connection(leader, member)?)
            .call(call)
            .await?;

        match serde_json::from_slice::<Option<LeaseResponse>>(&response.get_ref().json) {
            Ok(Some(response)) if response.values.len() != request.ids.len() => {
                Err(Status::internal("the answer is about other leases"))
            }
            Ok(Some(response)) => {
                tracked_call.record_response();
                Ok(Some(response))
            }
            response => response.map_err(|error| Status::internal(error.to_string())),
        }
    }

    fn connection(&self, leader: u64, member: &Member) -> Result<Transport, Status> {
        let mut cached = self.leader_connection.lock();
        if let Some((_, transport)) = cached.as_ref().filter(|(id, _)| *id == leader) {
            return Ok(transport.clone());
        }

        let transport = self.network.transport(leader, member, MessageSize::Small)?;
        *cached = Some((leader, transport.clone()));
        Ok(transport)
    }
}

async fn handle_forwarded(
    router: LeaseRouter,
    request: LeaseRequest,
) -> Result<Option<LeaseResponse>, Status> {
    let follows_other_leader = request
        .term_id
        .is_some_and(|id| id != router.network.history().followed_term_id());
    if request.cluster_id != router.cluster_id || follows_other_leader {
        return Ok(None);
    }

    let response = router.keeper.handle_request(
        request.operation,
        &request.ids,
        request.term_ack,
        router.deadline(),
    );
    let writes_log = request.operation == LeaseOperation::RenewInLog;
    match response.await {
        // The renewal may be in the log, so the answer must not be that nothing was done.
        Err(ReadBarrierError::TimedOut) if writes_log => {
            Err(Status::deadline_exceeded("the outcome is unknown"))
        }
        // After "no leader", clients that require one would give up their other leases too.
        Err(ReadBarrierError::TooManyRequests) if writes_log => {
            Err(Status::resource_exhausted("too many requests"))
        }
        response => Ok(response.ok()),
    }
}
