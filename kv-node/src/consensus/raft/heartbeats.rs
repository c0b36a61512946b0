//! Sends and answers heartbeats without waiting for the disk or for other requests.
//!
//! openraft opens a stream for each heartbeat and each confirmation of a read, and responds in its
//! main task, which may be waiting for the disk. Here, they share one gRPC stream per peer, and a
//! follower responds immediately if the response does not depend on its disk.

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

use super::{Raft, closing::unless_closed, term_history::TermHistory};
use crate::{
    consensus::peer::{
        connection::{AppendAnswer, decode_answer, open_append, rpc_error},
        log_headers::with_summary,
        network::Client,
    },
    format::{
        self,
        entry::position,
        types::{LogId, LogSummary, TypeConfig, Vote},
    },
};

/// Marks a stream of AppendEntries that carries only heartbeats.
const HEADER: &str = "quorate-heartbeats";
/// Maximum number of unanswered heartbeats per stream.
const WAITING_MAX: usize = 64;
/// Maximum number of heartbeats waiting for a follower's openraft, which does not need to see every
/// one.
const QUEUED_MAX: usize = 16;
/// For how long a follower does not pass identical heartbeats on to openraft. Reads cause thousands
/// of them a second.
const REPEATS_FOR: Duration = Duration::from_millis(5);

/// All that a heartbeat says: who leads, the follower's last entry, and what is committed.
type Content = (Vote, Option<LogId>, Option<LogId>);

/// The leader's side: the stream of heartbeats to one peer, and the term for which it was opened.
#[derive(Default)]
pub(crate) struct Lane(Option<(mpsc::Sender<HeartbeatRequest>, u64)>);

struct HeartbeatRequest {
    frame: Frame,
    answer: oneshot::Sender<AppendAnswer>,
}

impl Lane {
    /// Opens a stream for the heartbeats of a term, in which the leader has this log.
    pub(crate) fn open(
        client: Client,
        term: u64,
        log: LogSummary,
        history: TermHistory,
        timeout: Duration,
    ) -> Lane {
        let (lane, waiting) = mpsc::channel(1);
        kv_process::spawn(carry(client, log, history, waiting, timeout));
        Lane(Some((lane, term)))
    }

    pub(crate) fn is_open_in(&self, term: u64) -> bool {
        matches!(&self.0, Some((lane, of)) if *of == term && !lane.is_closed())
    }

    /// Sends a heartbeat and waits for its response. Cancelling the call does not affect other
    /// heartbeats.
    pub(crate) async fn send(&mut self, frame: Frame, timeout: Duration) -> AppendAnswer {
        let Some((lane, _)) = &self.0 else {
            return Err(rpc_error(&Status::unavailable("the stream is not open")));
        };
        let (answer, answered) = oneshot::channel();
        let sent = lane.try_send(HeartbeatRequest { frame, answer });
        let behind = |_| {
            rpc_error(&Status::deadline_exceeded(
                "earlier heartbeats are still unanswered",
            ))
        };
        sent.map_err(behind)?;
        match tokio::time::timeout(timeout, answered).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(rpc_error(&Status::unavailable("the stream has ended"))),
            Err(_) => Err(rpc_error(&Status::deadline_exceeded("no answer"))),
        }
    }
}

/// Sends heartbeats until the stream breaks or the [`Lane`] is dropped.
async fn carry(
    mut client: Client,
    log: LogSummary,
    history: TermHistory,
    mut heartbeats: mpsc::Receiver<HeartbeatRequest>,
    timeout: Duration,
) {
    let (frames, sent) = mpsc::channel(WAITING_MAX);
    let mut request = with_summary(ReceiverStream::new(sent), Some(&log));
    request
        .metadata_mut()
        .insert(HEADER, tonic::metadata::MetadataValue::from_static("1"));
    let mut answers = match open_append(&mut client, request, timeout, &history).await {
        Ok(answers) => answers,
        Err(error) => {
            if let Some(first) = heartbeats.recv().await {
                // The caller may have timed out.
                let _ = first.answer.send(Err(error));
            }
            return;
        }
    };
    // Responses arrive in the order of the heartbeats.
    let mut waiting: VecDeque<oneshot::Sender<AppendAnswer>> = VecDeque::new();
    loop {
        tokio::select! {
            answer = answers.next() => {
                let (Some(answer), Some(first)) = (answer, waiting.pop_front()) else { return };
                let is_broken = answer.is_err();
                let _ = first.send(decode_answer(answer));
                if is_broken {
                    return;
                }
            }
            heartbeat = heartbeats.recv(), if waiting.len() < WAITING_MAX => {
                let Some(HeartbeatRequest { frame, answer }) = heartbeat else { return };
                if frames.try_send(frame).is_err() {
                    return;
                }
                waiting.push_back(answer);
            }
        }
    }
}

