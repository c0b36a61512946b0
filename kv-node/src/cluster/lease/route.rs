//! Routes lease renewals and TTL queries to the leader's [`Keeper`], on this node or on another.
//!
//! Between nodes, these requests are control calls on a persistent connection. Unlike writes, they
//! are safe to repeat, so a call that fails is sent again to the current leader.

use std::{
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

use super::keeper::{Answer, Keeper, Question};
use crate::{
    cluster::control::Calls,
    consensus::{
        peer::{
            deadlines::MessageSize,
            network::{Network, Transport, was_never_accepted},
        },
        raft::{leader::Leader, term_ack::TermAck},
        read_index::ReadBarrierError,
    },
    format::types::Member,
};

/// The name of the call.
const CALL: &str = "leases";
/// Maximum number of leases in one question.
pub(super) const IDS_MAX: usize = 4096;
/// Pause before looking for the leader again, unless it changes earlier.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The request of the call. The response is an [`Answer`], or `null` from a node that has done
/// nothing, such as one that does not lead.
#[derive(Serialize, Deserialize)]
struct Request {
    cluster_id: u64,
    question: Question,
    ids: Vec<i64>,
    /// Saves the leader a round of heartbeats. Releases before 0.1.3 neither send nor read this
    /// field.
    #[serde(rename = "witness", default, skip_serializing_if = "Option::is_none")]
    term_ack: Option<TermAck>,
    /// See [`crate::consensus::peer::log_headers::check_follower`]. Releases before 0.1.4 neither
    /// send nor read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    term_id: Option<u64>,
}

/// Asks the leader about leases. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Route {
    cluster_id: u64,
    keeper: Keeper,
    network: Network,
    timeout: Duration,
    /// The leader that answered last, and the connection to it.
    connected: Arc<Mutex<Option<(u64, Transport)>>>,
}

impl Route {
    /// Creates the route of a running node. A question takes at most `timeout`.
    pub(crate) fn new(
        cluster_id: u64,
        keeper: Keeper,
        network: Network,
        timeout: Duration,
    ) -> Route {
        Route {
            cluster_id,
            keeper,
            network,
            timeout,
            connected: Arc::default(),
        }
    }

    /// This node's own keeper.
    pub(crate) fn keeper(&self) -> &Keeper {
        &self.keeper
    }

    /// Registers the control call for leases.
    pub(crate) fn add_to(&self, calls: Calls) -> Calls {
        calls.with(CALL, self, answer_peer)
    }

    /// The deadline for a question that is asked now.
    pub(super) fn deadline(&self) -> Instant {
        Instant::now() + self.timeout
    }

