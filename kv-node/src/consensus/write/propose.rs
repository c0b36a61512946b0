//! Proposes commands: directly on the leader, or forwarded once by a follower.
//!
//! Every error says whether the command may have been executed. "Not executed" is only reported if
//! it is certain: the proposal never reached a leader, or the leader rejected it before appending
//! it. Only such proposals are retried here.
//!
//! An amendment changes the replicated cluster configuration. A command's origin says who sent it,
//! and when. Lease commands and puts with a TTL are also stamped with the cluster clock, which only
//! the leader can do.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use kv_core::{Amendment, Caller, Command, LogCommand, Outcome, QuotaChange, requests_ttl};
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
            snapshot_transfer::write_stats::WriteStats,
        },
        read_index::ReadIndex,
    },
    data_dir::quota::SpaceMonitor,
    format::{
        self,
        protocol::Feature,
        types::{Attempt, EntryOutcome, Proposal, ProposeError},
    },
    runtime::{
        blocking::poll_in_place,
        wall_clock::{UnixClock, now_ms},
    },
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
    /// One permit for each pending proposal.
    pending_permits: Arc<Semaphore>,
    /// One permit for each KiB of the pending proposals in this node's own Raft.
    pending_kib_permits: Arc<Semaphore>,
    /// Calls from other nodes that are in progress.
    forwarded_calls: TaskTracker,
    /// The latency of writes. Snapshot transfers are throttled when it rises.
    write_stats: WriteStats,
    space: SpaceMonitor,
    /// Whether this node has proposed a put with a TTL. The next write may have to end its lease,
    /// although the store does not have that yet.
    has_proposed_ttls: Arc<AtomicBool>,
    cluster_clock: ClusterClock,
    unix_clock: UnixClock,
    request_timeout: Duration,
}

/// The clocks from which proposals get their timestamps.
pub(crate) struct ProposalClocks {
    pub(crate) cluster: ClusterClock,
    pub(crate) unix: UnixClock,
}

impl Proposer {
    /// Creates a proposer for a running node. Must be called inside a tokio runtime.
    pub(crate) fn new(
        raft: Raft,
        leadership: Leadership,
        network: Network,
        read_index: ReadIndex,
        space: SpaceMonitor,
        clocks: ProposalClocks,
        request_timeout: Duration,
    ) -> Proposer {
        Proposer {
            write_stats: network.snapshot_transfers().write_stats(),
            forwarder: Forwarder::new(network, leadership.clone(), read_index, request_timeout),
            leadership,
            pending_permits: Arc::new(Semaphore::new(PENDING_MAX)),
            pending_kib_permits: Arc::new(Semaphore::new(PENDING_KIB_MAX)),
            forwarded_calls: TaskTracker::new(),
            submitter: Submitter::start(raft),
            space,
            has_proposed_ttls: Arc::default(),
            cluster_clock: clocks.cluster,
            unix_clock: clocks.unix,
            request_timeout,
        }
    }

    /// The number of pending proposals on this node.
    pub(crate) fn pending_count(&self) -> usize {
        PENDING_MAX - self.pending_permits.available_permits()
    }

    /// Attaches the caller, its address and the current time to a command.
    pub(crate) fn with_origin(&self, command: Command, caller: Caller, address: String) -> Command {
        command.sent(caller, now_ms(&self.unix_clock), address)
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
        self.propose_encoded(|| Proposal::new(command), Some(command), deadline)
            .await
    }

