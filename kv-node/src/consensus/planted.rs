//! What the known mistakes of this layer do, if it takes more than a line.

use std::io;

use futures::{Stream, StreamExt};
use kv_proto::peer::Frame;
use kv_wal::Wal;
use openraft::{
    Config as RaftConfig, OptionalSend,
    async_runtime::watch::WatchReceiver,
    base::BoxStream,
    raft::{AppendEntriesRequest, VoteRequest, VoteResponse},
    storage::IOFlushed,
};

use crate::{
    consensus::{
        peer::{
            connection::{AppendAnswer, open_append},
            network::Client,
        },
        raft::Raft,
    },
    format::{
        self,
        types::{RaftPoint, TypeConfig},
    },
};

/// Lets openraft time the elections, with the timeouts that Quorate used to have.
pub(crate) fn with_elections(raft: RaftConfig) -> RaftConfig {
    RaftConfig {
        enable_elect: true,
        enable_tick: true,
        heartbeat_interval: 50,
        election_timeout_min: 84,
        election_timeout_max: 250,
        ..raft
    }
}

/// Appends entries, and reports them as flushed before they are.
pub(crate) fn unflushed(
    wal: &Wal,
    entries: Vec<kv_wal::Entry>,
    callback: IOFlushed<TypeConfig>,
) -> io::Result<()> {
    wal.append(entries, |_| {});
    callback.io_completed(Ok(()));
    Ok(())
}

/// The point of a new snapshot, but with the membership before it.
pub(crate) fn half_new(before: &RaftPoint, point: RaftPoint) -> RaftPoint {
    RaftPoint {
        membership: before.membership.clone(),
        ..point
    }
}

/// The response of a peer that votes for this node.
pub(crate) fn granted(request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
    VoteResponse::new(request.vote, None, true)
}

/// The read index of a node that does not ask the others whether it still leads.
pub(crate) fn unconfirmed(raft: &Raft) -> u64 {
    let applied = raft.metrics().borrow_watched().last_applied;
    applied.map_or(0, |applied| applied.index)
}

/// Sends requests and treats each as acknowledged immediately.
pub(crate) fn counted<'s, S>(
    mut client: Client,
    first: AppendEntriesRequest<TypeConfig>,
    input: S,
) -> BoxStream<'s, AppendAnswer>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
{
    let (sender, frames) = tokio::sync::mpsc::channel(64);
    tokio::spawn(async move {
        let frames = tokio_stream::wrappers::ReceiverStream::new(frames);
        if let Ok(mut answers) = open_append(&mut client, frames).await {
            while answers.next().await.is_some() {}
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
