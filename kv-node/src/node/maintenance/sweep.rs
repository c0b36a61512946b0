//! Removes compacted revisions from disk, and keeps the store's saved index current.

use std::time::Duration;

use kv_store::{Size, Store, StoreFault, SweepStep};
use tokio::time::Instant;

use crate::runtime::blocking::spawn_blocking;

/// The pause after a slice is so many times as long as the slice, which leaves most of the time to requests …
const PAUSE_FACTOR: u32 = 4;
/// … within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// How often the sweeper looks for work.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Does both, a slice at a time.
pub(crate) async fn sweep(store: Store, quota_bytes: u64) {
    loop {
        let (store, began) = (store.clone(), Instant::now());
        let pause = match spawn_blocking(move || step(&store, quota_bytes)).await {
            Ok(Ok(true)) => (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX),
            Ok(Ok(false)) => SWEEP_INTERVAL,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot free compacted revisions yet");
                SWEEP_INTERVAL
            }
            Err(_) => return,
        };
        tokio::time::sleep(pause).await;
    }
}

/// Returns whether there may be more to do. If not, and the store's files are nearly as large as the quota although much less is in
/// use, it is defragmented. Otherwise its size would suggest that writes will soon be rejected.
fn step(store: &Store, quota_bytes: u64) -> Result<bool, StoreFault> {
    if store.save_index_step()? || store.sweep_step()? == SweepStep::Removed {
        return Ok(true);
    }
    if looks_full(store.size()?, quota_bytes) {
        store.defragment()?;
    }
    Ok(false)
}

fn looks_full(size: Size, quota_bytes: u64) -> bool {
    size.disk_bytes > quota_bytes / 10 * 9 && size.used_bytes < quota_bytes / 10 * 8
}
