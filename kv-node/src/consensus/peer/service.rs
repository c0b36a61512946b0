//! The server side of the gRPC protocol between nodes.
//!
//! openraft responds to a vote or an append only after the log has reported it as durable. Calls
//! for another cluster or node are rejected before their content is read.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt, stream::Fuse};
use kv_proto::peer::{
    FetchSnapshotRequest, Frame, ProposeRequest, ProposeResponse, ReadIndexRequest,
    ReadIndexResponse, SnapshotProgressRequest, SnapshotProgressResponse,
    peer_server::{Peer, PeerServer},
};
use kv_store::{SnapshotEncoding, SnapshotHeader, Store};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status, Streaming, service::interceptor::InterceptedService};

use super::{
    commit_interest, delayed_acks,
    log_headers::{read_summary, require_caller_follows_leader, set_summary},
    network::{CLUSTER_HEADER, TARGET_HEADER, caller_id},
    release_gate,
};
use crate::{
    consensus::{
        raft::{
            Raft, elections,
            forks::PeerLogs,
            guards,
            heartbeats::{self, HeartbeatResponder},
            leader::LeaderContact,
            promises::{Promise, Promises},
            snapshot_transfer::{
                receive::{ReceivePermit, SnapshotReceiver},
                send,
                transfers::SnapshotTransfers,
            },
            state_machine::{Snapshot, SnapshotData},
            term_ack::TermAck,
            term_history::TermHistory,
        },
        read_index::ReadIndex,
        write::propose::Proposer,
    },
    data_dir::quota::SpaceMonitor,
    format::{
        self, FormatError, Record,
        entry::position,
        types::{Attempt, LogSummary, ProposeError, SnapshotMeta, TypeConfig, Vote},
    },
    runtime::blocking::spawn_blocking,
    telemetry::instruments::{Instruments, LastVote},
    watch::Hub,
};

/// How often a leader's request that is delayed for an election checks whether it may proceed.
const DELAYED_REQUEST_POLL_INTERVAL: Duration = Duration::from_millis(10);

type FrameStream = Pin<Box<dyn Stream<Item = Result<Frame, Status>> + Send>>;

/// The peer service behind the interceptor that checks the cluster ID and node ID of every call.
pub(crate) type GuardedPeerServer = InterceptedService<PeerServer<PeerService>, Guard>;

/// The service behind the peer port of a running node.
pub struct PeerService {
    pub(crate) raft: Raft,
    pub(crate) store: Store,
    /// Delivers events to watches.
    pub(crate) hub: Hub,
    pub(crate) proposer: Proposer,
    pub(crate) read_index: ReadIndex,
    pub(crate) leader_contact: LeaderContact,
    /// The votes and entries that peers have acknowledged, to detect a rolled-back disk.
    pub(crate) promises: Promises,
    /// What is known about the other members' logs, to detect forks.
    pub(crate) peer_logs: PeerLogs,
    pub(crate) space: SpaceMonitor,
    pub(crate) heartbeats: HeartbeatResponder,
    pub(crate) snapshot_receiver: SnapshotReceiver,
    pub(crate) transfers: SnapshotTransfers,
    pub(crate) instruments: Instruments,
    /// The newest version of the protocol whose log entries this node can apply.
    pub(crate) readable_protocol: u32,
    /// Ends the latest stream of entries from each member, by its ID.
    pub(crate) append_streams: Mutex<BTreeMap<u64, CancellationToken>>,
    /// Ends the streams and all calls into Raft, just before it is shut down.
    pub(crate) stop: CancellationToken,
}

/// Checks every call before its body is read.
pub(crate) type RequestCheck =
    Arc<dyn Fn(Request<()>) -> Result<Request<()>, Status> + Send + Sync>;

/// A `RequestCheck` as a tonic interceptor.
#[derive(Clone)]
pub struct Guard(RequestCheck);

impl tonic::service::Interceptor for Guard {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        (self.0)(request)
    }
}

