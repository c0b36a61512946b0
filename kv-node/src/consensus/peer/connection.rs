//! A connection to a peer, as openraft uses it.
//!
//! AppendEntries is one long-lived bidirectional stream per follower, pipelined. Heartbeats and
//! snapshots ([`crate::consensus::raft::snapshot_transfer::send`]) have their own connections, so
//! that they do not wait behind a full stream of entries.
//!
//! Two checks detect members whose disks were rolled back. A `Promise` records the term and index
//! that a peer has acknowledged, and is broken if the peer later lacks that entry. Requests also
//! carry a summary of the sender's log, so that the receiver can reject a forked history.

use std::{error::Error, time::Duration};

use futures::{FutureExt, Stream, StreamExt};
use kv_proto::peer::Frame;
use openraft::{
    OptionalSend, RPCTypes,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, Timeout, Unreachable},
    network::{Backoff, NetBackoff, NetStreamAppend, NetTransferLeader, NetVote, RPCOption},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{IntoStreamingRequest, Request, Response, Status, Streaming};

use super::{
    commit_interest::{self, InterestNotice},
    deadlines::MessageSize,
    flow::AppendFlow,
    log_headers::{self, request_with_summary},
    network::{Client, Network},
    release_gate::ReleaseGate,
};
use crate::{
    consensus::raft::{
        heartbeats::HeartbeatStream,
        log_store::LogExtent,
        promises::{Promise, Promises},
        snapshot_transfer::transfers::SnapshotTransfers,
        term_history::TermHistory,
    },
    format::{
        self, Record,
        types::{LogSummary, Member, TypeConfig},
    },
};

/// A stream of AppendEntries ends if its requests are not answered for one to two of these periods.
const RESPONSE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// One connection to one peer, used by one task of openraft.
pub struct Connection {
    network: Network,
    target: u64,
    /// The addresses that `client` was created for.
    peer_urls: Vec<String>,
    client: Result<Client, Status>,
    /// Set on connections for heartbeats.
    heartbeats: Option<HeartbeatStream>,
}

impl Connection {
    /// Creates a connection to a member.
    pub(crate) fn new(network: Network, target: u64, member: &Member) -> Connection {
        Connection::open(network, target, member, None)
    }

    /// Creates a connection to a member that only carries heartbeats.
    pub(crate) fn for_heartbeats(network: Network, target: u64, member: &Member) -> Connection {
        Connection::open(network, target, member, Some(HeartbeatStream::default()))
    }

    fn open(
        network: Network,
        target: u64,
        member: &Member,
        heartbeats: Option<HeartbeatStream>,
    ) -> Connection {
        // The size of the messages determines the ping timeout of the connection.
        let message_size = match heartbeats {
            Some(_) => MessageSize::Small,
            None => MessageSize::Any,
        };
        let transport = network.transport(target, member, message_size);

        Connection {
            client: transport.map(|transport| network.client(target, transport)),
            network,
            target,
            peer_urls: member.peer_urls.clone(),
            heartbeats,
        }
    }

    pub(crate) fn snapshot_transfers(&self) -> &SnapshotTransfers {
        self.network.snapshot_transfers()
    }

    /// Notes that the peer has installed a snapshot, so that it is not sent another one.
    pub(crate) fn record_installed_snapshot(&self) {
        self.network.held_followers().remove(self.target);
    }

    /// The gRPC client. Reconnects first if the member's addresses have changed.
    #[expect(
        clippy::result_large_err,
        reason = "openraft's error has room for a member"
    )]
    pub(crate) fn client(&mut self) -> Result<Client, RPCError<TypeConfig>> {
        if let Some(member) = self
            .network
            .member_with_changed_urls(self.target, &self.peer_urls)
        {
            let heartbeats = self.heartbeats.as_ref().map(|_| HeartbeatStream::default());
            *self = Connection::open(self.network.clone(), self.target, &member, heartbeats);
        }
        self.client.clone().map_err(|status| rpc_error(&status))
    }

    /// The summary of this node's log for its followers in `term`. Fails if it no longer leads in
    /// that term.
    #[expect(
        clippy::result_large_err,
        reason = "openraft's error has room for a member"
    )]
    pub(crate) fn summary_as_leader(&self, term: u64) -> Result<LogSummary, RPCError<TypeConfig>> {
        let summary = self.network.history().summary_as_leader(term);
        summary.ok_or_else(|| rpc_error(&Status::unavailable("this node no longer leads")))
    }

    /// Sends a request and returns the response, each encoded as a frame.
    #[expect(
        clippy::result_large_err,
        reason = "openraft's error has room for a member"
    )]
    async fn call<Req, Resp, F>(
        &mut self,
        kind: RPCTypes,
        request: &Req,
        send: impl FnOnce(Client, Request<Frame>) -> F,
    ) -> Result<Resp, RPCError<TypeConfig>>
    where
        Req: Record,
        Resp: Record,
        F: Future<Output = Result<Response<Frame>, Status>>,
    {
        let frame = Frame {
            payload: format::encode(request).map_err(|e| network_error(&e))?,
        };
        let frame = request_with_summary(frame, self.network.history().summary().as_ref());

        let timeout = self.network.timeouts().call();
        match tokio::time::timeout(timeout, send(self.client()?, frame)).await {
            Ok(Ok(response)) => {
                format::decode(&response.into_inner().payload).map_err(|e| network_error(&e))
            }
            Ok(Err(status)) => Err(handle_rejection(&status, self.network.history())),
            Err(_) => {
                let target = self.target;
                Err(RPCError::Timeout(Timeout {
                    action: kind,
                    id: target,
                    target,
                    timeout,
                }))
            }
        }
    }
}

