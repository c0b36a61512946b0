//! Linearizable reads with the ReadIndex protocol (Raft thesis, section 6.4).
//!
//! A read waits until its node has applied everything that was committed when the read arrived. To
//! find out what that is, the leader confirms with a round of heartbeats that it still leads; a
//! follower asks the leader for the index, never for the data. One confirmation serves all reads
//! that are waiting when it starts. Reads that arrive later wait for the next one. A follower that
//! makes a quorum with the leader needs no heartbeats ([`super::raft::term_ack`]).
//!
//! For example: a client writes `x = 1` through node A and then reads `x` on node B. B asks the
//! leader for its commit index, say 57, waits until it has applied entry 57, and then reads its own
//! store. The write was acknowledged before the read began, so its entry is at or before 57.
//!
//! A term ack is a follower's statement that it has voted in no later term. It replaces the
//! response to a heartbeat, for requests that arrived before it was created.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use kv_proto::peer::ReadIndexRequest;
use kv_wal::Wal;
use openraft::{
    ReadPolicy, async_runtime::watch::WatchReceiver, errors::LinearizableReadError,
    errors::RaftError,
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    peer::{
        commit_interest::CommitInterest, deadlines::PeerTimeouts, log_headers::request_for_leader,
        network::Network,
    },
    raft::{
        Raft,
        closing::run_until_shutdown,
        leader::{Leader, Leadership},
        term_ack::{self, TermAck},
    },
};
use crate::{runtime::batch::recv_batch, telemetry::metrics};

/// Maximum number of reads waiting on one node. Further ones get `etcdserver: too many requests`.
const PENDING_MAX: usize = 16384;
/// The metrics count a read as slow if it waits longer than this for its index, as in etcd.
const SLOW_AFTER: Duration = Duration::from_millis(500);
/// Pause before looking for the leader again, unless it changes earlier.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Why a read could not be made linearizable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReadBarrierError {
    /// No leader with a quorum was found in time.
    #[error("no leader")]
    NoLeader,
    /// Too many reads are waiting.
    #[error("too many requests")]
    TooManyRequests,
    /// This node did not catch up in time.
    #[error("request timed out")]
    TimedOut,
    /// The node is stopping.
    #[error("server stopped")]
    Stopped,
}

type Waiter = oneshot::Sender<Result<u64, ReadBarrierError>>;

/// The read barrier. Clones share its rounds of heartbeats.
#[derive(Clone)]
pub(crate) struct ReadIndex {
    raft: Raft,
    term_acks: TermAckSource,
    /// Tracks whether recent requests on this node need the latest commit index.
    commit_interest: CommitInterest,
    leadership: Leadership,
    queue: mpsc::Sender<Waiter>,
    applied: watch::Receiver<Option<u64>>,
    /// Whether a barrier has succeeded since the node was started.
    has_caught_up: Arc<AtomicBool>,
    /// Cancelled once this node learns that it was removed from the cluster.
    removed: CancellationToken,
    /// How long the last confirmation took, in milliseconds.
    round_time_ms: Arc<AtomicU64>,
}

impl ReadIndex {
    /// Starts the task that runs the rounds. Must be called inside a tokio runtime.
    pub(crate) fn start(
        raft: Raft,
        wal: Wal,
        leadership: Leadership,
        network: Network,
        applied: watch::Receiver<Option<u64>>,
    ) -> ReadIndex {
        let (queue, receiver) = mpsc::channel(PENDING_MAX);
        let round_time_ms = Arc::<AtomicU64>::default();
        let term_acks = TermAckSource {
            node_id: *raft.node_id(),
            wal,
            network: network.clone(),
        };

        let worker = ReadIndexWorker {
            round_time_ms: round_time_ms.clone(),
            leadership: leadership.clone(),
            raft: raft.clone(),
            term_acks: term_acks.clone(),
            network,
        };
        kv_process::spawn(worker.run(receiver));

        ReadIndex {
            raft,
            term_acks,
            commit_interest: CommitInterest::default(),
            leadership,
            queue,
            applied,
            has_caught_up: Arc::default(),
            removed: CancellationToken::new(),
            round_time_ms,
        }
    }

