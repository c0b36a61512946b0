//! Sends and answers heartbeats without waiting for the disk or for other requests.
//!
//! openraft opens a stream for each heartbeat and each confirmation of a read, and responds in its
//! main task, which may be waiting for the disk. Here, they share one gRPC stream per peer, and a
//! follower responds immediately if the response does not depend on its disk.
//!
//! When it opens a stream, the leader sends a `LogSummary`, the terms of its log, so that a
//! follower can refuse a leader whose log conflicts with its own. `TermHistory` keeps a node's own
//! summary.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use kv_proto::peer::Frame;
use kv_wal::{Position, Wal};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, mpsc, oneshot},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use super::{Raft, closing::run_until_shutdown};
use crate::{
    consensus::peer::{
        connection::{AppendRpcResult, decode_append_response, open_append_stream, rpc_error},
        log_headers::request_with_summary,
        network::{Client, Network},
        release_gate::ReleaseGate,
    },
    format::{
        self,
        entry::position,
        types::{LogId, LogSummary, TypeConfig, Vote},
    },
};

/// Marks a stream of AppendEntries that carries only heartbeats.
const HEARTBEATS_HEADER: &str = "quorate-heartbeats";
/// Maximum number of unanswered heartbeats per stream.
const IN_FLIGHT_MAX: usize = 64;
/// Maximum number of heartbeats waiting for a follower's openraft, which does not need to see every
/// one.
const QUEUED_MAX: usize = 16;
/// For how long a follower does not pass identical heartbeats on to openraft. Reads cause thousands
/// of them a second.
const DEDUP_WINDOW: Duration = Duration::from_millis(5);

/// The contents of a heartbeat: the leader's vote, the follower's last acknowledged entry, and the
/// last committed entry.
type HeartbeatContent = (Vote, Option<LogId>, Option<LogId>);

/// The leader's side: the stream of heartbeats to one peer, and the term for which it was opened.
/// `None` until a stream is opened.
#[derive(Default)]
pub(crate) struct HeartbeatStream(Option<(mpsc::Sender<HeartbeatRequest>, u64)>);

struct HeartbeatRequest {
    heartbeat: AppendEntriesRequest<TypeConfig>,
    reply: oneshot::Sender<AppendRpcResult>,
}

impl HeartbeatStream {
    /// Opens a stream for the heartbeats of a term. `log` summarizes the leader's log. If the
    /// follower refuses it as conflicting, that is reported to the network's history.
    pub(crate) fn open(
        network: Network,
        client: Client,
        follower: u64,
        term: u64,
        log: LogSummary,
    ) -> HeartbeatStream {
        let (sender, receiver) = mpsc::channel(1);
        kv_process::spawn(run_stream(network, client, follower, log, receiver));
        HeartbeatStream(Some((sender, term)))
    }

    pub(crate) fn is_open_for_term(&self, term: u64) -> bool {
        matches!(&self.0, Some((sender, stream_term)) if *stream_term == term && !sender.is_closed())
    }

    /// Sends a heartbeat and waits for its response. Cancelling the call does not affect other
    /// heartbeats.
    #[expect(
        clippy::result_large_err,
        reason = "openraft's error has room for a member"
    )]
    pub(crate) async fn send(
        &mut self,
        heartbeat: AppendEntriesRequest<TypeConfig>,
        timeout: Duration,
    ) -> AppendRpcResult {
        let Some((sender, _)) = &self.0 else {
            return Err(rpc_error(&Status::unavailable("the stream is not open")));
        };

        let (reply, receiver) = oneshot::channel();
        if sender
            .try_send(HeartbeatRequest { heartbeat, reply })
            .is_err()
        {
            return Err(rpc_error(&Status::deadline_exceeded(
                "earlier heartbeats are still unanswered",
            )));
        }

        match tokio::time::timeout(timeout, receiver).await {
            Ok(Ok(response)) => response,
            Ok(Err(_)) => Err(rpc_error(&Status::unavailable("the stream has ended"))),
            Err(_) => Err(rpc_error(&Status::deadline_exceeded("no answer"))),
        }
    }
}

/// Sends heartbeats until the stream breaks or the [`HeartbeatStream`] is dropped.
async fn run_stream(
    network: Network,
    mut client: Client,
    follower: u64,
    log: LogSummary,
    mut heartbeats: mpsc::Receiver<HeartbeatRequest>,
) {
    let (frames, outgoing) = mpsc::channel(IN_FLIGHT_MAX);
    let mut request = request_with_summary(ReceiverStream::new(outgoing), Some(&log));
    request.metadata_mut().insert(
        HEARTBEATS_HEADER,
        tonic::metadata::MetadataValue::from_static("1"),
    );

    let timeout = network.timeouts().call();
    let responses = match open_append_stream(&mut client, request, timeout, network.history()).await
    {
        Ok(responses) => responses,
        Err(error) => {
            // Report the error to the first heartbeat. Later ones find the stream closed.
            if let Some(first) = heartbeats.recv().await {
                // The caller may have timed out.
                let _ = first.reply.send(Err(error));
            }
            return;
        }
    };

    let mut gate = ReleaseGate::new(network, client, follower, responses.metadata());
    let mut responses = responses.into_inner();

    // Responses arrive in the order of the heartbeats.
    let mut in_flight: VecDeque<oneshot::Sender<AppendRpcResult>> = VecDeque::new();
    loop {
        tokio::select! {
            response = responses.next() => {
                let (Some(response), Some(reply)) = (response, in_flight.pop_front()) else {
                    return;
                };
                let is_broken = response.is_err();
                let _ = reply.send(decode_append_response(response));
                if is_broken {
                    return;
                }
            }
            heartbeat = heartbeats.recv(), if in_flight.len() < IN_FLIGHT_MAX => {
                let Some(HeartbeatRequest { mut heartbeat, reply }) = heartbeat else { return };
                if gate.check_if_held().await {
                    heartbeat.leader_commit = None;
                }
                let Ok(payload) = format::encode(&heartbeat) else { return };
                if frames.try_send(Frame { payload }).is_err() {
                    return;
                }
                in_flight.push_back(reply);
            }
        }
    }
}