    /// Like [`Proposer::propose`], for an amendment. All members must support amendments.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub(crate) async fn propose_amendment(
        &self,
        amendment: Amendment,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        self.propose_log_command(&LogCommand::Amend(amendment), deadline)
            .await
    }

    /// Like [`Proposer::propose`], for an amendment or a bulk revocation of leases, which all
    /// members must support. The leader appends these unchanged, because they do not grow the
    /// store.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub(crate) async fn propose_log_command(
        &self,
        log_command: &LogCommand<'_>,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let encode = || format::encode_command(log_command).map(|encoded| Proposal { encoded });
        let command_to_inspect = None;
        self.propose_encoded(encode, command_to_inspect, deadline)
            .await
    }

    /// Offers a proposal to the current leader, and retries while it is refused with `NotLeader`.
    /// `command` is its decoded form, from which the leader decides on timestamps and quotas. With
    /// `None`, the leader appends the proposal unchanged.
    async fn propose_encoded(
        &self,
        encode: impl FnOnce() -> Result<Proposal, format::FormatError>,
        command: Option<&Command>,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        // A node that has long been without a leader, or behind it, fails at once.
        if self.leadership.is_isolated() {
            return Err(ProposeError::NoLeader);
        }
        let _permit = self
            .pending_permits
            .try_acquire()
            .map_err(|_| ProposeError::TooManyRequests)?;

        let proposal = &encode().map_err(|_| ProposeError::TooLarge)?;
        let timestamp_ms = command
            .and_then(Command::origin)
            .map(|origin| origin.unix_ms);

        // An `Attempt` is the result of offering the proposal to one presumed leader.
        let attempt = |leader| async move {
            let attempt = match leader {
                Leader::Local => {
                    self.propose_local(proposal.clone(), command, timestamp_ms, deadline)
                        .await
                }
                Leader::Remote(id, member) => {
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
        // The last attempt needs time to be refused. Otherwise it would time out, and a write that
        // was never appended would get an unknown outcome.
        let retry_deadline = leadership.retry_deadline().min(deadline - REROUTE_PAUSE);
        let result = leadership
            .retry_on_leader(retry_deadline, REROUTE_PAUSE, attempt)
            .await;
        result.unwrap_or(Err(ProposeError::NoLeader))
    }

    /// Stamps a small command with the cluster clock, proposes it only if this node leads in
    /// `term`, and waits until it is applied.
    ///
    /// # Errors
    /// See [`Proposer::propose`]; [`ProposeError::NoLeader`] if this node does not lead in that
    /// term.
    pub(crate) async fn stamp_and_propose_as_leader(
        &self,
        mut command: Command,
        term: u64,
        deadline: Instant,
    ) -> Result<(), ProposeError> {
        let stamp = self.cluster_clock.issue_timestamp(term);
        command.stamp(stamp.ok_or(ProposeError::NoLeader)?);
        let proposal = Proposal::new(&command).map_err(|_| ProposeError::TooLarge)?;
        self.submit_in_term(proposal, term, deadline)
            .await
            .map(drop)
    }

    /// Proposes a log command unchanged, but only if this node leads in `term`. All members must
    /// support the command.
    ///
    /// # Errors
    /// As [`Proposer::stamp_and_propose_as_leader`].
    pub(crate) async fn propose_as_leader(
        &self,
        log_command: &LogCommand<'_>,
        term: u64,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let grows_store = log_command.command().is_some_and(Command::grows);
        if grows_store && self.space.is_exhausted() {
            return Err(ProposeError::NoSpace);
        }
        self.propose_as_leader_even_if_full(log_command, term, deadline)
            .await
    }

    /// Like [`Self::propose_as_leader`], without checking for free space.
    pub(crate) async fn propose_as_leader_even_if_full(
        &self,
        log_command: &LogCommand<'_>,
        term: u64,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        let encoded = format::encode_command(log_command).map_err(|_| ProposeError::TooLarge)?;
        let proposal = Proposal { encoded };
        if !Proposal::fits_in_log_entry(&proposal) {
            return Err(ProposeError::TooLarge);
        }

        let EntryOutcome(outcome) = self.submit_in_term(proposal, term, deadline).await?;
        outcome.ok_or(ProposeError::WrongAnswer)
    }

    async fn submit_in_term(
        &self,
        proposal: Proposal,
        term: u64,
        deadline: Instant,
    ) -> Result<EntryOutcome, ProposeError> {
        if self.space.is_log_queue_full() {
            return Err(ProposeError::TooManyRequests);
        }

        match tokio::time::timeout_at(deadline, self.submitter.submit_in_term(proposal, term)).await
        {
            Ok(Ok(outcome)) => Ok(outcome),
            Ok(Err(SubmitError::NotLeader)) => Err(ProposeError::NoLeader),
            Ok(Err(SubmitError::Stopped)) => Err(ProposeError::Stopped),
            Ok(Err(SubmitError::OutcomeUnknown)) => Err(ProposeError::LeaderLost),
            Err(_) => Err(ProposeError::TimedOut),
        }
    }

    /// Proposes to this node's own Raft, which refuses unless this node leads with a quorum.
    /// `command` is `None` if the proposal is appended as it is. `timestamp_ms` is the time in the
    /// command's origin, if it has one.
    async fn propose_local(
        &self,
        proposal: Proposal,
        command: Option<&Command>,
        timestamp_ms: Option<u64>,
        deadline: Instant,
    ) -> Attempt {
        let Some(proposal) = self
            .correct_timestamp(proposal, timestamp_ms)
            .filter(Proposal::fits_in_log_entry)
        else {
            return Attempt::Failed(ProposeError::TooLarge);
        };
        let grows_store = command.is_some_and(Command::grows);
        if grows_store && self.space.is_exhausted() {
            // As in etcd, the alarm NOSPACE should be raised by the time the client sees the error.
            self.space.wait_for_quota_alarm(deadline).await;
            return Attempt::Failed(ProposeError::NoSpace);
        }

        // Bytes are limited as well, because a few large proposals fill the log's queue as much as
        // many small ones.
        let kib = u32::try_from(proposal.encoded.len() / 1024 + 1).unwrap_or(u32::MAX);
        let Ok(_size_permit) = self.pending_kib_permits.try_acquire_many(kib) else {
            return Attempt::Failed(ProposeError::TooManyRequests);
        };
        if self.space.is_log_queue_full() {
            return Attempt::Failed(ProposeError::TooManyRequests);
        }

        let started_at = Instant::now();
        let bytes = proposal.encoded.len();
        let submitted = tokio::time::timeout_at(deadline, self.submit(proposal, command)).await;
        self.write_stats.record_write(started_at, bytes);

        match submitted {
            Ok(Ok(EntryOutcome(Some(outcome)))) => Attempt::Done(outcome),
            Ok(Ok(EntryOutcome(None))) => unreachable!("a command has an outcome"),
            Ok(Err(SubmitError::NotLeader)) => Attempt::NotLeader,
            Ok(Err(SubmitError::Stopped)) => Attempt::Failed(ProposeError::Stopped),
            Ok(Err(SubmitError::OutcomeUnknown)) => Attempt::Failed(ProposeError::LeaderLost),
            Err(_) => Attempt::Failed(ProposeError::TimedOut),
        }
    }

    /// The proposal, with a time that agrees with this node's clock. `None` if that makes it too
    /// large.
    fn correct_timestamp(&self, proposal: Proposal, timestamp_ms: Option<u64>) -> Option<Proposal> {
        let now_ms = now_ms(&self.unix_clock);
        if timestamp_ms
            .is_none_or(|timestamp_ms| timestamp_ms.abs_diff(now_ms) <= TIME_TOLERANCE_MS)
        {
            return Some(proposal);
        }

        let mut command = proposal.command().ok()?;
        command.set_time(now_ms);
        Proposal::new(&command).ok()
    }

    /// Marks a proposal with the rules that apply to it, see [`LogCommand`]. A cluster without
    /// quotas and implicit leases thus keeps writing entries that earlier releases can read.
    /// `clock_ms` is the time of the cluster clock, if the command requests a TTL.
    fn mark_with_rules(
        &self,
        proposal: Proposal,
        command: Option<&Command>,
        clock_ms: Option<u64>,
    ) -> Proposal {
        // `bare` is the command without its caller and origin.
        let (has_quotas, writes_keys) = match command.map(Command::bare) {
            Some(Command::Put(_) | Command::Txn(_)) => (self.space.enforces_prefix_quotas(), true),
            Some(Command::DeleteRange(_)) => (false, true),
            Some(other) => (QuotaChange::from_command(other).is_some(), false),
            None => (false, false),
        };

        let to_proposal = |encoded: Result<Bytes, format::FormatError>| Proposal {
            encoded: encoded.expect("the proposal is the encoding of the command"),
        };
        let may_affect_leases = writes_keys
            && self.space.may_use(Feature::EndingLeases)
            && (self.has_proposed_ttls.load(Ordering::Relaxed) || self.space.has_implicit_leases());
        if may_affect_leases {
            let marked = to_proposal(if self.space.may_use(Feature::DerivedLeases) {
                format::mark_deriving_leases(&proposal.encoded, has_quotas, clock_ms)
            } else {
                format::mark_ending_leases(&proposal.encoded, has_quotas)
            });
            // These marks take a few bytes.
            if marked.fits_in_log_entry() {
                return marked;
            }
        }

        if has_quotas {
            to_proposal(format::mark_with_quotas(&proposal.encoded))
        } else {
            proposal
        }
    }

    /// Hands a proposal to Raft. A lease command or a put with a TTL first gets the time of the
    /// cluster clock, which is only valid in the leader's current term. Any failure to stamp it is
    /// reported as `NotLeader`, because nothing has been appended.
    async fn submit(
        &self,
        proposal: Proposal,
        command: Option<&Command>,
    ) -> Result<EntryOutcome, SubmitError> {
        let derives_leases =
            command.is_some_and(requests_ttl) && self.space.may_use(Feature::DerivedLeases);
        if !derives_leases && !command.is_some_and(Command::is_stamped) {
            let clock_ms = None;
            let proposal = self.mark_with_rules(proposal, command, clock_ms);
            return self.submitter.submit(proposal).await;
        }

        let term = self
            .leadership
            .leading_term()
            .ok_or(SubmitError::NotLeader)?;
        let stamp = self
            .cluster_clock
            .issue_timestamp(term)
            .ok_or(SubmitError::NotLeader)?;

        if derives_leases {
            self.has_proposed_ttls.store(true, Ordering::Relaxed);
            let proposal = self.mark_with_rules(proposal, command, Some(stamp));
            return self.submitter.submit_in_term(proposal, term).await;
        }

        // Decode the proposal, because `command` lacks the corrected timestamp.
        let mut command = proposal.command().map_err(|_| SubmitError::NotLeader)?;
        command.stamp(stamp);
        let proposal = Proposal::new(&command).map_err(|_| SubmitError::NotLeader)?;
        self.submitter.submit_in_term(proposal, term).await
    }

    /// Refuses all further proposals of other nodes, and waits until the earlier ones have been
    /// answered.
    pub(crate) async fn drain_forwarded_proposals(&self) {
        self.forwarded_calls.close();
        self.forwarded_calls.wait().await;
    }

    /// Proposes commands that another node forwarded. Returns the results in the same order.
    pub(crate) async fn propose_forwarded(&self, commands: Vec<Bytes>) -> Vec<Attempt> {
        // Take the token before checking `is_closed`, so that `drain_forwarded_proposals` waits for
        // every call that passes the check.
        let _in_progress = self.forwarded_calls.token();
        if self.forwarded_calls.is_closed() {
            // Raft is about to stop. It would drop the proposals without saying whether it has
            // appended them.
            return commands.iter().map(|_| Attempt::NotLeader).collect();
        }

        let deadline = Instant::now() + self.request_timeout;
        let is_large = |encoded: &Bytes| encoded.len() > Proposal::LARGE_BYTES;
        let has_large_command = commands.iter().any(is_large);
        let attempts = commands.into_iter().map(|encoded| async move {
            let Ok(_permit) = self.pending_permits.try_acquire() else {
                return Attempt::Failed(ProposeError::TooManyRequests);
            };

            // A command that cannot be decoded must not reach the log, because every node would
            // stop when applying it.
            let log_command = match format::decode_command(&encoded) {
                Ok(log_command) => log_command,
                Err(error) => {
                    tracing::warn!(%error, "cannot decode a command forwarded by another node");
                    return Attempt::Failed(ProposeError::NotUnderstood);
                }
            };

            let sent_at_ms = log_command.origin().map(|origin| origin.unix_ms);
            let (command, timestamp_ms) = match log_command {
                LogCommand::Plain(command) | LogCommand::Write { command, .. } => {
                    (Some(command), sent_at_ms)
                }
                // The timestamps of these commands are not corrected, because `correct_timestamp`
                // cannot encode such commands again.
                LogCommand::Amend(_) | LogCommand::RevokeLeases { .. } => (None, None),
                // Only the leader proposes data that is replicated from another cluster.
                // Likewise, only the leader decides which rules apply to a write.
                LogCommand::Copy { .. }
                | LogCommand::CopyLarge { .. }
                | LogCommand::WithQuotas { .. }
                | LogCommand::EndingLeases { .. }
                | LogCommand::DerivingLeases { .. } => {
                    return Attempt::Failed(ProposeError::NotUnderstood);
                }
            };

            self.propose_local(
                Proposal { encoded },
                command.as_ref(),
                timestamp_ms,
                deadline,
            )
            .await
        });
        poll_in_place(has_large_command, pin!(futures::future::join_all(attempts))).await
    }
}