    /// Waits until everything committed before the call is applied here.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub(crate) async fn barrier(&self, deadline: Instant) -> Result<(), ReadBarrierError> {
        self.commit_interest.record_request();
        let started_at = Instant::now();
        // A node is isolated if it has long been without a reachable leader, or behind it.
        let index = if self.leadership.is_isolated() {
            Err(ReadBarrierError::NoLeader)
        } else {
            self.wait_for_confirmation(self.enqueue()?, deadline).await
        };
        let has_failed = index.is_err();
        if has_failed || started_at.elapsed() > SLOW_AFTER {
            metrics::record_late_read_index(has_failed);
        }

        let index = index?;
        test_only_bug!("read-before-applied" => return Ok(()));
        self.wait_until_applied(index, deadline).await?;
        self.has_caught_up.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// A barrier on the leader, for a request that arrived at a follower before the follower
    /// created `term_ack`.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub(crate) async fn barrier_with_ack(
        &self,
        term_ack: Option<TermAck>,
        deadline: Instant,
    ) -> Result<(), ReadBarrierError> {
        let index = tokio::time::timeout_at(deadline, self.confirm_with_ack(term_ack)).await;
        match index.map_err(|_| ReadBarrierError::TimedOut)? {
            Some(index) => self.wait_until_applied(index, deadline).await,
            None => self.barrier(deadline).await,
        }
    }

    /// The read index, or `None` if there is no acknowledgement or it is not enough. A round of
    /// heartbeats is needed then.
    async fn confirm_with_ack(&self, term_ack: Option<TermAck>) -> Option<u64> {
        term_ack?.confirm(&self.raft).await
    }

    /// This node's term acknowledgement for the requests that have arrived so far; `None` if the
    /// leader could not use it.
    pub(crate) fn term_ack(&self) -> Option<TermAck> {
        self.term_acks.current()
    }

    /// The requests on this node that need the latest commits.
    pub(crate) fn commit_interest(&self) -> &CommitInterest {
        &self.commit_interest
    }

    /// Starts a round without waiting for its result. An isolated node serves no reads, and would
    /// otherwise not learn that its leader answers again.
    pub(crate) fn trigger_round(&self) {
        // If the queue is full, there will be a round anyway.
        let _ = self.enqueue();
    }

    /// How long the last confirmation took.
    pub(crate) fn last_round_duration(&self) -> Duration {
        Duration::from_millis(self.round_time_ms.load(Ordering::Relaxed))
    }

    /// How long a readiness probe should wait for a barrier. It grows with the duration of rounds,
    /// because a barrier may have to wait for the round in progress before its own.
    pub(crate) fn probe_timeout(&self) -> Duration {
        peer_timeouts(&self.leadership)
            .readiness_probe()
            .max(3 * self.last_round_duration())
    }

    /// Waits for the result of a read's round. Without a leader, the read fails at
    /// `Leadership::retry_deadline`, as a write does. Otherwise it could take twice as long,
    /// because the previous round must fail first, and clients would time out before they learn the
    /// reason.
    async fn wait_for_confirmation(
        &self,
        mut index: oneshot::Receiver<Result<u64, ReadBarrierError>>,
        deadline: Instant,
    ) -> Result<u64, ReadBarrierError> {
        let mut wake_at = self.leadership.retry_deadline().min(deadline);
        loop {
            match tokio::time::timeout_at(wake_at, &mut index).await {
                Ok(index) => return index.map_err(|_| ReadBarrierError::Stopped)?,
                Err(_) if wake_at == deadline => return Err(ReadBarrierError::TimedOut),
                Err(_) if !self.leadership.has_leader() => return Err(ReadBarrierError::NoLeader),
                // There is a leader, so the round may only be slow.
                Err(_) => wake_at = deadline,
            }
        }
    }

    /// Waits until this node has applied everything that it acknowledged before it was started: its
    /// store may be older than its log.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub(crate) async fn ensure_caught_up(&self, deadline: Instant) -> Result<(), ReadBarrierError> {
        self.commit_interest.record_request();
        if self.has_caught_up() {
            Ok(())
        } else {
            self.barrier(deadline).await
        }
    }

    /// Whether a barrier has succeeded since the start.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Relaxed)
    }

    /// Repeats barriers until this node is close to the leader: a barrier succeeds within an
    /// election timeout, or successful barriers stop getting faster. `timeout` applies to each one.
    /// Returns `false` if Raft has stopped.
    pub(crate) async fn catch_up(&self, timeout: Duration) -> bool {
        let target_duration = peer_timeouts(&self.leadership).effective_election_timeout();
        let mut previous_duration = Duration::MAX;
        loop {
            let started_at = Instant::now();
            let deadline = started_at + timeout.max(peer_timeouts(&self.leadership).read_index());
            match self.barrier(deadline).await {
                Ok(()) => {
                    let duration = started_at.elapsed();
                    if duration <= target_duration || duration >= previous_duration {
                        return true;
                    }
                    // The barrier was slow, so repeat it: applying the entries that were written
                    // during it may take nearly as long again.
                    previous_duration = duration;
                }
                Err(ReadBarrierError::Stopped) => return false,
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Index of the last entry that is applied on this node; 0 if there is none.
    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.borrow().unwrap_or(0)
    }

    /// Waits until an entry is applied on this node.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub(crate) async fn wait_until_applied(
        &self,
        index: u64,
        deadline: Instant,
    ) -> Result<(), ReadBarrierError> {
        if self.applied_index() >= index {
            return Ok(());
        }

        self.commit_interest.record_request();
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| *applied >= Some(index));
        match tokio::time::timeout_at(deadline, self.removed.run_until_cancelled(reached)).await {
            Ok(Some(Ok(_))) => Ok(()),
            Ok(Some(Err(_)) | None) => Err(ReadBarrierError::Stopped),
            Err(_) => Err(ReadBarrierError::TimedOut),
        }
    }

    /// Waits until openraft's metrics include every entry that is applied on this node. openraft
    /// hands entries to the state machine before it publishes them, so a barrier alone does not
    /// make the membership in the metrics current.
    ///
    /// # Errors
    /// See [`ReadBarrierError`].
    pub(crate) async fn wait_for_metrics(&self, deadline: Instant) -> Result<(), ReadBarrierError> {
        let applied = *self.applied.borrow();
        let mut metrics = self.raft.metrics();
        while metrics.borrow_watched().local_committed.map(|id| id.index) < applied {
            tokio::time::timeout_at(deadline, metrics.changed())
                .await
                .map_err(|_| ReadBarrierError::TimedOut)?
                .map_err(|_| ReadBarrierError::Stopped)?;
        }
        Ok(())
    }

    /// Ends all waits for entries, now and later, because this node is no longer a member. The
    /// leader still answers its calls, but with indexes that it never sends here.
    pub(crate) fn mark_removed(&self) {
        self.removed.cancel();
    }

    /// Returns the read index for a follower's request. If `term_ack` does not confirm the
    /// leadership, the request joins the next round of heartbeats, like a local read.
    ///
    /// # Errors
    /// [`ReadBarrierError::NoLeader`] when this node does not lead or cannot reach a quorum.
    pub(crate) async fn confirm_for_follower(
        &self,
        term_ack: Option<TermAck>,
    ) -> Result<u64, ReadBarrierError> {
        if let Some(index) = self.confirm_with_ack(term_ack).await {
            return Ok(index);
        }

        let mut leadership = self.leadership.clone();
        let mut index = self.enqueue()?;
        // Not forwarded: two nodes that each consider the other the leader would wait for each
        // other.
        while leadership.current() == Leader::Local {
            tokio::select! {
                index = &mut index => return index.map_err(|_| ReadBarrierError::Stopped)?,
                _ = leadership.wait_for_change(Instant::now() + self.leadership.election_timeout()) => {}
            }
        }
        Err(ReadBarrierError::NoLeader)
    }

    /// Queues a read for the next round, and returns the receiver of its read index.
    fn enqueue(
        &self,
    ) -> Result<oneshot::Receiver<Result<u64, ReadBarrierError>>, ReadBarrierError> {
        let (waiter, index) = oneshot::channel();
        self.queue.try_send(waiter).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ReadBarrierError::TooManyRequests,
            mpsc::error::TrySendError::Closed(_) => ReadBarrierError::Stopped,
        })?;
        Ok(index)
    }
}

