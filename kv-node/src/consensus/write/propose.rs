//! Proposes commands: directly on the leader, or forwarded once by a follower.
//!
//! Every error says whether the command may have been executed. "Not executed" is only reported if
//! it is certain: the proposal never reached a leader, or the leader rejected it before appending
//! it. Only such proposals are retried here.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kv_core::{
    Caller, Command, Outcome,
    internals::{Amendment, LogCommand},
};
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::task::TaskTracker;

use super::{
    forward::Forwarder,
    submit::{SubmitError, Submitter},
};
use crate::{
    consensus::{
        clock::ClusterClock,
        peer::network::Network,
        raft::{
            Raft,
            leader::{Leader, Leadership},
            snapshot_transfer::writes::Writes,
        },
        read_index::ReadIndex,
    },
    data_dir::quota::Space,
    format::{
        self,
        types::{Attempt, EntryOutcome, Proposal, ProposeError},
    },
    runtime::wall_clock::{UnixClock, now_ms},
};

/// Maximum number of pending proposals on a node. Further ones fail with
/// `etcdserver: too many requests`.
pub(crate) const PENDING_MAX: usize = 8192;
/// Maximum size of the pending proposals on a leader, in KiB. Further ones fail with
/// `etcdserver: too many requests`.
const PENDING_KIB_MAX: usize = 128 << 10;
/// Pause before a refused proposal is retried, unless the leader changes earlier.
const REROUTE_PAUSE: Duration = Duration::from_millis(20);
/// Maximum difference between a request's timestamp and the leader's clock, beyond which the leader
/// replaces the timestamp. Revision times thus follow one clock, while few commands need
/// re-encoding.
const TIME_TOLERANCE_MS: u64 = 100;

/// Proposes commands for clients and for other nodes. Clones share it.
#[derive(Clone)]
pub(crate) struct Proposer {
    submitter: Submitter,
    leadership: Leadership,
    forwarder: Forwarder,
    pending: Arc<Semaphore>,
    /// Permits for pending proposals in this node's own Raft, in KiB.
    pending_kib: Arc<Semaphore>,
    /// Calls from other nodes that are in progress.
    forwarded: TaskTracker,
    writes: Writes,
    space: Space,
    clock: ClusterClock,
    unix_time: UnixClock,
    request_timeout: Duration,
}

impl Proposer {
    /// Creates a proposer for a running node. Must be called inside a tokio runtime.
    pub(crate) fn new(
        raft: Raft,
        leadership: Leadership,
        network: Network,
        read_index: ReadIndex,
        space: Space,
        (clock, unix_time): (ClusterClock, UnixClock),
        request_timeout: Duration,
    ) -> Proposer {
        Proposer {
            writes: network.snapshot_transfers().writes(),
            forwarder: Forwarder::new(network, leadership.clone(), read_index, request_timeout),
            leadership,
            pending: Arc::new(Semaphore::new(PENDING_MAX)),
            pending_kib: Arc::new(Semaphore::new(PENDING_KIB_MAX)),
            forwarded: TaskTracker::new(),
            submitter: Submitter::start(raft),
            space,
            clock,
            unix_time,
            request_timeout,
        }
    }

    /// The number of pending proposals on this node.
    pub(crate) fn pending(&self) -> usize {
        PENDING_MAX - self.pending.available_permits()
    }

    /// Attaches the caller, its address and the current time to a command.
    pub(crate) fn sent(&self, command: Command, caller: Caller, address: String) -> Command {
        command.sent(caller, now_ms(&self.unix_time), address)
    }

