//! Receives a snapshot into the store, from the leader or any other member.
//!
//! If a transfer is interrupted, the received part is kept for [`KEPT_FOR`] in a separate
//! generation of the store, unless another transfer starts. It is not used until it is complete,
//! and does not survive a restart.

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

use super::transfers::KEPT_FOR;
use crate::runtime::blocking::{block_in_place, is_alone, spawn_blocking};

/// A sender that is silent for longer is considered gone.
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(10);
/// Chunks waiting between the network and the store.
const QUEUE_CHUNKS: usize = 4;

/// Admits snapshots from the leader, one at a time.
#[derive(Clone, Default)]
pub(crate) struct Arrivals(Arc<Mutex<Option<Parked>>>);

/// The received part of a snapshot whose transfer was interrupted.
struct Parked {
    install: Install,
    until: tokio::time::Instant,
}

impl Arrivals {
    /// Returns the right to receive a snapshot, from the start or resumed.
    ///
    /// # Errors
    /// If another snapshot is being received.
    pub(crate) fn enter(&self) -> Result<Arrival, Status> {
        let busy = |_| Status::unavailable("another snapshot is being received");
        Ok(Arrival(self.0.clone().try_lock_owned().map_err(busy)?))
    }
}

/// The exclusive right to receive and install a snapshot.
pub(crate) struct Arrival(OwnedMutexGuard<Option<Parked>>);

impl Arrival {
    /// The part of the snapshot that an interrupted transfer has left, if any.
    pub(crate) fn begun(&self, header: &SnapshotHeader) -> Option<&Install> {
        let parked = self.0.as_ref().map(|parked| &parked.install);
        parked.filter(|install| install.header() == header)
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
        let first = next(&mut frames)
            .await?
            .ok_or_else(|| refused("it is empty"))?;
        let number = kv_store::chunk_number(&first.payload).map_err(refused)?;
        let can_resume = |install: &Install| number > 0 && install.progress().chunks == number;
        let install = if self.begun(&header).is_some_and(can_resume)
            && let Some(parked) = self.0.take()
        {
            tracing::info!(chunks = number, "resuming a snapshot transfer");
            parked.install
        } else {
            discard(self.0.take()).await;
            block_in_place(|| store.begin_install(header)).map_err(refused)?
        };
        let frames = futures::stream::iter([Ok(first)]).chain(frames);
        let (install, broken) = take_in(install, frames).await?;
        match broken {
            None => finish(install).await,
            Some(status) => {
                self.park(install, stop.clone());
                Err(status)
            }
        }
    }

    fn park(&mut self, install: Install, stop: CancellationToken) {
        assert!(self.0.is_none(), "at most one incomplete snapshot is kept");
        let until = tokio::time::Instant::now() + KEPT_FOR;
        *self.0 = Some(Parked { install, until });
        let place = Arc::downgrade(OwnedMutexGuard::mutex(&self.0));
        kv_process::spawn(async move {
            tokio::select! {
                () = tokio::time::sleep_until(until) => {}
                () = stop.cancelled() => {}
            }
            clear(&place, until).await;
        });
    }
}

/// Removes the incomplete snapshot if it expires at or before `until`.
async fn clear(place: &Weak<Mutex<Option<Parked>>>, until: tokio::time::Instant) {
    let Some(place) = place.upgrade() else { return };
    let parked = place.lock().await.take_if(|parked| parked.until <= until);
    discard(parked).await;
}

/// Deletes an incomplete snapshot with its files, which may take a while.
async fn discard(parked: Option<Parked>) {
    if spawn_blocking(move || drop(parked)).await.is_err() {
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
    let install = block_in_place(|| store.begin_install(header)).map_err(refused)?;
    match take_in(install, frames).await? {
        (install, None) => finish(install).await,
        (_, Some(status)) => Err(status),
    }
}

/// Receives chunks until the stream ends or breaks. If it breaks, the status says why.
async fn take_in(
    install: Install,
    mut frames: impl Stream<Item = Result<Frame, Status>> + Unpin,
) -> Result<(Install, Option<Status>), Status> {
    let (sender, chunks) = mpsc::channel(QUEUE_CHUNKS);
    let feed = async move {
        loop {
            let frame = match next(&mut frames).await {
                Ok(Some(frame)) => frame,
                Ok(None) => return None,
                Err(status) => return Some(status),
            };
            // `push_all` has failed and returns the reason.
            if sender.send(frame.payload).await.is_err() {
                return None;
            }
        }
    };
    let (broken, taken) = tokio::join!(feed, push_all(install, chunks));
    Ok((taken?, broken))
}

async fn next(
    frames: &mut (impl Stream<Item = Result<Frame, Status>> + Unpin),
) -> Result<Option<Frame>, Status> {
    let silent = |_| Status::deadline_exceeded("timed out waiting for the sender of the snapshot");
    let frame = tokio::time::timeout(FRAME_TIMEOUT, frames.next()).await;
    frame.map_err(silent)?.transpose()
}

/// Writes the chunks to the store, on a thread that may block.
async fn push_all(
    mut install: Install,
    mut chunks: mpsc::Receiver<Bytes>,
) -> Result<Install, Status> {
    if is_alone() {
        while let Some(chunk) = chunks.recv().await {
            install.push(&chunk).map_err(refused)?;
        }
        return Ok(install);
    }
    blocking(move || {
        while let Some(chunk) = chunks.blocking_recv() {
            install.push(&chunk)?;
        }
        Ok(install)
    })
    .await
}

async fn finish(install: Install) -> Result<PreparedSnapshot, Status> {
    blocking(move || install.finish()).await
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, Status> {
    spawn_blocking(work)
        .await
        .map_err(|error| Status::internal(error.to_string()))?
        .map_err(refused)
}

fn refused(error: impl std::fmt::Display) -> Status {
    Status::data_loss(format!("snapshot refused: {error}"))
}