impl PeerService {
    /// Registers a new stream of entries from `leader`, and ends its previous one. Returns the
    /// cancellation token of the new stream. `leader` is `None` if the caller has not sent its ID,
    /// and no stream is ended then.
    ///
    /// The leader cannot close an abandoned stream while that stream's flow-control window is full.
    /// If this node's disk is full, the leader opens a new stream every minute, and each old one
    /// would keep a window of data in memory.
    fn register_append_stream(&self, leader: Option<u64>) -> CancellationToken {
        let metrics = self.raft.server_metrics();
        let membership_config = metrics.borrow_watched().membership_config.clone();
        let members: Vec<u64> = membership_config
            .membership()
            .nodes()
            .map(|(id, _)| *id)
            .collect();

        let cancel = self.stop.child_token();
        if let Some(leader) = leader {
            replace_stream(
                &mut self.append_streams.lock(),
                leader,
                cancel.clone(),
                &members,
            );
        }
        cancel
    }

    /// Makes a call into Raft, unless it is being shut down.
    async fn call_raft<T>(
        &self,
        call: impl Future<Output = Result<T, impl std::fmt::Display>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(stopped_status("shutting down")),
            result = call => result.map_err(stopped_status),
        }
    }

    /// Waits until Raft responds. While it is blocked by a full disk, each new stream would add
    /// requests to its queue.
    async fn wait_for_raft(&self) -> Result<(), Status> {
        let (sender, receiver) = oneshot::channel();
        let ping = self.raft.external_request(move |_| {
            // The receiver is gone if the leader has cancelled its call.
            let _ = sender.send(());
        });
        self.call_raft(ping).await?;
        receiver.await.map_err(stopped_status)
    }

    /// The summary of the caller's log, if it has sent one.
    ///
    /// # Errors
    /// If the caller's history has forked from this node's. Raft must not see such a call: even its
    /// term could depose a leader.
    fn check_caller_log<T>(&self, request: &Request<T>) -> Result<Option<LogSummary>, Status> {
        let log = read_summary(request.metadata())?;
        if let Some(log) = &log {
            self.peer_logs.history().check_for_fork(log)?;
        }
        Ok(log)
    }

    /// Rejects a request for a vote or pre-vote that Raft must not grant. Returns `None` to let
    /// Raft decide.
    fn vote_rejection(
        &self,
        request: &VoteRequest<TypeConfig>,
        candidate_log: Option<LogSummary>,
    ) -> Option<VoteResponse<TypeConfig>> {
        let candidate_end = request
            .last_log_id
            .as_ref()
            .map(position)
            .map(|end| (end.term, end.index));
        // Release 0.1.4 can send a summary that ends too early. Without a usable summary, only the
        // candidate's last entry is known.
        let candidate_log = candidate_log
            .filter(|log| log.last_term_and_index() >= candidate_end)
            .or(candidate_end.map(|(term, index)| LogSummary::from_last_entry(term, index)))
            .unwrap_or_default();

        let local_log = self.peer_logs.history().summary();
        let local_end = local_log.and_then(|log| log.last_term_and_index());
        // Raft itself rejects a candidate whose log is behind, and its response speeds up the
        // election. For such a candidate, and for one that this node may elect, only the usual
        // check for a live leader remains.
        let is_candidate_behind = candidate_end < local_end;
        if is_candidate_behind || self.peer_logs.may_vote_for_candidate(&candidate_log) {
            return elections::vote_rejection(&self.raft, &self.leader_contact, request);
        }

        // Raft might grant the vote, but the candidate may lack acknowledged writes, or the cluster
        // has continued with a history that differs from this node's.
        let vote = self.raft.server_metrics().borrow_watched().vote;
        let last_log_id = None;
        let is_granted = false;
        Some(VoteResponse::new(vote, last_log_id, is_granted))
    }

    /// The response that opens a stream of entries or heartbeats.
    fn open_stream(&self, frames: FrameStream) -> Response<FrameStream> {
        let mut response = Response::new(frames);
        release_gate::set_protocol(response.metadata_mut(), self.readable_protocol);
        response
    }

    /// Answers each heartbeat of a stream.
    fn respond_to_heartbeats(&self, leader: LeaderStream) -> FrameStream {
        let state = (leader, self.heartbeats.clone());
        let responses = futures::stream::unfold(state, |(mut leader, heartbeats)| async move {
            let response = match leader.next().await? {
                Ok(heartbeat) => heartbeats.respond(heartbeat).await,
                Err(status) => return Some((Err(status), (leader, heartbeats))),
            };
            let response = response.ok_or_else(|| stopped_status("Raft has ended"));
            Some((
                response.and_then(|response| encode(&response)),
                (leader, heartbeats),
            ))
        });
        Box::pin(responses.take_until(self.stop.clone().cancelled_owned()))
    }

    /// Creates a tonic server that accepts only calls for this cluster and this node.
    pub(crate) fn into_server(self, cluster_id: u64, node_id: u64) -> GuardedPeerServer {
        let request_check: RequestCheck =
            Arc::new(move |request| check_destination(request, cluster_id, node_id));
        let server = PeerServer::new(self)
            .max_decoding_message_size(format::MAX_FRAME_BYTES)
            // One response can hold the results of many forwarded requests.
            .max_encoding_message_size(usize::MAX);
        InterceptedService::new(server, Guard(request_check))
    }
}