pub(crate) fn network_error<E: Error + 'static>(error: &E) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

/// After `Unreachable`, openraft pauses before it calls the peer again. After any other error, it
/// retries immediately.
pub(crate) fn rpc_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        tonic::Code::Unavailable | tonic::Code::FailedPrecondition => {
            RPCError::Unreachable(Unreachable::new(status))
        }
        _ => network_error(status),
    }
}

/// Like [`rpc_error`], but also records a forked history. The peer may not know this node's
/// address, so this node must start the log comparison.
fn handle_rejection(status: &Status, history: &TermHistory) -> RPCError<TypeConfig> {
    if log_headers::is_fork_rejection(status) {
        history.report_conflict();
    }
    rpc_error(status)
}

impl NetBackoff<TypeConfig> for Connection {
    /// Returns `None`, so that openraft uses the backoff from its configuration.
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

/// Opens a stream of AppendEntries.
#[expect(
    clippy::result_large_err,
    reason = "openraft's error has room for a member"
)]
pub(crate) async fn open_append_stream(
    client: &mut Client,
    frames: impl IntoStreamingRequest<Message = Frame>,
    timeout: Duration,
    history: &TermHistory,
) -> Result<Response<Streaming<Frame>>, RPCError<TypeConfig>> {
    match tokio::time::timeout(timeout, client.append(frames)).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(status)) => Err(handle_rejection(&status, history)),
        Err(_) => Err(rpc_error(&Status::unavailable("no answer"))),
    }
}

pub(crate) type AppendRpcResult = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

#[expect(
    clippy::result_large_err,
    reason = "openraft's error has room for a member"
)]
pub(crate) fn decode_append_response(response: Result<Frame, Status>) -> AppendRpcResult {
    match response {
        Ok(frame) => format::decode(&frame.payload).map_err(|e| network_error(&e)),
        Err(status) => Err(rpc_error(&status)),
    }
}

/// Records the index that a follower acknowledges to the leader of `term`. A follower that has lost
/// an acknowledged entry is reported as unreachable: openraft would neither resend the entry nor
/// lower the follower's match index.
#[expect(
    clippy::result_large_err,
    reason = "openraft's error has room for a member"
)]
fn track_acknowledgement(
    promises: &Promises,
    target: u64,
    term: u64,
    response: AppendRpcResult,
) -> AppendRpcResult {
    test_only_bug!("older-disk-goes-on" => return response);
    match &response {
        // Only a response that confirms an entry is a promise. One without an entry may be sent
        // before the follower has stored its vote.
        Ok(Ok(Some(confirmed))) => {
            let index = Some(confirmed.index);
            promises.record(target, Promise { term, index });
        }
        Ok(Err(AppendError::Conflict {
            log_id: missing, ..
        })) if promises.is_broken(target, term, missing.index) => {
            let lost = Status::unavailable("the peer has lost entries that it had confirmed");
            return Err(rpc_error(&lost));
        }
        Ok(_) | Err(_) => {}
    }
    response
}

