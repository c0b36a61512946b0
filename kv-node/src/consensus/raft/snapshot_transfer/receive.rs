//! Receives a snapshot into the store, from the leader or any other member.
//!
//! If a transfer is interrupted, the received part is kept for [`RESUME_WINDOW`] in a separate
//! generation of the store, unless another transfer starts. It is not used until it is complete,
//! and does not survive a restart.
//!
//! A generation is a complete set of the store's files. An `Install` writes a new one, chunk by
//! chunk, and deletes it if it is dropped unfinished.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use kv_proto::peer::Frame;
use kv_store::{Install, PreparedSnapshot, SnapshotError, SnapshotHeader, Store};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::transfers::RESUME_WINDOW;
use crate::runtime::blocking::{block_in_place, is_single_threaded, spawn_blocking};

/// A sender that is silent for longer is considered gone.
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
/// Chunks waiting between the network and the store.
const QUEUE_CHUNKS: usize = 4;

/// Admits snapshots from the leader, one at a time.
#[derive(Clone, Default)]
pub(crate) struct SnapshotReceiver(Arc<Mutex<Option<PartialSnapshot>>>);

/// The received part of a snapshot whose transfer was interrupted.
struct PartialSnapshot {
    install: Install,
    expires_at: tokio::time::Instant,
}

impl SnapshotReceiver {
    /// Returns the right to receive a snapshot, from the start or resumed.
    ///
    /// # Errors
    /// If another snapshot is being received.
    pub(crate) fn try_acquire(&self) -> Result<ReceivePermit, Status> {
        match self.0.clone().try_lock_owned() {
            Ok(guard) => Ok(ReceivePermit(guard)),
            Err(_) => Err(Status::unavailable("another snapshot is being received")),
        }
    }
}

/// The exclusive right to receive and install a snapshot.
pub(crate) struct ReceivePermit(OwnedMutexGuard<Option<PartialSnapshot>>);

impl ReceivePermit {
    /// The part of the snapshot that an interrupted transfer has left, if any.
    pub(crate) fn partial_install(&self, header: &SnapshotHeader) -> Option<&Install> {
        let partial = self.0.as_ref().map(|partial| &partial.install);
        partial.filter(|install| install.header() == header)
    }

    /// Like [`receive`], but resumes an interrupted transfer if the frames continue where it
    /// stopped.
    ///
    /// # Errors
    /// See [`receive`].
    pub(crate) async fn receive(
        &mut self,
        store: &Store,
        header: SnapshotHeader,
        mut frames: impl Stream<Item = Result<Frame, Status>> + Unpin,
        stop: &CancellationToken,
    ) -> Result<PreparedSnapshot, Status> {
        let first = next_frame(&mut frames)
            .await?
            .ok_or_else(|| rejection_status("it is empty"))?;
        let first_chunk_number =
            kv_store::chunk_number(&first.payload).map_err(rejection_status)?;

        let can_resume = self.partial_install(&header).is_some_and(|install| {
            first_chunk_number > 0 && install.progress().chunks == first_chunk_number
        });
        let install = if can_resume && let Some(partial) = self.0.take() {
            tracing::info!(chunks = first_chunk_number, "resuming a snapshot transfer");
            partial.install
        } else {
            discard(self.0.take()).await;
            block_in_place(|| store.begin_install(header)).map_err(rejection_status)?
        };

        let frames = futures::stream::iter([Ok(first)]).chain(frames);
        let (install, stream_error) = receive_chunks(install, frames).await?;
        match stream_error {
            None => finish(install).await,
            Some(status) => {
                self.keep_for_resume(install, stop.clone());
                Err(status)
            }
        }
    }

    /// Keeps an incomplete snapshot until `RESUME_WINDOW` has passed or `stop` is cancelled.
    fn keep_for_resume(&mut self, install: Install, stop: CancellationToken) {
        assert!(self.0.is_none(), "at most one incomplete snapshot is kept");
        let expires_at = tokio::time::Instant::now() + RESUME_WINDOW;
        *self.0 = Some(PartialSnapshot {
            install,
            expires_at,
        });

        let slot = Arc::downgrade(OwnedMutexGuard::mutex(&self.0));
        kv_process::spawn(async move {
            tokio::select! {
                () = tokio::time::sleep_until(expires_at) => {}
                () = stop.cancelled() => {}
            }
            discard_if_expired(&slot, expires_at).await;
        });
    }
}

