//! Which snapshots are being sent, and which of them can be resumed.
//!
//! When a transfer is interrupted, its view of the store is kept for a while, and openraft gets the
//! same view when it asks for a snapshot again. Resuming with a newer view would miss deletions
//! that were compacted since. While a snapshot is being sent or can be resumed, the log is not
//! purged, unless the disk is nearly full: the receiver needs the entries that follow the snapshot.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use kv_store::SnapshotView;
use tokio::{runtime::Handle, sync::watch};

use super::{rate_limiter::RateLimiter, write_stats::WriteStats};

/// How long both sides keep an interrupted transfer so that it can be resumed. The receiver may
/// need up to [`super::receive::FRAME_TIMEOUT`] of this time to notice the interruption.
pub(crate) const RESUME_WINDOW: Duration = Duration::from_secs(60);
/// How long transfers can delay purging the log without sending anything. The log grows meanwhile.
/// A transfer that makes progress delays it until the disk is nearly full, because after a purge
/// the receiver would need another snapshot.
const PURGE_WAIT_MAX: Duration = Duration::from_secs(600);
/// The slowest receiver verifies a snapshot at this rate, in bytes per second. 28 GB take 22
/// minutes.
const VERIFY_BYTES_PER_SECOND_MIN: u64 = 20 << 20;

/// Number of chunks that all transfers of a view have read so far. It measures their progress.
pub(super) fn chunks_read_from(view: &SnapshotView) -> u64 {
    view.made()
}

/// The transfers of one node.
#[derive(Clone)]
pub(crate) struct SnapshotTransfers(Arc<watch::Sender<TransferState>>);

#[derive(Default)]
struct TransferState {
    /// The views being sent.
    running: Vec<(Arc<SnapshotView>, VerificationWindow)>,
    /// The latency of client writes. Transfers are throttled when it rises.
    write_stats: WriteStats,
    /// The view of the last interrupted transfer.
    interrupted: Option<InterruptedTransfer>,
    /// The node is stopping: no more views are kept.
    is_closed: bool,
    /// The disk is nearly full, so purging the log cannot wait.
    is_disk_low: bool,
}

struct InterruptedTransfer {
    view: Arc<SnapshotView>,
    expires_at: tokio::time::Instant,
}

/// The period after the last chunk in which the receiver verifies the snapshot without reporting
/// progress. The transfer does not count as stalled during it. Holds the end of the period, once it
/// has begun. Clones share it.
#[derive(Clone, Default)]
pub(super) struct VerificationWindow(Arc<OnceLock<tokio::time::Instant>>);

impl VerificationWindow {
    /// Notes that the last chunk of a snapshot of this size has been sent.
    pub(super) fn begin(&self, bytes: u64) {
        let duration = Duration::from_secs(bytes / VERIFY_BYTES_PER_SECOND_MIN);
        self.0
            .get_or_init(|| tokio::time::Instant::now() + duration);
    }

    pub(super) fn is_running(&self) -> bool {
        self.0
            .get()
            .is_some_and(|expires_at| tokio::time::Instant::now() < *expires_at)
    }
}

impl Default for SnapshotTransfers {
    fn default() -> Self {
        SnapshotTransfers(Arc::new(watch::Sender::new(TransferState::default())))
    }
}

impl SnapshotTransfers {
    /// Where the writes of clients are to be recorded.
    pub(crate) fn write_stats(&self) -> WriteStats {
        self.0.borrow().write_stats.clone()
    }

    /// A rate limiter for another bulk transfer.
    pub(crate) fn rate_limiter(&self) -> RateLimiter {
        RateLimiter::new(self.write_stats())
    }

    /// The view of a recently interrupted transfer.
    pub(crate) fn resumable_view(&self) -> Option<Arc<SnapshotView>> {
        let state = self.0.borrow();
        state
            .interrupted
            .as_ref()
            .map(|interrupted| interrupted.view.clone())
    }

    /// Waits until no transfer is running or can be resumed, unless none has made progress for
    /// `PURGE_WAIT_MAX`, or the disk is nearly full.
    pub(crate) async fn wait_until_purge_allowed(&self) {
        let mut changes = self.0.subscribe();
        let mut chunks_read = self.chunks_read();
        loop {
            let purge_allowed = changes.wait_for(|state| {
                let is_idle = state.running.is_empty() && state.interrupted.is_none();
                state.is_disk_low || is_idle
            });
            if tokio::time::timeout(PURGE_WAIT_MAX, purge_allowed)
                .await
                .is_ok()
            {
                return;
            }

            let before = std::mem::replace(&mut chunks_read, self.chunks_read());
            if chunks_read == before && !self.is_verifying() {
                tracing::warn!("purging the log although a snapshot transfer is still in progress");
                return;
            }
        }
    }