impl Connection {
    /// Sends the first request of `input` on the heartbeat stream, which is reopened if it is
    /// not open for the request's term. Returns a stream with the single response.
    #[expect(
        clippy::result_large_err,
        reason = "openraft's error has room for a member"
    )]
    async fn send_heartbeat<'s, S>(
        &mut self,
        mut input: S,
    ) -> Result<BoxStream<'s, AppendRpcResult>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        let Some(request) = input.next().await else {
            return Ok(Box::pin(futures::stream::empty()));
        };

        // A heartbeat's `prev_log_id` is the last entry that the follower has acknowledged, through
        // either AppendEntries or a snapshot.
        let term = request.vote.leader_id.term;
        let index = request.prev_log_id.map(|id| id.index);
        if index.is_some() {
            self.network
                .promises()
                .record(self.target, Promise { term, index });
        }

        let client = self.client()?;
        let timeout = self.network.timeouts().call();
        let is_stream_open = self
            .heartbeats
            .as_ref()
            .is_some_and(|heartbeat_stream| heartbeat_stream.is_open_for_term(term));
        if !is_stream_open {
            let summary = self.summary_as_leader(term)?;
            self.heartbeats = Some(HeartbeatStream::open(
                self.network.clone(),
                client,
                self.target,
                term,
                summary,
            ));
        }

        let heartbeat_stream = self.heartbeats.get_or_insert_default();
        let sent_at = Instant::now();
        let response = heartbeat_stream.send(request, timeout).await;
        let response = track_acknowledgement(self.network.promises(), self.target, term, response);
        self.network
            .record_heartbeat(self.target, response.is_ok().then(|| sent_at.elapsed()));
        Ok(Box::pin(futures::stream::once(std::future::ready(
            response,
        ))))
    }
}

impl NetStreamAppend<TypeConfig> for Connection {
    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<
            BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>,
            RPCError<TypeConfig>,
        >,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.heartbeats.is_some() {
                return self.send_heartbeat(input).await;
            }

            // After a failure, openraft backs off by delaying the first request of `input`. So wait
            // for that request before connecting, or a dead peer would be retried without a pause.
            let Some(first) = input.next().await else {
                return Ok(Box::pin(futures::stream::empty()) as BoxStream<'s, _>);
            };

            let mut client = self.client()?;
            test_only_bug!("unanswered-append-counts" => return Ok(append_without_waiting(client, first, input)));
            let promises = self.network.promises().clone();
            let target = self.target;
            let term = first.vote.leader_id.term;
            let summary = self.summary_as_leader(term)?;

            let flow = AppendFlow::default();
            let cancel = CancellationToken::new();
            let responses_dropped = cancel.clone().cancelled_owned();
            let cancel_guard = cancel.drop_guard();

            let requests = futures::stream::once(std::future::ready(first)).chain(input);
            let (gate_sender, gate) = oneshot::channel();
            let requests = pass_through_gate(requests, gate);
            // A request that cannot be encoded ends the stream. openraft gets no response and
            // retries.
            let frames = flow
                .clone()
                .schedule_requests(requests, self.network.log_extent().subscribe())
                .map(|request| format::encode(&request))
                .scan((), |(), frame| {
                    let frame = frame.inspect_err(
                        |error| tracing::error!(%error, "cannot encode AppendEntries"),
                    );
                    std::future::ready(frame.ok().map(|payload| Frame { payload }))
                });
            // Without `take_until`, HTTP/2 would keep consuming requests that belong to the next
            // stream. It must be the outermost adapter, because the inner ones may wait without
            // polling their input.
            let frames = throttle_learner(self.network.clone(), self.target, Box::pin(frames))
                .take_until(responses_dropped);

            let mut request = request_with_summary(frames, Some(&summary));
            // Asks the follower to say whether any of its clients waits for commits. If none does,
            // `flow` need not announce each commit in a separate request.
            commit_interest::request_notices(&mut request);
            let timeout = self.network.timeouts().call();
            let responses =
                open_append_stream(&mut client, request, timeout, self.network.history()).await?;

            let mut gate =
                ReleaseGate::new(self.network.clone(), client, target, responses.metadata());
            if gate.check_if_held().await {
                let held = Status::unavailable("the peer's release cannot read the log");
                return Err(rpc_error(&held));
            }
            // The receiver is gone only if the stream has failed, which its responses report.
            let _ = gate_sender.send(gate);

            let responses = extract_notices(responses.into_inner(), flow.clone());
            let log = self.network.log_extent().subscribe();
            #[expect(
                clippy::result_large_err,
                reason = "openraft's error has room for a member"
            )]
            let responses = responses.map(move |response| {
                track_acknowledgement(&promises, target, term, decode_append_response(response))
            });
            let responses = end_on_stall(responses, flow.clone(), log, cancel_guard);
            Ok(Box::pin(responses.inspect(move |_| flow.record_response())) as BoxStream<'s, _>)
        })
    }
}

