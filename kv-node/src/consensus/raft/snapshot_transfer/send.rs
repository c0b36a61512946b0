//! Sends snapshots to other nodes.
//!
//! The receiver reports how much of a snapshot it already has (`SnapshotProgress`), with a hash.
//! The first chunk that it then receives shows whether the transfer resumes or starts over.
//!
//! A snapshot is offered packed. Release 0.1.1 refuses that at its header, and gets the plain one
//! instead.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures::{Stream, StreamExt};
use kv_process::panics::as_here;
use kv_proto::peer::{Frame, SnapshotProgressRequest};
use kv_store::{SnapshotEncoding, SnapshotProgress, SnapshotView, StoreFault};
use openraft::{
    OptionalSend,
    errors::{ReplicationClosed, StreamingError},
    network::{NetSnapshot, RPCOption},
    raft::SnapshotResponse,
};
use tokio::sync::mpsc;
use tonic::{Code, Status};

use super::{
    pace::Pace,
    transfers::{Transfer, Transfers},
};
use crate::{
    consensus::{
        peer::{
            connection::{Connection, network_error, rpc_error},
            log_headers::with_summary,
            network::Client,
        },
        raft::state_machine::{Snapshot, SnapshotData},
    },
    format::{
        self,
        types::{LogSummary, SnapshotMeta, TypeConfig, Vote},
    },
    runtime::blocking::is_alone,
};

/// Timeout for asking the receiver how much of a snapshot it has.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// A transfer has failed if the receiver takes no chunk for one to two of these periods, for
/// example because its disk hangs. Until the transfer ends, this node cannot free what is
/// compacted. The time that the receiver gets to verify the snapshot after the last chunk does not
/// count.
const STUCK_PERIOD: Duration = Duration::from_secs(600);
/// Approximate size of a chunk. Small, so that no chunk delays other users of the network, disk and
/// CPU for long.
const CHUNK_BYTES: usize = 32 << 10;
/// Chunks waiting between the store's reader and the network.
const QUEUE_CHUNKS: usize = 4;

/// What release 0.1.1 says to a packed snapshot.
const PACKED_REFUSAL: &str = "the snapshot has format 3, this version reads 2";
/// A node that fetches a snapshot sets this header if it can read a packed one.
pub(crate) const PACKED_HEADER: &str = "quorate-packed-snapshot";

/// The frames of a snapshot after the header, without the chunks that the receiver already has.
pub(crate) fn chunks(
    view: Arc<SnapshotView>,
    encoding: SnapshotEncoding,
    has: Option<SnapshotProgress>,
    pace: Pace,
) -> impl Stream<Item = Result<Frame, Status>> + Send + 'static {
    let start = (read_ahead(view, encoding, has), pace);
    futures::stream::unfold(start, |(mut frames, mut pace)| async move {
        let frame = frames.next().await?;
        pace.pass(frame.as_ref().map_or(0, |frame| frame.payload.len()))
            .await;
        Some((frame, (frames, pace)))
    })
}

/// A separate thread reads the chunks from the store; a runtime with a single thread reads them all
/// at once.
fn read_ahead(
    view: Arc<SnapshotView>,
    encoding: SnapshotEncoding,
    has: Option<SnapshotProgress>,
) -> impl Stream<Item = Result<Frame, Status>> + Send + Unpin + 'static {
    if is_alone() {
        let mut frames = Vec::new();
        read(&view, encoding, has, |frame| {
            frames.push(frame);
            true
        });
        return futures::stream::iter(frames).left_stream();
    }
    let (sender, receiver) = mpsc::channel(QUEUE_CHUNKS);
    tokio::task::spawn_blocking(as_here(move || {
        // The receiver is gone if the transfer was cancelled.
        read(&view, encoding, has, |frame| {
            sender.blocking_send(frame).is_ok()
        });
    }));
    tokio_stream::wrappers::ReceiverStream::new(receiver).right_stream()
}

/// Passes the remaining chunks to `send` until it returns `false`.
fn read(
    view: &SnapshotView,
    encoding: SnapshotEncoding,
    has: Option<SnapshotProgress>,
    mut send: impl FnMut(Result<Frame, Status>) -> bool,
) {
    let unread = |fault: StoreFault| Status::data_loss(fault.to_string());
    match view.chunks_in(encoding, has.as_ref(), CHUNK_BYTES) {
        Ok(mut chunks) => {
            while let Some(chunk) = chunks.next()
                && send(chunk.map(|payload| Frame { payload }).map_err(unread))
            {}
        }
        Err(fault) => drop(send(Err(unread(fault)))),
    }
}