    /// Notes whether the disk is nearly full.
    pub(crate) fn set_disk_low(&self, is_low: bool) {
        self.0
            .send_if_modified(|state| std::mem::replace(&mut state.is_disk_low, is_low) != is_low);
    }

    /// Number of chunks that the running transfers have read.
    pub(crate) fn chunks_read(&self) -> u64 {
        self.0
            .borrow()
            .running
            .iter()
            .map(|(view, _)| chunks_read_from(view))
            .sum()
    }

    pub(crate) fn is_sending(&self) -> bool {
        !self.0.borrow().running.is_empty()
    }

    /// Whether a receiver has all chunks, and is verifying them.
    pub(crate) fn is_verifying(&self) -> bool {
        let state = self.0.borrow();
        state
            .running
            .iter()
            .any(|(_, verification)| verification.is_running())
    }

    pub(super) fn begin(&self, view: Arc<SnapshotView>) -> TransferGuard {
        let verification = VerificationWindow::default();
        self.0
            .send_modify(|state| state.running.push((view.clone(), verification.clone())));

        TransferGuard {
            verification,
            chunks_read_at_start: chunks_read_from(&view),
            view,
            is_finished: false,
            transfers: self.clone(),
            runtime: Handle::current(),
        }
    }

    /// Stops keeping views for resumption, because the node is stopping. A view keeps the files of
    /// the store locked, and the same process may have to open them again.
    pub(crate) fn close(&self) {
        self.0.send_modify(|state| state.is_closed = true);
        self.drop_interrupted_if(|_| true);
    }

    /// Drops the interrupted transfer if `predicate` returns `true` for it.
    fn drop_interrupted_if(&self, predicate: impl FnOnce(&InterruptedTransfer) -> bool) {
        let mut removed = None;
        self.0.send_modify(|state| {
            removed = state
                .interrupted
                .take_if(|interrupted| predicate(interrupted))
        });
        // Dropped outside the lock, because the last view of a store that was replaced also deletes
        // that store.
        drop(removed);
    }
}

/// A running transfer. If it is dropped before `is_finished` is set, it was interrupted.
pub(super) struct TransferGuard {
    view: Arc<SnapshotView>,
    /// How many chunks of the view had been read before this transfer began.
    chunks_read_at_start: u64,
    pub(super) verification: VerificationWindow,
    pub(super) is_finished: bool,
    transfers: SnapshotTransfers,
    runtime: Handle,
}

impl Drop for TransferGuard {
    fn drop(&mut self) {
        if self.is_finished {
            self.transfers
                .drop_interrupted_if(|interrupted| Arc::ptr_eq(&interrupted.view, &self.view));
        } else if chunks_read_from(&self.view) > self.chunks_read_at_start {
            // Only a transfer that made progress extends the time for which the view is kept.
            // Otherwise, retries to a receiver that is gone would keep it forever.
            let expires_at = tokio::time::Instant::now() + RESUME_WINDOW;
            let view = self.view.clone();
            self.transfers.0.send_modify(|state| {
                if !state.is_closed {
                    state.interrupted = Some(InterruptedTransfer { view, expires_at });
                }
            });

            let transfers = self.transfers.clone();
            self.runtime.spawn(async move {
                tokio::time::sleep_until(expires_at).await;
                transfers.drop_interrupted_if(|interrupted| interrupted.expires_at <= expires_at);
            });
        }

        self.transfers.0.send_modify(|state| {
            // `self.view` still holds the view, so removing it here cannot delete a replaced store
            // while the lock is held.
            if let Some(index) = state
                .running
                .iter()
                .position(|(_, verification)| Arc::ptr_eq(&verification.0, &self.verification.0))
            {
                state.running.swap_remove(index);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use kv_store::{Options, Store};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_log_is_kept_for_as_long_as_verifying_a_snapshot_can_take() {
        let store = Store::in_memory(Options::default()).unwrap();
        // Verifying 28 GB may take 22 minutes, which ends in the third `PURGE_WAIT_MAX`.
        for (bytes, expected_periods) in [(1 << 20, 1), (28_000_000_000, 3)] {
            let transfers = SnapshotTransfers::default();
            let transfer = transfers.begin(Arc::new(store.snapshot().unwrap()));
            assert!(!transfers.is_verifying());

            transfer.verification.begin(bytes);
            let started_at = tokio::time::Instant::now();
            transfers.wait_until_purge_allowed().await;

            assert_eq!(
                started_at.elapsed().as_secs(),
                PURGE_WAIT_MAX.as_secs() * expected_periods
            );
        }
    }
}
