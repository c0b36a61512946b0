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

use super::{pace::Pace, writes::Writes};

/// How long both sides keep an interrupted transfer so that it can be resumed. The receiver may
/// need up to [`super::receive::FRAME_TIMEOUT`] of this time to notice the interruption.
pub(crate) const KEPT_FOR: Duration = Duration::from_secs(60);
/// How long transfers can delay purging the log without sending anything. The log grows meanwhile.
/// For those that make progress, the only limit is the disk: after a purge, the receiver would need
/// another snapshot, which takes as long.
const PURGE_WAIT_MAX: Duration = Duration::from_secs(600);
/// The slowest receiver verifies a snapshot at this rate, in bytes per second. 28 GB take 22
/// minutes.
const VERIFIED_BYTES_PER_SECOND: u64 = 20 << 20;

/// The transfers of one node.
#[derive(Clone)]
pub(crate) struct Transfers(Arc<watch::Sender<TransferState>>);

#[derive(Default)]
struct TransferState {
    /// The views being sent.
    running: Vec<(Arc<SnapshotView>, Verification)>,
    /// The client writes in favour of which transfers are throttled.
    writes: Writes,
    /// The view of the last interrupted transfer.
    unfinished: Option<Unfinished>,
    /// The node is stopping: no more views are kept.
    is_closed: bool,
    /// The disk is nearly full, so purging the log cannot wait.
    is_disk_low: bool,
}

struct Unfinished {
    view: Arc<SnapshotView>,
    until: tokio::time::Instant,
}

/// The time after the last chunk, in which the receiver reads the whole snapshot again and reports
/// nothing. It counts as progress, for as long as that can take. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Verification(Arc<OnceLock<tokio::time::Instant>>);

impl Verification {
    /// Notes that the last chunk of a snapshot of this size has been sent.
    pub(super) fn begin(&self, bytes: u64) {
        let within = Duration::from_secs(bytes / VERIFIED_BYTES_PER_SECOND);
        self.0.get_or_init(|| tokio::time::Instant::now() + within);
    }

    pub(super) fn is_running(&self) -> bool {
        self.0
            .get()
            .is_some_and(|until| tokio::time::Instant::now() < *until)
    }
}

impl Default for Transfers {
    fn default() -> Self {
        Transfers(Arc::new(watch::Sender::new(TransferState::default())))
    }
}

impl Transfers {
    /// Where the writes of clients are to be recorded.
    pub(crate) fn writes(&self) -> Writes {
        self.0.borrow().writes.clone()
    }

    /// The pace for another bulk transfer.
    pub(crate) fn pace(&self) -> Pace {
        Pace::new(self.writes())
    }

    /// The view of a recently interrupted transfer.
    pub(crate) fn unfinished(&self) -> Option<Arc<SnapshotView>> {
        let state = self.0.borrow();
        state
            .unfinished
            .as_ref()
            .map(|unfinished| unfinished.view.clone())
    }

    /// Waits until no transfer is running or can be resumed, unless none has made progress for
    /// `PURGE_WAIT_MAX`, or the disk is nearly full.
    pub(crate) async fn all_over(&self) {
        let mut changes = self.0.subscribe();
        let mut made = self.made();
        loop {
            let over = changes.wait_for(|state| {
                state.is_disk_low || state.running.is_empty() && state.unfinished.is_none()
            });
            if tokio::time::timeout(PURGE_WAIT_MAX, over).await.is_ok() {
                return;
            }
            let before = std::mem::replace(&mut made, self.made());
            if made == before && !self.is_verifying() {
                tracing::warn!("purging the log although a snapshot transfer is still in progress");
                return;
            }
        }
    }

    /// Notes whether the disk is nearly full.
    pub(crate) fn note_disk(&self, is_low: bool) {
        self.0
            .send_if_modified(|state| std::mem::replace(&mut state.is_disk_low, is_low) != is_low);
    }

    /// Number of chunks that the running transfers have read.
    pub(crate) fn made(&self) -> u64 {
        self.0
            .borrow()
            .running
            .iter()
            .map(|(view, _)| view.made())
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

    pub(super) fn begin(&self, view: Arc<SnapshotView>) -> Transfer {
        let verification = Verification::default();
        self.0
            .send_modify(|state| state.running.push((view.clone(), verification.clone())));
        Transfer {
            verification,
            made_before: view.made(),
            view,
            over: false,
            transfers: self.clone(),
            runtime: Handle::current(),
        }
    }

    /// Keeps no view any longer, because the node is stopping. Each keeps the files of the store
    /// locked, and the same process may have to open them again.
    pub(crate) fn close(&self) {
        self.0.send_modify(|state| state.is_closed = true);
        self.forget(|_| true);
    }

    /// Drops the unfinished view if `which` returns `true` for it.
    fn forget(&self, which: impl FnOnce(&Unfinished) -> bool) {
        let mut forgotten = None;
        self.0.send_modify(|state| {
            forgotten = state.unfinished.take_if(|unfinished| which(unfinished))
        });
        // Dropped outside the lock, because the last view of a store that was replaced also deletes
        // that store.
        drop(forgotten);
    }
}

/// A running transfer. If it is dropped before `over` is set, it was interrupted.
pub(super) struct Transfer {
    view: Arc<SnapshotView>,
    /// How many chunks of the view had been read before this transfer began.
    made_before: u64,
    pub(super) verification: Verification,
    pub(super) over: bool,
    transfers: Transfers,
    runtime: Handle,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        if self.over {
            self.transfers
                .forget(|unfinished| Arc::ptr_eq(&unfinished.view, &self.view));
        } else if self.view.made() > self.made_before {
            // Without progress, for example because the receiver is gone, the view is not kept any
            // longer.
            let until = tokio::time::Instant::now() + KEPT_FOR;
            let view = self.view.clone();
            self.transfers.0.send_modify(|state| {
                if !state.is_closed {
                    state.unfinished = Some(Unfinished { view, until });
                }
            });
            let transfers = self.transfers.clone();
            self.runtime.spawn(async move {
                tokio::time::sleep_until(until).await;
                transfers.forget(|unfinished| unfinished.until <= until);
            });
        }
        self.transfers.0.send_modify(|state| {
            // Not the last reference, see `forget`.
            if let Some(place) = state
                .running
                .iter()
                .position(|(_, verification)| Arc::ptr_eq(&verification.0, &self.verification.0))
            {
                state.running.swap_remove(place);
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
        for (bytes, periods) in [(1 << 20, 1), (28_000_000_000, 3)] {
            let transfers = Transfers::default();
            let transfer = transfers.begin(Arc::new(store.snapshot().unwrap()));
            assert!(!transfers.is_verifying());
            transfer.verification.begin(bytes);
            let began = tokio::time::Instant::now();
            transfers.all_over().await;
            assert_eq!(
                began.elapsed().as_secs(),
                PURGE_WAIT_MAX.as_secs() * periods
            );
        }
    }
}