fn peer_timeouts(leadership: &Leadership) -> PeerTimeouts {
    PeerTimeouts::from_election_timeout(leadership.election_timeout())
}

async fn confirm_leadership(raft: &Raft) -> Result<u64, ReadBarrierError> {
    test_only_bug!("read-without-quorum" => return Ok(unconfirmed_index(raft)));
    let confirmed = run_until_shutdown(raft, raft.get_read_log_id(ReadPolicy::ReadIndex)).await;
    match confirmed.ok_or(ReadBarrierError::Stopped)? {
        Ok((read, _)) => Ok(read.log_id().index),
        Err(RaftError::APIError(
            LinearizableReadError::ForwardToLeader(_) | LinearizableReadError::QuorumNotEnough(_),
        )) => Err(ReadBarrierError::NoLeader),
        Err(RaftError::Fatal(_)) => Err(ReadBarrierError::Stopped),
    }
}

/// Creates this node's term acknowledgements.
#[derive(Clone)]
struct TermAckSource {
    node_id: u64,
    wal: Wal,
    network: Network,
}

impl TermAckSource {
    fn current(&self) -> Option<TermAck> {
        if self.network.voter_count() > term_ack::VOTERS_MAX {
            return None;
        }
        TermAck::from_wal(self.node_id, &self.wal)
    }
}

