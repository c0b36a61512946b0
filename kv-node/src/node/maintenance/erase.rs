//! Erases compacted values from the files of the store, without waiting for `defrag`.

use std::time::Duration;

use kv_store::{EraseStep, Store, retained};
use tokio::time::Instant;

use super::sweep::pause_after_slice;
use crate::runtime::{blocking::spawn_blocking, wall_clock::UnixClock};

/// Time from a compaction until erasing begins. Erasing can rewrite the whole store, so it must not
/// follow every compaction: Kubernetes compacts every five minutes.
const ERASE_DELAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Poll interval while waiting for a compaction.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Poll interval while waiting for the archive, for a snapshot to end, or for another thread of the
/// store.
const BLOCKED_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(crate) async fn run(store: Store, unix_time: UnixClock) {
    loop {
        // Compacted revisions are retained until the archive has them. Erasing would delete them.
        while retained::retained_range(&store).is_some() {
            tokio::time::sleep(BLOCKED_POLL_INTERVAL).await;
        }

        let store = store.clone();
        let now = unix_time();
        let started_at = Instant::now();
        // Each step does a short slice of the work, so that clients are not held up.
        let pause = match spawn_blocking(move || store.erase_step(now, ERASE_DELAY)).await {
            // There may be more to erase. The pause is proportional to the duration of the step.
            Ok(Ok(EraseStep::Worked)) => pause_after_slice(started_at.elapsed()),
            Ok(Ok(EraseStep::Waiting)) => BLOCKED_POLL_INTERVAL,
            Ok(Ok(EraseStep::Idle)) => IDLE_POLL_INTERVAL,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot erase all compacted values yet");
                IDLE_POLL_INTERVAL
            }
            Err(_) => return,
        };
        tokio::time::sleep(pause).await;
    }
}