/// Yields no request until the follower has stated its version, and ends at the first one that the
/// gate does not admit. openraft then opens a new stream.
fn pass_through_gate(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    gate: oneshot::Receiver<ReleaseGate>,
) -> BoxStream<'static, AppendEntriesRequest<TypeConfig>> {
    let admitted = gate.map(|gate| match gate {
        Ok(gate) => requests
            .scan(gate, |gate, request| {
                std::future::ready(gate.admit(request))
            })
            .left_stream(),
        Err(_) => futures::stream::empty().right_stream(),
    });
    Box::pin(admitted.flatten_stream())
}

/// Passes the follower's notices to `flow`, and yields only the responses.
fn extract_notices(
    frames: Streaming<Frame>,
    flow: AppendFlow,
) -> impl Stream<Item = Result<Frame, Status>> + Send + Unpin {
    frames.filter(move |frame| {
        let notice = frame.as_ref().ok().and_then(InterestNotice::from_frame);
        if let Some(notice) = notice {
            flow.record_notice(notice);
        }
        std::future::ready(notice.is_none())
    })
}

/// Ends a stream whose requests are not answered, for example because the follower's disk is full.
/// openraft keeps all entries that it is sending, so the leader's log would grow until the leader's
/// disk is full as well. For the same reason, a stream ends if its follower is so slow that it
/// needs entries that the leader must purge (`forced_purge_index`). `cancel_guard` ends the
/// requests when the responses are dropped.
fn end_on_stall(
    responses: impl Stream<Item = AppendRpcResult> + Send + Unpin,
    flow: AppendFlow,
    log: watch::Receiver<LogExtent>,
    cancel_guard: DropGuard,
) -> impl Stream<Item = AppendRpcResult> + Send {
    futures::stream::unfold(
        Some((responses, flow, log, cancel_guard)),
        |state| async move {
            // The state is `None` once an error has ended the stream.
            let (mut responses, flow, log, cancel_guard) = state?;
            let mut was_pending_at_last_check = false;
            loop {
                match tokio::time::timeout(RESPONSE_CHECK_INTERVAL, responses.next()).await {
                    Ok(response) => {
                        let response = response?;
                        let purge_index = log.borrow().forced_purge_index;
                        if let Ok(Ok(confirmed)) = &response
                            && confirmed.map_or(0, |id| id.index) < purge_index
                        {
                            let behind = Status::unavailable(
                                "the peer is too far behind, and needs a snapshot",
                            );
                            return Some((Err(rpc_error(&behind)), None));
                        }
                        return Some((response, Some((responses, flow, log, cancel_guard))));
                    }
                    Err(_) if was_pending_at_last_check && !flow.is_idle() => {
                        let stuck = Status::unavailable("the peer is not storing entries");
                        return Some((Err(rpc_error(&stuck)), None));
                    }
                    // A request may have been sent just now, so it gets a whole further interval.
                    Err(_) => was_pending_at_last_check = !flow.is_idle(),
                }
            }
        },
    )
}

/// Limits the rate at which entries are sent to a learner, which matters when it is far behind.
/// Voters have to catch up as fast as possible, because the cluster tolerates fewer failures until
/// then.
fn throttle_learner(
    network: Network,
    target: u64,
    frames: impl Stream<Item = Frame> + Send + Unpin + 'static,
) -> impl Stream<Item = Frame> + Send + 'static {
    let limiter = network.snapshot_transfers().rate_limiter();
    let state = (frames, network, limiter);
    futures::stream::unfold(
        state,
        move |(mut frames, network, mut limiter)| async move {
            let frame = frames.next().await?;
            if !network.is_voter(target) {
                limiter.acquire(frame.payload.len()).await;
            }
            Some((frame, (frames, network, limiter)))
        },
    )
}

impl NetVote<TypeConfig> for Connection {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let send = async |mut client: Client, frame| client.vote(frame).await;
        let response: Result<VoteResponse<_>, _> = self.call(RPCTypes::Vote, &request, send).await;
        test_only_bug!("vote-request-is-grant" if response.is_err() => return Ok(fake_granted_vote(&request)));

        if response
            .as_ref()
            .is_ok_and(|response| response.vote_granted)
        {
            let promise = Promise::from_vote(request.vote.leader_id.term);
            self.network.promises().record(self.target, promise);
        }
        response
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let send = async |mut client: Client, frame| client.pre_vote(frame).await;
        let response: Result<VoteResponse<_>, _> =
            self.call(RPCTypes::PreVote, &request, send).await;
        test_only_bug!("vote-request-is-grant" if response.is_err() => return Ok(fake_granted_vote(&request)));
        response
    }
}

impl NetTransferLeader<TypeConfig> for Connection {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let send = async |mut client: Client, frame| client.transfer_leader(frame).await;
        self.call(RPCTypes::TransferLeader, &request, send).await
    }
}