    /// The milliseconds that each lease has left; `None` for those that do not exist. Is also a
    /// read barrier, unless there are no IDs.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub(crate) async fn time_left_ms(
        &self,
        ids: &[i64],
    ) -> Result<Vec<Option<u64>>, ReadBarrierError> {
        let mut all = Vec::with_capacity(ids.len());
        let deadline = self.deadline();
        for ids in ids.chunks(IDS_MAX) {
            let told = self.ask(Question::TimeLeft, ids, deadline).await?;
            let now_ms = self.keeper.clock.now_ms();
            self.keeper.store.with_state(|state| {
                let replicated = |id| Some(state.lease(id)?.expires_at_ms.saturating_sub(now_ms));
                all.extend(
                    ids.iter()
                        .zip(told)
                        .map(|(&id, told)| told.or_else(|| replicated(id))),
                );
            });
        }
        Ok(all)
    }

    /// Returns the values of the leader's [`Answer`], once this node has applied as much as the
    /// leader had: a client that learns here that its lease is gone must not find its keys here. A
    /// final answer does not wait.
    ///
    /// Only after [`ReadBarrierError::TimedOut`] may leases have been renewed, unless the leader
    /// has no quorum. Then all are restarted anyway.
    pub(super) async fn ask(
        &self,
        question: Question,
        ids: &[i64],
        deadline: Instant,
    ) -> Result<Vec<Option<u64>>, ReadBarrierError> {
        let is_unknown = &AtomicBool::new(false);
        let attempt = |leader| async move {
            let answer = match leader {
                Leader::Local => self.keeper.answer(question, ids, None, deadline).await,
                Leader::Remote(id, member) => {
                    self.ask_peer(id, &member, question, ids, deadline).await
                }
                Leader::Unknown => return None,
            };
            match answer {
                Err(ReadBarrierError::NoLeader) => None,
                Err(ReadBarrierError::TimedOut) => {
                    is_unknown.store(true, Ordering::Relaxed);
                    None
                }
                answer => Some(answer),
            }
        };
        let mut leadership = self.keeper.leadership.clone();
        let give_up = leadership.give_up().min(deadline);
        let answer = leadership.ask(give_up, RETRY_PAUSE, attempt).await;
        let answer = answer.unwrap_or(Err(ReadBarrierError::NoLeader));
        let is_unknown = question == Question::Renew && is_unknown.load(Ordering::Relaxed);
        let answer = answer.map_err(|error| {
            if is_unknown {
                ReadBarrierError::TimedOut
            } else {
                error
            }
        })?;
        assert_eq!(answer.values.len(), ids.len(), "each lease has one value");
        if answer.is_final {
            return Ok(answer.values);
        }
        let applied = self
            .keeper
            .read_index
            .wait_until_applied(answer.applied_index, deadline)
            .await;
        applied.map_err(|_| ReadBarrierError::TimedOut)?;
        Ok(answer.values)
    }

    /// Fails with [`ReadBarrierError::TimedOut`] if the leader may have received the question, but
    /// has not answered.
    async fn ask_peer(
        &self,
        leader: u64,
        member: &Member,
        question: Question,
        ids: &[i64],
        deadline: Instant,
    ) -> Result<Answer, ReadBarrierError> {
        let request = Request {
            cluster_id: self.cluster_id,
            question,
            ids: ids.to_vec(),
            term_ack: self.keeper.read_index.term_ack(),
            term_id: Some(self.network.history().followed_term_id()),
        };
        // Boxed, because it is large and becomes part of the futures of all callers.
        let call = Box::pin(self.call(leader, member, &request));
        let answer = tokio::select! {
            biased;
            answer = call => answer,
            () = self.keeper.leadership.wait_until_replaced(leader, Duration::ZERO) => Err(Status::aborted("the leader was replaced")),
            () = tokio::time::sleep_until(deadline) => Err(Status::deadline_exceeded("no answer")),
        };
        match answer {
            Ok(answer) => answer.ok_or(ReadBarrierError::NoLeader),
            // A leader before release 0.1.2, which has all renewals in the log.
            Err(status) if status.code() == Code::Unimplemented => {
                if question == Question::TimeLeft {
                    self.keeper.read_index.barrier(deadline).await?;
                }
                Ok(Answer::left_to_log(ids))
            }
            Err(status) => {
                tracing::debug!(%status, "cannot ask the leader about leases");
                // Reconnect next time, because the leader's address may have changed.
                *self.connected.lock() = None;
                Err(if was_never_accepted(&status) {
                    ReadBarrierError::NoLeader
                } else {
                    ReadBarrierError::TimedOut
                })
            }
        }
    }

    async fn call(
        &self,
        leader: u64,
        member: &Member,
        request: &Request,
    ) -> Result<Option<Answer>, Status> {
        let call = ControlRequest {
            name: CALL.to_owned(),
            json: serde_json::to_vec(request)
                .expect("requests are valid JSON")
                .into(),
        };
        let pending = self.keeper.leadership.serving().start_call();
        let response = ControlClient::new(self.connection(leader, member)?)
            .call(call)
            .await?;
        match serde_json::from_slice::<Option<Answer>>(&response.get_ref().json) {
            Ok(Some(answer)) if answer.values.len() != request.ids.len() => {
                Err(Status::internal("the answer is about other leases"))
            }
            Ok(Some(answer)) => {
                pending.record_response();
                Ok(Some(answer))
            }
            answer => answer.map_err(|error| Status::internal(error.to_string())),
        }
    }

    fn connection(&self, leader: u64, member: &Member) -> Result<Transport, Status> {
        let mut connected = self.connected.lock();
        if let Some((_, transport)) = connected.as_ref().filter(|(id, _)| *id == leader) {
            return Ok(transport.clone());
        }
        let transport = self.network.transport(leader, member, MessageSize::Small)?;
        *connected = Some((leader, transport.clone()));
        Ok(transport)
    }
}

async fn answer_peer(route: Route, request: Request) -> Result<Option<Answer>, Status> {
    let follows_another = request
        .term_id
        .is_some_and(|id| id != route.network.history().followed_term_id());
    if request.cluster_id != route.cluster_id || follows_another {
        return Ok(None);
    }
    let answer = route.keeper.answer(
        request.question,
        &request.ids,
        request.term_ack,
        route.deadline(),
    );
    Ok(answer.await.ok())
}
