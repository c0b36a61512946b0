//! Forwards proposals from a follower to the leader, many in one call.
//!
//! Once the leader has executed a write, it is acknowledged as soon as this node has applied it as
//! well, so that clients can read their own writes here.
//!
//! Each leader has its own task. While calls are in progress, new proposals queue up and are sent
//! together, so a busy follower needs few calls.
//!
//! An `Attempt` is the result of proposing once: applied, failed, or refused by a node that does
//! not lead.

use std::{cell::Cell, sync::Arc, time::Duration};

use bytes::Bytes;
use kv_proto::peer::{ProposeRequest, ProposeResponse};
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::Instant,
};
use tonic::Status;

use super::propose::PENDING_MAX;
use crate::{
    consensus::{
        peer::{
            log_headers::request_for_leader,
            network::{Client, Network, was_never_accepted},
        },
        raft::{
            leader::{Leader, Leadership},
            term_history::TermHistory,
        },
        read_index::{ReadBarrierError, ReadIndex},
    },
    format::{
        self,
        types::{Attempt, Member, ProposeError},
    },
    runtime::batch::OverlapDetector,
};

/// Maximum number of proposals in one call.
const BATCH_MAX: usize = 256;
/// Maximum size of the proposals in one call, in bytes. A larger proposal is sent alone.
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Maximum number of concurrent calls to one leader.
const CALLS_MAX: usize = 2;

tokio::task_local! {
    /// When this task's write was forwarded to the leader. Only set for traced writes.
    static FORWARDED_AT: Cell<Option<Instant>>;
}

/// Runs a write, and also returns when it was passed on to the leader; `None` if this node leads.
pub(crate) async fn track_forwarding<F: Future>(write: F) -> (F::Output, Option<Instant>) {
    let tracked = async { (write.await, FORWARDED_AT.with(Cell::get)) };
    FORWARDED_AT.scope(Cell::default(), tracked).await
}

/// One proposal waiting to be sent.
struct ForwardRequest {
    encoded: Bytes,
    responder: oneshot::Sender<Attempt>,
}

impl ForwardRequest {
    fn reply(self, attempt: Attempt) {
        // The caller may have timed out.
        let _ = self.responder.send(attempt);
    }
}

/// The leader that a task forwards to, and the queue of that task.
struct LeaderQueue {
    leader: u64,
    member: Arc<Member>,
    queue: mpsc::Sender<ForwardRequest>,
}

/// Keeps only the queue of the latest leader, so that former leaders hold no task or connection.
#[derive(Default)]
struct QueueCache(Option<LeaderQueue>);

impl QueueCache {
    /// The queue for this leader, unless its addresses have changed.
    fn get(&self, leader: u64, member: &Member) -> Option<mpsc::Sender<ForwardRequest>> {
        let cached = self.0.as_ref()?;
        let is_current = cached.leader == leader && cached.member.addresses() == member.addresses();
        is_current.then(|| cached.queue.clone())
    }

    /// Replaces the queue. The task of the previous one handles what is queued, and then ends.
    fn set(&mut self, leader: u64, member: Arc<Member>, queue: mpsc::Sender<ForwardRequest>) {
        self.0 = Some(LeaderQueue {
            leader,
            member,
            queue,
        });
    }
}

/// Forwards proposals. Clones share the tasks.
#[derive(Clone)]
pub(crate) struct Forwarder {
    network: Network,
    leadership: Leadership,
    read_index: ReadIndex,
    call_timeout: Duration,
    cache: Arc<Mutex<QueueCache>>,
}

impl Forwarder {
    /// Creates a forwarder. A call that takes longer than `call_timeout` has an unknown outcome.
    pub(crate) fn new(
        network: Network,
        leadership: Leadership,
        read_index: ReadIndex,
        call_timeout: Duration,
    ) -> Forwarder {
        Forwarder {
            network,
            leadership,
            read_index,
            call_timeout,
            cache: Arc::default(),
        }
    }

    /// Sends one proposal to `leader` and waits for the result.
    pub(crate) async fn forward(
        &self,
        leader: u64,
        member: &Arc<Member>,
        encoded: Bytes,
        deadline: Instant,
    ) -> Attempt {
        let queue = match self.queue_for(leader, member) {
            Ok(queue) => queue,
            Err(status) => {
                tracing::debug!(%status, "cannot reach the leader");
                return Attempt::NotLeader;
            }
        };

        // Note that a request on this node now depends on learning of commits promptly.
        self.read_index.commit_interest().record_request();
        // `FORWARDED_AT` exists only for traced writes, so an error is expected.
        let _ = FORWARDED_AT.try_with(|at| at.set(Some(Instant::now())));

        let (responder, receiver) = oneshot::channel();
        if queue
            .try_send(ForwardRequest { encoded, responder })
            .is_err()
        {
            return Attempt::Failed(ProposeError::TooManyRequests);
        }
        match tokio::time::timeout_at(deadline, receiver).await {
            Ok(Ok(attempt)) => attempt,
            Ok(Err(_)) => Attempt::Failed(ProposeError::ConnectionLost),
            Err(_) => Attempt::Failed(ProposeError::TimedOut),
        }
    }