/// A stream of AppendEntries from a leader. Each request counts as contact with the leader.
struct LeaderStream {
    frames: Fuse<Streaming<Frame>>,
    leader_contact: LeaderContact,
    promises: Promises,
    history: TermHistory,
    /// The summary of the leader's log; `None` if its release does not send one.
    log: Option<LogSummary>,
    /// The term of the leader's last request.
    term: Option<u64>,
}

impl Drop for LeaderStream {
    /// Checks the unread frames for a connection error. When the connection breaks, this stream is
    /// dropped with the responses, usually before the error has been read.
    fn drop(&mut self) {
        while let Some(Some(frame)) = self.frames.next().now_or_never() {
            if let Err(status) = frame {
                return self.record_disconnect(&status);
            }
        }
    }
}

impl LeaderStream {
    fn new(
        service: &PeerService,
        frames: Streaming<Frame>,
        log: Option<LogSummary>,
    ) -> LeaderStream {
        LeaderStream {
            frames: frames.fuse(),
            leader_contact: service.leader_contact.clone(),
            promises: service.promises.clone(),
            history: service.peer_logs.history().clone(),
            log,
            term: None,
        }
    }

    fn record_disconnect(&self, status: &Status) {
        // `Cancelled` means that the leader closed the stream deliberately. A crash of the leader
        // produces a different status.
        if status.code() != Code::Cancelled
            && let Some(term) = self.term
        {
            self.leader_contact.record_disconnect(term);
        }
    }

    /// Returns the next request, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<Result<AppendEntriesRequest<TypeConfig>, Status>> {
        let frame = match self.frames.next().await? {
            Ok(frame) => frame,
            Err(status) => {
                self.record_disconnect(&status);
                return Some(Err(status));
            }
        };

        let request = format::peer::decode_append(&frame.payload)
            // Works around openraft #2245: the commit index can be from after the request's term.
            .map(guards::strip_later_term_commit)
            .map_err(decode_error_status);
        if let Ok(request) = &request {
            // Raft must not see a leader whose log has forked from this node's.
            if let Err(forked) = self.history.admit_leader(&request.vote, self.log.as_ref()) {
                return Some(Err(forked.into()));
            }

            let term = request.vote.leader_id.term;
            let committed = request.leader_commit.map_or(0, |id| id.index);
            self.leader_contact
                .record_contact(request.vote.leader_id, committed);
            let is_new_term = self.term != Some(term);
            self.term = Some(term);
            if is_new_term {
                // Record only the leader's vote for itself. Its entries may not be durable yet,
                // because it sends them before it stores them.
                self.promises
                    .record(request.vote.leader_id.voted_for, Promise::from_vote(term));
            }

            // While this node tries to replace a leader that it cannot reach, delay that leader's
            // requests, because each of them would cancel the pre-vote.
            while self.leader_contact.should_delay_request(term) {
                tokio::time::sleep(DELAYED_REQUEST_POLL_INTERVAL).await;
            }
        }
        Some(request)
    }
}