/// Removes the incomplete snapshot if it expires at or before `expires_at`. One that expires later
/// was left by a later interruption, and has its own timer.
async fn discard_if_expired(
    slot: &Weak<Mutex<Option<PartialSnapshot>>>,
    expires_at: tokio::time::Instant,
) {
    let Some(slot) = slot.upgrade() else { return };
    let partial = slot
        .lock()
        .await
        .take_if(|partial| partial.expires_at <= expires_at);
    discard(partial).await;
}

/// Deletes an incomplete snapshot with its files, which may take a while.
async fn discard(partial: Option<PartialSnapshot>) {
    if spawn_blocking(move || drop(partial)).await.is_err() {
        tracing::error!("cannot remove an incomplete snapshot");
    }
}

/// Writes the frames after the header into a separate generation of the store and checks the hash.
/// The live state does not change before [`Store::install`].
///
/// # Errors
/// If the stream breaks, a chunk is damaged or missing, or the disk fails.
pub(crate) async fn receive(
    store: &Store,
    header: SnapshotHeader,
    frames: impl Stream<Item = Result<Frame, Status>> + Unpin,
) -> Result<PreparedSnapshot, Status> {
    let install = block_in_place(|| store.begin_install(header)).map_err(rejection_status)?;
    match receive_chunks(install, frames).await? {
        (install, None) => finish(install).await,
        (_, Some(status)) => Err(status),
    }
}

/// Receives chunks until the stream ends or breaks. If it breaks, the status in the `Ok` value says
/// why, and the `Install` can be resumed. `Err` means that a chunk could not be written.
async fn receive_chunks(
    install: Install,
    mut frames: impl Stream<Item = Result<Frame, Status>> + Unpin,
) -> Result<(Install, Option<Status>), Status> {
    let (sender, chunks) = mpsc::channel(QUEUE_CHUNKS);
    // Resolves to the stream's error, if it has one.
    let queue_chunks = async move {
        loop {
            let frame = match next_frame(&mut frames).await {
                Ok(Some(frame)) => frame,
                Ok(None) => return None,
                Err(status) => return Some(status),
            };
            // `write_chunks` has failed and returns the reason.
            if sender.send(frame.payload).await.is_err() {
                return None;
            }
        }
    };

    let (stream_error, written) = tokio::join!(queue_chunks, write_chunks(install, chunks));
    Ok((written?, stream_error))
}

async fn next_frame(
    frames: &mut (impl Stream<Item = Result<Frame, Status>> + Unpin),
) -> Result<Option<Frame>, Status> {
    match tokio::time::timeout(FRAME_TIMEOUT, frames.next()).await {
        Ok(frame) => frame.transpose(),
        Err(_) => Err(Status::deadline_exceeded(
            "timed out waiting for the sender of the snapshot",
        )),
    }
}

/// Writes the chunks to the store, on a thread that may block.
async fn write_chunks(
    mut install: Install,
    mut chunks: mpsc::Receiver<Bytes>,
) -> Result<Install, Status> {
    // A single-threaded runtime, as in simulations, has no other thread that could block.
    if is_single_threaded() {
        while let Some(chunk) = chunks.recv().await {
            install.push(&chunk).map_err(rejection_status)?;
        }
        return Ok(install);
    }

    run_blocking(move || {
        while let Some(chunk) = chunks.blocking_recv() {
            install.push(&chunk)?;
        }
        Ok(install)
    })
    .await
}

async fn finish(install: Install) -> Result<PreparedSnapshot, Status> {
    run_blocking(move || install.finish()).await
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, Status> {
    spawn_blocking(work)
        .await
        .map_err(|error| Status::internal(error.to_string()))?
        .map_err(rejection_status)
}

fn rejection_status(error: impl std::fmt::Display) -> Status {
    Status::data_loss(format!("snapshot refused: {error}"))
}
