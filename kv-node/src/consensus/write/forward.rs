//! Forwards proposals from a follower to the leader, many in one call.
//!
//! Once the leader has executed a write, it is acknowledged as soon as this node has applied it as
//! well, so that clients can read their own writes here.
//!
//! Each leader has its own task. While calls are in progress, new proposals queue up and are sent
//! together, so a busy follower needs few calls.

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
            log_headers::for_leader,
            network::{Client, Network, never_taken},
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
pub(crate) async fn followed<F: Future>(write: F) -> (F::Output, Option<Instant>) {
    let following = async { (write.await, FORWARDED_AT.with(Cell::get)) };
    FORWARDED_AT.scope(Cell::default(), following).await
}

/// One proposal waiting to be sent.
struct ForwardRequest {
    encoded: Bytes,
    answer: oneshot::Sender<Attempt>,
}

impl ForwardRequest {
    fn reply(self, attempt: Attempt) {
        // The caller may have timed out.
        let _ = self.answer.send(attempt);
    }
}

/// The leader that a task forwards to, and the queue of that task.
struct Lane {
    leader: u64,
    member: Arc<Member>,
    queue: mpsc::Sender<ForwardRequest>,
}

/// Keeps only the queue of the latest leader, so that former leaders hold no task or connection.
#[derive(Default)]
struct LaneCache(Option<Lane>);

impl LaneCache {
    /// The queue for this leader, unless its addresses have changed.
    fn get(&self, leader: u64, member: &Member) -> Option<mpsc::Sender<ForwardRequest>> {
        let lane = self.0.as_ref()?;
        let is_current = lane.leader == leader && lane.member.addresses() == member.addresses();
        is_current.then(|| lane.queue.clone())
    }

