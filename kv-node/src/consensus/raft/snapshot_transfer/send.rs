//! Sends snapshots to other nodes.
//!
//! The receiver reports how much of a snapshot it already has (`SnapshotProgress`), with a hash.
//! The first chunk that it then receives shows whether the transfer resumes or starts over.
//!
//! A snapshot is offered *packed*: compressed as in the store. Release 0.1.1 refuses that at its
//! header, and gets the plain one instead.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures::{Stream, StreamExt};
use kv_process::panics::inherit_panic_handling;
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
    rate_limiter::RateLimiter,
    transfers::{SnapshotTransfers, TransferGuard, chunks_read_from},
};
use crate::{
    consensus::{
        peer::{
            connection::{Connection, network_error, rpc_error},
            log_headers::request_with_summary,
            network::Client,
        },
        raft::state_machine::{Snapshot, SnapshotData},
    },
    format::{
        self,
        types::{LogSummary, SnapshotMeta, TypeConfig, Vote},
    },
    runtime::blocking::is_single_threaded,
};

/// Timeout for asking the receiver how much of a snapshot it has.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// A transfer has failed if the receiver takes no chunk for one to two of these periods, for
/// example because its disk hangs. Until the transfer ends, this node cannot free the space of
/// compacted revisions. The time that the receiver gets to verify the snapshot after the last chunk
/// does not count.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// Approximate size of a chunk. Small, so that no chunk delays other users of the network, disk and
/// CPU for long.
const CHUNK_BYTES: usize = 32 << 10;
/// Chunks waiting between the store's reader and the network.
const QUEUE_CHUNKS: usize = 4;

/// The error with which release 0.1.1 rejects a packed snapshot.
const PACKED_UNSUPPORTED_MESSAGE: &str = "the snapshot has format 3, this version reads 2";
/// A node that fetches a snapshot sets this header if it can read a packed one.
pub(crate) const ACCEPT_PACKED_HEADER: &str = "quorate-packed-snapshot";

/// The frames of a snapshot after the header, without the chunks that the receiver already has.
pub(crate) fn chunk_stream(
    view: Arc<SnapshotView>,
    encoding: SnapshotEncoding,
    resume_from: Option<SnapshotProgress>,
    limiter: RateLimiter,
) -> impl Stream<Item = Result<Frame, Status>> + Send + 'static {
    let state = (read_ahead(view, encoding, resume_from), limiter);
    futures::stream::unfold(state, |(mut frames, mut limiter)| async move {
        let frame = frames.next().await?;
        limiter
            .acquire(frame.as_ref().map_or(0, |frame| frame.payload.len()))
            .await;
        Some((frame, (frames, limiter)))
    })
}

/// Reads the chunks from the store on a separate thread. A runtime with a single thread reads them
/// all at once instead.
fn read_ahead(
    view: Arc<SnapshotView>,
    encoding: SnapshotEncoding,
    resume_from: Option<SnapshotProgress>,
) -> impl Stream<Item = Result<Frame, Status>> + Send + Unpin + 'static {
    if is_single_threaded() {
        let mut frames = Vec::new();
        read_chunks(&view, encoding, resume_from, |frame| {
            frames.push(frame);
            true
        });
        return futures::stream::iter(frames).left_stream();
    }

    let (sender, receiver) = mpsc::channel(QUEUE_CHUNKS);
    tokio::task::spawn_blocking(inherit_panic_handling(move || {
        // Sending fails if the transfer was cancelled, because the channel is then closed.
        read_chunks(&view, encoding, resume_from, |frame| {
            sender.blocking_send(frame).is_ok()
        });
    }));
    tokio_stream::wrappers::ReceiverStream::new(receiver).right_stream()
}

/// Passes the remaining chunks to `send` until it returns `false`.
fn read_chunks(
    view: &SnapshotView,
    encoding: SnapshotEncoding,
    resume_from: Option<SnapshotProgress>,
    mut send: impl FnMut(Result<Frame, Status>) -> bool,
) {
    let to_status = |fault: StoreFault| Status::data_loss(fault.to_string());
    match view.chunks_in(encoding, resume_from.as_ref(), CHUNK_BYTES) {
        Ok(chunks) => {
            for chunk in chunks {
                let frame = chunk.map(|payload| Frame { payload }).map_err(to_status);
                if !send(frame) {
                    break;
                }
            }
        }
        Err(fault) => drop(send(Err(to_status(fault)))),
    }
}

/// Resolves once `sent_chunks` has stayed the same for a whole [`STALL_CHECK_INTERVAL`], unless the
/// receiver is verifying the snapshot.
async fn wait_for_stall(sent_chunks: &AtomicU64, transfer: &TransferGuard) {
    let mut previous = sent_chunks.load(Ordering::Relaxed);
    loop {
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        let current = sent_chunks.load(Ordering::Relaxed);
        if current == previous && !transfer.verification.is_running() {
            return;
        }
        previous = current;
    }
}