/// Receives a snapshot from the leader, has Raft install it, and returns Raft's response.
async fn receive_snapshot(
    raft: Raft,
    store: Store,
    mut permit: ReceivePermit,
    request: Request<Streaming<Frame>>,
    history: TermHistory,
    stop: CancellationToken,
) -> Result<Frame, Status> {
    let log = read_summary(request.metadata())?;
    let mut frames = request.into_inner();
    let first = frames
        .message()
        .await?
        .ok_or_else(|| Status::invalid_argument("empty snapshot"))?;
    let (vote, meta, header): (Vote, SnapshotMeta, SnapshotHeader) = decode(&first.payload)?;
    // Reject a leader whose log has forked from this node's.
    history.admit_leader(&vote, log.as_ref())?;

    tracing::info!(%meta, "receiving a snapshot");
    let prepared = permit.receive(&store, header, frames, &stop).await?;

    // Check again, because this node may have followed another leader during the transfer.
    history.admit_leader(&vote, log.as_ref())?;
    let snapshot = Snapshot {
        meta,
        snapshot: SnapshotData::Received(Box::new(prepared)),
    };
    let response = raft.install_full_snapshot(vote, snapshot).await;
    encode(&response.map_err(stopped_status)?)
}

fn check_destination(
    request: Request<()>,
    cluster_id: u64,
    node_id: u64,
) -> Result<Request<()>, Status> {
    for (header, expected, kind) in [
        (CLUSTER_HEADER, cluster_id, "cluster"),
        (TARGET_HEADER, node_id, "node"),
    ] {
        let actual = request
            .metadata()
            .get(header)
            .and_then(|value| value.to_str().ok());
        if actual.and_then(|id| id.parse().ok()) != Some(expected) {
            let actual = actual.unwrap_or("none");
            return Err(Status::failed_precondition(format!(
                "this call is for {kind} {actual}, but this is {kind} {expected}"
            )));
        }
    }
    Ok(request)
}

fn decode<T: Record>(frame: &[u8]) -> Result<T, Status> {
    format::decode(frame).map_err(decode_error_status)
}

/// With `FailedPrecondition`, the sender pauses before it calls this node again (see `rpc_error`).
fn decode_error_status(error: FormatError) -> Status {
    Status::failed_precondition(error.to_string())
}

fn encode<T: Record>(value: &T) -> Result<Frame, Status> {
    let payload = format::encode(value).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Frame { payload })
}