    /// Replaces the queue. The task of the previous one handles what is queued, and then ends.
    fn set(&mut self, leader: u64, member: Arc<Member>, queue: mpsc::Sender<ForwardRequest>) {
        self.0 = Some(Lane {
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
    cache: Arc<Mutex<LaneCache>>,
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
        let lane = match self.lane(leader, member) {
            Ok(lane) => lane,
            Err(status) => {
                tracing::debug!(%status, "cannot reach the leader");
                return Attempt::NotLeader;
            }
        };
        self.read_index.commit_interest().note();
        // Fails unless this write is being traced, which is rare.
        let _ = FORWARDED_AT.try_with(|at| at.set(Some(Instant::now())));
        let (answer, waiting) = oneshot::channel();
        if lane.try_send(ForwardRequest { encoded, answer }).is_err() {
            return Attempt::Failed(ProposeError::TooManyRequests);
        }
        match tokio::time::timeout_at(deadline, waiting).await {
            Ok(Ok(attempt)) => attempt,
            Ok(Err(_)) => Attempt::Failed(ProposeError::ConnectionLost),
            Err(_) => Attempt::Failed(ProposeError::TimedOut),
        }
    }

    fn lane(
        &self,
        leader: u64,
        member: &Arc<Member>,
    ) -> Result<mpsc::Sender<ForwardRequest>, Status> {
        let mut cache = self.cache.lock();
        if let Some(lane) = cache.get(leader, member) {
            return Ok(lane);
        }

        let client = self.network.forwarding(leader, member)?;
        // Each proposal holds one of `PENDING_MAX` permits, so the queue has room for all of them.
        let (lane, queue) = mpsc::channel(PENDING_MAX);
        let calls = LeaderCaller {
            client,
            leader,
            history: self.network.history().clone(),
            leadership: self.leadership.clone(),
            read_index: self.read_index.clone(),
            timeout: self.call_timeout,
            last_answers: self.network.deadlines().last_answers(),
        };
        kv_process::spawn(run_lane(calls, queue));
        cache.set(leader, member.clone(), lane.clone());
        Ok(lane)
    }
}

/// What is needed for calls to one leader.
#[derive(Clone)]
struct LeaderCaller {
    client: Client,
    leader: u64,
    history: TermHistory,
    leadership: Leadership,
    read_index: ReadIndex,
    timeout: Duration,
    last_answers: Duration,
}

async fn run_lane(calls: LeaderCaller, mut queue: mpsc::Receiver<ForwardRequest>) {
    let places = Arc::new(Semaphore::new(CALLS_MAX));
    let mut held = None;
    let mut overlap = OverlapDetector::default();
    while let Some(first) = next(&mut held, &mut queue).await {
        let Ok(place) = places.clone().acquire_owned().await else {
            return;
        };
        overlap
            .let_senders_run(places.available_permits() < CALLS_MAX - 1)
            .await;
        let batch = take_batch(first, &mut held, &mut queue);
        overlap.note(batch.len());
        tokio::spawn(calls.clone().send(batch, place));
    }
}

async fn next(
    held: &mut Option<ForwardRequest>,
    queue: &mut mpsc::Receiver<ForwardRequest>,
) -> Option<ForwardRequest> {
    match held.take() {
        Some(waiting) => Some(waiting),
        None => queue.recv().await,
    }
}

/// Takes the proposals that are already queued, up to the limits of a call. One that no longer fits
/// is `held` for the next call.
fn take_batch(
    first: ForwardRequest,
    held: &mut Option<ForwardRequest>,
    queue: &mut mpsc::Receiver<ForwardRequest>,
) -> Vec<ForwardRequest> {
    let mut bytes = first.encoded.len();
    let mut batch = vec![first];
    while batch.len() < BATCH_MAX {
        let Ok(waiting) = queue.try_recv() else { break };
        bytes += waiting.encoded.len();
        if bytes > BATCH_BYTES_MAX {
            *held = Some(waiting);
            break;
        }
        batch.push(waiting);
    }
    batch
}

impl LeaderCaller {
    /// Sends a batch. `place` is released for the next call as soon as the leader has responded.
    async fn send(mut self, batch: Vec<ForwardRequest>, place: OwnedSemaphorePermit) {
        let deadline = Instant::now() + self.timeout;
        // Proposals whose callers have stopped waiting are not sent.
        let batch: Vec<ForwardRequest> = batch
            .into_iter()
            .filter(|waiting| !waiting.answer.is_closed())
            .collect();
        if batch.is_empty() {
            return;
        }
        // Another node may have taken over while the proposals were queued. The old leader may be
        // about to stop, and would have little time to answer.
        if !matches!(self.leadership.current(), Leader::There(id, _) if id == self.leader) {
            answer_all(batch, || Attempt::NotLeader);
            return;
        }
        let commands = batch
            .iter()
            .map(|waiting| waiting.encoded.clone())
            .collect();
        let pending = self.leadership.serving().call();
        let call = self
            .client
            .propose(for_leader(ProposeRequest { commands }, &self.history));
        let answered = tokio::select! {
            response = tokio::time::timeout_at(deadline, call) => response.map_err(|_| ProposeError::TimedOut),
            () = self.leadership.replaced(self.leader, self.last_answers) => Err(ProposeError::LeaderLost),
        };
        drop(place);
        let answered = answered.map(|result| {
            result.map(|response| {
                (
                    attempts(response.get_ref(), batch.len()),
                    response.get_ref().applied_index,
                )
            })
        });
        match &answered {
            Ok(Ok((attempts, _))) if attempts.iter().any(is_from_leader) => pending.answered(),
            _ => drop(pending),
        }
        let why = match answered {
            Ok(Ok((attempts, index))) => {
                return self.answer(batch, attempts, index, deadline).await;
            }
            Ok(Err(status)) if was_not_executed(&status) => {
                return answer_all(batch, || Attempt::NotLeader);
            }
            Ok(Err(status)) => {
                tracing::debug!(%status, "a forwarded call failed");
                ProposeError::ConnectionLost
            }
            Err(why) => why,
        };
        let leader = format!("{:x}", self.leader);
        let proposals = batch.len();
        tracing::warn!(leader, proposals, %why, "the outcome of forwarded proposals is unknown");
        planted!("unknown-reported-as-failed" => return answer_all(batch, || Attempt::Failed(ProposeError::NoLeader)));
        answer_all(batch, || Attempt::Failed(why));
    }

    /// Returns the results to the callers: failures immediately, successful writes once they can be
    /// read on this node.
    async fn answer(
        self,
        batch: Vec<ForwardRequest>,
        attempts: Vec<Attempt>,
        applied_index: Option<u64>,
        deadline: Instant,
    ) {
        let mut done = Vec::new();
        for (waiting, attempt) in batch.into_iter().zip(attempts) {
            match attempt {
                Attempt::Done(ref outcome) if outcome.result.is_ok() => {
                    done.push((waiting, attempt))
                }
                refused => waiting.reply(refused),
            }
        }
        planted!("write-not-applied-here" => done.drain(..).for_each(|(one, attempt)| one.reply(attempt)));
        if done.is_empty() {
            return;
        }
        let applied = match applied_index {
            Some(index) => self.read_index.applied(index, deadline).await,
            None => self.read_index.barrier(deadline).await,
        };
        for (waiting, attempt) in done {
            waiting.reply(match applied {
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
    planted!("retry-of-unknown" => return true);
    never_taken(status) || status.code() == tonic::Code::FailedPrecondition
}

/// Whether the other node has acted as a leader. One that has lost its quorum still responds, but
/// cannot commit.
fn is_from_leader(attempt: &Attempt) -> bool {
    !matches!(
        attempt,
        Attempt::NotLeader | Attempt::Failed(ProposeError::NoLeader)
    )
}

/// The result of each proposal in the leader's response.
fn attempts(response: &ProposeResponse, count: usize) -> Vec<Attempt> {
    let mut outcomes = response.outcomes.iter();
    let attempt = || match outcomes.next().map(|frame| format::decode(frame)) {
        Some(Ok(attempt)) => attempt,
        Some(Err(error)) => {
            tracing::error!(%error, "cannot decode the leader's response");
            Attempt::Failed(ProposeError::WrongAnswer)
        }
        None => Attempt::Failed(ProposeError::ConnectionLost),
    };
    std::iter::repeat_with(attempt).take(count).collect()
}

fn answer_all(batch: Vec<ForwardRequest>, attempt: impl Fn() -> Attempt) {
    for waiting in batch {
        waiting.reply(attempt());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_closes_the_queue_of_the_former_leader() {
        let member = Arc::new(Member::default());
        let mut cache = LaneCache::default();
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