/// Whether a stream of AppendEntries carries only heartbeats. Older releases do not mark such
/// streams.
pub(crate) fn is_heartbeat_stream<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(HEARTBEATS_HEADER)
}

/// Answers heartbeats on a follower.
#[derive(Clone)]
pub(crate) struct HeartbeatResponder {
    raft: Raft,
    wal: Wal,
    queue_slots: Arc<Semaphore>,
    /// The last heartbeat that openraft was given, and when.
    last_forwarded: Arc<Mutex<Option<(HeartbeatContent, Instant)>>>,
    rollback_detected: CancellationToken,
}

impl HeartbeatResponder {
    /// Creates a responder for a running node.
    pub(crate) fn new(raft: Raft, wal: Wal) -> HeartbeatResponder {
        HeartbeatResponder {
            raft,
            wal,
            queue_slots: Arc::new(Semaphore::new(QUEUED_MAX)),
            last_forwarded: Arc::default(),
            rollback_detected: CancellationToken::new(),
        }
    }

    /// Resolves when a heartbeat has shown that this node has lost an entry. Heartbeats refer to
    /// the last entry that the node has confirmed to their sender.
    pub(crate) async fn wait_for_rollback(&self) {
        self.rollback_detected.cancelled().await;
    }

    /// Answers a heartbeat. Returns `None` if Raft has stopped, or if the heartbeat shows that this
    /// node has lost an entry, in which case the node must stop.
    pub(crate) async fn respond(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Option<AppendResult<TypeConfig>> {
        if !self.matches_stored_state(&request) {
            // The response may depend on the disk, so openraft has to produce it.
            let responses = self.raft.stream_append(stream::iter([request]));
            let response = std::pin::pin!(responses).next().await?.ok()?;
            test_only_bug!("older-disk-goes-on" => return Some(response));
            // A heartbeat refers to an entry that this node has acknowledged, so a conflict means
            // that its disk was rolled back.
            if let Err(AppendError::Conflict { log_id: lost, .. }) = response {
                tracing::error!(
                    "the log lacks entry {}, which this member has confirmed",
                    lost.index
                );
                self.rollback_detected.cancel();
                return None;
            }
            return Some(response);
        }

        let matched_log_id = request.prev_log_id;
        self.forward_to_raft(request);
        Some(Ok(matched_log_id))
    }

    /// Tells openraft who leads and what is committed, without waiting for it.
    fn forward_to_raft(&self, request: AppendEntriesRequest<TypeConfig>) {
        let content = (request.vote, request.prev_log_id, request.leader_commit);
        let mut last_forwarded = self.last_forwarded.lock();
        let is_duplicate =
            last_forwarded.is_some_and(|(last, at)| last == content && at.elapsed() < DEDUP_WINDOW);
        if is_duplicate {
            return;
        }

        if let Ok(permit) = self.queue_slots.clone().try_acquire_owned() {
            *last_forwarded = Some((content, Instant::now()));
            let raft = self.raft.clone();
            tokio::spawn(async move {
                run_until_shutdown(&raft, raft.append_entries(request)).await;
                drop(permit);
            });
        }
    }

    /// Whether this node's stored vote is for the sender, and its log has the entry that the
    /// heartbeat refers to.
    ///
    /// A vote for another candidate is stored in the log before that candidate receives it. So as
    /// long as the stored vote is for the sender, this node has not helped to elect a later leader,
    /// and that is all the response confirms.
    fn matches_stored_state(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let vote = self
            .wal
            .vote()
            .and_then(|vote| format::decode::<Vote>(&vote).ok());

        request.entries.is_empty()
            && request.vote.is_committed()
            && vote.as_ref() == Some(&request.vote)
            && request
                .prev_log_id
                .as_ref()
                .map(position)
                .is_none_or(|prev| self.is_logged(prev))
    }

    /// Whether the log has this entry, or has been purged up to its index.
    fn is_logged(&self, entry: Position) -> bool {
        match self.wal.position(entry.index) {
            Some(logged) => logged == entry,
            None => self
                .wal
                .purged()
                .is_some_and(|purged| purged.index >= entry.index),
        }
    }
}