    fn queue_for(
        &self,
        leader: u64,
        member: &Arc<Member>,
    ) -> Result<mpsc::Sender<ForwardRequest>, Status> {
        let mut cache = self.cache.lock();
        if let Some(sender) = cache.get(leader, member) {
            return Ok(sender);
        }

        let client = self.network.forwarding_client(leader, member)?;
        // Each proposal holds one of `PENDING_MAX` permits, so the queue has room for all of them.
        let (sender, queue) = mpsc::channel(PENDING_MAX);
        let caller = LeaderCaller {
            client,
            leader,
            term_history: self.network.history().clone(),
            leadership: self.leadership.clone(),
            read_index: self.read_index.clone(),
            timeout: self.call_timeout,
            former_leader_grace: self.network.timeouts().former_leader_grace(),
        };

        kv_process::spawn(forward_batches(caller, queue));
        cache.set(leader, member.clone(), sender.clone());
        Ok(sender)
    }
}

/// What is needed for calls to one leader.
#[derive(Clone)]
struct LeaderCaller {
    client: Client,
    leader: u64,
    /// Supplies the ID of the term that this node follows. Each call carries it, so that a leader
    /// of another history refuses the call.
    term_history: TermHistory,
    leadership: Leadership,
    read_index: ReadIndex,
    timeout: Duration,
    /// How long a call still waits for its response after another leader has been elected.
    former_leader_grace: Duration,
}

async fn forward_batches(caller: LeaderCaller, mut queue: mpsc::Receiver<ForwardRequest>) {
    let permits = Arc::new(Semaphore::new(CALLS_MAX));
    let mut overflow = None;
    let mut overlap = OverlapDetector::default();

    while let Some(first) = next_request(&mut overflow, &mut queue).await {
        let Ok(permit) = permits.clone().acquire_owned().await else {
            return;
        };

        // This batch holds one permit, so any other that is taken belongs to a call in progress.
        let is_busy = permits.available_permits() < CALLS_MAX - 1;
        // If requests have been concurrent lately, let other tasks add theirs to this batch.
        overlap.yield_if_overlapping(is_busy).await;
        let batch = take_batch(first, &mut overflow, &mut queue);
        overlap.record_batch(batch.len());
        tokio::spawn(caller.clone().send(batch, permit));
    }
}

/// The proposal that did not fit into the previous batch, or else the next one in the queue.
async fn next_request(
    overflow: &mut Option<ForwardRequest>,
    queue: &mut mpsc::Receiver<ForwardRequest>,
) -> Option<ForwardRequest> {
    match overflow.take() {
        Some(request) => Some(request),
        None => queue.recv().await,
    }
}

/// Takes the proposals that are already queued, up to the limits of a call. One that no longer fits
/// is left in `overflow` for the next call.
fn take_batch(
    first: ForwardRequest,
    overflow: &mut Option<ForwardRequest>,
    queue: &mut mpsc::Receiver<ForwardRequest>,
) -> Vec<ForwardRequest> {
    let mut bytes = first.encoded.len();
    let mut batch = vec![first];
    while batch.len() < BATCH_MAX {
        let Ok(request) = queue.try_recv() else { break };
        bytes += request.encoded.len();
        if bytes > BATCH_BYTES_MAX {
            *overflow = Some(request);
            break;
        }
        batch.push(request);
    }
    batch
}

