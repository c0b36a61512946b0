//! Removes compacted revisions from disk.

use std::time::Duration;

use kv_store::{Size, Store, StoreFault, SweepStep};

use crate::runtime::blocking::spawn_blocking;

/// Pause between two slices of a sweep.
const SWEEP_PAUSE: Duration = Duration::from_millis(20);
/// How often the sweeper looks for work.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);

/// Removes compacted revisions from disk, a slice at a time. If the store's files are nearly as large as the quota
/// although much less is in use, it is also defragmented. Otherwise its size would suggest that writes will soon be
/// rejected.
pub(crate) async fn sweep(store: Store, quota_bytes: u64) {
    loop {
        let step = {
            let store = store.clone();
            spawn_blocking(move || {
                let step = store.sweep_step()?;
                if step != SweepStep::Removed && looks_full(store.size()?, quota_bytes) {
                    store.defragment()?;
                }
                Ok::<_, StoreFault>(step)
            })
            .await
        };
        match step {
            Ok(Ok(SweepStep::Removed)) => tokio::time::sleep(SWEEP_PAUSE).await,
            Ok(Ok(SweepStep::Pinned | SweepStep::Clean)) => tokio::time::sleep(SWEEP_INTERVAL).await,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot free compacted revisions yet");
                tokio::time::sleep(SWEEP_INTERVAL).await;
            }
            Err(_) => return,
        }
    }
}

fn looks_full(size: Size, quota_bytes: u64) -> bool {
    size.disk_bytes > quota_bytes / 10 * 9 && size.used_bytes < quota_bytes / 10 * 8
}