fn stopped_status(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("etcdserver: server stopped: {error}"))
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AppendStream = FrameStream;
    type FetchSnapshotStream = FrameStream;

    async fn append(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<FrameStream>, Status> {
        let log = self.check_caller_log(&request)?;
        if heartbeats::is_heartbeat_stream(&request) {
            let leader = LeaderStream::new(self, request.into_inner(), log);
            return Ok(self.open_stream(self.respond_to_heartbeats(leader)));
        }

        self.wait_for_raft().await?;
        let cancel = self.register_append_stream(caller_id(request.metadata().as_ref()));
        // A notice tells the leader whether clients of this node are waiting for commits.
        let wants_notices = commit_interest::are_notices_requested(&request);
        let leader = LeaderStream::new(self, request.into_inner(), log);
        let space = self.space.clone();

        // A broken stream or frame ends the input. Earlier requests are still answered, and then
        // the leader receives the error.
        let input_error = Arc::new(OnceLock::new());
        let error_slot = input_error.clone();
        let requests = futures::stream::unfold(leader, move |mut leader| {
            let space = space.clone();
            let error_slot = error_slot.clone();
            async move {
                // Not reading slows the leader down until the disk has caught up.
                space.wait_for_log_queue().await;
                match leader.next().await? {
                    Ok(request) => Some((request, leader)),
                    Err(status) => {
                        tracing::debug!(%status, "append stream ended");
                        let _ = error_slot.set(status);
                        None
                    }
                }
            }
        });
        let requests = requests.take_until(cancel.clone().cancelled_owned());

        // An acknowledgement that repeats the previous one is sent together with the next.
        let responses =
            delayed_acks::delay_duplicate_acks(self.raft.stream_append(requests)).map(|response| {
                match response {
                    Ok(result) => encode(&result),
                    Err(fatal) => Err(stopped_status(fatal)),
                }
            });
        let final_error = futures::stream::once(async move { input_error.get().cloned().map(Err) });
        let responses = responses
            .chain(final_error.filter_map(std::future::ready))
            .take_until(cancel.cancelled_owned());
        if !wants_notices {
            return Ok(self.open_stream(Box::pin(responses)));
        }

        let commit_interest = self.read_index.commit_interest().clone();
        let hub = self.hub.clone();
        let frames = commit_interest.insert_notices(responses, move || hub.has_watches());
        Ok(self.open_stream(Box::pin(frames)))
    }

    async fn vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let log = self.check_caller_log(&request)?;
        let request: VoteRequest<TypeConfig> = decode(&request.get_ref().payload)?;
        // After a leader transfer, the request must name the vote of the previous leader.
        let request = elections::with_transfer_source(&self.raft, request);
        let candidate = request.vote.leader_id;
        let candidate_last = request.last_log_id;

        let response = match self.vote_rejection(&request, log) {
            Some(rejection) => rejection,
            None => self.call_raft(self.raft.vote(request)).await?,
        };

        // If this node has a longer log than the candidate, it may be the only one that can win, so
        // the old leader must not keep it from campaigning.
        let has_longer_log =
            elections::record_vote_response(&self.leader_contact, candidate_last, &response);
        if has_longer_log {
            elections::abandon_leader(&self.raft, &self.leader_contact, candidate.term);
        }
        self.instruments.record_vote(LastVote {
            term: candidate.term,
            candidate: candidate.voted_for,
            granted: response.vote_granted,
        });
        Ok(Response::new(encode(&response)?))
    }

    async fn pre_vote(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        let log = self.check_caller_log(&request)?;
        let request: VoteRequest<TypeConfig> = decode(&request.get_ref().payload)?;
        let candidate_last = request.last_log_id;

        // A leader that asks for a pre-vote has stepped down.
        elections::detect_leader_step_down(&self.raft, &self.leader_contact, &request);
        let response = match self.vote_rejection(&request, log) {
            Some(rejection) => rejection,
            None => {
                // Keep a leader that this node does not reach from disturbing the election.
                elections::delay_leader_requests(&self.raft, &self.leader_contact);
                self.call_raft(self.raft.pre_vote(request)).await?
            }
        };

        elections::record_vote_response(&self.leader_contact, candidate_last, &response);
        Ok(Response::new(encode(&response)?))
    }

    async fn transfer_leader(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        self.check_caller_log(&request)?;
        let transfer: TransferLeaderRequest<TypeConfig> = decode(&request.get_ref().payload)?;
        self.leader_contact
            .record_transfer(transfer.from_leader().leader_id.term);
        let response = self
            .call_raft(self.raft.handle_transfer_leader(transfer))
            .await?;
        Ok(Response::new(encode(&response)?))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<Frame>>,
    ) -> Result<Response<Frame>, Status> {
        let permit = self.snapshot_receiver.try_acquire()?;
        let raft = self.raft.clone();
        let store = self.store.clone();
        let stop = self.stop.clone();
        let history = self.peer_logs.history().clone();

        // If the connection breaks, the call is cancelled, but this task continues and keeps the
        // received part.
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => Err(stopped_status("shutting down")),
                response = receive_snapshot(raft, store, permit, request, history, stop.clone()) => response,
            }
        });

        let response = task
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        response.map(Response::new)
    }

    async fn snapshot_progress(
        &self,
        request: Request<SnapshotProgressRequest>,
    ) -> Result<Response<SnapshotProgressResponse>, Status> {
        let header: SnapshotHeader = decode(&request.get_ref().header)?;
        let permit = self.snapshot_receiver.try_acquire()?;
        let partial = permit.partial_install(&header);
        let progress = partial
            .ok_or_else(|| Status::not_found("no part of this snapshot has been received"))?
            .progress();

        Ok(Response::new(SnapshotProgressResponse {
            chunks: progress.chunks,
            hash: Bytes::copy_from_slice(&progress.hash),
        }))
    }

    async fn fetch_snapshot(
        &self,
        request: Request<FetchSnapshotRequest>,
    ) -> Result<Response<FrameStream>, Status> {
        self.check_caller_log(&request)?;
        // Callers that cannot read compressed records do not send this header.
        let encoding = if request.metadata().contains_key(send::ACCEPT_PACKED_HEADER) {
            SnapshotEncoding::Packed
        } else {
            SnapshotEncoding::Plain
        };

        let store = self.store.clone();
        let view = spawn_blocking(move || store.snapshot())
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map_err(|fault| Status::internal(fault.to_string()))?;

        let header = encode(&view.header_in(encoding));
        let header_frame = futures::stream::once(std::future::ready(header));
        let resume_from = None;
        let chunks = send::chunk_stream(
            Arc::new(view),
            encoding,
            resume_from,
            self.transfers.rate_limiter(),
        );
        let mut response = Response::new(Box::pin(header_frame.chain(chunks)) as FrameStream);
        set_summary(
            response.metadata_mut(),
            self.peer_logs.history().summary().as_ref(),
        );
        Ok(response)
    }

    async fn propose(
        &self,
        request: Request<ProposeRequest>,
    ) -> Result<Response<ProposeResponse>, Status> {
        require_caller_follows_leader(&request, self.peer_logs.history())?;
        let outcomes = self
            .proposer
            .propose_forwarded(request.into_inner().commands)
            .await;

        let outcomes = outcomes.iter().map(|outcome| {
            // A result that cannot be encoded must not fail the call, because all its requests have
            // been executed. `ConnectionLost` reports that one outcome as unknown.
            let frame = encode(outcome).or_else(|status| {
                tracing::warn!(%status, "cannot send the result of a request that another node forwarded");
                encode(&Attempt::Failed(ProposeError::ConnectionLost))
            });
            frame.map(|frame| frame.payload)
        });

        Ok(Response::new(ProposeResponse {
            outcomes: outcomes.collect::<Result<_, _>>()?,
            applied_index: Some(self.read_index.applied_index()),
        }))
    }

    async fn read_index(
        &self,
        request: Request<ReadIndexRequest>,
    ) -> Result<Response<ReadIndexResponse>, Status> {
        require_caller_follows_leader(&request, self.peer_logs.history())?;
        // A `TermAck` states that the follower has voted in no later term.
        let index = self
            .read_index
            .confirm_for_follower(TermAck::from_request(&request))
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Response::new(ReadIndexResponse { index }))
    }
}

/// Cancels the previous stream of `leader`, and drops the tokens of removed members. The leader's
/// token is always kept, because a node that is catching up may not know it as a member yet.
fn replace_stream(
    streams: &mut BTreeMap<u64, CancellationToken>,
    leader: u64,
    token: CancellationToken,
    members: &[u64],
) {
    streams.retain(|id, _| *id == leader || members.contains(id));
    if let Some(previous) = streams.insert(leader, token) {
        previous.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_stream_drops_the_tokens_of_removed_members() {
        let mut streams = BTreeMap::from([1_u64, 2, 3].map(|id| (id, CancellationToken::new())));
        let previous = streams[&3].clone();

        replace_stream(&mut streams, 3, CancellationToken::new(), &[2]);
        assert!(previous.is_cancelled());
        assert_eq!(streams.into_keys().collect::<Vec<_>>(), [2, 3]);
    }
}