/// A deliberate bug for tests: the response of a peer that votes for this node.
#[cfg(feature = "planted")]
fn fake_granted_vote(request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
    let (last_log_id, is_granted) = (None, true);
    VoteResponse::new(request.vote, last_log_id, is_granted)
}

/// A deliberate bug for tests: sends requests and treats each as acknowledged immediately.
#[cfg(feature = "planted")]
fn append_without_waiting<'s, S>(
    mut client: Client,
    first: AppendEntriesRequest<TypeConfig>,
    input: S,
) -> BoxStream<'s, AppendRpcResult>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
{
    let (sender, frames) = tokio::sync::mpsc::channel(64);
    tokio::spawn(async move {
        let frames = tokio_stream::wrappers::ReceiverStream::new(frames);
        if let Ok(responses) = open_append_stream(
            &mut client,
            frames,
            RESPONSE_CHECK_INTERVAL,
            &TermHistory::default(),
        )
        .await
        {
            let mut responses = responses.into_inner();
            while responses.next().await.is_some() {}
        }
    });

    let requests = futures::stream::once(std::future::ready(first)).chain(input);
    Box::pin(requests.then(move |request| {
        let sender = sender.clone();
        async move {
            let last = request.entries.last().map(|entry| entry.log_id);
            let payload = format::encode(&request).unwrap_or_default();
            let _ = sender.send(Frame { payload }).await;
            Ok(Ok(last.or(request.prev_log_id)))
        }
    }))
}

#[cfg(test)]
mod tests {
    use kv_proto::peer::ReadIndexRequest;
    use openraft::RaftNetworkFactory;

    use super::*;
    use crate::{
        consensus::peer::network::tests::{CLOSED_PORT, plaintext_network},
        format::types::{LogId, Vote},
    };

    #[tokio::test(start_paused = true)]
    async fn a_stream_ends_if_its_requests_are_not_answered() {
        let flow = AppendFlow::default();
        let cancel_guard = CancellationToken::new().drop_guard();
        let (_extent, log) = watch::channel(LogExtent::default());
        let silence = futures::stream::pending();
        let mut responses = Box::pin(end_on_stall(
            silence,
            flow.clone(),
            log.clone(),
            cancel_guard,
        ));
        let idle = tokio::time::timeout(10 * RESPONSE_CHECK_INTERVAL, responses.next()).await;
        assert!(idle.is_err(), "there is nothing to answer");

        let request = AppendEntriesRequest {
            vote: Vote::new(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let mut requests = Box::pin(flow.schedule_requests(futures::stream::iter([request]), log));
        assert!(requests.next().await.is_some());
        assert!(responses.next().await.unwrap().is_err());
        assert!(responses.next().await.is_none());
    }

    #[tokio::test]
    async fn stream_ends_if_its_follower_needs_entries_that_must_be_purged() {
        let cancel_guard = CancellationToken::new().drop_guard();
        let (extent, log) = watch::channel(LogExtent::default());
        let confirmed = [7, 8, 9].map(|index| Some(LogId::new_term_index(1, index)));
        let received = futures::stream::iter(confirmed.map(Ok).map(Ok));
        let mut responses = Box::pin(end_on_stall(
            received,
            AppendFlow::default(),
            log,
            cancel_guard,
        ));
        assert!(responses.next().await.unwrap().is_ok());

        // The next response confirms entry 8, so the follower needs no purged entry.
        extent.send_modify(|extent| extent.forced_purge_index = 8);
        assert!(responses.next().await.unwrap().is_ok());

        // The next response confirms entry 9, so the follower still needs entry 10.
        extent.send_modify(|extent| extent.forced_purge_index = 10);
        assert!(responses.next().await.unwrap().is_err());
        assert!(responses.next().await.is_none());
    }

    /// openraft's request stream yields nothing while openraft pauses after a failure.
    #[tokio::test]
    async fn a_stream_connects_only_after_its_first_request() {
        let mut network = plaintext_network();
        let member = Member {
            peer_urls: vec![CLOSED_PORT.to_owned()],
            ..Member::default()
        };
        let mut connection = network.new_client(2, &member).await;
        let silent = futures::stream::pending::<AppendEntriesRequest<TypeConfig>>();
        let appending = connection.stream_append(silent, RPCOption::new(Duration::from_secs(1)));

        // A call to the same address fails, and so would the stream if it had tried. Several calls
        // give it enough time.
        let mut client = network.connect(2, &member).unwrap();
        tokio::select! {
            biased;
            _ = appending => panic!("the stream has tried to connect"),
            refused = async { for _ in 0..3 { client.read_index(ReadIndexRequest {}).await.unwrap_err(); } } => refused,
        }
    }
}