impl LeaderCaller {
    /// Sends a batch. `permit` is released for the next call as soon as the leader has responded.
    async fn send(mut self, batch: Vec<ForwardRequest>, permit: OwnedSemaphorePermit) {
        let deadline = Instant::now() + self.timeout;
        // Proposals whose callers have stopped waiting are not sent.
        let batch: Vec<ForwardRequest> = batch
            .into_iter()
            .filter(|request| !request.responder.is_closed())
            .collect();
        if batch.is_empty() {
            return;
        }

        // Another node may have taken over while the proposals were queued. The old leader may be
        // about to stop, and would have little time to answer.
        if !matches!(self.leadership.current(), Leader::Remote(id, _) if id == self.leader) {
            reply_to_all(batch, || Attempt::NotLeader);
            return;
        }

        let commands = batch
            .iter()
            .map(|request| request.encoded.clone())
            .collect();
        // Unanswered calls tell this node that it is cut off from the leader.
        let tracked_call = self.leadership.serving().start_call();
        let call = self.client.propose(request_for_leader(
            ProposeRequest { commands },
            &self.term_history,
        ));
        let call_result = tokio::select! {
            response = tokio::time::timeout_at(deadline, call) => response.map_err(|_| ProposeError::TimedOut),
            () = self.leadership.wait_until_replaced(self.leader, self.former_leader_grace) => Err(ProposeError::LeaderLost),
        };
        drop(permit);

        // The outer error means that this node has stopped waiting, the inner one that the call has
        // failed.
        let call_result = call_result.map(|result| {
            result.map(|response| {
                let response = response.get_ref();
                (
                    decode_attempts(response, batch.len()),
                    response.applied_index,
                )
            })
        });
        match &call_result {
            Ok(Ok((attempts, _))) if attempts.iter().any(is_from_working_leader) => {
                tracked_call.record_response()
            }
            _ => drop(tracked_call),
        }

        let error = match call_result {
            Ok(Ok((attempts, applied_index))) => {
                return self
                    .reply_when_applied(batch, attempts, applied_index, deadline)
                    .await;
            }
            Ok(Err(status)) if was_not_executed(&status) => {
                return reply_to_all(batch, || Attempt::NotLeader);
            }
            Ok(Err(status)) => {
                tracing::debug!(%status, "a forwarded call failed");
                ProposeError::ConnectionLost
            }
            Err(error) => error,
        };

        let leader = format!("{:x}", self.leader);
        let proposals = batch.len();
        tracing::warn!(leader, proposals, why = %error, "the outcome of forwarded proposals is unknown");
        test_only_bug!("unknown-reported-as-failed" => return reply_to_all(batch, || Attempt::Failed(ProposeError::NoLeader)));
        reply_to_all(batch, || Attempt::Failed(error));
    }

    /// Returns the results to the callers: failures immediately, successful writes once they can be
    /// read on this node.
    async fn reply_when_applied(
        self,
        batch: Vec<ForwardRequest>,
        attempts: Vec<Attempt>,
        applied_index: Option<u64>,
        deadline: Instant,
    ) {
        let mut succeeded = Vec::new();
        for (request, attempt) in batch.into_iter().zip(attempts) {
            match attempt {
                Attempt::Done(ref outcome) if outcome.result.is_ok() => {
                    succeeded.push((request, attempt))
                }
                failure => request.reply(failure),
            }
        }
        test_only_bug!("write-not-applied-here" => succeeded.drain(..).for_each(|(request, attempt)| request.reply(attempt)));
        if succeeded.is_empty() {
            return;
        }

        let applied = match applied_index {
            Some(index) => self.read_index.wait_until_applied(index, deadline).await,
            // A leader of an older release does not report its applied index.
            None => self.read_index.barrier(deadline).await,
        };
        for (request, attempt) in succeeded {
            request.reply(match applied {
                Ok(()) => attempt,
                Err(ReadBarrierError::Stopped) => Attempt::Failed(ProposeError::ConnectionLost),
                Err(_) => Attempt::Failed(ProposeError::TimedOut),
            });
        }
    }
}

/// Whether a failed call was certainly not executed: it was never sent, or the peer rejected it
/// before reading its body.
fn was_not_executed(status: &Status) -> bool {
    test_only_bug!("retry-of-unknown" => return true);
    was_never_accepted(status) || status.code() == tonic::Code::FailedPrecondition
}

/// Whether the other node has acted as a leader. One that has lost its quorum still responds, but
/// cannot commit.
fn is_from_working_leader(attempt: &Attempt) -> bool {
    !matches!(
        attempt,
        Attempt::NotLeader | Attempt::Failed(ProposeError::NoLeader)
    )
}

/// The result of each of `count` proposals in the leader's response. A proposal whose result is
/// missing or cannot be decoded has an unknown outcome.
fn decode_attempts(response: &ProposeResponse, count: usize) -> Vec<Attempt> {
    let mut outcomes = response.outcomes.iter();
    (0..count)
        .map(
            |_| match outcomes.next().map(|frame| format::decode(frame)) {
                Some(Ok(attempt)) => attempt,
                Some(Err(error)) => {
                    tracing::error!(%error, "cannot decode the leader's response");
                    Attempt::Failed(ProposeError::WrongAnswer)
                }
                None => Attempt::Failed(ProposeError::ConnectionLost),
            },
        )
        .collect()
}

fn reply_to_all(batch: Vec<ForwardRequest>, attempt: impl Fn() -> Attempt) {
    for request in batch {
        request.reply(attempt());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_closes_the_queue_of_the_former_leader() {
        let member = Arc::new(Member::default());
        let mut cache = QueueCache::default();
        let (sender, former_queue) = mpsc::channel(1);
        cache.set(1, member.clone(), sender);
        assert!(!former_queue.is_closed());

        let (sender, _queue) = mpsc::channel(1);
        cache.set(2, member.clone(), sender);
        assert!(former_queue.is_closed());
        assert!(cache.get(1, &member).is_none());
        assert!(cache.get(2, &member).is_some());
    }
}