/// Whether a stream of AppendEntries carries only heartbeats. Older releases do not mark such
/// streams.
pub(crate) fn are_in<T>(request: &Request<T>) -> bool {
    request.metadata().contains_key(HEADER)
}

/// Answers heartbeats on a follower.
#[derive(Clone)]
pub(crate) struct Answerer {
    raft: Raft,
    wal: Wal,
    queue_slots: Arc<Semaphore>,
    /// The last heartbeat that openraft was given, and when.
    passed_on: Arc<Mutex<Option<(Content, Instant)>>>,
    rolled_back: CancellationToken,
}

impl Answerer {
    /// Creates an answerer for a running node.
    pub(crate) fn new(raft: Raft, wal: Wal) -> Answerer {
        Answerer {
            raft,
            wal,
            queue_slots: Arc::new(Semaphore::new(QUEUED_MAX)),
            passed_on: Arc::default(),
            rolled_back: CancellationToken::new(),
        }
    }

    /// Resolves when a heartbeat has shown that this node has lost an entry. Heartbeats refer to
    /// the last entry that the node has confirmed to their sender.
    pub(crate) async fn rolled_back(&self) {
        self.rolled_back.cancelled().await;
    }

    /// Answers a heartbeat. Returns `None` if Raft has stopped, or has to.
    pub(crate) async fn answer(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Option<AppendResult<TypeConfig>> {
        if !self.knows(&request) {
            let answers = self.raft.stream_append(stream::iter([request]));
            let answer = std::pin::pin!(answers).next().await?.ok()?;
            planted!("older-disk-goes-on" => return Some(answer));
            if let Err(AppendError::Conflict { log_id: lost, .. }) = answer {
                tracing::error!(
                    "the log lacks entry {}, which this member has confirmed",
                    lost.index
                );
                self.rolled_back.cancel();
                return None;
            }
            return Some(answer);
        }
        let matching = request.prev_log_id;
        self.pass_on(request);
        Some(Ok(matching))
    }

    /// Tells openraft who leads and what is committed, without waiting for it.
    fn pass_on(&self, request: AppendEntriesRequest<TypeConfig>) {
        let content = (request.vote, request.prev_log_id, request.leader_commit);
        let mut passed_on = self.passed_on.lock();
        if passed_on.is_some_and(|(last, at)| last == content && at.elapsed() < REPEATS_FOR) {
            return;
        }
        if let Ok(place) = self.queue_slots.clone().try_acquire_owned() {
            *passed_on = Some((content, Instant::now()));
            let raft = self.raft.clone();
            tokio::spawn(async move {
                unless_closed(&raft, raft.append_entries(request)).await;
                drop(place);
            });
        }
    }

    /// Whether this node's stored vote is for the sender, and its log has the entry that the
    /// heartbeat refers to.
    ///
    /// A vote for another candidate is stored in the log before that candidate receives it. So as
    /// long as the stored vote is for the sender, this node has not helped to elect a later leader,
    /// and that is all the response confirms.
    fn knows(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let vote = self
            .wal
            .vote()
            .and_then(|vote| format::decode::<Vote>(&vote).ok());
        let is_logged = |prev: Position| match self.wal.position(prev.index) {
            Some(logged) => logged == prev,
            None => self
                .wal
                .purged()
                .is_some_and(|purged| purged.index >= prev.index),
        };
        request.entries.is_empty()
            && request.vote.is_committed()
            && vote.as_ref() == Some(&request.vote)
            && request
                .prev_log_id
                .as_ref()
                .map(position)
                .is_none_or(is_logged)
    }
}