    /// Proposes a validated command and waits until it is applied, on this node as well, so that
    /// clients can read their own writes here.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub(crate) async fn propose(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let proposal = || Proposal::new(command);
        self.propose_encoded(proposal, Some(command), deadline)
            .await
    }

    /// Like [`Proposer::propose`], for an amendment that all members understand.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub(crate) async fn amend(
        &self,
        amendment: Amendment,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let proposal = || {
            format::encode_command(&LogCommand::Amend(amendment))
                .map(|encoded| Proposal { encoded })
        };
        self.propose_encoded(proposal, None, deadline).await
    }

    /// `command` is what the proposal contains, unless it is an amendment, which has no time and
    /// does not grow the store.
    async fn propose_encoded(
        &self,
        proposal: impl FnOnce() -> Result<Proposal, format::FormatError>,
        command: Option<&Command>,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        if self.leadership.is_isolated() {
            return Err(ProposeError::NoLeader);
        }
        let _pending = self
            .pending
            .try_acquire()
            .map_err(|_| ProposeError::TooManyRequests)?;
        let proposal = &proposal().map_err(|_| ProposeError::TooLarge)?;
        let sent_ms = command
            .and_then(Command::origin)
            .map(|origin| origin.unix_ms);
        let attempt = |leader| async move {
            let attempt = match leader {
                Leader::Here => {
                    self.here(proposal.clone(), command, sent_ms, deadline)
                        .await
                }
                Leader::There(id, member) => {
                    self.forwarder
                        .forward(id, &member, proposal.encoded.clone(), deadline)
                        .await
                }
                Leader::Unknown => Attempt::NotLeader,
            };
            match attempt {
                Attempt::Done(outcome) => Some(Ok(outcome)),
                Attempt::Failed(error) => Some(Err(error)),
                Attempt::NotLeader => None,
            }
        };
        let mut leadership = self.leadership.clone();
        let give_up = leadership.give_up().min(deadline);
        let result = leadership.ask(give_up, REROUTE_PAUSE, attempt).await;
        result.unwrap_or(Err(ProposeError::NoLeader))
    }

    /// Proposes a small command with a timestamp, but only if this node leads in `term`, and waits
    /// until it is applied.
    ///
    /// # Errors
    /// See [`Proposer::propose`]; [`ProposeError::NoLeader`] if this node does not lead in that
    /// term.
    pub(crate) async fn propose_in_term(
        &self,
        mut command: Command,
        term: u64,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        command.stamp(self.clock.stamp(term).ok_or(ProposeError::NoLeader)?);
        let proposal = Proposal::new(&command).map_err(|_| ProposeError::TooLarge)?;
        self.submit_in_term(proposal, term, deadline)
            .await
            .map(drop)
    }

    /// Proposes a command that all members can apply, but only if this node leads in `term`.
    ///
    /// # Errors
    /// As [`Proposer::propose_in_term`].
    pub(crate) async fn propose_as_leader(
        &self,
        logged: &LogCommand<'_>,
        term: u64,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        if logged.command().is_some_and(Command::grows) && self.space.is_exhausted() {
            return Err(ProposeError::NoSpace);
        }
        let encoded = format::encode_command(logged).ok();
        let proposal = encoded
            .map(|encoded| Proposal { encoded })
            .filter(Proposal::fits_log);
        let submitted =
            self.submit_in_term(proposal.ok_or(ProposeError::TooLarge)?, term, deadline);
        submitted.await?.0.ok_or(ProposeError::WrongAnswer)
    }

    async fn submit_in_term(
        &self,
        proposal: Proposal,
        term: u64,
        deadline: Instant,
    ) -> Result<EntryOutcome, ProposeError> {
        if self.space.log_is_behind() {
            return Err(ProposeError::TooManyRequests);
        }
        match tokio::time::timeout_at(deadline, self.submitter.submit_in_term(proposal, term)).await
        {
            Ok(Ok(outcome)) => Ok(outcome),
            Ok(Err(SubmitError::NotLeader)) => Err(ProposeError::NoLeader),
            Ok(Err(SubmitError::Stopped)) => Err(ProposeError::Stopped),
            Ok(Err(SubmitError::Lost)) => Err(ProposeError::LeaderLost),
            Err(_) => Err(ProposeError::TimedOut),
        }
    }

    /// Proposes to this node's own Raft, which refuses unless this node leads with a quorum.
    /// `sent_ms` is the time in the proposal.
    async fn here(
        &self,
        proposal: Proposal,
        command: Option<&Command>,
        sent_ms: Option<u64>,
        deadline: Instant,
    ) -> Attempt {
        let Some(proposal) = self.on_time(proposal, sent_ms).filter(Proposal::fits_log) else {
            return Attempt::Failed(ProposeError::TooLarge);
        };
        if command.is_some_and(Command::grows) && self.space.is_exhausted() {
            self.space.quota_alarm_is_raised(deadline).await;
            return Attempt::Failed(ProposeError::NoSpace);
        }
        // Bytes are limited as well, because a few large proposals fill the log's queue as much as
        // many small ones.
        let kib = u32::try_from(proposal.encoded.len() / 1024 + 1).unwrap_or(u32::MAX);
        let Ok(_bytes) = self.pending_kib.try_acquire_many(kib) else {
            return Attempt::Failed(ProposeError::TooManyRequests);
        };
        if self.space.log_is_behind() {
            return Attempt::Failed(ProposeError::TooManyRequests);
        }
        let began = Instant::now();
        let bytes = proposal.encoded.len();
        let submitted = tokio::time::timeout_at(deadline, self.submit(proposal, command)).await;
        self.writes.note(began, bytes);
        match submitted {
            Ok(Ok(EntryOutcome(Some(outcome)))) => Attempt::Done(outcome),
            Ok(Ok(EntryOutcome(None))) => unreachable!("a command has an outcome"),
            Ok(Err(SubmitError::NotLeader)) => Attempt::NotLeader,
            Ok(Err(SubmitError::Stopped)) => Attempt::Failed(ProposeError::Stopped),
            Ok(Err(SubmitError::Lost)) => Attempt::Failed(ProposeError::LeaderLost),
            Err(_) => Attempt::Failed(ProposeError::TimedOut),
        }
    }

    /// The proposal, with a time that agrees with this node's clock. `None` if that makes it too
    /// large.
    fn on_time(&self, proposal: Proposal, sent_ms: Option<u64>) -> Option<Proposal> {
        let now_ms = now_ms(&self.unix_time);
        if sent_ms.is_none_or(|sent_ms| sent_ms.abs_diff(now_ms) <= TIME_TOLERANCE_MS) {
            return Some(proposal);
        }
        let mut command = proposal.command().ok()?;
        command.set_time(now_ms);
        Proposal::new(&command).ok()
    }

    async fn submit(
        &self,
        proposal: Proposal,
        command: Option<&Command>,
    ) -> Result<EntryOutcome, SubmitError> {
        if !command.is_some_and(Command::is_stamped) {
            return self.submitter.submit(proposal).await;
        }
        let term = self.leadership.own_term().ok_or(SubmitError::NotLeader)?;
        let stamp = self.clock.stamp(term).ok_or(SubmitError::NotLeader)?;
        // Decode the proposal, because `command` lacks the corrected timestamp.
        let mut command = proposal.command().map_err(|_| SubmitError::NotLeader)?;
        command.stamp(stamp);
        let proposal = Proposal::new(&command).map_err(|_| SubmitError::NotLeader)?;
        self.submitter.submit_in_term(proposal, term).await
    }

    /// Refuses all further proposals of other nodes, and waits until the earlier ones have been
    /// answered.
    pub(crate) async fn answered(&self) {
        self.forwarded.close();
        self.forwarded.wait().await;
    }

    /// Proposes commands that another node forwarded. Returns the results in the same order.
    pub(crate) async fn propose_forwarded(&self, commands: Vec<Bytes>) -> Vec<Attempt> {
        // Take the token before checking `is_closed`, so that `answered` waits for every call that
        // passes the check.
        let _in_progress = self.forwarded.token();
        if self.forwarded.is_closed() {
            // Raft is about to stop. It would drop the proposals without saying whether it has
            // appended them.
            return commands.iter().map(|_| Attempt::NotLeader).collect();
        }
        let deadline = Instant::now() + self.request_timeout;
        let attempts = commands.into_iter().map(|encoded| async move {
            let Ok(_pending) = self.pending.try_acquire() else {
                return Attempt::Failed(ProposeError::TooManyRequests);
            };
            // A command that cannot be decoded must not reach the log, because every node would
            // stop when applying it.
            let logged = match format::decode_command(&encoded) {
                Ok(logged) => logged,
                Err(error) => {
                    tracing::warn!(%error, "cannot decode a command forwarded by another node");
                    return Attempt::Failed(ProposeError::NotUnderstood);
                }
            };
            let sent_ms = logged.origin().map(|origin| origin.unix_ms);
            let command = match logged {
                LogCommand::Plain(command) | LogCommand::Write { command, .. } => Some(command),
                LogCommand::Amend(_) => None,
                // Copy commands originate on the leader and are never forwarded.
                LogCommand::Copy { .. } | LogCommand::CopyLarge { .. } => {
                    return Attempt::Failed(ProposeError::NotUnderstood);
                }
            };
            self.here(Proposal { encoded }, command.as_ref(), sent_ms, deadline)
                .await
        });
        futures::future::join_all(attempts).await
    }
}
