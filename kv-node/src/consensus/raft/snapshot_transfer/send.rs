//! Sends snapshots to other nodes.
//!
//! The receiver reports how much of a snapshot it already has (`SnapshotProgress`), with a hash. The first chunk
//! that it then receives shows whether the transfer resumes or starts over.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use futures::{Stream, StreamExt};
use kv_process::panics::as_here;
use kv_proto::peer::{Frame, SnapshotProgressRequest};
use kv_store::{SnapshotProgress, SnapshotView, StoreFault};
use openraft::{
    OptionalSend,
    errors::{ReplicationClosed, StreamingError},
    network::{NetSnapshot, RPCOption},
    raft::SnapshotResponse,
};
use tokio::sync::mpsc;
use tonic::{Code, Status};

use super::pace::BYTES_PER_SECOND;
use crate::{
    consensus::{
        peer::{
            connection::{Connection, network_error, rpc_error},
            network::Client,
        },
        raft::state_machine::{Snapshot, SnapshotData},
    },
    format::{
        self,
        types::{TypeConfig, Vote},
    },
    runtime::blocking::is_alone,
};

/// Timeout for asking the receiver how much of a snapshot it has.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(2);
/// A transfer has failed if the receiver takes no chunk for one to two of these periods, for example because its disk hangs.
/// Until the transfer ends, this node cannot free what is compacted. After the last chunk, the receiver checks the whole
/// snapshot, which may take minutes.
const STUCK_PERIOD: Duration = Duration::from_secs(600);
/// Approximate size of a chunk. Small, so that no chunk delays other users of the network, disk and CPU for long.
const CHUNK_BYTES: usize = 32 << 10;
/// Chunks waiting between the store's reader and the network.
const QUEUE_CHUNKS: usize = 4;

/// The frames of a snapshot after the header, without the chunks that the receiver already has. A separate thread
/// reads them from the store; a runtime with a single thread reads them all at once.
pub(crate) fn chunks(
    view: Arc<SnapshotView>,
    has: Option<SnapshotProgress>,
) -> impl Stream<Item = Result<Frame, Status>> + Send + 'static {
    if is_alone() {
        let mut frames = Vec::new();
        read(&view, has, |frame| {
            frames.push(frame);
            true
        });
        return futures::stream::iter(frames).left_stream();
    }
    let (sender, receiver) = mpsc::channel(QUEUE_CHUNKS);
    tokio::task::spawn_blocking(as_here(move || {
        let (began, mut sent_bytes) = (Instant::now(), 0_u64);
        read(&view, has, |frame| {
            let due = Duration::from_secs_f64(sent_bytes as f64 / BYTES_PER_SECOND);
            thread::sleep(due.saturating_sub(began.elapsed()));
            sent_bytes += frame.as_ref().map_or(0, |frame| frame.payload.len() as u64);
            // The receiver is gone if the transfer was cancelled.
            sender.blocking_send(frame).is_ok()
        });
    }));
    tokio_stream::wrappers::ReceiverStream::new(receiver).right_stream()
}

/// Passes the remaining chunks to `send` until it returns `false`.
fn read(
    view: &SnapshotView,
    has: Option<SnapshotProgress>,
    mut send: impl FnMut(Result<Frame, Status>) -> bool,
) {
    let unread = |fault: StoreFault| Status::data_loss(fault.to_string());
    let rest = has.map_or(Ok(None), |has| view.chunks_after(&has, CHUNK_BYTES));
    match rest {
        Ok(rest) => {
            let mut chunks = rest.unwrap_or_else(|| view.chunks(CHUNK_BYTES));
            while let Some(chunk) = chunks.next()
                && send(chunk.map(|payload| Frame { payload }).map_err(unread))
            {}
        }
        Err(fault) => drop(send(Err(unread(fault)))),
    }
}

/// Resolves once `count` has stayed the same for a whole [`STUCK_PERIOD`].
async fn stuck(count: &AtomicU64) {
    let mut before = count.load(Ordering::Relaxed);
    loop {
        tokio::time::sleep(STUCK_PERIOD).await;
        let now = count.load(Ordering::Relaxed);
        if std::mem::replace(&mut before, now) == now {
            return;
        }
    }
}

/// Asks the receiver how much of a snapshot it has from an interrupted transfer.
async fn progress(client: &mut Client, view: &SnapshotView) -> Result<Option<SnapshotProgress>, Status> {
    if view.made() == 0 {
        return Ok(None);
    }
    let header = format::encode(view.header()).map_err(|error| Status::internal(error.to_string()))?;
    let asked = client.snapshot_progress(SnapshotProgressRequest { header });
    let answer = match tokio::time::timeout(PROGRESS_TIMEOUT, asked).await {
        Ok(Ok(answer)) => answer.into_inner(),
        // The receiver has nothing, or its release cannot resume transfers.
        Ok(Err(status)) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => return Ok(None),
        Ok(Err(status)) => return Err(status),
        Err(_) => return Err(Status::unavailable("no answer")),
    };
    let hash = answer.hash.as_ref().try_into();
    Ok(hash.ok().map(|hash| SnapshotProgress {
        chunks: answer.chunks,
        hash,
    }))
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
        let header =
            format::encode(&(vote, snapshot.meta, view.header().clone())).map_err(|e| network_error(&e))?;
        let head = futures::stream::once(std::future::ready(Frame { payload: header }));
        let mut client = self.client()?;
        let mut transfer = self.transfers().begin(view.clone());
        let taken = Arc::new(AtomicU64::new(0));
        let counted = taken.clone();
        let sent = async {
            let has = progress(&mut client, &view).await?;
            // If the store cannot be read, the stream ends early, and the receiver detects that the trailer is
            // missing.
            let chunks = chunks(view, has).scan((), move |(), chunk| {
                counted.fetch_add(1, Ordering::Relaxed);
                let chunk = chunk.inspect_err(|error| tracing::error!(%error, "cannot read the snapshot"));
                std::future::ready(chunk.ok())
            });
            client.install_snapshot(head.chain(chunks)).await
        };
        let answer = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            answer = sent => answer,
            () = stuck(&taken) => Err(Status::unavailable("the peer is not storing the snapshot")),
        };
        // The transfer of a rejected snapshot is not resumed.
        transfer.over = answer
            .as_ref()
            .err()
            .is_none_or(|status| status.code() == Code::DataLoss);
        match answer {
            Ok(frame) => Ok(format::decode(&frame.into_inner().payload).map_err(|e| network_error(&e))?),
            Err(status) => Err(rpc_error(&status).into()),
        }
    }
}