/// Asks the receiver how much of a snapshot it has from an interrupted transfer. `None` means that
/// no transfer in this encoding can be resumed.
async fn fetch_progress(
    client: &mut Client,
    view: &SnapshotView,
    encoding: SnapshotEncoding,
) -> Result<Option<SnapshotProgress>, Status> {
    let header = format::encode(&view.header_in(encoding))
        .map_err(|error| Status::internal(error.to_string()))?;
    let call = client.snapshot_progress(SnapshotProgressRequest { header });
    let response = match tokio::time::timeout(PROGRESS_TIMEOUT, call).await {
        Ok(Ok(response)) => response.into_inner(),
        // The receiver has nothing, or its release cannot resume transfers.
        Ok(Err(status)) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => {
            return Ok(None);
        }
        Ok(Err(status)) => return Err(status),
        Err(_) => return Err(Status::unavailable("no answer")),
    };

    let hash = response.hash.as_ref().try_into();
    Ok(hash.ok().map(|hash| SnapshotProgress {
        chunks: response.chunks,
        hash,
    }))
}

/// One attempt to get a snapshot to a node.
struct SendAttempt<'a> {
    view: Arc<SnapshotView>,
    vote: Vote,
    meta: SnapshotMeta,
    /// The terms of the sender's log, with which the receiver detects a diverged history.
    log_summary: LogSummary,
    all_transfers: SnapshotTransfers,
    transfer: &'a TransferGuard,
    /// Number of chunks that the connection has taken.
    sent_chunks: Arc<AtomicU64>,
}

impl SendAttempt<'_> {
    /// Resumes the transfer if possible, and otherwise sends the whole snapshot. Returns the
    /// response of the receiver.
    async fn run(&self, mut client: Client) -> Result<Frame, Status> {
        // The receiver can have part of the snapshot only if an earlier attempt has read chunks
        // from this view, in either encoding.
        if chunks_read_from(&self.view) > 0 {
            for encoding in [SnapshotEncoding::Packed, SnapshotEncoding::Plain] {
                if let Some(resume_from) = fetch_progress(&mut client, &self.view, encoding).await?
                {
                    return self.send(&mut client, encoding, Some(resume_from)).await;
                }
            }
        }

        match self.send(&mut client, SnapshotEncoding::Packed, None).await {
            Err(status) if status.message().contains(PACKED_UNSUPPORTED_MESSAGE) => {
                self.send(&mut client, SnapshotEncoding::Plain, None).await
            }
            response => response,
        }
    }

    async fn send(
        &self,
        client: &mut Client,
        encoding: SnapshotEncoding,
        resume_from: Option<SnapshotProgress>,
    ) -> Result<Frame, Status> {
        let header = (self.vote, self.meta.clone(), self.view.header_in(encoding));
        let payload =
            format::encode(&header).map_err(|error| Status::internal(error.to_string()))?;
        let header_frame = futures::stream::once(std::future::ready(Frame { payload }));

        let sent_chunks = self.sent_chunks.clone();
        // If the store cannot be read, the stream ends early, and the receiver detects that the
        // trailer is missing.
        let chunks = chunk_stream(
            self.view.clone(),
            encoding,
            resume_from,
            self.all_transfers.rate_limiter(),
        )
        .scan((), move |(), chunk| {
            sent_chunks.fetch_add(1, Ordering::Relaxed);
            let chunk =
                chunk.inspect_err(|error| tracing::error!(%error, "cannot read the snapshot"));
            std::future::ready(chunk.ok())
        });

        let verification = self.transfer.verification.clone();
        let bytes = self.view.header().bytes_estimate;
        // This empty stream only notes when the last chunk has been taken.
        let begin_verification = futures::stream::poll_fn(move |_| {
            verification.begin(bytes);
            Poll::Ready(None)
        });

        let frames = header_frame.chain(chunks).chain(begin_verification);
        let request = request_with_summary(frames, Some(&self.log_summary));
        let response = client.install_snapshot(request).await?;
        Ok(response.into_inner())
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
        let log_summary = self.summary_as_leader(vote.leader_id.term)?;

        let mut transfer = self.snapshot_transfers().begin(view.clone());
        let attempt = SendAttempt {
            view,
            vote,
            meta: snapshot.meta,
            log_summary,
            all_transfers: self.snapshot_transfers().clone(),
            transfer: &transfer,
            sent_chunks: Arc::default(),
        };

        let response = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            response = attempt.run(client) => response,
            () = wait_for_stall(&attempt.sent_chunks, &transfer) => Err(Status::unavailable("the peer is not storing the snapshot")),
        };

        // `DataLoss` means that the receiver has rejected the snapshot, so it is not resumed.
        transfer.is_finished = match &response {
            Ok(_) => true,
            Err(status) => status.code() == Code::DataLoss,
        };
        match response {
            Ok(frame) => {
                self.record_installed_snapshot();
                Ok(format::decode(&frame.payload).map_err(|e| network_error(&e))?)
            }
            Err(status) => Err(rpc_error(&status).into()),
        }
    }
}