/// Resolves once `count` has stayed the same for a whole [`STUCK_PERIOD`], unless the receiver is
/// verifying the snapshot.
async fn stuck(count: &AtomicU64, transfer: &Transfer) {
    let mut before = count.load(Ordering::Relaxed);
    loop {
        tokio::time::sleep(STUCK_PERIOD).await;
        let now = count.load(Ordering::Relaxed);
        if std::mem::replace(&mut before, now) == now && !transfer.verification.is_running() {
            return;
        }
    }
}

/// Asks the receiver how much of a snapshot it has from an interrupted transfer.
async fn progress(
    client: &mut Client,
    view: &SnapshotView,
    encoding: SnapshotEncoding,
) -> Result<Option<SnapshotProgress>, Status> {
    let header = format::encode(&view.header_in(encoding))
        .map_err(|error| Status::internal(error.to_string()))?;
    let asked = client.snapshot_progress(SnapshotProgressRequest { header });
    let answer = match tokio::time::timeout(PROGRESS_TIMEOUT, asked).await {
        Ok(Ok(answer)) => answer.into_inner(),
        // The receiver has nothing, or its release cannot resume transfers.
        Ok(Err(status)) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => {
            return Ok(None);
        }
        Ok(Err(status)) => return Err(status),
        Err(_) => return Err(Status::unavailable("no answer")),
    };
    let hash = answer.hash.as_ref().try_into();
    Ok(hash.ok().map(|hash| SnapshotProgress {
        chunks: answer.chunks,
        hash,
    }))
}

/// One attempt to get a snapshot to a node.
struct Attempt<'a> {
    view: Arc<SnapshotView>,
    vote: Vote,
    meta: SnapshotMeta,
    log: LogSummary,
    transfers: Transfers,
    transfer: &'a Transfer,
    /// Number of chunks that the connection has taken.
    taken: Arc<AtomicU64>,
}

impl Attempt<'_> {
    /// Returns the response of the receiver.
    async fn run(&self, mut client: Client) -> Result<Frame, Status> {
        if self.view.made() > 0 {
            for encoding in [SnapshotEncoding::Packed, SnapshotEncoding::Plain] {
                if let Some(has) = progress(&mut client, &self.view, encoding).await? {
                    return self.send(&mut client, encoding, Some(has)).await;
                }
            }
        }
        match self.send(&mut client, SnapshotEncoding::Packed, None).await {
            Err(status) if status.message().contains(PACKED_REFUSAL) => {
                self.send(&mut client, SnapshotEncoding::Plain, None).await
            }
            answer => answer,
        }
    }

    async fn send(
        &self,
        client: &mut Client,
        encoding: SnapshotEncoding,
        has: Option<SnapshotProgress>,
    ) -> Result<Frame, Status> {
        let header = (self.vote, self.meta.clone(), self.view.header_in(encoding));
        let payload =
            format::encode(&header).map_err(|error| Status::internal(error.to_string()))?;
        let head = futures::stream::once(std::future::ready(Frame { payload }));
        let taken = self.taken.clone();
        // If the store cannot be read, the stream ends early, and the receiver detects that the
        // trailer is missing.
        let chunks = chunks(self.view.clone(), encoding, has, self.transfers.pace()).scan(
            (),
            move |(), chunk| {
                taken.fetch_add(1, Ordering::Relaxed);
                let chunk =
                    chunk.inspect_err(|error| tracing::error!(%error, "cannot read the snapshot"));
                std::future::ready(chunk.ok())
            },
        );
        let verification = self.transfer.verification.clone();
        let bytes = self.view.header().bytes_estimate;
        let end = futures::stream::poll_fn(move |_| {
            verification.begin(bytes);
            Poll::Ready(None)
        });
        let request = with_summary(head.chain(chunks).chain(end), Some(&self.log));
        let answer = client.install_snapshot(request).await?;
        Ok(answer.into_inner())
    }
}

impl NetSnapshot<TypeConfig> for Connection {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::View(view) = snapshot.snapshot else {
            unreachable!("a received snapshot is installed, never sent on");
        };
        let client = self.client()?;
        let log = self.summary_as_leader(vote.leader_id.term)?;
        let mut transfer = self.snapshot_transfers().begin(view.clone());
        let attempt = Attempt {
            view,
            vote,
            meta: snapshot.meta,
            log,
            transfers: self.snapshot_transfers().clone(),
            transfer: &transfer,
            taken: Arc::default(),
        };
        let answer = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            answer = attempt.run(client) => answer,
            () = stuck(&attempt.taken, &transfer) => Err(Status::unavailable("the peer is not storing the snapshot")),
        };
        // The transfer of a rejected snapshot is not resumed.
        transfer.over = answer
            .as_ref()
            .err()
            .is_none_or(|status| status.code() == Code::DataLoss);
        match answer {
            Ok(frame) => Ok(format::decode(&frame.payload).map_err(|e| network_error(&e))?),
            Err(status) => Err(rpc_error(&status).into()),
        }
    }
}
