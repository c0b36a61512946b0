//! Removes compacted revisions from disk, and keeps the store's saved index current.
//!
//! The saved index is an on-disk copy of the key index, which speeds up a start. A *slice* is one
//! short step of either task.

use std::time::Duration;

use kv_store::{Size, Store, StoreFault, SweepStep, retained};
use tokio::time::Instant;

use crate::runtime::{blocking::spawn_blocking, timer::CoalescingTimer};

/// The pause after a slice is this many times as long as the slice, which leaves most of the time
/// to requests.
const PAUSE_TO_WORK_RATIO: u32 = 4;
/// Bounds for the pause after a slice.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// How often the sweeper looks for work.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Removes compacted revisions and saves the index, one slice at a time.
pub(crate) async fn sweep(store: Store, quota_bytes: u64, timer: CoalescingTimer) {
    loop {
        let store = store.clone();
        let started_at = Instant::now();
        let Ok(result) = spawn_blocking(move || sweep_slice(&store, quota_bytes)).await else {
            return;
        };
        let has_more_work = result.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot free compacted revisions yet");
            false
        });

        if has_more_work {
            tokio::time::sleep(pause_after_slice(started_at.elapsed())).await;
        } else {
            timer.sleep(SWEEP_INTERVAL).await;
        }
    }
}

pub(super) fn pause_after_slice(slice_duration: Duration) -> Duration {
    (slice_duration * PAUSE_TO_WORK_RATIO).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Performs one slice, and returns whether there may be more to do. If there is not, it shrinks
/// files that are nearly as large as the quota although much less is in use. Their size would
/// otherwise suggest that writes will soon be rejected.
fn sweep_slice(store: &Store, quota_bytes: u64) -> Result<bool, StoreFault> {
    let has_more_to_save = store.save_index_step()?;
    if has_more_to_save {
        return Ok(true);
    }
    // Unlike `Store::sweep_step`, this keeps compacted revisions that are not archived yet.
    if retained::sweep_step(store)? == SweepStep::Removed {
        return Ok(true);
    }
    if should_reclaim_space(store.size()?, quota_bytes) {
        store.reclaim_disk_space()?;
    }
    Ok(false)
}

/// Whether the files take over 90% of the quota, although less than 80% is in use.
fn should_reclaim_space(size: Size, quota_bytes: u64) -> bool {
    size.disk_bytes > quota_bytes / 10 * 9 && size.used_bytes < quota_bytes / 10 * 8
}