/// The task that confirms leadership for all waiting reads.
struct ReadIndexWorker {
    raft: Raft,
    term_acks: TermAckSource,
    leadership: Leadership,
    network: Network,
    round_time_ms: Arc<AtomicU64>,
}

impl ReadIndexWorker {
    async fn run(mut self, mut receiver: mpsc::Receiver<Waiter>) {
        let mut waiters = Vec::new();
        while recv_batch(&mut receiver, &mut waiters, PENDING_MAX).await {
            let result = self.run_round().await;
            test_only_bug!("read-joins-old-round" => while let Ok(new) = receiver.try_recv() { waiters.push(new) });
            for waiter in waiters.drain(..) {
                // The caller may have timed out.
                let _ = waiter.send(result);
            }
        }
    }

    /// A confirmed index from the leader.
    async fn run_round(&mut self) -> Result<u64, ReadBarrierError> {
        let worker = &*self;
        let timeout = peer_timeouts(&self.leadership).read_index();
        let attempt = |leader| async move {
            let started_at = Instant::now();
            match tokio::time::timeout(timeout, worker.request_index(leader)).await {
                Ok(Ok(index)) => {
                    let round_time_ms = started_at.elapsed().as_millis() as u64;
                    worker.round_time_ms.store(round_time_ms, Ordering::Relaxed);
                    Some(Ok(index))
                }
                Ok(Err(ReadBarrierError::Stopped)) => Some(Err(ReadBarrierError::Stopped)),
                Ok(Err(_)) | Err(_) => None,
            }
        };

        // `attempt` borrows `self`, so the retries use a clone. It is stored afterwards, because it
        // remembers which changes of the leader it has seen.
        let mut leadership = self.leadership.clone();
        let result = leadership
            .retry_on_leader(leadership.retry_deadline(), RETRY_PAUSE, attempt)
            .await;
        self.leadership = leadership;
        result.unwrap_or(Err(ReadBarrierError::NoLeader))
    }

    async fn request_index(&self, leader: Leader) -> Result<u64, ReadBarrierError> {
        match leader {
            Leader::Local => confirm_leadership(&self.raft).await,
            Leader::Remote(id, member) => {
                let client = self.network.forwarding_client(id, &member);
                let mut client = client.map_err(|_| ReadBarrierError::NoLeader)?;
                // The request carries the ID of the term that this node follows, so that no other
                // leader answers it.
                let term_history = self.network.history();
                let mut request = request_for_leader(ReadIndexRequest {}, term_history);
                if let Some(term_ack) = self.term_acks.current() {
                    term_ack.attach(&mut request);
                }

                // Track the call, so that this node notices a leader that does not answer.
                let tracked_call = self.leadership.serving().start_call();
                let grace = Duration::ZERO;
                let result = tokio::select! {
                    result = client.read_index(request) => result,
                    () = self.leadership.wait_until_replaced(id, grace) => return Err(ReadBarrierError::NoLeader),
                };

                let response = result.map_err(|_| ReadBarrierError::NoLeader)?;
                tracked_call.record_response();
                Ok(response.into_inner().index)
            }
            Leader::Unknown => Err(ReadBarrierError::NoLeader),
        }
    }
}

/// A deliberate bug: the read index of a node that does not ask the others whether it still leads.
#[cfg(feature = "planted")]
fn unconfirmed_index(raft: &Raft) -> u64 {
    let applied = raft.metrics().borrow_watched().last_applied;
    applied.map_or(0, |applied| applied.index)
}
